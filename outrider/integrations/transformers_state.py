"""Save the state of a `transformers.Trainer` other than model, optimizer and scheduler.

These objects are attached as `extra`. They read the Trainer's live values, so what an evaluation
between two steps changes is recorded too (`outrider.sdk.state.loop_state`).
"""

import collections
from collections.abc import Mapping
from typing import Any, Final

import torch
from transformers.trainer_callback import ExportableState

from outrider.sdk.log import warn_once
from outrider.sdk.state.stamp import tensors_in
from outrider.snapshots.shard import StateDict

_BEST: Final = ("best_metric", "best_global_step", "best_model_checkpoint")
_DUE: Final = ("should_log", "should_evaluate", "should_save")
#: Steps in which a subclass's attributes are looked at.
_WATCHED_STEPS: Final = 32


class Totals:
    """The sums from which the Trainer reports tokens, operations and the mean loss."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        #: Steps before this one are not part of the sum of losses.
        self._counted_from = trainer.state.global_step

    def state_dict(self) -> StateDict:
        """Return the sums. The losses since the last log are left out if they are on a device."""
        trainer = self._trainer
        state = trainer.state
        unlogged: Any = getattr(trainer, "_tr_loss", None)
        return {
            "tokens": int(state.num_input_tokens_seen),
            "flos": (state.total_flos, trainer.current_flos),
            "logged_loss": trainer._total_loss_scalar,
            "logged_step": trainer._globalstep_last_logged,
            "unlogged_loss": unlogged.item() if getattr(unlogged, "is_cpu", False) else None,
            "counted_from": self._counted_from,
        }

    def load_state_dict(self, saved: StateDict) -> None:
        """Set the sums."""
        trainer = self._trainer
        state = trainer.state
        state.num_input_tokens_seen = trainer._initial_num_input_tokens_seen = saved["tokens"]
        state.total_flos, trainer.current_flos = saved["flos"]
        trainer._total_loss_scalar = saved["logged_loss"]
        self._counted_from = saved["counted_from"]
        if saved["unlogged_loss"] is None or not hasattr(trainer, "_tr_loss"):
            self._counted_from += state.global_step - saved["logged_step"]
        else:
            trainer._tr_loss.fill_(saved["unlogged_loss"])
            trainer._globalstep_last_logged = saved["logged_step"]

    def skip_log(self) -> None:
        """Count the losses up to the restored step as logged, as they were then. Collective."""
        trainer = self._trainer
        if trainer._globalstep_last_logged < trainer.state.global_step:
            if (world := trainer.args.world_size) > 1:
                torch.distributed.all_reduce(trainer._tr_loss)
            trainer._total_loss_scalar += trainer._tr_loss.item() / world
            trainer._tr_loss.zero_()
            trainer._globalstep_last_logged = trainer.state.global_step

    def before_report(self) -> None:
        """Make the final `train_loss` the mean of all steps: it is divided by this start's."""
        trainer = self._trainer
        step = trainer.state.global_step
        first = getattr(trainer, "_initial_global_step", self._counted_from)
        if first != self._counted_from and step > self._counted_from:
            unlogged = trainer._tr_loss.item()
            mean = (trainer._total_loss_scalar + unlogged) / (step - self._counted_from)
            # The Trainer's own lower bound of its divisor.
            trainer._total_loss_scalar = mean * max(step - first, 0.001) - unlogged


class EvaluationState:
    """The best metric so far, and the callbacks with a state, such as early stopping.

    Attributes:
        due: what the callbacks have asked for at the end of the last step; empty: not known.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.due: dict[str, bool] = {}
        self.is_restored = False

    def step_ended(self, control: Any) -> None:
        """Note whether the Trainer is about to log, evaluate and save."""
        self.due = {name: bool(getattr(control, name)) for name in _DUE}

    def callbacks(self) -> list[Any]:
        """Return the callbacks whose state the Trainer's own checkpoints have."""
        callbacks = self._trainer.callback_handler.callbacks
        return [callback for callback in callbacks if isinstance(callback, ExportableState)]

    def state_dict(self) -> StateDict:
        """Return both. A callback's arguments are left to the script, which may change them."""
        state = self._trainer.state
        return {
            "due": self.due,
            "best": {name: getattr(state, name) for name in _BEST if hasattr(state, name)},
            "callbacks": [
                (type(callback).__name__, callback.state().get("attributes", {}))
                for callback in self.callbacks()
            ],
        }

    def load_state_dict(self, saved: StateDict) -> None:
        """Set both, as the Trainer does from a checkpoint of its own."""
        self.is_restored = True
        self.due = dict(saved.get("due", {}))
        vars(self._trainer.state).update(saved["best"])
        by_name = collections.defaultdict(list)
        for name, attributes in saved["callbacks"]:
            by_name[name].append(attributes)
        for callback in self.callbacks():
            if states := by_name[type(callback).__name__]:
                for name, value in states.pop(0).items():
                    setattr(callback, name, value)


class DataPosition:
    """What the Trainer needs beside the step to find its next batch.

    Attributes:
        global_batch: samples in a step of the optimizer, on all ranks together.
        number, first_step: of the current pass over a stream; the Trainer does not save them.
    """

    def __init__(self, args: Any) -> None:
        self.ranks = args.world_size
        self.global_batch = args.train_batch_size * args.gradient_accumulation_steps * self.ranks
        self.number = -1
        self.first_step = 0
        self.saved: Mapping[str, int] | None = None

    def state_dict(self) -> StateDict:
        """Return the position."""
        names = ("ranks", "global_batch", "number", "first_step")
        return {name: getattr(self, name) for name in names}

    def load_state_dict(self, saved: StateDict) -> None:
        """Set the pass, and keep the rest for a comparison with this start."""
        self.saved = saved
        self.number = saved["number"]
        self.first_step = saved["first_step"]


class CarriedBatches:
    """Names attributes in which a subclass of Trainer carries tensors from one step to the next.

    One that gets new tensors in every step, or only once, carries nothing that a restart loses.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._steps = 0
        self._identities: dict[str, tuple[int, ...]] = {}
        self._replaced: collections.Counter[str] = collections.Counter()
        self._kept: set[str] = set()

    def step_ended(self) -> None:
        """Compare the Trainer's lists and dicts of tensors with those of the step before."""
        self._steps += 1
        if self._steps > _WATCHED_STEPS:
            return
        for name, value in vars(self._trainer).items():
            is_short = type(value) in (list, tuple, dict) and len(value) <= 256
            if not (is_short and (identity := tuple(map(id, tensors_in([value]))))):
                continue
            if identity == self._identities.get(name):
                self._kept.add(name)
            else:
                self._replaced[name] += 1
            self._identities[name] = identity
            if name in self._kept and self._replaced[name] > 1:
                warn_once(
                    f"carried {name}",
                    f"{type(self._trainer).__name__} uses the tensors in `{name}` for several "
                    "steps, and no checkpoint has them: a resume is exact only at a step that "
                    "computes them anew",
                )
