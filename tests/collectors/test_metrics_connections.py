"""Clients without a token cannot keep a scrape from the agent's metrics page."""

import contextlib
import gzip
import socket
import threading
from collections.abc import Iterator

import pytest
from support.time_limits import NEVER_SECONDS

from collectors.agent.base.loop import EventLoop
from collectors.agent.base.metrics import MetricsExposition
from collectors.agent.base.metrics_server import SCRAPES_MAX, MetricsServer
from outrider.base.system.clock import ManualClock

REQUEST = b"GET /metrics HTTP/1.0\r\nAuthorization: Bearer token\r\n\r\n"


class Served:
    """A page in a loop of its own, whose time stands still."""

    def __init__(self, resources: contextlib.ExitStack) -> None:
        self._resources = resources
        self.clock = ManualClock(0.0)
        self.loop = EventLoop(print, self.clock)
        self._server = MetricsServer(MetricsExposition(0.0), "127.0.0.1", 0, ("token",))
        self._server.start(self.loop)
        thread = threading.Thread(target=self.loop.run)
        thread.start()
        resources.callback(self.loop.close)
        resources.callback(self._server.close, self.loop)
        resources.callback(thread.join)
        resources.callback(self.loop.post, self.loop.stop)

    def connect(self, source: str = "127.0.0.1") -> socket.socket:
        client = socket.create_connection(("127.0.0.1", self._server.port), 120, (source, 0))
        return self._resources.enter_context(client)


@pytest.fixture
def served(monkeypatch) -> Iterator[Served]:
    monkeypatch.setattr("collectors.agent.base.metrics_server.REQUEST_SECONDS", NEVER_SECONDS)
    with contextlib.ExitStack() as resources:
        yield Served(resources)


def scrape(client: socket.socket) -> bytes:
    client.sendall(REQUEST)
    return client.recv(12)


def test_idle_connections_give_way_to_a_scrape(served: Served) -> None:
    for _ in range(SCRAPES_MAX):
        served.connect()
    assert scrape(served.connect()) == b"HTTP/1.0 200"


def test_one_address_displaces_only_its_own_connections(served: Served) -> None:
    slow = served.connect()
    for _ in range(2 * SCRAPES_MAX):
        served.connect("127.0.0.2")
    assert scrape(served.connect("127.0.0.2")) == b"HTTP/1.0 200"
    assert scrape(slow) == b"HTTP/1.0 200"


def test_a_request_that_trickles_in_is_cut_off(served: Served) -> None:
    slow = served.connect()
    assert scrape(served.connect()) == b"HTTP/1.0 200"  # so the first was accepted
    served.loop.post(lambda: served.clock.advance(NEVER_SECONDS))
    slow.settimeout(0.1)
    answer = None
    with contextlib.suppress(ConnectionError):  # a reset may come before the end of the stream
        while answer is None:
            slow.sendall(b"G")
            with contextlib.suppress(TimeoutError):
                answer = slow.recv(1)
    assert not answer


@pytest.mark.parametrize(
    ("accepted", "is_compressed"),
    [("gzip", True), ("br, GZIP;q=0.5", True), ("*", True), ("*, gzip;q=0", False), ("br", False)],
)
def test_the_page_is_compressed_on_request(served: Served, accepted, is_compressed) -> None:
    client = served.connect()
    client.sendall(REQUEST[:-2] + f"Accept-Encoding: {accepted}\r\n\r\n".encode())
    with client.makefile("rb") as answer:
        head, _, body = answer.read().partition(b"\r\n\r\n")
    assert (b"Content-Encoding: gzip" in head) == bool(body) == is_compressed
    assert gzip.decompress(body) == b""
