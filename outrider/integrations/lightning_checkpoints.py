"""Keep what a Lightning checkpoint has of the module, the data module and the callbacks.

Their `state_dict` is read at the end of each step of the optimizer. A script's `on_save_checkpoint`
may write files, so it is called there only on request, with a checkpoint that has the counters and
the live weights. An owner whose hooks fail or would slow the training is left out and named.
"""

import math
import operator
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import lightning
from lightning.fabric.utilities.apply_func import move_data_to_device
from lightning.pytorch import Callback, LightningDataModule, LightningModule, Trainer
from lightning.pytorch.callbacks import (
    BaseFinetuning,
    EarlyStopping,
    ModelCheckpoint,
    StochasticWeightAveraging,
    Timer,
)

from outrider.sdk.log import warn_once
from outrider.sdk.restore.collectives import all_reduce_max
from outrider.sdk.state.captured_state import CapturedState
from outrider.sdk.state.frozen import thaw
from outrider.sdk.state.plain_values import FRAMEWORK_PREFIX
from outrider.sdk.state.sharding import has_sharded_parameters
from outrider.snapshots.shard import StateDict

#: An owner's hooks are slow if they take more processor time in a step, and more of its time.
_HOOK_SECONDS_MAX: Final = 0.005
_HOOK_SHARE_MAX: Final = 0.02
#: Placeholder for the checkpoint's own `state_dict` where a hook has put it under another key.
_LIVE_WEIGHTS: Final = "$state_dict"
_ACCEPT: Final = "To resume without that state, pass call_save_hooks=False"
#: These replace the optimizer's parameter groups or its scheduler when they load their state.
_CHANGE_OPTIMIZERS: Final = (BaseFinetuning, StochasticWeightAveraging)


class _Owner:
    """The module, the data module or a callback, and its state at the end of the last step.

    Args:
        may_call: the script lets its `on_save_checkpoint` be called after each step.

    Attributes:
        why_left_out: its state is no longer read; empty: it is.
        failure: of the last capture; empty: none.
        has_hooks: it has an `on_save_checkpoint` that is called.
        needs_request: it has one that is not called, although it loads a state from checkpoints.
    """

    def __init__(self, trainer: Trainer, owner: Any, *, may_call: bool) -> None:
        self.owner = owner
        self.captured = CapturedState()
        self.why_left_out = ""
        self.failure = ""
        self._least_seconds = math.inf
        #: The values of a state that seldom changes, and their copy in the host's memory.
        self._last: tuple[list[object], StateDict] | None = None
        self._hook_arguments: tuple[Any, ...] = ()
        base: Any = LightningDataModule
        self.title = f"the data module {type(owner).__name__}"
        if isinstance(owner, Callback):
            base = Callback
            self.title = f"the callback {type(owner).__name__}"
            self._hook_arguments = (trainer, trainer.lightning_module)
        elif isinstance(owner, LightningModule):
            base = LightningModule
            self.title = f"the module {type(owner).__name__}"
        self.has_state_dict = base is not LightningModule and _overrides(owner, base, "state_dict")
        # Lightning no longer calls a data module's hook of this name.
        self.overrides_hook = base is not LightningDataModule and _overrides(
            owner, base, "on_save_checkpoint"
        )
        # Without the other hook, nothing that it saves would be restored.
        keeps_state = self.overrides_hook and _overrides(owner, base, "on_load_checkpoint")
        self.has_hooks = keeps_state and (may_call or _is_lightnings(owner.on_save_checkpoint))
        self.needs_request = keeps_state and not self.has_hooks

    def capture(self, new_checkpoint: Callable[[], StateDict]) -> None:
        """Call the owner's hooks in Lightning's order, and hold what they return."""
        began = time.thread_time()
        try:
            state = {"state": self._state_dict()} if self.has_state_dict else {}
            if self.has_hooks:
                state |= self._changes_to(new_checkpoint())
            self.captured.set(state)
            self.failure = ""
        except Exception as error:  # the script's own code
            self.failure = f"it cannot be read after a step ({error!r})"
            self.captured.set({"failure": self.failure})
        self._least_seconds = min(self._least_seconds, time.thread_time() - began)

    def pop_least_seconds(self) -> float:
        """Return the time of the fastest capture since the last call."""
        seconds = self._least_seconds
        self._least_seconds = math.inf
        return seconds

    def restored_failure(self) -> str:
        """Return why a snapshot lacks its state, if that snapshot says so."""
        return str(self.captured.value().get("failure", "")) if self.captured.is_restored else ""

    def has_hook_state(self) -> bool:
        """Return whether a snapshot had what its `on_save_checkpoint` saves."""
        return self.overrides_hook and self.captured.is_restored and "set" in self.captured.value()

    def load(self, checkpoint: StateDict) -> None:
        """Give the owner its saved state, in Lightning's order."""
        saved = self.captured.value()
        if self.has_hook_state():
            weights = checkpoint["state_dict"]
            for section, added in saved["added"].items():
                checkpoint[section].update(added)
            for key, value in saved["set"].items():
                is_marker = isinstance(value, str) and value == _LIVE_WEIGHTS
                checkpoint[key] = weights if is_marker else value
            self.owner.on_load_checkpoint(*self._hook_arguments, checkpoint)
        self.load_state_dict()

    def load_state_dict(self) -> None:
        """Give the owner what its `state_dict` had returned."""
        if state := self.captured.value().get("state"):
            self.owner.load_state_dict(state)

    def _state_dict(self) -> StateDict:
        state: StateDict = self.owner.state_dict()
        if type(self.owner) not in (EarlyStopping, ModelCheckpoint):
            return state
        # Their scores may be on a device, which is waited for only when there is a new one.
        values = [item for value in state.values() for item in _items(value)]
        last = self._last
        if (
            last is None
            or len(values) != len(last[0])
            or any(map(operator.is_not, values, last[0], strict=False))
        ):
            last = self._last = (values, move_data_to_device(state, "cpu"))
        return last[1]

    def _changes_to(self, checkpoint: StateDict) -> StateDict:
        """Return the keys that `on_save_checkpoint` sets, or adds to Lightning's dicts."""
        before = dict(checkpoint)
        sections = {key: set(value) for key, value in before.items() if isinstance(value, dict)}
        self.owner.on_save_checkpoint(*self._hook_arguments, checkpoint)
        changed = {
            key: _LIVE_WEIGHTS if value is before["state_dict"] else value
            for key, value in checkpoint.items()
            if key not in before or value is not before[key]
        }
        added = {
            section: {key: value for key, value in before[section].items() if key not in known}
            for section, known in sections.items()
        }
        return {"set": changed, "added": added}


class CheckpointStates:
    """The states of all owners of a Trainer whose `fit` has begun.

    Args:
        ends_step: the callback that reports the steps.
        may_call: classes whose `on_save_checkpoint` may be called after each step.
    """

    def __init__(self, trainer: Trainer, ends_step: Callback, may_call: Sequence[type]) -> None:
        self._trainer = trainer
        callbacks = list(trainer.callbacks)
        self._later = callbacks[callbacks.index(ends_step) + 1 :]
        candidates = {"module": trainer.lightning_module, "data module": trainer.datamodule}
        candidates |= {f"callback {callback.state_key}": callback for callback in callbacks}
        owners = {
            key: _Owner(trainer, candidate, may_call=isinstance(candidate, tuple(may_call)))
            for key, candidate in candidates.items()
            if candidate is not None
        }
        self._owners = {
            key: owner
            for key, owner in owners.items()
            if owner.has_state_dict or owner.overrides_hook
        }
        for owner in self._owners.values():
            if isinstance(owner.owner, _CHANGE_OPTIMIZERS):
                owner.why_left_out = "loading it would change the restored optimizer"
        self._weights: StateDict | None = None
        self._captures = 0
        self._reviewed_at = time.monotonic()

    def objects(self) -> dict[str, CapturedState]:
        """Return what is attached as `extra`."""
        return {FRAMEWORK_PREFIX + key: owner.captured for key, owner in self._owners.items()}

    def covered(self) -> list[object]:
        """Return the owners that answer for their own attributes."""
        return [
            owner.owner
            for owner in self._owners.values()
            if owner.has_state_dict or owner.has_hooks
        ]

    def continue_hooks(self) -> list[object]:
        """Keep calling the hooks whose state the restored snapshot has; return their owners."""
        owners = [x for x in self._owners.values() if x.needs_request and x.has_hook_state()]
        for owner in owners:
            owner.has_hooks = True
            owner.needs_request = False
        return [owner.owner for owner in owners]

    def why_incomplete(self) -> str:
        """Return which hooks keep a state and are not called; empty: none."""
        names = ", ".join(type(x.owner).__name__ for x in self._owners.values() if x.needs_request)
        return names and (
            f"what `on_save_checkpoint` of {names} saves would be in no snapshot. If it writes no "
            f"files, pass OutriderCallback(call_save_hooks=[{names}]). {_ACCEPT}"
        )

    def change_after_own_hook(self) -> bool:
        """Return whether a later callback's `on_train_batch_end` may change its state."""
        return any(
            owner.owner in self._later
            and _overrides(owner.owner, Callback, "on_train_batch_end")
            and not isinstance(owner.owner, ModelCheckpoint | Timer)
            for owner in self._owners.values()
        )

    def capture(self) -> str:
        """Read the states; return whose cannot be saved, if that is new.

        After 1, 2, 4, .. calls this is a collective if an owner has hooks.
        """
        kept = [owner for owner in self._owners.values() if not owner.why_left_out]
        for owner in kept:
            owner.capture(self._new_checkpoint)
        self._captures += 1
        if self._captures.bit_count() == 1:
            self._review(kept)
        for owner in kept:
            if owner.why_left_out:
                return f"the state of {owner.title} is not saved: {owner.why_left_out}. {_ACCEPT}"
        return ""

    def _review(self, kept: list[_Owner]) -> None:
        now = time.monotonic()
        step_seconds = 2 * (now - self._reviewed_at) / self._captures
        self._reviewed_at = now
        allowed = max(_HOOK_SECONDS_MAX, _HOOK_SHARE_MAX * step_seconds)
        for owner in kept:
            # The first call also pays for imports and caches.
            if (seconds := owner.pop_least_seconds()) > allowed and self._captures > 1:
                warn_once(owner.title, f"saving {owner.title} takes {1000 * seconds:.0f} ms a step")
        problems = [owner.failure for owner in kept]
        if hooked := [index for index, owner in enumerate(kept) if owner.has_hooks]:
            # A hook may run a collective, so all ranks must stop calling it together.
            flags = all_reduce_max(
                [bool(problems[index]) for index in hooked], self._trainer.world_size
            )
            for index, flag in zip(hooked, flags, strict=True):
                problems[index] = problems[index] or "another rank cannot read it" * flag
        for owner, problem in zip(kept, problems, strict=True):
            if problem:
                owner.why_left_out = problem
                owner.captured.clear()

    def adopt(self, states: Mapping[str, bytes]) -> None:
        """Take the callbacks' states from the data position, where earlier releases kept them."""
        for key, frozen in states.items():
            if owner := self._owners.get(f"callback {key}"):
                owner.captured.set({"state": thaw(frozen)})
                owner.captured.is_restored = True

    def load(self) -> None:
        """Give each owner its restored state."""
        for owner in self._owners.values():
            if owner.captured.is_restored:
                owner.load(self._new_checkpoint())

    def reload_callbacks(self) -> None:
        """Give the callbacks their states once more: `on_train_start` may have reset them."""
        for owner in self._owners.values():
            if owner.captured.is_restored and isinstance(owner.owner, Callback):
                owner.load_state_dict()

    def why_not_resumable(self) -> str:
        """Return which callback has a state that no resume can continue; empty: none has."""
        for owner in self._owners.values():
            if isinstance(owner.owner, _CHANGE_OPTIMIZERS):
                return (
                    f"{owner.title} changes the optimizer as it goes, and cannot be resumed: use "
                    "WeightAveraging in place of SWA, or fit(ckpt_path=..) without OutriderCallback"
                )
        return ""

    def why_lost(self) -> str:
        """Return whose state could not be read at the restored step; empty: all could."""
        for owner in self._owners.values():
            if why := owner.restored_failure():
                return f"the state of {owner.title} is lost: {why}. {_ACCEPT}"
        return ""

    def caveats(self) -> Iterator[str]:
        """Yield, after a restore, the conditions for `LoopState.report_inexact`."""
        for owner in self._owners.values():
            callback = owner.owner
            if isinstance(callback, ModelCheckpoint) and callback.monitor is None:
                continue  # it only tracks which file to remove next
            if not (owner.has_state_dict or owner.has_hooks or owner.needs_request):
                continue
            if owner.needs_request or owner.restored_failure() or not owner.captured.is_restored:
                yield f"{owner.title} may start over: its checkpoint state is not saved"
            elif isinstance(callback, ModelCheckpoint) and self._is_due(callback):
                yield f"{owner.title} had no checkpoint to write after the saved batch"

    def _is_due(self, callback: ModelCheckpoint) -> bool:
        """Return whether a callback saves at this step. One with a timer saves at a later one."""
        every = callback._every_n_train_steps
        return bool(every) and self._trainer.global_step % every == 0

    def _new_checkpoint(self) -> StateDict:
        """Return a checkpoint with Lightning's keys. What is saved elsewhere is left empty."""
        trainer = self._trainer
        if self._weights is None:
            module = trainer.lightning_module
            # The `state_dict` of a sharded module moves parameters or gathers them.
            is_whole = type(trainer.strategy.model).__name__ != "DeepSpeedEngine" and not (
                has_sharded_parameters(module)
            )
            self._weights = module.state_dict() if is_whole else {}
        return {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "pytorch-lightning_version": lightning.__version__,
            "state_dict": dict(self._weights),
            "loops": {},
            "callbacks": {},
            "optimizer_states": [],
            "lr_schedulers": [],
        }


def _overrides(owner: object, base: Any, method: str) -> bool:
    return getattr(type(owner), method) is not getattr(base, method)


def _is_lightnings(hook: Any) -> bool:
    """Return whether a hook is one of Lightning's own, none of which writes files."""
    return str(getattr(hook, "__module__", "")).startswith("lightning.pytorch.")


def _items(value: Any) -> list[object]:
    return list(value.values()) if isinstance(value, dict) else [value]
