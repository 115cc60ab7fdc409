"""Remember how long each job takes from the start of its ranks to its first step.

A job that has no step time yet can hang unnoticed until the limit of its phase, which is long
because programs differ. Its own earlier starts show much sooner that something is wrong.
"""

from detectors.core.state import JobState


class StartTimes:
    """The starts of all jobs, over their attempts and submissions.

    Attributes:
        longest_seconds: job -> its slowest start; the next leader continues with them.
    """

    def __init__(self) -> None:
        self.longest_seconds: dict[str, float] = {}
        self._began_t: dict[str, float] = {}

    def note(self, state: JobState, *, is_starting: bool, now: float) -> bool:
        """Note whether a job is still starting. Return whether its slowest start has changed."""
        if is_starting:
            self._began_t[state.name] = state.began_t
            return False
        if (began_t := self._began_t.pop(state.name, None)) is None:
            return False
        seconds = round(now - began_t, 1)
        is_longest = seconds > self.longest_seconds.get(state.name, -1.0)
        if is_longest:
            self.longest_seconds[state.name] = seconds
        return is_longest

    def forget(self, job: str) -> None:
        """Forget a job that is over."""
        self._began_t.pop(job, None)
        self.longest_seconds.pop(job, None)
