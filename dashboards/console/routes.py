"""The console's HTTP routes, its static files and the drill reports that it shows.

Every witness adds the routes through the entry point `console` of the group `outrider.http`.
"""

import asyncio
import gzip
import hashlib
import ipaddress
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass
from importlib import resources
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec
from aiohttp import web

from dashboards.console.feed import (
    Feed,
    FeedHello,
    Update,
    event,
    incident_summary,
)
from detectors.ledger.incident_record import iso, read_records
from detectors.ledger.sweeps import split_sweeps
from detectors.ledger.views import JobLine, JobStatus, read_leader_state
from detectors.prometheus.exporter_gaps import NEVER_SEEN, seen_faults, unseen_faults
from detectors.witness.api.operators import WALL_MAX, find_incident, list_incidents
from detectors.witness.api.server import HttpRoutes, Refusal, Role, answer, number
from detectors.witness.history.outages import EARLY_SECONDS, find_outages
from detectors.witness.status.recent_state import JobEvent, JobHistory
from outrider.catalogue import FAULTS
from outrider.catalogue.codes import CodeBook
from outrider.catalogue.entries import runbook
from outrider.catalogue.own_alerts import OWN_ALERTS
from outrider.config.console import ConsoleSection
from outrider.config.witness import WitnessSection
from outrider.incidents.outage_text import condition_text, full_text
from outrider.model.fleet import Fleet
from outrider.model.job_keys import name_of
from outrider.protocol.wire import UNREADABLE
from outrider.signals import Signal, SignalData, Subject, json_number

#: Slots of a job in one answer; the console shows them by node.
SLOTS_MAX: Final = 200_000
#: The newest intervals of a job's time line.
INTERVALS_MAX: Final = 2_000
#: The newest incidents that are searched for their causes.
CAUSES_MAX: Final = 2_000
_CONTENT_TYPES: Final = {
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".svg": "image/svg+xml",
    ".txt": "text/plain; charset=utf-8",
}
#: Placeholder for the digest in `index.html`.
_PLACEHOLDER: Final = b"@BUILD@"
#: Files whose address contains the digest never change. A year is the longest time that caches use.
_IMMUTABLE: Final = "public, max-age=31536000, immutable"
#: Limits of drill reports: listed ones, searched folders, size of one.
REPORTS_MAX: Final = 100
REPORT_FOLDERS_MAX: Final = 2_000
REPORT_BYTES_MAX: Final = 8 << 20


def add_console(routes: HttpRoutes) -> None:
    """Add the HTML document and its data routes, unless the console is switched off."""
    section = routes.config.get(ConsoleSection)
    if not section.on:
        return
    files = StaticFiles()
    witnesses = [member.url for member in routes.config.get(WitnessSection).members]
    policy = content_policy(witnesses)

    async def home(_request: web.Request) -> web.StreamResponse:
        return web.Response(status=302, headers={"Location": "/console/"})

    async def index(request: web.Request) -> web.StreamResponse:
        return files.index(request, policy)

    async def file(request: web.Request) -> web.StreamResponse:
        return files.file(request)

    async def person(request: web.Request) -> web.StreamResponse:
        return answer({"person": routes.caller(request).person})

    async def runbook_page(request: web.Request) -> web.StreamResponse:
        if (own := OWN_ALERTS.get(request.match_info["fault"])) is not None:
            return web.Response(text=own.runbook(), content_type="text/plain")
        if (entry := FAULTS.get(request.match_info["fault"])) is None:
            raise Refusal(404, "not_found", "there is no such fault class")
        return web.Response(text=runbook(entry, CodeBook()), content_type="text/plain")

    routes.add("GET", "/console/runbooks/{fault}", runbook_page, Role.ANYONE)
    routes.add("GET", "/console/person", person, Role.ANYONE)
    routes.add("GET", "/", home, Role.ANYONE)
    routes.add("GET", "/console", home, Role.ANYONE)
    routes.add("GET", "/console/", index, Role.ANYONE)
    routes.add("GET", "/console/static/{build}/{name:.+}", file, Role.ANYONE)
    _allow_origins(routes, _browser_origins(witnesses))
    _add_stream(routes, Feed(routes, section.streams_max), files.build, witnesses)
    _add_incidents(routes)
    _add_jobs_and_nodes(routes)
    _add_drill_reports(routes, Path(section.reports_dir))


def _allow_origins(routes: HttpRoutes, origins: frozenset[str]) -> None:
    """Answer consoles that another witness of the site served, for when that witness is down.

    They authenticate with a token, not a cookie.
    """

    async def preflight(request: web.Request) -> web.StreamResponse:
        if request.headers.get("Origin") not in origins:
            raise Refusal(403, "origin", "pages of this origin are not allowed")
        return web.Response(status=204)

    async def add_headers(request: web.Request, response: web.StreamResponse) -> None:
        origin = request.headers.get("Origin")
        if origin in origins:
            response.headers["Access-Control-Allow-Origin"] = str(origin)
            response.headers["Access-Control-Allow-Headers"] = "Authorization, Content-Type"
            response.headers["Access-Control-Allow-Methods"] = "GET, POST"
            response.headers["Vary"] = "Origin"

    routes.before_answer.append(add_headers)
    routes.add("OPTIONS", "/{any:.*}", preflight, Role.ANYONE)


def _add_stream(routes: HttpRoutes, feed: Feed, build: str, witnesses: list[str]) -> None:
    known = _FleetLayout(routes.recent_state.fleet)

    def layout() -> _FleetLayout:
        nonlocal known
        if known.fleet is not routes.recent_state.fleet:
            known = _FleetLayout(routes.recent_state.fleet)
        return known

    async def stream(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(
            headers={
                "Content-Type": "text/event-stream",
                "Cache-Control": "no-store",
                "X-Accel-Buffering": "no",
            }
        )
        scope = routes.scope(request)
        operated = routes.scope(request, Role.OPERATOR)
        role = "operator" if operated.is_site else "team_operator" if operated.teams else "viewer"

        def encoded(message: Update) -> bytes:
            shown = message.within(scope).without_sweeps()
            if isinstance(message.states, str):  # the whole state, perhaps of another fleet
                hello = FeedHello(
                    build=build, role=role, witnesses=witnesses, fleet=layout().digest
                )
                shown = msgspec.structs.replace(shown, hello=hello)
            return event(shown)

        messages = feed.subscribe(scope)
        first = await anext(messages)
        await response.prepare(request)
        try:
            await response.write(encoded(first))
            async for message in messages:
                await response.write(encoded(message))
        except ConnectionError, asyncio.CancelledError:
            return response
        finally:
            await messages.aclose()  # type: ignore[attr-defined]  # it is a generator
        return response

    async def fleet(request: web.Request) -> web.StreamResponse:
        return layout().send(request)

    routes.add("GET", "/console/api/stream", stream, Role.VIEWER, teams=True)
    routes.add("GET", "/console/api/fleet", fleet, Role.VIEWER, teams=True)


class _FleetLayout:
    """Racks and switches of all nodes as columns, encoded once for each fleet."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        racks = sorted({node.rack or "" for node in fleet.nodes})
        node_switches = {
            node.node: sorted({node.switch, *node.nics.values()} - {None, ""}, key=str)
            for node in fleet.nodes
        }
        switches = sorted({str(name) for names in node_switches.values() for name in names})
        rack_index = {name: index for index, name in enumerate(racks)}
        switch_index: dict[Any, int] = {name: index for index, name in enumerate(switches)}
        columns = {
            "nodes": [node.node for node in fleet.nodes],
            "racks": racks,
            "switches": switches,
            "rack": [rack_index[node.rack or ""] for node in fleet.nodes],
            "switch": [
                [switch_index[name] for name in node_switches[node.node]] for node in fleet.nodes
            ],
        }
        self._body = msgspec.json.encode(columns)
        self._compressed = gzip.compress(self._body, 6, mtime=0)
        self.digest = hashlib.sha256(self._body).hexdigest()[:16]

    def send(self, request: web.Request) -> web.Response:
        headers = {
            "ETag": f'"{self.digest}"',
            "Cache-Control": "private, no-cache",
            "Content-Type": "application/json",
        }
        if request.headers.get("If-None-Match") == f'"{self.digest}"':
            return web.Response(status=304, headers=headers)
        if "gzip" in request.headers.get("Accept-Encoding", ""):
            headers["Content-Encoding"] = "gzip"
            return web.Response(body=self._compressed, headers=headers)
        return web.Response(body=self._body, headers=headers)


def _add_incidents(routes: HttpRoutes) -> None:
    hidden = ("key", "source", "witnesses")
    catalogue = {
        key: {name: value for name, value in asdict(fault).items() if name not in hidden}
        for key, fault in FAULTS.items()
    }

    async def faults(_request: web.Request) -> web.StreamResponse:
        return answer(catalogue)

    async def incidents(request: web.Request) -> web.StreamResponse:
        found = await list_incidents(
            routes.ledger, routes.scope(request), int(number(request, "limit", 500, 1, 10_000))
        )
        return answer([incident_summary(incident) for incident in found])

    async def may_act(request: web.Request) -> web.StreamResponse:
        operated = routes.scope(request, Role.OPERATOR)
        if name := request.query.get("incident"):
            found = await find_incident(routes.ledger, name, routes.scope(request))
            return answer(operated.owns(found.view()))
        return answer(operated.has_job(name_of(request.query.get("job", ""))))

    routes.add("GET", "/console/api/may-act", may_act, Role.VIEWER, teams=True)
    routes.add("GET", "/console/api/faults", faults, Role.VIEWER, teams=True)
    routes.add("GET", "/console/api/incidents", incidents, Role.VIEWER, teams=True)


class JobDetails(JobLine, frozen=True, kw_only=True):
    """A job's detail view.

    Attributes:
        marks: events to draw in the chart.
        shed: number of older points that are kept no more; `next`: number of the next point.
        points: time, step, loss and duration of steps.
        work: columns of the heat map (see `WorkColumn`); a row stands for `ranks_a_row` ranks.
    """

    slots: Sequence[tuple[str, int]]
    marks: Sequence[JobEvent]
    shed: int
    next: int
    points: list[tuple[float, int, float | str | None, float | None]]
    work: list[tuple[float, int, list[float], list[int]]]
    ranks_a_row: int


class SignalLine(msgspec.Struct, frozen=True, kw_only=True):
    """A signal on a node's detail view. `wall`: seconds since 1970."""

    wall: float
    kind: str
    subject: Subject
    value: float | int | str | None
    data: SignalData
    text: str | None
    source: str | None


def _add_jobs_and_nodes(routes: HttpRoutes) -> None:
    recent = routes.recent_state

    async def job_states() -> dict[str, JobStatus]:
        council = read_leader_state((await routes.ledger.leader_state()).council)
        return await routes.leader_history.job_statuses(council)

    async def jobs(request: web.Request) -> web.StreamResponse:
        scope = routes.scope(request)
        council = read_leader_state((await routes.ledger.leader_state()).council)
        states = (await routes.leader_history.job_statuses(council)).items()
        own = {
            job: state
            for job, state in states
            if scope.has_job(state.name) and state.key in recent.jobs
        }
        single, _, sweeps = split_sweeps(
            own, filter(scope.has_listed, council.jobs_without_ranks())
        )
        lines = [_job_line(recent.jobs[state.key], state) for state in single.values()]
        for sweep in sweeps:
            ranked = (job for job in sweep.jobs if isinstance(job, JobStatus))
            line = JobLine(job="", lifecycle=sweep.states[0][0])
            if shown := sweep.first_down or next(ranked, None):
                line = _job_line(recent.jobs[shown.key], shown)
            text = f"{sweep.name}, {sweep.text}"
            lines.append(msgspec.structs.replace(line, sweep=text, condition=None))
        return answer(lines)

    async def placement(request: web.Request) -> web.StreamResponse:
        scope = routes.scope(request)
        running = (history for history in recent.listed() if history.ended is None)
        return answer(
            {
                history.job: sorted({node for node, _ in history.slots})
                for history in running
                if scope.has_job(name_of(history.key))
            }
        )

    def asked_job(request: web.Request) -> JobHistory:
        history = recent.find(request.query.get("name", ""))
        if history is None or not routes.scope(request).has_job(name_of(history.key)):
            raise Refusal(404, "unknown", "this witness has no such job")
        return history

    async def intervals(request: web.Request) -> web.StreamResponse:
        since = number(request, "since", 0, 0, WALL_MAX)
        found, _ = await routes.leader_history.intervals(since, asked_job(request).key)
        found = found[-INTERVALS_MAX:]
        stops = [interval for interval in found if interval.use not in ("train", "unknown")]
        stored = []
        if stops:
            earliest = iso(stops[0].begin - EARLY_SECONDS)
            stored = await routes.ledger.incidents(CAUSES_MAX, since=earliest)
        outages = await asyncio.to_thread(
            lambda: find_outages(found, read_records(stored).values())
        )
        return answer({"intervals": found, "outages": outages})

    async def job(request: web.Request) -> web.StreamResponse:
        history = asked_job(request)
        after = int(number(request, "after", 0, 0, 2**53))
        status = (await job_states()).get(history.job, JobStatus())
        stored = [] if after else await routes.history.stored_points(history.key)
        points = history.points[max(0, after - history.shed) :]
        if stored:
            by_time = {point.wall: point for point in (*stored, *points)}
            points = [by_time[wall] for wall in sorted(by_time)]
        details = JobDetails(
            **msgspec.structs.asdict(_job_line(history, status)),
            slots=history.slots[:SLOTS_MAX],
            marks=list(history.events),
            work=[
                (
                    column.wall,
                    column.step,
                    [round(seconds, 5) for seconds in column.seconds],
                    list(column.ranks),
                )
                for column in history.work.columns
            ],
            ranks_a_row=history.work.ranks_a_row,
            shed=history.shed,
            next=history.shed + len(history.points),
            points=[
                (point.wall, point.step, json_number(point.loss), point.step_s) for point in points
            ],
        )
        return answer(details)

    async def node(request: web.Request) -> web.StreamResponse:
        name = request.query.get("name", "")
        found = next((entry for entry in recent.fleet.nodes if entry.node == name), None)
        if found is None:
            raise Refusal(404, "unknown", "the configuration has no such node")
        heartbeat_t = recent.heard.get(name)
        council = read_leader_state((await routes.ledger.leader_state()).council)
        ranks = {
            history.job: [rank for rank, slot in enumerate(history.slots) if slot[0] == name]
            for history in recent.jobs.values()
        }
        return answer(
            {
                "node": msgspec.to_builtins(found),
                "spare": name in recent.fleet.spares,
                "heard_s": None if heartbeat_t is None else recent.now() - heartbeat_t,
                "coverage": routes.coverage.summary(council, name),
                "agentless": None
                if heartbeat_t is not None
                else _coverage(recent.agentless.get(name)),
                "jobs": {job: numbers for job, numbers in ranks.items() if numbers},
                "readings": [_signal_line(wall, signal) for wall, signal in recent.watch(name)],
                "gauges": {
                    gpu: history.columns() for gpu, history in recent.gauges.get(name, {}).items()
                },
                "errors": recent.errors[name].charts() if name in recent.errors else {},
                "events": [_signal_line(wall, signal) for wall, signal in recent.events(name)],
            }
        )

    routes.add("GET", "/console/api/jobs", jobs, Role.VIEWER, teams=True)
    routes.add("GET", "/console/api/job", job, Role.VIEWER, teams=True)
    routes.add("GET", "/console/api/intervals", intervals, Role.VIEWER, teams=True)
    routes.add("GET", "/console/api/placement", placement, Role.VIEWER, teams=True)
    routes.add("GET", "/console/api/node", node, Role.VIEWER)


def _add_drill_reports(routes: HttpRoutes, root: Path) -> None:
    async def reports(_request: web.Request) -> web.StreamResponse:
        return answer(await asyncio.to_thread(list_reports, root))

    async def report(request: web.Request) -> web.StreamResponse:
        found = await asyncio.to_thread(read_report, root, request.query.get("name", ""))
        if found is None:
            raise Refusal(404, "unknown", "there is no such report")
        return answer(found)

    routes.add("GET", "/console/api/drills", reports, Role.VIEWER)
    routes.add("GET", "/console/api/drill", report, Role.VIEWER)


def _job_line(history: JobHistory, status: JobStatus) -> JobLine:
    outage = status.standstill or None
    state = status.state
    last = history.points[-1] if history.points else None
    return JobLine(
        job=history.job,
        attempt=history.attempt,
        phase=history.phase if state == "running" else state,
        step=history.step if history.step >= 0 else None,
        ranks=len(history.slots),
        nodes=len({node for node, _ in history.slots}),
        loss=json_number(last.loss) if last else None,
        step_s=last.step_s if last and outage is None and state != "failed" else None,
        standing=full_text(outage) if outage else None,
        condition=condition_text(status.condition) if status.condition and not outage else None,
        wall=last.wall if last else None,
        state=state,
        lifecycle=status.lifecycle or "unknown",
        key=history.key,
        began=status.began,
        goodput=status.goodput,
        saving=status.saving or None,
    )


def _coverage(measures: Collection[str] | None) -> dict[str, list[str]] | None:
    """Return which faults the exporters of a node show; None: they are not read."""
    if measures is None:
        return None
    return {"seen": seen_faults(measures), "unseen": [*NEVER_SEEN, *unseen_faults(measures)]}


def _signal_line(wall: float, signal: Signal) -> SignalLine:
    return SignalLine(
        wall=wall,
        kind=signal.kind,
        subject=signal.subject(),
        value=signal.value,
        data=signal.data,
        text=signal.text,
        source=signal.source,
    )


def _browser_origins(urls: list[str]) -> frozenset[str]:
    """Return the origins of consoles served by `urls`; loopback is also called localhost."""
    origins = set(urls)
    for url in urls:
        parts = urlsplit(url)
        try:
            loopback = ipaddress.ip_address(parts.hostname or "").is_loopback
        except ValueError:
            loopback = False
        if loopback:
            origins.add(f"{parts.scheme}://localhost:{parts.port}")
    return frozenset(origins)


@dataclass(frozen=True, slots=True)
class StaticFile:
    """One file, plain and compressed with gzip."""

    body: bytes
    compressed: bytes
    kind: str
    etag: str


class StaticFiles:
    """All files of the console. `build` is a digest over all of them."""

    def __init__(self) -> None:
        contents = dict(_walk(resources.files("dashboards.console") / "static", ""))
        digest = hashlib.sha256()
        for name in sorted(contents):
            digest.update(name.encode() + b"\0" + contents[name] + b"\0")
        self.build = digest.hexdigest()[:16]
        self._files = {
            name: _make_file(
                body.replace(_PLACEHOLDER, self.build.encode()) if name == "index.html" else body,
                name,
            )
            for name, body in contents.items()
        }

    def index(self, request: web.Request, policy: str) -> web.Response:
        """Return `index.html`, which browsers revalidate each time."""
        response = _send_file(request, self._files["index.html"], "no-cache")
        response.headers["Content-Security-Policy"] = policy
        response.headers["Referrer-Policy"] = "no-referrer"
        response.headers["X-Content-Type-Options"] = "nosniff"
        return response

    def file(self, request: web.Request) -> web.Response:
        """Return a file of this build. Files of another build would not match the others."""
        file = self._files.get(request.match_info["name"])
        if file is None or request.match_info["build"] != self.build:
            raise Refusal(404, "unknown", "no such file in this build; reload the page")
        response = _send_file(request, file, _IMMUTABLE)
        response.headers["X-Content-Type-Options"] = "nosniff"
        return response


def content_policy(others: list[str]) -> str:
    """Return the content security policy: own files only, no inline scripts or styles.

    Args:
        others: addresses of the other witnesses, to which the browser may connect.
    """
    connect = " ".join(("'self'", *others))
    return (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; "
        f"connect-src {connect}; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )


def _walk(folder: Traversable, prefix: str) -> list[tuple[str, bytes]]:
    entries = []
    for entry in folder.iterdir():
        if entry.is_dir():
            entries += _walk(entry, f"{prefix}{entry.name}/")
        else:
            entries.append((prefix + entry.name, entry.read_bytes()))
    return entries


def _make_file(body: bytes, name: str) -> StaticFile:
    kind = _CONTENT_TYPES.get("." + name.rpartition(".")[2], "application/octet-stream")
    return StaticFile(
        body, gzip.compress(body, mtime=0), kind, f'"{hashlib.sha256(body).hexdigest()[:32]}"'
    )


def _send_file(request: web.Request, file: StaticFile, cache: str) -> web.Response:
    headers = {"ETag": file.etag, "Cache-Control": cache, "Vary": "Accept-Encoding"}
    if request.headers.get("If-None-Match") == file.etag:
        return web.Response(status=304, headers=headers)
    headers["Content-Type"] = file.kind
    if "gzip" in request.headers.get("Accept-Encoding", ""):
        return web.Response(body=file.compressed, headers={**headers, "Content-Encoding": "gzip"})
    return web.Response(body=file.body, headers=headers)


class ReportLine(msgspec.Struct, frozen=True, kw_only=True):
    """A drill's report in the list.

    Attributes:
        wall: when it was written, seconds since 1970.
        right: number of faults that were handled as expected.
    """

    name: str
    wall: float
    faults: list[str]
    right: int


class _FaultResult(msgspec.Struct):
    """The part of a drill's result that the list shows."""

    fault: str = ""
    ok: bool = False


class _Report(msgspec.Struct):
    faults: list[_FaultResult]


def list_reports(root: Path) -> list[ReportLine]:
    """Return the reports in `root` and two levels of folders below it, newest first."""
    reports = []
    for path in _report_paths(root):
        body = _read_report_file(path)
        if body is not None:
            faults = msgspec.json.decode(body, type=_Report).faults
            line = ReportLine(
                name=path.parent.relative_to(root).as_posix(),
                wall=path.stat().st_mtime,
                faults=[injection.fault for injection in faults],
                right=sum(injection.ok for injection in faults),
            )
            reports.append(line)
    reports.sort(key=lambda report: report.wall, reverse=True)
    return reports[:REPORTS_MAX]


def read_report(root: Path, name: str) -> msgspec.Raw | None:
    """Return a report by its name in the list; None if there is no such report."""
    for path in _report_paths(root):
        if path.parent.relative_to(root).as_posix() == name:
            return _read_report_file(path)
    return None


def _report_paths(root: Path) -> list[Path]:
    """Return the paths of all reports.

    Only these are opened: a name from a request is compared, never joined to a path.
    """
    try:
        first = [entry for entry in sorted(root.iterdir()) if entry.is_dir()][:REPORT_FOLDERS_MAX]
        second = [inner for entry in first for inner in sorted(entry.iterdir()) if inner.is_dir()][
            :REPORT_FOLDERS_MAX
        ]
    except OSError:
        return []
    return [
        path for folder in (root, *first, *second) if (path := folder / "report.json").is_file()
    ]


def _read_report_file(path: Path) -> msgspec.Raw | None:
    """Return a report's JSON; None if it is not a report."""
    try:
        if path.stat().st_size > REPORT_BYTES_MAX:
            return None
        body = path.read_bytes()
        msgspec.json.decode(body, type=_Report)
    except (OSError, *UNREADABLE):
        return None
    return msgspec.Raw(body)
