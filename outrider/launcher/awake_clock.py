"""A monotonic clock that does not advance while its process is suspended."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

#: A longer time between two readings means that the process did not run, seconds.
GAP_SECONDS: Final = 2.0


class AwakeClock:
    """Counts the time in which a launcher could have received its peers' messages. Read it often.

    `scontrol suspend` stops all launchers of a job at once. By the system's clock, each would find
    on its resume that the others have been silent for too long.
    """

    def __init__(self, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._monotonic = monotonic
        self._read_t = monotonic()
        self._suspended_seconds = 0.0
        self._resumed_t = float("-inf")
        self._last_gap_seconds = 0.0

    def has_resumed_within(self, seconds: float) -> bool:
        """Return whether a suspension has ended that recently."""
        self.now()
        return self._read_t - self._resumed_t <= seconds

    def extend(self, seconds: float) -> float:
        """Return the length of the last `seconds` together with a suspension that ended in them."""
        return seconds + self._last_gap_seconds if self.has_resumed_within(seconds) else seconds

    async def wait_for[Result](self, work: Awaitable[Result], seconds: float) -> Result:
        """Do what `asyncio.wait_for` does, by this clock."""
        task = asyncio.ensure_future(work)
        deadline = self.now() + seconds
        try:
            while not task.done():
                if (left := deadline - self.now()) <= 0:
                    raise TimeoutError
                await asyncio.wait([task], timeout=min(left, GAP_SECONDS / 4))
            return task.result()
        finally:
            task.cancel()

    def now(self) -> float:
        """Return seconds since an arbitrary start."""
        now = self._monotonic()
        if now - self._read_t > GAP_SECONDS:
            self._last_gap_seconds = now - self._read_t
            self._suspended_seconds += self._last_gap_seconds
            self._resumed_t = now
        self._read_t = now
        return now - self._suspended_seconds
