"""Build webhook bodies for the outbox, and orders for agents, from incidents and actions."""

import json
from typing import Final

import msgspec

from detectors.ledger.incident_record import IncidentRecord, iso
from detectors.ledger.protocol import SCHEDULERS, SNAPSHOT_TYPE, OrderTo, OutboxRow, StoredIncident
from outrider.base.json_types import JsonObject
from outrider.base.rank_environment import start_environment
from outrider.incidents import (
    OPEN,
    Action,
    ActionName,
    CopyRequest,
    IncidentChange,
    NodeTarget,
    ProbeRequest,
    Replace,
    RestartTarget,
    SnapshotTarget,
)
from outrider.incidents.alerts import ALERT_CHANGED, FOR_OWNER
from outrider.incidents.outage_text import full_text
from outrider.model.fleet import Fleet, Job
from outrider.model.job_keys import given_id, id_of, name_of
from outrider.model.node_conditions import NodeChange
from outrider.protocol.wire import Order, rank_ranges
from outrider.signals import Subject

#: Action -> webhook type (docs/reference/webhooks.md).
TYPES: Final[dict[ActionName, str]] = {
    "snapshot": SNAPSHOT_TYPE,
    "quarantine": "node.quarantine.requested",
    "drain": "node.drain.requested",
    "restart": "job.restart.requested",
    "agent_restart": "agent.restart.requested",
    "release": "node.release.requested",
    "repair": "node.repair.requested",
    "page": "incident.confirmed",
}
#: Time to deliver the notice that an incident began or is over, seconds.
NOTICE_SECONDS: Final = 60.0
#: How long agents are asked to copy early; after that the request is outdated.
COPY_SECONDS: Final = 10.0
#: How long agents are asked to probe a node, seconds.
PROBE_SECONDS: Final = 5.0
#: How long agents are asked to drop copies, seconds.
DROP_SECONDS: Final = 60.0
#: How long an agent that was out of reach still learns that a job's copies may be corrupted. Until
#: then it would hand them out. Seconds.
DISCARD_SECONDS: Final = 86_400.0
#: How long an agent that starts again still learns whether its node is broken, seconds.
BROKEN_SECONDS: Final = 7 * 86_400.0


# --- webhooks ---


def action_row(
    action: Action, incident: IncidentRecord | None, wall: float, job: Job | None = None
) -> OutboxRow:
    """Return the webhook of an action.

    Args:
        incident: None for the release of a node that no incident is about.
        wall: seconds since 1970.
        job: the job of a restart; the nodes of its next attempt are added.
    """
    kind = TYPES[action.action]
    target = msgspec.to_builtins(action.target)
    if job is not None and job.slots and action.action == "restart":
        target["slots"] = next_slots(action.replace, job)
    if isinstance(restart := action.target, RestartTarget):
        slots = target.get("slots", ())
        target["environment"] = start_environment(
            restart.job, given_id(restart.launch or ""), restart.attempt + 1, action.fence, slots
        )
    if action.action in ("quarantine", "drain") and incident and incident.details.jobs:
        target["job_keys"] = incident.details.job_keys or incident.details.jobs
    body = webhook_body(
        kind,
        target,
        _summary(incident),
        wall,
        fence=action.fence,
        dry_run=action.dry_run,
        reason=action.reason,
    )
    return OutboxRow(
        id=action.decision_id,
        decision_id=action.decision_id,
        incident=action.incident,
        action=action.action,
        type=kind,
        body=body,
        fence=action.fence,
        deadline_seconds=action.deadline_seconds,
        after=action.after,
        dry_run=action.dry_run,
    )


def confirmed_row(record: IncidentRecord, fence: int, wall: float) -> OutboxRow:
    """Return the notice of a confirmed incident for which the council ordered no page."""
    return _notice(record, fence, wall, notice_id(record.incident), "page", TYPES["page"])


def outage_row(record: IncidentRecord, now: float, fence: int, wall: float) -> OutboxRow:
    """Return a further notice of an incident whose job is down. `now`: the ledger's clock."""
    name = f"{record.incident}.stands.{round(now * 1000)}"
    return _notice(record, fence, wall, name, "page", TYPES["page"])


def resolved_row(
    change: IncidentChange, record: IncidentRecord, fence: int, wall: float
) -> OutboxRow:
    """Return the notice that an incident is over; it is delivered after the first notice."""
    name = f"{change.incident}.resolved.{fence}"
    after = (record.notice,) if record.notice else ()
    return _notice(record, fence, wall, name, "resolved", "incident.resolved", after=after)


def owner_row(record: IncidentRecord, uid: int | None, fence: int, wall: float) -> OutboxRow:
    """Return the notice for a job's owner alone that it is stalled, or has moved again."""
    kind = TYPES["page"] if record.state in OPEN else "incident.resolved"
    return _notice(
        record,
        fence,
        wall,
        f"{record.incident}.{kind}.owner",
        FOR_OWNER,
        kind,
        target={"user": uid},
    )


def alert_row(record: IncidentRecord, now: float, fence: int, wall: float) -> OutboxRow:
    """Return the notice for pagers that an alert has begun or ended. `now`: the ledger's clock."""
    is_over = all(alert.is_over for alert in record.alerts or ())
    name = f"{record.incident}.alert.{round(now * 1000)}"
    kind = "incident.resolved" if is_over else TYPES["page"]
    return _notice(record, fence, wall, name, ALERT_CHANGED, kind)


def with_outages(page: OutboxRow, record: IncidentRecord) -> OutboxRow:
    """Return the webhook of a page with a reason that begins with the jobs that are down."""
    message = json.loads(page.body)
    message["data"]["reason"] = _page_reason(record)
    return msgspec.structs.replace(page, body=json.dumps(message, separators=(",", ":")))


def _page_reason(record: IncidentRecord) -> str:
    return " ".join([*map(full_text, record.standstills.values()), record.explanation])


def notice_id(incident: str) -> str:
    """Return the decision id of the notice about a confirmed incident."""
    return f"{incident}.told"


def _notice(
    record: IncidentRecord,
    fence: int,
    wall: float,
    name: str,
    action: str,
    kind: str,
    after: tuple[str, ...] = (),
    target: JsonObject | None = None,
) -> OutboxRow:
    reason = _page_reason(record)
    body = webhook_body(
        kind, target or {}, _summary(record), wall, fence=fence, dry_run=False, reason=reason
    )
    return OutboxRow(
        id=name,
        decision_id=name,
        incident=record.incident,
        action=action,
        type=kind,
        body=body,
        fence=fence,
        deadline_seconds=NOTICE_SECONDS,
        after=after,
    )


class IncidentSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The part of an incident that webhooks contain."""

    incident: str | None = None
    fault: str | None = None
    culprit: str | None = None
    subject: Subject = Subject()
    response: str | None = None
    repair: str | None = None
    explanation: str | None = None


def webhook_body(
    kind: str,
    target: JsonObject,
    incident: IncidentSummary,
    wall: float,
    *,
    fence: int,
    dry_run: bool,
    reason: str,
) -> str:
    """Return the JSON text `{"type", "timestamp", "data"}` of a webhook.

    Args:
        target: the action's target, in the form that webhooks publish.
        wall: seconds since 1970.
    """
    subject = incident.subject
    rest = {
        key: value
        for key, value in target.items()
        if key not in ("job", "node", "replace", "resume", "replay")
    }
    data = {
        "incident": incident.incident,
        "fault": incident.fault,
        "culprit": incident.culprit,
        "subject": subject.names(),
        "response": incident.response,
        "repair": incident.repair,
        "job": target.get("job", subject.job),
        "node": target.get("node", subject.node),
        "replace": target.get("replace", []),
        "resume": target.get("resume"),
        **rest,
        "explanation": incident.explanation,
        "reason": reason,
        "fence": fence,
        "dry_run": dry_run,
    }
    return json.dumps({"type": kind, "timestamp": iso(wall), "data": data}, separators=(",", ":"))


class _Refusal(msgspec.Struct, frozen=True, kw_only=True):
    """A refusal in an incident's history, as far as its webhook needs it."""

    wall: str | None = None
    action: str | None = None
    target: msgspec.Raw = msgspec.Raw(b"null")
    fence: int | None = None
    reason: str | None = None


def refused_body(incident: StoredIncident, line: msgspec.Raw) -> msgspec.Raw | None:
    """Return the webhook that a refused action would have sent; None: it has no webhook.

    Args:
        line: the refusal in the incident's history.
    """
    refusal = msgspec.json.decode(line, type=_Refusal)
    kind = next((kind for action, kind in TYPES.items() if action == refusal.action), None)
    if kind is None:
        return None
    text = webhook_body(
        kind,
        msgspec.json.decode(refusal.target) or {},
        msgspec.json.decode(incident.json, type=IncidentSummary),
        0.0,
        fence=refusal.fence or 0,
        dry_run=True,
        reason=refusal.reason or "",
    )
    body = {**json.loads(text), "timestamp": refusal.wall}
    return msgspec.Raw(msgspec.json.encode(body))


def next_slots(replace: tuple[Replace, ...], job: Job) -> list[str | None]:
    """Return the node of each slot after a restart; None: no spare, the scheduler chooses."""
    nodes: list[str | None] = [node for node, _ in job.slots]
    for item in replace:
        if 0 <= item.slot < len(nodes):
            nodes[item.slot] = item.to
    return nodes


def _summary(record: IncidentRecord | None) -> IncidentSummary:
    if record is None:
        return IncidentSummary()
    return IncidentSummary(
        incident=record.incident,
        fault=record.fault,
        culprit=record.culprit,
        subject=record.subject,
        response=record.response,
        repair=record.repair,
        explanation=record.explanation,
    )


# --- orders for agents ---


def probe_orders(request: ProbeRequest, fleet: Fleet, ports: tuple[int, int]) -> list[OrderTo]:
    """Return one order for each prober; none if the node's address is unknown.

    Args:
        ports: UDP port of the agents, and the port on which nothing listens.
    """
    address = next((node.address for node in fleet.nodes if node.node == request.node), None)
    if not address:
        return []
    order = Order(
        number=0,
        id=request.decision_id,
        order="probe",
        node=request.node,
        address=address,
        port=ports[0],
        closed_port=ports[1],
        reason=request.reason,
    )
    return [
        OrderTo(to=prober, order=order, keep_seconds=PROBE_SECONDS) for prober in request.probers
    ]


def copy_orders(request: CopyRequest, job: Job | None) -> list[OrderTo]:
    """Return the order for the nodes of the job; about a stalled job, for its scheduler too."""
    order = Order(
        number=0,
        id=request.decision_id,
        order="copy",
        job=name_of(request.job),
        launch=id_of(request.job) or None,
        reason=request.reason,
        stalled=request.stalled,
    )
    orders = _to_nodes_of(job, order, COPY_SECONDS)
    if request.stalled and job is not None:
        orders.append(OrderTo(to=SCHEDULERS, order=order, keep_seconds=COPY_SECONDS))
    return orders


def _to_nodes_of(job: Job | None, order: Order, keep_seconds: float) -> list[OrderTo]:
    if job is None or not job.slots:
        return []
    nodes = tuple(sorted({node for node, _ in job.slots}))
    order = msgspec.structs.replace(order, launch=job.launch or None)
    return [OrderTo(nodes=nodes, order=order, keep_seconds=keep_seconds)]


def action_orders(action: Action, jobs: dict[str, Job]) -> list[OrderTo]:
    """Return what agents must do for an action.

    A snapshot is published by all nodes of the job; a node in quarantine stops its ranks. Before
    a restart from the last good snapshot, newer copies in memory are dropped; a second such order
    lists the steps to rerun.
    """
    if action.refused or action.dry_run:
        return []
    job = jobs.get(action.job_key or "")
    match action.target:
        case SnapshotTarget() as target:
            return _publish_orders(action, target, job)
        case RestartTarget() as restart if restart.resume.rule == "last_good":
            name = f"{action.decision_id}.drop"
            order = Order(number=0, id=name, order="drop", job=restart.job, attempt=restart.attempt)
            discard = _to_nodes_of(job, order, DISCARD_SECONDS)
            if not restart.replay:
                return discard
            order = msgspec.structs.replace(
                order,
                id=f"{action.decision_id}.rerun",
                replay=restart.replay,
                launch=restart.launch,
                fence=action.fence,
            )
            spares = sorted({item.to for item in restart.replace if item.to})
            return [
                *discard,
                *_to_nodes_of(job, order, DROP_SECONDS),
                *(OrderTo(to=spare, order=order, keep_seconds=DROP_SECONDS) for spare in spares),
            ]
        case NodeTarget(node=node) if action.action == "quarantine":
            order = Order(
                number=0,
                id=action.decision_id,
                order="stop",
                fence=action.fence,
                incident=action.incident,
                reason=action.reason,
            )
            # Kept until the node is released: a node that was cut off reads it when it returns.
            return [OrderTo(to=node, order=order, keep_seconds=None)]
        case NodeTarget(node=node) if action.action == "release":
            order = Order(number=0, id=action.decision_id, order="release", fence=action.fence)
            return [OrderTo(to=node, order=order, keep_seconds=action.deadline_seconds)]
        case _:
            return []


def _publish_orders(action: Action, target: SnapshotTarget, job: Job | None) -> list[OrderTo]:
    if job is None:
        return []
    if any(not 0 <= rank < len(job.slots) for rank in target.ranks):
        return []
    order = Order(
        number=0,
        id=action.decision_id,
        order="publish",
        job=job.job,
        rank_ranges=rank_ranges(target.ranks),
        attempt=target.attempt,
        step=target.step,
        fence=action.fence,
        incident=action.incident,
        deadline_s=action.deadline_seconds,
        reason=action.reason,
    )
    # Also the nodes of lost ranks: their agents have the copies that these ranks made.
    return _to_nodes_of(job, order, action.deadline_seconds)


def hold_orders(name: str, job: Job, seconds: float) -> list[OrderTo]:
    """Return the order for a job's launchers to make no restart for a while; 0 s ends that."""
    order = Order(
        number=0, id=name, order="hold", job=job.job, attempt=job.attempt, deadline_s=seconds
    )
    return _to_nodes_of(job, order, DROP_SECONDS)


def broken_order(change: NodeChange) -> OrderTo:
    """Return the order that tells a node's launchers whether it is broken."""
    name = f"{change.incident or 'well'}.broken.{round(change.t * 1000)}"
    order = Order(number=0, id=name, order="hold", job="", broken=change.incident is not None)
    return OrderTo(to=change.node, order=order, keep_seconds=BROKEN_SECONDS)


def drop_orders(incident: str, jobs: list[Job]) -> list[OrderTo]:
    """Return orders to drop the early copies that a refuted suspicion caused."""
    orders: list[OrderTo] = []
    for job in jobs:
        name = f"{incident}.drop" if job is jobs[0] else f"{incident}.drop.{len(orders)}"
        order = Order(number=0, id=name, order="drop", job=job.job, incident=incident)
        orders += _to_nodes_of(job, order, DROP_SECONDS)
    return orders
