"""Watch and save the training of a `transformers.Trainer`, and continue at its last step."""

import contextlib
import math
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import transformers.trainer
from transformers import Trainer, TrainerCallback
from transformers.trainer_callback import (
    DefaultFlowCallback,
    ExportableState,
    TrainerControl,
    TrainerState,
)

import outrider
from outrider.integrations.hooks import with_seed
from outrider.sdk.attaching import next_identity
from outrider.sdk.log import info
from outrider.sdk.restore.restoring import newest_sound_step
from outrider.snapshots.errors import RestoreError

#: The file that a Trainer reads its step from.
_STATE_FILE = "trainer_state.json"


def attach(trainer: Trainer, **options: Any) -> str | None:
    """Attach Outrider to a Trainer, and return the checkpoint to continue from.

        trainer.train(resume_from_checkpoint=attach(trainer, save_every_steps=500))

    Args:
        trainer: before its `train` is called.
        options: as `outrider.attach` takes them, except the objects to save.

    Returns:
        What `train(resume_from_checkpoint=..)` takes: the last step that Outrider has saved, the
        Trainer's own last checkpoint if that is newer, or None if there is neither.
    """
    callback = _Callback(trainer, options)
    trainer.add_callback(callback)
    own, state = _own_checkpoint(trainer) or (None, TrainerState())
    saved = newest_sound_step(next_identity())
    if saved is None or (own is not None and state.global_step > saved + 1):
        return own
    callback.restores = saved
    # The Trainer skips the data of finished steps. It reads from the folder only how many there
    # are: the callback loads the weights, once the optimizer exists.
    for owner, name in (
        (trainer, "_load_from_checkpoint"),
        (trainer, "_load_optimizer_and_scheduler"),
        (transformers.trainer, "deepspeed_load_checkpoint"),
    ):
        callback.undo.callback(setattr, owner, name, getattr(owner, name))
        setattr(owner, name, lambda *_, **__: None)
    folder = callback.undo.enter_context(tempfile.TemporaryDirectory(prefix="outrider-step-"))
    state.global_step = saved + 1
    state.train_batch_size = state.train_batch_size or trainer.args.train_batch_size
    if own is None:
        state.compute_steps(trainer.args, trainer.args.max_steps)
    state.save_to_json(str(Path(folder, _STATE_FILE)))
    return folder


def _own_checkpoint(trainer: Trainer) -> tuple[str, TrainerState] | None:
    """Return the Trainer's last checkpoint that was written to its end, and the state in it.

    The state names the best checkpoint, which the Trainer would otherwise remove in its turn.
    """
    folders = Path(trainer.args.output_dir or ".").glob("checkpoint-*")
    steps = {one.name.removeprefix("checkpoint-"): one for one in folders}
    for step in sorted(filter(str.isdecimal, steps), key=int, reverse=True):
        with contextlib.suppress(OSError, ValueError):
            return str(steps[step]), TrainerState.load_from_json(steps[step] / _STATE_FILE)
    return None


def _steps_per_epoch(args: Any, state: Any, loader: Any) -> int:
    try:
        return max(1, math.ceil(len(loader) / int(args.gradient_accumulation_steps)))
    except TypeError:  # a stream is one epoch
        return int(state.max_steps)


class _Callback(TrainerCallback):  # type: ignore[misc]
    """Reports steps and phases, and restores the saved state before the first step.

    Attributes:
        restores: the step after which the training continues; None: from the Trainer's own state.
        undo: lets the Trainer load checkpoints again.
    """

    def __init__(self, trainer: Trainer, options: Mapping[str, Any]) -> None:
        self._trainer = trainer
        self._options = options
        self.restores: int | None = None
        self.undo = contextlib.ExitStack()
        self._run: Any = None
        self._step: Any = None
        self._is_done = False

    def on_train_begin(
        self, args: Any, state: Any, control: Any, train_dataloader: Any = None, **_: Any
    ) -> None:
        """Attach to what the Trainer has made, and load the saved state into it."""
        trainer = self._trainer
        self._run = outrider.attach(
            model=trainer.model_wrapped,
            optimizer=trainer.optimizer,
            scheduler=trainer.lr_scheduler,
            scaler=getattr(trainer.accelerator, "scaler", None),
            **with_seed(self._options, args.seed),
        )
        self._run.loop.framework = True
        if state.global_step >= state.max_steps > 0:
            # The Trainer looks at its limit only after a step.
            trainer.get_batch_samples = lambda *_: ([], None)
            self._is_done = True
        if state.global_step and not self._is_done:
            self._name_stateful_callbacks(args)
        if self.restores is None:
            self._run.continue_from(state.global_step)
            return
        self.undo.close()
        for one in (*trainer.callback_handler.callbacks, control):
            if isinstance(one, ExportableState):  # the next checkpoint fails without an entry
                state.stateful_callbacks.setdefault(type(one).__name__, one.state())
        state.compute_steps(args, state.max_steps)  # intervals may be shares of all steps
        restored = self._run.restore(up_to=self.restores)
        if restored != self.restores:
            raise RestoreError(
                f"step {restored} was loaded, but the data continues after step {self.restores}: "
                "the snapshots have changed meanwhile; start the job again"
            )
        info(f"the Trainer continues with step {state.global_step}")
        state.epoch = state.global_step / _steps_per_epoch(args, state, train_dataloader)
        flow = DefaultFlowCallback()
        due = flow.on_step_end(args, state, TrainerControl())
        if state.epoch.is_integer():
            due = flow.on_epoch_end(args, state, due)
        if due.should_evaluate and not self._is_done:
            self._run.loop.repeat_gap(lambda: trainer._evaluate(None, None))

    def _name_stateful_callbacks(self, args: Any) -> None:
        """Say which callbacks do not have the state that they had at this step."""
        if not args.restore_callback_states_from_checkpoint:
            why = "may start over: its state is not restored"
        elif self.restores is not None:
            why = "has not changed since the Trainer's own last checkpoint, whose state it gets"
        else:
            return
        for one in self._trainer.callback_handler.callbacks:
            if isinstance(one, ExportableState):
                self._run.loop.doubt(f"the callback {type(one).__name__} {why}")

    def on_epoch_begin(
        self, args: Any, state: Any, control: Any, train_dataloader: Any = None, **_: Any
    ) -> None:
        """Let the Trainer draw the order of a resumed epoch as it did before."""
        control.should_training_stop |= self._is_done
        steps = _steps_per_epoch(args, state, train_dataloader)
        self._run.loop.epoch_begins(continues=state.global_step % steps > 0)

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Begin a step: all passes of one optimizer step."""
        self._step = self._run.step()
        self._step.__enter__()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """End the step."""
        self._step.__exit__(None, None, None)
        if control.should_training_stop:  # before the Trainer loads its best checkpoint
            self._run.save_last_step()
        if control.should_evaluate:
            self._run.phase("eval")
        elif control.should_save:
            self._run.phase("checkpoint")

    def on_prediction_step(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Report progress of an evaluation."""
        if self._run is not None:
            self._run.phase("eval")

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **_: Any) -> None:
        """Report the loss that the Trainer logs, with the next step."""
        if self._run is not None and logs and "loss" in logs:
            self._run.report(loss=logs["loss"], grad_norm=logs.get("grad_norm"))

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """End the run."""
        if self._is_done:
            del self._trainer.get_batch_samples
            self._is_done = False
        self.restores = None
        self._run.close()
