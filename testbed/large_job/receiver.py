"""The receiver of a large job's webhooks.

It has a process of its own, as a site's has: in the event loop of the emulated nodes, a webhook
would wait for all the nodes that are busy with the same incident.
"""

import asyncio
import contextlib
import multiprocessing
import os
import time
from collections.abc import AsyncIterator, Callable
from multiprocessing.connection import Connection

from aiohttp import web

from drills.harness.processes import DrillError, until
from drills.harness.site_client import receiving
from outrider.base.system.linux import die_with_parent


@contextlib.asynccontextmanager
async def receiver(port: int, on_webhook: Callable[[float, str], None]) -> AsyncIterator[None]:
    """Receive webhooks on loopback. `on_webhook` gets the monotonic time and body of each."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe(duplex=False)
    process = context.Process(target=_run, args=(os.getpid(), port, theirs), daemon=True)
    loop = asyncio.get_running_loop()
    with contextlib.ExitStack() as stack:
        stack.enter_context(ours)
        stack.enter_context(theirs)
        process.start()
        stack.callback(process.join)
        stack.callback(process.kill)
        await until(lambda: ours.poll() or not process.is_alive(), "no receiver listened", 120.0)
        if not ours.poll():
            raise DrillError(f"webhooks cannot be received on port {port}")
        ours.recv()
        loop.add_reader(ours.fileno(), lambda: on_webhook(*ours.recv()))
        stack.callback(loop.remove_reader, ours.fileno())
        yield


def _run(parent: int, port: int, pipe: Connection) -> None:
    die_with_parent(parent)

    async def receive(request: web.Request) -> web.Response:
        body = await request.text()
        pipe.send((time.monotonic(), body))
        return web.Response()

    async def serve() -> None:
        async with receiving(receive, port=port):
            pipe.send(None)  # it listens
            await asyncio.Event().wait()

    asyncio.run(serve())
