"""Plan the next attempt of a job: its nodes, and the snapshot that it resumes from.

A plan is derived from the current state, and making one has no side effects. So the job's
controller can compare it with the last order at any time.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from detectors.core.causality import is_exit
from detectors.core.crash_loops import FailureCount
from detectors.core.node_service import NodeService
from detectors.core.state import ClusterState, JobState
from outrider.catalogue import FAULTS
from outrider.config.policy import Policy
from outrider.incidents import Incident, Replace, not_released, still_faulty
from outrider.protocol.wire import Placement, RerunPlan
from outrider.recovery.failure_record import FailureRecord
from outrider.recovery.placement import place


@dataclass(slots=True)
class RestartPlan:
    """Which slots of a job move, and from which snapshot it resumes.

    Attributes:
        rule: `newest` (the emergency snapshot if it is committed in time), `last_good` (none from
            the time of the fault) or `previous` (one before the newest: the job failed again and
            again without a new one).
        rerun: the steps that it runs again, or skips.
        placement: None if the job has no launchers, and leaves only faulty nodes.
        checked: its spares that the site tests while they wait, and so not at the restart.
    """

    replace: tuple[Replace, ...]
    rule: str
    rerun: RerunPlan | None = None
    placement: Placement | None = None
    checked: tuple[str, ...] = ()


def is_commanded(incident: Incident) -> bool:
    """Return whether an incident is an operator's command; its `members` are the nodes to leave."""
    return incident.reason_code == "command"


def is_planned(incident: Incident) -> bool:
    """Return whether an incident restarts a job that has not failed."""
    return incident.fault == "job.planned_stop"


class RestartPlanner:
    """Makes the plans, from the state of the nodes and the history of the jobs.

    Attributes:
        replaced: job -> (attempt, slots that the last order for it moves).
        failures: job -> how often it has failed without progress.
        records: job -> which of its nodes failed first.
        lacks_nodes: job -> the attempt for whose restart its scheduler had too few nodes.
    """

    def __init__(self, policy: Policy, cluster: ClusterState, nodes: NodeService) -> None:
        self._policy = policy
        self._cluster = cluster
        self._nodes = nodes
        self.replaced: dict[str, tuple[int, tuple[Replace, ...]]] = {}
        self.failures: dict[str, FailureCount] = {}
        self.records: dict[str, FailureRecord] = {}
        self.lacks_nodes: dict[str, int] = {}

    def ordered_moves(self, state: JobState) -> tuple[Replace, ...]:
        """Return the slots that the last order for a job's present attempt moves."""
        attempt, moves = self.replaced.get(state.name, (-1, ()))
        return moves if attempt == state.attempt else ()

    def moving_to(self, node: str) -> list[JobState]:
        """Return the jobs whose recovery under way moves a slot to `node`."""
        states = filter(None, map(self._cluster.jobs.get, sorted(self.replaced)))
        return [
            state for state in states if any(move.to == node for move in self.ordered_moves(state))
        ]

    def suspects(self, job: str, now: float) -> set[str]:
        """Return the nodes that were first to fail too often under a job."""
        record = self.records.get(job)
        return record.suspects(now) if record is not None else set()

    def failure_count(self, job: str) -> int:
        """Return how often a job has failed in a row without progress."""
        return self.failures[job].failures if job in self.failures else 0

    def is_crash_loop(self, job: str) -> bool:
        """Return whether a job has used up its restarts."""
        limit = self._policy.crash_loop_attempts
        return limit > 0 and self.failure_count(job) > limit + 1

    def plan(
        self,
        state: JobState,
        causes: Sequence[Incident],
        unfit: set[str],
        now: float,
        taken: Mapping[str, str] | None = None,
    ) -> RestartPlan:
        """Return how a job restarts.

        Args:
            causes: the incident that asks for it, then those that have asked before for the same
                attempt.
            unfit: spares that must not take a slot.
            taken: lost node -> the site's spare that another job of the incident gets for it. Jobs
                that shared the node share the spare.
        """
        incident = causes[0]
        rerun = incident.details.replay
        suspects = self.suspects(state.name, now)
        # The node of a rerun may well be healthy: without a spare, the job does not wait for one.
        rerun_nodes = {rerun.node} if rerun and rerun.node else set()
        faulty = {node for cause in causes for node in still_faulty(cause)}
        vacated = {
            node
            for cause in filter(is_commanded, causes)
            for node in not_released(cause, cause.details.members or ())
        }
        out = self._nodes.out_of_service(state.node_ranks)
        unusable = faulty | vacated | out | (unfit - state.node_ranks.keys())
        shared = {**self._spares_of_other_jobs(state, incident), **(taken or {})}
        moves = self._moves(state, unusable, suspects | rerun_nodes, incident.id, shared)
        # Without a known spare, a suspect is left for a node that the scheduler has idle.
        staying = sorted((suspects & state.node_ranks.keys()) - moves.keys())
        idle = self._nodes.schedulers.idle.difference(unusable, suspects, moves.values())
        if self.lacks_nodes.get(state.name) != state.attempt:
            moves |= dict.fromkeys(staying[: max(0, len(idle) - [*moves.values()].count(None))])
        replace = tuple(
            Replace(slot=slot, from_=node, to=spare)
            for node, spare in moves.items()
            for slot in state.node_ranks[node]
        )
        placement = None
        if state.job.launcher or suspects or not moves.keys() <= faulty | rerun_nodes:
            allocation = {*state.node_ranks, *state.job.spares}
            # Launchers keep these out until their release, of which the node's agent tells them.
            quarantined = faulty | rerun_nodes | (self._nodes.quarantined.keys() & allocation)
            placement = Placement(
                moves={node: spare for node, spare in moves.items() if spare},
                avoided=tuple(sorted((unusable & allocation) - quarantined)),
                suspects=tuple(sorted(suspects - quarantined)),
                failures=self.failure_count(state.name),
                graceful=is_planned(incident),
                attempt_fence=state.described.fence
                if state.described.attempt == state.attempt
                else 0,
            )
        checked = tuple(sorted(spare for spare in moves.values() if spare in self._nodes.checks))
        rule = self._resume_rule(state.name, incident)
        return RestartPlan(replace, rule, rerun, placement, checked)

    def _moves(
        self,
        state: JobState,
        unusable: set[str],
        suspects: set[str],
        incident: str,
        taken: Mapping[str, str],
    ) -> dict[str, str | None]:
        """Return the nodes that a job leaves, each with its spare; None: the scheduler chooses.

        A node that waits in the job's own allocation comes first: its launchers restart the job
        there without the scheduler.
        """
        moved = self.ordered_moves(state)
        ordered = {move.from_: move.to for move in moved if move.from_ in state.node_ranks}
        leaving = sorted((unusable | suspects) & state.node_ranks.keys())
        nodes = dict.fromkeys([*ordered, *leaving])
        own = self._nodes.best_first(name for name in state.job.spares if name not in unusable)
        shared = {} if own else {node: taken[node] for node in nodes if node in taken}
        of_site = [*self._left_over(incident), *self._nodes.free_spares(unusable)]
        spares = [
            *own,
            *filter(None, ordered.values()),
            *shared.values(),
            *(name for name in of_site if name not in taken.values()),
        ]
        assigned = shared | {node: spare for node, spare in ordered.items() if spare}
        moves = place(nodes, spares, unusable=unusable, suspects=suspects, assigned=assigned)
        return {node: moves[node] for node in nodes if node in moves}

    def _spares_of_other_jobs(self, state: JobState, incident: Incident) -> dict[str, str]:
        """Return the site's spares that the incident's other jobs were ordered to move to."""
        others = filter(None, map(self._cluster.jobs.get, incident.jobs.keys() - {state.name}))
        return {
            move.from_: move.to
            for other in others
            for move in self.ordered_moves(other)
            if move.to is not None and move.to in self._nodes.spares.claimed
        }

    def _left_over(self, incident: str) -> list[str]:
        """Return the spares that an incident has claimed for a restart that did not use them."""
        return [
            name
            for name, owner in self._nodes.spares.claimed.items()
            if owner == incident and self._nodes.is_idle(name) and not self.moving_to(name)
        ]

    def _resume_rule(self, job: str, incident: Incident) -> str:
        # An error that a rank printed names a class, but only a NaN shows that its state is bad.
        is_corrupted = FAULTS[incident.fault].training_state == "corrupted" and (
            incident.fault == "job.loss_nan" or not is_exit(incident)
        )
        if is_corrupted or incident.details.replay:
            return "last_good"
        is_last_try = 0 < self._policy.crash_loop_attempts < self.failure_count(job)
        return "previous" if is_last_try else "newest"
