"""Routes for operators and viewers: status, incidents, audit, metrics and commands.

A command is checked here and written to the ledger; the leader carries it out.
"""

import difflib
from collections.abc import Callable, Iterable
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

import msgspec
from aiohttp import web

from detectors.core.action_limits import ActionLimiter
from detectors.core.recovery import is_pending
from detectors.ledger.incident_record import PendingApproval, iso
from detectors.ledger.protocol import (
    AuditRecord,
    CommandOrigin,
    Control,
    Ledger,
    StoredIncident,
    encode_body,
)
from detectors.ledger.views import (
    HistoryLine,
    IncidentView,
    PauseView,
    SiteStatus,
    read_leader_state,
    read_view,
)
from detectors.witness.api.server import (
    Caller,
    HttpRoutes,
    Refusal,
    Role,
    answer,
    metrics_answer,
    number,
    small_body,
)
from detectors.witness.api.teams import WHOLE_SITE, JobScope
from detectors.witness.metrics import Metrics
from detectors.witness.operator_input import LASTING, ONCE_SECONDS, REVOKED, put_command
from outrider.config.policy import Policy
from outrider.fleet import Fleet
from outrider.incidents import OPEN, State
from outrider.protocol.wire import JsonObject
from outrider.shell_commands import outrider_command

#: Longest maintenance window, seconds: a forgotten one ends after a day.
MAINTENANCE_SECONDS_MAX = 86_400.0
#: Longest text in a command.
TEXT_MAX = 500
#: Names suggested in place of an unknown one.
NEAREST_MAX: Final = 3
#: Letters of an incident's id that lists show.
SHORT: Final = 8
#: Newest incidents among which an unknown id is compared.
INCIDENTS_MAX: Final = 1_000
#: Most incidents in a list, and the newest ones among which those of a team are looked for.
LISTED_MAX: Final = 10_000
#: Latest time in a query, seconds since 1970.
WALL_MAX: Final = 1e11
#: States in which actions can wait for approval.
CAN_WAIT: Final = (State.CONFIRMED, State.ACTING)


def add_routes(
    routes: HttpRoutes, metrics: Metrics, fleet: Callable[[], Fleet], policy: Policy
) -> None:
    """Add all routes. `fleet` returns the one in force; `policy` is the witness's own."""
    ledger = routes.ledger

    async def healthz(_request: web.Request) -> web.Response:
        return answer({"ok": True})

    async def metrics_page(request: web.Request) -> web.Response:
        return metrics_answer(request, *metrics.render())

    async def status(request: web.Request) -> web.Response:
        return answer(routes.scope(request).of_status(await routes.status()))

    async def incidents(request: web.Request) -> web.Response:
        wanted = request.query.get("state")
        if wanted is not None and wanted not in tuple(State):
            raise Refusal(400, "format", f"state: {wanted!r} is not one of {', '.join(State)}")
        limit = int(number(request, "limit", 200, 1, LISTED_MAX))
        scope = routes.scope(request)
        found = await ledger.incidents(
            limit if scope.is_site else LISTED_MAX, state=wanted or "", **_period(request)
        )
        chosen = [incident for incident in found if scope.is_touched_by(incident.json)]
        return answer([with_approval(incident, policy) for incident in chosen[:limit]])

    async def incident(request: web.Request) -> web.Response:
        found = await find_incident(ledger, request.match_info["incident"], routes.scope(request))
        return answer(with_approval(found, policy))

    async def audit(request: web.Request) -> web.Response:
        limit = int(number(request, "limit", 200, 1, 10_000))
        name = request.query.get("incident")
        if not (scope := routes.scope(request)).is_site:
            if name is None:
                raise Refusal(403, "role", "a team reads the audit by incident: name one")
            name = (await find_incident(ledger, name, scope)).incident
        wanted = {**_period(request), "what": request.query.get("what", "")}
        entries = await ledger.audit(limit, name, **wanted)
        if not entries and name is not None:  # only the beginning of an id, or an unknown one
            entries = await ledger.audit(
                limit, (await find_incident(ledger, name)).incident, **wanted
            )
        return answer(entries)

    routes.add("GET", "/healthz", healthz, Role.ANYONE)
    routes.add("GET", "/metrics", metrics_page, Role.VIEWER)
    routes.add("GET", "/v1/status", status, Role.VIEWER, teams=True)
    routes.add("GET", "/v1/incidents", incidents, Role.VIEWER, teams=True)
    routes.add("GET", "/v1/incidents/{incident}", incident, Role.VIEWER, teams=True)
    routes.add("GET", "/v1/audit", audit, Role.VIEWER, teams=True)
    for kind, key in (
        ("ack", "incident"),
        ("approve", "incident"),
        ("false_alarm", "incident"),
        ("release", "node"),
        ("restart", "job"),
        ("move", "job"),
        ("save", "job"),
        ("reset_brake", ""),
    ):
        _add_once(routes, fleet, policy, kind, key)
    _add_lasting(routes, fleet)
    _add_revocation(routes, fleet)


def _period(request: web.Request) -> dict[str, str]:
    """Return `since` and `until` of a query, where it has them, as ISO times."""
    given = (name for name in ("since", "until") if name in request.query)
    return {name: iso(number(request, name, 0, 0, WALL_MAX)) for name in given}


class _Waits(msgspec.Struct, frozen=True):
    """The part of an incident's record that lists what waits for approval."""

    waits: PendingApproval | None = None


_waits_decoder = msgspec.json.Decoder(_Waits)


def with_approval(incident: StoredIncident, policy: Policy) -> msgspec.Raw:
    """Return an incident's JSON, with `approval` if actions wait for an operator.

    It has the keys `for` (what waits), `since`, `until` (None: no time limit) and `default` (what
    happens then).
    """
    waits = _waits_decoder.decode(incident.json).waits if incident.state in CAN_WAIT else None
    if waits is None:
        return incident.json
    until = None
    if policy.approval_seconds:
        end = datetime.fromisoformat(waits.since) + timedelta(seconds=policy.approval_seconds)
        until = end.isoformat(timespec="seconds").replace("+00:00", "Z")
    actions = [
        f"{action.action} of {action.on}" if action.on else action.action
        for action in waits.actions
    ]
    approval = {
        "for": actions,
        "since": waits.since,
        "until": until,
        "default": policy.approval_default,
    }
    complete = {**msgspec.json.decode(incident.json), "approval": approval}
    return msgspec.Raw(msgspec.json.encode(complete))


def pause_of(controls: Iterable[Control]) -> PauseView | None:
    """Return who has paused all actions; None: they are not paused."""
    bodies = (control.body for control in controls if control.kind == "pause")
    return next((read_view(PauseView, body) for body in bodies), None)


# --- commands ---


def _add_once(
    routes: HttpRoutes, fleet: Callable[[], Fleet], policy: Policy, kind: str, key: str
) -> None:
    """Add a command that is carried out once. `key`: names its target in the body."""
    ledger = routes.ledger

    async def post(request: web.Request) -> web.Response:
        body = await small_body(request)
        target = _text(body, key) if key else "*"
        scope = routes.scope(request, Role.OPERATOR)
        origin = _origin(body, routes.caller(request))
        if key == "job":
            _check_own_job(scope, fleet(), target)
        if key == "incident":
            found = await find_incident(ledger, target, routes.scope(request))
            if not scope.owns(found.view()):
                raise Refusal(403, "team", "this incident is not about your team's jobs alone")
            target = found.incident
            if kind == "approve":
                check_approval(found.view(), policy)
        elif key == "node":
            await check_node(ledger, fleet(), target)
        elif key == "job":
            await check_job(ledger, fleet(), target, scope)
            status = await routes.status()
            check_restart(status, policy, target, "saved" if kind == "save" else "restarted")
            await check_no_restart_pending(ledger, status, policy, target)
        if kind == "move":
            node = _text(body, "node")
            history = routes.recent_state.jobs.get(target)
            if history is None or all(name != node for name, _ in history.slots):
                raise Refusal(409, "move", f"job {target} has no ranks on {node!r}")
            origin = msgspec.structs.replace(origin, nodes=(node,))
        await put_command(ledger, kind, target, origin)
        return answer({"ok": True, "order": kind, "target": target})

    routes.add("POST", f"/v1/{kind}", post, Role.OPERATOR, teams=key in ("incident", "job"))


def _add_lasting(routes: HttpRoutes, fleet: Callable[[], Fleet]) -> None:
    """Add the commands that last until they end or are taken back: maintenance and pause."""
    ledger = routes.ledger

    async def maintenance(request: web.Request) -> web.Response:
        body = await small_body(request)
        what = "job" if "job" in body else "node"
        target = _text(body, what)
        on = body.get("on", True)
        seconds = body.get("seconds", 3600.0)
        if (
            not isinstance(on, bool)
            or isinstance(seconds, bool)
            or not isinstance(seconds, int | float)
        ):
            raise Refusal(400, "format", "on must be true or false, seconds a number")
        if not 0 < seconds <= MAINTENANCE_SECONDS_MAX:
            raise Refusal(
                400, "format", f"seconds must be above 0 and at most {MAINTENANCE_SECONDS_MAX:g}"
            )
        scope = routes.scope(request, Role.OPERATOR)
        if what == "node" and not scope.is_site:
            raise Refusal(403, "team", "nodes are maintained by the site's operators")
        _check_own_job(scope, fleet(), target)
        if what == "job":
            await check_job(ledger, fleet(), target, scope)
        else:
            await check_node(ledger, fleet(), target)
        command = Control(
            kind="maintenance",
            key=target,
            body=encode_body(
                msgspec.structs.replace(_origin(body, routes.caller(request)), what=what)
            ),
            seconds_left=float(seconds),
        )
        await (ledger.put_control(command) if on else _end(ledger, command))
        return answer(
            {
                "ok": True,
                "order": "maintenance",
                what: target,
                "on": on,
                "seconds": seconds if on else 0,
            }
        )

    async def pause(request: web.Request) -> web.Response:
        body = await small_body(request)
        on = body.get("on", True)
        if not isinstance(on, bool):
            raise Refusal(400, "format", "on must be true or false")
        origin = _origin(body, routes.caller(request))
        dated = msgspec.structs.replace(origin, wall=iso(ledger.clock.wall()))
        command = Control(kind="pause", key="*", body=encode_body(dated))
        await (ledger.put_control(command) if on else _end(ledger, command))
        return answer({"ok": True, "order": "pause", "on": on})

    routes.add("POST", "/v1/maintenance", maintenance, Role.OPERATOR, teams=True)
    routes.add("POST", "/v1/pause", pause, Role.OPERATOR)


def _add_revocation(routes: HttpRoutes, fleet: Callable[[], Fleet]) -> None:
    """Add the command that refuses the credentials issued to a node so far."""
    ledger = routes.ledger

    async def revoke(request: web.Request) -> web.Response:
        body = await small_body(request)
        node = _text(body, "node")
        await check_node(ledger, fleet(), node)
        used = routes.newest_credential(node)
        # The clock of the machine where it was issued may be ahead of this one's.
        newest = max(int(ledger.clock.wall() * 1000), used.generation if used is not None else 0)
        origin = _origin(body, routes.caller(request))
        await ledger.put_control(
            Control(
                kind=REVOKED,
                key=node,
                body=encode_body(msgspec.structs.replace(origin, generation=newest)),
            )
        )
        entry = AuditRecord(
            what="revoke",
            who=origin.who,
            why=origin.reason,
            wall=iso(ledger.clock.wall()),
            target=msgspec.Raw(msgspec.json.encode(node)),
        )
        await ledger.put_audit([entry])
        return answer({"ok": True, "order": "revoke", "target": node})

    routes.add("POST", "/v1/revoke", revoke, Role.OPERATOR)


async def _end(ledger: Ledger, command: Control) -> None:
    """End a lasting command. Who ended it is written first, so that the leader always finds it."""
    end = LASTING[command.kind].end
    await ledger.put_control(replace(command, kind=end, seconds_left=ONCE_SECONDS))
    await ledger.put_control(replace(command, seconds_left=0))


def _text(body: JsonObject, name: str) -> str:
    value = body.get(name)
    if not isinstance(value, str) or not 0 < len(value) <= TEXT_MAX:
        raise Refusal(400, "format", f"{name} must be a text of 1..{TEXT_MAX} characters")
    return value


def _origin(body: JsonObject, caller: Caller) -> CommandOrigin:
    """Return who gave a command and why, for the audit."""
    who, reason = (str(body.get(name, ""))[:TEXT_MAX] for name in ("who", "reason"))
    who = caller.person or who
    if Role.OPERATOR not in caller.roles:
        who += f" (team {', '.join(team.name for team in caller.teams(Role.OPERATOR))})"
    return CommandOrigin(who=who, reason=reason)


# --- checks ---


def suggest(name: str, known: Iterable[str], what: str) -> str:
    """Return names that may have been meant, as text to append to an error message."""
    names = sorted(set(known))
    close = difflib.get_close_matches(name, names, NEAREST_MAX, cutoff=0.4)
    if close:
        return f" (nearest: {', '.join(close)})"
    if not names:
        return f" (there are no {what})"
    more = ", .." if len(names) > NEAREST_MAX else ""
    return f" ({what}: {', '.join(names[:NEAREST_MAX])}{more})"


def _check_own_job(scope: JobScope, fleet: Fleet, job: str) -> None:
    """Refuse another team's job, and one with a node's name: maintenance goes by the name alone."""
    if not scope.is_site and (
        not scope.has_job(job) or any(entry.node == job for entry in fleet.nodes)
    ):
        raise Refusal(403, "team", f"{job!r} is not a job of your team")


async def list_incidents(ledger: Ledger, scope: JobScope, limit: int) -> list[StoredIncident]:
    """Return the newest incidents that concern some jobs."""
    found = await ledger.incidents(limit if scope.is_site else max(limit, INCIDENTS_MAX))
    return [incident for incident in found if scope.is_touched_by(incident.json)][:limit]


async def find_incident(ledger: Ledger, name: str, scope: JobScope = WHOLE_SITE) -> StoredIncident:
    """Return the incident whose id begins with `name`, with its history.

    Raises:
        Refusal: there is none, or more than one.
    """
    found = await ledger.incident(name)
    if found is not None and scope.is_touched_by(found.json):
        return found
    ids = [incident.incident for incident in await list_incidents(ledger, scope, INCIDENTS_MAX)]
    matching = sorted(incident_id for incident_id in ids if incident_id.startswith(name))
    if matching:
        raise Refusal(
            404,
            "unknown",
            f"{len(matching)} incidents begin with {name!r}: {', '.join(matching[:NEAREST_MAX])}",
        )
    near = suggest(name, (incident_id[:SHORT] for incident_id in ids), "incidents")
    raise Refusal(404, "unknown", f"no incident begins with {name!r}{near}")


async def check_node(ledger: Ledger, fleet: Fleet, name: str) -> None:
    """Check that a node is in `[fleet]`, or was removed while it is claimed or out of service.

    Raises:
        Refusal: the node is unknown.
    """
    known = {node.node for node in fleet.nodes}
    if name in known:
        return
    state = await ledger.leader_state()
    if (
        name in state.claims
        or name in read_leader_state(state.council).recovery.quarantined
        or await _in_maintenance(ledger, name)
    ):
        return
    raise Refusal(404, "unknown", f"unknown node {name!r}{suggest(name, known, 'nodes')}")


async def check_job(ledger: Ledger, fleet: Fleet, name: str, scope: JobScope) -> None:
    """Check that a job is in `[fleet]` or was reported. Raise Refusal if it is unknown."""
    known = {job.job for job in fleet.jobs} | {
        control.key for control in await ledger.controls() if control.kind == "job"
    }
    if name in known or await _in_maintenance(ledger, name):
        return
    near = suggest(name, filter(scope.has_job, known), "jobs")
    raise Refusal(404, "unknown", f"unknown job {name!r}{near}")


async def _in_maintenance(ledger: Ledger, name: str) -> bool:
    return any(
        control.kind == "maintenance" and control.key == name for control in await ledger.controls()
    )


def check_restart(status: SiteStatus, policy: Policy, job: str, verb: str = "restarted") -> None:
    """Check that a job can be restarted, or saved, now. Raise Refusal if not."""
    known = status.jobs.get(job)
    obstacles = {
        "it has ended": known is not None and known.ended and known.standstill is msgspec.UNSET,
        "its mode is observe": ActionLimiter(policy).mode("job.planned_stop", [job], [])
        == "observe",
        "all actions are paused": status.paused,
        "it is under maintenance": job in status.maintenance,
    }
    for why, applies in obstacles.items():
        if applies:
            raise Refusal(409, "restart", f"job {job} is not {verb}: {why}")


async def check_no_restart_pending(
    ledger: Ledger, status: SiteStatus, policy: Policy, job: str
) -> None:
    """Raise Refusal if an order to restart the job's present attempt is still on its way."""
    restart = read_leader_state((await ledger.leader_state()).council).recovery.restarts.get(job)
    if restart is None or job not in status.jobs or status.jobs[job].attempt != restart.attempt:
        return
    if is_pending(restart, policy, ledger.clock.monotonic()):
        show = outrider_command("incidents", restart.incident[:SHORT])
        why = f"a restart is under way (`{show}`)"
        raise Refusal(409, "restart", f"job {job} is not restarted again: {why}")


def check_approval(incident: IncidentView, policy: Policy) -> None:
    """Check that an approval can have an effect.

    Raises:
        Refusal: the incident is over, the time to approve is over, or the mode is `observe`.
    """
    name = incident.incident[:SHORT]
    if incident.state not in OPEN:
        raise Refusal(409, "approval", f"incident {name} is {incident.state}: nothing was done")
    newest: dict[str, HistoryLine] = {}
    for line in incident.history:
        if line.event in ("refused", "action"):
            newest[f"{line.action} {line.target}"] = line
    refused = [line for line in newest.values() if line.event == "refused"]
    if any((line.refused or "").startswith("approval:") for line in refused):
        raise Refusal(
            409, "approval", f"incident {name}: the time to approve is over: nothing was done"
        )
    limiter = ActionLimiter(policy)
    subject = incident.subject
    targets = [(line.target.job, line.target.node) for line in refused]
    modes = {
        limiter.mode(
            incident.fault,
            [job] if job else [],
            [name for name in dict.fromkeys((subject.node, node)) if name],
        )
        for job, node in targets or [(subject.job, subject.node)]
    }
    if modes == {"observe"}:
        raise Refusal(
            409,
            "approval",
            f"incident {name}: the mode is observe: actions are only recorded; nothing was done",
        )
