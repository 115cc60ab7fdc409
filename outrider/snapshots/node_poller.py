"""Let one rank of a node poll the shared folder for all that wait for the same thing.

It passes what it finds to the others through a local socket. If it ends, another takes over at
once. While it is silent, as when it is stopped, each of them polls for itself. Like a `WorkLease`,
this saves work and guards nothing.
"""

import contextlib
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from outrider.base.system import node_peers
from outrider.snapshots import work_lease

_READ_BYTES: Final = 1 << 16


def folder_topic(folder: Path) -> str:
    """Return what identifies a folder on this node: containers may have others under its path.

    Raises:
        OSError: there is no such folder.
    """
    found = folder.stat()
    return f"{found.st_dev}:{found.st_ino}:{folder.name}"  # the inode of a removed one is reused


def wait_until(
    topic: str, is_done: Callable[[], bool], seconds: float, pause_seconds: float
) -> None:
    """Wait at most `seconds` for a condition, which one rank of the node checks for all."""
    deadline = time.monotonic() + seconds
    with contextlib.closing(NodePoller(topic)) as poller:
        while (now := time.monotonic()) < deadline:
            should_poll = poller.should_poll(now)
            is_over = bool(poller.note) or (should_poll and is_done())
            poller.share(b"done" if is_over else b"")
            if is_over:
                return
            poller.wait(min(pause_seconds, deadline - now))


class NodePoller:
    """One rank's part in the polls of its node for a topic.

    Attributes:
        note: what the polling rank has shared last; empty: nothing yet.
    """

    def __init__(self, topic: str) -> None:
        self.note = b""
        self._topic = topic
        self._meeting: node_peers.Meeting | None = None
        self._guests: list[socket.socket] = []
        self._unread = b""
        self._heard_at = 0.0

    def should_poll(self, now: float) -> bool:
        """Read the notes that have come; return whether this rank has to poll now."""
        if self._meeting is not None and not self._meeting.is_host:
            self._receive(self._meeting.socket, now)
        if self._meeting is None:
            self._meeting = node_peers.meet(self._topic)
            self._heard_at = now
        is_guest = self._meeting is not None and not self._meeting.is_host
        return not is_guest or now - self._heard_at >= work_lease.STALE_SECONDS

    def share(self, note: bytes) -> None:
        """Pass the result of a poll, without a line break, to the ranks that wait for this one."""
        if self._meeting is None or not self._meeting.is_host:
            return
        self._guests += node_peers.accept_guests(self._meeting.socket)
        for guest in list(self._guests):
            try:
                guest.sendall(note + b"\n", socket.MSG_NOSIGNAL)
            except OSError:  # it has ended, or does not read
                self._guests.remove(guest)
                node_peers.leave(guest)

    def wait(self, seconds: float) -> None:
        """Pause between two polls; a note, or the end of the polling rank, cuts that short."""
        if self._meeting is None or self._meeting.is_host:
            time.sleep(seconds)
        else:
            node_peers.wait_readable(self._meeting.socket, seconds)

    def close(self) -> None:
        """Let another rank take over."""
        if self._meeting is not None:
            node_peers.leave(self._meeting.socket, *self._guests)
        self._meeting = None
        self._guests = []
        self._unread = b""

    def _receive(self, host: socket.socket, now: float) -> None:
        try:
            while received := host.recv(_READ_BYTES):
                *notes, self._unread = (self._unread + received).split(b"\n")
                if notes:
                    self.note = notes[-1]
                    self._heard_at = now
        except BlockingIOError:
            return
        except OSError:  # the host has ended before it accepted this rank
            pass
        self.close()
