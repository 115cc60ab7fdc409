"""Upload periodic snapshots and a run's final one to the archive, in the background.

Each rank uploads its own shard. Uploads may be slower than snapshots, and all ranks must leave out
the same ones: slot 0 marks the newest in the shared folder whenever the last upload is complete.
"""

import collections
import threading
import time
from pathlib import Path
from typing import Final

from outrider.sdk.log import info, warn_once
from outrider.sdk.save.snapshotter import RankContext
from outrider.snapshots.archive import Archive, ArchiveError
from outrider.snapshots.fence import check_fence
from outrider.snapshots.layout import ARCHIVING, job_folder, step_name
from outrider.snapshots.restore import read_set

_POLL_SECONDS: Final = 0.5
_WAITING_MAX: Final = 8
#: Slot 0 gives a snapshot up when no further shard has arrived for this long.
_SHARD_TIMEOUT_SECONDS: Final = 600.0


class Archiver(threading.Thread):
    """One rank's uploads."""

    def __init__(self, context: RankContext, root: Path) -> None:
        super().__init__(name="outrider-archive", daemon=True)
        self._context = context
        self._identity = context.identity
        self._root = root
        self._archive = Archive(self._identity.archive, self._identity.job)
        self._steps: collections.deque[int] = collections.deque(maxlen=_WAITING_MAX)
        self._done = -1
        self._closed = False

    def add(self, step: int) -> None:
        """Offer a snapshot that may have a shard of this rank; it need not be complete yet."""
        self._steps.append(step)

    def is_busy(self) -> bool:
        """Return whether a snapshot that was offered has yet to be uploaded."""
        return self.is_alive() and bool(self._waiting())

    def close(self, seconds: float) -> None:
        """End the thread after the newest snapshot; wait for it at most `seconds`."""
        self._closed = True
        if self._waiting():
            self.join(seconds)
        if waiting := self._waiting():
            warn_once("archive end", f"step {waiting[0]} is not archived: the job ends before")

    def run(self) -> None:
        """Upload until `close` is called."""
        while not self._closed or self._waiting():
            for step in self._waiting():
                try:
                    if not self._upload(step):
                        continue
                except Exception as error:  # monitoring must not stop the training
                    warn_once("archive", f"step {step} is not archived: {error}")
                    self._context.notify("failed", step, f"not archived: {error}", cause="archive")
                self._done = step
                break
            else:
                time.sleep(_POLL_SECONDS)

    def _waiting(self) -> list[int]:
        return [step for step in sorted(self._steps.copy(), reverse=True) if step > self._done]

    def _upload(self, step: int) -> bool:
        """Upload this rank's part; return False if it is not complete, or not chosen by slot 0."""
        identity = self._identity
        folder = job_folder(self._root, identity.job) / step_name(step)
        try:
            snapshot = read_set(step, folder, identity.job, slot=identity.slot)
        except FileNotFoundError:
            return False
        has_shard = snapshot.owner(identity.slot) == identity.slot
        if identity.slot and not has_shard:
            return True
        if step == self._context.progress.restored_on_disk and self._archive.has(step):
            return True
        if identity.slot == 0:
            self._archive.remove_retired(step)
            (folder / ARCHIVING).touch()
        elif not (folder / ARCHIVING).exists():
            return False
        began = time.monotonic()
        if has_shard:
            self._archive.upload(folder / snapshot.shard(identity.slot)["file"])
        if identity.slot == 0:
            self._complete(step, folder)
            (folder / ARCHIVING).unlink()
            info(f"step {step} archived in {self._archive} ({time.monotonic() - began:.1f} s)")
        return True

    def _complete(self, step: int, folder: Path) -> None:
        snapshot = read_set(step, folder, self._identity.job)
        before = 0
        deadline = 0.0
        while missing := self._archive.missing(snapshot):
            if missing != before:
                before = missing
                deadline = time.monotonic() + _SHARD_TIMEOUT_SECONDS
                info(f"archiving step {step}: {missing} shards to go")
            elif time.monotonic() > deadline:
                raise ArchiveError(f"{self._archive}: {missing} shards have not arrived")
            time.sleep(_POLL_SECONDS)
        self._archive.upload_index(snapshot)
        check_fence(self._root, self._identity.job, self._identity.fence)
        self._archive.upload(snapshot.manifest_path)
        self._archive.prune(self._context.options.keep, step)
