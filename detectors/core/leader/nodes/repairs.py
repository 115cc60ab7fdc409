"""Ask for the repair of a node (GPU reset, reboot) once it is out of service and idle.

A repair ends all work on its node. So it waits until the scheduler has confirmed the quarantine or
drain, and no known job has a rank or its batch script there.
"""

import msgspec

from detectors.core.leader.council_state import WantedRepair
from detectors.core.leader.incidents.incident_store import IncidentStore
from detectors.core.leader.nodes.node_states import batch_jobs
from detectors.core.leader.orders.action_limits import ActionLimiter
from detectors.core.leader.orders.requests import OrderRequest, WantedOrder
from detectors.core.leader.scheduler_view import SchedulerViews
from outrider.config.policy import Policy
from outrider.incidents import Incident, RepairTarget, with_job_name
from outrider.model.refusals import ActionRefusal, RefusalKind


def repair_for(node: str, incident: Incident, policy: Policy) -> WantedRepair | None:
    """Return the repair that an incident calls for on a node, if the site orders such repairs."""
    is_culprit = incident.subject.node == node and incident.details.false_alarm is None
    if not is_culprit or incident.repair not in policy.repairs:
        return None
    target = RepairTarget(
        node=node,
        repair=incident.repair,
        subject=with_job_name(incident.subject),
        needs_check=bool(policy.node_check_seconds) or msgspec.UNSET,
    )
    return WantedRepair(incident=incident.id, fault=incident.fault, target=target)


def wanted_repairs(
    store: IncidentStore, schedulers: SchedulerViews, limiter: ActionLimiter, now: float
) -> list[WantedOrder]:
    """Return the repairs that can begin."""
    waiting = {node: repair for node, repair in store.known.repairs.items() if not repair.ordered}
    batch_hosts = batch_jobs(store.cluster, schedulers) if waiting else {}
    orders = []
    for node, repair in waiting.items():
        if node in batch_hosts or store.cluster.jobs_on(node):
            continue
        if (row := store.known.nodes.get(node)) and row.repair == "replace_part":
            continue  # the release after this repair would end the other part's fault
        objection = None
        if limiter.is_repeat_offender(node, now):
            times = limiter.times_removed(node, now)
            why = f"{node} was taken out {times} times recently, so repairs do not help"
            objection = ActionRefusal(RefusalKind.LIMIT, why)
        request = OrderRequest(
            action="repair",
            incident=repair.incident,
            fault=repair.fault,
            about=node,
            nodes=[node],
            takes_nodes=True,
            objection=objection,
        )
        orders.append(
            WantedOrder(request, repair.target, f"{repair.target.repair} after {repair.fault}")
        )
    return orders
