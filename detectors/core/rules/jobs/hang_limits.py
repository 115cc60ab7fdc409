"""Collect what the limit of each job's stall depends on, and learn from the stalls that end."""

from dataclasses import dataclass
from math import inf
from typing import Final

from detectors.core.cluster.job_state import JobState
from detectors.core.cluster.phase_limits import has_own_limit, phase_limit
from detectors.core.rules.analysis.pauses import PauseBook
from detectors.core.rules.analysis.rank_positions import RankPositions
from detectors.core.rules.analysis.stalls import (
    WORK_SECONDS,
    Conduct,
    Stall,
    StallFacts,
    hang_limit,
)
from outrider.config.policy import Policy
from outrider.signals import StacksPayload

#: The ranks are asked this long before an early restart, which needs an answer about as recent.
CONFIRM_SECONDS: Final = 5.0
#: A shorter delay of a step is no pause, seconds.
PAUSE_SECONDS_MIN: Final = 2.0


@dataclass(frozen=True, slots=True)
class HangLimit:
    """How long a stall may last.

    Attributes:
        is_confirmed: the ranks' newest answers are recent enough to act on it.
        is_expected: nobody needs to know of the stall before then.
        is_working: its ranks show work right now.
    """

    seconds: float
    reason: str = ""
    is_confirmed: bool = True
    is_expected: bool = False
    is_working: bool = False


@dataclass(slots=True)
class _Attempt:
    """Its last step with that step's time, how long its start took, and its present stall."""

    step: int
    step_t: float
    start_seconds: float
    stall: Stall | None = None


class HangLimits:
    """The stalls of all jobs at one witness."""

    def __init__(self, policy: Policy) -> None:
        self.pauses = PauseBook()
        self._policy = policy
        self._attempts: dict[str, _Attempt] = {}

    def note_step(self, state: JobState) -> None:
        """Note a job's newest step, which may end a pause."""
        attempt = self._attempt(state)
        seconds = state.step_t - attempt.step_t
        if attempt.stall is not None or PAUSE_SECONDS_MIN < seconds < inf:
            usual = state.steps.value or 0.0
            delay = seconds - usual * (state.step - attempt.step)
            is_pause = max(PAUSE_SECONDS_MIN, (self._policy.hang_steps - 1) * usual) < delay < inf
            if is_pause and not state.first_steps_left:
                sites = attempt.stall.places if attempt.stall else ()
                self.pauses.note_end(state.run, sites, attempt.step, seconds)
            attempt.stall = None
        attempt.step = state.step
        attempt.step_t = state.step_t

    def note_stacks(self, state: JobState, node: str, sample: StacksPayload, t: float) -> None:
        """Note a node's answer, which was made at `t`."""
        if not state.stepping:
            return
        attempt = self._attempt(state)
        if attempt.stall is None or attempt.stall.progress_t != state.last_progress_t:
            attempt.stall = Stall(state.step, state.last_progress_t)
        if ranks := state.node_ranks.get(node, ()):
            in_step = [rank for rank in ranks if state.stalled.get(rank) is not None]
            attempt.stall.add(sample, ranks, in_step, t)
            attempt.stall.risk_steps[node] = sample.risk_steps

    def end_attempt(self, state: JobState) -> None:
        """Forget an attempt and its stall."""
        self._attempts.pop(state.key, None)

    def stopped_ranks(self, state: JobState) -> list[int]:
        """Return the ranks of a stalled job that a signal has stopped."""
        attempt = self._attempts.get(state.key)
        return attempt.stall.stopped_ranks() if attempt and attempt.stall else []

    def cost_seconds(self, state: JobState) -> float | None:
        """Return what a restart of a stalled job would cost; None: its lost steps are unknown."""
        attempt = self._attempts.get(state.key)
        if attempt is None or attempt.stall is None or state.steps.value is None:
            return None
        risks = [attempt.stall.risk_steps.get(node) for node in state.node_ranks]
        known = [] if None in risks else [max(filter(None, risks), default=0)]
        if 0 <= state.committed_step <= attempt.stall.step:
            known.append(attempt.stall.step - state.committed_step)
        return attempt.start_seconds + min(known) * state.steps.value if known else None

    def limit(
        self, state: JobState, positions: RankPositions, soft: float, hard: float, now: float
    ) -> HangLimit:
        """Return the limit of a job that its step time allows `soft`, and its phase `hard`."""
        attempt = self._attempts.get(state.key)
        stall = attempt.stall if attempt else None
        policy = self._policy
        if stall is None or stall.progress_t != state.last_progress_t:
            return HangLimit(hard)
        conduct, since_t, sampled_t = stall.finding(state.size, positions.is_waiting)
        if positions.is_moving() and conduct <= Conduct.WORKS:
            conduct = Conduct.WORKS
            stall.work = "eval"
            stall.work_t = stall.result_t = now
        # Work counts as progress, up to the limit of its own phase.
        worked_seconds = stall.result_t - state.hang_clock_start_t
        work_ceiling = min(worked_seconds + hard, phase_limit(state, stall.work or "train", policy))
        like = self.pauses.like(state.run, stall.places, stall.step)
        facts = StallFacts(
            ceiling=hard,
            is_set=has_own_limit(state, state.phase or "train", policy),
            alert_seconds=soft,
            conduct=conduct,
            stopped_after_seconds=since_t - state.hang_clock_start_t,
            work=stall.work,
            work_ceiling=work_ceiling,
            is_work_recent=now < stall.work_t + WORK_SECONDS,
            cost_seconds=self.cost_seconds(state),
            is_known_pause=like is not None,
        )
        seconds, reason = hang_limit(facts)
        is_confirmed = (
            seconds >= hard or sampled_t >= state.hang_clock_start_t + seconds - 2 * CONFIRM_SECONDS
        )
        return HangLimit(seconds, reason, is_confirmed, facts.is_expected, conduct is Conduct.WORKS)

    def _attempt(self, state: JobState) -> _Attempt:
        attempt = self._attempts.get(state.key)
        if attempt is None:
            start_seconds = max(0.0, state.step_t - state.attempt_start_t)
            attempt = self._attempts[state.key] = _Attempt(state.step, state.step_t, start_seconds)
        return attempt
