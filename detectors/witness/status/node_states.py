"""The colour of each node on a map: its state in the table, refined by incidents and heartbeats."""

from collections.abc import Container, Iterable, Mapping
from typing import Final

from detectors.ledger.incident_record import IncidentRecord
from detectors.ledger.views import CouncilView, IncidentView
from outrider.model.fleet import Fleet
from outrider.model.node_conditions import IN_SERVICE, ServiceState

Incident = IncidentView | IncidentRecord

#: The worst first.
STATES: Final = (
    "lost",
    "quarantined",
    "fault",
    "recovering",
    "maintenance",
    "suspect",
    "unstable",
    "silent",
    "unknown",
    "agentless",
    "spare",
    "healthy",
)
#: Heartbeats come every second, and a node is suspected after four without one. The state waits a
#: little longer, so that short pauses do not flicker.
SILENT_SECONDS: Final = 5.0
#: Responses to faults that end the work on the node.
_WORK_LOST: Final = frozenset({"drain", "restart"})


class NodeStates:
    """The states of a fleet's nodes at one moment.

    Args:
        heard: time of each node's last heartbeat, on the clock of `now`, seconds.
        busy: spares on which a job runs.
        agentless: nodes whose exporters are read in place of an agent.
    """

    def __init__(
        self,
        fleet: Fleet,
        incidents: Iterable[Incident],
        leader: CouncilView,
        heard: Mapping[str, float],
        now: float,
        busy: Container[str] = (),
        agentless: Container[str] = (),
    ) -> None:
        recovery = leader.recovery
        self._by_incident = _states_by_incident(incidents)
        self._table = leader.nodes
        self._maintenance = {name for name, on in recovery.guard.maintenance.items() if on}
        taken = recovery.claimed
        pool = (*fleet.spares, *recovery.refilled)
        self._unused = {name: None for name in pool if name not in taken and name not in busy}
        self._heartbeat_times = heard
        self._agentless = agentless
        self._now = now

    def of(self, node: str) -> str:
        """Return one of `STATES`."""
        reported = self._by_incident.get(node)
        if reported == "lost":
            return "lost"
        row = self._table.get(node, IN_SERVICE)
        if row.state is ServiceState.BROKEN:
            return "quarantined" if row.is_removed else "lost"
        if reported in ("fault", "recovering"):
            return reported
        if row.state is ServiceState.NO_NEW_JOBS or node in self._maintenance:
            return "maintenance"
        if reported is not None:
            return reported
        if row.state is ServiceState.SUSPECT:
            return "suspect"
        if node not in self._heartbeat_times:
            return "agentless" if node in self._agentless else "unknown"
        if self._now - self._heartbeat_times[node] > SILENT_SECONDS:
            return "silent"
        return "spare" if node in self._unused else "healthy"

    def free_spares(self) -> list[str]:
        """Return the spares that are unused, well and heard."""
        return [name for name in self._unused if self.of(name) == "spare"]


def _states_by_incident(incidents: Iterable[Incident]) -> dict[str, str]:
    """Return node -> its worst state by the open incidents about it."""
    states: dict[str, str] = {}
    for incident in incidents:
        state = _node_state(incident)
        if state is None:
            continue
        for node in incident_nodes(incident):
            if node not in states or STATES.index(state) < STATES.index(states[node]):
                states[node] = state
    return states


def _node_state(incident: Incident) -> str | None:
    """Return the state that an incident implies for its nodes; None if it has ended."""
    unstable = incident.fault == "node.unstable"
    if unstable and incident.state in ("suspected", "confirmed", "acting"):
        return "unstable"  # the node works between the interruptions
    match incident.state:
        case "suspected":
            return "suspect"
        case "confirmed" | "acting":
            return "lost" if incident.response in _WORK_LOST else "fault"
        case "recovering":
            return "recovering"
        case _:
            return None


def incident_nodes(incident: Incident) -> list[str]:
    """Return the nodes of an incident: its subject, or the members of a lost domain.

    Faults of jobs concern no node.
    """
    if incident.fault.startswith("job."):
        return []
    if incident.details.nodes:
        return list(incident.details.nodes)
    return [incident.subject.node] if incident.subject.node is not None else []
