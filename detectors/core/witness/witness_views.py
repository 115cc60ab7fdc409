"""Build the `WitnessView`: a summary of nodes and jobs, sent to the council each second."""

from math import inf

from msgspec.structs import replace

from detectors.core.cluster.engine_memory import EngineMemory, KnownJob
from detectors.core.cluster.job_state import ENDED_SECONDS, JobState
from detectors.core.cluster.job_stops import job_stop
from detectors.core.cluster.window import NEVER, Arrivals
from detectors.core.rules.base import Rule, RuleContext
from detectors.core.rules.hosts.silent_nodes import SilenceRule
from detectors.core.rules.jobs.exits import ExitRule
from detectors.core.rules.jobs.hang import HangRule
from detectors.core.rules.jobs.unreported_stalls import UnreportedStallRule
from detectors.core.witness.stuck_jobs import StuckJobs
from outrider.incidents import Decision, JobStop, StopKind, Vote, WitnessView
from outrider.model.job_keys import from_short_form

#: Interval of `WitnessView`s: well below `vote_seconds`, and short compared with a probe.
VIEW_SECONDS = 1.0
#: Further views between two regular ones. Each looks at all jobs, and thousands can fail at once.
EXTRA_VIEWS_MAX = 8
#: No further one follows once they have looked at so many jobs together.
EXTRA_JOBS_MAX = 2_000
#: Nodes listed in a view; more are only counted (`quiet_count`), and the mass-failure circuit
#: breaker is responsible.
VIEW_NODES_MAX = 2_000
#: A node outside the fleet is listed so long after its last heartbeat: beyond any verdict on it.
OUTSIDER_SECONDS = 600.0


def _is_settled(state: JobState) -> bool:
    """Return whether the leader has recorded the end of a job's ranks."""
    return state.is_inactive and state.outcome is not None


class WitnessViews(Rule):
    """Makes the views of one witness from the state of its rules. A view follows the votes."""

    def __init__(
        self,
        context: RuleContext,
        arrivals: Arrivals,
        silence: SilenceRule,
        exits: ExitRule,
        hangs: HangRule,
        stuck: StuckJobs,
        unreported: UnreportedStallRule,
    ) -> None:
        super().__init__(context)
        self._arrivals = arrivals
        self._silence = silence
        self._exits = exits
        self._hangs = hangs
        self.stuck = stuck
        self._unreported = unreported
        self._due = NEVER if self.thresholds.is_ongoing else inf
        #: Jobs that the last view had as stopped.
        self._stops: dict[str, JobStop] = {}
        self._viewed_t = NEVER
        self._extra_views = 0

    def job_advanced(self, state: JobState, now: float) -> None:
        """Send a view at once after the first step of a new attempt: the council waits for it."""
        if state.steps_seen == 1 and state.attempt > 1 and self._due < inf:
            self.wake_at(now)

    def on_time(self, decisions: list[Decision], now: float) -> list[WitnessView]:
        """Return the regular view if it is due, or else the one that goes with `decisions`."""
        if now < self._due:
            return self.along_with(decisions, now)
        self._due = now + VIEW_SECONDS
        self._extra_views = 0
        return [self._view(now)]

    def postpone(self, seconds: float) -> None:
        """Send the next regular view so much later."""
        self._due += seconds

    def along_with(self, decisions: list[Decision], now: float) -> list[WitnessView]:
        """Return a view if one must go with these decisions."""
        may_view = decisions and self._extra_views < EXTRA_VIEWS_MAX
        has_time = self._extra_views * len(self.cluster.jobs) < EXTRA_JOBS_MAX
        if not (may_view and has_time and self._has_new_stop(decisions, now)):
            return []
        self._extra_views += 1
        return [self._view(now)]

    def _stop_of(self, state: JobState, now: float) -> JobStop | None:
        hangs = self._hangs.is_suspected(state)
        stuck_t = self.stuck.stuck_since(state, now) or self._unreported.overdue_since(state)
        stop = job_stop(state, hangs=hangs, stuck_t=stuck_t, policy=self.policy, now=now)
        if stop is not None and stop.kind == "quiet" and self._silence.is_unseen(state, now):
            return replace(stop, is_unseen=True)
        known = self._hangs.jobs.get(state.key)
        limit = known.limit if known else None
        if stop is not None and stop.kind in ("quiet", "hang") and known and limit:
            return replace(
                stop,
                limit_seconds=round(limit.seconds) if limit.ground else 0.0,
                limit_reason=limit.reason,
                is_expected=known.is_expected,
            )
        return stop

    def _has_new_stop(self, decisions: list[Decision], now: float) -> bool:
        """Return whether votes are on a job that has just stopped.

        A view goes with them then, so that the first page can report that the job is down.
        """
        known = {name for name, stop in self._stops.items() if stop.kind != "quiet"}
        names = {vote.subject.job for vote in decisions if isinstance(vote, Vote)} - known
        return self._due < inf and any(
            not self._exits.is_undecided(state)
            and (stop := self._stop_of(state, now)) is not None
            and stop.kind != "quiet"
            for name in names
            if (state := self.cluster.jobs.get(name or "")) is not None
        )

    def _view(self, now: float) -> WitnessView:
        moving = []
        self._viewed_t = now
        self._stops = {}
        for state in self.cluster.jobs.values():
            if _is_settled(state) or self._exits.is_undecided(state):
                continue
            if (stop := self._stop_of(state, now)) is not None:
                self._stops[state.key] = stop
            elif state.last_progress_t > NEVER and not self._hangs.is_hung(state, now):
                moving.append(state.key)
        since = now - self.policy.heartbeat_timeout / 2
        quiet, never_seen = self._arrivals.quiet(since), self._arrivals.unheard(since)
        outsiders = self._outsiders(now)[: max(0, VIEW_NODES_MAX - len(never_seen))]
        return WitnessView(
            witness=self.suspicions.witness,
            t=now,
            expires_seconds=self.policy.vote_seconds,
            quiet=tuple(self.cluster.nodes[row] for row in quiet[:VIEW_NODES_MAX]),
            quiet_count=len(quiet),
            unheard=(*(self.cluster.nodes[row] for row in never_seen[:VIEW_NODES_MAX]), *outsiders),
            unheard_count=len(never_seen) + len(outsiders),
            late_count=len(self._silence.cases),
            known=self._arrivals.judged.count(1),
            abstains=self.suspicions.abstaining,
            jobs={
                state.key: (state.attempt, state.step)
                for state in self.cluster.jobs.values()
                if state.stepping and not _is_settled(state)
            },
            moving=tuple(moving),
            stops=self._stops,
            epochs={key: state.epoch for key, state in self.cluster.jobs.items() if state.epoch},
        )

    def _outsiders(self, now: float) -> list[str]:
        """Return the nodes outside the fleet that have sent heartbeats.

        A node that a view does not list counts as heard. This witness would then veto the loss of
        a node that has joined the fleet of the others first.
        """
        cluster = self.cluster
        cluster.outsiders = {
            node: heartbeat_t
            for node, heartbeat_t in cluster.outsiders.items()
            if node not in cluster.row and now - heartbeat_t < OUTSIDER_SECONDS
        }
        return list(cluster.outsiders)

    # --- restarts of the witness ---

    def remember(self, memory: EngineMemory) -> None:
        """Add the jobs that have reported progress, or have stopped."""
        for state in self.cluster.jobs.values():
            left = self._left_seconds(state)
            if (state.reported and not state.ended) or state.key in self._stops or left is not None:
                memory.jobs[state.key] = KnownJob(
                    attempt=state.attempt,
                    launch=state.launch,
                    phase=state.phase,
                    step=state.step,
                    step_seconds=state.steps.value,
                    stop=self._known_stop(state),
                    first_steps_left=state.first_steps_left,
                    launchers_left=state.launchers_left,
                    left_seconds=left,
                )

    def _left_seconds(self, state: JobState) -> float | None:
        left_t = state.ended_t if state.left_t is None and state.ended else state.left_t
        return None if left_t is None else min(max(self._viewed_t - left_t, 0.0), ENDED_SECONDS)

    def _known_stop(self, state: JobState) -> StopKind | None:
        is_settled = _is_settled(state)
        stop = self._stop_of(state, self._viewed_t) if is_settled else self._stops.get(state.key)
        if stop is None or stop.kind == "quiet" or stop.incarnation != state.incarnation:
            return None
        return None if stop.kind == "finished" and state.outcome is None else stop.kind

    def recall(self, memory: EngineMemory, now: float) -> None:
        """Continue with the progress of the jobs that are still in the same attempt."""
        for name, job in memory.jobs.items():
            state = self.cluster.jobs.get(from_short_form(name, job.launch))
            if state is not None and state.attempt == job.attempt:
                state.recall(job, now)
                if (stop := self._stop_of(state, now)) is not None:
                    self._stops[state.key] = stop
