"""Connection to one witness: a thread that sends signals in order, and one that polls for orders.

Each thread blocks on its own connection, which stays open. A witness that is slow, down or sends
invalid answers affects only these two threads.

Waking the senders for each step would be a fifth of the agent's processor time. So while all is
well, the agent's loop writes steps to their connections itself, never waiting, and finds the
answers there the next time. Whatever else happens is left to the threads; so is TLS.
"""

import contextlib
import io
import re
import socket
import struct
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import quote, urlencode

import msgspec

from collectors.agent.heartbeats import encode_host
from collectors.agent.http_messages import HttpError, read_answer
from collectors.agent.spool import Spool, SpoolEntry
from outrider.config.witness import Member
from outrider.wire import (
    BOOT_HEADER,
    FORMAT,
    FORMAT_HEADER,
    NODE_HEADER,
    SENT_HEADER,
    UNREADABLE,
    Order,
    decode_acknowledgement,
    decode_orders,
    encode_acknowledgement,
)

if TYPE_CHECKING:  # an agent without TLS does not load OpenSSL
    from outrider.tls import EventLog, ReloadingContext

#: Bounds of a batch, as in the contract.
BATCH_SIGNALS_MAX = 500
BATCH_BYTES_MAX = 1 << 20
#: A witness that does not answer within this time is contacted again on a new connection.
REPLY_SECONDS = 5.0
#: A witness that takes requests and answers too late gets twice the time, up to this: requests that
#: are sent again would add to its load.
REPLY_SECONDS_MAX = 20.0
#: First and longest wait after a failure; short, because a witness restarts in about a second.
RETRY_SECONDS = (0.1, 2.0)
#: Time between two log lines about one witness.
FAILURE_LOG_SECONDS = 60.0
#: Longest answer that is read.
ANSWER_BYTES_MAX = 4 << 20
#: Bytes of an answer that are looked at first: an acknowledgement with its headers has 200.
HEAD_BYTES = 2048
#: How long a sender without signals sleeps; a new signal and the agent's end wake it.
IDLE_SECONDS = 5.0
POST_SIGNALS = "POST /v1/signals"
_PEEK_NOW = socket.MSG_PEEK | socket.MSG_DONTWAIT
_FORMAT_LINE = f"\r\n{FORMAT_HEADER}: ".encode()
_PLAIN_ANSWER = re.compile(
    rb"HTTP/1\.1 200 [^\r]*\r\n(?:[^\r]+\r\n)*?Content-Length: (\d{1,6})\r\n(?:[^\r]+\r\n)*\r\n"
)


def node_headers(member: Member, node: str, boot: str, token: str) -> str:
    """Return the headers of every request of a node to a witness."""
    host = f"[{member.address}]" if ":" in member.address else member.address
    return (
        f"Host: {host}:{member.http_port}\r\nAuthorization: Bearer {token}\r\n"
        f"{NODE_HEADER}: {node}\r\n{BOOT_HEADER}: {boot}\r\n"
    )


def extra_patience(extra_seconds: float, waited_seconds: float) -> float:
    """Return what the next answer may take beyond `REPLY_SECONDS`, after one was waited for."""
    allowed = REPLY_SECONDS + extra_seconds
    if waited_seconds >= 0.9 * allowed:
        return min(2 * allowed, REPLY_SECONDS_MAX) - REPLY_SECONDS
    return extra_seconds if waited_seconds > REPLY_SECONDS / 5 else 0.0


def http_message(request: str, headers: str, body: bytes = b"") -> bytes:
    """Return a request, such as `GET /path`, as it is sent."""
    return f"{request} HTTP/1.1\r\n{headers}\r\n".encode("latin-1") + body


class _Connection:
    """An HTTP connection that stays open, with one write for each request.

    The usual answer, a short one with its length, is recognized by one pattern, which is faster.

    Args:
        headers: sent with every request.

    Attributes:
        names_format: the last answer with status 200 named a format; None: there was none yet.
    """

    def __init__(
        self,
        member: Member,
        trust: "ReloadingContext | None",
        headers: str,
        timeout_seconds: float,
    ) -> None:
        self._member = member
        self._trust = trust
        self._timeout_seconds = timeout_seconds
        #: Added to the time-out of answers, after some came too late.
        self._extra_seconds = 0.0
        self._held_seconds = max(0.0, timeout_seconds - REPLY_SECONDS)
        self._headers = headers
        self.names_format: bool | None = None
        self._socket: socket.socket | None = None
        self._reader: io.BufferedReader | None = None

    def exchange(self, request: str, headers: str = "", body: bytes = b"") -> tuple[int, bytes]:
        """Send a request, such as `GET /path`; return the status and body of the answer."""
        channel = self._socket or self._connect()
        began = time.monotonic()
        try:
            channel.sendall(self._message(request, headers, body))
            return self.receive()
        finally:
            extra = extra_patience(
                self._extra_seconds, time.monotonic() - began - self._held_seconds
            )
            if extra != self._extra_seconds:
                self._extra_seconds = extra
                self._set_timeout()

    def _set_timeout(self) -> None:
        if self._socket is not None:
            self._socket.settimeout(self._timeout_seconds + self._extra_seconds)
            if self._trust is None:
                _wait_in_kernel(self._socket)

    def _connect(self) -> socket.socket:
        address = self._member.address
        target = (encode_host(address), self._member.http_port)
        channel = socket.create_connection(target, self._timeout_seconds)  # type: ignore[arg-type]
        self._socket = channel  # for `close`, if one of the next steps fails
        channel.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._trust is not None:
            channel = self._socket = self._trust.wrap_socket(channel, server_hostname=address)
        self._set_timeout()
        self._reader = io.BufferedReader(channel.makefile("rb", 0), HEAD_BYTES)
        return channel

    def _message(self, request: str, headers: str, body: bytes) -> bytes:
        return http_message(request, self._headers + headers, body)

    @property
    def is_plain(self) -> bool:
        """Whether it is open and without TLS, as the methods that never wait require."""
        return self._reader is not None and self._trust is None

    def send_now(self, request: str, headers: str, body: bytes) -> bool:
        """Send a request without waiting. Return False if that failed: then `receive` fails."""
        assert self._socket is not None
        message = self._message(request, headers, body)
        with contextlib.suppress(OSError):
            if self._socket.send(message, socket.MSG_DONTWAIT) == len(message):
                return True
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        return False

    def receive_now(self, expected: bytes) -> bool:
        """Take the answer if it has arrived and has this body; else leave it to `receive`."""
        assert self._socket is not None
        try:
            received = self._socket.recv(HEAD_BYTES, _PEEK_NOW)
            plain = _PLAIN_ANSWER.match(received)
            if not plain or b"close" in plain[0] or received[plain.end() :] != expected:
                return False
            self._socket.recv(len(received), socket.MSG_DONTWAIT)
        except OSError:
            return False
        return True

    def receive(self) -> tuple[int, bytes]:
        """Wait for the answer to the last request; return its status and body."""
        assert self._reader is not None
        received = self._reader.peek()
        if not received:
            raise ConnectionError("no answer")
        if received.startswith(b"HTTP/1.1 200"):
            self.names_format = _FORMAT_LINE in received
        plain = _PLAIN_ANSWER.match(received)
        if plain and b"close" not in plain[0] and plain.end() + int(plain[1]) == len(received):
            return 200, self._reader.read(len(received))[plain.end() :]
        answer = read_answer(self._reader, ANSWER_BYTES_MAX)
        if answer.will_close:
            self.close()
        return answer.status, answer.body

    def close(self) -> None:
        """Disconnect; the next request connects again."""
        if self._reader is not None:
            self._reader.close()
            self._reader = None
        if self._socket is not None:
            self._socket.close()
            self._socket = None


def _wait_in_kernel(channel: socket.socket) -> None:
    """Let the kernel keep a plain socket's time-out: Python polls before each read and write.

    A read that times out then looks like the end of the connection.
    """
    limit = struct.pack("ll", *divmod(int((channel.gettimeout() or 0) * 1e6), 1_000_000))
    channel.setblocking(True)
    for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
        channel.setsockopt(socket.SOL_SOCKET, option, limit)


class Batch(NamedTuple):
    """Signals with their request, and the answer that acknowledges all of them."""

    entries: list[SpoolEntry]
    headers: str
    body: bytes
    acknowledgement: bytes

    @staticmethod
    def of(entries: list[SpoolEntry]) -> "Batch":
        """Return the batch of these signals, to be sent now."""
        body = msgspec.msgpack.encode([msgspec.Raw(entry.body) for entry in entries])
        headers = (
            f"Content-Type: application/msgpack\r\nContent-Length: {len(body)}\r\n"
            f"{SENT_HEADER}: {time.monotonic():.6f}\r\n"
        )
        return Batch(
            entries, headers, body, encode_acknowledgement(_decode_id(entries[-1].body).id)
        )


def send_new(spool: Spool, links: "list[WitnessLink]") -> None:
    """Have the spool's new signals sent. For the agent's loop; never waits."""
    is_direct = spool.has_new_routine() and all(link.collect_answer() for link in links)
    if is_direct and (entries := spool.take_new()):
        batch = Batch.of(entries)
        if not all(link.send_now(batch) for link in links):
            spool.interrupt()
    spool.wake_senders()


def all_read_summaries(links: "list[WitnessLink]") -> bool:
    """Return whether the witnesses that have answered read summaries of steps, and one has."""
    return {link.reads_summaries for link in links} - {None} == {True}


class WitnessLink:
    """Both threads for one witness.

    `up`: the latest exchange succeeded. `errors`: failed exchanges. `refused`: signals that the
    witness can never accept.

    Args:
        node, boot: the sender.
        member: the witness.
        token: bearer token of agents.
        spool: source of the signals.
        wait_seconds: how long the witness may hold a request for orders.
        on_orders: called with each list of orders, from the thread.
        on_lost: called when a witness that answered no longer does, from the thread.
        log: receives a line when a replaced CA file is loaded, and when requests fail.

    Raises:
        InputError: the witness's CA file contains no certificate.
    """

    def __init__(
        self,
        *,
        node: str,
        boot: str,
        member: Member,
        token: str,
        spool: Spool,
        wait_seconds: float,
        on_orders: Callable[[str, list[Order]], None],
        on_lost: Callable[[], None] = lambda: None,
        log: "EventLog | None" = None,
    ) -> None:
        self._on_lost = on_lost
        self._log = log
        self._quiet_until = 0.0
        self.member = member
        self._trust = member.trust(log, as_node=True)
        self.up = False
        self.errors = 0
        self.refused = 0
        self.sent = 0
        self.sent_bytes = 0
        self._node = node
        self._spool = spool
        self._wait_seconds = wait_seconds
        self._on_orders = on_orders
        self._headers = node_headers(member, node, boot, token)
        self._stopping = threading.Event()
        self._signals = _Connection(member, self._trust, self._headers, REPLY_SECONDS)
        orders = _Connection(member, self._trust, self._headers, wait_seconds + REPLY_SECONDS)
        #: Held while `_signals` is in use, and what `send_now` has sent there without an answer.
        self._sending = threading.Lock()
        self._unanswered: Batch | None = None
        self._threads = [
            threading.Thread(
                target=self._repeat,
                args=(exchange, connection),
                name=f"{member.name}-{name}",
                daemon=True,
            )
            for name, exchange, connection in (
                ("signals", self._send_batch, self._signals),
                ("orders", self._poll_orders, orders),
            )
        ]
        self._batch_max = BATCH_SIGNALS_MAX
        self._last_order = 0

    @property
    def reads_summaries(self) -> bool | None:
        """Whether the witness reads summaries of steps; None: it has not answered yet."""
        return self._signals.names_format

    def start(self) -> None:
        """Start the threads."""
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Ask the threads to end. A pending poll ends with the process."""
        self._stopping.set()
        self._spool.interrupt()

    def send_now(self, batch: Batch) -> bool:
        """Send signals from the caller's thread. Return False if this link's thread has to."""
        if not self._sending.acquire(blocking=False):
            return False
        try:
            if self._unanswered is not None or not self._signals.is_plain:
                return False
            if self._spool.position(self.member.name) + 1 != batch.entries[0].number:
                return False
            self._unanswered = batch
            return self._signals.send_now(POST_SIGNALS, batch.headers, batch.body)
        finally:
            self._sending.release()

    def collect_answer(self) -> bool:
        """Take the answer to `send_now`. Return False if this link's thread has to."""
        if self._unanswered is None:
            return True
        if not self._sending.acquire(blocking=False):
            return False
        try:
            batch = self._unanswered
            if batch and self._signals.receive_now(batch.acknowledgement):
                self._unanswered = None
                self._on_answer(batch, 200, batch.acknowledgement)
            return self._unanswered is None
        finally:
            self._sending.release()

    def _repeat(self, exchange: Callable[[_Connection], None], connection: _Connection) -> None:
        delay = RETRY_SECONDS[0]
        while not self._stopping.is_set():
            try:
                exchange(connection)
                delay = RETRY_SECONDS[0]
            except (OSError, HttpError, ValueError, *UNREADABLE) as error:
                connection.close()
                self._log_failure(error)
                if self.up:
                    self._on_lost()
                self.up = False
                self.errors += 1
                self._stopping.wait(delay)
                delay = min(2 * delay, RETRY_SECONDS[1])
        connection.close()

    def _log_failure(self, error: Exception) -> None:
        if self._log is not None and (now := time.monotonic()) >= self._quiet_until:
            self._quiet_until = now + FAILURE_LOG_SECONDS
            self._log.warning("witness failed", witness=self.member.name, error=str(error)[:200])

    def _send_batch(self, connection: _Connection) -> None:
        self._spool.wait(self.member.name, IDLE_SECONDS)
        with self._sending:
            batch, self._unanswered = self._unanswered, None
            try:
                if batch is not None:
                    self._on_answer(batch, *connection.receive())
                elif entries := self._next_entries():
                    batch = Batch.of(entries)
                    self._on_answer(
                        batch, *connection.exchange(POST_SIGNALS, batch.headers, batch.body)
                    )
            except BaseException:
                connection.close()  # before the loop can use it
                raise

    def _next_entries(self) -> list[SpoolEntry]:
        return self._spool.next_batch(
            self.member.name,
            count_max=self._batch_max,
            bytes_max=BATCH_BYTES_MAX,
            wait_seconds=0.0,
        )

    def _on_answer(self, batch: Batch, status: int, answer: bytes) -> None:
        if status in (400, 413):
            self._on_refused(batch.entries)
            return
        if status != 200:
            raise _status_error(status)
        self._on_acknowledged(batch.entries, decode_acknowledgement(answer))
        self._batch_max = BATCH_SIGNALS_MAX
        self.up = True
        self.sent += len(batch.entries)
        self.sent_bytes += len(batch.body)

    def _on_acknowledged(self, batch: list[SpoolEntry], last: str | None) -> None:
        for entry in reversed(batch):
            if _decode_id(entry.body).id == last:
                self._spool.acknowledge(self.member.name, entry.number)
                return
        raise ValueError("the witness acknowledged a signal that was not sent")

    def _on_refused(self, batch: list[SpoolEntry]) -> None:
        """Halve the batch until it holds only the invalid signal, then drop that signal."""
        if len(batch) > 1:
            self._batch_max = len(batch) // 2
            return
        self.refused += 1
        self._spool.acknowledge(self.member.name, batch[0].number)
        self._batch_max = BATCH_SIGNALS_MAX

    def _poll_orders(self, connection: _Connection) -> None:
        started_at = time.monotonic()
        status, answer = connection.exchange(
            orders_request(self._node, self._last_order, self._wait_seconds)
        )
        if status != 200:
            raise _status_error(status)
        orders = decode_orders(answer)
        self.up = True
        if orders:
            self._last_order = max(self._last_order, *(order.number for order in orders))
            self._on_orders(self.member.name, orders)
        elif time.monotonic() - started_at < min(0.1, self._wait_seconds):
            # A witness that does not hold the request must not cause a busy loop.
            self._stopping.wait(RETRY_SECONDS[0])


def orders_request(node: str, after: int, wait_seconds: float) -> str:
    """Return the request for a node's orders with a number above `after`."""
    parameters = {"node": node, "after": after, "wait": f"{wait_seconds:g}", "format": FORMAT}
    return f"GET /v1/orders?{urlencode(parameters, quote_via=quote)}"


def _status_error(status: int) -> HttpError:
    why = ": this node's credential is revoked or of another key" if status == 401 else ""
    return HttpError(f"status {status}{why}")


class _SignalId(msgspec.Struct):
    id: str | None = None


_decode_id = msgspec.msgpack.Decoder(_SignalId).decode
