"""A fast path for the agents' two requests that avoids the overhead of the HTTP framework.

This is not an HTTP parser. It recognizes a request head only in the exact form in which an agent
writes it, and only with a valid credential. At the first request that is anything else, the
connection passes to the framework permanently, with all its bytes. So malformed requests,
unknown clients, proxies and agents that write another form get the framework's answers.
"""

import asyncio
import re
import socket
from collections.abc import Callable
from http import HTTPStatus
from typing import Final

import msgspec
import structlog

from detectors.ledger.protocol import LedgerError
from detectors.witness.api.agents import ACKNOWLEDGEMENT_HEADERS, WAIT_MAX, AgentRoutes, SignalBatch
from detectors.witness.api.server import INTERNAL_ERROR, Caller, HttpRoutes, Refusal
from outrider.protocol.wire import BOOT_HEADER, NODE_HEADER, SENT_HEADER

log = structlog.get_logger()

#: A connection is closed after one to two times this without a request, seconds.
IDLE_SECONDS: Final = 3600.0

_START: Final = r" HTTP/1\.1\r\nHost: [!-~]{1,300}\r\nAccept-Encoding: identity\r\n"
_SENDER: Final = (
    r"Authorization: (?P<authorization>Bearer [!-~]{1,1024})\r\n"
    rf"{NODE_HEADER}: (?P<node>[!-~]{{1,256}})\r\n"
    rf"{BOOT_HEADER}: (?P<boot>[!-~]{{1,256}})\r\n"
)
_SIGNALS: Final = re.compile(
    (
        rf"POST /v1/signals{_START}Content-Length: (?P<length>\d{{1,9}})\r\n{_SENDER}"
        rf"Content-Type: application/msgpack\r\n{SENT_HEADER}: (?P<sent>[\d.]{{1,32}})\r\n\r\n"
    ).encode()
)
_ORDERS: Final = re.compile(
    (
        r"GET /v1/orders\?node=(?P<asked>[\w.-]{1,256})&after=(?P<after>\d{1,15})"
        r"&wait=(?P<wait>\d\d?(?:\.\d{1,9})?)(?:&format=[1-9])?"
        rf"{_START}{_SENDER}\r\n"
    ).encode()
)


def _head(status: int, headers: dict[str, str]) -> bytes:
    """Return the head of an answer up to the length of its body."""
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\n{lines}Content-Length: ".encode()


_JSON: Final = {"Content-Type": "application/json"}
_ACKNOWLEDGEMENT_HEAD: Final = _head(200, ACKNOWLEDGEMENT_HEADERS)
_ORDERS_HEAD: Final = _head(200, _JSON)


class AgentConnections:
    """The connections that the framework has not got yet. `bytes_max`: longest body."""

    def __init__(self, http_routes: HttpRoutes, routes: AgentRoutes, bytes_max: int) -> None:
        self.http_routes = http_routes
        self.routes = routes
        self.bytes_max = bytes_max
        self.open: set[asyncio.Transport] = set()
        #: Those without a request since the last check. A timer for each would slow all timers.
        self.idle: set[asyncio.Transport] = set()
        self._next_check: asyncio.TimerHandle | None = None

    def protocol(self, framework: Callable[[], asyncio.Protocol]) -> asyncio.Protocol:
        """Return the protocol of a new connection. `framework` makes that of other requests."""
        if self._next_check is None:
            self._close_idle()
        return _AgentProtocol(self, framework)

    def _close_idle(self) -> None:
        for transport in self.idle & self.open:
            transport.abort()
        self.idle = set(self.open)
        self._next_check = asyncio.get_running_loop().call_later(IDLE_SECONDS, self._close_idle)

    def close(self) -> None:
        """Close all of them."""
        if self._next_check is not None:
            self._next_check.cancel()
        for transport in list(self.open):
            transport.close()


class _AgentProtocol(asyncio.Protocol):
    """One connection, with one request at a time."""

    def __init__(self, shared: AgentConnections, framework: Callable[[], asyncio.Protocol]) -> None:
        self._shared = shared
        self._make_framework = framework
        self._framework: asyncio.Protocol | None = None
        self._received = bytearray()
        #: Bytes of the request whose body is arriving.
        self._awaited_bytes = 0
        self._is_answering = False
        self._poll: asyncio.Task[None] | None = None
        #: The last header that proved an agent, the revocations at that time, and the agent.
        self._proven: tuple[bytes, int, Caller] | None = None
        self._is_full = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._shared.open.add(transport)
        if (own := transport.get_extra_info("socket")) is not None:
            own.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

    def data_received(self, data: bytes) -> None:
        if self._framework is not None:
            self._framework.data_received(data)
            return
        self._received += data
        if self._is_answering:  # no agent asks before it has its answer
            self._transport.pause_reading()
        elif len(self._received) >= self._awaited_bytes:
            self._next_request()

    def eof_received(self) -> bool | None:
        return None if self._framework is None else self._framework.eof_received()

    def pause_writing(self) -> None:
        self._is_full = True
        if self._framework is not None:
            self._framework.pause_writing()

    def resume_writing(self) -> None:
        self._is_full = False
        if self._framework is not None:
            self._framework.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        self._shared.open.discard(self._transport)
        if self._framework is not None:
            self._framework.connection_lost(error)
        elif self._poll is not None:
            self._poll.cancel()

    def _next_request(self) -> None:
        self._shared.idle.discard(self._transport)
        self._awaited_bytes = 0
        # A peer that does not read its answers must be slowed down, which the framework does.
        if self._is_full or not (self._begin_signals() or self._begin_orders()):
            self._hand_over()

    def _begin_signals(self) -> bool:
        """Answer a batch once it is whole. Return False if the request is another one."""
        head = _SIGNALS.match(self._received)
        if head is None or (length := int(head["length"])) > self._shared.bytes_max:
            return False
        if (caller := self._agent(head["authorization"])) is None:
            return False
        if len(self._received) < (end := head.end() + length):
            self._awaited_bytes = end
            return True
        body = bytes(self._received[head.end() : end])
        node, boot, sent = head["node"].decode(), head["boot"].decode(), head["sent"].decode()
        self._begin(end)
        self._shared.routes.submit(
            SignalBatch(body, caller.node, node, boot, sent), self._acknowledge
        )
        return True

    def _begin_orders(self) -> bool:
        """Answer a poll. Return False if the request is another one."""
        head = _ORDERS.match(self._received)
        if head is None or (wait := float(head["wait"])) > WAIT_MAX:
            return False
        caller = self._agent(head["authorization"])
        node = head["asked"].decode()
        if caller is None or caller.node not in (None, node):
            return False
        after = int(head["after"])
        self._begin(head.end())
        self._poll = asyncio.create_task(self._answer_poll(node, after, wait))
        return True

    def _agent(self, authorization: bytes) -> Caller | None:
        """Return the agent that a header proves; it is verified again after each revocation."""
        routes, proven = self._shared.http_routes, self._proven
        if proven is not None and proven[0] == authorization and proven[1] == routes.revocations:
            return proven[2]
        if (caller := routes.agent(authorization.decode(), self._transport)) is not None:
            self._proven = (authorization, routes.revocations, caller)
        return caller

    def _begin(self, size_bytes: int) -> None:
        del self._received[:size_bytes]
        self._is_answering = True

    def _acknowledge(self, reply: bytes | Exception) -> None:
        if isinstance(reply, Exception):
            self._refuse("/v1/signals", reply)
        else:
            self._answer(_ACKNOWLEDGEMENT_HEAD, reply)

    async def _answer_poll(self, node: str, after: int, wait: float) -> None:
        try:
            body = await self._shared.routes.board.poll(node, after, wait)
        except Exception as error:
            self._refuse("/v1/orders", error)
        else:
            self._answer(_ORDERS_HEAD, body)

    def _refuse(self, path: str, error: Exception) -> None:
        if isinstance(error, Refusal | LedgerError):
            refusal = self._shared.http_routes.count_refusal(error)
            head, text = _head(refusal.status, _JSON | (refusal.headers or {})), str(refusal)
        else:  # a bug: its details are for the log, not for the caller
            log.error("http_error", path=path, exc_info=error)
            head, text = _head(500, _JSON), INTERNAL_ERROR
        self._answer(head, msgspec.json.encode({"error": text}))

    def _answer(self, head: bytes, body: bytes) -> None:
        if self._transport.is_closing():
            return
        self._transport.write(b"%s%d\r\n\r\n%s" % (head, len(body), body))
        if self._received:  # in a turn of its own, however many requests were sent together
            asyncio.get_running_loop().call_soon(self._continue_reading)
        else:
            self._is_answering = False

    def _continue_reading(self) -> None:
        self._is_answering = False
        if not self._transport.is_closing():
            self._transport.resume_reading()
            self._next_request()

    def _hand_over(self) -> None:
        self._shared.open.discard(self._transport)
        self._framework = self._make_framework()
        self._framework.connection_made(self._transport)
        if self._is_full:
            self._framework.pause_writing()
        received, self._received = bytes(self._received), bytearray()
        self._framework.data_received(received)
