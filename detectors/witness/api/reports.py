"""HTTP routes for reports on the site, a team's jobs or one node, and for their source data."""

import asyncio
from bisect import insort
from datetime import datetime
from typing import Any, Final

import msgspec
from aiohttp import web

from detectors.ledger.incident_record import iso, read_records
from detectors.ledger.protocol import AuditRecord
from detectors.ledger.views import read_leader_state
from detectors.witness.api.operators import WALL_MAX, check_node
from detectors.witness.api.server import HttpRoutes, Refusal, Role, answer, number
from detectors.witness.api.teams import JobScope
from detectors.witness.history.leader_history import GOODPUT_PATH, INTERVALS_PATH
from detectors.witness.history.report import Period, SiteReport, node_report, site_report
from outrider.config.security import SecuritySection
from outrider.config.site import SiteSection
from outrider.model.job_keys import name_of

#: Incidents and releases that a report reads, newest first.
ROWS_MAX: Final = 50_000
DEFAULT_SECONDS: Final = 7 * 86_400.0
#: How long before the period an incident may have ended whose node is out in it, seconds.
OUTAGE_SECONDS_MAX: Final = 90 * 86_400.0


def add_routes(routes: HttpRoutes) -> None:
    """Add the routes. One report is computed at a time, beside the event loop."""
    teams = routes.config.get(SecuritySection).teams
    lock = asyncio.Lock()

    def team_of(job: str) -> str | None:
        name = name_of(job)
        own = (team.name for team in teams if JobScope((team,), routes.namespaces).has_job(name))
        return next(own, None) if teams else None

    routes.history.team_of = team_of

    async def report(request: web.Request) -> web.Response:
        scope = routes.scope(request)
        async with lock:
            period, notes = await _read_period(routes, request, scope)
            intervals, more = await routes.leader_history.intervals(period.since, "", period.until)

            def compute() -> SiteReport:
                listed = {interval.job for interval in intervals}
                shown = {job for job in listed if scope.has_job(name_of(job))}
                return site_report(
                    period, [interval for interval in intervals if interval.job in shown], team_of
                )

            made = await asyncio.to_thread(compute)
            watched = await routes.history.period_coverage(period.since, period.until)
        council = read_leader_state((await routes.ledger.leader_state()).council)
        coverage = scope.of_coverage(routes.coverage.summary(council))
        spots = [spot for spot in watched.blind_spots if scope.has_gap(spot.gap)]
        watched = msgspec.structs.replace(watched, blind_spots=spots)
        notes += [*more, *watched.notes(period.until - period.since)]
        return answer(
            msgspec.structs.replace(made, notes=notes, coverage=coverage, period_coverage=watched)
        )

    async def node(request: web.Request) -> web.Response:
        name = request.query.get("name", "")
        async with lock:
            entries = await routes.history.entries(name)
            if not entries:
                await check_node(routes.ledger, routes.recent_state.fleet, name)
            period, _ = await _read_period(routes, request, routes.scope(request))
            return answer(await asyncio.to_thread(node_report, period, name, entries))

    async def goodputs(_request: web.Request) -> web.Response:
        return answer(routes.leader_history.own_goodputs())

    async def own_intervals(request: web.Request) -> web.Response:
        since, until = (number(request, name, 0, 0, WALL_MAX) for name in ("since", "until"))
        job = request.query.get("job", "")
        intervals = await routes.leader_history.own_intervals(since, job, until)
        return await asyncio.to_thread(answer, intervals)

    routes.add("GET", GOODPUT_PATH, goodputs, Role.VIEWER)
    routes.add("GET", INTERVALS_PATH, own_intervals, Role.VIEWER)
    routes.add("GET", "/v1/report", report, Role.VIEWER, teams=True)
    routes.add("GET", "/v1/report/node", node, Role.VIEWER)


async def _read_period(
    routes: HttpRoutes, request: web.Request, scope: JobScope
) -> tuple[Period, list[str]]:
    """Return what the ledger has of the requested period, and notes on what it may lack."""
    ledger = routes.ledger
    now = ledger.clock.wall()
    until = min(now, number(request, "until", now, 0, WALL_MAX))
    since = number(request, "since", max(0.0, until - DEFAULT_SECONDS), 0, WALL_MAX)
    if since >= until:
        raise Refusal(400, "query", "since must be in the past, and before until")
    earliest = iso(max(0.0, since - OUTAGE_SECONDS_MAX))
    stored = await ledger.incidents(ROWS_MAX, since=earliest)
    notes = [f"only the newest {ROWS_MAX:,} incidents were read"] * (len(stored) == ROWS_MAX)
    quarantined = read_leader_state((await ledger.leader_state()).council).recovery.quarantined
    for name in set(quarantined.values()) - {record.incident for record in stored}:
        stored += filter(None, [await ledger.incident(name)])
    releases: dict[str, list[float]] = {}
    for entry in reversed(await ledger.audit(ROWS_MAX, since=earliest, what="release")):
        releases.setdefault(str(_target(entry)), []).append(_wall(entry))
    removals = []
    for entry in reversed(await ledger.audit(ROWS_MAX, since=earliest, what="action")):
        if entry.action in ("quarantine", "drain") and not entry.dry_run:
            removals.append((_wall(entry), str(_target(entry)["node"]), str(entry.incident)))
        elif entry.action == "release":  # also of a node that its scheduler has returned
            insort(releases.setdefault(str(_target(entry)["node"]), []), _wall(entry))
    own = await asyncio.to_thread(
        list, (record for record in stored if scope.is_touched_by(record.json))
    )
    records = await asyncio.to_thread(read_records, own)
    if len(records) < len(own):
        notes.append(f"{len(own) - len(records)} incidents cannot be read and are left out")
    period = Period(
        site=routes.config.get(SiteSection).name,
        nodes=len(routes.recent_state.fleet.nodes),
        since=since,
        until=until,
        records=list(records.values()),
        taken_out=removals,
        releases=releases,
        quarantined=quarantined,
    )
    return period, notes


def _wall(entry: AuditRecord) -> float:
    return datetime.fromisoformat(entry.wall).timestamp()


def _target(entry: AuditRecord) -> Any:
    return msgspec.json.decode(entry.target or b"null")
