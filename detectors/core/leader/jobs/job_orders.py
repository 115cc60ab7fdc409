"""Ask for the snapshots and restarts that the jobs of an incident need, and record the answers."""

from typing import Final

import msgspec

from detectors.core.cluster.job_state import JobState
from detectors.core.leader.council_state import NewestRestart
from detectors.core.leader.incidents.causality import is_commanded
from detectors.core.leader.incidents.incident_store import IncidentStore
from detectors.core.leader.jobs.attempt_progress import AttemptProgress
from detectors.core.leader.jobs.job_facts import FactFinder
from detectors.core.leader.jobs.job_states import ControllerStep, derive, is_repeat_due
from detectors.core.leader.jobs.restart_needs import RestartNeeds, calls_for_restart
from detectors.core.leader.jobs.restart_plans import RestartPlan
from detectors.core.leader.nodes.node_table import NodeTable
from detectors.core.leader.orders.action_limits import add_time
from detectors.core.leader.orders.gate import OrderGate
from detectors.core.leader.orders.requests import OrderRequest, WantedOrder
from outrider.catalogue import FAULTS
from outrider.incidents import (
    CONFIRMED,
    Action,
    CrashLoop,
    Incident,
    RestartTarget,
    Resume,
    SnapshotTarget,
    is_bystander,
    still_faulty,
)
from outrider.incidents.outage_text import NO_DOMAIN_SPARE
from outrider.model.refusals import ActionRefusal, RefusalKind

#: So many snapshots of a job within so many seconds suffice, unless it is about to be restarted.
#: Each order goes to all its nodes, and a fault may be reported of every one.
SNAPSHOTS_MAX: Final = 8
SNAPSHOTS_SECONDS: Final = 60.0


def dead_ranks(incident: Incident, state: JobState) -> set[int]:
    """Return the ranks of a job that can no longer save their state."""
    reported = (incident.details.dead_ranks or {}).get(state.key, ())
    lost: set[int] = set()
    if FAULTS[incident.fault].loses_host:
        lost = {rank for node in incident.nodes for rank in state.node_ranks.get(node, ())}
    return {*reported, *lost, *state.exits}


class JobOrders:
    """The part of the job controller that speaks to the gate."""

    def __init__(
        self,
        store: IncidentStore,
        gate: OrderGate,
        nodes: NodeTable,
        needs: RestartNeeds,
        finder: FactFinder,
        progress: AttemptProgress,
    ) -> None:
        self._store = store
        self._known = store.known
        self._gate = gate
        self._nodes = nodes
        self._needs = needs
        self._planner = needs.planner
        self._finder = finder
        self._progress = progress

    def affected_jobs(self, incident: Incident) -> list[JobState]:
        """Return the jobs whose attempt an incident has hit, or that run on its faulty nodes."""
        cluster = self._store.cluster
        listed = filter(None, map(cluster.jobs.get, incident.jobs))
        keys = {state.key for state in listed if self._needs.has_hit(incident, state)}
        on_nodes = (state for node in still_faulty(incident) for state in cluster.jobs_on(node))
        keys.update(state.key for state in on_nodes if not self._needs.may_stay(incident, state))
        return [cluster.jobs[key] for key in sorted(keys)]

    def wanted(self, incident: Incident, now: float) -> list[WantedOrder]:
        """Return what the jobs of an incident need."""
        is_saved = incident.state in CONFIRMED and _calls_for_snapshot(incident)
        if not (is_saved or calls_for_restart(incident)):
            return []
        orders: list[WantedOrder | None] = []
        taken: dict[str, str] = {}
        for state in self.affected_jobs(incident):
            restart = self._restart(incident, state, taken, now)
            can_save = is_saved and (
                incident.reason_code == "save" or not self._store.is_plain(state)
            )
            orders += [self._snapshot(incident, state, restart, now) if can_save else None, restart]
        return list(filter(None, orders))

    def _restart(
        self, incident: Incident, state: JobState, taken: dict[str, str], now: float
    ) -> WantedOrder | None:
        """Return a job's restart if that is its next step, and add its spares to `taken`."""
        needs = self._needs
        request = needs.request(incident, state)
        if request.objection is not None:  # for the record: it lacks spares or GPUs
            is_hit = incident.jobs.get(state.key) == state.attempt
            target = _restart_target(state, RestartPlan((), "newest"))
            return WantedOrder(request, target, incident.explanation) if is_hit else None
        if not needs.asks(incident, state, now):
            is_beside = is_bystander(incident, state.key) and not state.is_inactive
            if is_beside and needs.is_left_to_scheduler(incident, state):
                self._store.add_job(incident, state.key, state.attempt)  # it has failed there
            return None
        if (
            not needs.is_new(incident, request, now)
            and needs.asking_incident(state, now) is not incident
        ):
            return None
        wanted, plan = needs.wanted(incident, state, now, taken)
        if (
            derive(self._finder.facts(state, now, incident, wanted))[1]
            is not ControllerStep.RESTART
        ):
            return None
        self._store.add_job(incident, state.key, state.attempt)
        if self._known.job(state.key).failures.attempt != state.attempt:
            self._progress.count_failure(state, now)
            wanted, plan = needs.wanted(incident, state, now, taken)
        if wanted.refusal is not None and wanted.refusal.kind is RefusalKind.CRASH_LOOP:
            self._note_crash_loop(incident, request, wanted.refusal, now)
            return None
        taken |= {
            move.from_: move.to
            for move in plan.replace
            if move.to and move.to not in state.job.spares
        }
        # An order that amends another must not end the ranks while they save for that one.
        saving = self._gate.answer(incident.id, "snapshot", state.key, state.attempt)
        # A plain job is ended some time after its node's drain, which may not have arrived yet.
        drained = incident.nodes if self._store.is_plain(state) else ()
        drains = (self._gate.answer(incident.id, "drain", node) for node in drained)
        awaited = [drain for drain in drains if drain and drain.outcome != "done"]
        awaited += [saving] if saving and saving.is_under_way else []
        may_be_over = is_commanded(incident) or self._store.is_wanted_back(state)
        has_lost_host = any(
            FAULTS[cause.fault].loses_host or cause.fault == "domain.lost"
            for cause in (incident, *self._store.open_on_job(state.key))
            if is_commanded(incident) or not self._nodes.may_still_run(state, cause)
            if cause.state in CONFIRMED
        )
        target = msgspec.structs.replace(
            _restart_target(state, plan),
            only_if_running=not may_be_over or msgspec.UNSET,
            end_first=(self._store.is_plain(state) and not has_lost_host) or msgspec.UNSET,
        )
        return WantedOrder(
            needs.request(incident, state, plan),
            target,
            incident.explanation + (NO_DOMAIN_SPARE + wanted.domain if wanted.domain else ""),
            after=tuple(answer.decision_id for answer in awaited if answer.decision_id),
        )

    def _note_crash_loop(
        self, incident: Incident, request: OrderRequest, refusal: ActionRefusal, now: float
    ) -> None:
        state = self._store.cluster.jobs[request.about]
        count = self._known.job(state.key).failures
        incident.details.crash_loop = CrashLoop(
            job=state.name, failures=count.failures, committed=count.committed
        )
        self._gate.settle(request, now, refusal.kind)
        self._note_refusal(state, incident.id, refusal, now)

    def _snapshot(
        self, incident: Incident, state: JobState, restart: WantedOrder | None, now: float
    ) -> WantedOrder | None:
        """Return a snapshot by the ranks that live; the agents write the copies of all others.

        One is taken for the fault, and one before its restart if that comes later.
        """
        request = OrderRequest(
            action="snapshot",
            incident=incident.id,
            fault=incident.fault,
            about=state.key,
            attempt=state.attempt,
            jobs=[state],
            nodes=incident.nodes,
            is_commanded=is_commanded(incident),
        )
        if restart is not None and self._gate.limiter.refusal(restart.request, now) is None:
            answer = self._gate.answer_to(request)  # it is missed if its job was suspended
            is_missed = answer is not None and answer.outcome in ("failed", "timed_out")
            is_outdated = self._progress.is_moving(state) and not (answer and answer.is_under_way)
            if not (is_missed or is_outdated or self._needs.is_new(incident, restart.request, now)):
                return None
        elif incident.jobs.get(state.key, -1) < state.attempt or not self._gate.is_open(
            request, now
        ):
            return None
        elif incident.reason_code != "save" and self._was_saved_often(state, now):
            self._gate.settle(request, now)
            return None
        causes = (incident, *self._planner.earlier_causes(state))
        dead = set().union(
            *(dead_ranks(cause, state) for cause in causes if state.key in cause.jobs)
        )
        target = SnapshotTarget(
            job=state.name,
            launch=state.launch or msgspec.UNSET,
            user=msgspec.UNSET if state.user is None else state.user,
            attempt=state.attempt,
            ranks=tuple(rank for rank in range(state.size) if rank not in dead),
        )
        return WantedOrder(request, target, incident.explanation)

    def _was_saved_often(self, state: JobState, now: float) -> bool:
        times = self._known.job(state.key).snapshot_times
        return len(times) >= SNAPSHOTS_MAX and now - times[-SNAPSHOTS_MAX] < SNAPSHOTS_SECONDS

    # --- answers ---

    def note_action(self, action: Action, job: str) -> None:
        """Record a snapshot or a restart that the gate has ordered or refused."""
        state = self._store.cluster.jobs[job]
        if not isinstance(action.target, RestartTarget):
            add_time(self._known.job(job).snapshot_times, action.t, SNAPSHOTS_SECONDS)
        elif action.refusal is not None:
            self._note_refusal(state, action.incident, action.refusal, action.t)
        else:
            self._note_restart(state, action, action.target)

    def _note_refusal(
        self, state: JobState, incident: str, refusal: ActionRefusal, now: float
    ) -> None:
        before = self._planner.newest_restart(state)
        if before and before.refusal is None and before.outcome in (None, "done"):
            return  # a refusal does not take back an order under way
        self._next_decision(state, incident, now).refusal = refusal

    def _next_decision(self, state: JobState, incident: str, now: float) -> NewestRestart:
        restart = NewestRestart(attempt=state.attempt, incident=incident, decided_t=now)
        if (before := self._planner.newest_restart(state)) is not None:
            restart.causes = before.causes
            restart.moves = self._planner.ordered_moves(state)
            restart.lacks_nodes = before.lacks_nodes
        self._known.job(state.key).restart = restart
        return restart

    def _note_restart(self, state: JobState, action: Action, target: RestartTarget) -> None:
        before = self._planner.newest_restart(state)
        is_repeated = (
            before
            and before.incident == action.incident
            and is_repeat_due(self._finder.facts(state, action.t))
        )
        restart = self._next_decision(state, action.incident, action.t)
        # All orders for one attempt are one restart.
        if not (restart.causes or self._progress.gets_cold_retry(state)):
            window_seconds = self._store.policy.job_window_seconds
            add_time(self._known.job(state.key).restart_times, action.t, window_seconds)
        restart.causes = tuple(dict.fromkeys((*restart.causes, action.incident)))
        restart.decision_id = action.decision_id
        restart.moves = target.replace
        restart.shrinks = bool(target.placement and target.placement.shrinks)
        restart.in_allocation = bool(target.placement and target.placement.in_allocation)
        restart.can_stay = bool(target.placement and target.placement.can_stay)
        if before and is_repeated:
            restart.repeats = before.repeats + 1
            restart.error = before.error
        self._known.incidents[action.incident].restarted[state.key] = state.attempt
        spares = self._nodes.spares
        for move in target.replace:
            if move.to is not None and move.to in spares.names:
                spares.claimed.setdefault(move.to, action.incident)
        replaced = {move.from_ for move in target.replace if move.to or not restart.shrinks}
        for move in before.moves if before else ():
            if move.to and move.from_ not in replaced and not self._store.moving_to(move.to):
                spares.claimed.pop(move.to, None)


def _calls_for_snapshot(incident: Incident) -> bool:
    training_state = FAULTS[incident.fault].training_state
    if calls_for_restart(incident):
        return training_state != "corrupted" and incident.details.replay is None
    may_stop = incident.response in ("page", "restart") or bool(incident.details.may_stop_jobs)
    is_at_risk = training_state == "at_risk" and may_stop
    return is_at_risk or incident.reason_code == "save"


def _restart_target(state: JobState, plan: RestartPlan) -> RestartTarget:
    return RestartTarget(
        job=state.name,
        attempt=state.attempt,
        launch=state.launch or None,
        user=state.user,
        outside_pods=state.is_login or msgspec.UNSET,
        namespace=state.owner.namespace or msgspec.UNSET,
        replace=plan.replace,
        resume=Resume(rule=plan.rule),
        replay=plan.rerun or msgspec.UNSET,
        placement=plan.placement or msgspec.UNSET,
        checked=plan.checked or msgspec.UNSET,
    )
