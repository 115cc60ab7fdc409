"""The bytes that a process's TCP connections have moved; /proc/PID/io omits `send` and `recv`.

Privileges: root for a process in another network namespace, such as a pod's.
Source: sock_diag(7), and the kernel's headers inet_diag.h and tcp.h.
"""

import contextlib
import os
import socket
import struct
from collections.abc import Iterator
from typing import Final

from collectors.runtime.ethtool import attributes
from collectors.runtime.files import list_folder
from outrider.base.system.linux import network_namespace

_NETLINK_SOCK_DIAG: Final = 4
_BY_FAMILY: Final = 20
_DUMP: Final = 0x301
_INFO: Final = 2
_LISTEN: Final = 10
#: All states but TIME_WAIT, whose sockets belong to no process.
_STATES: Final = 0xFFF & ~(1 << 6)
#: `nlmsghdr` with `inet_diag_req_v2`; the state, local port and inode of an `inet_diag_msg`.
_REQUEST: Final = struct.Struct("=IHH8xBBBxI48x")
_ANSWER: Final = struct.Struct("=17xB2xH62xI")
#: `tcpi_bytes_acked` and `tcpi_bytes_received`.
_BYTES: Final = struct.Struct("=120xQQ")


class TcpTraffic:
    """One reading, which asks the kernel once for each network namespace."""

    def __init__(self, proc: str = "/proc") -> None:
        self._proc = proc
        self._namespaces: dict[str, dict[str, int]] = {}

    def of(self, pid: int) -> dict[str, int]:
        """Return the bytes of each connection that a process has opened. Raises OSError.

        Those that it has accepted are left out: all ranks poll the store of rank 0, even in a hang.
        """
        path = f"{self._proc}/{pid}/ns/net"
        if (namespace := os.readlink(path)) not in self._namespaces:
            self._namespaces[namespace] = _outgoing(path)
        known = self._namespaces[namespace]
        found = {}
        for descriptor in list_folder(f"{self._proc}/{pid}/fd"):
            with contextlib.suppress(FileNotFoundError):
                if (name := os.readlink(f"{self._proc}/{pid}/fd/{descriptor}")) in known:
                    found[name] = known[name]
        return found


def _outgoing(namespace: str) -> dict[str, int]:
    with network_namespace(namespace):
        sockets = [*_dump(socket.AF_INET), *_dump(socket.AF_INET6)]
    served = {port for state, port, _, _ in sockets if state == _LISTEN}
    return {f"socket:[{inode}]": moved for _, port, inode, moved in sockets if port not in served}


def _dump(family: int) -> Iterator[tuple[int, int, int, int]]:
    """Yield the state, local port, inode and bytes of each TCP socket."""
    query = (family, socket.IPPROTO_TCP, 1 << (_INFO - 1), _STATES)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as channel:
        channel.send(_REQUEST.pack(_REQUEST.size, _BY_FAMILY, _DUMP, *query))
        data = b""
        while data := data or channel.recv(1 << 16):
            size, kind, error = struct.unpack_from("=IH10xi", data)
            if kind != _BY_FAMILY:  # the end, or an error
                if error:
                    raise OSError(-error, os.strerror(-error))
                return
            info = attributes(data[_ANSWER.size : size]).get(_INFO, b"")
            state, port, inode = _ANSWER.unpack_from(data)
            yield state, port, inode, sum(_BYTES.unpack_from(info.ljust(_BYTES.size, b"\0")))
            data = data[size:]
