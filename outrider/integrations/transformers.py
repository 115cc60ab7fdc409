"""Watch and save the training of a `transformers.Trainer`, and continue at its last step."""

import contextlib
import json
import math
import os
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
from outrider.protocol.area import SharedFile
from outrider.rank_environment import job_name
from outrider.sdk.attaching import next_identity, open_previous_copies
from outrider.sdk.log import info, warn_once
from outrider.sdk.restore.restoring import newest_sound_step
from outrider.sdk.settings import RankIdentity
from outrider.sdk.state.run_identity import CONTINUE_VARIABLE, continues_any
from outrider.snapshots.errors import RestoreError
from outrider.system.atomic_files import replace_file

#: The file that a Trainer reads its step from.
_STATE_FILE = "trainer_state.json"
#: In each of the Trainer's checkpoints: which job has written it.
_OWNER_FILE = "outrider_job.json"
_OWNER_FORMAT = 1


def attach(trainer: Trainer, **options: Any) -> str | None:
    """Attach Outrider to a Trainer, and return the checkpoint to continue from.

        trainer.train(resume_from_checkpoint=attach(trainer, save_every_steps=500))

    Args:
        trainer: before its `train` is called.
        options: as `outrider.attach` takes them, except the objects to save.

    Returns:
        What `train(resume_from_checkpoint=..)` takes: the last step that Outrider has saved, the
        Trainer's own last checkpoint if that is newer, or None if there is neither.

    Raises:
        RestoreError: that checkpoint is another job's, or OUTRIDER_SNAPSHOTS is a URL.
    """
    identity = next_identity()
    if identity.root_refused:
        raise RestoreError(identity.root_refused)
    callback = _Callback(trainer, options)
    trainer.add_callback(callback)
    own, state = _own_checkpoint(trainer) or (None, TrainerState())
    if (previous := open_previous_copies(identity)) is not None:
        callback.previous = callback.kept.enter_context(previous)
    saved = newest_sound_step(identity, callback.previous)
    if saved is None or (own is not None and state.global_step > saved + 1):
        callback.kept.close()
        if own is not None:
            _check_owner(own, identity)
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


def _owner(identity: RankIdentity) -> dict[str, object]:
    return {"format": _OWNER_FORMAT, "job": identity.job, "run": identity.run}


def _check_owner(checkpoint: str, identity: RankIdentity) -> None:
    """Refuse another job's checkpoint, or say that it is continued.

    A name that the scheduler gives changes with each submission, and so shows no new experiment.
    """
    try:
        owner = dict(json.loads(Path(checkpoint, _OWNER_FILE).read_bytes()))
    except (OSError, ValueError, TypeError):
        owner = {}
    if owner == _owner(identity):
        return
    other = owner.get("job") if owner.get("format") == _OWNER_FORMAT else None
    is_named = identity.job != (job_name({**os.environ, "OUTRIDER_JOB": ""}) or "job")
    if other not in (None, identity.job) and is_named and not continues_any():
        raise RestoreError(
            f"{checkpoint} was written by job {other!r}, and this is job {identity.job!r}. For a "
            f"new run, set output_dir to another folder. To continue that one, set "
            f"{CONTINUE_VARIABLE}=1"
        )
    info(
        f"the Trainer continues from {checkpoint}, which is not known to be of this run of job "
        f"{identity.job!r}. For a new run, set output_dir to another folder",
        always=identity.slot == 0,
    )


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
        previous: the agent's copies of the last attempt; `kept` closes them.
    """

    def __init__(self, trainer: Trainer, options: Mapping[str, Any]) -> None:
        self._trainer = trainer
        self._options = options
        self.restores: int | None = None
        self.undo = contextlib.ExitStack()
        self.previous: SharedFile = ""
        self.kept = contextlib.ExitStack()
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
        with self.kept:
            restored = self._run.restore_found(self.restores, self.previous)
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

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Note in the Trainer's new checkpoint which job has written it."""
        folder = Path(args.output_dir or ".", f"checkpoint-{state.global_step}")
        if self._run is not None and args.should_save and folder.is_dir():
            try:
                replace_file(folder / _OWNER_FILE, json.dumps(_owner(self._run.place)).encode())
            except OSError as error:
                warn_once("owner", f"{folder / _OWNER_FILE}: {error.strerror}")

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
