"""Start the user's command in a scratch folder, follow its ranks' traces, and kill it."""

import contextlib
import functools
import os
import signal
import subprocess
import time
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from outrider.base.errors import InputError
from outrider.base.system.linux import landlock_version, restrict_writes, watch_reads
from outrider.cli.check_resume.scratch import Scratch
from outrider.cli.check_resume.traces import CommandStart, OutputFile
from outrider.protocol import resume_trace
from outrider.protocol.resume_trace import Plan, TraceEvent, TraceReader

_POLL_SECONDS: Final = 0.05
#: How long the other ranks may take to stop after the first. They may wait for it in a collective.
_STRAGGLER_SECONDS: Final = 10.0
#: A write in the background counts as finished when no file has changed for so long.
_QUIET_SECONDS: Final = 3.0
_PROBE_POLL_SECONDS: Final = 1.0
_OUTPUT_LINES: Final = 200
_PROJECT_FOLDERS_MAX: Final = 500


@functools.cache
def _has_sdk_script(project: Path) -> bool:
    """Return whether a project attaches the SDK, for a command line that does not show that."""
    folders = deque([project])
    for _ in range(_PROJECT_FOLDERS_MAX):
        if not folders:
            break
        top = folders.popleft()
        _, below, names = next(os.walk(top), ("", [], []))
        if "pyvenv.cfg" not in names and "conda-meta" not in below:
            if resume_trace.names_sdk_script(names, top):
                return True
            folders += (top / name for name in sorted(below) if not name.startswith("."))
    return False


def run_start(
    command: Sequence[str],
    scratch: Scratch,
    plan: Plan,
    *,
    timeout_seconds: float,
    on_steps: Callable[[int], None],
    waits_for_writes: bool,
) -> CommandStart:
    """Run the command until its ranks stop as planned, or it exits.

    Args:
        timeout_seconds: without a new event, after which the command is given up.
        on_steps: called with the number of steps that the job has finished.
        waits_for_writes: let threads and processes in the background finish a checkpoint first.

    Raises:
        InputError: the command cannot be started or observed, or would change the user's files.
    """
    folder = scratch.folder
    resume_trace.write_plan(folder, plan._replace(outputs=scratch.outputs))
    output = folder / f"{plan.name}.log"
    restrict = functools.partial(restrict_writes, [str(folder), *plan.allowed, *plan.caches])
    reader = TraceReader(folder, plan)
    has_timed_out = False
    with contextlib.ExitStack() as stack:
        try:
            read = stack.enter_context(watch_reads(map(str, scratch.file_sizes())))
        except OSError as error:
            raise InputError(f"inotify cannot watch the script's files: {error.strerror}") from None
        try:
            process = subprocess.Popen(
                scratch.fill_in(command),
                cwd=scratch.working,
                env=scratch.environment(is_deterministic=plan.is_deterministic),
                stdin=subprocess.DEVNULL,
                stdout=stack.enter_context(output.open("wb")),
                stderr=subprocess.STDOUT,
                start_new_session=True,
                preexec_fn=restrict,  # noqa: PLW1509 - no locks
            )
        except OSError as error:
            raise InputError(f"cannot be started: {error.strerror}", file=command[0]) from None
        stack.callback(_kill_job, process, folder)
        try:
            _follow(process, folder, plan, reader, timeout_seconds, on_steps)
            if waits_for_writes and not CommandStart(reader.traces).texts("interrupted"):
                _wait_for_writes(scratch, timeout_seconds)
        except TimeoutError:
            has_timed_out = True
        status = process.returncode
    reader.read()
    lines = scratch.shorten(output.read_text(errors="replace")).strip().splitlines()
    traces = {
        rank: [
            event._replace(text=scratch.shorten(event.text), source=scratch.shorten(event.source))
            for event in trace
        ]
        for rank, trace in sorted(reader.traces.items())
    }
    files = {
        scratch.shorten(str(path)): OutputFile(size_bytes, resume_trace.has_tensors(path))
        for path, size_bytes in scratch.file_sizes().items()
    }
    paths = frozenset(map(scratch.shorten, read))
    start = CommandStart(traces, status, lines[-_OUTPUT_LINES:], has_timed_out, files, paths)
    if reasons := start.texts("refused"):
        raise InputError(reasons[0])
    return start


def _follow(
    process: subprocess.Popen[bytes],
    folder: Path,
    plan: Plan,
    reader: TraceReader,
    timeout_seconds: float,
    on_steps: Callable[[int], None],
) -> None:
    """Wait until the ranks have stopped or the command has exited. Raises TimeoutError."""
    changed_at = probed_at = time.monotonic()
    while process.poll() is None:
        time.sleep(_POLL_SECONDS)
        now = time.monotonic()
        for event in reader.read():
            changed_at = now
            if event.kind in ("interrupted", "refused"):
                return
            if event.kind == "step":
                on_steps(event.step + 1)
        if not reader.traces and now - probed_at > _PROBE_POLL_SECONDS:
            probed_at = now
            _require_probe(_job_processes(process, folder), folder, plan)
        stopped = list(filter(None, map(_stop_of, reader.traces.values())))
        if stopped and (len(stopped) >= stopped[0].step or now - changed_at > _STRAGGLER_SECONDS):
            return
        if now - changed_at > timeout_seconds:
            raise TimeoutError


def _require_probe(pids: set[int], folder: Path, plan: Plan) -> None:
    """Raise InputError if torch is loaded without the probe: nothing would stop that training."""
    for pid in pids:
        with contextlib.suppress(OSError):
            # The list of a process that exits or maps a file meanwhile may be incomplete.
            if not (_lacks_probe(pid, folder) and _lacks_probe(pid, folder)):
                continue
            words = os.fsdecode(Path(f"/proc/{pid}/cmdline").read_bytes()).split("\0")
            working = Path(f"/proc/{pid}/cwd")
            may_attach = resume_trace.names_sdk_script(words, working) or _has_sdk_script(
                Path.cwd()
            )
            if plan.own_checkpoints or not may_attach or landlock_version() < 2:
                raise InputError(
                    "the script's steps cannot be seen: it needs Python 3.15 or newer without -I, "
                    "-E or -S, and a wrapper that sets PYTHONPATH has to keep $PYTHONPATH in it"
                )


def _lacks_probe(pid: int, folder: Path) -> bool:
    mapped = Path(f"/proc/{pid}/maps").read_bytes()
    return b"libtorch_python" in mapped and bytes(folder / resume_trace.PLAN) not in mapped


def _wait_for_writes(scratch: Scratch, timeout_seconds: float) -> None:
    deadline = time.monotonic() + timeout_seconds
    before = None
    while (sizes := scratch.file_sizes()) != before and time.monotonic() < deadline:
        before = sizes
        time.sleep(_QUIET_SECONDS)


def _stop_of(trace: Sequence[TraceEvent]) -> TraceEvent | None:
    return next((event for event in trace if event.kind in ("stopped", "unsaved")), None)


def _kill_job(process: subprocess.Popen[bytes], folder: Path) -> None:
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


def _job_processes(process: subprocess.Popen[bytes], folder: Path) -> set[int]:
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
