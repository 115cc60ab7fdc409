"""Re-evaluate suspected loss regressions by how the run ended and how much progress it kept.

During a run it is unknown how far the loss will rise; at its end that is known.
"""

import math
from dataclasses import replace
from enum import Enum, auto
from statistics import median
from typing import Final

from detectors.core.rules.analysis.loss_trend import LASTING_RISE
from detectors.inspect.findings import Finding

#: Losses whose median is a level.
LEVEL_REPORTS: Final = 16
#: A run that loses less than this share of its loss's fall has kept what it has learnt.
LOST_SHARE_MAX: Final = 0.25
#: A loss below this share of its first value has fitted its data, and may be rounded to 0.
FITTED_SHARE: Final = 0.005
#: Reasons of votes that take another sign for a NaN.
_INFERRED_NAN: Final = ("zero", "loss_missing")
_COMPARE_SNAPSHOTS_ADVICE: Final = (
    "Evaluate the last snapshot and one from before the rise, and keep the better."
)
_RUN_CONTINUED_TEXT: Final = "The run went on to its last step"


class RunEnding(Enum):
    """What a file shows of its run's end. `UNKNOWN`: neither a failure nor steps left to make."""

    NOT_REACHED = auto()
    UNKNOWN = auto()
    REACHED = auto()


class Levels:
    """The first and the best level of a run's loss."""

    def __init__(self) -> None:
        self._block: list[float] = []
        self.first = math.nan
        self.best = math.inf
        #: The first loss, and the newest one that is not 0.
        self._start = math.nan
        self._newest = math.nan
        #: The level with which the epoch before ended, if each epoch counts its own steps.
        self.epoch_before: float | None = None

    def add(self, loss: float) -> None:
        """Add a finite loss."""
        if loss:
            self._newest = loss
        self._block.append(loss)
        if len(self._block) == LEVEL_REPORTS:
            level = median(self._block)
            if math.isnan(self.first):
                self.first = level
                self._start = self._block[0]
            self._block.clear()
            self.best = min(self.best, level)

    def keeps_most_progress(self, last: float) -> bool:
        """Return whether a loss that ends at the level `last` has kept most of its fall."""
        return last - self.best < LOST_SHARE_MAX * (self.first - self.best)

    def has_fitted(self) -> bool:
        """Return whether the loss has come down to nearly 0, and has not jumped there."""
        start = self._block[0] if self._block and math.isnan(self._start) else self._start
        return 0 < self._newest < FITTED_SHARE * start


def refuted(
    found: Finding, reason: str | None, levels: Levels, *, has_real_losses: bool
) -> Finding:
    """Make a note of a finding whose sign the other losses explain.

    Args:
        reason: the code of its vote.
        has_real_losses: finite losses other than 0 have followed the vote.
    """
    if reason in ("zero", "exactly_equal") and levels.has_fitted():
        return _note(found, "But it had come down to nearly 0 before: the model fits its data.")
    if reason in _INFERRED_NAN and has_real_losses:
        return _note(found, "But real losses follow, which corrupted weights do not give.")
    return found


def as_usual(found: Finding, levels: Levels, last: float) -> Finding | None:
    """Make a note of a rise to `last` that is usual in its run; None: it is not."""
    before = levels.epoch_before
    if before is not None and last - before <= LASTING_RISE * abs(before):
        return _note(found, "But the epoch before ended as high, as with sorted data or a sum.")
    return None


def in_hindsight(found: Finding, end: RunEnding) -> Finding:
    """Make a note of what has healed, and of a trend, where nothing is left to watch."""
    if found.response != "watch" or found.prevents_healthy_verdict or end is RunEnding.NOT_REACHED:
        return found
    is_healed = found.state == "resolved" and found.fault in ("job.loss_spike", "job.loss_stagnant")
    if end is RunEnding.REACHED and (
        is_healed or found.fault in ("job.loss_stagnant", "job.straggler")
    ):
        return replace(
            found, response="ignore", explanation=f"{found.explanation} {_RUN_CONTINUED_TEXT}."
        )
    return replace(found, response="ignore") if is_healed else found


def at_the_end(found: Finding, levels: Levels, last: float) -> Finding:
    """Judge a rise or a flat loss with which a finished run ends, at the level `last`.

    Nothing can be stopped any more, so nobody is paged.
    """
    is_rise = found.fault == "job.loss_spike"
    has_paged = found.response == "page"
    if not levels.keeps_most_progress(last):
        why = f"{found.explanation} {_RUN_CONTINUED_TEXT}, but its last weights may be of no use."
        steps = (_COMPARE_SNAPSHOTS_ADVICE, *found.next_steps) if is_rise else found.next_steps
    else:
        kept = (
            f"{_RUN_CONTINUED_TEXT}, and has kept most of the fall of its loss: "
            f"from {levels.first:.4g} to {last:.4g}."
        )
        if not (is_rise and has_paged):
            return _note(found, kept)
        why = f"{found.explanation} {kept}"
        steps = (_COMPARE_SNAPSHOTS_ADVICE,)
    return replace(
        found,
        explanation=why,
        response="watch",
        prevents_healthy_verdict=has_paged,
        next_steps=steps,
    )


def _note(found: Finding, why: str) -> Finding:
    explanation = f"{found.explanation} {why}"
    return replace(
        found, explanation=explanation, response="ignore", state="resolved", next_steps=()
    )
