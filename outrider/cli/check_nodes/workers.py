"""Run a test in a forked process, so that a hang or a crash is a result."""

import asyncio
import contextlib
import os
import signal
import socket
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, NoReturn

import msgspec

from outrider.base.system.linux import die_with_parent, memory_file
from outrider.cli.check_nodes import nccl_log
from outrider.cli.check_nodes.records import WorkOutcome

#: How long a killed worker may take to release its GPU and ports. One in the driver never does.
EXIT_SECONDS: Final = 2.0
#: An error reaches the parent whole, and may contain a long stack.
_ANSWER_BYTES_MAX: Final = 1 << 24


async def run_in_worker(
    test: Callable[[], WorkOutcome], timeout_seconds: float, began: float | None = None
) -> WorkOutcome:
    """Return a test's outcome, or how its process failed, with what NCCL has logged about it.

    Args:
        began: the monotonic time from which the failures of all tests of a step are counted.
    """
    began = time.monotonic() if began is None else began
    with os.fdopen(memory_file("nccl-log"), encoding="utf-8", errors="replace") as log_file:
        reading, writing = os.pipe()
        parent = os.getpid()
        if (pid := os.fork()) == 0:
            _work(test, writing, parent, log_file.fileno())
        os.close(writing)
        line = await _read_answer(pid, reading, timeout_seconds)
        seconds = time.monotonic() - began
        outcome = _decode(line, await _reap(pid), timeout_seconds)
        log = log_file.read()
    _forward_log(log, pid)
    return msgspec.structs.replace(
        outcome,
        transports=nccl_log.transports(log) or outcome.transports,
        failure=outcome.failure and nccl_log.with_last_error(outcome.failure, log),
        failed_after_seconds=seconds if outcome.failure else 0.0,
    )


async def _read_answer(pid: int, reading: int, timeout_seconds: float) -> bytes | None:
    """Return the worker's line, or None after the time-out, and kill the worker."""
    reader = asyncio.StreamReader(_ANSWER_BYTES_MAX)
    transport, _ = await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(reading, "rb", buffering=0)
    )
    try:
        return await asyncio.wait_for(reader.readline(), timeout_seconds)
    except TimeoutError:
        return None
    finally:
        os.kill(pid, signal.SIGKILL)
        transport.close()


def _decode(line: bytes | None, status: int | None, timeout_seconds: float) -> WorkOutcome:
    if line is None:
        return WorkOutcome(failure=f"no result within {timeout_seconds:g} s")
    if not line.endswith(b"\n"):
        cause = signal.strsignal(-status) if status and status < 0 else f"status {status}"
        return WorkOutcome(failure=f"the test's process ended: {cause}")
    return msgspec.json.decode(line, type=WorkOutcome)


def _forward_log(log: str, pid: int) -> None:
    """Write NCCL's log to where the user's own settings would have sent it."""
    if not log or not (level := os.environ.get("NCCL_DEBUG")):
        return
    text = nccl_log.lines_at_level(log, level)
    if path := os.environ.get("NCCL_DEBUG_FILE"):
        path = path.replace("%h", socket.gethostname().partition(".")[0]).replace("%p", str(pid))
        with contextlib.suppress(OSError), Path(path).open("a", encoding="utf-8") as file:
            file.write(text)
            return
    sys.stderr.write(text)


async def _reap(pid: int) -> int | None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(EXIT_SECONDS):
            while not (ended := os.waitpid(pid, os.WNOHANG))[0]:
                await asyncio.sleep(0.01)
            return os.waitstatus_to_exitcode(ended[1])
    return None


def _work(test: Callable[[], WorkOutcome], pipe: int, parent: int, log_file: int) -> NoReturn:
    try:
        die_with_parent(parent)
        # Libraries print on both streams, and standard output is for the verdict.
        log = 2 if os.environ.get("NCCL_DEBUG") else os.open(os.devnull, os.O_WRONLY)
        os.dup2(log, 1)
        os.dup2(log, 2)
        os.environ.update(nccl_log.log_settings(f"/proc/self/fd/{log_file}", os.environ))
        try:
            outcome = test()
        except Exception as error:  # torch raises many kinds, and each is this test's result
            outcome = WorkOutcome(failure=f"{type(error).__name__}: {error}")
        os.write(pipe, msgspec.json.encode(outcome) + b"\n")
        os._exit(0)
    finally:
        os._exit(1)
