"""Measure a rank's compute time and identify its pipeline stage, without changes to the script.

Compute time is the part of the forward pass in which a rank waits for no other: that of a
DistributedDataParallel model, of a stage of `torch.distributed.pipelining`, of FSDP2 between its
gathers of parameters, and of Megatron between its collectives (`megatron_waits`). Their methods are
replaced in their classes, once. With expert parallelism it leaves out the waits for an all-to-all,
and the experts, whose load the router decides. On a device the times are those between events in
its stream, and are read when it has passed them. `compute_events` needs more events, which are not
timed: in the backward pass, before a DTensor's collectives, and around a pipeline's waits and its
optimizer.
"""

import contextlib
import functools
import math
import re
import sys
import threading
import time
import zlib
from collections import deque
from collections.abc import Callable, Collection, Iterable
from typing import Any, Final, NamedTuple

from outrider.protocol.device_position import DevicePosition
from outrider.sdk import torch_patches
from outrider.sdk.devices import graph_captures
from outrider.sdk.devices.device import CopyDevice, StreamEvents
from outrider.sdk.log import warn_once
from outrider.sdk.state import sharding
from outrider.sdk.torch_patches import Function, Patch
from outrider.sdk.watch import all_to_all, megatron_waits
from outrider.sdk.watch.compute_events import ComputeEvents

#: Parts of a step that are timed; each costs two events on a device.
_PARTS_MAX: Final = 256
#: Steps that a device may be behind.
_STEPS_MAX: Final = 8
_DIGITS: Final = re.compile(r"\d+")
#: The methods by which tensor parallelism communicates.
_DTENSOR_COLLECTIVES: Final = (
    Patch.DTENSOR_REDUCE,
    Patch.DTENSOR_REDUCE_SCATTER,
    Patch.DTENSOR_GATHER,
    Patch.DTENSOR_ALL_TO_ALL,
)

_Time = StreamEvents | float
_Hook = Callable[["ComputeTimer", Any], None]
#: Gets the calls of the replaced methods: that of the run which began to train last.
_active: ComputeTimer | None = None


class _Part(NamedTuple):
    """A part of a forward pass between two waits. `counts`: all peers have the same work in it."""

    began: _Time
    ended: _Time
    counts: bool


class ComputeTimer:
    """Measures the compute time of one rank.

    For the training thread, and autograd's while that waits for it.

    Attributes:
        stage: a number that the ranks with the same work share; 0: not known.
    """

    def __init__(self, device: CopyDevice) -> None:
        self.stage = 0
        self._device = device
        self._kind: str = getattr(device.first, "type", "cpu")
        self._stage_index: int | None = None
        #: The object whose forward pass contains the others.
        self._outer: object = None
        self._began: _Time | None = None
        self._thread = threading.get_ident()
        #: In a part of a forward pass, which may be beyond those that are timed.
        self._is_computing = False
        #: While the rank has the tokens that were routed to its experts: how many it has sent.
        self._own_rows: int | None = None
        self._parts: list[_Part] = []
        self._steps: deque[list[_Part]] = deque(maxlen=_STEPS_MAX)
        self._events = ComputeEvents()
        #: A pipeline's stage waits for no other, although it may be outside a pass.
        self._is_unblocked = False

    def start(self, models: Collection[Any], trained: Callable[[], Iterable[Any]]) -> None:
        """Begin to measure, after the first step: all frameworks are loaded by then."""
        global _active  # noqa: PLW0603 - the classes are those of the whole process
        dist = sys.modules.get("torch.distributed")
        if dist is None or not (dist.is_available() and dist.is_initialized()):
            return
        try:
            self.stage = _number(_structure(models, trained()))
            _install(self._kind, on_device=self._device.first is not None)
            if megatron_waits.can_be_timed(models):
                _install_megatron()
            _active = self
        except Exception as error:  # a script may attach anything
            warn_once("own work", f"the compute time of this rank is not measured: {error!r}")

    def stop(self) -> None:
        """Measure no more."""
        global _active  # noqa: PLW0603
        if _active is self:
            _active = None
        self._parts = []
        self._steps.clear()
        self._events = ComputeEvents()

    def pop_seconds(self) -> float | None:
        """End a step; return the compute time of the newest one that the device has finished."""
        self._outer = self._began = self._own_rows = None
        self._is_computing = False
        if self._device.first is not None:
            self.stage_may_wait()  # a pass may have been left by an exception
            self._events.step_ended()
        if self._parts:
            self._steps.append(self._parts)
            self._parts = []
        if not self._steps:
            return None
        done = []
        with contextlib.suppress(Exception):  # a broken device; the script finds that
            while self._steps and _has_passed(self._steps[0][-1].ended):
                done = self._steps.popleft()
        seconds = sum(_seconds(part.began, part.ended) for part in done if part.counts)
        return seconds if done and math.isfinite(seconds) else None

    def replica_begins(self, model: Any) -> None:
        """Note that a DistributedDataParallel model has exchanged its buffers."""
        # A smaller group is that of a stage, whose forward pass may wait for the one before.
        if model.process_group.size() == sys.modules["torch.distributed"].get_world_size():
            self.begin(model)

    def stage_begins(self, stage: Any) -> None:
        """Note that a stage of a pipeline has its input. A rank may have several."""
        if self._stage_index is None or stage.stage_index < self._stage_index:
            self._stage_index = stage.stage_index
            self.stage = stage.stage_index + 1
        self.begin(stage)

    def chunk_begins(self, chunk: Any) -> None:
        """Note that a model chunk of Megatron has its input."""
        if megatron_waits.has_plain_replicas(chunk):
            self._thread = threading.get_ident()
            self.begin(chunk, self._kind)

    def root_begins(self, state: Any) -> None:
        """Note the outermost module of FSDP2, which may have no parameters of its own."""
        if state._state_ctx.iter_forward_root is state:
            self.begin(state, state._device)

    def begin(self, owner: Any, device: Any = None) -> None:
        """Note that a forward pass continues, and has all that it needs from other ranks."""
        torch = sys.modules["torch"]
        # An activation checkpoint repeats a part of the pass within the backward one.
        is_forward = torch.is_grad_enabled() and torch._C._current_graph_task_id() < 0
        if is_forward and torch.device(device or owner.device).type == self._kind:
            self._outer = self._outer or owner
            self.resume()

    @property
    def is_computing(self) -> bool:
        """Whether the rank is in a forward pass, and not known to wait."""
        return self._is_computing

    def computes_in_this_thread(self) -> bool:
        """Return `is_computing`, but False to a thread that has collectives beside the training."""
        return self._is_computing and threading.get_ident() == self._thread

    def resume(self, _: object = None) -> None:
        """Note that a wait within a forward pass is over."""
        if self._is_computing:
            return
        self._is_computing = True
        if len(self._parts) < _PARTS_MAX:
            self._began = self._now(begins=True)
        else:
            self._record_event(in_pass=True)

    def pause(self, _: object = None) -> None:
        """Note that the rank is about to wait for others."""
        if self._began is not None and (ended := self._now(begins=False)) is not None:
            self._parts.append(_Part(self._began, ended, counts=self._own_rows is None))
        elif self._is_computing:
            self._record_event(in_pass=False)
        self._began = None
        self._is_computing = False

    def exchanged(self, rows: tuple[int, int]) -> None:
        """Note the rows that an all-to-all sends and receives.

        Until a rank has as many as it first sent, its work depends on the router. That changes
        which parts count, but not the events: those must be the same on all peers.
        """
        sent, received = rows
        own = sent if self._own_rows is None else self._own_rows
        self._own_rows = None if received == own else own

    def end(self, owner: object) -> None:
        """Note the end of a forward pass."""
        if owner is self._outer:
            self._outer = None
            self.pause()
            self._own_rows = None

    def replica_returns(self, output: Any) -> None:
        """Have the backward pass of a DistributedDataParallel model marked."""
        if self._device.first is not None:
            tensors = sys.modules["torch.nn.parallel.distributed"]._find_tensors(output)
            if node := next(
                (tensor.grad_fn for tensor in tensors if tensor.grad_fn is not None), None
            ):
                node.register_prehook(lambda _: _call(ComputeTimer._on_replica_backward, None))

    def _on_replica_backward(self, _: object) -> None:
        self.backward_begins()
        # It runs before the reducer's, which is queued later and waits for the other ranks.
        engine = sys.modules["torch"].autograd.Variable._execution_engine
        engine.queue_callback(lambda: _call(ComputeTimer.backward_pauses, None))

    def backward_begins(self, _: object = None) -> None:
        """Note that a backward pass continues, and has all that it needs from other ranks."""
        if not self._events.in_pass:
            self._record_event(in_pass=True)

    def backward_pauses(self, _: object = None) -> None:
        """Note that a backward pass ends, or is about to wait for others."""
        if self._events.in_pass:
            self._record_event(in_pass=False)

    def before_collective(self, _: object = None) -> None:
        """Record an event before a collective of the stage; ranks that wait there pass it."""
        if self._events.is_compute and not sys.modules["torch"].compiler.is_compiling():
            self._record_event(in_pass=self._events.in_pass)

    def stage_may_wait(self, _: object = None) -> None:
        """Note that what follows may wait for another stage of a pipeline."""
        self._is_unblocked = False
        if self._events.is_compute:
            self._record_event(in_pass=False)

    def stage_continues(self, _: object = None) -> None:
        """Note that what follows waits for no other stage of a pipeline."""
        if self._stage_index is not None:
            self._is_unblocked = True
            if not self._events.is_compute:
                self._record_event(in_pass=False)

    def transfers_awaited(self, transfers: Collection[object]) -> None:
        """Note that a stage is about to wait for these sends and receives."""
        if transfers:
            self.stage_may_wait()

    def _record_event(self, *, in_pass: bool) -> None:
        has_device = self._device.first is not None
        if has_device and self._events.has_room and not graph_captures.is_active():
            self._add(self._device.record_events(timed=False), in_pass=in_pass)

    def _add(self, event: StreamEvents, *, in_pass: bool) -> None:
        self._events.add(event, in_pass=in_pass, is_compute=in_pass or self._is_unblocked)

    def _now(self, *, begins: bool) -> _Time | None:
        if self._device.first is None:
            return time.monotonic()
        if graph_captures.is_active():
            return None
        event = self._device.record_events()
        self._add(event, in_pass=begins)
        return event


class _AllToAllWaits:
    """Passes the waits for an all-to-all on to the active timer."""

    def is_in_forward(self) -> bool:
        return _active is not None and _active.is_computing

    def waits(self) -> None:
        _call(ComputeTimer.pause, None)

    def exchanged(self, rows_sent: int, rows_received: int) -> None:
        _call(ComputeTimer.exchanged, (rows_sent, rows_received))

    def continues(self) -> None:
        _call(ComputeTimer.resume, None)


_ALL_TO_ALL_WAITS: Final = _AllToAllWaits()


def device_position() -> DevicePosition | None:
    """Return how far this rank's device has come; None: it is not known. For any thread."""
    work = _active
    with contextlib.suppress(Exception):  # a broken device; the script finds that
        return None if work is None else work._events.position(work.stage)
    return None


def _has_passed(moment: _Time) -> bool:
    return not isinstance(moment, StreamEvents) or moment.has_passed()


def _seconds(began: Any, ended: _Time) -> float:
    return ended.seconds_since(began) if isinstance(ended, StreamEvents) else ended - float(began)


def _structure(models: Collection[Any], trained: Iterable[Any]) -> list[str]:
    """Describe this rank's layers in a form that is the same for all peers in its stage."""
    if not models:
        return [
            str(tuple(parameter.shape)) for parameter in trained if sharding.is_sharded(parameter)
        ]
    named = [pair for model in models for pair in sharding.named_parameters(model).items()]
    # The first FSDP gives each rank other pieces. A DTensor's shape is that of the whole.
    has_shapes = not any("_fsdp_wrapped_module" in name for name, _ in named)
    return [
        f"{_DIGITS.sub('', name)}{tuple(parameter.shape) * has_shapes}" for name, parameter in named
    ]


def _number(structure: list[str]) -> int:
    return zlib.crc32(" ".join(sorted(structure)).encode()) | 1 << 31


def _install(device_kind: str, *, on_device: bool) -> None:
    counters = getattr(sys.modules.get("torch._dynamo.utils"), "counters", {})
    is_compiled = bool(counters.get("stats"))  # such code would be compiled again
    if not is_compiled:
        _wrap(Patch.DDP_PRE_FORWARD, after=ComputeTimer.replica_begins)
        _wrap(Patch.DDP_POST_FORWARD, before=ComputeTimer.end, result=ComputeTimer.replica_returns)
    all_to_all.observe(_ALL_TO_ALL_WAITS, device_kind, is_compiled=is_compiled)
    _wrap(Patch.FSDP_PRE_FORWARD, before=ComputeTimer.pause, after=ComputeTimer.begin)
    _wrap(Patch.FSDP_POST_FORWARD, before=ComputeTimer.end)
    _wrap(
        Patch.FSDP_PRE_BACKWARD,
        before=ComputeTimer.backward_pauses,
        after=ComputeTimer.backward_begins,
    )
    _wrap(Patch.FSDP_POST_BACKWARD, before=ComputeTimer.backward_pauses)
    _wrap(Patch.FSDP_ROOT_BEGIN, after=ComputeTimer.root_begins)
    _wrap(Patch.FSDP_ROOT_END, before=ComputeTimer.end)
    _wrap(Patch.STAGE_FORWARD, before=ComputeTimer.stage_begins, after=ComputeTimer.end)
    _wrap(
        Patch.STAGE_BACKWARD,
        before=ComputeTimer.backward_begins,
        after=ComputeTimer.backward_pauses,
    )
    if not on_device:
        return
    _wrap(Patch.STAGE_REDUCE, before=ComputeTimer.before_collective)
    _wrap(
        Patch.STAGE_WAIT, before=ComputeTimer.transfers_awaited, after=ComputeTimer.stage_continues
    )
    for patch in (Patch.SINGLE_SCHEDULE, Patch.MULTI_SCHEDULE):
        _wrap(patch, after=ComputeTimer.stage_may_wait)
    if not is_compiled:
        for patch in _DTENSOR_COLLECTIVES:
            _wrap(patch, before=ComputeTimer.before_collective)
        if Patch.STAGE_WAIT.value.module in sys.modules:
            _hook_optimizers()


def _install_megatron() -> None:
    _wrap(Patch.MEGATRON_FORWARD, before=ComputeTimer.chunk_begins, after=ComputeTimer.end)
    for patch in megatron_waits.untimed_calls():
        torch_patches.install(patch, _untimed)


def _untimed(plain: Function) -> Function:
    """Return a function whose time is left out of the forward pass that calls it."""
    call = _outside_compilation()
    is_compiling = sys.modules["torch"].compiler.is_compiling

    def untimed(*arguments: Any, **named: Any) -> Any:
        if is_compiling() or (timer := _active) is None or not timer.computes_in_this_thread():
            return plain(*arguments, **named)
        call(ComputeTimer.pause, None)
        returned = plain(*arguments, **named)
        call(ComputeTimer.resume, None)
        return returned

    return untimed


@functools.cache
def _hook_optimizers() -> None:
    from torch.optim.optimizer import (
        register_optimizer_step_post_hook,
        register_optimizer_step_pre_hook,
    )

    call = _outside_compilation()
    register_optimizer_step_pre_hook(lambda *_: call(ComputeTimer.stage_continues, None))
    register_optimizer_step_post_hook(lambda *_: call(ComputeTimer.stage_may_wait, None))


def _outside_compilation() -> Callable[[_Hook, Any], None]:
    """Return `_call` in a form that runs uncompiled within compiled code, too."""
    uncompiled: Callable[[_Hook, Any], None] = sys.modules["torch"]._disable_dynamo(_call)
    return uncompiled


def _wrap(
    patch: Patch,
    *,
    before: _Hook | None = None,
    after: _Hook | None = None,
    result: _Hook | None = None,
) -> None:
    """Call hooks around a function.

    `before` and `after` get its first argument, which is a method's object, and `result` what it
    returns.
    """

    def wrap(plain: Function) -> Function:
        call = _outside_compilation()

        def method(*arguments: Any, **named: Any) -> Any:
            target = arguments[0] if arguments else None
            if before is not None:
                call(before, target)
            returned = plain(*arguments, **named)
            if after is not None:
                call(after, target)
            if result is not None:
                call(result, returned)
            return returned

        return method

    torch_patches.install(patch, wrap)


def _call(hook: _Hook, target: Any) -> None:
    if (work := _active) is not None:
        try:
            hook(work, target)
        except Exception as error:  # monitoring must not stop the training
            work.stop()
            warn_once("own work", f"the compute time of this rank is not measured: {error!r}")
