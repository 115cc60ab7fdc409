"""Order the repair of a node (GPU reset, reboot) once it is out of service and its jobs have left.

A repair ends all work on its node. So it is not ordered with the other actions of its incident: it
waits until the scheduler has confirmed the quarantine or drain, and no known job has a rank there.
"""

import msgspec

from detectors.core.recovery import Recovery
from outrider.incidents import Action, Incident, RepairTarget, short_hash


class WantedRepair(msgspec.Struct, kw_only=True):
    """A repair that waits, or was `ordered`. `refused`: the kind of its last recorded refusal."""

    incident: str
    fault: str
    target: RepairTarget
    refused: str = ""
    ordered: bool = False


class Repairs:
    """The repairs of nodes that are out of service.

    Attributes:
        wanted: node -> its repair; at most one until the node is released.
    """

    def __init__(self, recovery: Recovery) -> None:
        self._recovery = recovery
        self.wanted: dict[str, WantedRepair] = {}

    def on_out_of_service(self, node: str, incident: Incident, fence: int) -> None:
        """Note that the scheduler has carried out the order with this fence for a node."""
        recovery = self._recovery
        is_released = fence < recovery.nodes.released_fence.get(node, 0)
        is_culprit = incident.subject.node == node and incident.details.false_alarm is None
        if is_culprit and not is_released and incident.repair in recovery.policy.repairs:
            target = RepairTarget(
                node=node,
                repair=incident.repair,
                subject=incident.subject,
                needs_check=bool(recovery.policy.node_check_seconds) or msgspec.UNSET,
            )
            repair = WantedRepair(incident=incident.id, fault=incident.fault, target=target)
            self.wanted.setdefault(node, repair)

    def is_under_way(self, node: str) -> bool:
        """Return whether a node's repair was ordered: its check decides on the release."""
        return node in self.wanted and self.wanted[node].ordered

    def cancel(self, name: str) -> None:
        """Forget the repair of a released node, or of an incident that was a false alarm."""
        self.wanted = {
            node: repair
            for node, repair in self.wanted.items()
            if name not in (node, repair.incident)
        }

    def advance(self, now: float) -> list[Action]:
        """Order the repairs that can begin. One that is refused is tried again."""
        recovery = self._recovery
        actions = []
        for node, repair in self.wanted.items():
            if repair.ordered or recovery.cluster.jobs_on(node):
                continue
            refused = self._refusal(node, repair, now)
            if refused is None:
                repair.ordered = True
                recovery.fence += 1
                recovery.limiter.count([], [node], now)
                # Also a node that was only drained: its reboot must open no incident.
                recovery.quarantined.setdefault(node, repair.incident)
            elif (kind := refused.split()[0]) != repair.refused:
                repair.refused = kind
            else:
                continue
            actions.append(
                Action(
                    t=now,
                    decision_id=short_hash("repair", node, recovery.fence, refused),
                    incident=repair.incident,
                    action="repair",
                    target=repair.target,
                    fence=recovery.fence,
                    deadline_seconds=recovery.policy.repair_deadline_seconds,
                    reason=f"{repair.target.repair} after {repair.fault}",
                    refused=refused,
                    dry_run=refused is not None,
                )
            )
        return actions

    def _refusal(self, node: str, repair: WantedRepair, now: float) -> str | None:
        offenders = self._recovery.safety.offenders
        if 0 < offenders.count_max <= (times := offenders.count(node, now)):
            return f"limit: {node} was taken out {times} times recently, so repairs do not help"
        return self._recovery.limiter.refuses(
            "repair", incident=repair.incident, fault=repair.fault, jobs=[], nodes=[node], now=now
        )
