"""Decide whether a job may restart again: count its consecutive failures without progress.

The site and the launchers both use this budget, each with its own limit. A new snapshot is
progress. Without one, as for a job with its own checkpoints, the steps decide.
"""

from dataclasses import dataclass
from typing import Final

import msgspec

#: An attempt that makes steps for this long has made progress, seconds. Some jobs number them from
#: 0 in each attempt, so a long time counts as well as a later step.
TRAINING_SECONDS: Final = 600.0
#: An attempt of which only the processes are visible has made progress after this long, seconds.
RUNNING_SECONDS: Final = 3600.0
#: Failures this close together in a job's steps are at the same step: reports are late. Seconds.
SAME_STEP_SECONDS: Final = 5.0
#: Two attempts whose durations differ by less than this share may have failed at the same step.
SAME_DURATION_SHARE: Final = 0.1


class FirstStep(msgspec.Struct, frozen=True, array_like=True):
    """The first step that the witnesses have shown of an attempt, and when."""

    attempt: int
    step: int
    t: float


@dataclass(frozen=True, slots=True)
class AttemptSteps:
    """The first and the newest step that are known of an attempt, and when."""

    first_step: int
    first_t: float
    step: int
    step_t: float

    @property
    def seconds(self) -> float:
        """How long the attempt has made steps."""
        return self.step_t - self.first_t

    @property
    def uncertainty(self) -> float:
        """By how many steps the newest one may differ from the step of a failure."""
        steps_a_second = (self.step - self.first_step) / max(self.seconds, 1.0)
        return 1 + steps_a_second * SAME_STEP_SECONDS


@dataclass(frozen=True, slots=True)
class UnnumberedSteps:
    """An attempt that has trained without reporting step numbers. Its duration stands in for them.

    Attributes:
        previous_seconds: the duration of the attempt that failed before it; 0: none did.
    """

    seconds: float
    previous_seconds: float = 0.0


class FailureCount(msgspec.Struct, omit_defaults=True):
    """How often a job has failed without progress. It does not change while the job trains.

    Attributes:
        committed: step of its newest snapshot at the last failure. A rollback lowers it.
        attempt: the last one that was counted.
        failed_step, furthest_step: of the last counted failure, and the highest of them.
        first_step: of the newest attempt that has made any.
    """

    committed: int = -1
    failures: int = 0
    attempt: int = -1
    failed_step: int | None = None
    furthest_step: int | None = None
    first_step: FirstStep | None = None

    def note_snapshot(self, step: int) -> None:
        """Note a committed snapshot: a newer one ends a series of failures."""
        if step > self.committed:
            self.failures = 0

    def note_step(self, attempt: int, step: int, now: float) -> None:
        """Note a step of an attempt, as a witness sees it."""
        if self.first_step is None or attempt != self.first_step.attempt:
            self.first_step = FirstStep(attempt, step, now)

    def add_failure(
        self,
        attempt: int,
        steps: AttemptSteps | UnnumberedSteps | None,
        committed: int,
        unseen_seconds: float,
    ) -> None:
        """Count the failure of an attempt, once: a second fault only amends its recovery.

        Args:
            steps: None if the attempt has made none.
            committed: step of the job's newest snapshot; -1: none is known.
            unseen_seconds: how long the attempt has run, if it has reported no progress at all.
        """
        if attempt == self.attempt:
            return
        if steps is None:
            has_progressed = self.first_step is None and unseen_seconds >= RUNNING_SECONDS
        elif isinstance(steps, UnnumberedSteps):
            difference = abs(steps.seconds - steps.previous_seconds)
            is_same_step = difference <= SAME_DURATION_SHARE * steps.seconds
            has_progressed = not is_same_step and steps.seconds >= TRAINING_SECONDS
        else:
            has_progressed = self._has_progressed(steps)
            self.failed_step = step = steps.step
            self.furthest_step = step if has_progressed else max(step, self.furthest_step or 0)
        if committed >= 0:
            self.committed = committed
        self.attempt = attempt
        self.failures = 1 if has_progressed else self.failures + 1

    def allows_restart(self, restarts_max: int) -> bool:
        """Return whether the last counted failure may be followed by a restart."""
        return self.failures <= restarts_max

    def _has_progressed(self, steps: AttemptSteps) -> bool:
        failed = self.failed_step
        if failed is not None and abs(steps.step - failed) <= steps.uncertainty:
            return False
        furthest = self.furthest_step
        got_further = furthest is not None and steps.step > furthest + steps.uncertainty
        return got_further or steps.seconds >= TRAINING_SECONDS
