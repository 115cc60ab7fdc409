"""Requests of agents are answered without the HTTP framework, and all others by it."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from collectors.agent.uplink import transport
from collectors.agent.uplink.spool import SpoolEntry
from detectors.ledger.protocol import OrderTo
from detectors.ledger.sqlite import SqliteLedger
from detectors.witness.api import agent_protocol, agents
from detectors.witness.api.server import Access, HttpRoutes, Role, serve
from drills.harness.settings import free_members
from outrider.base.system.clock import SystemClock
from outrider.config.site import Config
from outrider.protocol.credentials import NodeKeys, issue_credential
from outrider.protocol.wire import Order, decode_acknowledgement, decode_orders
from outrider.signals import Signal, encode_batch
from outrider.witness_client import WitnessConnection

KEY = b"k" * 32
TOKEN = issue_credential(KEY, "n1", 1000).token
VIEWER = "v" * 32
XID = encode_batch([Signal(t=1.0, kind="xid", node="n1", id="n1/b/1/1")])


class Site:
    """A server. `by_framework`: the number of answers that the framework has given."""

    def __init__(self, ledger: SqliteLedger) -> None:
        self.member = free_members(1)[0]
        self.received: list[Signal] = []
        self.by_framework = 0
        self.keys = NodeKeys((KEY,))
        self.access = Access({Role.VIEWER: (VIEWER,)}, self.keys)
        self.routes = HttpRoutes(self.access, Config({}, None), ledger, None)
        self.routes.before_answer.append(self._count)
        self.board = agents.OrderBoard(ledger)
        intake, clock = agents.SignalIntake(9), SystemClock()
        routes = agents.add_routes(self.routes, intake, self._take, self.board, clock, 1000)
        self.connections = agent_protocol.AgentConnections(self.routes, routes, 1000)
        self.writers: list[asyncio.StreamWriter] = []

    def _take(self, signal: Signal) -> None:
        assert signal.kind != "kernel", "a bug of our own"
        self.received.append(signal)

    async def _count(self, *_: object) -> None:
        self.by_framework += 1

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.member.http_port)
        self.writers.append(writer)
        return reader, writer


@pytest.fixture
async def site(ledger: SqliteLedger) -> AsyncIterator[Site]:
    made = Site(ledger)
    runner = await serve(
        made.routes.application(1000),
        "127.0.0.1",
        made.member.http_port,
        connections=made.routes.connections,
        front=made.connections.protocol,
    )
    yield made
    for writer in made.writers:
        writer.close()
    made.connections.close()
    await runner.cleanup()


def request(line: str, body: bytes = b"", token: str = TOKEN) -> bytes:
    length = f"Content-Length: {len(body)}\r\n" if body else ""
    more = "Content-Type: application/msgpack\r\nOutrider-Sent: 3.0\r\n" if body else ""
    return (
        f"{line} HTTP/1.1\r\nHost: w1\r\nAccept-Encoding: identity\r\n{length}"
        f"Authorization: Bearer {token}\r\nOutrider-Node: n1\r\nOutrider-Boot: b\r\n{more}\r\n"
    ).encode() + body


def post(body: bytes = XID, token: str = TOKEN) -> bytes:
    return request("POST /v1/signals", body, token)


def poll(node: str = "n1", seconds: float = 0) -> bytes:
    return request(f"GET {transport.orders_path(node, 0, seconds)}")


async def status(reader: asyncio.StreamReader) -> int:
    head = await reader.readuntil(b"\r\n\r\n")
    await reader.readexactly(int(head.partition(b"Content-Length: ")[2].partition(b"\r")[0]))
    return int(head.split()[1])


async def test_the_agents_own_requests_do_not_reach_the_framework(site, ledger) -> None:
    await ledger.put_orders([OrderTo(to="n1", order=Order(number=0, id="p", order="probe"))])
    agent = WitnessConnection(site.member, None, transport.node_headers("n1", "b", TOKEN), 60)
    batch = transport.batch_request([SpoolEntry(1, XID[1:])])
    try:
        code, answer = await asyncio.to_thread(agent.exchange, transport.SIGNALS_PATH, *batch)
        assert (code, decode_acknowledgement(answer)) == (200, "n1/b/1/1")
        _, answer = await asyncio.to_thread(agent.exchange, transport.orders_path("n1", 0, 20.0))
    finally:
        unproven = len(site.routes.connections)
        agent.close()
    assert [order.id for order in decode_orders(answer)] == ["p"]
    assert ([signal.kind for signal in site.received], site.by_framework, unproven) == (
        ["xid"],
        0,
        0,
    )


@pytest.mark.parametrize(
    ("sent", "expected"),
    [
        (post(token="x" * 32), 401),
        (post(token=VIEWER), 403),
        (post(b"x" * 1001), 413),
        (poll("n2"), 403),
        (poll(seconds=61), 400),
        (request("GET /nothing"), 404),
        (post().replace(b"Host:", b"Transfer-Encoding: chunked\r\nHost:"), 400),
        (post().replace(b"Host:", b"Content-Encoding: gzip\r\nHost:"), 415),
    ],
    ids=["stranger", "viewer", "long", "foreign", "wait", "path", "two lengths", "compressed"],
)
async def test_what_no_agent_may_ask_is_refused_also_after_its_requests(site, sent, expected):
    reader, writer = await site.connect()
    writer.write(poll())
    assert await status(reader) == 200
    writer.write(sent)
    assert (await status(reader), site.received) == (expected, [])


async def test_a_credential_is_verified_with_every_request(site) -> None:
    reader, writer = await site.connect()
    writer.write(poll())
    assert await status(reader) == 200
    site.keys.set_revoked({"n1": 1000})
    writer.write(post())
    assert (await status(reader), site.received) == (401, [])


async def test_a_credential_without_its_certificate_is_refused(site) -> None:
    site.access.node_certificates = True
    reader, writer = await site.connect()
    writer.write(post())
    assert (await status(reader), site.received) == (401, [])


async def test_errors_are_answered_and_the_connection_goes_on(site) -> None:
    reader, writer = await site.connect()
    for body, expected in [(b"junk", 400), (encode_batch([Signal(t=1, kind="kernel")]), 500)]:
        writer.write(post(body))
        assert await status(reader) == expected
    writer.write(post())
    assert (await status(reader), site.by_framework, site.routes.refused) == (200, 0, {"format": 1})


@pytest.mark.parametrize(("cut", "by_framework"), [(20, 1), (-len(XID), 0), (-1, 0)])
async def test_a_request_may_arrive_in_parts(site, cut, by_framework) -> None:
    reader, writer = await site.connect()
    writer.write(post()[:cut])
    other, other_writer = await site.connect()
    other_writer.write(poll())
    await status(other)  # the first part has been read by now
    writer.write(post()[cut:])
    assert (await status(reader), len(site.received), site.by_framework) == (200, 1, by_framework)


async def test_requests_that_are_sent_together_are_answered_in_their_order(site) -> None:
    reader, writer = await site.connect()
    writer.write(post(b"junk") + poll() + request("GET /nothing") + post())
    assert [await status(reader) for _ in range(4)] == [400, 200, 404, 200]


async def test_a_poll_ends_with_its_connection(site, monkeypatch) -> None:
    monkeypatch.setattr(site.board, "_end_waits", lambda _: None)  # its time is never over
    _, writer = await site.connect()
    writer.write(poll(seconds=60))
    while not site.board._waiting:
        await asyncio.sleep(0)
    writer.close()
    async with asyncio.timeout(120):
        while site.board._waiting or site.connections.open:
            await asyncio.sleep(0)


async def test_an_idle_connection_is_closed(site, monkeypatch) -> None:
    monkeypatch.setattr(agent_protocol, "IDLE_SECONDS", 0.0)
    monkeypatch.setattr("detectors.witness.api.server.UNPROVEN_SECONDS", 3600.0)
    reader, _ = await site.connect()
    assert await reader.read() == b""
