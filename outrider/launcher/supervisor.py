"""The parent of a node's ranks and standbys. It ends them and their children with the launcher.

The launcher starts this process with a socket, and both sides send JSON objects, one per line:

- to here: `{"prepare": Preparation}` for a standby, `{"discard": true}` for all standbys,
  `{"start": RankStart, "cold": Preparation}`, `{"kill": SIGNAL}` for all ranks, and
  `{"remove": [PATH]}` for files that the following ranks must not find;
- from here: `{"ready": true}`, `{"started": {"local_rank", "pid"}}`,
  `{"exit": {"local_rank", "code"}}`, `{"standby_ready": {"local_rank", ..}}`,
  `{"standby_exit": {"local_rank", "code"}}`.
"""

import contextlib
import json
import math
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from outrider.base.system.linux import adopt_orphans, die_with_parent
from outrider.launcher.rank_start import Preparation, exec_standby

#: Slurm signals every process of a step. The ranks would die with this one, before they saved.
IGNORED_SIGNALS: Final = set(signal.Signals) - {signal.SIGKILL, signal.SIGSTOP, signal.SIGCHLD}
#: How often the children of a command that was asked to end are checked, seconds.
CHILDREN_SECONDS: Final = 0.05
#: How long the launcher may take to pass on a SIGTERM that has already ended a command, seconds.
SIGTERM_SECONDS: Final = 2.0
#: Longest accepted line; an environment may have hundreds of kilobytes.
LINE_BYTES_MAX: Final = 8 << 20
#: Time for the exit handlers of a standby that is not needed, seconds.
DISCARD_SECONDS: Final = 2.0
_TERMINATED: Final = (-signal.SIGTERM, 128 + signal.SIGTERM)


@dataclass(slots=True)
class _Standby:
    """A process that waits for its start. `report`: as much of that line as has arrived."""

    pid: int
    control: socket.socket
    report: bytes = b""

    @property
    def is_loading(self) -> bool:
        return not self.report.endswith(b"\n")


@dataclass(slots=True)
class _RunningRank:
    """A rank whose end is not reported yet.

    Attributes:
        code: its exit status; None while it runs.
        children_until: until when the children of a command that was asked to end are waited for.
            A shell ends at once, while the trainer below it still saves. Monotonic seconds.
    """

    preparation: Preparation
    code: int | None = None
    children_until: float = -math.inf


class Supervisor:
    """The loop of this process.

    Args:
        control: the socket to the launcher.
    """

    def __init__(self, control: socket.socket) -> None:
        self._control = control
        self._standbys: dict[int, _Standby] = {}  # by local rank
        self._discarded: dict[int, float] = {}  # pid -> when it is killed
        self._buffer = b""
        self._ranks: dict[int, _RunningRank] = {}  # by pid
        self._wake_read, wake_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.signal(signal.SIGCHLD, lambda _number, _frame: None)
        signal.set_wakeup_fd(wake_write, warn_on_full_buffer=False)

    def run(self) -> None:
        """Serve until the launcher is gone."""
        self._send({"ready": True})
        while (chunk := self._receive()) != b"":
            *lines, self._buffer = (self._buffer + (chunk or b"")).split(b"\n")
            for line in filter(None, lines):
                self._handle(json.loads(line))
            self._wait(self._control)
        self._signal_all(signal.SIGKILL)
        self._discard()
        while self._discarded:
            self._wait()

    def _wait(self, *others: socket.socket) -> None:
        """Wait for a message or the end of a child, and report what has happened."""
        ending = any(rank.children_until > -math.inf for rank in self._ranks.values())
        seconds = CHILDREN_SECONDS if ending or self._discarded else None
        loading = [standby.control for standby in self._standbys.values() if standby.is_loading]
        sources: list[int | socket.socket] = [self._wake_read, *others, *loading]
        readable, _, _ = select.select(sources, [], [], seconds)
        with contextlib.suppress(BlockingIOError):
            os.read(self._wake_read, 4096)
        for local_rank, standby in self._standbys.items():
            if standby.control in readable:
                standby.report += standby.control.recv(1 << 16) or b"\n"
                with contextlib.suppress(ValueError):  # not complete, or it has ended
                    report = json.loads(standby.report)
                    self._send({"standby_ready": {"local_rank": local_rank, **report}})
        self._reap()

    def _handle(self, message: Any) -> None:
        if "kill" in message:
            self._signal_all(message["kill"])
            self._reap()
        elif "start" in message:
            self._start(Preparation(**message["cold"]), message["start"])
        elif "prepare" in message:
            self._prepare(Preparation(**message["prepare"]))
        elif "discard" in message:
            self._discard()
        else:
            for path in message["remove"]:
                with contextlib.suppress(OSError):
                    os.unlink(path)

    def _receive(self) -> bytes | None:
        """Return what has arrived; empty: the launcher is gone; None: nothing."""
        try:
            chunk = self._control.recv(1 << 16, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return None
        except OSError:
            return b""
        return b"" if len(self._buffer) > LINE_BYTES_MAX else chunk

    def _send(self, message: Mapping[str, object]) -> None:
        with contextlib.suppress(OSError):  # the next receive notices that the launcher is gone
            self._control.sendall(json.dumps(message).encode() + b"\n")

    def _prepare(self, preparation: Preparation) -> None:
        try:
            self._standbys[preparation.local_rank] = _spawn(preparation)
        except OSError:  # the running ranks would end with this process
            self._send({"standby_exit": {"local_rank": preparation.local_rank, "code": 1}})

    def _start(self, cold: Preparation, start: object) -> None:
        standby = self._standbys.pop(cold.local_rank, None) or _spawn(replace(cold, start=start))
        with standby.control, contextlib.suppress(OSError):  # its exit is reported
            standby.control.sendall(json.dumps(start).encode() + b"\n")
        self._ranks[standby.pid] = _RunningRank(cold)
        self._send({"started": {"local_rank": cold.local_rank, "pid": standby.pid}})

    def _discard(self) -> None:
        while self._standbys:
            _, standby = self._standbys.popitem()
            standby.control.close()
            seconds = 0.0 if standby.is_loading else DISCARD_SECONDS
            self._discarded[standby.pid] = time.monotonic() + seconds

    def _on_standby_exit(self, pid: int, code: int) -> None:
        _signal_group(pid, signal.SIGKILL)
        self._discarded.pop(pid, None)
        for local_rank, standby in list(self._standbys.items()):
            if standby.pid == pid:
                self._standbys.pop(local_rank).control.close()
                self._send({"standby_exit": {"local_rank": local_rank, "code": code}})

    def _reap(self) -> None:
        with contextlib.suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if rank := self._ranks.get(ended[0]):
                    rank.code = os.waitstatus_to_exitcode(ended[1])
                    # Slurm signals the command itself, possibly before the launcher.
                    if rank.preparation.kind == "command" and rank.code in _TERMINATED:
                        soon = time.monotonic() + SIGTERM_SECONDS
                        rank.children_until = max(rank.children_until, soon)
                elif ended[0] in (*self._discarded, *(own.pid for own in self._standbys.values())):
                    self._on_standby_exit(ended[0], os.waitstatus_to_exitcode(ended[1]))
        for pid, deadline in list(self._discarded.items()):
            if time.monotonic() >= deadline:
                del self._discarded[pid]
                os.kill(pid, signal.SIGKILL)
                _signal_group(pid, signal.SIGKILL)
        for pid, rank in list(self._ranks.items()):
            waits = time.monotonic() < rank.children_until
            if rank.code is None or (waits and _signal_group(pid, 0)):
                continue
            del self._ranks[pid]
            _signal_group(pid, signal.SIGKILL)  # data loaders and other children of the rank
            self._send({"exit": {"local_rank": rank.preparation.local_rank, "code": rank.code}})

    def _signal_all(self, number: int) -> None:
        """Signal every rank. SIGKILL and SIGINT reach its children, SIGTERM those of a command."""
        for pid, rank in self._ranks.items():
            ends_command = (
                number in (signal.SIGTERM, signal.SIGINT) and rank.preparation.kind == "command"
            )
            if ends_command or number in (signal.SIGKILL, signal.SIGINT):
                rank.children_until = math.inf if ends_command else -math.inf
                if _signal_group(pid, number):  # just after the fork it has no group of its own
                    continue
            if rank.code is None:
                os.kill(pid, number)


def _signal_group(leader: int, number: int) -> bool:
    """Signal a process group; return whether it exists."""
    try:
        os.killpg(leader, number)
    except ProcessLookupError, PermissionError:
        return False
    return True


def _spawn(preparation: Preparation) -> _Standby:
    """Start a new interpreter."""
    parent = os.getpid()
    here, there = socket.socketpair()
    # Blocked, they wait for the child's handlers; ignored, they would be lost.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, IGNORED_SIGNALS)
    try:
        pid = os.fork()
        if not pid:
            for number in IGNORED_SIGNALS:
                signal.signal(number, signal.SIG_DFL)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    if pid:
        there.close()
        return _Standby(pid, here)
    try:
        die_with_parent(parent)
        os.setsid()  # so that its own children can be ended with it
        if preparation.cpus:
            os.sched_setaffinity(0, preparation.cpus)
        exec_standby(there.fileno(), preparation, os.environ)
    except OSError as error:
        print(f"outrider: a rank cannot be started: {error}", file=sys.stderr)
    finally:
        os._exit(126)


def main() -> None:
    """Serve the launcher, whose end the closed socket shows."""
    for number in IGNORED_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    adopt_orphans()  # a zombie would keep its rank's process group alive
    control = socket.socket(fileno=int(sys.argv[1]))
    control.set_inheritable(False)
    Supervisor(control).run()


if __name__ == "__main__":
    main()
