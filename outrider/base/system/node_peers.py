"""Let processes of one user on one node find each other by a topic, without a file.

The first one listens on an abstract Unix socket, and the others connect to it. The kernel frees the
name when its process ends, so nothing is left behind, and nothing of a dead process is ever read.
Callers have to work without their peers too: these may be stopped, or in another network namespace.
"""

import contextlib
import errno
import hashlib
import os
import select
import socket
import struct
import time
from collections.abc import Iterator
from typing import Final, NamedTuple

#: Result of SO_PEERCRED: pid, uid, gid.
_CREDENTIALS: Final = struct.Struct("3i")
#: The first process may be between `bind` and `listen`, or just closing.
_PAUSES_SECONDS: Final = (0.001, 0.01, 0.05)


class Meeting(NamedTuple):
    """A socket that does not block: the host's listener, or a guest's connection to it."""

    socket: socket.socket
    is_host: bool


def meet(topic: str) -> Meeting | None:
    """Become the host of a topic, or else its guest; None: neither is possible."""
    name = (
        f"\0outrider-{os.geteuid()}-{hashlib.blake2b(topic.encode(), digest_size=16).hexdigest()}"
    )
    for pause in _PAUSES_SECONDS:
        try:
            return _meet(name)
        except ConnectionRefusedError:
            time.sleep(pause)
        except OSError:
            break
    return None


def _meet(name: str) -> Meeting:
    with contextlib.ExitStack() as on_error:
        channel = on_error.enter_context(socket.socket(socket.AF_UNIX))
        channel.setblocking(False)
        try:
            channel.bind(name)
            channel.listen()
            is_host = True
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            channel.connect(name)
            if not _is_same_user(channel):  # any user can take such a name
                raise PermissionError from None
            is_host = False
        on_error.pop_all()
    return Meeting(channel, is_host)


@contextlib.contextmanager
def turn(topic: str, seconds: float) -> Iterator[None]:
    """Wait until no other process is in this context for the topic, but for `seconds` at most."""
    deadline = time.monotonic() + seconds
    while (meeting := meet(topic)) is not None and not meeting.is_host:
        wait_readable(meeting.socket, deadline - time.monotonic())  # until the host leaves
        if time.monotonic() >= deadline:
            break
        leave(meeting.socket)
    try:
        yield
    finally:
        if meeting is not None:
            waiting = accept_guests(meeting.socket) if meeting.is_host else []
            leave(meeting.socket, *waiting)


def wait_readable(channel: socket.socket, seconds: float) -> bool:
    """Return whether data, a guest or the end of a connection has come within `seconds`."""
    poller = select.poll()
    poller.register(channel, select.POLLIN)
    return bool(poller.poll(1000 * max(0.0, seconds)))


def accept_guests(listener: socket.socket) -> list[socket.socket]:
    """Return the connections of the guests that have come, which do not block."""
    guests = []
    with contextlib.suppress(OSError):
        while True:
            guest, _ = listener.accept()
            if _is_same_user(guest):
                guest.setblocking(False)
                guests.append(guest)
            else:
                guest.close()
    return guests


def leave(*channels: socket.socket) -> None:
    """Close sockets so that their peers notice, although a forked worker may have them too."""
    for channel in channels:
        with contextlib.suppress(OSError):
            channel.shutdown(socket.SHUT_RDWR)
        channel.close()


def _is_same_user(channel: socket.socket) -> bool:
    credentials = channel.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return bool(_CREDENTIALS.unpack(credentials)[1] == os.geteuid())
