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

from detectors.core.leader.jobs.job_states import is_pending
from detectors.core.leader.modes import mode_of
from detectors.ledger.incident_record import PendingApproval, iso
from detectors.ledger.protocol import (
    NO_JOBS,
    AuditRecord,
    CommandOrigin,
    Control,
    Ledger,
    StoredIncident,
    encode_body,
)
from detectors.ledger.sweeps import fold_incidents
from detectors.ledger.views import (
    CouncilView,
    HistoryLine,
    IncidentView,
    JobStatus,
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
from detectors.witness.operator_input import (
    LASTING,
    ONCE_SECONDS,
    PLANNED,
    REVOKED,
    accept_part,
    forget_xids,
    put_command,
)
from detectors.witness.status.metrics import Metrics
from outrider.base.json_types import JsonObject
from outrider.base.shell_commands import outrider_command
from outrider.catalogue import FAULTS
from outrider.config.policy import Policy
from outrider.incidents import OPEN, State
from outrider.incidents.maintenance import silence_key
from outrider.model.fleet import Fleet
from outrider.model.job_keys import may_be_same, name_of
from outrider.model.refusals import RefusalKind

#: Longest maintenance window, seconds: a forgotten one ends after a day.
MAINTENANCE_SECONDS_MAX = 86_400.0
#: How far ahead a window can be planned, seconds.
PLAN_SECONDS_MAX: Final = 90 * 86_400.0
#: Longest text in a command.
TEXT_MAX = 500
#: Names suggested in place of an unknown one.
NEAREST_MAX: Final = 3
#: Jobs that are listed for an ambiguous name.
AMBIGUOUS_MAX: Final = 20
#: Letters of an incident's id that lists show.
SHORT: Final = 8
#: Newest incidents among which an unknown id is compared.
INCIDENTS_MAX: Final = 1_000
#: Most incidents in a list, and the newest ones among which those of a team are looked for.
LISTED_MAX: Final = 10_000
#: Latest time in a query, seconds since 1970.
WALL_MAX: Final = 1e11
#: States in which any action can wait for approval. That on a broken node can in all.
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
        folds = "fold" in request.query
        read_max = limit if scope.is_site and not folds else LISTED_MAX
        found = await ledger.incidents(read_max, state=wanted or "", **_period(request))
        chosen = [incident for incident in found if scope.is_touched_by(incident.json)]
        chosen = fold_incidents(chosen) if folds else chosen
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
    routes.add("GET", "/metrics", metrics_page, Role.METRICS)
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
    out_of_service: tuple[str, ...] = ()


_waits_decoder = msgspec.json.Decoder(_Waits)


def with_approval(incident: StoredIncident, policy: Policy) -> msgspec.Raw:
    """Return an incident's JSON, with `approval` if actions wait for an operator.

    It has the keys `for` (what waits), `since`, `until` (None: no time limit) and `default` (what
    happens then).
    """
    record = _waits_decoder.decode(incident.json)
    waits = record.waits
    broken = {f"node {node}" for node in record.out_of_service}
    actions = [
        f"{action.action} of {action.on}" if action.on else action.action
        for action in (waits.actions if waits else ())
        if incident.state in CAN_WAIT or action.on in broken
    ]
    if waits is None or not actions:
        return incident.json
    until = None
    if policy.approval_seconds:
        end = datetime.fromisoformat(waits.since) + timedelta(seconds=policy.approval_seconds)
        until = end.isoformat(timespec="seconds").replace("+00:00", "Z")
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
        if key == "incident":
            found = await find_incident(ledger, target, routes.scope(request))
            if not scope.owns(found.view()):
                raise Refusal(403, "team", "this incident is not about your team's jobs alone")
            target = found.incident
            if kind == "approve":
                check_approval(found.view(), policy, (await routes.status()).jobs.values())
        elif key == "node":
            await check_node(ledger, fleet(), target)
        elif key == "job":
            return await _command_job(routes, fleet(), policy, kind, body, scope, origin)
        await put_command(ledger, kind, target, origin)
        if kind == "false_alarm" and scope.is_site:
            await forget_xids(ledger, found.view(), origin)
            await accept_part(ledger, found.view())
        result = {"ok": True, "order": kind, "target": target}
        if kind == "approve" and pause_of(await ledger.controls(NO_JOBS)) is not None:
            result["paused"] = True
        elif kind == "approve" and _waits_decoder.decode(found.json).waits is None:
            result["nothing_waits"] = True
        return answer(result)

    routes.add("POST", f"/v1/{kind}", post, Role.OPERATOR, teams=key in ("incident", "job"))


async def _command_job(
    routes: HttpRoutes,
    fleet: Fleet,
    policy: Policy,
    kind: str,
    body: JsonObject,
    scope: JobScope,
    origin: CommandOrigin,
) -> web.Response:
    """Check and write a command that restarts, moves or saves one job."""
    ledger = routes.ledger
    given = _text(body, "job")
    status = await routes.status()
    job = find_job(status, given, scope)
    _check_own_job(scope, fleet, job.name)
    await check_job(ledger, fleet, job.name, scope)
    check_restart(status, policy, job, "saved" if kind == "save" else "restarted")
    council = read_leader_state((await ledger.leader_state()).council)
    check_no_restart_pending(council, policy, job, ledger.clock.monotonic())
    if kind == "move":
        node = _text(body, "node")
        history = routes.recent_state.jobs.get(job.key)
        if history is None or all(name != node for name, _ in history.slots):
            raise Refusal(409, "move", f"job {given} has no ranks on {node!r}")
        origin = msgspec.structs.replace(origin, nodes=(node,))
    await put_command(ledger, kind, job.key, origin)
    return answer(
        {"ok": True, "order": kind, "target": job.name} | ({"id": job.id} if job.id else {})
    )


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
        if what == "job":
            # A name also covers the jobs that are submitted with it later.
            name = target
            status = await routes.status()
            if all(job.name != target for job in status.jobs.values()):
                job = find_job(status, target, scope)
                name, target = job.name, job.key if job.id else target
            _check_own_job(scope, fleet(), name)
            await check_job(ledger, fleet(), name, scope)
            others = [key for key in status.maintenance if may_be_same(key, target)]
            if not on and others and target not in others:
                listed = ", ".join(others[:AMBIGUOUS_MAX])
                raise Refusal(409, "ambiguous", f"the maintenance is that of {listed}; name that")
        else:
            await check_node(ledger, fleet(), target)
        origin = msgspec.structs.replace(_origin(body, routes.caller(request)), what=what)
        command = _window(body, target, origin, float(seconds), ledger.clock.wall())
        if on:
            await ledger.put_control(command)
        else:
            await ledger.put_control(replace(command, kind=PLANNED, seconds_left=0))
            await _end(ledger, replace(command, kind="maintenance"))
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


def _window(
    body: JsonObject, key: str, origin: CommandOrigin, seconds: float, wall: float
) -> Control:
    """Return the entry of a maintenance window, with its `fault` and `start`. Raises Refusal."""
    if "fault" in body:
        fault = _text(body, "fault")
        if origin.what != "node":
            raise Refusal(400, "format", "a fault is silenced on a node, not on a job")
        if fault not in FAULTS:
            near = suggest(fault, FAULTS, "fault classes")
            raise Refusal(404, "unknown", f"unknown fault class {fault!r}{near}")
        key = silence_key(key, fault)
        origin = msgspec.structs.replace(origin, what="fault")
    start = body.get("start", wall)
    if not isinstance(start, int | float) or not wall - seconds < start <= wall + PLAN_SECONDS_MAX:
        raise Refusal(400, "format", "the window must end in the future, and start within 90 days")
    if start > wall:
        origin = msgspec.structs.replace(origin, wall=iso(start))
    kind = PLANNED if start > wall else "maintenance"
    return Control(
        kind=kind, key=key, body=encode_body(origin), seconds_left=start - wall + seconds
    )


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


def find_job(status: SiteStatus, given: str, scope: JobScope) -> JobStatus:
    """Return the job with a name, an id or a key; one that is not listed has only that name.

    Raises:
        Refusal: several jobs that are not over could be meant.
    """
    jobs = [job for job in status.jobs.values() if scope.has_job(job.name)]
    found = [job for job in jobs if job.id and job.key == given]
    found = found or [job for job in jobs if job.name == given]
    found = found or [job for job in jobs if given in (job.id, f"{job.owner.namespace}/{job.name}")]
    found = found or [job for job in jobs if job.owner.job_name == given]
    live = [job for job in found if not job.is_over]
    if len(live) > 1:
        keys = sorted(job.key for job in live)
        listed = ", ".join(keys[:AMBIGUOUS_MAX]) + (", .." if keys[AMBIGUOUS_MAX:] else "")
        raise Refusal(409, "ambiguous", f"{given!r} means {len(keys)} jobs; name one of {listed}")
    return (live or found or [JobStatus(name=given)])[0]


async def check_job(ledger: Ledger, fleet: Fleet, name: str, scope: JobScope) -> None:
    """Check that a job is in `[fleet]` or was reported. Raise Refusal if it is unknown."""
    known = {job.job for job in fleet.jobs} | {
        name_of(control.key) for control in await ledger.controls() if control.kind == "job"
    }
    if name in known or await _in_maintenance(ledger, name):
        return
    near = suggest(name, filter(scope.has_job, known), "jobs")
    raise Refusal(404, "unknown", f"unknown job {name!r}{near}")


async def _in_maintenance(ledger: Ledger, name: str) -> bool:
    return await ledger.control("maintenance", name) is not None


def check_restart(
    status: SiteStatus, policy: Policy, job: JobStatus, verb: str = "restarted"
) -> None:
    """Check that a job can be restarted, or saved, now. Raise Refusal if not."""
    obstacles = {
        "it has ended": job.ended and job.standstill is msgspec.UNSET,
        "its mode is observe": mode_of(policy, "job.planned_stop", [job]) == "observe",
        "all actions are paused": status.paused,
        "it is under maintenance": job.name in status.maintenance or job.key in status.maintenance,
    }
    for why, applies in obstacles.items():
        if applies:
            raise Refusal(409, "restart", f"job {job.name} is not {verb}: {why}")


def check_no_restart_pending(
    council: CouncilView, policy: Policy, job: JobStatus, now: float
) -> None:
    """Raise Refusal if an order to restart the job's present attempt is still on its way."""
    restart = council.ordered_restart(job.key)
    if restart is not None and restart.attempt == job.attempt and is_pending(restart, policy, now):
        show = outrider_command("incidents", restart.incident[:SHORT])
        why = f"a restart is under way (`{show}`)"
        raise Refusal(409, "restart", f"job {job.name} is not restarted again: {why}")


def check_approval(incident: IncidentView, policy: Policy, jobs: Iterable[JobStatus] = ()) -> None:
    """Check that an approval can have an effect.

    Raises:
        Refusal: the incident is over, the time to approve is over, or the mode is `observe`.
    """
    name = incident.incident[:SHORT]
    newest: dict[str, HistoryLine] = {}
    for line in incident.history:
        if line.event in ("refused", "action"):
            newest[f"{line.action} {line.target}"] = line
    refused = [line for line in newest.values() if line.event == "refused"]
    has_node = any(line.target.node in incident.out_of_service for line in refused)
    if incident.state not in OPEN and not has_node:
        raise Refusal(409, "approval", f"incident {name} is {incident.state}: nothing was done")
    if any(line.refusal and line.refusal.kind is RefusalKind.APPROVAL for line in refused):
        raise Refusal(
            409, "approval", f"incident {name}: the time to approve is over: nothing was done"
        )
    keys = incident.details.job_keys or incident.details.jobs or ()
    hit = [job for job in jobs if job.key in keys]
    subject = incident.subject
    targets = [(line.target.job, line.target.node) for line in refused]
    modes = {
        mode_of(
            policy,
            incident.fault,
            [next((known for known in hit if known.name == job), JobStatus(name=job))]
            if job
            else [],
            [name for name in dict.fromkeys((subject.node, node)) if name],
            hit,
        )
        for job, node in targets or [(subject.job, subject.node)]
    }
    if modes == {"observe"}:
        raise Refusal(
            409,
            "approval",
            f"incident {name}: the mode is observe: actions are only recorded; nothing was done",
        )
