"""Detect that a job's step time exceeds its baseline: in a burst, as a shift, or by slow drift.

Slow steps never become the baseline, so a finding ends only when the job is as fast as before.
"""

import math
from collections import deque
from statistics import median
from typing import Final, NamedTuple

from detectors.core.cluster.engine_memory import KnownStepTime
from detectors.core.cluster.window import Median
from outrider.config.detection import ReadingLimits

#: Steps before a job has a usual step to compare with.
BASE_STEPS: Final = 20
#: A level is the median of at least so many steps, and of `slow_steps_seconds_min`.
BLOCK_STEPS: Final = 32
#: Levels that are compared with as many before them.
LEVELS: Final = 4
#: A job has become slower if all of these are so many times those before. In ten public runs the
#: ratio stays below 1.03 apart from real slowdowns.
SHIFT_RATIO: Final = 1.06
#: It has decayed at so many times its best level. Those runs drift by up to 1.1.
DECAY_RATIO: Final = 1.25
#: Steps of one level that are kept; a job of very short steps needs no more.
BLOCK_STEPS_MAX: Final = 1024
#: The loaders cause slow steps if the ranks wait for data in this share of the lost time. A
#: diagnosis then holds until the share has moved past the first by the second.
DATA_SHARE: Final = 0.5
DATA_SHARE_MARGIN: Final = 0.25


class Slowness(NamedTuple):
    """A finding. `code`: its reason; `is_urgent`: it pages; `lacks_data`: the loaders cause it.

    `ratio`: how many times as long as before a step takes.
    """

    text: str
    code: str
    ratio: float
    is_urgent: bool = True
    lacks_data: bool = False


class JobStepTime:
    """The step times of one job, in seconds."""

    def __init__(self, limits: ReadingLimits) -> None:
        self._limits = limits
        self._usual = Median(64)
        self._usual_data = Median(64)
        #: No step in `_usual` is shorter, so most steps are judged without its median.
        self._shortest = math.inf
        self._streak = 0
        self._streak_seconds = 0.0
        self._streak_data_seconds = 0.0
        #: Whether the loaders cause the present streak; None: it has no diagnosis yet.
        self._lacks_data: bool | None = None
        self._block: list[float] = []
        self._block_seconds = 0.0
        self._levels: deque[float] = deque(maxlen=2 * LEVELS + 1)
        self._best = math.inf
        #: The level that the job had before it became slower; None: it has not.
        self._before: float | None = None
        self._lasting: Slowness | None = None

    def add(self, seconds: float, data_seconds: float) -> Slowness | None:
        """Add a step, and the part of it that at least half of the ranks waited for data."""
        # Otherwise the levels would report a stall of the loaders again once it is over.
        if not self._lacks_data:
            self._add_to_level(seconds)
        limits = self._limits
        usual = None
        if seconds > limits.slow_step_ratio * self._shortest and len(self._usual) >= BASE_STEPS:
            usual = self._usual.value
            self._shortest = self._usual.quantile(0.0) or 0.0
        if usual is None or seconds <= limits.slow_step_ratio * usual:
            if seconds < self._shortest:  # noqa: PLR1730 (`min` is slower)
                self._shortest = seconds
            self._streak = 0
            self._streak_seconds = self._streak_data_seconds = 0.0
            self._lacks_data = None
            self._usual.add(seconds)
            self._usual_data.add(data_seconds)
            return self._lasting
        self._streak += 1
        self._streak_seconds += seconds
        self._streak_data_seconds += data_seconds
        if self._streak < limits.slow_steps or self._streak_seconds < limits.slow_steps_seconds_min:
            return self._lasting
        ratio = limits.slow_step_ratio
        text = f"{self._streak} steps in a row take more than {ratio} times the usual {usual:.2f} s"
        usual_data = self._usual_data.value or 0.0
        waited = self._streak_data_seconds - self._streak * usual_data
        lost = self._streak_seconds - self._streak * usual
        share = DATA_SHARE
        if self._lacks_data is not None:
            share += -DATA_SHARE_MARGIN if self._lacks_data else DATA_SHARE_MARGIN
        self._lacks_data = waited >= share * lost
        if self._lacks_data:
            text += f": the ranks wait {data_seconds:.2f} s of each for data"
            return Slowness(text, "all_starved", seconds / usual, lacks_data=True)
        return Slowness(text, "slow_series", seconds / usual)

    def memory(self, launch: str, ranks: int) -> KnownStepTime | None:
        """Return what a restarted witness needs; None: there is no level yet."""
        if not self._levels:
            return None
        levels = tuple(self._levels)
        return KnownStepTime(
            launch=launch, ranks=ranks, best=self._best, before=self._before, levels=levels
        )

    def recall(self, known: KnownStepTime) -> None:
        """Continue from what `memory` returned."""
        self._best = known.best
        self._before = known.before
        self._levels.extend(known.levels)
        if len(self._levels) >= LEVELS:
            self._judge_levels(list(self._levels))

    def _add_to_level(self, seconds: float) -> None:
        block = self._block
        if len(block) < BLOCK_STEPS_MAX:
            block.append(seconds)
        self._block_seconds += seconds
        if len(block) < BLOCK_STEPS or self._block_seconds < self._limits.slow_steps_seconds_min:
            return
        self._levels.append(median(block))
        block.clear()
        self._block_seconds = 0.0
        if len(self._levels) >= LEVELS:
            self._judge_levels(list(self._levels))

    def _judge_levels(self, levels: list[float]) -> None:
        newest = levels[-LEVELS:]
        self._best = min(self._best, median(newest))
        # The level between the two parts may hold steps of both.
        if self._before is None and len(levels) > 2 * LEVELS:
            before = median(levels[:LEVELS])
            self._before = before if min(newest) >= SHIFT_RATIO * before else None
        if self._before is not None and newest[-1] < math.sqrt(SHIFT_RATIO) * self._before:
            self._before = None
        had_decayed = self._lasting is not None and self._lasting.is_urgent
        if min(newest) >= (math.sqrt(DECAY_RATIO) if had_decayed else DECAY_RATIO) * self._best:
            text = f"a step takes {newest[-1]:.2f} s, and once took {self._best:.2f} s"
            self._lasting = Slowness(text, "decayed", newest[-1] / self._best)
        elif self._before is not None:
            text = f"a step takes {newest[-1]:.2f} s, and took {self._before:.2f} s before"
            self._lasting = Slowness(text, "slower", newest[-1] / self._before, is_urgent=False)
        else:
            self._lasting = None
