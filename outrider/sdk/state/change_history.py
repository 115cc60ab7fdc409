"""Judge from a script's history whether code that a fault has cut short changes anything.

Most code between two steps only logs. What changes generators, schedulers or counters, such as an
evaluation, recurs: after every n-th step, or at the end of each epoch. So a condition of an exact
resume becomes a warning once the steps before or after the restart show that it applies.
"""

import math
from collections.abc import Callable
from typing import NamedTuple


class ChangeHistory(NamedTuple):
    """After which steps a script's code has changed the RNG state or a small object.

    Attributes:
        changes: after how many steps.
        first: the first of those steps.
        spacing: the greatest common divisor of their distances; 0: there is none yet.
        at_epoch_end: so has the code between two passes over the data.
        draws_each_step: random numbers were drawn after two steps in a row, as a collator does.
        has_evaluated: the script has reported the phase `eval`.
    """

    changes: int = 0
    first: int = 0
    spacing: int = 0
    at_epoch_end: bool = False
    draws_each_step: bool = False
    has_evaluated: bool = False

    def with_change(self, step: int) -> "ChangeHistory":
        """Return the history with a change after this step."""
        if not self.changes:
            return self._replace(changes=1, first=step)
        spacing = math.gcd(self.spacing, step - self.first)
        return self._replace(changes=self.changes + 1, spacing=spacing)

    def fits(self, unseen: int, newest: int) -> bool:
        """Return whether a change after the step `unseen` fits those up to the step `newest`."""
        if not self.changes:
            return False
        period = math.gcd(self.spacing, unseen - self.first)
        if period == self.spacing:
            return True
        # A shorter period: `step % period` or `(step + 1) % period`, and no other turn is missing.
        offset = self.first % period
        turns = len(range(offset or period, newest + 1, period))
        return offset in (0, period - 1) and turns <= self.changes + 1


#: Returns whether a history up to a step shows that a condition applies.
Evidence = Callable[[ChangeHistory, int], bool]


class ChangeWatch:
    """Keeps the history of one rank, and the conditions that wait for evidence.

    Args:
        report: warns of a condition.

    Attributes:
        history: is saved with each step.
    """

    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report
        self.history = ChangeHistory()
        self._pending: dict[str, Evidence] = {}
        self._last_draw: int | None = None

    def note_change(self, step: int, *, has_drawn: bool) -> None:
        """Note that the code after a step has changed something. `has_drawn`: the RNG state."""
        self.history = self.history.with_change(step)
        if has_drawn:
            if self._last_draw == step - 1:
                self.history = self.history._replace(draws_each_step=True)
            self._last_draw = step
        self._check(step)

    def note_new_order(self, step: int) -> None:
        """Note that a pass has begun after a step. Its order is drawn, whatever else is."""
        self._last_draw = step

    def note_change_at_epoch_end(self, step: int) -> None:
        """Note that the code between two passes has changed something."""
        self.history = self.history._replace(at_epoch_end=True)
        self._check(step)

    def report_on_evidence(self, condition: str, evidence: Evidence, step: int) -> None:
        """Warn of a condition now, or after the first later step that gives the evidence."""
        self._pending[condition] = evidence
        self._check(step)

    def note_evaluation(self) -> None:
        """Note that an evaluation begins."""
        self.history = self.history._replace(has_evaluated=True)

    def report_unless_evaluated(self) -> None:
        """Warn at the end of a script whose only evaluation may be the one that was cut short."""
        if not self.history.has_evaluated:
            for condition in self._pending:
                self._report(condition)
            self._pending.clear()

    def _check(self, step: int) -> None:
        for condition, evidence in list(self._pending.items()):
            if evidence(self.history, step):
                del self._pending[condition]
                self._report(condition)
