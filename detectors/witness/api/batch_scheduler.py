"""Keep event loop iterations short while thousands of nodes send signals at once.

A vote, a commit and a lease renewal each take dozens of iterations. If one iteration handled all
waiting requests, a fault during a restart would wait for them dozens of times, and the leader would
lose its lease. So each iteration handles only a few batches, in their order of arrival. The
caller lets those that report a fault (`has_fault`) bypass the queue.
"""

import asyncio
import re
from collections import deque
from collections.abc import Callable
from typing import Final

import msgspec

#: Batches without a fault in one turn: a few milliseconds of work.
BATCHES_PER_ITERATION: Final = 32
#: Batches cost less together. So after so many in a row, the next ones gather for so many seconds.
BUSY_BATCHES: Final = 8
GATHER_SECONDS: Final = 0.05


def _marker(key: str, value: str) -> bytes:
    return msgspec.msgpack.encode(key) + msgspec.msgpack.encode(value)


_FAULT_KINDS: Final = ("xid", "sxid", "kernel", "probe", "reclaim", "driver_call")
_FAULT: Final = re.compile(b"|".join(re.escape(_marker("kind", kind)) for kind in _FAULT_KINDS))
_EXIT: Final = _marker("kind", "process_exit")
_ORDERED_EXIT: Final = _marker("reason", "cancelled")


def has_fault(body: bytes) -> bool:
    """Return whether a batch seems to report the cause of a fault, without decoding it."""
    exits = body.count(_EXIT)
    return bool(_FAULT.search(body)) or (exits > 0 and exits > body.count(_ORDERED_EXIT))


class BatchScheduler[Item]:
    """Gives `work`, which must not raise, up to `BATCHES_PER_ITERATION` items at a time."""

    def __init__(self, work: Callable[[list[Item]], None]) -> None:
        self._work = work
        self._waiting: deque[Item] = deque()
        self._has_next_turn = False
        self._in_a_row = 0

    def add(self, item: Item) -> None:
        """Have an item handled in the next turn that has room."""
        if not self._has_next_turn:
            self._has_next_turn = True
            asyncio.get_running_loop().call_soon(self._turn)
        self._waiting.append(item)

    def _turn(self) -> None:
        taken = [
            self._waiting.popleft() for _ in range(min(BATCHES_PER_ITERATION, len(self._waiting)))
        ]
        self._in_a_row += len(taken)
        if self._waiting:
            asyncio.get_running_loop().call_soon(self._turn)
        else:
            self._has_next_turn = self._in_a_row >= BUSY_BATCHES
            self._in_a_row = 0
            if self._has_next_turn:
                asyncio.get_running_loop().call_later(GATHER_SECONDS, self._turn)
        self._work(taken)
