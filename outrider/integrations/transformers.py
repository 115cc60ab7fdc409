"""Watch and save the training of a `transformers.Trainer`, and continue at its last step."""

import contextlib
import json
import math
import os
import re
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import transformers.trainer
import transformers.trainer_utils
from transformers import Trainer, TrainerCallback
from transformers.trainer_callback import (
    DefaultFlowCallback,
    ExportableState,
    TrainerControl,
    TrainerState,
)

import outrider
from outrider.base.rank_environment import job_name
from outrider.base.system.atomic_files import replace_file
from outrider.integrations.hooks import call_before, with_seed
from outrider.integrations.trackers import continue_wandb_run
from outrider.integrations.transformers_state import (
    CarriedBatches,
    DataPosition,
    EvaluationState,
    Totals,
)
from outrider.protocol.area import SharedFile
from outrider.protocol.resume_trace import check_folder
from outrider.sdk.agent_connection import EarlyAgentQuery
from outrider.sdk.attaching import next_identity
from outrider.sdk.log import info, warn_once
from outrider.sdk.restore.state_finder import newest_valid_step
from outrider.sdk.restore.timeline import agreed_history
from outrider.sdk.run_ids import run_id
from outrider.sdk.settings import RankIdentity
from outrider.sdk.state.plain_values import FRAMEWORK_PREFIX, FrameworkExtra
from outrider.sdk.state.run_identity import CONTINUE_VARIABLE, continues_any
from outrider.snapshots.errors import RestoreError
from outrider.snapshots.fence import DAMAGE_ERRORS
from outrider.snapshots.rollback import Rollbacks

#: The file that a Trainer reads its step from.
_STATE_FILE = "trainer_state.json"
#: In each of the Trainer's checkpoints: which job has written it, and on which timeline.
_OWNER_FILE = "outrider_job.json"
#: Format 1 has no timeline.
_OWNER_FORMAT = 2
#: The Trainer's own function: a training that has raised leaves the replacement in its place.
_SORT_CHECKPOINTS = getattr(transformers.trainer_utils, "sort_checkpoints", None)
_SUBMISSION_NUMBERS = ("SLURM_JOB_ID", "SLURM_ARRAY_JOB_ID", "SLURM_ARRAY_TASK_ID")


def attach(trainer: Trainer, **options: Any) -> str | None:
    """Attach Outrider to a Trainer, and return the checkpoint to continue from.

        trainer.train(resume_from_checkpoint=attach(trainer, save_every_steps=500))

    Args:
        trainer: before its `train` is called.
        options: as `outrider.attach` takes them, except model, optimizer, scheduler and data.

    Returns:
        What `train(resume_from_checkpoint=..)` takes: the last step that Outrider has saved, the
        Trainer's own last checkpoint if that is newer, or None if there is neither.

    Raises:
        RestoreError: that checkpoint is another job's, or OUTRIDER_SNAPSHOTS is a URL.
    """
    identity = next_identity()
    if identity.root_refused:
        raise RestoreError(identity.root_refused)
    if (check := check_folder()) is not None:  # the Trainer removes older checkpoints from it
        trainer.args.output_dir = str(check / "trainer")
    callback = _Callback(trainer, options)
    trainer.add_callback(callback)
    callback.undo_at_end.callback(continue_wandb_run(identity))
    _continue_tensorboard(trainer, identity)
    rollbacks = Rollbacks()
    if identity.root is not None:
        rollbacks = agreed_history(identity, asks_archive=True).rollbacks
    _rotate_abandoned_first(trainer, identity, rollbacks, callback.undo_at_end)
    own, state = _own_checkpoint(trainer, identity, rollbacks) or (None, TrainerState())
    agent = callback.kept.enter_context(EarlyAgentQuery(identity))
    saved = newest_valid_step(identity, agent.status, rollbacks)
    callback.previous = agent.finish()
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


def _continue_tensorboard(trainer: Trainer, identity: RankIdentity) -> None:
    """Replace the folder that the Trainer names after the time of each start."""
    for callback in trainer.callback_handler.callbacks:
        has_default = getattr(callback, "logging_dir", "") is None and hasattr(
            callback, "tb_writer"
        )
        if has_default and identity.root is not None and identity.rank == 0:
            callback.logging_dir = str(
                Path(trainer.args.output_dir or ".", "runs", run_id(identity))
            )


def _checkpoints(args: Any) -> list[tuple[int, Path]]:
    """Return the number of steps and the folder of the Trainer's checkpoints, newest first."""
    folders = Path(args.output_dir or ".").glob("checkpoint-*")
    steps = {folder.name.removeprefix("checkpoint-"): folder for folder in folders}
    return sorted(((int(step), steps[step]) for step in steps if step.isdecimal()), reverse=True)


def _own_checkpoint(
    trainer: Trainer, identity: RankIdentity, rollbacks: Rollbacks
) -> tuple[str, TrainerState] | None:
    """Return the Trainer's last whole checkpoint that is not abandoned, and the state in it.

    The state names the best checkpoint, which the Trainer would otherwise remove in its turn.
    """
    for steps, folder in _checkpoints(trainer.args):
        if not _is_abandoned(steps, folder, identity, rollbacks):
            with contextlib.suppress(OSError, ValueError):
                return str(folder), TrainerState.load_from_json(folder / _STATE_FILE)
    return None


def _is_abandoned(steps: int, folder: Path, identity: RankIdentity, rollbacks: Rollbacks) -> bool:
    """Return whether a rollback has abandoned the Trainer's checkpoint of so many steps."""
    owner = _read_owner(folder)
    timeline = owner.timeline if owner and owner.job == identity.job else 0
    return bool(rollbacks.abandoning(steps - 1, timeline))


def _rotate_abandoned_first(
    trainer: Trainer, identity: RankIdentity, rollbacks: Rollbacks, undo: contextlib.ExitStack
) -> None:
    """Let `save_total_limit` remove abandoned checkpoints before any other.

    Where files have no usable times, the Trainer orders its checkpoints by step. It would keep the
    abandoned ones then, and remove each new one as soon as it is written.
    """
    if _SORT_CHECKPOINTS is None or not rollbacks.entries:
        return
    plain = _SORT_CHECKPOINTS

    def abandoned_first(*args: Any, **kwargs: Any) -> list[str]:
        abandoned = {
            folder
            for steps, folder in _checkpoints(trainer.args)
            # The one that was just written has no owner yet.
            if steps != trainer.state.global_step
            and _is_abandoned(steps, folder, identity, rollbacks)
        }
        return sorted(plain(*args, **kwargs), key=lambda path: Path(path) not in abandoned)

    transformers.trainer_utils.sort_checkpoints = abandoned_first
    undo.callback(setattr, transformers.trainer_utils, "sort_checkpoints", plain)


class _Owner(NamedTuple):
    """Which run of which job has written a checkpoint."""

    job: str
    run: int
    timeline: int


def _read_owner(checkpoint: Path) -> _Owner | None:
    """Return the owner of a checkpoint; None: it is not known."""
    with contextlib.suppress(OSError, *DAMAGE_ERRORS):
        table = json.loads((checkpoint / _OWNER_FILE).read_bytes())
        if table["format"] in (1, _OWNER_FORMAT):
            return _Owner(str(table["job"]), int(table["run"]), int(table.get("timeline", 0)))
    return None


def _may_be_same_job(name: str, other: str) -> bool:
    """Return whether two names of jobs differ only in what the scheduler has given.

    That changes with each submission and each task of an array, and so shows no new experiment.
    """
    if name == (job_name({**os.environ, "OUTRIDER_JOB": ""}) or "job"):
        return True
    given = {os.environ.get(variable) for variable in _SUBMISSION_NUMBERS}
    pattern = "".join(
        r"\d+" if part.isdecimal() and part in given else re.escape(part)
        for part in re.split(r"(\d+)", name)
    )
    # A checkpoint of release 0.2.0 has the number of an array's task in its job's name.
    task = r"(-\d+)?" if "SLURM_ARRAY_TASK_ID" in os.environ else ""
    return re.fullmatch(pattern + task, other) is not None


def _check_owner(checkpoint: str, identity: RankIdentity) -> None:
    """Refuse another job's checkpoint, or log that it is continued."""
    owner = _read_owner(Path(checkpoint))
    if owner and (owner.job, owner.run) == (identity.job, identity.run):
        return
    other = owner and owner.job
    if other and not _may_be_same_job(identity.job, other) and not continues_any():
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


def _steps_per_epoch(args: Any, loader: Any) -> int | None:
    """Return the optimizer's steps in a pass over the data; None: it is a stream."""
    try:
        return max(1, math.ceil(len(loader) / int(args.gradient_accumulation_steps)))
    except TypeError:
        return None


class _Callback(TrainerCallback):  # type: ignore[misc]
    """Reports steps and phases, and restores the saved state before the first step.

    Attributes:
        restores: the step after which the training continues; None: from the Trainer's own state.
        undo: lets the Trainer load checkpoints again.
        previous: the agent's copies of the last attempt; `kept` closes them.
    """

    def __init__(self, trainer: Trainer, options: Mapping[str, Any]) -> None:
        self._trainer = trainer
        self._options = dict(options)
        self._extra = self._options.pop("extra", None)
        self.undo_at_end = contextlib.ExitStack()
        self._carried = CarriedBatches(trainer)
        self._position: Any = None
        self._evaluations: Any = None
        #: The next pass is the saved one.
        self._continues_pass = False
        self._begins_pass = False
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
        totals = Totals(trainer)
        evaluations = self._evaluations = EvaluationState(trainer)
        self._position = DataPosition(args)
        objects = {
            "totals": totals,
            "evaluations": evaluations,
            "place in the data": self._position,
        }
        if getattr(args, "sync_ref_model", False) and getattr(trainer, "ref_model", None):
            objects["reference model"] = trainer.ref_model  # TRL updates it
        self._run = outrider.attach(
            model=trainer.model_wrapped,
            optimizer=trainer.optimizer,
            scheduler=trainer.lr_scheduler,
            scaler=getattr(trainer.accelerator, "scaler", None),
            extra=FrameworkExtra(
                {FRAMEWORK_PREFIX + name: stateful for name, stateful in objects.items()},
                self._extra,
            ),
            **with_seed(self._options, args.seed),
        )
        refusals = self._run.refusals
        self._run.loop.framework = refusals.restores = refusals.has_own_checkpoints = True
        self._run.unsaved.covered += evaluations.callbacks()
        steps = _steps_per_epoch(args, train_dataloader)
        if state.global_step >= state.max_steps > 0:
            # The Trainer looks at its limit only after a step.
            trainer.get_batch_samples = lambda *_: ([], None)
            self._is_done = True
        if self.restores is None:
            self._run.continue_from(state.global_step)
            if state.global_step and not self._is_done:
                self._report_unrestored_state(args, evaluations, is_stream=steps is None)
            return
        self.undo.close()
        for callback in (*trainer.callback_handler.callbacks, control):
            if isinstance(callback, ExportableState):  # the next checkpoint fails without an entry
                state.stateful_callbacks.setdefault(type(callback).__name__, callback.state())
        state.compute_steps(args, state.max_steps)  # intervals may be shares of all steps
        with self.kept:
            restored = self._run.restore_found(self.restores, self.previous)
        if restored != self.restores:
            raise RestoreError(
                f"step {restored} was loaded, but the data continues after step {self.restores}: "
                "the snapshots have changed meanwhile; start the job again"
            )
        info(f"the Trainer continues with step {state.global_step}")
        if hasattr(trainer, "_finalize_training"):
            self.undo_at_end.callback(vars(trainer).pop, "_finalize_training", None)
            call_before(trainer, "_finalize_training", totals.before_report)
        if self._is_done:
            state.epoch = state.global_step / (steps or state.max_steps)
            return
        self._check_global_batch(state)
        self._check_generation(args, state.global_step % (steps or state.max_steps))
        if steps is None:
            self._return_to_pass(args, state)
        self._report_unrestored_state(args, evaluations, is_stream=steps is None)
        state.epoch = state.global_step / (steps or state.max_steps)
        flow = DefaultFlowCallback()
        # A script's callback may have called off what the arguments ask for.
        due = TrainerControl(**evaluations.due)
        if not evaluations.due:
            due = flow.on_step_end(args, state, due)
        if state.epoch.is_integer():
            due = flow.on_epoch_end(args, state, due)
        if due.should_evaluate:
            self._run.loop.repeat_gap(lambda: self._evaluate_again(control, due))
            return
        if due.should_log and hasattr(trainer, "_tr_loss"):
            totals.skip_log()
        if due.should_log or due.should_save:  # neither runs again, and both add up this count
            trainer.store_flos()

    def _evaluate_again(self, control: Any, due: Any) -> None:
        """Log, evaluate and save as the Trainer does after a step."""
        trainer = self._trainer
        control.should_log = due.should_log
        control.should_evaluate = True
        control.should_save = due.should_save
        loss = getattr(trainer, "_tr_loss", None)
        control.should_log &= loss is not None
        trainer._maybe_log_save_evaluate(
            loss, None, trainer.model_wrapped, None, int(trainer.state.epoch), None, time.time()
        )
        control.should_log = False

    def _check_global_batch(self, state: Any) -> None:
        """Refuse another global batch on the same ranks; with other ranks, log what it means."""
        position = self._position
        if position.saved is None or position.saved["global_batch"] == position.global_batch:
            return
        before = position.saved["global_batch"]
        text = (
            f"the global batch was {before}, and is {position.global_batch}. The Trainer finds its "
            f"place in the data from the step, so it continues as if it had seen "
            f"{state.global_step * position.global_batch} samples, not {state.global_step * before}"
        )
        advice = "keep the global batch by changing gradient_accumulation_steps"
        if position.saved["ranks"] == position.ranks and not continues_any():
            raise RestoreError(f"{text}. Either {advice}, or set {CONTINUE_VARIABLE}=1")
        info(f"{text}. To avoid that, {advice}", always=self._run.place.slot == 0)

    def _check_generation(self, args: Any, steps_in_epoch: int) -> None:
        """Refuse a resume between two uses of the completions that TRL has generated."""
        uses = math.prod(
            getattr(args, x, 1) or 1 for x in ("steps_per_generation", "num_iterations")
        )
        batches = steps_in_epoch * args.gradient_accumulation_steps
        if hasattr(self._trainer, "_buffered_inputs") and batches % uses:
            self._run.loop.report_inexact(
                "the next step uses completions that no snapshot has. Make "
                "gradient_accumulation_steps a multiple of steps_per_generation * num_iterations",
                certain=True,
            )

    def _return_to_pass(self, args: Any, state: Any) -> None:
        """Continue a stream in its saved pass. The Trainer would skip all steps in the first."""
        trainer = self._trainer
        if (
            self._position.saved is None
            or args.ignore_data_skip
            or not hasattr(trainer, "_run_epoch")
        ):
            return
        self._continues_pass = True
        number = self._position.number
        batches = (state.global_step - self._position.first_step) * args.gradient_accumulation_steps
        run_epoch = trainer._run_epoch

        def run_later_epoch(*, epoch: int, epochs_trained: int, **arguments: Any) -> None:
            arguments["steps_trained_in_current_epoch"] = batches
            run_epoch(epoch=epoch - epochs_trained + number, epochs_trained=number, **arguments)

        trainer._run_epoch = run_later_epoch
        self.undo_at_end.callback(delattr, trainer, "_run_epoch")

    def _report_unrestored_state(self, args: Any, evaluations: Any, *, is_stream: bool) -> None:
        """Log what the Trainer's own checkpoint, or a snapshot of an earlier release, lacks."""
        if is_stream and not self._continues_pass:
            self._run.loop.report_inexact("the stream was still in its first pass")
        is_own = self.restores is None and args.restore_callback_states_from_checkpoint
        if not (evaluations.is_restored or is_own):
            for callback in evaluations.callbacks():
                name = type(callback).__name__
                self._run.loop.report_inexact(
                    f"the callback {name} may start over: its state is not restored"
                )

    def on_epoch_begin(
        self, args: Any, state: Any, control: Any, train_dataloader: Any = None, **_: Any
    ) -> None:
        """Let the Trainer draw the order of a resumed epoch as it did before."""
        control.should_training_stop |= self._is_done
        if (steps := _steps_per_epoch(args, train_dataloader)) is not None:
            self._run.loop.epoch_begins(continues=state.global_step % steps > 0)
            return
        self._run.loop.epoch_begins(continues=self._continues_pass)
        if not self._continues_pass:
            self._begins_pass = True
        self._continues_pass = False

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Begin a step: all passes of one optimizer step."""
        self._step = self._run.step()
        self._step.__enter__()
        if self._begins_pass:  # only now: a restart sets what was recorded before this step
            self._begins_pass = False
            self._position.number += 1
            self._position.first_step = state.global_step

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """End the step."""
        self._evaluations.step_ended(control)
        self._step.__exit__(None, None, None)
        if self._run.place.slot == 0 and self._run.place.root is not None:
            self._carried.step_ended()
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
            owner = _Owner(self._run.place.job, self._run.place.run, self._run.timeline)
            text = json.dumps({"format": _OWNER_FORMAT, **owner._asdict()})
            try:
                replace_file(folder / _OWNER_FILE, text.encode())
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
        self.undo_at_end.close()
        self._run.close()
