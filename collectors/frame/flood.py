"""Deprecated: use `RateLimiter` of `collectors.runtime.types`."""

from collectors.runtime.types import RateLimiter


class FloodGate(RateLimiter):
    """A `RateLimiter`."""

    admit = RateLimiter.allow
    due = RateLimiter.summaries
