"""Write a rank's small files to the shared folder, in a thread: the storage may hang."""

import queue
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from outrider.base.system.threads import checked_thread
from outrider.sdk.log import info
from outrider.sdk.save.snapshotter import RankContext
from outrider.snapshots.errors import RestoreError, SnapshotError
from outrider.snapshots.fence import check_fence
from outrider.snapshots.layout import job_folder
from outrider.snapshots.run_record import RunRecord, write_record

#: Interval at which slot 0 records the last finished step.
RECORD_SECONDS: Final = 5.0
#: Tasks that wait for storage that hangs; more are dropped.
_TASKS_MAX: Final = 16


class Recorder:
    """Does tasks in their order, and keeps the run's record (`outrider.snapshots.run_record`)."""

    def __init__(self, context: RankContext, root: Path) -> None:
        self.thread = checked_thread("recorder", self.run)
        self._identity = context.identity
        self._root = root
        self._progress = context.progress
        self._copier = context.copier
        self._tasks: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._recorded: RunRecord | None = None
        self._finished = False
        #: False once the folder has turned out to be another job's.
        self.may_write = True

    def add(self, task: Callable[[], None]) -> None:
        """Queue a task that writes to the shared folder."""
        if self.may_write and self._tasks.qsize() < _TASKS_MAX:
            self._tasks.put(task)

    def has_tasks(self) -> bool:
        """Return whether tasks wait for the one that is being done."""
        return not self._tasks.empty()

    def record_now(self) -> None:
        """Record the last finished step without waiting for the interval."""
        self.add(self._record)

    def end(self, *, finished: bool) -> None:
        """End the thread after its tasks; `finished`: mark the run as finished."""
        self._finished = finished
        self._tasks.put(self._record)
        self._tasks.put(None)

    def run(self) -> None:
        """Write until `end` is called."""
        due = time.monotonic() + RECORD_SECONDS
        while True:
            try:
                task = self._tasks.get(timeout=max(0.0, due - time.monotonic()))
            except queue.Empty:
                due = time.monotonic() + RECORD_SECONDS
                if self._record_due() is None:
                    continue
                task = self._record
            if task is None:
                return
            try:
                check_fence(self._root, self._identity.job, self._identity.fence)
                task()
            except (OSError, SnapshotError, RestoreError) as error:  # the snapshots warn too
                info(f"a record of this rank was not written: {error}")

    def _record_due(self) -> RunRecord | None:
        progress = self._progress
        step = progress.finished if self._finished else progress.completed
        record = RunRecord(step, self._finished, progress.timeline)
        has_trained = progress.progress_page.step >= 0 and not self._copier.not_saved
        is_due = self._identity.slot == 0 and has_trained and record != self._recorded
        return record if is_due else None

    def _record(self) -> None:
        if (record := self._record_due()) is not None:
            write_record(job_folder(self._root, self._identity.job), record)
            self._recorded = record
