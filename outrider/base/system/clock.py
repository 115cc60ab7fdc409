"""Clocks, real or simulated. Code that waits or records times takes one as an argument."""

import math
import time
from typing import Protocol


class Clock(Protocol):
    """Source of time. All decisions use `monotonic`; `wall` is for display only."""

    def monotonic(self) -> float:
        """Return seconds on a clock that never runs backwards."""
        ...

    def wall(self) -> float:
        """Return seconds since 1970; they may jump when the machine's clock is set."""
        ...


def next_multiple(now: float, seconds: float) -> float:
    """Return the first multiple of `seconds` after `now`: such timers wake a process together."""
    # A timer that is just due may seem a rounding error early.
    return (math.floor(now / seconds + 1e-3) + 1) * seconds


class SystemClock:
    """The machine's clocks."""

    def monotonic(self) -> float:
        return time.monotonic()

    def wall(self) -> float:
        return time.time()


class ManualClock:
    """A clock that changes by `advance` only, for tests and simulations.

    Args:
        now: first value of both clocks, seconds.
    """

    def __init__(self, now: float = 0.0) -> None:
        self._now = now

    def monotonic(self) -> float:
        return self._now

    def wall(self) -> float:
        return self._now

    def advance(self, seconds: float) -> None:
        """Move both clocks forward by `seconds` (>= 0)."""
        if seconds < 0:
            raise ValueError("a clock never goes back")
        self._now += seconds
