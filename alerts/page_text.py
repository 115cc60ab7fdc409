"""Format the page (the on-call notification) for an incident from its ledger record. No I/O.

It begins with the jobs that are down, if there are any. Then it states what happened, on what
evidence, what was done, and what to do next.
"""

import re
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import quote

from msgspec.structs import replace

from alerts.redact import Redactor
from detectors.ledger.views import DeliveryView, HistoryLine, IncidentView
from outrider.base.hostlist import compress
from outrider.base.shell_commands import COMMAND_IN_TEXT, outrider_command
from outrider.catalogue import FAULTS
from outrider.config.alerts import AlertsConfig
from outrider.incidents import ResultDetail
from outrider.incidents.alerts import IncidentAlert
from outrider.incidents.order_failures import OrderFailure, fails_as
from outrider.incidents.outage_text import (
    NO_DOMAIN_SPARE,
    full_text,
    headline,
    idle_gpus,
    record_text,
    restart_advice,
)
from outrider.model.node_conditions import batch_host_advice
from outrider.model.refusals import RefusalKind
from outrider.signals import Subject

#: Pieces of evidence in a page; the console and the export have all of them.
EVIDENCE_MAX: Final = 6
#: Jobs that a page lists with their ids.
JOBS_MAX: Final = 6
#: States in which an incident has ended.
ENDED: Final = ("resolved", "refuted")

#: Node -> its pods or jobs, each with whether it is being ended; None: the scheduler did not say.
WorkByNode = dict[str, dict[str, bool] | None]

#: What an operator does for each repair.
NEXT_STEPS: Final[dict[str, str]] = {
    "none": "nothing to repair",
    "reset_gpu": "reset the GPU (or reboot the node), run the node's health check",
    "reboot_node": "reboot {node}, run its health check",
    "replace_part": "replace the faulty part of {node}, run its health check",
    "check_link": "check cable, transceiver and port of {subject} and watch the error counters",
    "fix_app": "ask the owner of {job} to look at the program's error",
    "fix_data": "ask the owner of {job} to check the data loader and its data source",
    "fix_storage": "check the mount and its file server",
    "investigate": "examine {subject} (the runbook lists the first commands)",
}
#: The same for faults of the monitoring, where nothing is broken.
_STEPS_BY_FAULT: Final = {
    "agent.lost": "start the agent on {node}; its log shows why it has ended",
    "monitor.witness_lost": "start {subject}; its log shows why it has ended",
}

#: An action that was requested, in words.
_ACTIONS: Final = {
    "quarantine": "take {node} out of service",
    "drain": "drain {node}",
    "restart": "restart {job}{moves}",
    "agent_restart": "restart the agent on {node}",
    "release": "put {node} back into service",
    "repair": "repair {node}",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Page:
    """What is sent to operators.

    Attributes:
        labels: bounded values, which identify its alert.
        links: name -> URL.
        over: its alert has ended; `since`: when that began, seconds since 1970.
    """

    title: str
    severity: str
    body: str
    labels: dict[str, str]
    links: dict[str, str] = field(default_factory=dict)
    owner: str = ""
    over: bool = False
    since: float = 0.0

    def text(self) -> str:
        """Return the whole page as plain text."""
        links = (f"{name}: {url}" for name, url in self.links.items())
        return "\n".join([self.title, "", self.body, *links])


def incident_page(
    incident: IncidentView, settings: AlertsConfig, site: str, redactor: Redactor
) -> Page:
    """Return the page of an incident's first alert, or the one that it would get."""
    alerts = incident.all_alerts() or replace(incident, alerts=None).all_alerts()
    return _page(incident, alerts[0], settings, site, redactor, {})


def incident_pages(
    incident: IncidentView,
    settings: AlertsConfig,
    site: str,
    redactor: Redactor,
    work: WorkByNode | None = None,
) -> list[Page]:
    """Return a page for each alert of an incident, which has its `history` and `actions`."""
    return [
        _page(incident, alert, settings, site, redactor, work or {})
        for alert in incident.all_alerts()
    ]


def _page(
    incident: IncidentView,
    alert: IncidentAlert,
    settings: AlertsConfig,
    site: str,
    redactor: Redactor,
    work: WorkByNode,
) -> Page:
    fault = incident.fault
    entry = FAULTS.get(fault)
    names = _names(incident)
    subject = subject_text(incident.subject)
    summary = entry.summary if entry else "unknown fault"
    outages = [] if incident.state in ENDED else list(incident.standstills.values())
    # A phone shows the first words only.
    has_one_job = names["job"] and len(set(incident.details.jobs or ())) <= 1
    job = f"Job {names['job']}, " if has_one_job and not incident.subject.job else ""
    title = f"{_ending(incident, alert)}{summary} {job}{subject}"
    parts = [
        *(_one_line(full_text(outage)) for outage in outages),
        *(_one_line(record_text(outage)) for outage in incident.outages[-JOBS_MAX:]),
        *map(_one_line, _refused_restarts(incident)),
        _one_line(_still_out_of_service(incident, work)),
        _one_line(f"What happened: {incident.explanation or 'no explanation recorded'}"),
        _one_line(f"Culprit: {incident.culprit} ({subject}). Class: {fault}."),
        "" if outages else _job_ids(incident),
        _evidence(incident),
        _votes(incident),
        _actions(incident),
        *map(_one_line, _remaining_work(work)),
        _one_line(_next_steps(incident, names)),
        _warnings(incident),
        "" if settings.runbook_link else f"Runbook: `{outrider_command('explain', fault)}`",
    ]
    known = {"site": site, "incident": incident.incident, "fault": fault, **names}
    return Page(
        title=redactor.text(_one_line(" ".join([*map(headline, outages), title]))),
        severity=alert.severity,
        over=alert.is_over,
        since=alert.since,
        body=_redacted("\n".join(part for part in parts if part), redactor),
        labels=alert_labels(alert, site, settings),
        links=page_links(settings, known),
        owner=settings.owner_of(names["job"]),
    )


def _ending(incident: IncidentView, alert: IncidentAlert) -> str:
    """Return the first words of a title, if its alert has ended."""
    if not alert.is_over:
        return ""
    if incident.is_over:
        return "Over: "
    return "No job waits any more: " if alert.standing else "Silenced: "


def _still_out_of_service(incident: IncidentView, work: WorkByNode) -> str:
    if incident.state not in ENDED or not incident.out_of_service:
        return ""
    words = "Still" if _remaining_work(work) else "No job waits for this, but still"
    return f"{words} broken: {', '.join(incident.out_of_service)}."


def _remaining_work(work: WorkByNode) -> list[str]:
    lines = []
    for node, found in work.items():
        if found is None:
            lines.append(f"What still runs on {node} is not known: ask its scheduler.")
            continue
        for is_ending, words in ((False, "not evicted"), (True, "being evicted or ending")):
            if names := sorted(name for name in found if found[name] == is_ending):
                lines.append(f"Still on {node}, {words}: {', '.join(names)}.")
    return lines


def _redacted(text: str, redactor: Redactor) -> str:
    """Return text without secrets. A command with one is left out: it might lose a quote."""

    def whole_or_none(command: re.Match[str]) -> str:
        return command[0] if redactor.text(command[0]) == command[0] else "[redacted command]"

    return redactor.text(COMMAND_IN_TEXT.sub(whole_or_none, text))


def alert_labels(alert: IncidentAlert, site: str, settings: AlertsConfig) -> dict[str, str]:
    """Return the labels that identify the alert.

    `incident` is a label here but of no metric, because Alertmanager drops it with the alert.
    """
    fault = alert.fault
    entry = FAULTS.get(fault)
    subject = alert.subject.names()
    labels = {
        "alertname": alert_name(fault),
        "cluster": site,
        "incident": alert.incident,
        "fault": fault,
        "severity": alert.severity,
        "culprit": entry.culprit if entry else "none",
        "level": alert_level(fault),
        "source": "outrider",
    }
    for key in ("node", "gpu", "nic", "port", "switch", "mount", "witness"):
        if key in subject:
            labels[key] = str(subject[key])
    if fault == "monitor.blind" and alert.subject.server is not None:
        labels["server"] = alert.subject.server
    more = {"standing": alert.standing, "job": alert.job, "owner": settings.owner_of(alert.job)}
    return labels | alert.tenant | {name: value for name, value in more.items() if value}


def _refused_restarts(incident: IncidentView) -> list[str]:
    """Return a line for each job that is not restarted, before its steps show that it is down."""
    if incident.state in ENDED:
        return []
    newest = {line.target.job: line for line in incident.history if line.action == "restart"}
    known = {line.reason for line in incident.history if line.event == "standstill_over"}
    return [
        f"Job {job} is not restarted ({line.refused}). Unless it still makes steps,"
        f" {idle_gpus(line.gpus)} since {line.wall[:19].replace('T', ' ')} UTC."
        f" To bring it back: {restart_advice(job, incident.incident, line.refusal)}."
        for job, line in newest.items()
        if job and line.refused and line.gpus and job not in {*incident.standstills, *known}
    ]


def alert_name(fault: str) -> str:
    """Return `OutriderGpuFallenOffBus` for `gpu.fallen_off_bus`."""
    return "Outrider" + "".join(part.capitalize() for part in fault.replace(".", "_").split("_"))


def alert_level(fault: str) -> str:
    """Return what an alert covers: `switch` > `node` > `gpu` > `job`.

    An alert inhibits the alerts of lower levels about the same subject.
    """
    if fault in ("switch.down", "domain.lost", "monitor.blind"):
        return "switch"
    family = fault.partition(".")[0]
    levels = {"gpu": "gpu", "nic": "gpu", "link": "gpu", "job": "job", "monitor": "monitor"}
    return levels.get(family, "node")


def subject_text(subject: Subject) -> str:
    """Return a subject as text, such as `n2 gpu 3`."""
    parts = (
        f"{value}" if key == "node" else f"{key} {value}" for key, value in subject.names().items()
    )
    return " ".join(parts) or "the site"


def page_links(settings: AlertsConfig, known: dict[str, str]) -> dict[str, str]:
    """Return links to console, dashboard and runbook, where the site configured them."""
    bases = {
        "Incident": settings.console_url,
        "Dashboard": settings.dashboard_url,
        "Runbook": settings.runbook_link,
    }

    def value(match: re.Match[str]) -> str:
        return quote(known.get(match[1], match[0]), safe="")

    return {name: re.sub(r"\{(\w+)\}", value, base) for name, base in bases.items() if base}


def _names(incident: IncidentView) -> dict[str, str]:
    """Return the job and node of the incident: of its subject, else of its first actions."""
    job = incident.subject.job or ""
    node = incident.subject.node or ""
    for line in incident.history:
        job = job or line.target.job or ""
        node = node or line.target.node or ""
    return {"job": job, "node": node}


def _job_ids(incident: IncidentView) -> str:
    """Return the jobs as `NAME@ID`, because other users' jobs may have the same names."""
    keys = incident.details.job_keys or ()
    more = f" and {len(keys) - JOBS_MAX} more" if len(keys) > JOBS_MAX else ""
    return _one_line(f"Jobs: {', '.join(keys[:JOBS_MAX])}{more}") if keys else ""


def _evidence(incident: IncidentView) -> str:
    pieces = [piece for piece in incident.evidence if piece.effect == "confirm"]
    lines = [f"  {piece.kind}: {piece.text}" for piece in pieces[:EVIDENCE_MAX]]
    if len(pieces) > EVIDENCE_MAX:
        lines.append(f"  .. and {len(pieces) - EVIDENCE_MAX} more")
    return "\n".join(["Evidence:", *map(_one_line, lines)]) if lines else ""


def _votes(incident: IncidentView) -> str:
    texts = [f"{witness} {verdict}" for witness, verdict in sorted(incident.votes.items())]
    return f"Votes: {', '.join(texts)}" if texts else ""


def _actions(incident: IncidentView) -> str:
    deliveries: dict[str, list[DeliveryView]] = {}
    for row in incident.actions:
        deliveries.setdefault(row.decision_id, []).append(row)
    newest = _newest_answers(incident)
    details = {line.decision_id: line.detail for line in incident.history if line.detail}
    lines = []
    for line in incident.history:
        if line.action == "snapshot" and line.detail and line.detail.step is not None:
            lines.append(f"  step {line.detail.step} is saved")  # not every job has state to save
        if line.action not in _ACTIONS or line.event not in ("action", "refused"):
            continue
        if line not in newest:
            continue
        target = line.target
        moves = ", ".join(
            f"slot {move.slot} from {move.from_} to {move.to or 'any node'}"
            for move in target.replace
        )
        text = _ACTIONS[line.action].format(
            job=target.job, node=target.node, moves=f" ({moves})" if moves else ""
        )
        if line.refused:
            lines.append(f"  {text}: not done ({line.refused})")
        else:
            detail = details.get(line.decision_id, ResultDetail())
            lines.append(f"  {text}: {_outcome(deliveries.get(line.decision_id, []), detail)}")
        if domain := (line.reason or "").partition(NO_DOMAIN_SPARE)[2]:
            lines[-1] += f"{NO_DOMAIN_SPARE}{domain}, so its scheduler may spread it over two"
    return "\n".join(["Actions:", *map(_one_line, lines)]) if lines else "Actions: none."


def _newest_answers(incident: IncidentView) -> list[HistoryLine]:
    """Return the last order or refusal of each action."""
    newest = {
        (line.action, line.target.job, line.target.node): line
        for line in incident.history
        if line.event in ("action", "refused")
    }
    return list(newest.values())


def _outcome(deliveries: list[DeliveryView], detail: ResultDetail) -> str:
    """Return how far an action has come; for a failed one, the error and how to retry."""
    if not deliveries:
        return "requested"
    if detail.result == "job_over":
        return "not done: its scheduler reports that the job has ended"
    for row in deliveries:
        if row.state == "dead":
            error = f": {row.error}" if row.error else ""
            if fails_as(detail.reason_code, OrderFailure.WAITS):
                return f"had to wait{error}"
            if fails_as(detail.reason_code, OrderFailure.FOLLOWED_UP | OrderFailure.HOPELESS):
                return f"not done{error}"
            return f"failed{error} (retry: `{outrider_command('outbox retry', row.id)}`)"
    if failing := next((row for row in deliveries if row.state == "failed" and row.error), None):
        return f"is tried again ({failing.target}: {failing.error})"
    return "done" if all(row.state == "done" for row in deliveries) else "in progress"


def _next_steps(incident: IncidentView, names: dict[str, str]) -> str:
    if incident.is_over:
        return ""
    template = _STEPS_BY_FAULT.get(incident.fault) or NEXT_STEPS.get(
        incident.repair, NEXT_STEPS["investigate"]
    )
    step = template.format(
        node=names["node"] or "the node",
        job=names["job"] or "the job",
        subject=subject_text(incident.subject),
    )
    if incident.out_of_service:
        step += f", then `{outrider_command('release', compress(incident.out_of_service))}`"
    for node in filter(incident.batch_jobs.get, incident.out_of_service):
        step = f"{batch_host_advice(node, incident.batch_jobs[node])}, {step}"
    newest = _newest_answers(incident)
    needs_approval = any(
        incident.state not in ENDED or line.target.node in incident.out_of_service
        for line in newest
        if line.refusal and line.refusal.kind is RefusalKind.ADVISE
    )
    is_advised = any(outage.advice for outage in incident.standstills.values())
    if is_advised and not (needs_approval or incident.out_of_service):
        return ""  # the page begins with its controller's advice
    if needs_approval:
        approve = f"`{outrider_command('approve', incident.incident)}`"
        return f"Next: approve the actions above with {approve}. After that, {step}."
    restarts = [line for line in newest if line.action == "restart"]
    if restarts and not any(line.refused for line in restarts) and not incident.out_of_service:
        return (
            f"Next: nothing now. If this happens again, {step}."
            if incident.repair != "none"
            else ""
        )
    return f"Next: {step}."


def _warnings(incident: IncidentView) -> str:
    """Return warnings about repeat offenders, crash loops and unanswered approvals."""
    repeats = {
        line.target.node: line.times_removed for line in incident.history if line.times_removed
    }
    lines = [
        f"{node} was taken out {times} times recently: find the cause before you release it."
        for node, times in repeats.items()
    ]
    if loop := incident.details.crash_loop:
        lines.append(
            f"{loop.job} failed {loop.failures} times without progress;"
            " Outrider no longer restarts it."
        )
    if incident.details.approval:
        lines.append(f"Approval: {incident.details.approval}.")
    return "\n".join(map(_one_line, lines))


def _one_line(text: str) -> str:
    """Return a line without breaks and control characters: users choose the names in it."""
    return "".join(char if char.isprintable() else " " for char in text)
