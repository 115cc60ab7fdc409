"""Connection to one witness: a thread that sends signals in order, and one that polls for orders.

Each thread blocks on its own connection, which stays open. A witness that is slow, down or sends
invalid answers affects only these two threads.
"""

import http.client
import threading
import time
from collections.abc import Callable
from urllib.parse import quote, urlencode

import msgspec

from collectors.agent.uplink.spool import Spool, SpoolEntry
from outrider.base.system.tls import EventLog
from outrider.config.witness import Member
from outrider.protocol.wire import (
    BOOT_HEADER,
    FORMAT,
    NODE_HEADER,
    SENT_HEADER,
    UNREADABLE,
    Order,
    decode_acknowledgement,
    decode_orders,
)
from outrider.witness_client import WitnessConnection

#: Bounds of a batch, as in the contract.
BATCH_SIGNALS_MAX = 500
BATCH_BYTES_MAX = 1 << 20
#: A witness whose machine does not answer within this time is contacted again on a new connection.
REPLY_SECONDS = 5.0
#: The witness has so much longer while its machine has the request and answers TCP's keep-alive
#: probes. It is busy then, and a request that is sent again would add to its load.
BUSY_SECONDS = 15.0
#: First and longest wait after a failure; short, because a witness restarts in about a second.
RETRY_SECONDS = (0.1, 2.0)
#: Time between two log lines about one witness.
FAILURE_LOG_SECONDS = 60.0
#: How long a sender without signals sleeps; a new signal and the agent's end wake it.
IDLE_SECONDS = 5.0
SIGNALS_PATH = "/v1/signals"

Headers = dict[str, str]


def node_headers(node: str, boot: str, token: str) -> Headers:
    """Return the headers of every request of a node to a witness."""
    return {"Authorization": f"Bearer {token}", NODE_HEADER: node, BOOT_HEADER: boot}


def batch_request(entries: list[SpoolEntry]) -> tuple[Headers, bytes]:
    """Return the further headers and the body of a request with these signals, to be sent now."""
    headers = {"Content-Type": "application/msgpack", SENT_HEADER: f"{time.monotonic():.6f}"}
    return headers, msgspec.msgpack.encode([msgspec.Raw(entry.body) for entry in entries])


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
        log: EventLog | None = None,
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
        self._headers = node_headers(node, boot, token)
        self._stopping = threading.Event()
        peer = (member, self._trust, self._headers)
        self._signals = WitnessConnection(*peer, REPLY_SECONDS, BUSY_SECONDS)
        orders = WitnessConnection(*peer, wait_seconds + REPLY_SECONDS, BUSY_SECONDS)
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

    def start(self) -> None:
        """Start the threads."""
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Ask the threads to end. A pending poll ends with the process."""
        self._stopping.set()
        self._spool.interrupt()

    def _repeat(
        self, exchange: Callable[[WitnessConnection], None], connection: WitnessConnection
    ) -> None:
        delay = RETRY_SECONDS[0]
        while not self._stopping.is_set():
            try:
                exchange(connection)
                delay = RETRY_SECONDS[0]
            except (OSError, http.client.HTTPException, ValueError, *UNREADABLE) as error:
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

    def _send_batch(self, connection: WitnessConnection) -> None:
        entries = self._spool.next_batch(
            self.member.name,
            count_max=self._batch_max,
            bytes_max=BATCH_BYTES_MAX,
            wait_seconds=IDLE_SECONDS,
        )
        if not entries:
            return
        headers, body = batch_request(entries)
        status, answer = connection.exchange(SIGNALS_PATH, headers, body)
        if status in (400, 413):
            self._on_refused(entries)
            return
        if status != 200:
            raise _status_error(status)
        self._on_acknowledged(entries, decode_acknowledgement(answer))
        self._batch_max = BATCH_SIGNALS_MAX
        self.up = True
        self.sent += len(entries)
        self.sent_bytes += len(body)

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

    def _poll_orders(self, connection: WitnessConnection) -> None:
        started_at = time.monotonic()
        status, answer = connection.exchange(
            orders_path(self._node, self._last_order, self._wait_seconds)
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


def orders_path(node: str, after: int, wait_seconds: float) -> str:
    """Return the path of a node's orders with a number above `after`."""
    parameters = {"node": node, "after": after, "wait": f"{wait_seconds:g}", "format": FORMAT}
    return f"/v1/orders?{urlencode(parameters, quote_via=quote)}"


def _status_error(status: int) -> http.client.HTTPException:
    why = ": this node's credential is revoked or of another key" if status == 401 else ""
    return http.client.HTTPException(f"status {status}{why}")


class _SignalId(msgspec.Struct):
    id: str | None = None


_decode_id = msgspec.msgpack.Decoder(_SignalId).decode
