"""The launcher's side of its warm processes (`fork_server`).

A process that imports cannot report or kill a rank. So the imports of a running attempt are
repeated by a second process, which replaces the first when the next attempt starts.
"""

import asyncio
import contextlib
import json
import os
import socket
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from outrider.launcher.coordinator_link import LAST_SECONDS, LINE_BYTES_MAX, LauncherError
from outrider.launcher.fork_server import Preparation, command_line
from outrider.launcher.imports.record import ImportRecord
from outrider.launcher.launch_plan import LaunchOptions
from outrider.launcher.rank_process import write_settings


@dataclass(eq=False, slots=True)
class _Server:
    """One process. It reads the requests that wait in its socket when its modules are loaded."""

    preparation: Preparation
    writer: asyncio.StreamWriter
    process: asyncio.subprocess.Process


class WarmProcesses:
    """Starts and signals ranks through the warm process, and prepares its successor.

    Args:
        variables: that it has besides the launcher's.
        say: shows one line to the operator.
        spawn: runs a task for as long as the launcher lives.
        on_message: called with each report about a rank.
        on_lost: called when a process has ended with its ranks, and another has replaced it.

    Attributes:
        imports: what the newest one is prepared from; None: from no record.
        is_quiet: the notes of a process that repeats imports are left to another node's log.
        is_over: a process that ends is not replaced.
    """

    def __init__(
        self,
        options: LaunchOptions,
        variables: Mapping[str, str],
        say: Callable[[str], None],
        spawn: Callable[[Awaitable[object]], "asyncio.Task[None]"],
        on_message: Callable[[object], None],
        on_lost: Callable[[], None],
    ) -> None:
        self._variables = variables
        self._log = say
        self._spawn = spawn
        self._on_message = on_message
        self._on_lost = on_lost
        is_script = options.kind == "script"
        script = os.path.realpath(options.arguments[0])
        self._plain = Preparation(
            kind=options.kind,
            arguments=options.arguments,
            folder=os.path.dirname(script) if is_script else os.getcwd(),
            modules=list(options.preload or ()),
        )
        self._current: _Server | None = None
        self._next: _Server | None = None
        self._preparing = asyncio.Lock()
        self.imports: ImportRecord | None = None
        self.is_quiet = False
        self.is_over = False

    async def open(self) -> None:
        """Start the first process. It loads the modules of `--preload` while nodes join."""
        self._current = await self._start(self._plain)

    async def prepare(self, imports: ImportRecord) -> None:
        """Have a new process repeat a rank's imports, for the next attempt."""
        if self.imports is not None and imports.is_same_work(self.imports):
            return
        self.imports = imports
        async with self._preparing:
            try:
                server = await self._start(replace(self._plain, record=imports.encode().decode()))
            except OSError as error:
                self._log(f"warning: the next start will import again: {error}")
                return
            if self._next is not None:
                _discard(self._next)
            self._next = server

    def begin_attempt(self) -> None:
        """Let the newest process start the following ranks. All earlier ranks have ended."""
        if self._next is not None:
            if self._current is not None:
                self._current.writer.close()
            self._current = self._next
            self._next = None

    def send(self, **message: Any) -> None:
        """Send a request to the process that has the ranks."""
        if self._current is not None and not self._current.writer.is_closing():
            self._current.writer.write(json.dumps(message).encode() + b"\n")

    async def close(self) -> None:
        """End all processes."""
        self.is_over = True
        if self._next is not None:
            _discard(self._next)
        for server in filter(None, (self._current, self._next)):
            server.writer.close()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(server.process.wait(), LAST_SECONDS)
            with contextlib.suppress(ProcessLookupError, TimeoutError):
                server.process.kill()  # it still loads, or unloads, its modules
                await asyncio.wait_for(server.process.wait(), LAST_SECONDS)

    async def _start(self, preparation: Preparation) -> _Server:
        here, there = socket.socketpair()
        with there, write_settings(preparation) as settings:
            process = await asyncio.create_subprocess_exec(
                *command_line(there.fileno(), settings.fileno()),
                env={**os.environ, **self._variables},
                pass_fds=[there.fileno(), settings.fileno()],
                start_new_session=True,
            )
        reader, writer = await asyncio.open_unix_connection(sock=here, limit=LINE_BYTES_MAX)
        server = _Server(preparation, writer, process)
        self._spawn(self._read(server, reader))
        return server

    async def _read(self, server: _Server, reader: asyncio.StreamReader) -> None:
        was_ready = False
        while line := await _next_line(reader):
            was_ready = True
            match json.loads(line):
                case {"ready": {"notes": list(notes)}}:
                    for note in () if self.is_quiet and server.preparation.record else notes:
                        self._log(note)
                case message if server is self._current:
                    self._on_message(message)
                case _:
                    pass
        server.writer.close()
        if self.is_over:
            return
        if server is self._next:
            self._next = None
            self._log("warning: the next start will import again: its warm process has ended")
        elif server is self._current:
            await self._replace_current(server.preparation, was_ready=was_ready)

    async def _replace_current(self, preparation: Preparation, *, was_ready: bool) -> None:
        """Start a process again that was killed, and its ranks with it."""
        if not was_ready:
            if not (preparation.modules or preparation.record):
                raise LauncherError("the process that starts ranks ends at its own start")
            names = ", ".join(preparation.modules) or "the script's imports"
            self._log(f"warning: {names}: cannot be preloaded")
            preparation = self._plain = replace(self._plain, modules=[])
        self._log("the process that starts ranks has ended; starting it again")
        self._current = await self._start(preparation)
        self._on_lost()


def _discard(server: _Server) -> None:
    """End a process that has no ranks."""
    server.writer.close()
    with contextlib.suppress(ProcessLookupError):
        server.process.kill()


async def _next_line(reader: asyncio.StreamReader) -> bytes:
    """Return the next line; nothing at the end, also if the writer left input unread."""
    try:
        return await reader.readline()
    except ConnectionError:
        return b""
