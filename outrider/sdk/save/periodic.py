"""Periodic snapshots: copied between two steps, and written to disk in the background.

The training waits for the copy in memory, not for the disk. One rank for each different state
writes, and all must save the same step. So for an interval in seconds slot 0 announces steps, with
the result of its next comparison of the ranks.
"""

import contextlib
import math
import queue
import statistics
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from outrider.base.system.threads import checked_thread
from outrider.model import reliability
from outrider.protocol.area import EACH_STEP, Label
from outrider.sdk.log import NO_SNAPSHOTS, info, warn_for_job, warn_once
from outrider.sdk.save.copier import UnverifiedStepError
from outrider.sdk.save.snapshotter import FINAL, RankContext
from outrider.snapshots.divergence import needs_shard
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.layout import next_loss_name
from outrider.snapshots.node_files import Batch
from outrider.snapshots.publish import LEFT_OUT, SnapshotSpec, write_skipped
from outrider.snapshots.replicas import SnapshotSchedule
from outrider.snapshots.writer import WriteRequest

_NEVER: Final = sys.maxsize
#: A periodic snapshot that is not complete after this time will not be: a rank is lost.
_DEADLINE_SECONDS: Final = 120.0
#: For a copy of the side thread, or that of the step before, which a device may not have finished.
_QUEUE_SECONDS: Final = 10.0
_EMERGENCY: Final = "an emergency snapshot is being written"
_DIVERGED: Final = (
    "its state has begun to differ from its replica's, and has changed again; it writes its own "
    "from the next snapshot on"
)
#: How long a rank tries to copy a step beside the training.
_COPY_SECONDS: Final = 1.0
#: Bounds of the automatic interval; it begins with the lower one, to measure a snapshot.
AUTO_SECONDS_MIN: Final = 60.0
AUTO_SECONDS_MAX: Final = 3600.0
#: Share by which the interval in steps must change for a new schedule.
_CHANGE: Final = 0.2
_RANKS_PER_NODE: Final = 8


def automatic_interval(save_seconds: float, world: int, failures: int, seconds: float) -> float:
    """Return Daly's interval between two snapshots, in seconds.

    The failure rate begins as that of Llama 3's training, with the weight of one failure, and
    follows the job's own from then on.

    Args:
        save_seconds: measured duration of a snapshot; 0: none was made yet.
        world: ranks of the job.
        failures: of this job in `seconds` of training.
    """
    rate = reliability.LLAMA3_PER_1000_NODE_DAYS
    usual = reliability.mttf_seconds(reliability.rate_from_node_days(world / _RANKS_PER_NODE, rate))
    best = reliability.daly_interval(save_seconds, (usual + seconds) / (1 + failures))
    return max(AUTO_SECONDS_MIN, 2 * save_seconds, min(best, AUTO_SECONDS_MAX))


class OwnRecord(NamedTuple):
    """A rank's fingerprint at a saved step, and a queue for tasks that use the shared folder."""

    fingerprint: str
    in_background: Callable[[Callable[[], None]], None]


class PeriodicSnapshots:
    """When this rank makes periodic snapshots.

    Attributes:
        copies_each_step: the copy for a snapshot is also the one that is made after each step.
    """

    def __init__(self, context: RankContext) -> None:
        self._context = context
        self._steps = context.options.save_every_steps
        seconds = context.options.save_every_seconds
        self._is_automatic = seconds == "auto"
        self._seconds = AUTO_SECONDS_MIN if seconds == "auto" else float(seconds or 0)
        if (
            self._steps or (self._seconds and not self._is_automatic)
        ) and context.identity.root is None:
            warn_for_job("root", NO_SNAPSHOTS)
        self._saved_at = time.monotonic()
        self._measured_seconds = 0.0
        #: The last step at which `is_common` was called.
        self._seen = -1
        #: Where the loss of the step after a snapshot is recorded.
        self._loss_path: Path | None = None
        self._due_step = _NEVER
        #: Held while a skipped snapshot is noted in the shared folder, which may hang.
        self._skip_note = threading.Lock()
        self.copies_each_step = False
        self.schedule_next()

    def schedule_next(self, *, at_once: bool = False) -> None:
        """Compute the next step to save from the last finished one.

        Args:
            at_once: the very next, because the shared folder lacks what was restored.
        """
        if self._context.identity.root is None:
            return
        first = self._context.progress.finished + 1
        regular = first + (-(first + 1) % self._steps) if self._steps else _NEVER
        self._due_step = first if at_once else regular

    def plan(self, before: SnapshotSchedule, notice_seconds: float) -> SnapshotSchedule:
        """Return the steps to announce for an interval in seconds. For slot 0, in any thread.

        Args:
            before: what the ranks follow now.
            notice_seconds: how long they may take to learn of a change.
        """
        step_seconds = self._step_seconds()
        if not self._seconds or not step_seconds:
            return before
        finished = self._context.progress.finished
        seconds = self._interval()
        every = max(1, round(seconds / step_seconds))
        notice = 1 + math.ceil(notice_seconds / step_seconds)
        imminent = before.after(finished) <= finished + notice < finished + before.every
        if imminent or abs(every - before.every) <= _CHANGE * every:
            return before
        left = round((self._saved_at + seconds - time.monotonic()) / step_seconds)
        info(f"a snapshot every {every} steps, about {seconds:.0f} s")
        return SnapshotSchedule(finished + max(notice, left), every)

    def may_be_due(self, step: int) -> bool:
        """Return whether a periodic snapshot may be due at the end of this step."""
        if step >= self._due_step or not self._seconds or self._context.identity.root is None:
            return step >= self._due_step
        if self._context.identity.world > 1:
            if self._context.holders.found.schedule.every:
                return True
            self._seen = step
            return False
        return time.monotonic() - self._saved_at >= min(self._seconds, AUTO_SECONDS_MIN)

    def is_common(self, step: int) -> bool:
        """Return whether all ranks agree that this step is saved. Once for each step."""
        announced = self._context.holders.found.schedule.after(self._seen)
        self._seen = step
        return step >= min(self._due_step, announced)

    def save(self, step: int, *, common: bool, own: OwnRecord | None = None) -> bool:
        """Save the state at the end of `step` if it is due; return whether a snapshot is made.

        For the training thread.

        Args:
            own: this rank's record of the step, if it has one.
        """
        context = self._context
        now = time.monotonic()
        if common:
            self.schedule_next()
        elif not self._seconds or now - self._saved_at < self._interval():
            return False
        if context.identity.world > 1 and not common:
            return False
        self._saved_at = now
        writers = context.holders.writers()
        if context.identity.slot not in writers:
            if own is not None:
                replica = context.holders.replica()
                own.in_background(lambda: self._save_if_diverged(step, own, replica, writers))
            return True
        if context.writer.busy():
            if context.writer.has_emergency():
                self._leave_out(step, _EMERGENCY)
            else:
                self._skip(step, "the one before is still being written")
            return False
        with context.copier.same_area:  # an agent that connects now brings another one
            self._begin(step, writers, common=common)
        return True

    def _save_if_diverged(
        self, step: int, own: OwnRecord, replica: int, writers: frozenset[int]
    ) -> None:
        """Copy and write a step in the background, if its state differs from the replica's."""
        context = self._context
        spec = self._request(Label(half=0, step=step), writers, step).spec
        if not needs_shard(spec, own.fingerprint, replica, context.options.limits.patience_seconds):
            return
        with context.copier.same_area:
            label = context.copier.newest(step)
            if label is None and context.copier.last_step <= step:
                with contextlib.suppress(SnapshotError):  # the next step has changed the state
                    label = context.copier.copy("periodic", seconds=_COPY_SECONDS)
            if label is not None and label.step == step:
                context.notify("begin", step, cause="periodic", fence=spec.fence)
                if context.writer.start(
                    self._request(label, writers | {context.identity.slot}, step)
                ):
                    return
        info(f"the periodic snapshot of step {step} is left out: {_DIVERGED}", always=True)
        write_skipped(spec, f"{LEFT_OUT}rank {context.identity.rank}: {_DIVERGED}")

    def _has_diverged(self, spec: SnapshotSpec, own: OwnRecord, replica: int) -> bool:
        """Return whether this rank has to write the last step, without waiting for hung storage."""
        seconds = self._context.options.limits.patience_seconds
        answer: queue.SimpleQueue[bool] = queue.SimpleQueue()
        own.in_background(lambda: answer.put(needs_shard(spec, own.fingerprint, replica, seconds)))
        try:
            return answer.get(timeout=3 * seconds)
        except queue.Empty:
            return True

    def final_request(
        self, writers: frozenset[int], replica: int | None, own: OwnRecord | None
    ) -> WriteRequest | None:
        """Copy the last step of a run that ends; None: this rank need not write it.

        Args:
            writers: by the last comparison.
            replica: the one of them that had this rank's state; None: the last step was compared.
            own: this rank's record of the last step, if it has one.

        Raises:
            SnapshotError, RuntimeError: it cannot be copied.
        """
        context = self._context
        step = context.progress.boundary.step
        slot = context.identity.slot
        spec = self._request(Label(half=0, step=step), writers, step if own else None).spec
        spec = replace(spec, is_final=True, expected=writers | {slot})
        if slot not in writers and (
            own is None or replica is None or not self._has_diverged(spec, own, replica)
        ):
            return None
        label = context.copier.copy(FINAL, seconds=0, queue_seconds=_QUEUE_SECONDS, is_last=True)
        request = replace(self._request(label, writers, None), spec=spec, node=context.node_files)
        seconds = context.options.limits.patience_seconds
        return replace(request, cause=FINAL, deadline=time.monotonic() + seconds)

    def _request(
        self, label: Label, writers: frozenset[int], recorded_at: int | None
    ) -> WriteRequest:
        identity = self._context.identity
        assert identity.root is not None
        spec = SnapshotSpec(
            root=identity.root,
            job=identity.job,
            fence=identity.fence,
            world=identity.world,
            expected=writers,
            step=label.step,
            recorded_at=recorded_at,
            timeline=self._context.progress.timeline,
        )
        return WriteRequest(
            label=label,
            spec=spec,
            slot=identity.slot,
            cause="periodic",
            deadline=time.monotonic() + _DEADLINE_SECONDS,
            patience_seconds=_DEADLINE_SECONDS,
            stuck_seconds=self._context.options.limits.stuck_seconds,
            keep=self._context.options.keep,
            lost_slot=self._context.lost_slot,
        )

    def _begin(self, step: int, writers: frozenset[int], *, common: bool) -> None:
        """Copy the state, and start the thread that writes the copy."""
        context = self._context
        identity = context.identity
        try:
            cause = EACH_STEP if self.copies_each_step else "periodic"
            label = context.copier.copy(
                cause,
                seconds=0,
                queue_seconds=_QUEUE_SECONDS,
                charge=context.budget.charge_required,
            )
        except UnverifiedStepError as doubt:
            self._leave_out(step, str(doubt))
            return
        except SnapshotError as error:
            self._skip(step, str(error))
            return
        if label.cause == "publish":
            self._leave_out(step, _EMERGENCY)
            return
        request = self._request(label, writers, step if common else None)
        context.notify("begin", step, cause="periodic", fence=identity.fence)
        context.writer.start(replace(request, node=context.node_files))
        name = next_loss_name(identity.slot, identity.fence)
        self._loss_path = request.spec.step_folder(step) / name

    def step_ended(self, loss: float | None) -> None:
        """Record the loss of the step after a snapshot: a resumed job must find it again."""
        path = self._loss_path
        self._loss_path = None
        if path is not None and loss is not None:
            with contextlib.suppress(RuntimeError):  # no more threads
                checked_thread("loss", self._write_loss, path, loss).start()

    def _write_loss(self, path: Path, loss: float) -> None:
        self._context.writer.wait()  # it makes the folder, unless it refuses the state
        node = self._context.node_files
        assert node is not None
        with contextlib.suppress(OSError, SnapshotError):
            write = node.replacer(Batch("losses", self._context.holders.writers()))
            write(path, f"{loss!r}\n".encode())

    def _interval(self) -> float:
        context = self._context
        if self._is_automatic and context.writer.last_seconds != self._measured_seconds:
            self._measured_seconds = context.writer.last_seconds
            trained = context.progress.finished * self._step_seconds()
            failures = context.identity.attempt - 1
            self._seconds = automatic_interval(
                self._measured_seconds, context.identity.world, failures, trained
            )
            info(f"a snapshot took {self._measured_seconds:.2f} s: next in {self._seconds:.0f} s")
        return self._seconds

    def _step_seconds(self) -> float:
        return statistics.median_low(self._context.progress.durations() or [0]) / 1e9

    def _leave_out(self, step: int, why: str) -> None:
        """Omit a snapshot without reporting a failure."""
        is_first = self._context.is_first_writer()
        info(f"the periodic snapshot of step {step} is left out: {why}", always=is_first)
        self._notify_writers(step, f"{LEFT_OUT}rank {self._context.identity.rank}: {why}")

    def _skip(self, step: int, why: str) -> None:
        self._context.notify("failed", step, why, cause="periodic")
        warn_once("periodic", f"a periodic snapshot was skipped: {why}")
        self._notify_writers(step, f"rank {self._context.identity.rank} skipped it: {why}")

    def _notify_writers(self, step: int, why: str) -> None:
        writers = self._context.holders.writers()
        if len(writers) > 1 and self._skip_note.acquire(blocking=False):
            spec = self._request(Label(half=0, step=step), writers, None).spec
            with contextlib.suppress(RuntimeError):  # no more threads
                checked_thread("skip", self._note_skip, spec, why).start()

    def _note_skip(self, spec: SnapshotSpec, why: str) -> None:
        """End the wait of the other writers, or they would skip the next snapshots in turn."""
        with contextlib.suppress(OSError, SnapshotError):
            write_skipped(spec, why)
        self._skip_note.release()
