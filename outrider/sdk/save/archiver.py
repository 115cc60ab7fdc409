"""Upload periodic snapshots and a run's final one to the archive, in the background.

Each rank uploads its own shard. Uploads may be slower than snapshots, and all ranks must leave out
the same ones: slot 0 marks the newest in the shared folder whenever the last upload is complete.
On each node one rank polls for that mark, and the others look when it has stopped waiting.
"""

import collections
import contextlib
import time
from pathlib import Path
from typing import Final

from outrider.base.system.threads import checked_thread
from outrider.sdk.log import info, warn_once
from outrider.sdk.save.snapshotter import RankContext
from outrider.snapshots.archive import Archive, ArchiveError
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.fence import check_fence
from outrider.snapshots.layout import ARCHIVING, job_folder, step_name, timeline_of
from outrider.snapshots.node_poller import NodePoller, folder_topic
from outrider.snapshots.restore import read_set
from outrider.snapshots.rollback import read_rollbacks

_POLL_SECONDS: Final = 0.5
_WAITING_MAX: Final = 8
#: Slot 0 gives a snapshot up when no further shard has arrived for this long.
_SHARD_TIMEOUT_SECONDS: Final = 600.0


class Archiver:
    """One rank's uploads."""

    def __init__(self, context: RankContext, root: Path) -> None:
        self.thread = checked_thread("archive", self.run)
        self._context = context
        self._identity = context.identity
        self._root = root
        self._archive = Archive(self._identity.archive, self._identity.job)
        self._steps: collections.deque[int] = collections.deque(maxlen=_WAITING_MAX)
        self._done = -1
        self._closed = False
        self._folder = job_folder(root, self._identity.job)
        #: The timeline whose rollbacks the archive has.
        self._timeline = 0
        #: The steps that this rank has looked at in vain, and its part in the polls for them.
        self._awaited: list[int] = []
        self._poller: NodePoller | None = None

    def add(self, step: int) -> None:
        """Offer a snapshot that may have a shard of this rank; it need not be complete yet."""
        self._steps.append(step)

    def is_busy(self) -> bool:
        """Return whether a snapshot that was offered has yet to be uploaded."""
        return self.thread.is_alive() and bool(self._waiting())

    def close(self, seconds: float) -> None:
        """End the thread after the newest snapshot; wait for it at most `seconds`."""
        self._closed = True
        if self._waiting():
            self.thread.join(seconds)
        if waiting := self._waiting():
            warn_once("archive end", f"step {waiting[0]} is not archived: the job ends before")

    def run(self) -> None:
        """Upload until `close` is called."""
        tried = 0
        while not self._closed or self._waiting():
            if tried != (tried := self._context.progress.timeline):
                with contextlib.suppress(SnapshotError):  # the next snapshot tries again, and warns
                    self._upload_rollbacks()
            waiting = self._waiting()
            for step in waiting if self._should_look(waiting) else ():
                try:
                    if not self._upload(step):
                        continue
                except Exception as error:  # monitoring must not stop the training
                    warn_once("archive", f"step {step} is not archived: {error}")
                    self._context.notify("failed", step, f"not archived: {error}", cause="archive")
                self._leave_polls()
                self._done = step
                break
            else:
                self._pause()

    def _should_look(self, waiting: list[int]) -> bool:
        """Return whether these steps are new to this rank, or it polls for them on its node."""
        if waiting == self._awaited:
            return self._poller is None or self._poller.should_poll(time.monotonic())
        self._leave_polls()
        self._awaited = waiting
        if waiting and self._identity.slot:
            with contextlib.suppress(OSError):
                topic = f"{folder_topic(self._folder)} {self._identity.fence} archive {waiting}"
                self._poller = NodePoller(topic)
        return True

    def _pause(self) -> None:
        if self._poller is None:
            time.sleep(_POLL_SECONDS)
        else:
            self._poller.share(b"")
            self._poller.wait(_POLL_SECONDS)

    def _leave_polls(self) -> None:
        if self._poller is not None:
            self._poller.close()
            self._poller = None

    def _waiting(self) -> list[int]:
        return [step for step in sorted(self._steps.copy(), reverse=True) if step > self._done]

    def _upload_rollbacks(self) -> None:
        timeline = self._context.progress.timeline
        if self._identity.slot == 0 and timeline != self._timeline:
            self._archive.upload_rollbacks(read_rollbacks(self._folder))
            self._timeline = timeline

    def _folder_of(self, step: int) -> Path:
        """Return the folder of a step that this attempt has trained, or restored from disk."""
        progress = self._context.progress
        is_restored = step == progress.restored_on_disk
        timeline = progress.restored_timeline if is_restored else progress.timeline
        return self._folder / step_name(step, timeline)

    def _upload(self, step: int) -> bool:
        """Upload this rank's part; return False if it is not complete, or not chosen by slot 0."""
        identity = self._identity
        folder = self._folder_of(step)
        try:
            snapshot = read_set(step, folder, identity.job, slot=identity.slot)
        except FileNotFoundError:
            return False
        has_shard = snapshot.owner(identity.slot) == identity.slot
        if identity.slot and not has_shard:
            return True
        is_restored = step == self._context.progress.restored_on_disk
        if is_restored and self._archive.has(step, timeline_of(folder.name)):
            return True
        if identity.slot == 0:
            self._upload_rollbacks()
            self._archive.remove_retired(folder.name)
            (folder / ARCHIVING).touch()
        elif not (folder / ARCHIVING).exists():
            return False
        self._leave_polls()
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
        keep = self._context.options.keep
        self._archive.prune(keep, step, timeline_of(folder.name), read_rollbacks(self._folder))
