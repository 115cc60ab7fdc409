"""Keep the requests of this process within slurmctld's limit for each user.

Source: slurm.conf(5), `SlurmctldParameters`, and src/slurmctld/rate_limit.c. With `rl_enable`, each
user but root and `SlurmUser` has a bucket of tokens, and a request takes one.
"""

import asyncio
import re
import time
from dataclasses import dataclass
from typing import Final

#: Part of the bucket that polls leave to orders, so that a drain never waits behind them.
ORDERS_SHARE: Final = 0.6


@dataclass(frozen=True, slots=True)
class RequestLimit:
    """So many requests at once, and `refill` more in each period. The defaults are Slurm's."""

    burst: int = 30
    refill: int = 2
    period_seconds: int = 1


def parse_limit(configuration: str, user: str) -> RequestLimit | None:
    """Return the limit that the output of `scontrol show config` sets for a user; None: none."""
    values = dict(re.findall(r"^(\w+) *= *(.*)$", configuration, re.MULTILINE))
    parameters = values.get("SlurmctldParameters", "").lower()
    if "rl_enable" not in parameters or values.get("SlurmUser", "").partition("(")[0] == user:
        return None
    numbers = {name: int(value) for name, value in re.findall(r"rl_(\w+)=([1-9]\d*)", parameters)}
    usual = RequestLimit()
    return RequestLimit(
        numbers.get("bucket_size", usual.burst),
        numbers.get("refill_rate", usual.refill),
        numbers.get("refill_period", usual.period_seconds),
    )


class RequestBudget:
    """The tokens of one user. All clients of a cluster in this process share it."""

    def __init__(self, limit: RequestLimit) -> None:
        self._per_second = min(limit.refill, limit.burst) / limit.period_seconds
        # Slurm adds a period's tokens at its end, so it may have fewer than a steady refill gives.
        self._size = max(2.0, limit.burst - limit.refill)
        self._tokens = self._size
        self._counted_t = time.monotonic()

    async def take(self, count: int, *, is_poll: bool) -> None:
        """Wait until `count` more requests are allowed."""
        needed = min(self._size, count + (ORDERS_SHARE * self._size if is_poll else 0.0))
        while True:
            now = time.monotonic()
            refill = (now - self._counted_t) * self._per_second
            self._tokens = min(self._size, self._tokens + refill)
            self._counted_t = now
            if self._tokens >= needed:
                self._tokens -= count
                return
            await asyncio.sleep(max(0.01, (needed - self._tokens) / self._per_second))
