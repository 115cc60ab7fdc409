"""Reliability formulas: how often a job fails, how often to save, and the productive share of time.

Symbols, in seconds unless stated otherwise: `mttf` M, mean time between two failures of the job;
`save` d (Meta: w), time for which one save stops the job; `interval` t, training time between two
saves; `overhead` u0 = detection + restart. All formulas assume that failures are a Poisson process;
real ones come in bursts and concentrate on few nodes. Standard library only.

Source: J. W. Young 1974; J. T. Daly 2006 (higher order); G. Aupy et al. (exact period under
exponential failures); Meta, "Revisiting reliability in large-scale machine learning research
clusters" (E[ETTR]); ByteRobust (warm standby).
"""

import math
from collections.abc import Callable
from statistics import NormalDist
from typing import Final

from outrider.base.errors import InputError

DAY_SECONDS: Final = 86_400.0
HOUR_SECONDS: Final = 3_600.0
#: Annual failure rates refer to 365 days: 1 % of 10,000 GPUs is 0.274 failures a day.
YEAR_DAYS: Final = 365.0
#: Unexpected interruptions of Llama 3 405B: 419 in 54 days on 2,048 nodes.
LLAMA3_PER_1000_NODE_DAYS: Final = 419 / (54 * 2_048) * 1_000
#: Share of time for which a node is down; fitted to ByteRobust's table of warm standbys (2, 2, 3, 4
#: for 128 .. 1,024 machines).
BYTEROBUST_DOWN_SHARE: Final = 0.0012
#: Upper bound of all inputs: no real value is larger, and no formula here overflows below it.
LARGEST: Final = 1e15
#: Above this variance a binomial is approximated by a normal distribution. They differ by less than
#: 0.4 % there, and the exact sum would take seconds.
NORMAL_FROM: Final = 10_000.0


def positive(name: str, value: float) -> float:
    """Return `value` if it is above 0 and at most `LARGEST`.

    Raises:
        InputError: it is not; `name` is the option in the message.
    """
    if not 1 / LARGEST <= value <= LARGEST:
        raise InputError(
            f"must be a number above 0 and at most {LARGEST:g} (is {value:g})", key=name
        )
    return value


def not_negative(name: str, value: float) -> float:
    """Return `value` if it is between 0 and `LARGEST`.

    Raises:
        InputError: it is not; `name` is the option in the message.
    """
    if not 0 <= value <= LARGEST:
        raise InputError(f"must be a number between 0 and {LARGEST:g} (is {value:g})", key=name)
    return value


def rate_from_afr(gpus: float, afr: float) -> float:
    """Return the failures a day of `gpus` GPUs.

    `afr` is the annual failure rate of one (0.01 = 1 %).
    """
    return gpus * afr / YEAR_DAYS


def rate_from_node_days(nodes: float, per_1000_node_days: float) -> float:
    """Return the failures a day of `nodes` nodes."""
    return nodes * per_1000_node_days / 1_000


def per_1000_node_days(failures: float, days: float, nodes: float) -> float:
    """Return the observed rate of `failures` in `days` on `nodes` nodes."""
    return failures / (days * nodes) * 1_000


def mttf_seconds(failures_per_day: float) -> float:
    """Return the mean time between two failures; infinite if there are none."""
    return DAY_SECONDS / failures_per_day if failures_per_day > 0 else math.inf


def survival(mttf: float, seconds: float) -> float:
    """Return the probability of no failure within `seconds`: exp(-t/M)."""
    return math.exp(-seconds / mttf)


def young_interval(save: float, mttf: float) -> float:
    """Return Young's interval, the minimum of `save_overhead + lost_overhead`."""
    return math.sqrt(2 * save * mttf) if save else 0.0


def daly_interval(save: float, mttf: float) -> float:
    """Return Daly's higher-order interval, the compute time between saves.

    M where d >= 2M, outside the range of the series.
    """
    if save >= 2 * mttf:
        return mttf
    ratio = save / (2 * mttf)
    return young_interval(save, mttf) * (1 + math.sqrt(ratio) / 3 + ratio / 9) - save


def exact_interval(save: float, mttf: float) -> float:
    """Return the optimal interval between saves under exponential failures.

    It maximises `exact_efficiency` over T = t + d. With x = T/M and c = d/M the condition is
    x - c = 1 - exp(-x). The root is in (c, c + 1], and the difference grows with x, so bisection
    finds it.
    """
    if not save or math.isinf(mttf):
        return young_interval(save, mttf)
    ratio = save / mttf
    low = ratio
    high = ratio + 1
    for _ in range(200):  # far more halvings than a double has bits
        middle = (low + high) / 2
        if middle - ratio + math.expm1(-middle) < 0:
            low = middle
        else:
            high = middle
    return high * mttf - save


def exact_efficiency(
    interval: float, save: float, mttf: float, down: float = 0.0, restore: float = 0.0
) -> float:
    """Return the productive share of the time under exponential failures.

    (T-d) / ((M+D) e^(R/M) (e^(T/M)-1)) with T = t + d.

    Args:
        interval: t.
        save: d.
        mttf: M.
        down: D, seconds in which nothing runs and nothing can fail.
        restore: R, seconds of restoring, in which failures may occur again.
    """
    if math.isinf(mttf):
        return 1 / (1 + ratio_of(save, interval))
    period = interval + save
    if not period:
        # Saving costs nothing and is done all the time.
        return mttf / (mttf + down) * math.exp(-restore / mttf)
    exponent = (restore + period) / mttf
    if exponent > 700:  # e^700 is near the largest double, and the share near 0
        return 0.0
    return interval / ((mttf + down) * math.exp(restore / mttf) * math.expm1(period / mttf))


def ratio_of(save: float, interval: float) -> float:
    """Return d/t, the cost of saving; 0 where saving takes no time."""
    return save / interval if save else 0.0


def lost_share(interval: float, mttf: float) -> float:
    """Return t/(2M), the share lost by failures, on average halfway through t."""
    return interval / (2 * mttf)


def expected_ettr(
    interval: float, save: float, mttf: float, overhead: float, lost: float | None = None
) -> float:
    """Return Meta's E[ETTR] = (1 - (u0 + t/2)/M) / (1 + w/t); never below 0.

    It is within about 5 % of a Monte Carlo simulation.

    Args:
        interval: t.
        save: w.
        mttf: M.
        overhead: u0.
        lost: seconds of work lost at a failure; None: t/2. With emergency snapshots it is half a
            step.
    """
    loss = interval / 2 if lost is None else lost
    return max(0.0, 1 - (overhead + loss) / mttf) / (1 + ratio_of(save, interval))


def availability(mttf: float, repair: float) -> float:
    """Return MTBF / (MTBF + MTTR)."""
    return 1.0 if math.isinf(mttf) else mttf / (mttf + repair)


def binomial_at_most(k: int, n: int, p: float) -> float:
    """Return P[Binomial(n, p) <= k], summed in logarithms to avoid underflow."""
    if p <= 0 or k >= n:
        return 1.0
    if p >= 1:
        return 0.0
    if n * p * (1 - p) > NORMAL_FROM:
        return NormalDist(n * p, math.sqrt(n * p * (1 - p))).cdf(k + 0.5)
    log_p = math.log(p)
    log_q = math.log1p(-p)
    log_n = math.lgamma(n + 1)
    terms = (
        log_n - math.lgamma(i + 1) - math.lgamma(n - i + 1) + i * log_p + (n - i) * log_q
        for i in range(k + 1)
    )
    return min(1.0, math.fsum(math.exp(term) for term in terms))


def standby_quantile(machines: int, down_share: float, quantile: float = 0.99) -> int:
    """Return the warm standbys by ByteRobust's rule, a quantile of Binomial(n, p)."""
    return _smallest(lambda k: binomial_at_most(k, machines, down_share) >= quantile, machines)


def spares_for(nodes: int, down_share: float, target: float) -> int:
    """Return the spares k with which `nodes` nodes are up with probability `target`.

    The smallest k with P[Binomial(n + k, u) <= k] >= target.
    """
    # 2n + 64 spares are enough for any share below one half.
    return _smallest(lambda k: binomial_at_most(k, nodes + k, down_share) >= target, 2 * nodes + 64)


def down_share(per_1000_node_days: float, repair_hours: float) -> float:
    """Return the share of time for which a node is down."""
    days_up = 1_000 / per_1000_node_days if per_1000_node_days > 0 else math.inf
    return 1 - availability(days_up * DAY_SECONDS, repair_hours * HOUR_SECONDS)


def _smallest(enough: Callable[[int], bool], most: int) -> int:
    """Return the smallest k in 0..most with `enough(k)`; `most` if there is none.

    `enough` must be monotonic: once true, it stays true.
    """
    if enough(0):
        return 0
    low = 0
    high = 1
    while high < most and not enough(high):
        low = high
        high = min(most, high * 2)
    while high - low > 1:
        middle = (low + high) // 2
        if enough(middle):
            high = middle
        else:
            low = middle
    return high
