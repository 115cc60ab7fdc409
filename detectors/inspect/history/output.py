"""Format the result of a history analysis as terminal text or JSON lines."""

import json
from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict
from typing import Final

import click
import msgspec

from detectors.inspect.history.accounting import JobRun
from detectors.inspect.history.job_losses import ASSUMPTIONS, Hit, JobLosses
from detectors.inspect.history.records import History, HistoryGap, PastIncident
from detectors.prometheus.exporter_gaps import KINDS_OF, NO_SERIES, unseen_faults
from outrider.base.json_types import JsonObject
from outrider.base.plurals import counted
from outrider.base.units import date_text
from outrider.catalogue.codes import CodeBook, read_code
from outrider.model.coverage import host_list
from outrider.model.node_conditions import REPAIRS
from outrider.signals import Signal

#: Items of a list that the text shows without `--all`.
SHOWN: Final = 3
LISTED: Final = 10
#: An incident so soon after the beginning may be a state that was there before.
EARLY_SECONDS: Final = 120.0
_COLOURS: Final = {"restart": "red", "drain": "red", "page": "yellow", "watch": "cyan"}


def would_have(incident: PastIncident, hits: list[Hit] | None) -> str:
    """Return what Outrider does on such a fault. `hits`: its node's jobs; None: not known."""
    if incident.response in ("ignore", "watch"):
        return "noted it"
    repair = "" if incident.repair == "none" else f"; then {REPAIRS[incident.repair]}"
    if incident.response == "page":
        return f"paged an operator{repair}"
    if incident.response == "drain" or hits == []:
        return f"given the node no new work{repair}"
    return f"taken the node out, and restarted {'its' if hits else 'any'} job without it{repair}"


def print_text(history: History, jobs: JobLosses | None, codes: CodeBook, *, in_full: bool) -> None:
    """Print the incidents in order of time, their sums, and what was not seen."""
    for at, incident in enumerate(history.incidents):
        _print_incident(incident, _hits(jobs, at), in_full=in_full)
    span = f"from {date_text(history.start)} to {date_text(history.end)} UTC"
    size = f"{counted(len(history.gpus), 'node')} with {counted(sum(history.gpus.values()), 'GPU')}"
    count = counted(len(history.incidents), "incident")
    _echo(f"{count} on {size}, {span}.", bold=True)
    for fault, number in Counter(incident.fault for incident in history.incidents).most_common():
        _echo(f"  {number:5} {fault}")
    coverage = history.coverage()
    _echo(f"Coverage: {coverage.headline()}.", fg=None if coverage.is_complete else "red")
    if jobs is not None:
        _print_jobs(jobs, in_full=in_full)
    notes = limits(history, jobs, codes, in_full=in_full)
    unread = history.unread if in_full else history.unread[:LISTED]
    notes += [f"Not read: {reason}" for reason in unread]
    if more := len(history.unread) - len(unread):
        notes.append(f"Not read: {more} more pieces; --all lists them.")
    click.echo()
    for note in notes:
        _echo(note, fg="yellow")


def _print_incident(incident: PastIncident, hits: list[Hit] | None, *, in_full: bool) -> None:
    names = incident.subject.without("node", "uuid", "pci").names()
    location = " ".join([str(incident.subject.node), *(f"{key} {x}" for key, x in names.items())])
    title = f"{date_text(incident.t)}  {location}  {incident.fault}"
    colour = _COLOURS.get(incident.response)
    stopped = [hit for hit in hits or () if hit.loss is not None]
    if incident.response == "watch" and not stopped and not in_full:
        _echo(f"{title}: {incident.explanation}", fg=colour)
        return
    _echo(title, fg=colour, bold=True)
    _echo(f"  why         {incident.explanation}")
    for t, text in incident.evidence[: None if in_full else SHOWN]:
        _echo(f"              {date_text(t)}  {text[:200]}", dim=True)
    _echo(f"  would have  {would_have(incident, hits)}")
    if incident.booted_t is not None:
        _echo(f"  afterwards  the node booted at {date_text(incident.booted_t)}")
    elif incident.healed_t is not None:
        _echo(f"  afterwards  it was over at {date_text(incident.healed_t)}")
    for hit in stopped:
        assert hit.loss is not None
        _echo(f"  stopped     {_job(hit.run, hit.gpus)}: {hit.loss.total:,.0f} GPU-hours")
    for hit in [hit for hit in hits or () if hit.loss is None][: None if in_full else SHOWN]:
        _echo(f"  also there  {_job(hit.run, hit.gpus)}")
    click.echo()


def _job(run: JobRun, gpus: int) -> str:
    about = ", ".join(filter(None, (run.name[:40], run.user, counted(gpus, "GPU"))))
    end = "" if run.end is None else f" at {date_text(run.end)}"
    return f"job {run.job} ({about}), {run.state}{end}"


def _print_jobs(jobs: JobLosses, *, in_full: bool) -> None:
    losses = jobs.losses
    click.echo()
    total = f"{sum(loss.total for loss in losses):,.0f} GPU-hours at stake"
    _echo(f"They stopped {len(losses)} of {counted(jobs.runs, 'job')}: {total}.", bold=True)
    if losses:
        _echo(f"  {sum(loss.idle for loss in losses):9,.0f} from the fault to the job's end")
        _echo(f"  {sum(loss.repeated for loss in losses):9,.0f} of work since the last checkpoint")
        _echo(f"  {sum(loss.restart for loss in losses):9,.0f} to start again")
        _echo(f"Assumed: {ASSUMPTIONS}", dim=True)
    if not jobs.unexplained:
        return
    click.echo()
    count = counted(len(jobs.unexplained), "failed job")
    _echo(f"The series do not explain {count}; inspect the logs. The largest:", bold=True)
    for stopped in jobs.unexplained[: None if in_full else LISTED]:
        unseen = "; a node had no series then" if stopped.was_unseen else ""
        _echo(f"  {_job(stopped.run, stopped.gpus)} on {stopped.run.nodelist[:60]}{unseen}")


def limits(
    history: History, jobs: JobLosses | None, codes: CodeBook, *, in_full: bool
) -> list[str]:
    """Return what the result cannot show."""
    notes = list(history.notes)
    notes += _gap_notes(history, in_full=in_full)
    if names := sorted(history.unknown_interfaces):
        notes.append(
            f"Not judged, because no series shows that they are hardware: the network interfaces"
            f" {host_list(names)}."
        )
    old = [
        f"{subject.node} gpu {subject.gpu} (Xid {code})"
        for subject, code in history.old_xids
        if read_code(Signal(t=0.0, kind="xid", value=code), codes).response in ("drain", "restart")
    ]
    if old:
        shown = (
            old if in_full else old[:LISTED] + [f"{len(old) - LISTED} more"] * (len(old) > LISTED)
        )
        notes.append(f"Of unknown age, because shown from the first sample: {', '.join(shown)}.")
    if early := sum(incident.t - history.start < EARLY_SECONDS for incident in history.incidents):
        notes.append(f"Possibly older than its date: {counted(early, 'incident')} at the start.")
    if unseen := unseen_faults(history.measures):
        notes.append(f"There are no series for: {', '.join(unseen)}.")
    if jobs is not None and jobs.elsewhere:
        notes.append(f"Not judged: {counted(jobs.elsewhere, 'job')} on nodes without series.")
    if jobs is not None and jobs.guessed:
        notes.append("The accounting counts no GPUs, so each job has all GPUs of its nodes.")
    notes.append("Series do not show hangs, errors of programs or why a node was silent.")
    return notes


def _gap_notes(history: History, *, in_full: bool) -> Iterator[str]:
    """Yield the blind spots that have a reason, and then the times without series."""
    for shared in history.coverage().gaps:
        if shared.is_blind and (shared.reason != NO_SERIES or shared.until is None):
            text = shared.text(f"{counted(shared.count, 'node')} ({shared.nodes})")
            yield f"{text[0].upper()}{text[1:]}."
    spans: dict[tuple[int, int, bool], list[str]] = {}
    for gap in history.gaps:
        if gap.reason == NO_SERIES:
            # To the minute: each node is scraped at a second of its own.
            span = (int(gap.start // 60 * 60), int(gap.end // 60 * 60))
            spans.setdefault((*span, gap.kinds == KINDS_OF["gpus"]), []).append(gap.node)
    largest = sorted(spans, key=lambda span: (span[0] - span[1]) * len(spans[span]))
    for start, end, is_of_gpus in sorted(largest[: None if in_full else LISTED]):
        nodes = spans[start, end, is_of_gpus]
        which = "any node" if len(nodes) == len(history.gpus) > 1 else host_list(nodes)
        which = which if is_of_gpus else f"the ports and disks of {which}"
        yield f"Unknown: no series of {which} from {date_text(start)} to {date_text(end)}."
    if not in_full and len(spans) > LISTED:
        yield f"Unknown: {len(spans) - LISTED} shorter gaps; --all lists them."


def _gap_json(gap: HistoryGap) -> JsonObject:
    """Return a gap. Without `kinds` and `reason`, the node has no series of its GPUs."""
    shown: JsonObject = {"node": gap.node, "start_t": gap.start, "end_t": gap.end}
    is_plain = gap == HistoryGap(gap.node, gap.start, gap.end)
    return shown if is_plain else shown | {"kinds": gap.kinds, "reason": gap.reason}


def json_lines(history: History, jobs: JobLosses | None, codes: CodeBook) -> Iterator[str]:
    """Yield one object for each incident, with the keys of a finding, and then `summary`."""
    for at, incident in enumerate(history.incidents):
        hits = _hits(jobs, at)
        shown = incident.finding().to_json() | {
            "t": incident.t,
            "healed_t": incident.healed_t,
            "booted_t": incident.booted_t,
            "would_have": would_have(incident, hits),
        }
        if hits is not None:
            shown["jobs"] = [
                asdict(hit.run)
                | {"gpus": hit.gpus, "lost_gpu_hours": hit.loss and asdict(hit.loss)}
                for hit in hits
            ]
        yield json.dumps(shown, ensure_ascii=False)
    summary: JsonObject = {
        "source": history.source,
        "start_t": history.start,
        "end_t": history.end,
        "nodes": len(history.gpus),
        "gpus": sum(history.gpus.values()),
        "samples_replayed": history.samples,
        "gaps": [_gap_json(gap) for gap in history.gaps],
        "coverage": msgspec.to_builtins(history.coverage()),
        "notes": limits(history, jobs, codes, in_full=False),
        "unread": history.unread,
    }
    if jobs is not None:
        summary |= {
            "jobs": jobs.runs,
            "gpu_hours_at_stake": sum(loss.total for loss in jobs.losses),
            "assumptions": ASSUMPTIONS,
            "unexplained": [
                asdict(stopped.run) | {"gpus": stopped.gpus, "was_unseen": stopped.was_unseen}
                for stopped in jobs.unexplained
            ],
        }
    yield json.dumps({"summary": summary}, ensure_ascii=False)


def _hits(jobs: JobLosses | None, at: int) -> list[Hit] | None:
    return None if jobs is None else jobs.hits.get(at, [])


def _echo(text: str, fg: str | None = None, *, bold: bool = False, dim: bool = False) -> None:
    """Print one line; names come from labels and users, and may hold control characters."""
    line = "".join(filter(str.isprintable, text))
    click.secho(line, fg=fg, bold=bold or None, dim=dim or None)
