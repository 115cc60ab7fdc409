"""Track which nodes repeatedly fail first under their jobs, and act on the result.

Each job has a failure record (`outrider.model.recovery.failure_record`). It receives every move of
ranks between nodes, whether the site or the job's launchers decided it.
"""

from collections.abc import Collection
from math import inf
from typing import Final

from detectors.core.cluster.job_state import JobState
from detectors.core.leader.incidents.causality import is_exit
from detectors.core.leader.incidents.incident_store import IncidentStore
from detectors.core.leader.jobs.attempt_progress import AttemptProgress
from detectors.core.leader.jobs.restart_needs import RestartNeeds
from detectors.core.leader.modes import mode_of
from detectors.core.leader.nodes.node_table import NodeTable
from outrider.catalogue import FAULTS
from outrider.catalogue.message_book import MessageBook
from outrider.incidents import Decision, Incident, State
from outrider.model.node_conditions import ServiceState
from outrider.model.recovery.failure_record import NodeFailure, Relocation
from outrider.signals import Subject

NAMED: Final = "node.repeated_failures"
#: A rank that fails sooner after its start has not been waiting for a peer, seconds.
PEER_WAIT_SECONDS: Final = 10.0
#: A node is drained if the jobs of so many users crash there in a row, within so many seconds.
FAILING_USERS: Final = 3
#: The same for any other failure, because many jobs exit through their own bugs.
EXITING_USERS: Final = 5
FAILING_SECONDS: Final = 900.0
#: SIGILL, SIGABRT, SIGBUS and SIGSEGV, also as a shell reports them.
_CRASHES: Final = frozenset(code for number in (4, 6, 7, 11) for code in (-number, 128 + number))
#: At most this share of the fleet, or one node: a cause that is common to all drains no more.
FAILING_NODES_SHARE: Final = 0.01
#: A job that has run for so long shows that jobs can start on its nodes, seconds.
STARTED_SECONDS: Final = 60.0


class NodeSuspects:
    """The nodes that fail first under their jobs."""

    def __init__(
        self, store: IncidentStore, nodes: NodeTable, needs: RestartNeeds, progress: AttemptProgress
    ) -> None:
        self._store = store
        self._known = store.known
        self._nodes = nodes
        self._needs = needs
        self._planner = needs.planner
        self._progress = progress
        #: Node -> its drain, and user and name of its failed jobs that have not failed elsewhere.
        self._blamed: dict[str, tuple[str, set[tuple[object, str]]]] = {}

    def note_failure(self, incident: Incident, state: JobState, now: float) -> list[Decision]:
        """Record a job's own incident, if it shows a node that has crashed, hung or slowed it."""
        node = incident.subject.node
        symptom = FAULTS[incident.fault].symptom
        is_slow = symptom == "slowness" and incident.confirmed_t == now
        has_failed = is_exit(incident) or (symptom == "stall" and incident.response == "restart")
        window_seconds = self._store.policy.node_failure_seconds
        if node not in state.node_ranks or not window_seconds or not (is_slow or has_failed):
            return []
        if self._progress.gets_cold_retry(state):
            return []
        if len(state.node_ranks) == 1 and not state.job.spares:
            return []  # whatever the cause, its only node is the first to fail
        # An error that no restart cures may be one of a new node, such as a missing library.
        is_incurable = is_exit(incident) and incident.asked == incident.response == "page"
        message = MessageBook().named(incident.reason_code) if is_incurable else None
        if message is not None and message.is_of_all_ranks:
            return []
        assert node is not None
        job = self._known.job(state.key)
        trained = self._progress.steps(state, now) is not None
        newcomers = [] if trained else job.newcomers
        # Without launchers, a rank that dies before it attaches is not reported: the others fail
        # when they have waited for it. Then the one node that is new to the job counts.
        is_unseen = len(newcomers) == 1 and not state.job.launcher and node not in newcomers
        if is_unseen:
            ranks = state.node_ranks.get(min(newcomers), ())
            has_waited = now - state.attempt_start_t >= PEER_WAIT_SECONDS
            is_unseen = has_waited and state.rank_phase.keys().isdisjoint(ranks)
        record = self._store.failure_record(state.key)
        record.window_seconds = window_seconds
        failure = NodeFailure(
            min(newcomers) if is_unseen else node,
            now,
            ran_seconds=now - state.attempt_start_t,
            symptom=f"{symptom} {incident.details.exit_code or ''}",
        )
        dead = (incident.details.dead_ranks or {}).get(state.key, ())
        is_alone = set(dead) <= set(state.node_ranks[node])
        recurs = is_unseen or (is_incurable and is_alone and node in newcomers)
        attempt = None if is_slow else state.attempt
        if moved := record.add(failure, attempt, trained=trained, would_recur=recurs):
            incident.explanation += (
                f"; the failure has followed the ranks from {', '.join(moved.left)} to {moved.to},"
                " so the program is the likely cause"
            )
        elif is_incurable and is_alone and node in record.suspects(now):
            incident.details.leaves_suspect = True
        elif is_slow and node in record.suspects(now):
            return self._leave_slow_node(state, incident.fault, now)
        return []

    def note_exit(self, incident: Incident, now: float) -> None:
        """Drain a node on which the jobs of several users were the first to fail, and none ran."""
        store, node = self._store, str(incident.subject.node)
        cluster = store.cluster
        failing = cluster.jobs.get(str(incident.subject.job))
        for other, (drain, own) in self._blamed.items():
            if failing is not None and other != node:
                own.discard((failing.owner.namespace or failing.user, failing.name))
                if len(own) <= 1:
                    store.disproved.add(drain)
        jobs = [cluster.jobs[key] for key in cluster.node_jobs.get(node, ())]
        users = {state.key: state.owner.namespace or state.user for state in jobs}
        if len(set(users.values())) < FAILING_USERS or self._nodes.unfit([node], now):
            return
        failed = {
            found.subject.job: found.details.exit_code
            for found in store.incidents.values()
            if found.subject.node == node and is_exit(found) and found.confirmed_t is not None
            if found.merged_into is None and now <= found.opened_t + FAILING_SECONDS
            if found.opened_t > self._known.recovery.released_t.get(node, -inf)
        }
        in_a_row, crashed = set(), set()
        for state in sorted(jobs, key=lambda state: -state.attempt_start_t):
            if state.key in failed:
                in_a_row.add(users[state.key])
                if failed[state.key] in _CRASHES:
                    crashed.add(users[state.key])
            elif state.has_no_ranks or now >= state.attempt_start_t + STARTED_SECONDS:
                break
        drained = sum(row.reason == NAMED for row in self._known.nodes.values())
        has_room = drained < max(1, FAILING_NODES_SHARE * len(cluster.nodes))
        if (len(crashed) >= FAILING_USERS or len(in_a_row) >= EXITING_USERS) and has_room:
            reason = f"the jobs of {len(in_a_row)} users have failed on {node} in a row"
            drain = store.open_confirmed(NAMED, Subject(node=node), "drain", reason, now).id
            named = {users[state.key]: state.name for state in jobs if state.key in failed}
            self._blamed[node] = drain, set(named.items())

    def note_placed(self, job: str, nodes: Collection[str]) -> None:
        """Note the nodes that a scheduler has started a job on; they may never all report."""
        state = self._store.cluster.jobs.get(job)
        if state is not None and (new := set(nodes) - state.node_ranks.keys()):
            self._known.job(job).newcomers = sorted(new)

    def note_start(
        self, state: JobState, slots_before: tuple[tuple[str, int], ...], now: float
    ) -> None:
        """Note which ranks have moved with a job's new attempt."""
        job = self._known.job(state.key)
        before = {node for node, _ in slots_before}
        is_moved = not before.isdisjoint(state.node_ranks)
        job.newcomers = sorted(state.node_ranks.keys() - before) if is_moved else []
        for move in job.restart.moves if job.restart else ():
            # No node has left service for this spare. It is free again when the job has left it.
            is_healthy = self._nodes.of(move.from_).state in (
                ServiceState.SUSPECT,
                ServiceState.NO_NEW_JOBS,
            )
            if move.to and is_healthy:
                self._nodes.spares.claimed.pop(move.to, None)
        record = job.first_failures
        if record is None:
            return
        # Not by slot: a scheduler that chooses the nodes may also change their order.
        left = dict.fromkeys(node for node, _ in slots_before if node not in state.node_ranks)
        joined = dict.fromkeys(node for node, _ in state.slots if node not in before)
        moves = dict(zip(left, joined, strict=False))
        count = job.failures
        if record.note_start(moves, now):
            count.failures = min(count.failures, 1)  # the failures before may have been the node's

    def advance(self, now: float) -> None:
        """Name the nodes that their failures have stayed with."""
        for key, record in self._store.failure_records().items():
            if record.relocation and (state := self._store.cluster.jobs.get(key)):
                steps = self._progress.steps(state, now)
                if steps and (moved := record.stayed_behind(steps.seconds)):
                    self._name(state.name, moved, steps.seconds, now)

    def _name(self, job: str, moved: Relocation, seconds: float, now: float) -> None:
        for node in moved.left:
            if self._nodes.unfit([node], now) or self._store.open_on_node(node):
                continue
            reason = (
                f"{job} failed first on {node} more than once, and has trained for {seconds:.0f} s"
                f" since its ranks moved to {moved.to}"
            )
            self._store.open_confirmed(NAMED, Subject(node=node), "page", reason, now)

    def _leave_slow_node(self, state: JobState, fault: str, now: float) -> list[Decision]:
        """Restart a job that still trains, if a spare takes the ranks of its suspect."""
        if (
            state.committed_step < 0  # nothing shows that it would resume
            or self._planner.newest_restart(state)
            or mode_of(self._store.policy, fault, [state]) != "act"
        ):
            return []
        slow = ", ".join(sorted(self._planner.suspects(state.key, now) & state.node_ranks.keys()))
        reason = f"{slow} has held up {state.name} more than once"
        subject = Subject(job=state.key)
        incident = self._store.open_suspected("job.planned_stop", subject, "restart", reason, now)
        decisions: list[Decision] = [incident.change(now, "suspected", response="watch")]
        wanted, plan = self._needs.wanted(incident, state, now)
        if wanted.refusal or wanted.lacking or not plan.replace:
            why = wanted.refusal.text if wanted.refusal else "no spare is free"
            return decisions + self._store.close(incident, State.REFUTED, why, now)
        self._store.confirm(incident, now)
        return decisions
