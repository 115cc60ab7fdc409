"""Detect a flat loss: one that suddenly loses its batch-to-batch noise, or never had any.

A smoothed or converging loss changes less and less. That does not count as flat here; its trend is
evaluated in `loss_trend.py`.
"""

from collections import deque
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from detectors.core.rules.analysis.loss_trend import FALL_MIN

#: A loss is flat if its changes are this share of what they were, or if its spread is less than
#: this share of the loss itself.
FLAT_SHARE, FLAT_SPREAD = 0.02, 2e-4
#: A small spread counts if the changes have shrunk to this share, or if the loss has never fallen.
SUDDEN_SHARE: Final = 0.2
#: Judgements whose usual changes are remembered.
JUDGEMENTS: Final = 12
#: If this share of the changes are falls, they show what is learnt and not the noise of batches.
FALLS_SHARE: Final = 0.75


class Flatness:
    """Compares how much a loss changes with how much it changed shortly before."""

    def __init__(self) -> None:
        #: Usual changes at the last judgements at which the loss was not flat.
        self._before: deque[float] = deque(maxlen=JUDGEMENTS)
        #: The same, with 0 for changes that were a steady fall.
        self._noise: deque[float] = deque(maxlen=JUDGEMENTS)

    def judge(
        self,
        changes: float,
        losses: Sequence[float],
        recent: Sequence[float],
        enough: float,
        first: float | None,
    ) -> str:
        """Return in words how flat the loss is; empty: it is not.

        Args:
            changes: the usual change between two losses, now.
            losses: those between which that change is the usual one.
            recent: the newest losses; with fewer than `enough`, none is flat.
            first: the first level of the run, if it is known.
        """
        text = self._describe(changes, recent, first) if len(recent) >= enough else ""
        if not text:
            self._before.append(changes)
            self._noise.append(0.0 if _falls_steadily(losses, changes) else changes)
        return text

    def _describe(self, changes: float, recent: Sequence[float], first: float | None) -> str:
        loss = recent[-1]
        least = FLAT_SPREAD * abs(loss)
        if changes < least and max(recent) - min(recent) < least:
            has_fallen = first is not None and first - loss > FALL_MIN * abs(first)
            if changes < SUDDEN_SHARE * max(self._before, default=0.0) or not has_fallen:
                return f"the loss has changed by less than {least:.2g} in {len(recent)} reports"
        noise = max(self._noise, default=0.0)
        # A loss that has fallen near 0 changes little, too.
        if changes < FLAT_SHARE * min(noise, abs(loss)) and not _falls(recent):
            return f"the loss changes by {changes / noise:.1%} of what it changed shortly before"
        return ""


def _falls_steadily(losses: Sequence[float], changes: float) -> bool:
    """Return whether nearly each loss is below the one before, as means of epochs are at first."""
    if losses[0] - losses[-1] < changes * len(losses) / 4:  # the usual case needs no loop
        return False
    falls = sum(later < earlier for earlier, later in pairwise(losses))
    return falls >= FALLS_SHARE * (len(losses) - 1)


def _falls(losses: Sequence[float]) -> bool:
    """Return whether most of what some losses have changed is a fall."""
    way = sum(abs(later - earlier) for earlier, later in pairwise(losses))
    return losses[0] - losses[-1] > way / 2
