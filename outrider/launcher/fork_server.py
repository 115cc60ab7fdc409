"""The launcher's fork server: a warm process that has imported libraries and forks the ranks.

Importing torch takes seconds; forking takes milliseconds. The launcher starts this process with a
socket and a `Preparation`, and both sides send JSON objects, one per line, over that socket:

- to here: `{"start": {..}}` (see `RankStart`), `{"kill": SIGNAL}` for all ranks;
- from here: `{"ready": {"notes"}}`, `{"started": {"local_rank", "pid"}}`,
  `{"exit": {"local_rank", "code", "ran_long"}}`.

It never touches a GPU: a context that is opened before a fork is unusable in the child. A module
that opens a device, starts a thread or reads the rank when it is imported is left to the ranks.
This module needs the standard library only, because a rank inherits all that is loaded here.
"""

import atexit
import contextlib
import gc
import json
import math
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final, NoReturn

from outrider.launcher.imports import process_state
from outrider.launcher.imports.record import ImportRecord
from outrider.launcher.imports.replay import RANK_READERS, UnsafeStepError, load_named, replay
from outrider.launcher.imports.warm_modules import WarmModules
from outrider.launcher.rank_process import (
    INTERPRETER,
    PADDING,
    RankProcess,
    RankStart,
    become_script,
    read_settings,
    write_settings,
)
from outrider.system.linux import die_with_parent

#: Slurm signals every process of a step. The ranks would die with this one, before they saved.
IGNORED_SIGNALS: Final = (
    signal.SIGTERM,
    signal.SIGINT,
    signal.SIGHUP,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
#: How often the children of a command that was asked to end are checked, seconds.
CHILDREN_SECONDS: Final = 0.05
#: How long the launcher may take to pass on a SIGTERM that has already ended a command, seconds.
SIGTERM_SECONDS: Final = 2.0
#: Longest accepted line; an environment may have hundreds of kilobytes.
LINE_BYTES_MAX: Final = 8 << 20
#: A rank that lived longer did not fail at its start, seconds.
START_SECONDS: Final = 60.0
_TERMINATED: Final = (-signal.SIGTERM, 128 + signal.SIGTERM)


@dataclass(frozen=True, slots=True, kw_only=True)
class Preparation:
    """What a warm process loads.

    Attributes:
        kind, arguments: as in `RankStart`.
        folder: that of the script.
        modules: those that the user has named; `left_out`: those of them that prevent a fork.
        record: an encoded `ImportRecord` whose steps are repeated; empty: none.
        notes: lines for the operator, from the tries before this one.
    """

    kind: str
    arguments: list[str]
    folder: str
    modules: list[str] = field(default_factory=list)
    left_out: list[str] = field(default_factory=list)
    record: str = ""
    notes: list[str] = field(default_factory=list)


def command_line(control: int, preparation: int) -> list[str]:
    """Return the command that starts this program, with the descriptors that it inherits."""
    return [*INTERPRETER, "outrider.launcher.fork_server", str(control), str(preparation), PADDING]


@dataclass(slots=True)
class ForkedRank:
    """A rank whose end is not reported yet.

    Attributes:
        code: its exit status; None while it runs.
        children_until: until when the children of a command that was asked to end are waited for.
            A shell ends at once, while the trainer below it still saves. Monotonic seconds.
    """

    start: RankStart
    began_t: float
    code: int | None = None
    children_until: float = -math.inf


class ForkServer:
    """The loop of the warm process.

    Args:
        control: the socket to the launcher.
        warm: the modules that it has loaded from a record; None: there was none.

    Attributes:
        changed_file: one that has made those modules invalid; empty: none has.
    """

    def __init__(self, control: socket.socket, warm: WarmModules | None) -> None:
        self._control = control
        self._warm = warm
        self.changed_file = ""
        self._buffer = b""
        self._ranks: dict[int, ForkedRank] = {}  # by pid
        self._wake_read, wake_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.signal(signal.SIGCHLD, lambda _number, _frame: None)
        signal.set_wakeup_fd(wake_write, warn_on_full_buffer=False)

    def run(self) -> RankStart | None:
        """Serve until the launcher is gone. In a forked rank, return what it has to run."""
        while True:
            ending = any(rank.children_until > -math.inf for rank in self._ranks.values())
            seconds = CHILDREN_SECONDS if ending else None
            select.select([self._control.fileno(), self._wake_read], [], [], seconds)
            with contextlib.suppress(BlockingIOError):
                os.read(self._wake_read, 4096)
            self._reap()
            chunk = self._receive()
            if chunk is None:
                continue
            if not chunk:
                self._signal_all(signal.SIGKILL)
                return None
            self._buffer += chunk
            *lines, self._buffer = self._buffer.split(b"\n")
            for line in filter(None, lines):
                message = json.loads(line)
                if "kill" in message:
                    self._signal_all(message["kill"])
                    self._reap()
                elif (start := self._start(RankStart(**message["start"]))) is not None:
                    return start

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

    def _start(self, start: RankStart) -> RankStart | None:
        """Fork a rank. Return `start` in the child."""
        parent = os.getpid()
        if self._warm is not None and start.local_rank == 0:
            self.changed_file = self.changed_file or self._warm.changed_file()
        # Blocked, they wait for the child's handlers; ignored, they would be lost.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, IGNORED_SIGNALS)
        pid = os.fork()
        if pid:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            self._ranks[pid] = ForkedRank(start, time.monotonic())
            self._send({"started": {"local_rank": start.local_rank, "pid": pid}})
            return None
        die_with_parent(parent)
        os.setsid()  # so that its own children can be ended with it
        signal.set_wakeup_fd(-1)
        for number in (signal.SIGCHLD, *IGNORED_SIGNALS):
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        self._control.close()
        return start

    def _reap(self) -> None:
        with contextlib.suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if rank := self._ranks.get(ended[0]):
                    rank.code = os.waitstatus_to_exitcode(ended[1])
                    # Slurm signals the command itself, possibly before the launcher.
                    if rank.start.kind == "command" and rank.code in _TERMINATED:
                        soon = time.monotonic() + SIGTERM_SECONDS
                        rank.children_until = max(rank.children_until, soon)
        for pid, rank in list(self._ranks.items()):
            waits = time.monotonic() < rank.children_until
            if rank.code is None or (waits and _signal_group(pid, 0)):
                continue
            del self._ranks[pid]
            _signal_group(pid, signal.SIGKILL)  # data loaders and other children of the rank
            ran_long = time.monotonic() - rank.began_t > START_SECONDS
            report = {"local_rank": rank.start.local_rank, "code": rank.code, "ran_long": ran_long}
            self._send({"exit": report})

    def _signal_all(self, number: int) -> None:
        """Signal every rank. SIGKILL and SIGINT reach its children, SIGTERM those of a command."""
        for pid, rank in self._ranks.items():
            ends_command = (
                number in (signal.SIGTERM, signal.SIGINT) and rank.start.kind == "command"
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
    except (ProcessLookupError, PermissionError):
        return False
    return True


class _Loader:
    """Loads the modules of a preparation; starts this program again if one prevents forks."""

    def __init__(self, preparation: Preparation, control: int) -> None:
        self._preparation = preparation
        self._control = control
        self._current_folder = os.getcwd()
        self.variables = process_state.variables()
        self.notes = list(preparation.notes)

    def load_named(self) -> None:
        """Load the modules that the user has named."""
        modules = self._preparation.modules
        packages = {name.partition(".")[0] for name in modules}
        left_out = [*self._preparation.left_out, *packages.intersection(RANK_READERS)]
        loaded, unsafe = load_named([name for name in modules if not _is_part_of(name, left_out)])
        if unsafe is not None:
            package = unsafe.partition(".")[0]
            unsafe = unsafe if package in loaded[:-1] else package  # its other modules import it
            self._again(replace(self._preparation, left_out=[*self._preparation.left_out, unsafe]))
        if left_out:
            self.notes.append(
                f"{', '.join(left_out)}: imported by each rank itself (the import opens a device, "
                "starts a thread or reads the rank)"
            )

    def load_record(self) -> WarmModules | None:
        """Repeat the imports of a rank, up to the first that is not safe here."""
        if not self._preparation.record:
            return None
        record = ImportRecord.decode(self._preparation.record.encode())
        began = time.monotonic()
        try:
            warm = replay(record)
        except UnsafeStepError as error:
            shorter = record.before_step(error.index).encode().decode()
            note = f"{error}; each rank imports it, and all later modules, itself"
            self._again(replace(self._preparation, record=shorter, notes=[*self.notes, note]))
        self.notes.append(
            f"{len(warm.step_of)} modules were imported for the next start in "
            f"{time.monotonic() - began:.1f} s"
        )
        return warm

    def _again(self, preparation: Preparation) -> NoReturn:
        os.chdir(self._current_folder)
        os.set_inheritable(self._control, True)
        settings = write_settings(preparation)
        words = command_line(self._control, settings.fileno())
        os.execve(sys.executable, words, self.variables)  # noqa: S606 - this program again


def _is_part_of(module: str, packages: list[str]) -> bool:
    return any(f"{module}.".startswith(f"{package}.") for package in packages)


def main() -> None:
    """Load the modules, then fork ranks until the launcher is gone."""
    die_with_parent(os.getppid())
    for number in IGNORED_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    control = socket.socket(fileno=int(sys.argv[1]))
    control.set_inheritable(False)
    preparation = Preparation(**read_settings(sys.argv[2]))
    become_script(preparation.kind, preparation.arguments, preparation.folder)
    loader = _Loader(preparation, control.fileno())
    gc.disable()  # imports make objects that stay, and each collection would visit them again
    loader.load_named()
    warm = loader.load_record()
    # The collector would write to memory that is shared with the ranks. To run it once before would
    # take a third of a second after torch's import, and free 1 % of the objects.
    gc.freeze()
    gc.enable()
    try:
        control.sendall(json.dumps({"ready": {"notes": loader.notes}}).encode() + b"\n")
    except ConnectionError:
        return  # the launcher has given up meanwhile, and logs why
    # From here the closed socket shows the launcher's end, and the ranks' children are ended too.
    die_with_parent(os.getppid(), 0)
    server = ForkServer(control, warm)
    if (start := server.run()) is not None:
        RankProcess(start, preparation.folder, loader.variables, warm).run(server.changed_file)
    # Modules may remove their temporary files; to take torch apart would cost half a second.
    atexit._run_exitfuncs()
    os._exit(0)


if __name__ == "__main__":
    main()
