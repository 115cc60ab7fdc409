"""Start the user's command in a scratch folder, follow its ranks' traces, and kill it."""

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from outrider.check_resume.comparison import CommandStart
from outrider.errors import InputError
from outrider.protocol import resume_trace
from outrider.protocol.resume_trace import Plan, TraceEvent

_POLL_SECONDS: Final = 0.05
#: How long the other ranks may take to stop after the first. They may wait for it in a collective.
_STRAGGLER_SECONDS: Final = 10.0
_OUTPUT_LINES: Final = 12
#: They describe an attempt of the real job, if the check is run from its environment.
_ATTEMPT_VARIABLES: Final = (
    "OUTRIDER_ATTEMPT",
    "OUTRIDER_FENCE",
    "OUTRIDER_SLOT",
    "OUTRIDER_CONTINUE",
)


def run_start(
    command: Sequence[str],
    folder: Path,
    plan: Plan,
    *,
    timeout_seconds: float,
    on_steps: Callable[[int], None],
) -> CommandStart:
    """Run the command until its ranks stop as planned, or it exits.

    Args:
        folder: for snapshots, traces and the working directory; created at its first use.
        timeout_seconds: without a new event, after which the command is given up.
        on_steps: called with the number of steps that the job has finished.

    Raises:
        InputError: the command cannot be started, or has made no progress in that time.
    """
    working = _mirror_working_directory(folder / "files")
    resume_trace.write_plan(folder, plan)
    environment = {
        name: value for name, value in os.environ.items() if name not in _ATTEMPT_VARIABLES
    }
    environment |= {resume_trace.VARIABLE: str(folder), "PWD": str(working)}
    environment.setdefault("WANDB_MODE", "disabled")
    resume_trace.isolate(environment)
    output = folder / f"{plan.name}.log"
    try:
        with output.open("wb") as file:
            process = subprocess.Popen(
                command,
                cwd=working,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
    except OSError as error:
        raise InputError(f"cannot be started: {error.strerror}", file=command[0]) from None
    try:
        status = _follow(process, folder, plan, timeout_seconds, on_steps)
    finally:
        _kill_job(process, folder)
    lines = output.read_text(errors="replace").strip().splitlines()
    return CommandStart(resume_trace.read_traces(folder, plan), status, lines[-_OUTPUT_LINES:])


def _follow(
    process: "subprocess.Popen[bytes]",
    folder: Path,
    plan: Plan,
    timeout_seconds: float,
    on_steps: Callable[[int], None],
) -> int | None:
    """Wait until the ranks have stopped, and return None; or the command's exit status."""
    seen = 0
    changed_at = time.monotonic()
    while (status := process.poll()) is None:
        time.sleep(_POLL_SECONDS)
        traces = resume_trace.read_traces(folder, plan)
        events = [event for trace in traces.values() for event in trace]
        if len(events) != seen:
            seen = len(events)
            changed_at = time.monotonic()
            on_steps(max((event.step + 1 for event in events if event.kind == "step"), default=0))
        quiet_seconds = time.monotonic() - changed_at
        stopped = sum(map(_has_stopped, traces.values()))
        world = next((event.step for event in events if event.kind == "attached"), None)
        if stopped == world or (stopped and quiet_seconds > _STRAGGLER_SECONDS):
            return None
        if quiet_seconds > timeout_seconds:
            what = "finished no step" if events else "not called outrider.attach"
            raise InputError(f"the command has {what} for {timeout_seconds:g} s", key="--timeout")
    return status


def _has_stopped(trace: Sequence[TraceEvent]) -> bool:
    return any(event.kind in ("stopped", "unsaved") for event in trace)


def _kill_job(process: "subprocess.Popen[bytes]", folder: Path) -> None:
    """Kill the command and all that it has started, also in sessions of their own.

    All are stopped first: a launcher or a rank that saw another one die would react to it.
    """
    stopped: set[int] = set()
    while new := _job_processes(process, folder) - stopped:
        _send(new, signal.SIGSTOP)
        stopped |= new
    _send(stopped, signal.SIGKILL)
    process.wait()
    deadline = time.monotonic() + _STRAGGLER_SECONDS
    while _job_processes(process, folder) and time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)  # the next start needs their ports and their devices' memory


def _job_processes(process: "subprocess.Popen[bytes]", folder: Path) -> set[int]:
    """Return the live processes that have inherited this start's variable, and their children."""
    marker = os.fsencode(f"{resume_trace.VARIABLE}={folder}")
    found = {process.pid} if process.returncode is None else set()
    parents = {}
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            state, parent = (path / "stat").read_bytes().rpartition(b")")[2].split()[:2]
            if state != b"Z":
                parents[int(path.name)] = int(parent)
                if marker in (path / "environ").read_bytes().split(b"\0"):
                    found.add(int(path.name))
    while children := {pid for pid, parent in parents.items() if parent in found} - found:
        found |= children
    return found


def _send(pids: set[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def _mirror_working_directory(root: Path) -> Path:
    """Return a folder from which relative paths lead to the same files as from the present one.

    It and its parents have a symbolic link for each real entry. What the script creates beside
    them stays in the scratch folder, so one start does not find another's checkpoints there.
    """
    real = Path.cwd()
    working = root / real.relative_to(real.anchor)
    if not working.exists():
        working.mkdir(parents=True)
        for folder in (real, *real.parents):
            mirror = root / folder.relative_to(real.anchor)
            with contextlib.suppress(PermissionError):
                for entry in folder.iterdir():
                    with contextlib.suppress(FileExistsError):
                        (mirror / entry.name).symlink_to(entry)
    return working
