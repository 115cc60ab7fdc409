"""Keep the states of a Lightning Trainer's callbacks, and name those that are not restored."""

import contextlib
import operator
from collections.abc import Iterator, Mapping
from typing import Final

from lightning.fabric.utilities.apply_func import move_data_to_device
from lightning.pytorch import Callback, Trainer
from lightning.pytorch.callbacks import BaseFinetuning, EarlyStopping, ModelCheckpoint, Timer

from outrider.sdk.state.frozen import freeze, thaw

#: States are read after each step, so a larger one is left out.
_BYTES_MAX: Final = 1 << 14
#: Callbacks with a second model. By name: not every version of Lightning has both.
_AVERAGES: Final = frozenset({"WeightAveraging", "StochasticWeightAveraging"})
#: Hooks with which a callback keeps state anywhere in a checkpoint.
_FILE_HOOKS: Final = ("on_save_checkpoint", "on_load_checkpoint")


class CallbackStates:
    """The small states of callbacks at the end of a step. What follows the step runs again.

    They are part of the data position, which ranks compare. A score that differs between ranks
    would make each of them write the whole model, so with several ranks none is kept.

    Args:
        trainer: whose `fit` has begun.
        ends_step: the callback in whose `on_train_batch_end` the states are read.
    """

    def __init__(self, trainer: Trainer, ends_step: Callback) -> None:
        callbacks = list(trainer.callbacks)
        self._stateful = [one for one in callbacks if _overrides(one, "state_dict", *_FILE_HOOKS)]
        self._later = callbacks[callbacks.index(ends_step) + 1 :]
        self._kept: dict[str, Callback] = {
            one.state_key: one
            for one in self._stateful
            if trainer.world_size == 1 and _is_whole_in_state_dict(one)
        }
        #: By key: the values of a state that seldom changes, and their bytes.
        self._last: dict[str, tuple[list[object], bytes]] = {}
        self._restored: set[str] = set()

    def capture(self) -> dict[str, bytes]:
        """Return the states by key. One that is not small is left out from then on."""
        states = {}
        for key, callback in list(self._kept.items()):
            with contextlib.suppress(Exception):  # the script's own code; a resume names it
                if len(frozen := self._freeze(key, callback)) <= _BYTES_MAX:
                    states[key] = frozen
            if key not in states:
                del self._kept[key]
        return states

    def load(self, states: Mapping[str, bytes]) -> None:
        """Give each callback what `capture` has returned for it."""
        for key, callback in self._kept.items():
            if key in states:
                if state := thaw(states[key]):
                    callback.load_state_dict(state)
                self._restored.add(key)

    def doubts(self) -> Iterator[tuple[str, bool]]:
        """Yield, after a restore, reason and certainty for `LoopState.doubt`."""
        for callback in self._stateful:
            name = type(callback).__name__
            if isinstance(callback, ModelCheckpoint) and callback.monitor is None:
                continue  # it knows only which file to remove next
            if _is_average(callback):
                yield f"the callback {name} begins a new average: its model is not saved", True
            elif callback.state_key not in self._restored:
                yield f"the callback {name} may start over: its state is not saved", False
            elif callback in self._later and _acts_after_batch(callback):
                yield (
                    f"the callback {name} changes nothing in `on_train_batch_end`: that comes "
                    "after OutriderCallback's, and does not run again for the saved batch",
                    False,
                )

    def _freeze(self, key: str, callback: Callback) -> bytes:
        state = callback.state_dict()
        if type(callback) not in (EarlyStopping, ModelCheckpoint):
            return freeze(state)
        # Their scores may be on a device, which is waited for only when there is a new one.
        values = list(state.values())
        last = self._last.get(key)
        if last is None or not all(map(operator.is_, values, last[0])):
            last = self._last[key] = (values, freeze(move_data_to_device(state, "cpu")))
        return last[1]


def _overrides(callback: Callback, *methods: str) -> bool:
    return any(getattr(type(callback), one) is not getattr(Callback, one) for one in methods)


def _is_average(callback: Callback) -> bool:
    return any(kind.__name__ in _AVERAGES for kind in type(callback).__mro__)


def _is_whole_in_state_dict(callback: Callback) -> bool:
    """Return whether `load_state_dict` gives the callback its state, and changes nothing else."""
    # A finetuning callback would replace the optimizer's restored parameter groups.
    return not (
        _overrides(callback, *_FILE_HOOKS)
        or _is_average(callback)
        or isinstance(callback, BaseFinetuning)
    )


def _acts_after_batch(callback: Callback) -> bool:
    if isinstance(callback, ModelCheckpoint):
        return bool(callback._every_n_train_steps or callback._train_time_interval)
    return _overrides(callback, "on_train_batch_end") and not isinstance(callback, Timer)
