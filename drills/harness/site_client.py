"""Talk to real witnesses as an operator or as emulated agents, and receive a site's webhooks."""

import contextlib
import json
import socket
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from typing import Any, Self

import aiohttp
from aiohttp import web

from drills.harness.processes import DrillError
from outrider.config.witness import Member
from outrider.protocol.credentials import NodeCredential
from outrider.protocol.wire import (
    HEARTBEAT_VERSION,
    NODE_HEADER,
    SENT_HEADER,
    Heartbeat,
    pack_heartbeat,
)

#: A command waits for the ledger's disk, and is not repeated as a question is.
_COMMAND_TIMEOUT = aiohttp.ClientTimeout(total=60.0)


class SiteClient:
    """A client of all witnesses of a site. Use `async with`, or call `close`.

    Args:
        token: for questions and commands.
        timeout_seconds: of each request but a command.
        trust: for TLS; None: that of the members.
    """

    def __init__(
        self,
        members: Iterable[Member],
        token: str = "",
        timeout_seconds: float = 300.0,
        trust: ssl.SSLContext | None = None,
    ) -> None:
        self.members = {member.name: member for member in members}
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}
        trust = trust or next((member.trust() for member in self.members.values()), None)
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=trust or True),
            timeout=aiohttp.ClientTimeout(total=timeout_seconds),
        )
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections."""
        self._socket.close()
        await self._session.close()

    async def request(
        self, url: str, body: bytes | None = None, headers: Mapping[str, str] | None = None
    ) -> bytes | None:
        """GET a URL, or POST `body` to it. Return the answer if its status is 200."""
        method = "GET" if body is None else "POST"
        with contextlib.suppress(aiohttp.ClientError, TimeoutError):
            async with self._session.request(method, url, data=body, headers=headers) as answer:
                content = await answer.read()
                return content if answer.status == 200 else None
        return None

    # --- as an operator ---

    async def get(self, witness: str, path: str) -> bytes | None:
        """Return a witness's answer to a GET, or None."""
        return await self.request(self.members[witness].url + path, headers=self._headers)

    async def ask(self, witness: str, path: str) -> Any:
        """Return a witness's answer to a GET as JSON, or None."""
        with contextlib.suppress(ValueError):
            return json.loads(await self.get(witness, path) or b"null")
        return None

    async def is_up(self, *witnesses: str) -> bool:
        """Return whether these witnesses answer; all, if none is given."""
        names = witnesses or self.members
        return all([await self.get(name, "/healthz") is not None for name in names])

    async def operate(self, command: str, **body: Any) -> None:
        """Give a command as an operator's program does; try each witness.

        Raises:
            DrillError: no witness accepts it.
        """
        problem = "no witness answers"
        for member in self.members.values():
            url = f"{member.url}/v1/{command}"
            with contextlib.suppress(aiohttp.ClientError, TimeoutError):
                async with self._session.post(
                    url, json=body, headers=self._headers, timeout=_COMMAND_TIMEOUT
                ) as answer:
                    if answer.status == 200:
                        return
                    problem = (await answer.text())[:200]
        raise DrillError(f"{command}: {problem}")

    # --- as an agent ---

    def send_heartbeat(
        self, credential: NodeCredential, boot: str, seq: int, *witnesses: str
    ) -> None:
        """Send a node's heartbeat to these witnesses; to all, if none is given."""
        node, now = credential.node, time.monotonic()
        beat = Heartbeat(HEARTBEAT_VERSION, node, boot, 1, seq, now, 0.0, credential.generation)
        datagram = pack_heartbeat(beat, (credential.heartbeat_key,))
        for member in map(self.members.__getitem__, witnesses or self.members):
            self._socket.sendto(datagram, (member.address, member.heartbeat_port))

    async def send_signals(self, witness: str, batch: bytes, token: str, sender: str = "") -> bool:
        """Send an encoded batch, and return whether it was acknowledged."""
        headers = {"Authorization": f"Bearer {token}", SENT_HEADER: f"{time.monotonic():.6f}"}
        if sender:
            headers[NODE_HEADER] = sender
        url = f"{self.members[witness].url}/v1/signals"
        return await self.request(url, batch, headers) is not None


@contextlib.asynccontextmanager
async def receiving(
    handler: Callable[[web.Request], Awaitable[web.StreamResponse]],
    address: str = "127.0.0.1",
    port: int = 0,
) -> AsyncIterator[str]:
    """Pass every request at an address to `handler`, and yield the server's URL.

    Raises:
        OSError: the port is in use.
    """
    application = web.Application()
    application.router.add_route("*", "/{path:.*}", handler)
    runner = web.AppRunner(application, access_log=None)
    await runner.setup()
    try:
        await web.TCPSite(runner, address, port).start()
        yield f"http://{address}:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()
