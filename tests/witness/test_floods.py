"""What clients without a credential send does not keep others out."""

import asyncio
import contextlib
import ssl
import zlib
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from aiohttp import http_parser, web
from tls_files import authority, signed

from detectors.ledger.sqlite import SqliteLedger
from detectors.ledger.views import SiteStatus
from detectors.witness.api import server
from detectors.witness.api.server import Access, HttpRoutes, Role, answer, serve
from drills.harness.ports import free_port
from outrider.base.system.tls import server_context, verifying_context
from outrider.config.site import Config

TOKEN = "a" * 32


async def close(writer: asyncio.StreamWriter) -> None:
    writer.close()
    with contextlib.suppress(ConnectionError):
        await writer.wait_closed()


class Listener:
    def __init__(self, pages: HttpRoutes, port: int, tls: ssl.SSLContext | None) -> None:
        self.tls = tls
        self.pages = pages
        self.port = port

    async def connect(self, *lines: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port, ssl=self.tls)
        writer.write("".join(f"{line}\r\n" for line in lines).encode())
        return reader, writer

    async def ask(self, token: str = TOKEN, *headers: str, body: bytes = b"") -> int:
        reader, writer = await self.connect(
            "POST /v1/x HTTP/1.1",
            "Host: x",
            f"Authorization: Bearer {token}",
            f"Content-Length: {len(body)}",
            *headers,
            "",
        )
        writer.write(body)
        line = await reader.readline()
        await close(writer)
        return int(line.split()[1])


@pytest.fixture(params=["http", "https"])
async def listener(
    ledger: SqliteLedger, request: pytest.FixtureRequest, tmp_path: Path
) -> AsyncIterator[Listener]:
    async def status() -> SiteStatus:
        return SiteStatus()

    async def read(request: web.Request) -> web.Response:
        return answer({"bytes": len(await request.read())})

    pages = HttpRoutes(Access({Role.AGENT: (TOKEN,)}), Config({}, None), ledger, status)
    pages.add("POST", "/v1/x", read, Role.AGENT)
    tls = client = None
    if request.param == "https":
        ca = authority(tmp_path, "ca")
        cert, key = signed(tmp_path, ca)
        tls = server_context(str(cert), str(key))
        client = verifying_context(str(ca))
    port = free_port()
    runner = await serve(pages.application(1 << 20), "127.0.0.1", port, tls, pages.connections)
    yield Listener(pages, port, client)
    await runner.cleanup()


async def test_idle_connections_give_way_to_new_ones(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "UNPROVEN_PER_ADDRESS", 5)
    idle = [await listener.connect("POST /v1/x HTTP/1.1") for _ in range(20)]
    assert await listener.ask() == 200
    assert len(listener.pages.connections) <= 5
    assert await idle[0][0].read() == b"", "the oldest was closed"
    for _, writer in idle:
        await close(writer)


async def test_connections_count_before_their_first_byte(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "UNPROVEN_PER_ADDRESS", 5)
    idle = [await asyncio.open_connection("127.0.0.1", listener.port) for _ in range(20)]
    assert await listener.ask() == 200
    assert listener.pages.connections.dropped >= 15
    assert await idle[0][0].read() == b"", "the oldest was closed"
    for _, writer in idle:
        await close(writer)


@pytest.mark.parametrize("listener", ["http"], indirect=True)
async def test_a_request_that_never_ends_is_closed(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "UNPROVEN_SECONDS", 0.05)
    reader, writer = await listener.connect("POST /v1/x HTTP/1.1", "Host: x", "X-Slow: ")
    with contextlib.suppress(ConnectionError):
        assert await reader.read() == b""
    assert listener.pages.connections.dropped == 1
    await close(writer)


@pytest.mark.parametrize("listener", ["http"], indirect=True)
async def test_a_proven_connection_stays(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "UNPROVEN_SECONDS", 600.0)
    lines = ("POST /v1/x HTTP/1.1", "Host: x", f"Authorization: Bearer {TOKEN}", "")
    reader, writer = await listener.connect(*lines)
    await reader.readuntil(b"\r\n\r\n")
    loop = asyncio.get_running_loop()
    now = loop.time
    monkeypatch.setattr(loop, "time", lambda: now() + 601.0)
    await asyncio.sleep(0.001)  # timers that are due run first
    assert len(listener.pages.connections) == listener.pages.connections.dropped == 0
    await close(writer)


@pytest.mark.parametrize("listener", ["http"], indirect=True)
async def test_compressed_bodies_are_never_unpacked(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    unpacking = Mock()
    monkeypatch.setattr(http_parser.DeflateBuffer, "feed_data", unpacking)
    bomb = zlib.compress(bytes(1 << 20))
    assert await listener.ask("wrong", "Content-Encoding: deflate", body=bomb) == 401
    assert await listener.ask(TOKEN, "Content-Encoding: deflate", body=bomb) == 415
    unpacking.assert_not_called()


async def test_a_malformed_request_writes_neither_its_token_nor_a_traceback_to_the_log(
    listener: Listener, caplog: pytest.LogCaptureFixture
) -> None:
    assert await listener.ask(f"{TOKEN}\0") == 400
    assert not caplog.text
