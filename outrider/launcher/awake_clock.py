"""A monotonic clock that does not advance while its process is suspended."""

import time
from collections.abc import Callable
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

    def has_resumed_within(self, seconds: float) -> bool:
        """Return whether a suspension has ended that recently."""
        self.now()
        return self._read_t - self._resumed_t <= seconds

    def now(self) -> float:
        """Return seconds since an arbitrary start."""
        now = self._monotonic()
        if now - self._read_t > GAP_SECONDS:
            self._suspended_seconds += now - self._read_t
            self._resumed_t = now
        self._read_t = now
        return now - self._suspended_seconds
