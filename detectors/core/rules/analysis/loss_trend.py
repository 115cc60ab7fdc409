"""Track the long-term trend of a loss: whether it still falls, or stays above its best level.

A job that names a reference run is also compared with that run.

All checks use windows that grow with the run, in constant memory. Steps are counted over the whole
run, so a resumed job continues its history.
"""

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Final

from detectors.core.cluster.engine_memory import KnownLoss

#: The trend is judged this many times while the number of steps doubles, from `TREND_STEPS` on.
SPANS_PER_DOUBLING: Final = 4
#: Before, a learning rate is still warming up.
TREND_STEPS: Final = 1024
#: A healthy loss falls by more than this share while the number of steps grows fourfold. Those of
#: four public language models fall by 9 % or more at their end.
FALL_MIN: Final = 0.06
#: Judgements in a row that make a loss stagnant: a whole doubling of the steps.
STAGNANT_CHECKS: Final = SPANS_PER_DOUBLING + 1
#: Losses that the earlier and the later window must have.
EARLY_REPORTS, LATE_REPORTS = 6, 12

#: Losses whose median is a level.
BLOCK_REPORTS: Final = 8
#: A loss this far above its best level for so many blocks has diverged, unless it is healing.
#: Healthy public runs stay 1.3 times as high for a while after a change of their schedule.
FAR_RISE, FAR_BLOCKS = 0.35, 5
#: A smaller rise counts once it has lasted for as many steps as the run needed to get that low.
LASTING_RISE, LASTING_BLOCKS = 0.08, 6
#: A rise must exceed the usual change between two losses so many times, and this share of the first
#: level: near 0, every change is a large share of a loss.
RISE_CHANGES, RISE_OF_FIRST = 1.5, 0.01
#: A far rise must exceed that change so many times. The best of many noisy levels is a lucky one,
#: about one such change below the true level.
FAR_CHANGES: Final = 2.0
#: A policy's loss begins within this distance of 0, and healthy ones wander by less than that rise.
#: The normalized advantages that it weighs have a mean of 0 and a spread of 1.
AROUND_ZERO, AROUND_ZERO_RISE = 0.1, 1.0
#: A rise is healing if no more than this share of its recent height is left.
HEALING_SHARE: Final = 0.75
#: A loss is far from its reference run if it is higher by this share, for `FAR_BLOCKS` levels and
#: while the number of steps doubles: in the beginning a small delay is a large difference.
REFERENCE_RISE: Final = 0.25
#: Gradients have exploded if their norm is so many times the usual one, of the last so many.
NORM_TIMES, NORM_REPORTS = 10.0, 64


class Trend:
    """Compares the newest half of a run with the time when it had a quarter of those steps."""

    def __init__(self) -> None:
        #: Number of a span of steps -> sum and count of its losses.
        self._spans: dict[int, tuple[float, int]] = {}
        self._span = 0
        self._span_end = 0.0
        self._sum = 0.0
        self._count = 0
        self.checks = 0
        #: In words, while the loss is stagnant; else empty.
        self.stagnation = ""

    def add(self, step: int, loss: float) -> bool:
        """Add a loss; return whether the trend was judged."""
        is_due = step >= self._span_end
        if is_due:
            self._spans[self._span] = self._sum, self._count
            self._span = int(SPANS_PER_DOUBLING * math.log2(max(step, 1)))
            self._span_end = 2 ** ((self._span + 1) / SPANS_PER_DOUBLING)
            self._sum, self._count = 0.0, 0
            oldest = self._span - 3 * SPANS_PER_DOUBLING
            self._spans = {span: totals for span, totals in self._spans.items() if span >= oldest}
            if step >= TREND_STEPS:
                self._judge(step)
        self._sum += loss
        self._count += 1
        return is_due

    def all_spans(self) -> dict[int, tuple[float, int]]:
        """Return the spans, with the one that has not ended."""
        return self._spans | {self._span: (self._sum, self._count)}

    def recall(self, known: KnownLoss) -> None:
        """Continue from the memory of a witness."""
        self._spans = dict(known.spans)
        self._span = max(known.spans, default=0)
        self._span_end = 2 ** ((self._span + 1) / SPANS_PER_DOUBLING)
        self._sum, self._count = self._spans.pop(self._span, (0.0, 0))
        self.checks = known.checks

    def _judge(self, step: int) -> None:
        early, late = self._mean(3, EARLY_REPORTS), self._mean(1, LATE_REPORTS)
        # A loss that rises is another fault, and one that is not positive has no scale.
        is_flat = early > 0 and abs(1 - late / early) < FALL_MIN
        self.checks = self.checks + 1 if is_flat else 0
        self.stagnation = ""
        if self.checks >= STAGNANT_CHECKS:
            self.stagnation = (
                f"the loss has stopped falling: {early:.4g} in steps {step // 8} to {step // 4}, "
                f"{late:.4g} since step {step // 2}"
            )

    def _mean(self, doublings: int, reports: int) -> float:
        """Return the mean of the doubling that began so many ago; NaN with too few losses."""
        first = self._span - doublings * SPANS_PER_DOUBLING
        spans = [self._spans.get(first + offset, (0.0, 0)) for offset in range(SPANS_PER_DOUBLING)]
        count = sum(count for _, count in spans)
        return sum(total for total, _ in spans) / count if count >= reports else math.nan


@dataclass(frozen=True, slots=True)
class _Block:
    step: int
    level: float


class BestLevel:
    """Remembers the lowest level of a loss, and notices that it stays above it."""

    def __init__(self) -> None:
        self._losses: list[float] = []
        self.first: float | None = None
        #: Whether the first losses were around 0, so that a share of their level means nothing.
        self.is_around_zero = False
        self.best = _Block(-1, math.inf)
        #: By how much the newest levels in a row are higher, and since which step they are.
        self.higher: deque[float] = deque(maxlen=LASTING_BLOCKS)
        self.higher_since = 0
        #: In words, from when the loss has diverged until it is back; else empty.
        self.divergence = ""

    @property
    def least_rise(self) -> float:
        """By how much the loss may rise, whatever its level is."""
        return AROUND_ZERO_RISE if self.is_around_zero else 0.0

    def add(self, step: int, loss: float, changes: Sequence[float]) -> bool:
        """Add a loss; return whether its level was judged. `changes`: between recent losses."""
        self._losses.append(loss)
        if self.first is None:
            self.is_around_zero = _is_around_zero(self._losses)
        if len(self._losses) < BLOCK_REPORTS:
            return False
        level = median(self._losses)
        self._losses.clear()
        self.first = level if self.first is None else self.first
        rise, best = level - self.best.level, self.best.level
        if rise < 0:
            self.best = _Block(step, level)
        is_higher = (
            rise > LASTING_RISE * best > 0
            and rise > max(RISE_OF_FIRST * self.first, self.least_rise)
            and rise > RISE_CHANGES * median(changes or (0.0,))
        )
        if not is_higher:
            self.higher.clear()
            self.divergence = ""
            return True
        if not self.higher:
            self.higher_since = step
        self.higher.append(rise)
        rises = list(self.higher)
        far = max(FAR_RISE * best, FAR_CHANGES * median(changes or (0.0,)))
        is_far = len(rises) >= FAR_BLOCKS and min(rises[-FAR_BLOCKS:]) > far
        lasts = len(rises) >= LASTING_BLOCKS and step - self.higher_since >= self.best.step
        if self.divergence or ((is_far or lasts) and not is_healing(rises)):
            self.divergence = (
                f"the loss is {level:.4g}, and has been above its best level of {best:.4g} "
                f"(step {self.best.step}) since step {self.higher_since}"
            )
        return True


def _is_around_zero(first: Sequence[float]) -> bool:
    """Return whether the first losses of a run reach 0, or grow out of it as a KL penalty does."""
    level, lowest = median(first), min(first)
    return abs(level) < AROUND_ZERO and (lowest <= 0 or first[0] == lowest <= level / 4)


class ReferenceGap:
    """Notices that a loss stays far above that of a reference run at the same steps."""

    def __init__(self) -> None:
        self._shares: list[float] = []
        #: By what share the newest levels in a row are far higher, and since which step they are.
        self._higher: deque[float] = deque(maxlen=FAR_BLOCKS)
        self._higher_since = 0
        #: In words, from when the loss is far from its reference until it is near again.
        self.distance = ""

    def add(self, step: int, loss: float, reference: float) -> bool:
        """Add a loss and that of the reference; return whether they were judged."""
        self._shares.append(loss / reference - 1)
        if len(self._shares) < BLOCK_REPORTS:
            return False
        share = median(self._shares)
        self._shares.clear()
        if share < (REFERENCE_RISE / 2 if self.distance else REFERENCE_RISE):
            self._higher.clear()
            self.distance = ""
            return True
        if not self._higher:
            self._higher_since = step
        self._higher.append(share)
        lasts = len(self._higher) == FAR_BLOCKS and step >= 2 * self._higher_since
        if lasts and not is_healing(self._higher):
            self.distance = (
                f"the loss is {share:.0%} above that of its reference run, and has been far above "
                f"it since step {self._higher_since}"
            )
        return True


class SpikeNorms:
    """Compares the gradient norms within a spike of the loss with those before it."""

    def __init__(self) -> None:
        self._usual: deque[float] = deque(maxlen=NORM_REPORTS)
        self._newest: deque[float] = deque(maxlen=BLOCK_REPORTS)

    def add(self, norm: float, *, in_spike: bool) -> None:
        """Add a finite norm above 0."""
        if in_spike:
            self._newest.append(norm)
        else:
            self._usual.append(norm)
            self._newest.clear()

    def explosion(self) -> str:
        """Return in words that the newest norms of the spike are far too high; else empty."""
        if len(self._usual) < BLOCK_REPORTS or not self._newest:
            return ""
        times = median(self._newest) / median(self._usual)
        if times < NORM_TIMES:
            return ""
        return f"the gradient norm is {times:.0f} times its usual value"


@dataclass(slots=True)
class LossCurve:
    """What is known of a job's run, over all of its attempts."""

    trend: Trend = field(default_factory=Trend)
    level: BestLevel = field(default_factory=BestLevel)
    reference: ReferenceGap = field(default_factory=ReferenceGap)
    #: Whether it has reported a gradient norm above 0: without clipping, some trainers never do.
    has_norm: bool = False

    def memory(self, launch: str) -> KnownLoss | None:
        """Return what a restarted witness needs; None: there is no level yet."""
        level = self.level
        if level.first is None:
            return None
        return KnownLoss(
            launch=launch,
            first=level.first,
            best=level.best.level,
            best_step=level.best.step,
            higher=tuple(level.higher),
            higher_since=level.higher_since,
            spans=self.trend.all_spans(),
            checks=self.trend.checks,
            has_norm=self.has_norm,
            is_around_zero=level.is_around_zero,
        )

    def recall(self, known: KnownLoss) -> None:
        """Continue from what `memory` returned."""
        self.trend.recall(known)
        self.level.first = known.first
        self.level.is_around_zero = known.is_around_zero
        self.level.best = _Block(known.best_step, known.best)
        self.level.higher.extend(known.higher)
        self.level.higher_since = known.higher_since
        self.has_norm = known.has_norm


def is_healing(rises: Sequence[float]) -> bool:
    """Return whether the newest of some heights above the usual level is clearly the lower."""
    return rises[-1] <= HEALING_SHARE * max(rises)
