"""Answer the agents' long polls for orders.

An order for all nodes of a job is read from the ledger and encoded once. A poll reaches the ledger
only if its node has an order of its own, which few have.
"""

import asyncio
import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

import msgspec

from detectors.ledger.protocol import Ledger
from outrider.protocol.wire import FORMAT, Order, OrderName

#: Orders in one answer.
ANSWER_MAX: Final = 100
#: An agent of the first release cannot read an answer with one of these orders, and asks again. Its
#: requests are those of the second release, which needs them, so only that tells the two apart.
LATER_ORDERS: Final = frozenset({"restart", "hold", "release"})
#: How often it gets such an answer before these orders are left out: one may be lost on its way.
OFFERS_MAX: Final = 2
#: Polls that may wait so many seconds end at a whole second, together: waking for each would cost
#: more than answering it.
LONG_SECONDS: Final = 5.0


@dataclass(slots=True)
class _SharedOrder:
    """An order for several nodes. `until`: its end on the ledger's clock, seconds."""

    order: Order
    nodes: frozenset[str]
    until: float
    #: Whether an agent reads ranges of ranks -> the order as JSON.
    encoded: dict[bool, bytes] = field(default_factory=dict)

    def json(self, reads_ranges: bool) -> bytes:
        if reads_ranges not in self.encoded:
            self.encoded[reads_ranges] = _encode(self.order, reads_ranges)
        return self.encoded[reads_ranges]


def _encode(order: Order, reads_ranges: bool) -> bytes:
    return msgspec.json.encode(order if reads_ranges else order.with_listed_ranks())


class OrderBoard:
    """Tracks which nodes have orders, and wakes their long polls."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        #: Number up to which the ledger was read; None: not yet.
        self._position: int | None = None
        #: Node -> a number that none of its own orders is above.
        self._own: dict[str, int] = {}
        self._shared: list[_SharedOrder] = []
        # Dictionaries keep their order, so that a run in virtual time can be repeated exactly.
        self._waiting: dict[str, dict[asyncio.Future[None], None]] = {}
        #: A time of the event loop -> the waits that end then.
        self._ending: dict[float, dict[asyncio.Future[None], None]] = {}
        #: Node -> the `after` of its requests that got `LATER_ORDERS`, and their number.
        self._offers: dict[str, tuple[int, int]] = {}

    async def refresh(self) -> None:
        """Read which nodes have new orders; called when the ledger has changed."""
        before = self._position or 0
        position, nodes = await self._ledger.new_orders(before)
        new = await self._ledger.shared_orders(before) if position != before else []
        now = self._ledger.clock.monotonic()
        self._own |= dict.fromkeys(nodes, position)
        self._shared = [shared for shared in self._shared if shared.until > now]
        for added in new:
            if added.order.number <= position:  # a later one comes with the next call
                until = now + (added.keep_seconds or 0.0)
                self._shared.append(_SharedOrder(added.order, frozenset(added.nodes), until))
                nodes.update(added.nodes)
        self._position = position
        for node in sorted(nodes):
            _wake(self._waiting.get(node, ()))

    async def poll(self, node: str, after: int, seconds: float, agent_format: int = 1) -> bytes:
        """Return a node's orders above the number `after` as JSON; wait `seconds` for the first."""
        reads_ranges = agent_format >= FORMAT
        loop = asyncio.get_running_loop()
        until = loop.time() + seconds
        if seconds >= LONG_SECONDS:
            until = math.floor(until)
        asked_after, offers = self._offers.pop(node, (after, 0))
        offers = offers if asked_after == after and not reads_ranges else 0
        while True:
            position = self._position
            orders = await self._read(node, after, reads_ranges)
            if not reads_ranges and any(name in LATER_ORDERS for name, _ in orders):
                self._offers[node] = (after, offers + 1)
                if offers >= OFFERS_MAX:
                    orders = [entry for entry in orders if entry[0] not in LATER_ORDERS]
            if orders or loop.time() >= until:
                return b"[" + b",".join(body for _, body in orders) + b"]"
            if position == self._position:  # else an order may have come during the read
                await self._wait_until(node, until)

    async def _read(
        self, node: str, after: int, reads_ranges: bool
    ) -> list[tuple[OrderName, bytes]]:
        """Return the name and the JSON of each order."""
        # The ledger is asked for a node's own orders, because a `stop` may have been cleared.
        if self._position is None or self._own.get(node, 0) > after:
            orders = await self._ledger.read_orders(node, after, ANSWER_MAX)
            return [(order.order, _encode(order, reads_ranges)) for order in orders]
        now = self._ledger.clock.monotonic()
        return [
            (shared.order.order, shared.json(reads_ranges))
            for shared in self._shared
            if shared.order.number > after and node in shared.nodes and shared.until > now
        ][:ANSWER_MAX]

    async def wait(self, node: str, seconds: float) -> None:
        """Return when there is a new order for `node`, or after `seconds`."""
        await self._wait_until(node, asyncio.get_running_loop().time() + seconds)

    async def _wait_until(self, node: str, until: float) -> None:
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        if until not in self._ending:
            loop.call_at(until, self._end_waits, until)
        together = self._ending.setdefault(until, {})
        together[waiter] = None
        self._waiting.setdefault(node, {})[waiter] = None
        try:
            await waiter
        finally:
            del together[waiter]
            del self._waiting[node][waiter]
            if not self._waiting[node]:
                del self._waiting[node]

    def _end_waits(self, until: float) -> None:
        _wake(self._ending.pop(until))


def _wake(waiters: Iterable[asyncio.Future[None]]) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(None)
