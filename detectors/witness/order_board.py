"""Answer the agents' long polls for orders.

An order for all nodes of a job is read from the ledger and encoded once. A poll reaches the ledger
only if its node has an order of its own, which few have.
"""

import asyncio
from dataclasses import dataclass, field
from typing import Final

import msgspec

from detectors.witness.ledger.protocol import Ledger
from outrider.wire import FORMAT, Order

#: Orders in one answer.
ANSWER_MAX: Final = 100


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
    """Knows which nodes have orders, and wakes their long polls."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        #: Number up to which the ledger was read; None: not yet.
        self._position: int | None = None
        #: Node -> a number that none of its own orders is above.
        self._own: dict[str, int] = {}
        self._shared: list[_SharedOrder] = []
        self._waiting: dict[str, set[asyncio.Future[None]]] = {}

    async def refresh(self) -> None:
        """Read which nodes have new orders; called when the ledger has changed."""
        before = self._position or 0
        position, nodes = await self._ledger.new_orders(before)
        new = await self._ledger.shared_orders(before) if position != before else []
        now = self._ledger.clock.monotonic()
        self._own |= dict.fromkeys(nodes, position)
        self._shared = [one for one in self._shared if one.until > now]
        for one in new:
            if one.order.number <= position:  # a later one comes with the next call
                until = now + (one.keep_seconds or 0.0)
                self._shared.append(_SharedOrder(one.order, frozenset(one.nodes), until))
                nodes.update(one.nodes)
        self._position = position
        for node in nodes:
            for waiter in self._waiting.get(node, ()):
                _wake(waiter)

    async def poll(self, node: str, after: int, seconds: float, agent_format: int = 1) -> bytes:
        """Return a node's orders above the number `after` as JSON; wait `seconds` for the first."""
        reads_ranges = agent_format >= FORMAT
        until = self._ledger.clock.monotonic() + seconds
        while True:
            position = self._position
            orders = await self._read(node, after, reads_ranges)
            left = until - self._ledger.clock.monotonic()
            if orders or left <= 0:
                return b"[" + b",".join(orders) + b"]"
            if position == self._position:  # else an order may have come during the read
                await self.wait(node, left)

    async def _read(self, node: str, after: int, reads_ranges: bool) -> list[bytes]:
        # The ledger is asked for a node's own orders, because a `stop` may have been cleared.
        if self._position is None or self._own.get(node, 0) > after:
            orders = await self._ledger.read_orders(node, after, ANSWER_MAX)
            return [_encode(order, reads_ranges) for order in orders]
        now = self._ledger.clock.monotonic()
        return [
            one.json(reads_ranges)
            for one in self._shared
            if one.order.number > after and node in one.nodes and one.until > now
        ][:ANSWER_MAX]

    async def wait(self, node: str, seconds: float) -> None:
        """Return when there is a new order for `node`, or after `seconds`."""
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        timer = loop.call_later(seconds, _wake, waiter)
        self._waiting.setdefault(node, set()).add(waiter)
        try:
            await waiter
        finally:
            timer.cancel()
            self._waiting[node].discard(waiter)
            if not self._waiting[node]:
                del self._waiting[node]


def _wake(waiter: "asyncio.Future[None]") -> None:
    if not waiter.done():
        waiter.set_result(None)
