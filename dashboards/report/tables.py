"""The text and tables of a report, shared by the terminal output and the HTML document."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from detectors.witness.history.node_log import NodeLogEntry
from detectors.witness.history.report import Durations, NodeDowntime, NodeReport, Share, SiteReport
from outrider.base.plurals import counted
from outrider.base.units import date_text, duration_text
from outrider.incidents.outage_text import cause_text, restarter_text
from outrider.model.node_conditions import REPAIRS


@dataclass(frozen=True, slots=True)
class ReportSection:
    """A table of texts. `empty`: the text shown instead if it has no rows; none: nothing."""

    title: str
    heads: Sequence[str]
    rows: Sequence[Sequence[str]]
    empty: str = ""


def title(report: SiteReport | NodeReport) -> str:
    """Return what a report is about."""
    what = f"Node {report.node} of site" if isinstance(report, NodeReport) else "Site"
    return f"{what} {report.site}, {when(report.since)} to {when(report.until)} UTC"


def headline(report: SiteReport) -> list[tuple[str, str]]:
    """Return the names and values of the main metrics."""
    total = report.total
    known = total.job_hours > 0
    held = hours(total.gpu_hours + total.unknown_gpu_hours)
    alarms = counted(len(report.false_alarms), "false alarm")
    return [
        ("Goodput", _share(total.goodput)),
        ("GPU-hours lost", f"{hours(total.lost_gpu_hours)} of {held}" if known else "unknown"),
        ("Interruptions", str(total.interruptions) if known else "unknown"),
        ("MTBF of a job", _mtbf(total)),
        ("Time to detect", _durations(report.detection)),
        ("Length of an outage", _durations(report.outage_length)),
        ("Incidents", f"{report.incidents} confirmed, {alarms} among them"),
        ("Period coverage", _period_coverage(report)),
        ("Coverage now", report.coverage.headline() if report.coverage else "unknown"),
    ]


def _period_coverage(report: SiteReport) -> str:
    watched = report.period_coverage
    if watched is None or not watched.recorded_seconds:
        return "unknown"
    share = _share(watched.complete_seconds / watched.recorded_seconds)
    return f"complete for {share} of {hours(watched.recorded_seconds / 3600)} recorded hours"


def notes(report: SiteReport) -> list[str]:
    """Return what the metrics do not cover."""
    found = list(report.notes)
    if report.coverage is not None:
        found += [text for is_blind, text in report.coverage.gap_lines() if is_blind]
    if report.recorded_since is None:
        found.append("no job's time is recorded in this period")
    elif report.recorded_since > report.since:
        found.append(f"jobs are recorded from {when(report.recorded_since)} UTC")
    if unknown := report.total.unknown_gpu_hours:
        found.append(f"goodput leaves out {hours(unknown)} GPU-hours of jobs that report no steps")
    return found


def sections(report: SiteReport) -> list[ReportSection]:
    """Return the tables of a site's report."""
    metric_headers = ("goodput", "GPU-hours", "lost", "stops", "MTBF")
    return [
        ReportSection(
            "GPU-hours lost by cause",
            ("cause", "GPU-hours", "times"),
            [(cause.cause, hours(cause.gpu_hours), str(cause.times)) for cause in report.causes],
        ),
        ReportSection(
            "Costliest outages",
            ("job", "began", "cause", "length", "GPU-hours", "restarted by"),
            [
                (
                    outage.job,
                    when(outage.begin),
                    cause_text(outage),
                    duration_text(outage.seconds),
                    hours(outage.gpu_hours),
                    restarter_text(outage),
                )
                for outage in report.job_outages
            ],
        ),
        ReportSection(
            "Teams", ("team", *metric_headers), [(team.name, *_row(team)) for team in report.teams]
        ),
        ReportSection(
            "Jobs", ("job", *metric_headers), [(job.name, *_row(job)) for job in report.jobs]
        ),
        ReportSection(
            "Waiting for repair",
            ("node", "since", "fault", "repair"),
            [
                (
                    outage.node,
                    when(outage.begin),
                    outage.fault,
                    REPAIRS.get(outage.repair, outage.repair),
                )
                for outage in report.waiting
            ],
            "No node waits for a repair.",
        ),
        ReportSection(
            "Repeat offenders",
            ("node", "faults", "last"),
            [
                (
                    offender.node,
                    ", ".join(f"{count} x {fault}" for fault, count in offender.faults.items()),
                    when(offender.last),
                )
                for offender in report.offenders
            ],
            "No node had more than one incident.",
        ),
        ReportSection(
            "False alarms",
            ("incident", "opened", "fault", "subject", "said by"),
            [
                (
                    incident.incident[:8],
                    when(incident.opened),
                    incident.fault,
                    incident.subject,
                    incident.false_alarm or "",
                )
                for incident in report.false_alarms
            ],
        ),
    ]


def node_sections(report: NodeReport) -> list[ReportSection]:
    """Return the tables of a node's report."""
    identity = ("gpu", "serial", "model", "uuid", "pci", "vbios", "driver")
    caveat = "" if report.gpus else " It is not known whether anything reads this on the node."
    return [
        ReportSection(
            "GPUs",
            (*identity, "last seen"),
            [
                (*(str(entry.values.get(key, "unknown")) for key in identity), when(entry.wall))
                for entry in report.gpus
            ],
            "The node has not reported its GPUs: that needs an agent that can read NVML.",
        ),
        ReportSection(
            "Incidents",
            ("incident", "opened", "fault", "explanation"),
            [
                (incident.incident[:8], when(incident.opened), incident.fault, incident.explanation)
                for incident in report.incidents
            ],
            "No confirmed incident.",
        ),
        ReportSection(
            "Out of service", ("from", "to", "fault"), [*map(_outage_row, report.outages)]
        ),
        _entries("Xids", report.entries, ("xid", "sxid"), f"No Xid was reported.{caveat}"),
        _entries(
            "ECC errors", report.entries, ("ecc",), f"No count above zero was reported.{caveat}"
        ),
        _entries(
            "Remapped rows", report.entries, ("row_remap",), f"No remapping was reported.{caveat}"
        ),
        _entries("Tests", report.entries, ("node_check",), ""),
        _entries("Fans and power supplies", report.entries, ("sensor",), ""),
        _entries("Left out", report.entries, ("more",), ""),
    ]


def when(wall: float) -> str:
    """Return a time in UTC, to the minute."""
    return date_text(wall, seconds=False)


def hours(count: float) -> str:
    """Return hours with three digits at least."""
    return f"{count:,.0f}" if count >= 100 else f"{count:.3g}" if count >= 0.001 else "0"


def _share(share: float | None) -> str:
    return "unknown" if share is None else f"{100 * share:.1f} %"


def _mtbf(share: Share) -> str:
    if share.mtbf_hours is not None:
        return duration_text(share.mtbf_hours * 3600)
    return "no failure" if share.job_hours else "unknown"


def _durations(found: Durations | None) -> str:
    if found is None:
        return "none to measure"
    median = duration_text(found.median_seconds)
    return f"median {median}, longest {duration_text(found.longest_seconds)}"


def _row(share: Share) -> tuple[str, ...]:
    lost = hours(share.lost_gpu_hours)
    return (
        _share(share.goodput),
        hours(share.gpu_hours + share.unknown_gpu_hours),
        lost,
        str(share.interruptions),
        _mtbf(share),
    )


def _outage_row(outage: NodeDowntime) -> tuple[str, ...]:
    return when(outage.begin), when(outage.end) if outage.end else "now", outage.fault


def _entries(
    name: str, entries: Iterable[NodeLogEntry], kinds: Sequence[str], empty: str
) -> ReportSection:
    rows = [
        (
            date_text(entry.wall),
            "" if entry.gpu is None else str(entry.gpu),
            ", ".join(f"{key} {value}" for key, value in entry.values.items()),
            entry.text,
        )
        for entry in entries
        if entry.kind in kinds
    ]
    return ReportSection(name, ("when", "gpu", "values", "text"), rows, empty)
