"""The launcher's side of the parent of its ranks (`supervisor`)."""

import asyncio
import contextlib
import json
import os
import socket
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from outrider.launcher.rank_start import INTERPRETER
from outrider.launcher.transport import LAST_SECONDS, LINE_BYTES_MAX, LauncherError


class SupervisorLink:
    """Keeps a supervisor running, and exchanges messages with it.

    Args:
        variables: that it has besides the launcher's.
        spawn: runs a task for as long as the launcher lives.
        on_message: called with each report about a rank or a standby.
        on_lost: called when a supervisor has ended with its ranks, and another has replaced it.

    Attributes:
        is_over: a supervisor that ends is not replaced.
    """

    def __init__(
        self,
        variables: Mapping[str, str],
        spawn: Callable[[Awaitable[object]], asyncio.Task[None]],
        on_message: Callable[[object], None],
        on_lost: Callable[[], None],
    ) -> None:
        self._variables = variables
        self._spawn = spawn
        self._on_message = on_message
        self._on_lost = on_lost
        self._process: asyncio.subprocess.Process | None = None
        self._writer: asyncio.StreamWriter | None = None
        self.is_over = False

    async def open(self) -> None:
        """Start the process."""
        here, there = socket.socketpair()
        with there:
            self._process = await asyncio.create_subprocess_exec(
                *(*INTERPRETER, "outrider.launcher.supervisor", str(there.fileno())),
                env={**os.environ, **self._variables},
                pass_fds=[there.fileno()],
                start_new_session=True,
            )
        reader, self._writer = await asyncio.open_unix_connection(sock=here, limit=LINE_BYTES_MAX)
        self._spawn(self._read(reader, self._writer))

    def send(self, **message: Any) -> None:
        """Send a request."""
        if self._writer is not None and not self._writer.is_closing():
            self._writer.write(json.dumps(message).encode() + b"\n")

    async def close(self) -> None:
        """End the process, and with it all ranks and standbys."""
        self.is_over = True
        if self._writer is None or self._process is None:
            return
        self._writer.close()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._process.wait(), LAST_SECONDS)
        with contextlib.suppress(ProcessLookupError, TimeoutError):
            self._process.kill()
            await asyncio.wait_for(self._process.wait(), LAST_SECONDS)

    async def _read(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        was_ready = False
        with contextlib.suppress(ConnectionError):  # it has left input unread
            while line := await reader.readline():
                was_ready = True
                self._on_message(json.loads(line))
        writer.close()
        if self.is_over:
            return
        if not was_ready:
            raise LauncherError("the process that starts ranks ends at its own start")
        await self.open()
        self._on_lost()
