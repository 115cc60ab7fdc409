"""Divide the time of a restart into its phases. No clock and no I/O.

The coordinator knows the time until it starts the next attempt, and the launcher of rank 0 knows
the rest. Only durations pass between them, so their clocks need not agree.
"""

import math
from collections.abc import Iterable, Mapping
from typing import Final

from outrider.launcher.messages import Downtime
from outrider.model.restart_phases import RestartPhases
from outrider.protocol.start_times import Mark, Moment

#: Reports of writing ranks that are further apart belong to different snapshots, seconds.
_WRITING_GAP_SECONDS: Final = 2.5


class DowntimeClock:
    """The coordinator's times between two attempts, in seconds of its clock."""

    def __init__(self) -> None:
        self._fault_t: float | None = None
        self._last_step_t = -math.inf
        self._writing = (-math.inf, -math.inf)  # first and last report of the newest snapshot
        self._stop_t: float | None = None
        self._stopped_t: float | None = None

    def on_writing(self, now: float) -> None:
        """Note that a rank is writing a snapshot."""
        first, last = self._writing
        self._writing = (first if now - last < _WRITING_GAP_SECONDS else now, now)

    def on_stop(self, fault_t: float | None, now: float) -> None:
        """Note that the ranks are told to end. `fault_t` counts if their last step is unknown."""
        if self._stop_t is None:
            self._fault_t = fault_t
            self._stop_t = now

    def on_last_step(self, t: float) -> None:
        """Note when the ranks of a node have finished their last step."""
        self._last_step_t = max(self._last_step_t, t)

    def on_stopped(self, now: float) -> None:
        """Note that all ranks have ended."""
        self._stopped_t = now

    def until(self, now: float) -> Downtime | None:
        """Return the times of a restart that begins now; None: no stop of an attempt was seen."""
        if self._stop_t is None or self._stopped_t is None:
            return None
        known = (
            t for t in (self._last_step_t, self._fault_t) if t is not None and math.isfinite(t)
        )
        fault_t = min([self._stop_t, *known])
        first, last = self._writing
        # A hung job is saved at its alert, and then waits for its limit. That wait is detection.
        is_awaited = last >= max(fault_t, self._stop_t - _WRITING_GAP_SECONDS)
        saving_t = min(max(first, fault_t), self._stop_t) if is_awaited else self._stop_t
        return Downtime(saving_t - fault_t, self._stopped_t - saving_t, now - self._stopped_t)


def restart_phases(
    downtime: Downtime, start_ns: int, ranks: Iterable[Mapping[Mark, Moment]]
) -> RestartPhases:
    """Return the phases of the rank that was ready for its first step last.

    Args:
        start_ns: when the launcher was told to start the ranks.
        ranks: the marks of ranks that have finished that step.
    """
    marks = max(ranks, key=_ready)
    process, ready, stepped = marks[Mark.PROCESS], _ready(marks), marks[Mark.FIRST_STEP]
    restore = 0.0
    if Mark.RESTORE_BEGIN in marks and marks.get(Mark.RESTORE_END, stepped) < stepped:
        restore = _without_imports(marks[Mark.RESTORE_BEGIN], marks[Mark.RESTORE_END])
    seconds = {
        "detection": downtime.detection_seconds,
        "saving": downtime.saving_seconds,
        "start": downtime.waiting_seconds + (process.ns - start_ns) / 1e9,
        "imports": stepped.imports_ns / 1e9,
        "setup": _without_imports(process, ready) - restore,
        "restore": restore,
        "first_step": _without_imports(ready, stepped),
    }
    return RestartPhases(**{name: round(max(0.0, value), 3) for name, value in seconds.items()})


def _ready(marks: Mapping[Mark, Moment]) -> Moment:
    """Return the end of a rank's set-up."""
    moments = (marks.get(mark) for mark in (Mark.PROCESS, Mark.OPTIMIZER, Mark.RESTORE_END))
    return max(moment for moment in moments if moment and moment <= marks[Mark.FIRST_STEP])


def _without_imports(begin: Moment, end: Moment) -> float:
    return ((end.ns - end.imports_ns) - (begin.ns - begin.imports_ns)) / 1e9
