"""`Run` and `Step`: the API that a training script uses after `outrider.attach`.

A run is built by `RankParts`, started by `RunStart`, and its steps are tracked by `StepLoop`. This
module has its public methods and its shutdown.
"""

import contextlib
import io
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import TracebackType
from typing import Any

from outrider.base.system.threads import raise_thread_failure
from outrider.protocol import cells
from outrider.protocol.area import SharedFile
from outrider.protocol.start_times import marked_restore
from outrider.sdk.interrupts import DeferredInterrupt
from outrider.sdk.log import info
from outrider.sdk.rank_parts import RankParts
from outrider.sdk.refusals import Refusals
from outrider.sdk.restore.dropped_work import fail_at_exit
from outrider.sdk.run_start import RunStart
from outrider.sdk.save.snapshotter import FINAL
from outrider.sdk.save.step_copier import StepCopier
from outrider.sdk.settings import RankIdentity, RunOptions
from outrider.sdk.state import run_identity
from outrider.sdk.state.training_state import TrainingState
from outrider.sdk.step_loop import StepLoop
from outrider.sdk.watch.failures import describe_failure
from outrider.snapshots.divergence import add_late_shard
from outrider.snapshots.errors import RestoreError, SnapshotError
from outrider.snapshots.publish import has_written
from outrider.snapshots.writer import WriteRequest


class Run:
    """One rank's run, made by `attach`.

    Args:
        trained: tensors that show the device of a job without attached models.

    Attributes:
        place: which rank of which job this is.
        plan: the job's options.
        copier, writer: copies of the state in memory, and on disk.
        loop: the RNG and loader state around each step; for the integrations of frameworks.
        unsaved: finds the script's objects that change and are not attached.
        refusals: raises if the job cannot be saved, or would not resume exactly.
        changes: counts the updates that leave the trained parameters unchanged.
    """

    def __init__(
        self,
        state: TrainingState,
        identity: RankIdentity,
        options: RunOptions,
        *,
        not_saved: str = "",
        peers: Mapping[str, tuple[int, str | None]] | None = None,
        trained: Iterable[Any] = (),
    ) -> None:
        parts = self._parts = RankParts(
            state, identity, options, not_saved=not_saved, peers=peers or {}, trained=trained
        )
        self._start = RunStart(parts)
        self._steps = StepLoop(parts)
        self.place = identity
        self.plan = options
        self.copier = parts.saving.copier
        self.writer = parts.saving.writer
        self.loop = parts.training.loop
        self.unsaved = parts.training.unsaved
        self.changes = self._steps.changes
        self.refusals = Refusals(parts)
        self._state = state
        self._progress = parts.training.progress
        self._saving = parts.saving
        self._folder = parts.folder
        self._side = parts.watching.side
        self._device = parts.training.device
        self._step = Step(self)
        self._exception: BaseException | None = None
        self._closed = False
        self._pid = os.getpid()  # a forked child inherits the run, and must not act for its parent
        self._last_saved = -1
        #: The last step, if this rank is one of those that have to write it.
        self._step_to_write: int | None = None
        self._why_last_unsaved = ""
        self._ran_to_end = False
        self._interrupt = DeferredInterrupt(
            lambda: self._steps.in_step and self._progress.progress_page.is_updating
        )
        if parts.start_threads() and identity.root is not None and not self.not_saved:
            self._interrupt.install()

    @property
    def has_sought_snapshot(self) -> bool:
        """Whether the script or its integration has looked for a snapshot."""
        return self.refusals.restores

    @property
    def reseeds(self) -> bool:
        """Whether the random generators are seeded for each step."""
        return self._parts.training.random.reseeds

    @property
    def finished(self) -> int:
        """The last finished step, also if an earlier attempt finished it; -1: none."""
        return self._progress.finished

    @property
    def next_step(self) -> int:
        """The number of the next step, or of the one in flight."""
        step = self.finished + 1
        is_first = self.restored_from and not self._steps.has_trained
        return self.loop.noting_division(step) if is_first else step

    @property
    def timeline(self) -> int:
        """The timeline of this attempt: 0, or the number of the job's last rollback."""
        return self._progress.timeline

    @property
    def not_saved(self) -> str:
        """Why this job's state is not saved; empty: it is. Steps are always watched."""
        return self.copier.not_saved

    @property
    def restored_from(self) -> str:
        """`memory`, `partner`, `disk` or `archive`; empty: nothing was restored."""
        return self._start.restored_from

    @property
    def _step_copier(self) -> StepCopier | None:
        return self._parts.redundancy.step_copier

    def step(self) -> Step:
        """Return the context of one step: forward, backward, optimizer, scheduler, scaler."""
        return self._step

    def report(
        self,
        *,
        loss: float | None = None,
        grad_norm: float | None = None,
        lr: float | None = None,
        tokens: float | None = None,
        data_s: float | None = None,
        compute_s: float | None = None,
        wait_s: float | None = None,
        samples: object = None,
    ) -> None:
        """Report metrics of the step in flight.

        Each is a plain number or a CPU tensor of one number. A tensor on a device is ignored: to
        read it would make the training wait here. NaN and infinity are reported like every number;
        a loss with such a value becomes the incident `job.loss_nan`. A second call in the same step
        replaces only the metrics that it names; None is the same as not naming one. Report before
        `optimizer.step()`, and the step before a NaN is saved.

        Args:
            loss: of the step.
            grad_norm: norm of the gradients.
            lr: learning rate; default: the optimizer's.
            tokens: processed by this rank.
            data_s: seconds this rank waited for data; default: the time in a `DataLoader`.
            compute_s: this rank's compute time in seconds; default: the forward pass of DDP, FSDP2,
                Megatron or a stage of torch's pipelines.
            wait_s: seconds this rank waited for others.
            samples: numbers or names of this rank's samples, for the page about a bad batch.
        """
        if samples is not None:
            self._steps.samples = samples
        self._progress.report((loss, grad_norm, lr, tokens, data_s, compute_s, wait_s))

    def phase(self, name: cells.Phase) -> None:
        """Report that another phase begins, or progress within the same one.

        Stalls are detected in the phase `train` only. A step enters `train` by itself. When `eval`
        follows it, the last step is copied, so the script may then swap in other weights.

        Args:
            name: one of `init compile train data checkpoint eval idle end`.

        Raises:
            ValueError: the phase is unknown.
        """
        if name not in cells.PHASE_CODES:
            raise ValueError(f"unknown phase {name!r}: one of {', '.join(cells.PHASE_CODES)}")
        self._steps.set_phase(name)

    def restore(self, *, after: int = -1, up_to: int = sys.maxsize) -> int | None:
        """Load the newest valid state, before the first step. All ranks call it.

        It is read from this node's memory, else from its partner's, else from disk.

        Args:
            after: only a later step is loaded; for a script with a checkpoint of its own.
            up_to: no later step is loaded. If the script then trains, later steps are abandoned.

        Returns:
            The step after which the training continues; None: there is no snapshot.

        Raises:
            RestoreError: there are snapshots, but they are another run's, do not fit this job, are
                all damaged or all later than `up_to`, or the output for the fixed batch is not the
                recorded one. Or a rollback has abandoned step `after`, or the job's folder is
                another user's or can hold no snapshot.
            StaleFenceError: a newer attempt of this job has replaced this one.
            RuntimeError: a thread of the SDK has failed. A step and `close` raise it too.
        """
        return self._restore(range(after + 1, up_to + 1), rolls_back=up_to < sys.maxsize)

    def restore_found(self, step: int, previous: SharedFile = "") -> int | None:
        """Restore for an integration that has found the newest step itself, before `attach`.

        Args:
            previous: what `open_previous_copies` returned then.
        """
        return self._restore(range(step + 1), previous=previous)

    def note_ddp(self) -> None:
        """Note that an integration trains with DDP, but has only the models inside it."""
        self._state.is_wrapped_in_ddp = True

    def note_engine(self) -> None:
        """Note that an integration ends each step with the optimizer, before any average."""
        self._state.ends_with_optimizer = True

    def open_previous_copies(self) -> io.FileIO | None:
        """Open the agent's copy area of this slot's last attempt; None: there is none."""
        return self._start.open_previous_copies()

    def _restore(self, steps: range, **options: Any) -> int | None:
        raise_thread_failure()
        try:
            with marked_restore():
                self.refusals.before_restore()
                if (step := self._start.restore(steps, **options)) is None:
                    self.refusals.nothing_restored()
                return step
        finally:
            raise_thread_failure()  # a restore without the side thread lacks the agent's copies

    def epochs(self, count: int) -> Iterator[int]:
        """Yield the epochs that are left of `count`, and call the sampler's `set_epoch`.

        After a restore the first is the saved one. If that had no batch left, the loop over the
        loader is empty, and the code after it (validation, scheduler) runs again.

        Raises:
            RestoreError: the script continues its own checkpoint, whose epoch does not follow from
                its steps. The end of the first step may raise it too.
        """
        was_finished = self._folder is not None and self._folder.resumer.was_finished
        was_finished &= not run_identity.continues_any()
        yield from self.loop.epochs(count, was_finished=was_finished)
        self._ran_to_end = True

    def enumerate(self, loader: Iterable[Any]) -> Iterator[tuple[int, Any]]:
        """Do as the built-in `enumerate`, but in a resumed epoch count on from the saved batch.

        Args:
            loader: the one that was attached as `data`, or anything that wraps it.

        Raises:
            RestoreError: it is not known at which batch the restored data continues.
        """
        return self.loop.enumerate(loader)

    def resume(self, steps_done: int) -> None:
        """Continue from the last saved step, unless the script's own checkpoint is newer.

        Args:
            steps_done: in the checkpoint that the script has loaded; 0: there is none.

        Raises:
            RestoreError, StaleFenceError: see `restore`.
        """
        self.refusals.has_own_checkpoints = True
        if self._restore(range(steps_done, sys.maxsize + 1), takes_tie=True) is None:
            self.continue_from(steps_done)

    def continue_from(self, step: int) -> None:
        """Continue from the script's own checkpoint. Call it before the first step.

        Args:
            step: number of the next step; the checkpoint has all before it.

        Raises:
            RestoreError: a rollback has abandoned steps of that checkpoint.
        """
        self.refusals.has_own_checkpoints = True
        self._start.continue_from(step)

    def close(self) -> None:
        """End the run: save its last step, mark it as finished, and notify the agent.

        Raises:
            SnapshotError: the last step is not saved.
        """
        self._close(finished=sys.exception() is None)  # it may be called in `finally`

    def _close(self, *, finished: bool) -> None:
        self.end(finished=finished)
        raise_thread_failure()
        if (why := self._pop_why_unsaved()) and finished:
            raise SnapshotError(why)

    def end_at_exit(self) -> None:
        """End a run that was not closed. The job's status shows what `close` would raise."""
        self.end()
        # After SIGTERM or an exception, the status has a meaning of its own.
        is_cut_short = self._side.has_sigterm or hasattr(sys, "last_exc")
        if os.getpid() == self._pid and (why := self._pop_why_unsaved()) and not is_cut_short:
            info(f"{why}. So the job ends with status 1", always=True)
            fail_at_exit()

    def _pop_why_unsaved(self) -> str:
        why, self._why_last_unsaved = self._why_last_unsaved, ""
        return why and f"the last step, {self._last_saved}, is not saved: {why}"

    def end(self, *, finished: bool = False) -> None:
        """End the run as `close` does; `finished`: the script has completed its training."""
        if self._closed or os.getpid() != self._pid:
            return
        self._interrupt.uninstall()
        if self._folder is not None:
            is_stopped = self._side.has_sigterm and not finished
            self._folder.dropped_work.end(is_cut_short=self.has_failed or is_stopped)
        if finished and self._progress.failure is None:
            self.loop.run_finishes()
        self.save_last_step()
        self._closed = self._parts.redundancy.is_closed = True
        limits = self.plan.limits
        failed = self._progress.failure is not None
        self._progress.end_run(time.monotonic_ns())
        self._steps.close()
        self._parts.training.unsaved.release()
        self._parts.redundancy.close()
        finished = (finished or self._ran_to_end) and not failed
        if self._folder is not None:
            self._folder.recorder.end(finished=finished)
            self.writer.join(self._folder.recorder.thread, limits.publish_seconds)
        self._parts.redundancy.wait_for_records()
        self._side.stop("exception" if failed else "end", limits.publish_seconds)
        self.writer.wait_for_torch()
        self._device.close(limits.patience_seconds if failed else limits.publish_seconds)
        if self._saving.archiver is not None:
            self._saving.archiver.close(0 if failed else limits.archive_seconds)
        if self._folder is not None:
            # The states show the next start how many steps are lost, also if the storage is full.
            is_saved = self._step_to_write is None or self.writer.has_committed(self._step_to_write)
            self._folder.states.close(remove=finished and is_saved)
            self._folder.release()
        self._parts.watching.sigterm.uninstall(still_read=self._side.thread.is_alive())

    def save_last_step(self) -> None:
        """Have the last step written, once, as the run ends. For the training thread."""
        progress = self._progress
        step = progress.boundary.step
        if self._folder is None or self.not_saved or progress.failure or self._last_saved >= step:
            return
        if not self.plan.saves_at_end:
            self._steps.make_held_copies()
        self._last_saved = step
        self._step_to_write = None
        self._steps.publish_state("final")
        is_saved = step <= max(self._saving.snapshotter.written, progress.restored_on_disk)
        if not self.plan.saves_at_end:
            return
        # Slot 0 makes the comparison, and a replica does not know that the step is saved.
        if not is_saved or self.place.slot == 0:
            self._parts.redundancy.wait_for_comparison()
        if is_saved:
            if self._saving.archiver is not None and step == progress.restored_on_disk >= 0:
                # The attempt that saved it may not have uploaded it.
                self._saving.archiver.add(step)
            return
        self.writer.join_all(self.plan.limits.patience_seconds)
        if self.writer.has_committed(step):
            return
        # Before the record, whose comparison would reach some ranks in time and others not.
        holders = self._saving.holders
        replica = holders.replica() if holders.found.step < step else None
        writers = holders.writers()
        if self.place.slot in writers:
            self._step_to_write = step
        if self.place.world > 1 and self._device.record_events().wait(
            self.copier.patience_seconds()
        ):
            self._parts.redundancy.record_last_step(step)
        own = self._steps.own_record(step)
        try:
            request = self._saving.periodic.final_request(writers, replica, own)
        except (SnapshotError, RuntimeError) as error:  # RuntimeError: of an attached object
            if not self.refusals.has_own_checkpoints:  # a trainer may have loaded its best weights
                self._why_last_unsaved = str(error)
            self._side.notify_snapshot("failed", step, str(error), cause=FINAL)
            info(f"the last step is not saved: {error}", always=True)
            return
        if request is not None:
            self._why_last_unsaved = f"{request.spec.folder} does not answer"
            self._folder.recorder.add(lambda: self._write_last_step(request))

    def _write_last_step(self, request: WriteRequest) -> None:
        """Write this rank's shard, and offer it to the archive: another rank may commit it."""
        result = self.writer.write_here(request)
        # Other failures are a NaN, or the wait for other ranks: the last of them completes it.
        self._why_last_unsaved = result.error if result and result.is_storage_error else ""
        add_late_shard(request.spec, request.slot)
        step = request.label.step
        if self._saving.archiver is not None and has_written(request.spec, request.slot, step):
            self._saving.archiver.add(step)

    @property
    def is_open(self) -> bool:
        """Whether the run has not ended."""
        return not self._closed

    @property
    def is_over(self) -> bool:
        """Whether the run may end now: it has trained here, or was restored as finished."""
        was_finished = self._folder is not None and self._folder.resumer.was_finished
        return self._steps.has_trained or was_finished

    @property
    def has_failed(self) -> bool:
        """Whether an exception has left a step or the run."""
        return self._progress.failure is not None

    def __enter__(self) -> Run:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if error is not None:
            self.handle_exception(error)
        self._close(finished=error is None)

    def handle_exception(self, error: BaseException) -> None:
        """Have the side thread save after an exception; wait until the process may end.

        Called for an exception that leaves a step, the run, or the script.
        """
        if not isinstance(error, Exception) or self._exception is not None:
            return
        if os.getpid() != self._pid:
            return
        self._exception = error
        with contextlib.suppress(Exception):
            self.loop.explain_exception()
            if self._folder is not None and not self._side.has_sigterm:
                self._folder.dropped_work.on_error(error)
            self._progress.failure = describe_failure(error)
            self._side.wake.set()
            limits = self.plan.limits
            deadline = time.monotonic() + limits.hold_seconds + 3 * limits.publish_seconds
            while self._side.thread.is_alive() and (
                time.monotonic() < deadline or self.writer.progressing()
            ):
                if self._progress.released.wait(0.1):
                    return

    def _begin_step(self) -> None:
        raise_thread_failure()
        self._refusing(lambda: self.refusals.step_begins(self._steps.steps_begun))
        self._steps.begin()
        self._refusing(self.refusals.step_begun)

    def _end_step(self) -> None:
        self._refusing(lambda: self.loop.verify_epoch(self._progress.finished + 1))
        self._refusing(self.refusals.step_ends)
        self._steps.end()
        self._refusing(self.refusals.step_ended)

    def _refusing(self, check: Callable[[], None]) -> None:
        try:
            check()
        except RestoreError as error:
            self.handle_exception(error)  # so that nothing is saved
            raise


class Step:
    """The context around one optimizer step. One object serves all steps."""

    __slots__ = ("_run",)

    def __init__(self, run: Run) -> None:
        self._run = run

    @property
    def number(self) -> int:
        """The step in flight; the first is 0."""
        return self._run.next_step

    @property
    def is_skipped(self) -> bool:
        """Whether a rerun has shown this step's batch to be bad; the same on all ranks.

        A script that reads it in every step allows such steps to be skipped. It then has to leave
        the step at once, with its batch fetched and without forward pass or optimizer.
        """
        return self._run._steps.is_skipped()

    def report(self, **metrics: Any) -> None:
        """Report metrics of this step; see `Run.report`."""
        self._run.report(**metrics)

    def __enter__(self) -> Step:
        self._run._begin_step()
        self._run._steps.in_step = True
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        run = self._run
        if error is None:
            run._end_step()
        run._steps.in_step = False
        if error is not None:
            run.handle_exception(error)
        if run._interrupt.pending:
            run._interrupt.pending = False
            raise KeyboardInterrupt
