"""Detect that a job makes no steps, even before the witnesses have measured its step time."""

from typing import Final

#: Shortest pause that is reported, seconds: a little more than the witnesses need for a hang.
PAUSE_SECONDS: Final = 32.0
#: A pause must also be this many times as long as the longest one before it.
PAUSE_FACTOR: Final = 4.0


class StepPauses:
    """Compares the time since the last step with the pauses so far. Times are seconds."""

    def __init__(self) -> None:
        self._step_t = 0.0
        self._longest_seconds = 0.0
        self._is_reported = False

    def check(self, step_t: float, now: float) -> float:
        """Return the length of an unusual pause, once; otherwise 0. `step_t` 0: no step yet."""
        if step_t != self._step_t:
            if step_t and self._step_t:
                self._longest_seconds = max(self._longest_seconds, step_t - self._step_t)
            self._step_t = step_t
            self._is_reported = False
        limit = max(PAUSE_SECONDS, PAUSE_FACTOR * self._longest_seconds)
        if not step_t or self._is_reported or now - step_t < limit:
            return 0.0
        self._is_reported = True
        return now - step_t
