"""Child processes of the drill, which never outlive it."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from outrider.system.linux import die_with_parent

#: How long a process may take to end after SIGTERM before SIGKILL, seconds.
END_SECONDS = 5.0
#: Longest start on a slow, busy machine, seconds; and that of a job, whose nodes import torch.
UP_SECONDS = 60.0
JOB_UP_SECONDS = 180.0
OUTRIDER = (sys.executable, "-m", "outrider.cli.shell")


class DrillError(Exception):
    """The drill cannot go on; the message is one line."""


@contextlib.contextmanager
def _as_drill_error(program: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise DrillError(f"{program}: cannot be run: {error.strerror or error}") from None


def _finding_the_job(environment: Mapping[str, str]) -> Mapping[str, str]:
    """Leave out of `PYTHONPATH` a project whose own `drills` would hide the job from its ranks."""
    if "PYTHONPATH" not in environment:
        return environment
    folders = [
        folder
        for folder in environment["PYTHONPATH"].split(os.pathsep)
        if not any(os.path.exists(Path(folder, one)) for one in ("drills.py", "drills/__init__.py"))
    ]
    return {**environment, "PYTHONPATH": os.pathsep.join(folders)}


async def start(arguments: list[str], log: Path, **kwargs: Any) -> asyncio.subprocess.Process:
    """Start a child in its own session, with its output in `log`.

    The kernel kills it when the drill ends.

    Raises:
        DrillError: the program cannot be run, for example an interpreter in another user's home.
    """
    parent = os.getpid()
    kwargs["env"] = _finding_the_job(kwargs.get("env") or os.environ)
    with log.open("ab") as output, _as_drill_error(arguments[0]):
        return await asyncio.create_subprocess_exec(
            *arguments,
            stdout=kwargs.pop("stdout", output),
            stderr=output,
            stdin=kwargs.pop("stdin", subprocess.DEVNULL),
            start_new_session=True,
            preexec_fn=lambda: die_with_parent(parent),
            **kwargs,
        )


async def end(process: asyncio.subprocess.Process) -> None:
    """End a child and its process group."""
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGTERM)  # `send_signal` may reap it before asyncio does
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(process.wait(), END_SECONDS)
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)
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
