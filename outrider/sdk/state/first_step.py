"""Watch the first step after a restore for state that starts over or changes between steps.

A script that attaches no scheduler and no loader may need neither: it derives the rate and the
batch from the step's number, or draws the batch from the restored generators.
"""

import collections
import contextlib
import dis
import io
import re
import types
import weakref
from collections.abc import Iterator
from typing import Any, Final

from outrider.sdk.state.inner_state import leaves
from outrider.sdk.state.loop_counters import deciding_counters, loops_of_steps
from outrider.sdk.state.other_loaders import OtherLoaders
from outrider.sdk.state.plain_values import FRAMEWORK_PREFIX
from outrider.sdk.state.script_loops import running_loops
from outrider.sdk.state.script_objects import (
    attributes_of,
    frame_variables,
    own_frames,
    reachable_values,
)
from outrider.sdk.state.stamp import tensors_in
from outrider.sdk.state.training_state import TrainingState

_SCHEDULER_CLASS: Final = re.compile(r"(?i)sched|warmup|decay|(?-i:LR|Lr)")
#: Objects of these packages count their own work, and choose no batch.
_NO_DATA: Final = ("tqdm", "logging", "threading", "wandb", "rich", "torch")


class FirstStep:
    """Compares the script's objects before and after that step. For the training thread.

    Args:
        steps_done: before the restart.
        lacks_data: the resume has no data position.
    """

    def __init__(self, state: TrainingState, steps_done: int, *, lacks_data: bool) -> None:
        self._state = state
        self._steps_done = steps_done
        values = list(reachable_values())
        self._schedulers = [
            (weakref.ref(value), _integers(value))
            for _, value in values
            if not _has_scheduler(state) and self._is_scheduler(value)
        ]
        self._is_scheduler_hidden = not (self._schedulers or _has_scheduler(state)) and any(
            hasattr(attributes_of(optimizer.inner).get("step"), "_wrapped_by_lr_sched")
            for optimizer in state.optimizers.values()
        )
        #: None: the data needs no watching.
        self._counters = self._read_counters(values) if lacks_data else None
        self._deciding = {} if lacks_data else deciding_counters()
        self._other_loaders = None if state.data is None else OtherLoaders(state, values)
        self._lengths = _lengths(values)
        self._may_lose_data = lacks_data and _has_stream(values)
        self._extra_at_begin = self._extra_at_end = _large_extra(state)

    def step_ended(self) -> None:
        """Note that the step ends."""
        self._extra_at_end = _large_extra(self._state)

    def conditions(self) -> Iterator[str]:
        """Yield what completes "the resume is exact only if", as the second step begins."""
        if self._is_scheduler_hidden or any(
            self._has_started_over(before, _integers(scheduler()))
            for scheduler, before in self._schedulers
        ):
            yield (
                "the learning rate follows from the step's number: the optimizer has a scheduler "
                "that was not attached, and starts again; pass it as `scheduler=`"
            )
        begin, end = self._extra_at_begin, self._extra_at_end
        # A write through `.data` is not counted, so only a change within the step is evidence.
        if unsure := [
            name
            for name, now in _large_extra(self._state).items()
            if not begin.get(name) != end.get(name) == now
        ]:
            yield (
                f"`extra` ({', '.join(unsure)}) changes only inside `run.step()`: an update "
                "between two steps may be missing"
            )
        for name in self._other_loaders.unsaved() if self._other_loaders else ():
            yield (
                f"the batches of `{name}` do not matter: its position is not saved, and it starts "
                "over. Attach it in `extra` as a `StatefulDataLoader`"
            )
        for name, count in deciding_counters().items() if self._deciding else ():
            before = self._deciding.get(name, count)
            if count > before and not self._follows_step(before, count):
                yield (
                    f"`{name}` may start over: the loop counts with it, and it is not saved. "
                    "Compute it from `run.next_step`"
                )
        if self._counters is None:
            return
        values = list(reachable_values())
        now = self._read_counters(values)
        has_counter = any(
            not self._follows_step(before, now.get(name, before))
            for name, before in self._counters.items()
        )
        is_consumed = any(
            count < self._lengths.get(name, 0) for name, count in _lengths(values).items()
        )
        if self._may_lose_data or has_counter or is_consumed or _has_stream(values):
            yield (
                "each step chooses its batch itself, by its number or at random; no data position "
                "is saved, and no batch that was fetched ahead"
            )

    def _is_scheduler(self, value: object) -> bool:
        members = attributes_of(value)
        is_named = "last_epoch" in members or _SCHEDULER_CLASS.search(type(value).__name__)
        return bool(is_named) and any(
            member is optimizer.inner or member is optimizer.outer
            for member in members.values()
            for optimizer in self._state.optimizers.values()
        )

    def _has_started_over(self, before: dict[str, int], after: dict[str, int]) -> bool:
        if "last_epoch" in before:  # also of a scheduler that is stepped after each epoch
            return before["last_epoch"] <= 0 and after.get("last_epoch", 0) <= 1
        return any(
            count < after.get(name, count) <= min(2, self._steps_done)
            for name, count in before.items()
        )

    def _read_counters(self, values: list[tuple[str, Any]]) -> dict[str, int]:
        """Return the whole numbers that the loop carries along, and those of unsaved objects."""
        counters = _kept_by_functions()
        for loop in running_loops():
            counters |= _integers(loop.carried_values())
        attached = [value for named in self._state.others.values() for value in named.values()]
        saved = {id(held) for value in attached for held in (value, *attributes_of(value).values())}
        for name, value in values:
            is_other = str(type(value).__module__).partition(".")[0] in _NO_DATA
            if not (id(value) in saved or is_other or self._is_scheduler(value)):
                counters |= {f"{name}.{key}": count for key, count in _integers(value).items()}
        return counters

    def _follows_step(self, before: int, after: int) -> bool:
        """Return whether a number is constant, or where it would be without a restart."""
        return after == before or 0 < (after - before) * max(1, self._steps_done) <= before


def _large_extra(state: TrainingState) -> dict[str, list[int]]:
    """Return the version counters of what is in `extra` and is not recorded at each step."""
    small = state.small.capture()
    return {
        name: [
            0 if tensor.is_inference() else tensor._version
            for tensor in tensors_in([stateful.state_dict()])
        ]
        for name, stateful in state.others["extra"].items()
        if ("extra", name) not in small and not str(name).startswith(FRAMEWORK_PREFIX)
    }


def _kept_by_functions() -> dict[str, int]:
    """Return the whole numbers that the script's functions keep in closures and global names."""
    kept: dict[str, object] = {}
    for frame in own_frames():
        for name, function in frame_variables(frame):
            if type(function) is not types.FunctionType:
                continue
            steps = dis.get_instructions(function)
            stored = {
                step.argval for step in steps if step.opname in ("STORE_GLOBAL", "STORE_DEREF")
            }
            kept |= {f"{name}.{key}": function.__globals__.get(key) for key in stored}
            for key, cell in zip(
                function.__code__.co_freevars, function.__closure__ or (), strict=True
            ):
                if key in stored:
                    with contextlib.suppress(ValueError):  # it has no value yet
                        kept[f"{name}.{key}"] = cell.cell_contents
    return _integers(kept)


def _has_scheduler(state: TrainingState) -> bool:
    extra = state.others["extra"].values()
    return bool(state.others["scheduler"]) or any(hasattr(item, "last_epoch") for item in extra)


def _integers(value: object) -> dict[str, int]:
    members = dict(dict.items(value)) if type(value) is dict else attributes_of(value)
    return {str(key): member for key, member in members.items() if type(member) is int}


def _lengths(values: list[tuple[str, Any]]) -> dict[str, int]:
    return {name: len(value) for name, value in values if type(value) in (list, collections.deque)}


def _has_stream(values: list[tuple[str, Any]]) -> bool:
    """Return whether batches may come from an iterator, or from the turn before; True: unknown."""
    import torch

    loops = loops_of_steps()
    if not loops or any(loop.takes_items for loop in loops):
        return True
    carried = (value for loop in loops for value in loop.carried_values().values())

    if any(getattr(leaf, "ndim", 0) for value in carried for _, leaf in leaves(value)):
        return True
    for _, value in values:
        kind = type(value)
        if issubclass(kind, io.IOBase):
            if not value.closed and not value.writable() and value.seekable():
                return True
        elif hasattr(kind, "__next__") or issubclass(kind, torch.utils.data.IterableDataset):
            return True
    return False
