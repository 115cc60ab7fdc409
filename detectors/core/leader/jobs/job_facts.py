"""Collect all that is known of a job's present attempt, for `job_states` to judge."""

from math import inf
from typing import Final

from detectors.core.cluster.job_state import JobState
from detectors.core.cluster.phase_limits import job_limit, phase_limit
from detectors.core.leader.council_state import NewestRestart
from detectors.core.leader.incidents.causality import (
    is_about_job,
    is_commanded,
    is_program_error,
    silent_nodes,
)
from detectors.core.leader.incidents.incident_store import IncidentStore
from detectors.core.leader.jobs.attempt_progress import AttemptProgress
from detectors.core.leader.jobs.job_states import (
    REPEAT_SECONDS,
    JobFacts,
    WantedRestart,
    effect_due_t,
)
from detectors.core.leader.jobs.outages import Outages
from detectors.core.leader.jobs.restart_needs import (
    RestartNeeds,
    calls_for_restart,
    description_due_t,
)
from detectors.core.leader.modes import mode_of
from detectors.core.leader.nodes.node_table import NodeTable
from detectors.core.leader.orders.gate import OrderGate
from detectors.core.leader.orders.requests import OrderRequest
from outrider.catalogue import FAULTS
from outrider.incidents import Incident, JobStop, Lifecycle, State
from outrider.model.node_conditions import Removal
from outrider.model.refusals import OBSERVED, ActionRefusal

#: A job on several nodes is large with so many GPUs, or, unless it is plain, with this share of
#: the fleet's nodes.
LARGE_GPUS: Final = 64
LARGE_SHARE: Final = 0.1
#: With so many jobs of its name, advice names a job by its key.
NAMESAKES_MAX: Final = 64


class FactFinder:
    """Reads the views, the incidents, the orders and the schedulers' reports."""

    def __init__(
        self,
        store: IncidentStore,
        gate: OrderGate,
        nodes: NodeTable,
        outages: Outages,
        needs: RestartNeeds,
        progress: AttemptProgress,
    ) -> None:
        self._store = store
        self._known = store.known
        self._policy = store.policy
        self._gate = gate
        self._nodes = nodes
        self._outages = outages
        self._needs = needs
        self._progress = progress

    def facts(
        self,
        state: JobState,
        now: float,
        incident: Incident | None = None,
        wanted: WantedRestart | None = None,
    ) -> JobFacts:
        """Return the facts, with the restart that an incident wants."""
        ordered, record = self._known.recovery, self._known.job(state.key)
        stop = self._outages.agreed_stop(state, now)
        outage = self._outages.of(state)
        restart = self._needs.planner.newest_restart(state)
        decided = self._store.incidents.get(restart.incident) if restart else None
        is_starting = self._progress.is_starting(state)
        causes = self._outages.causes_of_attempt(state)
        is_given_up = self._outages.is_given_up(state)
        waits_for_storage = incident is None or not is_commanded(incident)
        restarting = list(filter(calls_for_restart, self._store.open_on_job(state.key)))
        starts = self._known.start_seconds  # by name in a migrated state
        return JobFacts(
            job=self._command_name(state),
            launch=state.launch,
            attempt=state.attempt,
            now=now,
            since=self._since(state, stop, is_starting, now),
            policy=self._policy,
            stop=stop,
            is_down=self._outages.is_down(state),
            is_given_up=is_given_up,
            was_hung=outage is not None and outage.kind == "hang",
            is_starting=is_starting,
            has_steps=self._progress.has_steps(state),
            should_step=state.phase in (None, "init", "compile", "train", "data"),
            lacks_nodes_until=description_due_t(state),
            phase_seconds=self._phase_seconds(state, stop, is_starting),
            start_seconds=starts.get(state.run, starts.get(state.name))
            if state.phase in (None, "init", "compile", "train")
            else None,
            scheduled=self._outages.scheduled(state, now),
            is_awaited=bool(stop and self._nodes.schedulers.is_still_awaited(state, stop.seconds)),
            listed_state=record.listed.state if record.listed else "",
            listed_reason=record.listed.reason if record.listed else "",
            restart=restart,
            is_saving=restart is not None and self._is_saving(state, restart),
            restart_fault=decided.fault if decided and not is_about_job(decided) else "",
            effect_due_t=self._effect_due_t(state, restart) if restart else 0.0,
            wanted=wanted,
            storage=self._needs.hanging_storage(state.key, now) if waits_for_storage else "",
            fault=causes[0].fault if causes else "",
            awaits_verdict=restart is not None
            and any(
                found.state is State.SUSPECTED and FAULTS[found.fault].loses_host
                for found in self._store.open_on_job(state.key)
            ),
            holds=self._holds(state, now),
            is_program_error=bool(causes) and all(map(is_program_error, causes)),
            is_left_to_owner=outage.left_to_owner_t is not None
            if outage and is_given_up
            else any(cause.details.left_to_owner for cause in causes),
            node_approval=self._node_approval(state) if restart and restart.refusal else "",
            approval_t=ordered.safety.approvals.get(restart.incident) if restart else None,
            is_attached=record.is_attached,
            silent_node=next(
                (
                    min(silent_nodes(found) & state.node_ranks.keys())
                    for found in restarting
                    if self._nodes.may_still_run(state, found)
                ),
                "",
            ),
            is_left_to_scheduler=any(
                self._needs.is_left_to_scheduler(found, state) for found in restarting
            ),
            is_small=len(state.node_ranks) == 1
            or (
                state.size < LARGE_GPUS
                and (
                    not record.is_attached
                    or len(state.node_ranks) < LARGE_SHARE * len(self._store.cluster.nodes)
                )
            ),
            has_launchers=state.job.launcher,
            has_pods=bool(state.owner.namespace),
            is_stopped_by_outrider=state.job.launcher
            or not state.node_ranks.keys().isdisjoint(ordered.quarantined.keys()),
        )

    def _effect_due_t(self, state: JobState, restart: NewestRestart) -> float:
        """Return until when an order may start an attempt; one can fail before it is seen."""
        due_t = effect_due_t(restart, self._policy)
        job = self._nodes.schedulers.job(state)
        if restart.outcome != "done" or job is None or job.problem:
            return due_t
        # A webhook receiver is not asked again, and cannot answer an order with `pending`.
        if job.reported_t is not None and job.state == "pending":
            return min(due_t, job.reported_t)
        if job.state == "failed" and (job.reported_t or inf) > restart.outcome_t:
            return min(due_t, restart.outcome_t + REPEAT_SECONDS)  # the report is newer by then
        return due_t

    def _node_approval(self, state: JobState) -> str:
        rows = self._nodes.among(state.node_ranks.keys()).values()
        waiting = (row.incident for row in rows if row.removal is Removal.AWAITS_APPROVAL)
        incidents = filter(None, map(self._store.open.get, waiting))
        return next((incident.id for incident in incidents if calls_for_restart(incident)), "")

    def _command_name(self, state: JobState) -> str:
        """Return a job's name, or its key if a command could mean another job by that."""
        named = self._store.cluster.named(state.name, NAMESAKES_MAX)
        is_alone = all(other is state or other.is_inactive for other in named)
        return state.name if is_alone and len(named) < NAMESAKES_MAX else state.key

    def _since(self, state: JobState, stop: JobStop | None, is_starting: bool, now: float) -> float:
        """Return when a job last trained, or started. It must not move with each view."""
        if (outage := self._outages.of(state)) is not None:
            return outage.since
        known = self._known.trouble_of(state.key)
        is_same_attempt = known is not None and known.attempt == state.attempt
        if known and is_same_attempt and (known.state is Lifecycle.STARTING) == (stop is None):
            return known.since
        if stop is not None:
            return round(now - stop.seconds, 3)
        if is_starting:
            return state.attempt_start_t
        return known.since if known and is_same_attempt else now

    def _phase_seconds(self, state: JobState, stop: JobStop | None, is_starting: bool) -> float:
        """Return how long a job may go without progress now. Its end may take as long as a save."""
        if stop is not None and stop.kind == "finished":
            return job_limit(state, "checkpoint", self._policy.checkpoint_seconds)
        if stop is not None and stop.limit_seconds:
            return stop.limit_seconds
        phase = state.phase or "init"
        if phase in ("init", "compile") and not is_starting:
            phase = "train"  # the council gets phases, but not the steps that end them
        in_first_steps = self._progress.is_in_first_steps(state)
        return phase_limit(state, phase, self._policy, in_first_steps=in_first_steps)

    def _is_saving(self, state: JobState, restart: NewestRestart) -> bool:
        answer = self._gate.answer(restart.incident, "snapshot", state.key, state.attempt)
        return bool(answer and answer.is_under_way and not restart.outcome)

    def _holds(self, state: JobState, now: float) -> ActionRefusal | None:
        """Return what would refuse an operator's restart of a job."""
        fault = "job.planned_stop"
        if mode_of(self._policy, fault, [state]) == "observe":
            return OBSERVED
        request = OrderRequest(
            action="restart", incident="", fault=fault, jobs=[state], is_commanded=True
        )
        return self._gate.limiter.refusal(request, now)
