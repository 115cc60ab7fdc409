"""Child processes of a drill, test or benchmark, which never outlive it, and waiting for them."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Self

from outrider.base.system.linux import die_with_parent

#: How long a process may take to end after SIGTERM before SIGKILL, seconds.
END_SECONDS = 5.0
#: Longest start on a slow, busy machine, seconds; and that of a job, whose nodes import torch.
UP_SECONDS = 60.0
JOB_UP_SECONDS = 180.0
OUTRIDER = (sys.executable, "-m", "outrider.cli.shell")


class DrillError(Exception):
    """The drill cannot continue; the message is one line."""


@contextlib.contextmanager
def _as_drill_error(program: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise DrillError(f"{program}: cannot be run: {error.strerror or error}") from None


def _without_shadowing_paths(environment: Mapping[str, str]) -> Mapping[str, str]:
    """Leave out of `PYTHONPATH` a project whose own `drills` would hide the job from its ranks."""
    if "PYTHONPATH" not in environment:
        return environment
    folders = [
        folder
        for folder in environment["PYTHONPATH"].split(os.pathsep)
        if not any(
            os.path.exists(Path(folder, name)) for name in ("drills.py", "drills/__init__.py")
        )
    ]
    return {**environment, "PYTHONPATH": os.pathsep.join(folders)}


def _child_options(environment: Mapping[str, str] | None) -> dict[str, Any]:
    """Return the options of a child in its own session, which the kernel kills with its parent."""
    parent = os.getpid()
    # The kernel's signal follows the end of the thread that has started the child.
    is_lasting = threading.current_thread() is threading.main_thread()
    return {
        "env": _without_shadowing_paths(environment or os.environ),
        "stdin": subprocess.DEVNULL,
        "start_new_session": True,
        "preexec_fn": (lambda: die_with_parent(parent)) if is_lasting else None,
    }


async def start(arguments: list[str], log: Path, **kwargs: Any) -> asyncio.subprocess.Process:
    """Start a child whose end or output a task awaits, with its output in `log`.

    Raises:
        DrillError: the program cannot be run, for example an interpreter in another user's home.
    """
    options = _child_options(kwargs.pop("env", None))
    with log.open("ab") as output, _as_drill_error(arguments[0]):
        options |= {"stdout": output, "stderr": output, **kwargs}
        return await asyncio.create_subprocess_exec(*arguments, **options)


async def end(process: asyncio.subprocess.Process) -> None:
    """End a child and its process group."""
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGTERM)  # `send_signal` may reap it before asyncio does
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(process.wait(), END_SECONDS)
    _signal_group(process.pid, signal.SIGKILL)
    with contextlib.suppress(ProcessLookupError):
        await process.wait()


async def until(
    ready: Callable[[], bool | Awaitable[bool]], complaint: str, seconds: float = UP_SECONDS
) -> None:
    """Wait until something holds; raises DrillError with `complaint` after `seconds`."""
    deadline = time.monotonic() + seconds
    while True:
        result = ready()
        if result if isinstance(result, bool) else await result:
            return
        if time.monotonic() > deadline:
            raise DrillError(f"{complaint} within {seconds:g} s")
        await asyncio.sleep(0.05)


def wait_until[Found](
    ready: Callable[[], Found | None],
    complaint: str,
    seconds: float = UP_SECONDS,
    pause_seconds: float = 0.05,
) -> Found:
    """Block until `ready` returns a true value, and return it. Raises as `until` does."""
    deadline = time.monotonic() + seconds
    while not (found := ready()):
        if time.monotonic() > deadline:
            raise DrillError(f"{complaint} within {seconds:g} s")
        time.sleep(pause_seconds)
    return found


def answers(url: str) -> bool:
    """Return whether a server on this machine answers a GET with success."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with contextlib.suppress(OSError), opener.open(url, timeout=2):
        return True
    return False


class ChildProcesses:
    """Children by name, each with its output in `logs/NAME.log`. Use `with`, or call `close`.

    Attributes:
        environment: more variables for all that are started.
    """

    def __init__(self, logs: Path, *, cwd: Path | None = None) -> None:
        self.logs = logs
        self.environment: dict[str, str] = {}
        self._cwd = cwd
        self._children: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def names(self) -> list[str]:
        """Those that were started and not ended here, whether they still run or not."""
        return list(self._children)

    def start(self, name: str, /, *command: str, **environment: str) -> None:
        """Start a program with more variables; raises DrillError if it cannot be run."""
        assert not self.is_running(name), name
        options = _child_options(os.environ | self.environment | environment)
        with self.log(name).open("ab") as output, _as_drill_error(command[0]):
            self._children[name] = subprocess.Popen(
                command, stdout=output, stderr=output, cwd=self._cwd, **options
            )

    def log(self, name: str) -> Path:
        """Return the file with a child's output."""
        return self.logs / f"{name}.log"

    def pid(self, name: str) -> int:
        """Return the pid of a child."""
        return self._children[name].pid

    def is_running(self, name: str) -> bool:
        """Return whether a child was started and still runs."""
        return name in self._children and self._children[name].poll() is None

    def end(
        self, *names: str, number: signal.Signals = signal.SIGTERM, seconds: float = 30.0
    ) -> None:
        """Signal the process groups of children; kill what is left of them after `seconds`."""
        children = [self._children.pop(name) for name in names]
        running = [child for child in children if child.poll() is None]
        for child in running:
            _signal_group(child.pid, number)
        deadline = time.monotonic() + seconds
        for child in running:
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(max(0.0, deadline - time.monotonic()))
        for child in children:
            _signal_group(child.pid, signal.SIGKILL)
            child.wait()

    def close(self, number: signal.Signals = signal.SIGTERM) -> None:
        """End all children at once."""
        self.end(*reversed(self._children), number=number, seconds=END_SECONDS)

    def until[Found](
        self,
        ready: Callable[[], Found | None],
        complaint: str = "the condition was not met",
        seconds: float = 180.0,
        pause_seconds: float = 0.05,
    ) -> Found:
        """Do what `wait_until` does; its error has the end of each log as a note."""
        try:
            return wait_until(ready, complaint, seconds, pause_seconds)
        except DrillError as error:
            for path in sorted(self.logs.glob("*.log")):
                error.add_note(f"{path}: {path.read_text(errors='replace')[-1500:]}")
            raise


def _signal_group(pid: int, number: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, number)


def send_signal(pids: Iterable[int], number: signal.Signals) -> None:
    """Signal those of the processes that still exist."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def read_process_file(pid: int, name: str) -> str:
    """Return a file of a process in `/proc`; empty: it has ended."""
    try:
        return Path(f"/proc/{pid}/{name}").read_text(errors="replace")
    except OSError:
        return ""


def child_pids(pid: int) -> list[int]:
    """Return the children of a process's main thread."""
    return [int(word) for word in read_process_file(pid, f"task/{pid}/children").split()]


def command_line(pid: int) -> list[str]:
    """Return the words of a process's command line."""
    return read_process_file(pid, "cmdline").split("\0")


def cancel_on_interrupt() -> None:
    """Cancel the present task on Ctrl-C, SIGTERM and a closed terminal, so that it cleans up."""
    task = asyncio.current_task()
    assert task is not None
    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # as under nohup
        numbers.append(signal.SIGHUP)
    for number in numbers:
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
