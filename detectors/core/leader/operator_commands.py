"""Record operators' commands as facts. The controllers then ask for what follows from them."""

from detectors.core.cluster.job_state import JobState
from detectors.core.leader.incidents.causality import is_commanded
from detectors.core.leader.incidents.incident_store import IncidentStore
from detectors.core.leader.jobs.job_controller import JobController
from detectors.core.leader.jobs.job_states import is_pending
from detectors.core.leader.nodes.node_controller import NodeController
from outrider.incidents import (
    OPEN,
    Decision,
    Incident,
    OperatorEvent,
    State,
    nodes_to_remove,
    not_released,
)
from outrider.model.recovery.restart_budget import FailureCount
from outrider.model.refusals import RefusalKind
from outrider.signals import Subject


class OperatorCommands:
    """Applies commands to the council's state."""

    def __init__(self, store: IncidentStore, jobs: JobController, nodes: NodeController) -> None:
        self.store = store
        self.policy = store.policy
        self._known = store.known
        self._approvals = store.known.recovery.safety.approvals
        self._jobs = jobs
        self._nodes = nodes

    def handle(self, event: OperatorEvent, now: float) -> list[Decision]:
        """Carry out one command."""
        incident = self.store.incidents.get(event.target)
        guard = self._known.recovery.guard
        match event.kind:
            case "pause" | "resume":
                guard.paused = event.kind == "pause"
            case "maintenance_on":
                guard.maintenance[event.target] = True
            case "maintenance_off":
                guard.maintenance.pop(event.target, None)
            case "reset_brake":
                guard.hold_until = None
                guard.blind = False
            case "release":
                return self._nodes.release(event.target, event.who, event.reason, now)
            case "approve" if incident is not None:
                self._approve(incident, event.who)
            case "restart" | "move":
                return self._restart(event, now)
            case "save" if state := self._job(event.target):
                # Its incident ends with the result of that order.
                self._open(event, state, f"a snapshot of {state.name}", "watch", now)
            case "ack" if incident is not None:
                incident.details.acknowledged = event.who
            case "false_alarm" if incident is not None:
                decisions = self._dismiss(incident, event, now)
                return decisions + self._nodes.note_false_alarm(incident.id, event.who, now)
            case _:
                pass
        return []

    def _dismiss(self, incident: Incident, event: OperatorEvent, now: float) -> list[Decision]:
        if incident.state not in OPEN:  # its node may still count as broken
            incident.details.false_alarm = incident.details.false_alarm or event.who
            return []
        incident.details.false_alarm = event.who
        state = State.REFUTED if incident.state is State.SUSPECTED else State.RESOLVED
        why = f": {event.reason}" if event.reason else ""
        decisions = self.store.close(
            incident, state, f"reported as a false alarm by {event.who}{why}", now
        )
        return decisions + self._jobs.note_false_alarm(incident, now)

    def _job(self, target: str) -> JobState | None:
        """Return the job with a key. A command that an earlier release has stored has a name."""
        named = self.store.cluster.named(target)
        active = [state for state in named if not state.is_inactive] or named[-1:]
        return self.store.cluster.jobs.get(target) or (active[0] if len(active) == 1 else None)

    def _restart(self, event: OperatorEvent, now: float) -> list[Decision]:
        """Snapshot and restart a job, unless an order to do so is still on its way.

        The command is its own approval, and no limit or circuit breaker refuses it.
        """
        if (state := self._job(event.target)) is None:
            return []
        record = self._known.job(state.key)
        restart = record.restart_of(state.attempt)
        if restart is not None and is_pending(restart, self.policy, now):
            return []
        decisions: list[Decision] = []
        for earlier in filter(is_commanded, self.store.open_on_job(state.key)):
            decisions += self.store.close(earlier, State.RESOLVED, "it was asked for again", now)
        without = f" without {event.node}" if event.node else ""
        incident = self._open(event, state, f"a restart of {state.name}{without}", "restart", now)
        leaving = self._faulty_nodes(state) | (state.node_ranks.keys() & {event.node})
        incident.details.members = sorted(leaving) or None
        # It is not a failure: the job is not in a crash loop, and resumes from its newest snapshot.
        record.failures = FailureCount(first_step=record.failures.first_step)
        return decisions

    def _open(
        self, event: OperatorEvent, state: JobState, what: str, response: str, now: float
    ) -> Incident:
        """Open the incident that records a command about a job."""
        why = f": {event.reason}" if event.reason else ""
        reason = f"{event.who or 'an operator'} asked for {what}{why}"
        subject = Subject(job=state.key)
        incident = self.store.open_confirmed("job.planned_stop", subject, response, reason, now)
        incident.reason_code = "save" if event.kind == "save" else "command"
        self._known.orders_of(incident.id).approval = "given"
        return incident

    def _faulty_nodes(self, state: JobState) -> set[str]:
        """Return the nodes of a job that an incident wants out, though it may have been refused."""
        return state.node_ranks.keys() & {
            node
            for incident in self.store.open_on_job(state.key)
            if incident.asked == "restart" and incident.confirmed_t is not None
            for node in not_released(
                incident, incident.details.members or nodes_to_remove(incident)
            )
        }

    def _approve(self, incident: Incident, who: str) -> None:
        """Let the gate pass what waits for this approval, now or later."""
        orders = self._known.orders_of(incident.id)
        if orders.approval == "expired":
            incident.details.approval = f"{who} approved too late"
            return
        orders.approval = "given"
        self._approvals.pop(incident.id, None)
        if any(answer.refused is RefusalKind.OBSERVE for answer in orders.answers.values()):
            incident.details.approval = f"{who} approved in mode observe: nothing was done"

    def expire_approvals(self, now: float) -> None:
        """Apply the site's default to the incidents that no one has approved in time."""
        default = self.policy.approval_default
        for name in [name for name, until in self._approvals.items() if now >= until]:
            del self._approvals[name]
            if (incident := self.store.incidents.get(name)) is not None:
                incident.details.approval = f"no answer in time: {default}"
                self._known.orders_of(name).approval = "given" if default == "act" else "expired"
