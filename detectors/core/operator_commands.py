"""Apply operators' commands to the incidents and their recovery."""

from detectors.core.incident_store import IncidentStore
from detectors.core.recovery import is_pending
from detectors.core.restart_plans import is_commanded
from detectors.core.state import JobState
from outrider.incidents import (
    OPEN,
    Action,
    Decision,
    Incident,
    OperatorEvent,
    State,
    nodes_to_remove,
    not_released,
)
from outrider.signals import Subject


class OperatorCommands:
    """Applies commands to the incidents and their recovery."""

    def __init__(self, store: IncidentStore) -> None:
        self.store = store
        self.recovery = store.recovery
        self.policy = store.policy

    def handle(self, event: OperatorEvent, now: float) -> list[Decision]:
        """Carry out one command."""
        incident = self.store.incidents.get(event.target)
        limiter = self.recovery.limiter
        match event.kind:
            case "pause" | "resume":
                limiter.paused = event.kind == "pause"
            case "maintenance_on" | "maintenance_off":
                limiter.maintenance[event.target] = event.kind == "maintenance_on"
            case "reset_brake":
                limiter.hold_until = float("-inf")
                limiter.blind = False
            case "release":
                self.store.spares_moved = True
                released = self.recovery.release(event, self.store.incidents, now)
                return [released, *self._close_released(event.target, event.who, now)]
            case "approve" if incident is not None and incident.state in OPEN:
                return self._approve(incident, event.who, now)
            case "restart" | "move":
                return self._restart(event, now)
            case "save":
                return self._save(event, now)
            case "ack" if incident is not None:
                incident.details.acknowledged = event.who
            case "false_alarm" if incident is not None and incident.state in OPEN:
                incident.details.false_alarm = event.who
                state = State.REFUTED if incident.state is State.SUSPECTED else State.RESOLVED
                why = f": {event.reason}" if event.reason else ""
                return self.store.close(
                    incident, state, f"reported as a false alarm by {event.who}{why}", now
                )
            case _:
                pass
        return []

    def _restart(self, event: OperatorEvent, now: float) -> list[Decision]:
        """Snapshot and restart a job, unless an order to do so is still on its way.

        The command is its own approval, and no limit or circuit breaker refuses it.
        """
        state = self.store.cluster.jobs.get(event.target)
        if state is None or state.ended:
            return []
        restart = self.recovery.newest_restart(state)
        if restart is not None and is_pending(restart, self.policy, now):
            return []
        decisions: list[Decision] = []
        for earlier in filter(is_commanded, self.store.open_on_job(state.name)):
            decisions += self.store.close(earlier, State.RESOLVED, "it was asked for again", now)
        without = f" without {event.node}" if event.node else ""
        incident = self._open(event, f"a restart of {state.name}{without}", "restart", now)
        leaving = self._faulty_nodes(state) | (state.node_ranks.keys() & {event.node})
        incident.details.members = sorted(leaving) or None
        # It is not a failure: the job is not in a crash loop, and resumes from its newest snapshot.
        self.recovery.planner.failures.pop(state.name, None)
        decisions += self.store.confirmed(incident, now)
        if not self.store.restart_ordered(incident):  # it must not surprise anyone later
            decisions += self.store.close(incident, State.RESOLVED, "the restart was refused", now)
        return decisions

    def _save(self, event: OperatorEvent, now: float) -> list[Decision]:
        """Have a job write a snapshot now. Its incident ends with the result of that order."""
        state = self.store.cluster.jobs.get(event.target)
        if state is None or state.ended:
            return []
        incident = self._open(event, f"a snapshot of {state.name}", "watch", now)
        snapshot = self.recovery.save(incident, state, now)
        decisions: list[Decision] = [incident.change(now, "confirmed"), snapshot]
        if snapshot.refused is not None:
            decisions += self.store.close(incident, State.RESOLVED, "it was refused", now)
        return decisions

    def _open(self, event: OperatorEvent, what: str, response: str, now: float) -> Incident:
        """Open the incident that records a command about a job."""
        why = f": {event.reason}" if event.reason else ""
        reason = f"{event.who or 'an operator'} asked for {what}{why}"
        subject = Subject(job=event.target)
        incident = self.store.open_confirmed("job.planned_stop", subject, response, reason, now)
        incident.reason_code = "save" if event.kind == "save" else "command"
        self.recovery.limiter.approved.add(incident.id)
        return incident

    def _faulty_nodes(self, state: JobState) -> set[str]:
        """Return the nodes of a job that an incident wants out, though it may have been refused."""
        return state.node_ranks.keys() & {
            node
            for incident in self.store.open_on_job(state.name)
            if incident.asked == "restart" and incident.confirmed_t is not None
            for node in not_released(
                incident, incident.details.members or nodes_to_remove(incident)
            )
        }

    def _approve(self, incident: Incident, who: str, now: float) -> list[Decision]:
        """Order what waited for approval; a second approval does nothing."""
        if incident.id in self.recovery.safety.approvals.expired:
            incident.details.approval = f"{who} approved too late"
            return []
        if not incident.held_back:
            return []
        self.recovery.safety.approvals.answered(incident.id)
        self.recovery.limiter.approved.add(incident.id)
        if incident.state is State.SUSPECTED:
            return []
        incident.jobs.update(self.store.jobs_on_faulty_gpu(incident))
        decisions = self.store.act(incident, now)
        # In mode `observe` nothing is done, and what would be done is recorded already.
        observed = [
            decision
            for decision in decisions
            if isinstance(decision, Action) and decision.is_observed
        ]
        if observed:
            incident.details.approval = f"{who} approved in mode observe: nothing was done"
        return [decision for decision in decisions if decision not in observed]

    def _close_released(self, node: str, who: str, now: float) -> list[Decision]:
        """Close incidents about a released node alone; one that restarts a job ends when it steps.

        As long as one is open, the node takes no slot.
        """
        decisions: list[Decision] = []
        for incident in list(self.store.open.values()):
            alone = incident.nodes == [node] and (
                incident.response != "restart" or not incident.jobs
            )
            if alone and incident.state is not State.SUSPECTED:
                reason = f"{node} was released by {who}"
                decisions += self.store.close(incident, State.RESOLVED, reason, now)
        return decisions

    def expire_approvals(self, now: float) -> list[Decision]:
        """Apply the site's default to incidents that no one approved in time."""
        decisions: list[Decision] = []
        for name in self.recovery.safety.approvals.due(now):
            incident = self.store.open.get(name)
            if incident is None:
                continue
            incident.details.approval = f"no answer in time: {self.policy.approval_default}"
            if self.policy.approval_default == "act":
                self.recovery.limiter.approved.add(name)
                incident.jobs.update(self.store.jobs_on_faulty_gpu(incident))
            decisions += self.store.act(incident, now)
        return decisions
