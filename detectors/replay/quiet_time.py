"""Skip the parts of a trace in which the witnesses would only repeat their votes and views.

Each second without a signal costs a view of each witness and a sweep of the council. Many time
limits are checked in these sweeps, and have no deadline of their own. So the time after each event
is replayed in full until all such limits have passed. Then the clock moves on to shortly before the
next signal or deadline, as if all votes and views had been renewed meanwhile.
"""

from collections.abc import Iterator, Sequence
from math import ceil, inf
from typing import Final

from detectors.core.cluster.phase_limits import phase_limit
from detectors.core.leader.council import Council
from detectors.core.leader.incidents.lifecycle import UNVOTED_SECONDS
from detectors.core.leader.orders.action_limits import HOUR
from detectors.core.rules.base import Rule
from detectors.core.rules.suspicions import RENEW_PART
from detectors.core.witness.engine import Engine
from outrider.model.node_conditions import Removal

#: How often a quiet replay is examined. A rule that is always due within this time only repeats
#: itself, as it does for a silent node or a hung job.
CHECK_SECONDS: Final = 60.0
#: What is replayed in full before a signal or deadline, so that all votes have their newest text.
_LEAD_SECONDS: Final = 60.0
#: Longer than every fixed limit of the council, together with the life of a vote.
_SETTLE_SECONDS: Final = UNVOTED_SECONDS + 2 * CHECK_SECONDS


class QuietTime:
    """Decides how much of the time ahead can be skipped, and skips it.

    Attributes:
        check_t: when `skip` is to be called next.
    """

    def __init__(self, engines: Sequence[Engine], council: Council) -> None:
        self._engines = engines
        self._council = council
        self._since = 0.0
        #: The rules that were about to be due at each check since then; None: there was no check.
        self._repeating: list[Rule] | None = None
        self.check_t = inf
        # Votes are renewed on a grid of half seconds, views each second: whole periods keep both.
        self._period_seconds = ceil(2 * RENEW_PART * council.policy.vote_seconds)

    def note_event(self, now: float) -> None:
        """Note a signal or a decision, from which time limits count."""
        self._since = now
        self._repeating = None
        self.check_t = now + CHECK_SECONDS

    def skip(self, now: float, end: float) -> float:
        """Skip idle time before `end`, if there is any. Return the time at which to continue."""
        self.check_t = now + CHECK_SECONDS
        rules = [rule for engine in self._engines for rule in engine.rules]
        self._repeating = [
            rule
            for rule in (rules if self._repeating is None else self._repeating)
            if rule.next_due() <= self.check_t
        ]
        deadlines = [rule.next_due() for rule in rules if rule not in self._repeating]
        deadline = min((t for t in (*deadlines, *self._deadlines()) if t >= now), default=inf)
        if deadline <= self.check_t:
            self._since = max(self._since, deadline)
        if now < self._since + self._settle_seconds():
            return now
        idle_seconds = min(deadline, end) - _LEAD_SECONDS - now
        seconds = idle_seconds // self._period_seconds * self._period_seconds
        if seconds <= 0:
            return now
        for engine in self._engines:
            engine.skip_idle_time(seconds)
        self._council.skip_idle_time(seconds)
        self.check_t = now + seconds
        return now + seconds

    def _deadlines(self) -> Iterator[float]:
        """Yield the times at which something ends, apart from the deadlines of rules."""
        for engine in self._engines:
            suspicions = engine.suspicions.by_key.values()
            yield from (known.ends for known in suspicions if known.ends is not None)
        recovery = self._council.state.recovery
        yield from recovery.safety.approvals.values()
        yield recovery.guard.hold_until or inf
        conditions = self._council.state.conditions.values()
        yield from (condition.until for condition in conditions if condition.until is not None)

    def _settle_seconds(self) -> float:
        """Return how long after an event a limit may pass that has no deadline."""
        council = self._council
        known = council.state
        is_held = any(row.removal is Removal.HELD for row in known.nodes.values())
        if not (self._repeating or known.conditions or known.outages or known.repairs or is_held):
            return _SETTLE_SECONDS
        policy = council.policy
        limits = [HOUR, policy.job_window_seconds, policy.wait_seconds, policy.checkpoint_seconds]
        limits += [policy.hard_limit_seconds, policy.hung_after_seconds or 0.0]
        for engine in self._engines:
            for job in engine.cluster.jobs.values():
                limits += [
                    phase_limit(job, phase, policy, in_first_steps=job.first_steps_left > 0)
                    for phase in (job.phase or "init", "train")
                ]
                limits.append(policy.hang_steps * (job.steps.value or 0.0))
        return max(limit for limit in limits if limit < inf) + _SETTLE_SECONDS
