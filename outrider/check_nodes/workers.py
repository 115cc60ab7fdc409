"""Run a test in a forked process, so that a hang or a crash is a result."""

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable
from typing import Final, NoReturn

import msgspec

from outrider.check_nodes.records import WorkOutcome
from outrider.system.linux import die_with_parent

#: How long a killed worker may take to release its GPU and ports. One in the driver never does.
EXIT_SECONDS: Final = 2.0
FAILURE_LENGTH_MAX: Final = 200


async def run_in_worker(test: Callable[[], WorkOutcome], timeout_seconds: float) -> WorkOutcome:
    """Return a test's outcome, or how its process failed."""
    reading, writing = os.pipe()
    parent = os.getpid()
    if (pid := os.fork()) == 0:
        _work(test, writing, parent)
    os.close(writing)
    reader = asyncio.StreamReader()
    transport, _ = await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(reading, "rb", buffering=0)
    )
    try:
        line = await asyncio.wait_for(reader.readline(), timeout_seconds)
    except TimeoutError:
        line = None
    finally:
        os.kill(pid, signal.SIGKILL)
        transport.close()
    status = await _reap(pid)
    if line is None:
        return WorkOutcome(failure=f"no result within {timeout_seconds:g} s")
    if not line.endswith(b"\n"):
        cause = signal.strsignal(-status) if status and status < 0 else f"status {status}"
        return WorkOutcome(failure=f"the test's process ended: {cause}")
    return msgspec.json.decode(line, type=WorkOutcome)


async def _reap(pid: int) -> int | None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(EXIT_SECONDS):
            while not (ended := os.waitpid(pid, os.WNOHANG))[0]:
                await asyncio.sleep(0.01)
            return os.waitstatus_to_exitcode(ended[1])
    return None


def _work(test: Callable[[], WorkOutcome], pipe: int, parent: int) -> NoReturn:
    try:
        die_with_parent(parent)
        # Libraries print on both streams, and standard output is for the verdict.
        log = 2 if os.environ.get("NCCL_DEBUG") else os.open(os.devnull, os.O_WRONLY)
        os.dup2(log, 1)
        os.dup2(log, 2)
        try:
            outcome = test()
        except Exception as error:  # torch raises many kinds, and each is this test's result
            text = " ".join(str(error).partition("\nException raised from")[0].split())
            outcome = WorkOutcome(failure=f"{type(error).__name__}: {text}"[:FAILURE_LENGTH_MAX])
        os.write(pipe, msgspec.json.encode(outcome) + b"\n")
        os._exit(0)
    finally:
        os._exit(1)
