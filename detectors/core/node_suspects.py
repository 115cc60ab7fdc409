"""Track which nodes repeatedly fail first under their jobs, and act on the result.

Each job has a failure record (`outrider.recovery.failure_record`). It receives every move of ranks
between nodes, whether the site or the job's launchers decided it.
"""

from collections.abc import Collection
from typing import Final

from detectors.core.causality import is_exit
from detectors.core.incident_store import IncidentStore
from detectors.core.state import JobState
from outrider.catalogue import FAULTS
from outrider.incidents import Decision, Incident, State
from outrider.recovery.failure_record import FailureRecord, NodeFailure, Relocation
from outrider.signals import Subject

NAMED: Final = "node.repeated_failures"
#: A rank that fails sooner after its start has not been waiting for a peer, seconds.
PEER_WAIT_SECONDS: Final = 10.0


class NodeSuspects:
    """The nodes that fail first under their jobs."""

    def __init__(self, store: IncidentStore) -> None:
        self._store = store
        self._recovery = store.recovery
        self._planner = store.recovery.planner
        #: Jobs that a suspect slows down. They do not fail, so nothing else would restart them.
        self._slowed: dict[str, str] = {}
        #: Job -> the nodes that have replaced others with its present attempt.
        self._newcomers: dict[str, set[str]] = {}

    def note_failure(self, incident: Incident, state: JobState, now: float) -> None:
        """Record a job's own incident, if it shows a node that has crashed, hung or slowed it."""
        node = incident.subject.node
        symptom = FAULTS[incident.fault].symptom
        is_slow = symptom == "slowness" and incident.confirmed_t == now
        has_failed = is_exit(incident) or (symptom == "stall" and incident.response == "restart")
        window_seconds = self._store.policy.node_failure_seconds
        if node not in state.node_ranks or not window_seconds or not (is_slow or has_failed):
            return
        assert node is not None
        trained = self._trained_seconds(state) is not None
        newcomers = set() if trained else self._newcomers.get(state.name, set())
        # Without launchers, a rank that dies before it attaches is not reported: the others fail
        # when they have waited for it. Then the one node that is new to the job counts.
        is_unseen = len(newcomers) == 1 and not state.job.launcher and node not in newcomers
        if is_unseen:
            ranks = state.node_ranks.get(min(newcomers), ())
            has_waited = now - state.began_t >= PEER_WAIT_SECONDS
            is_unseen = has_waited and state.rank_phase.keys().isdisjoint(ranks)
        record = self._planner.records.setdefault(state.name, FailureRecord())
        record.window_seconds = window_seconds
        failure = NodeFailure(
            min(newcomers) if is_unseen else node,
            now,
            ran_seconds=now - state.began_t,
            symptom=f"{symptom} {incident.details.exit_code or ''}",
        )
        # An error that no restart cures may be one of a new node, such as a missing library.
        is_incurable = is_exit(incident) and incident.asked == incident.response == "page"
        dead = (incident.details.dead_ranks or {}).get(state.name, ())
        is_alone = set(dead) <= set(state.node_ranks[node])
        recurs = is_unseen or (is_incurable and is_alone and node in newcomers)
        attempt = None if is_slow else state.attempt
        if moved := record.add(failure, attempt, trained=trained, would_recur=recurs):
            incident.explanation += (
                f"; the failure has followed the ranks from {', '.join(moved.left)} to {moved.to},"
                " so the program is the likely cause"
            )
        elif is_incurable and is_alone and node in record.suspects(now):
            incident.response = "restart"
        elif is_slow and node in record.suspects(now):
            self._slowed[state.name] = incident.fault
        self._store.unsaved = True

    def note_placed(self, job: str, nodes: Collection[str]) -> None:
        """Note the nodes that a scheduler has started a job on; they may never all report."""
        state = self._store.cluster.jobs.get(job)
        if state is not None and (new := set(nodes) - state.node_ranks.keys()):
            self._newcomers[job] = new

    def note_start(
        self, state: JobState, slots_before: tuple[tuple[str, int], ...], now: float
    ) -> None:
        """Note which ranks have moved with a job's new attempt."""
        jobs = self._store.cluster.jobs
        self._newcomers = {job: nodes for job, nodes in self._newcomers.items() if job in jobs}
        before = {node for node, _ in slots_before}
        is_moved = not before.isdisjoint(state.node_ranks)
        self._newcomers[state.name] = state.node_ranks.keys() - before if is_moved else set()
        record = self._planner.records.get(state.name)
        if record is None:
            return
        # Not by slot: a scheduler that chooses the nodes may also change their order.
        left = dict.fromkeys(node for node, _ in slots_before if node not in state.node_ranks)
        joined = dict.fromkeys(node for node, _ in state.slots if node not in before)
        moves = dict(zip(left, joined, strict=False))
        suspects = record.suspects(now)
        for move in self._planner.replaced.get(state.name, (0, ()))[1]:
            # No node has left service for this spare. It is free again when the job has left it.
            if move.to and move.from_ in suspects - self._recovery.quarantined.keys():
                self._recovery.spares.claimed.pop(move.to, None)
        count = self._planner.failures.get(state.name)
        if record.note_start(moves, now) and count is not None:
            count.failures = min(count.failures, 1)  # the failures before may have been the node's
        self._store.unsaved = True

    def advance(self, now: float) -> list[Decision]:
        """Name the nodes that their failures have stayed with, and move ranks off slow ones."""
        decisions: list[Decision] = []
        jobs = self._store.cluster.jobs
        for job, record in self._planner.records.items():
            if record.relocation is not None and job in jobs:
                seconds = self._trained_seconds(jobs[job]) or 0.0
                if moved := record.stayed_behind(seconds):
                    decisions += self._name(job, moved, seconds, now)
        while self._slowed:
            job, fault = self._slowed.popitem()
            if job in jobs and self._recovery.limiter.mode(fault, [job], []) == "act":
                decisions += self._leave_slow_node(jobs[job], now)
        return decisions

    def _trained_seconds(self, state: JobState) -> float | None:
        """Return for how long a job's present attempt has made steps; None: it has made none."""
        count = self._planner.failures.get(state.name)
        steps = count.steps if count is not None else None
        return steps.seconds if steps is not None and steps.attempt == state.attempt else None

    def _name(self, job: str, moved: Relocation, seconds: float, now: float) -> list[Decision]:
        self._store.unsaved = True
        decisions: list[Decision] = []
        for node in moved.left:
            if self._recovery.nodes.out_of_service([node]) or self._store.open_on_node(node):
                continue
            reason = (
                f"{job} failed first on {node} more than once, and has trained for {seconds:.0f} s"
                f" since its ranks moved to {moved.to}"
            )
            incident = self._store.open_confirmed(NAMED, Subject(node=node), "page", reason, now)
            decisions += self._store.confirmed(incident, now)
        return decisions

    def _leave_slow_node(self, state: JobState, now: float) -> list[Decision]:
        """Restart a job that still trains, if a spare takes the ranks of its suspect."""
        if self._recovery.newest_restart(state) is not None:
            return []
        slow = ", ".join(sorted(self._planner.suspects(state.name, now) & state.node_ranks.keys()))
        reason = f"{slow} has held up {state.name} more than once"
        subject = Subject(job=state.name)
        incident = self._store.open_suspected("job.planned_stop", subject, "restart", reason, now)
        decisions: list[Decision] = [incident.change(now, "suspected", response="watch")]
        plan = self._planner.plan(state, [incident], self._store.unfit_spares(incident, now), now)
        has_spares = plan.replace and all(move.to for move in plan.replace)
        refusal = self._recovery.why_refused(incident, state, plan, now)
        if refusal or not has_spares:
            why = refusal or "no spare is free"
            return decisions + self._store.close(incident, State.REFUTED, why, now)
        incident.move(State.CONFIRMED, now)
        incident.confirmed_t = now
        return decisions + self._store.confirmed(incident, now)
