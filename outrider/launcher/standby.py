"""The program of a rank: a new interpreter that imports, waits for its start, and is used once.

It inherits a `Preparation` and a socket, on which it sends one report and receives one
`RankStart`, each as a line of JSON. A cold start is a standby whose start is there already.
Standard library only, because the script inherits all that is loaded here.
"""

import atexit
import contextlib
import json
import os
import select
import socket
import sys
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final, NoReturn

from outrider.base.system.host_memory import is_killed_alone
from outrider.base.system.linux import memory_file
from outrider.launcher.idle_time import IdleTime
from outrider.launcher.imports import process_state
from outrider.launcher.imports.file_reads import Versions, first_changed
from outrider.launcher.imports.preloaded import LoadedStep
from outrider.launcher.imports.record import ImportRecord, digest_of
from outrider.launcher.imports.replay import Replay
from outrider.launcher.rank_process import RankProcess, become_script, collector_paused
from outrider.launcher.rank_start import Preparation, RankStart, exec_standby

_OOM_SCORE: Final = Path("/proc/self/oom_score_adj")


class Standby:
    """This process until its script begins."""

    def __init__(self, control: socket.socket, preparation: Preparation) -> None:
        self._control = control
        self._preparation = preparation
        self._record = ImportRecord.decode(preparation.record.encode())
        self._variables = process_state.variables()
        self._current_folder = os.getcwd()
        self._cpus = os.sched_getaffinity(0)
        self._waiting = contextlib.ExitStack()
        self._steps: list[LoadedStep] = []
        self._files: Versions = {}

    def run(self) -> NoReturn:
        """Import, wait, and become the rank."""
        preparation = self._preparation
        become_script(preparation)
        for number in (1, 2):  # what imports print belongs into the files of the next attempt
            with open(memory_file("outrider-output"), "wb") as file:
                os.dup2(file.fileno(), number)
        os.environ.update(preparation.environment)
        if not self._is_called():
            self._yield_memory()
            self._load()
        start = RankStart(**preparation.start) if preparation.start else self._wait()
        self._waiting.close()
        known = preparation.environment
        news = {name: text for name, text in start.environment.items() if known.get(name) != text}
        if self._steps and (change := self._what_has_changed(news)):
            ImportRecord(changed=change).append_to(start.report)
            self._begin_again(replace(preparation, record="", start=asdict(start)))
        self._control.close()
        _move_output(1, start.output)
        _move_output(2, start.errors)
        os.environ.update(news)
        RankProcess(preparation, start, [] if preparation.modules else self._steps).run()

    def _what_has_changed(self, variables: dict[str, str]) -> str:
        """Return what invalidates the imports. A script's edit can change their conditions."""
        read = (name for name in variables if any(step.depends_on(name) for step in self._steps))
        edited = (path for path, known in self._record.sources.items() if digest_of(path) != known)
        files = map(first_changed, [self._files, *(step.files for step in self._steps)])
        return next(read, "") or next(edited, "") or next(filter(None, files), "")

    def _is_called(self, within_seconds: float = 0.0) -> bool:
        has_start = self._preparation.start
        return bool(has_start or select.select([self._control], [], [], within_seconds)[0])

    def _yield_memory(self) -> None:
        """Be the first that the kernel kills when memory runs out, unless the ranks die too."""
        with contextlib.suppress(OSError):
            if is_killed_alone():
                score = _OOM_SCORE.read_bytes()
                _OOM_SCORE.write_bytes(b"1000")
                self._waiting.callback(_OOM_SCORE.write_bytes, score)

    def _load(self) -> None:
        replay = Replay(self._preparation.unknown, self._give_up)
        steps = (step for step in self._record.steps if not self._is_called())
        with collector_paused():
            if self._preparation.modules:
                replay.load_named(steps)
            else:
                replay.load_recorded(steps, IdleTime(self._is_called).pause_if_short)
        self._steps = replay.steps
        self._files = replay.files

    def _wait(self) -> RankStart:
        report = {
            "modules": sum(len(step.modules) for step in self._steps),
            "size_bytes": process_state.private_bytes(),
            "steps": len(self._record.steps),
            "end": self._record.end,
        }
        with contextlib.suppress(OSError):
            self._control.sendall(json.dumps(report).encode() + b"\n", socket.MSG_NOSIGNAL)
        with contextlib.suppress(OSError, ValueError), self._control.makefile("rb") as lines:
            return RankStart(**json.loads(lines.readline()))
        # Modules may remove their temporary files; to take torch apart would cost half a second.
        atexit._run_exitfuncs()
        os._exit(0)

    def _give_up(self, index: int, reason: str) -> NoReturn:
        shorter = self._record.before_step(index, reason)
        self._begin_again(replace(self._preparation, record=shorter.encode().decode()))

    def _begin_again(self, preparation: Preparation) -> NoReturn:
        """Replace this interpreter: a module cannot be unloaded."""
        atexit._run_exitfuncs()
        self._waiting.close()
        os.chdir(self._current_folder)
        os.sched_setaffinity(0, self._cpus)
        exec_standby(self._control.fileno(), preparation, self._variables)


def _move_output(number: int, path: str) -> None:
    """Continue a standard stream in a file, as well as the duplicates that imports have made."""
    held = os.fstat(number)
    target = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    with contextlib.suppress(OSError):
        os.write(target, os.pread(number, held.st_size, 0))
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):
            if os.path.samestat(os.fstat(descriptor), held):
                os.dup2(target, descriptor, os.get_inheritable(descriptor))
    os.close(target)


def main() -> None:
    """Run with the descriptors that `exec_standby` passes."""
    control = socket.socket(fileno=int(sys.argv[1]))
    control.set_inheritable(False)
    with open(int(sys.argv[2]), "rb") as file:
        preparation = Preparation(**json.load(file))
    Standby(control, preparation).run()


if __name__ == "__main__":
    main()
