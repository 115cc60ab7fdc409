"""Measure step times by the time stamps of step lines, for logs that print no step time."""

from collections import deque
from dataclasses import replace
from statistics import median
from typing import Final

from detectors.inspect.findings import Finding
from detectors.inspect.train_log.loss_regressions import RunEnding

#: Stamps may have whole seconds, so lines that are closer than this are measured together.
_INTERVAL_SECONDS_MIN: Final = 5.0
#: Measurements whose median is the job's step time.
_WINDOW: Final = 9
#: Stamps also count evaluations and saves, so a smaller slowdown is only a note.
_SLOWDOWN_MIN: Final = 2.0
_FIND_CHANGE_ADVICE: Final = (
    "Find out what changed at that step: the data, the settings, the storage, or a node's GPU or "
    "network link."
)


class StampedStepTimes:
    """The step times of one file."""

    def __init__(self) -> None:
        #: Step and stamp of each rank's line from which its next step time is measured.
        self._starts: dict[int | None, tuple[int, float]] = {}
        self._first: list[float] = []
        self._newest: deque[float] = deque(maxlen=_WINDOW)

    def add(self, rank: int | None, step: int, wall: float) -> float | None:
        """Add a step line; return the mean step time since the last measurement, if one is due."""
        start_step, start_wall = self._starts.setdefault(rank, (step, wall))
        if step <= start_step or 0 <= wall - start_wall < _INTERVAL_SECONDS_MIN:
            return None
        self._starts[rank] = (step, wall)
        if wall < start_wall:
            return None
        seconds = (wall - start_wall) / (step - start_step)
        self._newest.append(seconds)
        if len(self._first) < _WINDOW:
            self._first.append(seconds)
        return seconds

    def restart(self) -> None:
        """Leave out the time until the next line: the steps count from elsewhere."""
        self._starts.clear()

    def confirm(self, slowdown: Finding, end: RunEnding) -> Finding:
        """Return the rules' finding of a slowdown; a note if it rests on stamps, and is weak."""
        if not self._first:
            return slowdown
        is_large = median(self._newest) >= _SLOWDOWN_MIN * median(self._first)
        if not is_large or end is RunEnding.REACHED or slowdown.state != "open":
            return replace(slowdown, response="ignore")
        return replace(slowdown, prevents_healthy_verdict=True, next_steps=(_FIND_CHANGE_ADVICE,))
