"""A node's side of a check: join the coordinator, and do the work that it sends."""

import asyncio
import contextlib
import socket
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

import msgspec

from outrider.cli.check_nodes import workloads
from outrider.cli.check_nodes.idle import require_idle_gpus
from outrider.cli.check_nodes.messages import (
    CHECK_FORMAT,
    GRACE_SECONDS,
    LINK_ERRORS,
    RAILS_MAX,
    CheckEnd,
    CheckJoin,
    Task,
    TaskDone,
    send,
)
from outrider.cli.check_nodes.records import Describe, Multiply, Work, WorkOutcome
from outrider.cli.check_nodes.settings import CheckSettings
from outrider.cli.check_nodes.workers import run_in_worker
from outrider.launcher.channel import AuthenticatedChannel
from outrider.launcher.handshake import AuthenticationError
from outrider.launcher.job_secrets import JobSecrets

RETRY_SECONDS: Final = 0.25
_DECODER: Final = msgspec.json.Decoder(Task | CheckEnd)


class CoordinatorLostError(Exception):
    """The coordinator cannot be reached, or has stopped answering."""


async def take_part(
    endpoint: tuple[str, int], settings: CheckSettings, secrets: JobSecrets | None
) -> CheckEnd:
    """Work for a coordinator until it ends the check.

    Raises:
        CoordinatorLostError: see there.
        OutriderError: the GPUs must be idle, and are not.
    """
    channel = await _connect(endpoint, settings.join_seconds, secrets)
    try:
        with _reserved_ports() as ports:
            send(channel, CheckJoin(settings.node, ports, CHECK_FORMAT))
            wait_seconds = settings.join_seconds
            while True:
                line = await asyncio.wait_for(channel.receive(), wait_seconds + 2 * GRACE_SECONDS)
                message: Task | CheckEnd = _DECODER.decode(line)
                if isinstance(message, CheckEnd):
                    return message
                if message.format != CHECK_FORMAT:
                    return CheckEnd(2, "the check's coordinator runs another release")
                wait_seconds = message.timeout_seconds
                tests = [_test(*piece, settings, wait_seconds) for piece in message.work]
                if tests and settings.needs_idle_gpus:
                    await require_idle_gpus()
                if tests:
                    began = time.monotonic()
                    running = (run_in_worker(test, wait_seconds, began) for test in tests)
                    send(channel, TaskDone(tuple(await asyncio.gather(*running))))
    except LINK_ERRORS:
        raise CoordinatorLostError("it stopped answering") from None
    finally:
        channel.close()


async def _connect(
    endpoint: tuple[str, int], seconds: float, secrets: JobSecrets | None
) -> AuthenticatedChannel:
    problem = f"no answer within {seconds:g} s"
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while True:
                with contextlib.suppress(OSError), contextlib.ExitStack() as cleanup:
                    channel = AuthenticatedChannel(
                        *await asyncio.open_connection(*endpoint), secrets
                    )
                    cleanup.callback(channel.close)
                    try:
                        await channel.authenticate()
                    except AuthenticationError as error:
                        problem = f"{error}; give all nodes the same --secret-file"
                    else:
                        cleanup.pop_all()
                        return channel
                await asyncio.sleep(RETRY_SECONDS)
    raise CoordinatorLostError(problem)


@contextlib.contextmanager
def _reserved_ports() -> Iterator[tuple[int, ...]]:
    """Keep ports from other connections. A worker can still listen on one, as this does not."""
    with contextlib.ExitStack() as stack:
        holders = [stack.enter_context(socket.socket()) for _ in range(RAILS_MAX)]
        for holder in holders:
            holder.bind(("", 0))
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        yield tuple(holder.getsockname()[1] for holder in holders)


def _test(
    work: Work, meeting: tuple[str, int] | None, settings: CheckSettings, timeout_seconds: float
) -> Callable[[], WorkOutcome]:
    if isinstance(work, Describe):
        criteria = settings.criteria
        return partial(workloads.describe, settings.on_cpu, criteria.gpus or 1, criteria.nics)
    if isinstance(work, Multiply):
        return partial(workloads.multiply, work.gpu, settings.on_cpu)
    assert meeting is not None
    return partial(workloads.reduce, work, meeting, settings.on_cpu, timeout_seconds)
