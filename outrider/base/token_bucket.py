"""A token bucket, for every rate limit. It has no clock: times are arguments, in seconds."""


class TokenBucket:
    """Holds at most `burst` tokens, begins full, and steadily gains `refill` in each period."""

    __slots__ = ("_period_seconds", "_refill", "_tokens", "_updated_t", "burst")

    def __init__(
        self, *, burst: float, refill: float, now: float, period_seconds: float = 1.0
    ) -> None:
        self.burst = burst
        self._refill = refill
        self._period_seconds = period_seconds
        self._tokens = burst
        self._updated_t = now

    def available(self, now: float) -> float:
        """Return the number of tokens, which is negative while the bucket is in debt."""
        gained = (now - self._updated_t) * self._refill / self._period_seconds
        return min(self.burst, self._tokens + gained)

    def seconds_until(self, count: float, now: float) -> float:
        """Return how long it takes until there are `count` tokens, at most `burst`."""
        return max(0.0, count - self.available(now)) * self._period_seconds / self._refill

    def spend(self, count: float, now: float) -> None:
        """Remove tokens, whether or not there are enough."""
        self._tokens = self.available(now) - count
        self._updated_t = now

    def take(self, count: float, now: float) -> bool:
        """Remove `count` tokens if there are that many, and return whether there were."""
        if is_allowed := self.available(now) >= count:
            self.spend(count, now)
        return is_allowed

    def take_on_credit(self, count: float, now: float) -> bool:
        """Remove `count` tokens if any are left, and return whether any were.

        This admits a request that is larger than the burst. Later ones wait until it is paid for.
        """
        if is_allowed := self.available(now) > 0:
            self.spend(count, now)
        return is_allowed

    def refund(self, count: float) -> None:
        """Return tokens that were taken for something that turned out not to count."""
        self._tokens += count
