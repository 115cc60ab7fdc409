"""The connections of an emulated node. One event loop serves those of thousands, without threads.

Each does what the agent's thread or the launcher's link does: the same requests, time-outs, waits
and new connections.
"""

import asyncio
import contextlib
import ssl
import time
from collections import Counter
from collections.abc import Callable
from functools import cache
from typing import Final

from collectors.agent.uplink import transport
from collectors.agent.uplink.spool import Spool
from collectors.agent.uplink.transport import Headers
from outrider.config.witness import Member
from outrider.launcher.handshake import ClientHandshake, Session
from outrider.launcher.messages import FromLauncher, ToLauncher, decode_to_launcher, encode
from outrider.protocol.wire import Order, decode_orders

#: All connections read into this: asyncio would allocate 256 kB for each read.
_BUFFER: Final = memoryview(bytearray(1 << 16))


@cache
def _handshakes(_loop: asyncio.AbstractEventLoop) -> asyncio.Semaphore:
    """Return the limit of handshakes: this one process would finish none of thousands in time."""
    return asyncio.Semaphore(64)


class Connection(asyncio.BufferedProtocol):
    """A TCP connection from a node's own address, which is opened again when it ends.

    Args:
        counts: gets what was sent and received, by `name`.

    Attributes:
        is_cut: nothing is sent or read any more, and nothing is closed: the node has no power.
    """

    def __init__(
        self, source: str, target: tuple[str, int], name: str, counts: Counter[str]
    ) -> None:
        self.is_cut = False
        self._tls: ssl.SSLContext | None = None
        self._source = source
        self._target = target
        self._name = name
        self._counts = counts
        self._transport: asyncio.Transport | None = None
        self._received = b""
        self._delay = transport.RETRY_SECONDS[0]
        self._opening: asyncio.Task[None] | None = None

    @property
    def is_open(self) -> bool:
        """Whether it is connected."""
        return self._transport is not None

    def open(self, after_seconds: float = 0.0) -> None:
        """Connect in the background."""
        if not self.is_cut:
            self._opening = asyncio.create_task(self._open(after_seconds))

    async def _open(self, after_seconds: float) -> None:
        await asyncio.sleep(after_seconds)
        try:
            loop = asyncio.get_running_loop()
            async with _handshakes(loop) if self._tls else contextlib.nullcontext():
                await loop.create_connection(
                    lambda: self, *self._target, local_addr=(self._source, 0), ssl=self._tls
                )
        except OSError as error:
            self.connection_lost(error)

    def close(self) -> None:
        """Disconnect for good."""
        self.is_cut = True
        if self._opening is not None:
            self._opening.cancel()
        if self._transport is not None:
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._received = b""
        self._begin()

    def connection_lost(self, _error: Exception | None) -> None:
        self._counts["connections lost"] += self.is_open and not self.is_cut
        self._transport = None
        self.open(self._delay)
        self._delay = min(2 * self._delay, transport.RETRY_SECONDS[1])

    def get_buffer(self, _size_hint: int) -> memoryview:
        return _BUFFER

    def buffer_updated(self, size_bytes: int) -> None:
        self._counts[f"bytes from {self._name}"] += size_bytes
        if not self.is_cut:
            self._received += _BUFFER[:size_bytes]
            self._read()

    def _write(self, message: bytes) -> None:
        if self._transport is not None and not self.is_cut:
            self._counts[f"bytes to {self._name}"] += len(message)
            self._counts[f"messages to {self._name}"] += 1
            self._transport.write(message)

    def _begin(self) -> None:
        raise NotImplementedError

    def _read(self) -> None:
        raise NotImplementedError


_trust = cache(Member.trust)


def _lines(headers: Headers) -> str:
    return "".join([f"{name}: {value}\r\n" for name, value in headers.items()])


class _WitnessConnection(Connection):
    """HTTP with one request at a time."""

    def __init__(self, source: str, member: Member, headers: Headers, counts: Counter[str]) -> None:
        super().__init__(source, (member.address, member.http_port), member.name, counts)
        self._tls = _trust(member)
        host = f"{member.address}:{member.http_port}"
        self._first_lines = _lines({"Host": host, "Accept-Encoding": "identity"})
        self._node_lines = _lines(headers)
        #: When the answer is given up, monotonic seconds; None: none is awaited.
        self._due: float | None = None

    def check_time(self, now: float) -> None:
        """Give up the connection if an answer is overdue."""
        if self._transport is not None and self._due and now > self._due and not self.is_cut:
            self._counts["time-outs"] += 1
            self._transport.abort()

    def _request(self, path: str, seconds: float, headers: Headers, body: bytes = b"") -> None:
        """Send what `http.client` would. On loopback, the witness's machine always answers."""
        self._due = time.monotonic() + seconds + transport.BUSY_SECONDS
        length = f"Content-Length: {len(body)}\r\n" if body else ""
        lines = f"{self._first_lines}{length}{self._node_lines}{_lines(headers)}"
        head = f"{'POST' if body else 'GET'} {path} HTTP/1.1\r\n{lines}\r\n"
        self._write(head.encode("latin-1") + body)

    def _read(self) -> None:
        head, end, body = self._received.partition(b"\r\n\r\n")
        if not end or len(body) < int(head.partition(b"Content-Length: ")[2].partition(b"\r")[0]):
            return
        self._received = b""
        self._due = None
        if head.startswith(b"HTTP/1.1 200"):
            self._delay = transport.RETRY_SECONDS[0]
            self._on_answer(head, body)
        elif self._transport is not None:
            self._counts["refusals"] += 1
            self._transport.abort()

    def _on_answer(self, head: bytes, body: bytes) -> None:
        raise NotImplementedError


class SignalConnection(_WitnessConnection):
    """Sends a spool's signals to one witness."""

    def __init__(
        self, source: str, member: Member, headers: Headers, counts: Counter[str], spool: Spool
    ) -> None:
        super().__init__(source, member, headers, counts)
        self._spool = spool
        self._last = 0
        self._awaited = 0

    def send(self) -> None:
        """Send what waits, unless an answer is awaited."""
        if self._due is not None or self._transport is None:
            return
        if self._spool.position(self._name) >= self._spool.newest:
            return
        entries = self._spool.next_batch(
            self._name,
            count_max=transport.BATCH_SIGNALS_MAX,
            bytes_max=transport.BATCH_BYTES_MAX,
            wait_seconds=0.0,
        )
        if entries:
            self._last = entries[-1].number
            self._counts[f"signals to {self._name}"] += len(entries)
            self._request(
                transport.SIGNALS_PATH, transport.REPLY_SECONDS, *transport.batch_request(entries)
            )

    def mark(self) -> None:
        """Note the newest signal until now, for `has_delivered`."""
        self._awaited = self._spool.newest

    @property
    def has_delivered(self) -> bool:
        """Whether the signals up to the last `mark` are acknowledged, or never will be."""
        return self.is_cut or self._spool.position(self._name) >= self._awaited

    def _begin(self) -> None:
        self._due = None
        self.send()

    def _on_answer(self, head: bytes, body: bytes) -> None:
        self._spool.acknowledge(self._name, self._last)
        self.send()


class OrderConnection(_WitnessConnection):
    """Polls one witness for a node's orders."""

    def __init__(
        self,
        source: str,
        member: Member,
        headers: Headers,
        counts: Counter[str],
        poll: tuple[str, float],
        on_order: Callable[[Order], None],
    ) -> None:
        """`poll`: the node, and how long the witness may hold its request, seconds."""
        super().__init__(source, member, headers, counts)
        self._node, self._wait_seconds = poll
        self._on_order = on_order
        self._after = 0

    def _begin(self) -> None:
        path = transport.orders_path(self._node, self._after, self._wait_seconds)
        self._request(path, self._wait_seconds + transport.REPLY_SECONDS, {})

    def _on_answer(self, head: bytes, body: bytes) -> None:
        self._counts[f"order bytes from {self._name}"] += len(body)
        for order in decode_orders(body):
            self._after = max(self._after, order.number)
            self._on_order(order)
        self._begin()


class CoordinatorConnection(Connection):
    """A launcher's connection to the coordinator. `credentials`: the job's name and secret."""

    def __init__(
        self,
        source: str,
        target: tuple[str, int],
        credentials: tuple[str, bytes],
        counts: Counter[str],
        introduce: Callable[[], None],
        on_message: Callable[[ToLauncher], None],
    ) -> None:
        super().__init__(source, target, "coordinator", counts)
        self._job, self._secret = credentials
        self._introduce = introduce
        self._on_message = on_message
        self._session: Session | None = None

    def send(self, message: FromLauncher) -> None:
        """Send a message, unless the handshake is still under way."""
        if self._session is not None:
            self._write(self._session.sign(encode(message)))

    def _begin(self) -> None:
        self._session = None
        self._handshake = ClientHandshake(self._job, [self._secret])
        self._write(self._handshake.hello)

    def _read(self) -> None:
        *lines, self._received = self._received.split(b"\n")
        for line in lines:
            if self._session is None:
                proof, self._session = self._handshake.finish(line)
                self._write(proof)
                self._introduce()
            elif message := self._session.verify(line + b"\n").strip():
                self._on_message(decode_to_launcher(message))
