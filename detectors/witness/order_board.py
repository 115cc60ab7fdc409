"""Answer the agents' long polls for orders.

An order for all nodes of a job is read from the ledger and encoded once. A poll reaches the ledger
only if its node has an order of its own, which few have.
"""

import asyncio
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

import msgspec

from detectors.ledger.protocol import Ledger
from outrider.model.job_keys import JobUser, is_pod, is_unguessable, job_key
from outrider.protocol.wire import Order

#: Orders in one answer.
ANSWER_MAX: Final = 100
#: Polls that may wait so many seconds end at a whole second, together: waking for each would cost
#: more than answering it.
LONG_SECONDS: Final = 5.0


@dataclass(slots=True)
class _SharedOrder:
    """An order for several nodes. `until`: its end on the ledger's clock; `body`: its JSON."""

    order: Order
    nodes: frozenset[str]
    until: float
    body: bytes


class OrderBoard:
    """Tracks which nodes have orders, and wakes their long polls.

    Args:
        user_of: returns the user who runs a job; None: that is not known.
    """

    def __init__(
        self, ledger: Ledger, user_of: Callable[[str], JobUser | None] = lambda job: None
    ) -> None:
        self._user_of = user_of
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
                body = self._encode(added.order)
                self._shared.append(_SharedOrder(added.order, frozenset(added.nodes), until, body))
                nodes.update(added.nodes)
        self._position = position
        for node in sorted(nodes):
            _wake(self._waiting.get(node, ()))

    async def poll(self, node: str, after: int, seconds: float) -> bytes:
        """Return a node's orders above the number `after` as JSON; wait `seconds` for the first."""
        loop = asyncio.get_running_loop()
        until = loop.time() + seconds
        if seconds >= LONG_SECONDS:
            until = math.floor(until)
        while True:
            position = self._position
            orders = await self._read(node, after)
            if orders or loop.time() >= until:
                return b"[" + b",".join(orders) + b"]"
            if position == self._position:  # else an order may have come during the read
                await self._wait_until(node, until)

    async def _read(self, node: str, after: int) -> list[bytes]:
        """Return the JSON of each order."""
        # The ledger is asked for a node's own orders, because a `stop` may have been cleared.
        if self._position is None or self._own.get(node, 0) > after:
            orders = await self._ledger.read_orders(node, after, ANSWER_MAX)
            return [self._encode(order) for order in orders]
        now = self._ledger.clock.monotonic()
        return [
            shared.body
            for shared in self._shared
            if shared.order.number > after and node in shared.nodes and shared.until > now
        ][:ANSWER_MAX]

    def _encode(self, order: Order) -> bytes:
        """Add the job's user: on a node, another user's job may have the same name and id."""
        user = self._user_of(job_key(order.job, order.launch)) if order.job else None
        if user is None or (is_unguessable(order.launch or "") and not is_pod(user.tenant)):
            user = JobUser()
        return msgspec.json.encode(msgspec.structs.replace(order, **user.data()))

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
