"""How far the present attempt of each job has come, by the witnesses' views."""

from typing import Final

from detectors.core.cluster.job_state import FIRST_STEPS, JobState
from detectors.core.leader.council_state import CouncilState
from detectors.core.leader.incidents.quorum import Quorum
from outrider.model.recovery.restart_budget import AttemptSteps

#: Runs whose slowest start is remembered.
RUNS_MAX: Final = 256


class AttemptProgress:
    """Reads steps from the views, and counts failures and start times by them."""

    def __init__(self, known: CouncilState, quorum: Quorum) -> None:
        self._known = known
        self._views = quorum.views

    def _newest_step(self, state: JobState) -> int | None:
        shown = filter(None, (seen.view.jobs.get(state.key) for seen in self._views.values()))
        return max((step for attempt, step in shown if attempt == state.attempt), default=None)

    def has_steps(self, state: JobState) -> bool:
        """Return whether any witness has seen an attempt finish a step."""
        first = self._known.job(state.key).failures.first_step
        return first is not None and first.attempt == state.attempt

    def is_moving(self, state: JobState) -> bool:
        """Return whether any witness sees a job make progress."""
        return any(state.key in seen.moving for seen in self._views.values())

    def is_starting(self, state: JobState) -> bool:
        """Return whether steps are expected of an attempt, and it has finished none.

        The record tells, because a new leader has no views yet.
        """
        return (state.reported or state.job.launcher) and not self.has_steps(state)

    def is_in_first_steps(self, state: JobState) -> bool:
        """Return whether an attempt may still compile."""
        step = self._newest_step(state)
        first = self._known.job(state.key).failures.first_step
        if step is None or first is None or first.attempt != state.attempt:
            return True
        return step - first.step + 1 < FIRST_STEPS

    def steps(self, state: JobState, now: float) -> AttemptSteps | None:
        """Return the steps of a job's present attempt; None: it has made none."""
        first = self._known.job(state.key).failures.first_step
        if first is None or first.attempt != state.attempt:
            return None
        step = self._newest_step(state)
        if step is None or step <= first.step:
            return AttemptSteps(first.step, first.t, first.step, first.t)
        stopped = (
            seen.arrived - stop.seconds
            for seen in self._views.values()
            if (stop := seen.view.stops.get(state.key)) and stop.incarnation == state.incarnation
        )
        return AttemptSteps(first.step, first.t, step, max(first.t, min(stopped, default=now)))

    def gets_cold_retry(self, state: JobState) -> bool:
        """Return whether a fast start has made no step, while the attempt before it has."""
        first = self._known.job(state.key).failures.first_step
        return first is not None and state.fast_attempt == state.attempt == first.attempt + 1

    def count_failure(self, state: JobState, now: float) -> None:
        """Count the failure of a job's present attempt, once however often it is reported."""
        unseen_seconds = 0.0 if state.reported else now - state.attempt_start_t
        count = self._known.job(state.key).failures
        if self.gets_cold_retry(state):
            count.attempt = state.attempt
        count.add_failure(
            state.attempt, self.steps(state, now), state.committed_step, unseen_seconds
        )

    def time_start(self, state: JobState, now: float) -> None:
        """Remember the slowest start of a run.

        A job without a step time could hang unnoticed until the limit of its phase, which is long
        because programs differ. Its own earlier starts show much sooner that something is wrong.
        """
        record = self._known.job(state.key)
        was_starting, record.is_starting = record.is_starting, self.is_starting(state)
        if was_starting and self.has_steps(state):
            longest = self._known.start_seconds
            longest[state.run] = max(
                longest.pop(state.run, 0.0), round(now - state.attempt_start_t, 1)
            )
            if len(longest) > RUNS_MAX:
                del longest[next(iter(longest))]
