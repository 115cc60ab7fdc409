"""Decide who may use the agent's socket, by `[agent] users`.

Names are looked up once, at the start: a directory service that hangs must not stop heartbeats.
"""

import grp
import os
import pwd
import socket
from array import array
from collections import deque
from collections.abc import Iterable
from typing import Final

from outrider.base.errors import InputError

#: From asm-generic/socket.h; Linux has it since 4.13.
_SO_PEERGROUPS: Final = 59
#: The most that Python's `getsockopt` reads: 256 groups.
_GROUPS_BYTES: Final = 1024
_REFUSED_MAX: Final = 256


class AllowedUsers:
    """Root, the agent's own user, and the entries: a user, `@GROUP`, or `*`.

    Raises:
        InputError: a name is unknown.
    """

    def __init__(self, entries: Iterable[str | int]) -> None:
        self._users = {0, os.getuid()}
        self._groups: set[int] = set()
        self._allows_all = False
        self._refused: deque[int] = deque(maxlen=_REFUSED_MAX)
        for entry in entries:
            try:
                self._add(entry)
            except KeyError:
                kind = "group" if str(entry).startswith("@") else "user"
                reason = f"no {kind} {entry!r} on this machine"
                raise InputError(reason, key="agent.users") from None

    def _add(self, entry: str | int) -> None:
        if isinstance(entry, int):
            self._users.add(entry)
        elif entry == "*":
            self._allows_all = True
        elif entry.startswith("@"):
            name = entry[1:]
            self._groups.add(int(name) if name.isdecimal() else grp.getgrnam(name).gr_gid)
        else:
            self._users.add(pwd.getpwnam(entry).pw_uid)

    def admits(self, channel: socket.socket, uid: int, gid: int) -> bool:
        """Return whether the process at the other end may connect."""
        if self._allows_all or uid in self._users:
            return True
        if uid in self._refused:
            self._refused.remove(uid)
        if is_stranger := self._groups.isdisjoint((gid, *_groups_of(channel))):
            self._refused.append(uid)
        return not is_stranger

    def __contains__(self, uid: object) -> bool:
        """Return False for a user who is known to be refused. Only a connection shows groups."""
        may_be_member = bool(self._groups) and uid not in self._refused
        return self._allows_all or uid in self._users or may_be_member


def _groups_of(channel: socket.socket) -> Iterable[int]:
    try:
        return array("I", channel.getsockopt(socket.SOL_SOCKET, _SO_PEERGROUPS, _GROUPS_BYTES))
    except OSError:
        return ()
