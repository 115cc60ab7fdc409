"""Compute the report of a period from job time intervals, incidents and releases. No I/O."""

import heapq
import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache
from operator import attrgetter
from statistics import median
from typing import Final

import msgspec

from detectors.ledger.incident_record import IncidentRecord
from detectors.witness.history.coverage_log import PeriodCoverage
from detectors.witness.history.job_time import UsageInterval
from detectors.witness.history.node_log import NodeLogEntry
from detectors.witness.history.outages import lost_times
from detectors.witness.history.sums import OTHER_JOBS, stepless_runs
from detectors.witness.status.alert_states import NOTIFY
from outrider.catalogue.faults import MACHINE_CULPRITS
from outrider.incidents import CONFIRMED
from outrider.incidents.outage_record import OutageRecord
from outrider.model.coverage import Coverage

#: Widths of the chart's columns, seconds; the first is taken that needs no more than the maximum.
COLUMN_SECONDS: Final = (10, 60, 300, 900, 3600, 21_600, 86_400, 604_800, 2_592_000)
COLUMNS_MAX: Final = 60
#: Jobs or sweeps that have a row of their own.
JOB_ROWS_MAX: Final = 200
#: Outages that are listed.
OUTAGE_ROWS_MAX: Final = 20
#: Lost time that no incident explains.
OTHER_CAUSES: Final = {
    "start": "start, before the first step",
    "restart": "restart without an incident",
    "redo": "restart without an incident",
    "pause": "no steps: evaluation, checkpoint or unexplained",
}
_OPENED: Final = attrgetter("opened_wall")


class Share(msgspec.Struct, kw_only=True):
    """The GPU-hours of a job, a team or the site.

    Attributes:
        gpu_hours: of jobs that report steps; `unknown_gpu_hours`: of the others.
        lost_gpu_hours: of both; the others lose only the time in which they are down.
        goodput: trained, as a share of `gpu_hours`; None: unknown.
        interruptions: times that a fault stopped a job; `mtbf_hours`: job hours for each.
    """

    name: str
    team: str | None = None
    gpu_hours: float = 0.0
    trained_gpu_hours: float = 0.0
    lost_gpu_hours: float = 0.0
    unknown_gpu_hours: float = 0.0
    job_hours: float = 0.0
    goodput: float | None = None
    interruptions: int = 0
    mtbf_hours: float | None = None


class LostTimeCause(msgspec.Struct, kw_only=True):
    """GPU-hours lost to a fault class, or to one of `OTHER_CAUSES`. `times`: how often."""

    cause: str
    is_fault: bool
    gpu_hours: float = 0.0
    times: int = 0


class Durations(msgspec.Struct, frozen=True, kw_only=True):
    """Median and maximum over some incidents."""

    incidents: int
    median_seconds: float
    longest_seconds: float


class Offender(msgspec.Struct, frozen=True, kw_only=True):
    """A node with several confirmed incidents. `faults`: class -> number."""

    node: str
    faults: dict[str, int]
    last: float


class NodeDowntime(msgspec.Struct, frozen=True, kw_only=True):
    """A node that is out of service or needs a repair. `end` None: it still does."""

    node: str
    begin: float
    end: float | None = None
    fault: str
    repair: str
    incident: str


class IncidentLine(msgspec.Struct, frozen=True, kw_only=True):
    """An incident in a report."""

    incident: str
    opened: float
    fault: str
    subject: str
    explanation: str
    false_alarm: str | None = None


class ChartColumn(msgspec.Struct, kw_only=True):
    """One column of the chart."""

    begin: float
    trained_gpu_hours: float = 0.0
    lost_gpu_hours: float = 0.0


class SiteReport(msgspec.Struct, frozen=True, kw_only=True):
    """The report of a site. Times are seconds since 1970.

    Attributes:
        recorded_since: the first time in the period of which a job's time is known.
        incidents: confirmed ones that were opened in the period, false alarms too.
        refuted: suspicions that were never confirmed, and so woke no one.
        job_outages: the costliest of those with an incident; `outage_length`: of all failures.
        waiting: nodes that wait for a repair now; `outages`: all that were out in the period.
        notes: what the report cannot determine.
        coverage: what was watched when the report was made; None: an older witness made it.
        period_coverage: what was watched in the period; None: the same.
    """

    site: str
    since: float
    until: float
    nodes: int
    recorded_since: float | None
    total: Share
    teams: list[Share]
    jobs: list[Share]
    causes: list[LostTimeCause]
    column_seconds: float
    columns: list[ChartColumn]
    incidents: int
    refuted: int
    detection: Durations | None
    recovery: Durations | None
    offenders: list[Offender]
    waiting: list[NodeDowntime]
    outages: list[NodeDowntime]
    false_alarms: list[IncidentLine]
    job_outages: list[OutageRecord] = []
    outage_length: Durations | None = None
    notes: list[str] = []
    coverage: Coverage | None = None
    period_coverage: PeriodCoverage | None = None


class NodeReport(msgspec.Struct, frozen=True, kw_only=True):
    """The evidence on one node. `gpus`: the newest identity of each GPU that it ever reported."""

    site: str
    node: str
    since: float
    until: float
    gpus: list[NodeLogEntry]
    entries: list[NodeLogEntry]
    incidents: list[IncidentLine]
    outages: list[NodeDowntime]


class Period(msgspec.Struct, frozen=True, kw_only=True):
    """What a report is made from, besides intervals and entries.

    Attributes:
        records: incidents that were open at some time in the period, or that hold a node now.
        taken_out: (when, node, incident) of each quarantine and drain, in order.
        releases: node -> when it was returned to service, in order.
        quarantined: node -> its incident, now.
    """

    site: str
    nodes: int
    since: float
    until: float
    records: Sequence[IncidentRecord]
    taken_out: Sequence[tuple[float, str, str]] = ()
    releases: Mapping[str, Sequence[float]] = {}
    quarantined: Mapping[str, str] = {}

    def opened_in(self) -> list[IncidentRecord]:
        """Return the incidents that were opened in the period, oldest first."""
        found = [
            record for record in self.records if self.since <= record.opened_wall <= self.until
        ]
        return sorted(found, key=_OPENED)


def site_report(
    period: Period, intervals: Sequence[UsageInterval], team_of: Callable[[str], str | None]
) -> SiteReport:
    """Return the report of a period. `intervals`: by their beginning."""
    intervals = [
        interval
        for interval in intervals
        if interval.end > period.since and interval.begin < period.until
    ]
    first = max(period.since, intervals[0].begin) if intervals else None
    jobs: dict[tuple[str, str | None], Share] = {}
    causes: dict[str, LostTimeCause] = {}
    chart = _Chart(period.until if first is None else first, period.until)
    owners = {(interval.name, interval.owner) for interval in intervals if interval.owner}
    owners_of = Counter(job for job, _ in owners)
    stepless = stepless_runs(intervals)
    team_of = cache(team_of)

    def share_of(interval: UsageInterval) -> Share:
        row, team = interval.name, team_of(interval.job)
        if interval.owner and owners_of[row] > 1:
            row = f"{interval.owner}/{row}"
        return jobs.get((row, team)) or jobs.setdefault((row, team), Share(name=row, team=team))

    def hours_of(interval: UsageInterval) -> float:
        return (min(interval.end, period.until) - max(interval.begin, period.since)) / 3600

    for interval in intervals:
        is_stepless = interval.is_stepless or (interval.job, interval.run) in stepless
        _add(share_of(interval), interval, hours_of(interval), is_stepless=is_stepless)
        chart.add(interval, max(interval.begin, period.since), min(interval.end, period.until))
    job_outages = []
    for lost in lost_times(intervals, period.records):
        use = lost.intervals[0].use
        name = lost.cause.fault if lost.cause else OTHER_CAUSES[use]
        cause = causes.setdefault(name, LostTimeCause(cause=name, is_fault=lost.is_failure))
        cause.gpu_hours += sum(part.gpus * hours_of(part) for part in lost.intervals)
        cause.times += use != "redo"
        if lost.cause and (outage := lost.outage()):
            share_of(lost.intervals[0]).interruptions += outage.is_failure
            job_outages.append(outage)
    teams = (
        _total(team, (row for row in jobs.values() if row.team == team))
        for team in sorted({team for _, team in jobs if team is not None})
    )
    opened = period.opened_in()
    confirmed = [record for record in opened if "confirmed" in record.times]
    real = [record for record in confirmed if not record.false_alarm]
    outages = _outages(period)
    return SiteReport(
        site=period.site,
        since=period.since,
        until=period.until,
        nodes=period.nodes,
        recorded_since=first,
        total=_total(period.site, jobs.values()),
        teams=sorted(teams, key=lambda row: -row.gpu_hours),
        jobs=_job_rows(jobs.values()),
        causes=sorted(causes.values(), key=lambda row: -row.gpu_hours),
        column_seconds=chart.seconds,
        columns=chart.columns,
        incidents=len(confirmed),
        refuted=sum(record.state == "refuted" for record in opened),
        detection=_durations([record.detection["total"] for record in real if record.detection]),
        recovery=_durations([record.recovery["total"] for record in real if record.recovery]),
        job_outages=heapq.nlargest(OUTAGE_ROWS_MAX, job_outages, key=attrgetter("gpu_hours")),
        outage_length=_durations([outage.seconds for outage in job_outages if outage.is_failure]),
        offenders=_offenders(real),
        waiting=_waiting(period, outages),
        outages=_within(period, outages),
        false_alarms=[_line(record) for record in confirmed if record.false_alarm],
    )


def node_report(period: Period, node: str, entries: Iterable[NodeLogEntry]) -> NodeReport:
    """Return the evidence on a node. `entries`: all of it, oldest first."""
    known = [entry for entry in entries if entry.wall <= period.until]
    gpus = {_which_gpu(entry): entry for entry in known if entry.kind == "gpu"}
    about = [record for record in period.opened_in() if "confirmed" in record.times]
    return NodeReport(
        site=period.site,
        node=node,
        since=period.since,
        until=period.until,
        gpus=list(gpus.values()),
        entries=[entry for entry in known if entry.kind != "gpu" and entry.wall >= period.since],
        incidents=[_line(record) for record in about if node in _nodes_of(record)],
        outages=[outage for outage in _within(period, _outages(period)) if outage.node == node],
    )


def _which_gpu(entry: NodeLogEntry) -> object:
    """Return what tells a GPU from the others of its node, and from one that replaces it."""
    values = entry.values
    return values.get("uuid") or (values.get("serial"), values.get("pci"), values.get("gpu"))


def _add(share: Share, interval: UsageInterval, hours: float, *, is_stepless: bool) -> None:
    share.job_hours += interval.jobs * hours
    if interval.use == "unknown" or (is_stepless and interval.use != "train"):
        share.unknown_gpu_hours += interval.gpus * hours
    else:
        share.gpu_hours += interval.gpus * hours
    if interval.use == "train":
        share.trained_gpu_hours += interval.gpus * hours
    elif interval.use != "unknown":
        share.lost_gpu_hours += interval.gpus * hours


def _total(name: str, shares: Iterable[Share], team: str | None = None) -> Share:
    total = Share(name=name, team=team)
    for share in shares:
        total.gpu_hours += share.gpu_hours
        total.trained_gpu_hours += share.trained_gpu_hours
        total.lost_gpu_hours += share.lost_gpu_hours
        total.unknown_gpu_hours += share.unknown_gpu_hours
        total.job_hours += share.job_hours
        total.interruptions += share.interruptions
    total.goodput = total.trained_gpu_hours / total.gpu_hours if total.gpu_hours else None
    total.mtbf_hours = total.job_hours / total.interruptions if total.interruptions else None
    return total


def _job_rows(shares: Iterable[Share]) -> list[Share]:
    """Return the rows with the most GPU-hours, and one for all others."""
    rows = sorted(shares, key=lambda row: -row.gpu_hours - row.unknown_gpu_hours)
    named = [row for row in rows if row.name != OTHER_JOBS]
    shown = [_total(row.name, [row], row.team) for row in named[:JOB_ROWS_MAX]]
    shown.sort(key=lambda row: -row.gpu_hours)
    others = named[JOB_ROWS_MAX:] + [row for row in rows if row.name == OTHER_JOBS]
    return [*shown, _total(OTHER_JOBS, others)] if others else shown


class _Chart:
    def __init__(self, since: float, until: float) -> None:
        fitting = (
            seconds for seconds in COLUMN_SECONDS if (until - since) / seconds <= COLUMNS_MAX
        )
        self.seconds = float(next(fitting, (until - since) / COLUMNS_MAX))
        self._first = since // self.seconds * self.seconds
        count = math.ceil((until - self._first) / self.seconds) if until > since else 0
        self.columns = [ChartColumn(begin=self._first + at * self.seconds) for at in range(count)]

    def add(self, interval: UsageInterval, begin: float, end: float) -> None:
        if interval.use == "unknown":
            return
        first, last = (int((wall - self._first) // self.seconds) for wall in (begin, end))
        for column in self.columns[first : last + 1]:
            seconds = min(end, column.begin + self.seconds) - max(begin, column.begin)
            if interval.use == "train":
                column.trained_gpu_hours += interval.gpus * seconds / 3600
            else:
                column.lost_gpu_hours += interval.gpus * seconds / 3600


def _durations(totals: list[float]) -> Durations | None:
    if not totals:
        return None
    return Durations(
        incidents=len(totals), median_seconds=median(totals), longest_seconds=max(totals)
    )


def _offenders(records: Iterable[IncidentRecord]) -> list[Offender]:
    by_node: defaultdict[str, list[IncidentRecord]] = defaultdict(list)
    for record in records:
        if record.subject.node and _is_of_machine(record) and not record.details.merged_into:
            by_node[record.subject.node].append(record)
    return [
        Offender(
            node=node,
            faults=dict(Counter(record.fault for record in own)),
            last=own[-1].opened_wall,
        )
        for node, own in sorted(by_node.items(), key=lambda item: (-len(item[1]), item[0]))
        if len(own) > 1
    ]


def _outages(period: Period) -> list[NodeDowntime]:
    """Return the times from a quarantine or drain to the node's next release, oldest first."""
    found: dict[tuple[str, float | None], NodeDowntime] = {}
    records = {record.incident: record for record in period.records}
    for begin, node, incident in period.taken_out:
        later = period.releases.get(node, ())
        at = bisect_right(later, begin)
        end = later[at] if at < len(later) else None
        if incident in records:
            found.setdefault((node, end), _outage(records[incident], node, begin, end))
    return list(found.values())


def _within(period: Period, outages: Iterable[NodeDowntime]) -> list[NodeDowntime]:
    return [
        outage
        for outage in outages
        if outage.begin < period.until and (outage.end or math.inf) > period.since
    ]


def _waiting(period: Period, outages: Iterable[NodeDowntime]) -> list[NodeDowntime]:
    """Return the nodes that are quarantined or drained, or have an open fault that pages."""
    waiting = {outage.node: outage for outage in outages if outage.end is None}
    for record in sorted(period.records, key=_OPENED):
        is_due = record.state in CONFIRMED and record.response in NOTIFY and _is_of_machine(record)
        for node in _nodes_of(record):
            if is_due or period.quarantined.get(node) == record.incident:
                waiting.setdefault(node, _outage(record, node, record.opened_wall, None))
    return sorted(waiting.values(), key=lambda outage: (outage.begin, outage.node))


def _outage(record: IncidentRecord, node: str, begin: float, end: float | None) -> NodeDowntime:
    return NodeDowntime(
        node=node,
        begin=begin,
        end=end,
        fault=record.fault,
        repair=record.repair,
        incident=record.incident,
    )


def _line(record: IncidentRecord) -> IncidentLine:
    return IncidentLine(
        incident=record.incident,
        opened=record.opened_wall,
        fault=record.fault,
        subject=" ".join(f"{key} {value}" for key, value in record.subject.names().items()),
        explanation=record.explanation,
        false_alarm=record.false_alarm,
    )


def _is_of_machine(record: IncidentRecord) -> bool:
    return record.culprit in MACHINE_CULPRITS


def _nodes_of(record: IncidentRecord) -> list[str]:
    return [record.subject.node] if record.subject.node else record.details.members or []
