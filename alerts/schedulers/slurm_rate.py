"""Keep the requests of this process within slurmctld's limit for each user.

Source: slurm.conf(5), `SlurmctldParameters`, and src/slurmctld/rate_limit.c. With `rl_enable`, each
user but root and `SlurmUser` has a bucket of tokens, and a request takes one.
"""

import asyncio
import re
import time
from dataclasses import dataclass
from typing import Final

from outrider.base.token_bucket import TokenBucket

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
        self._tokens = TokenBucket(
            # Slurm adds a period's tokens at its end, so it may have fewer than a steady refill.
            burst=max(2.0, limit.burst - limit.refill),
            refill=min(limit.refill, limit.burst),
            period_seconds=limit.period_seconds,
            now=time.monotonic(),
        )

    async def take(self, count: int, *, is_poll: bool) -> None:
        """Wait until `count` more requests are allowed."""
        burst = self._tokens.burst
        needed = min(burst, count + (ORDERS_SHARE * burst if is_poll else 0.0))
        while seconds := self._tokens.seconds_until(needed, now := time.monotonic()):
            await asyncio.sleep(max(0.01, seconds))
        self._tokens.spend(count, now)
