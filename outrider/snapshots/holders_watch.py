"""Wait for the result of a comparison of replicas, for which one rank of each node polls."""

from pathlib import Path

from outrider.snapshots.holders import Holders, read_holders
from outrider.snapshots.node_poller import NodePoller, folder_topic


class HoldersWatch:
    """One rank's wait. Unless it polls, it reads its row only when there is a new result."""

    def __init__(self, job_folder: Path, slot: int, fence: int) -> None:
        self._folder = job_folder
        self._slot = slot
        self._fence = fence
        self._poller: NodePoller | None = None

    def look(self, now: float, known: Holders, *, is_due: bool) -> Holders:
        """Return the newest result. Call it often: the other ranks take silence for a stop.

        Args:
            known: the result that this rank has.
            is_due: the pause between two polls of the shared folder is over.
        """
        if self._poller is None:
            try:
                self._poller = NodePoller(f"{folder_topic(self._folder)} holders {self._fence}")
            except OSError:
                return known
        should_poll = self._poller.should_poll(now) and is_due
        # A shared file system may show this rank a new file later than the rank that found it.
        is_behind = int(self._poller.note or -1) > known.step
        found = read_holders(self._folder, slot=self._slot) if should_poll or is_behind else known
        self._poller.share(b"%d" % max(found.step, known.step))
        return found

    def close(self) -> None:
        """Leave the polls to another rank, until the next `look`."""
        if self._poller is not None:
            self._poller.close()
