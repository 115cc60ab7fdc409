"""Format the page (the on-call notification) for an incident from its ledger record. No I/O.

It begins with the jobs that are down, if there are any. Then it states what happened, on what
evidence, what was done, and what to do next.
"""

import fnmatch
import re
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import quote

from alerts.redact import Redactor
from detectors.ledger.views import DeliveryView, IncidentView
from outrider.catalogue import FAULTS
from outrider.config.alerts import AlertsConfig
from outrider.incidents import NEEDS_APPROVAL
from outrider.outage_text import full_text, headline, idle_gpus, restart_advice
from outrider.shell_commands import COMMAND_IN_TEXT, outrider_command
from outrider.signals import Subject

#: Pieces of evidence in a page; the console and the export have all of them.
EVIDENCE_MAX: Final = 6
#: States in which an incident has ended.
ENDED: Final = ("resolved", "refuted")

#: What an operator does for each repair.
NEXT_STEPS: Final[dict[str, str]] = {
    "none": "nothing to do.",
    "reset_gpu": "reset the GPU (or reboot the node), run the node's health check, then"
    " `{release}`.",
    "reboot_node": "reboot {node}, run its health check, then `{release}`.",
    "replace_part": "replace the faulty part of {node}, run its health check, then `{release}`.",
    "check_link": "check cable, transceiver and port of {subject} and watch the error counters;"
    " then release quarantined nodes with `outrider release NODE`.",
    "fix_app": "ask the owner of {job} to look at the program's error.",
    "fix_data": "ask the owner of {job} to check the data loader and its data source.",
    "fix_storage": "check the mount and its file server.",
    "investigate": "find out why {subject} failed; the runbook lists the first commands.",
}

#: An action that was requested, in words.
_ACTIONS: Final = {
    "snapshot": "save the last step of {job} on its live ranks",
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
        labels: bounded values; they change only if operators must be notified again.
        links: name -> URL.
        over: the incident has ended, and its nodes are in service.
    """

    title: str
    severity: str
    body: str
    labels: dict[str, str]
    links: dict[str, str] = field(default_factory=dict)
    owner: str = ""
    over: bool = False

    def text(self) -> str:
        """Return the whole page as plain text."""
        links = (f"{name}: {url}" for name, url in self.links.items())
        return "\n".join([self.title, "", self.body, *links])


def incident_page(
    incident: IncidentView, settings: AlertsConfig, site: str, redactor: Redactor
) -> Page:
    """Return the page of one incident.

    Args:
        incident: with `history` and `actions`.
    """
    fault = incident.fault
    entry = FAULTS.get(fault)
    names = _names(incident)
    over = is_over(incident)
    subject = subject_text(incident.subject)
    summary = entry.summary if entry else "unknown fault"
    outages = [] if incident.state in ENDED else list(incident.standstills.values())
    # A phone shows the first words only.
    job = f"Job {names['job']}, " if names["job"] and not incident.subject.job else ""
    title = f"{'Over: ' if over else ''}{summary} {job}{subject} [{fault}, {incident.state}]"
    parts = [
        *(_one_line(full_text(outage)) for outage in outages),
        *map(_one_line, _refused_restarts(incident)),
        _one_line(_still_out_of_service(incident)),
        _one_line(f"What happened: {incident.explanation or 'no explanation recorded'}"),
        _one_line(f"Culprit: {incident.culprit} ({subject}). Response: {incident.response}."),
        _evidence(incident),
        _votes(incident),
        _actions(incident),
        _one_line(_next_steps(incident, names)),
        _warnings(incident),
        "" if settings.runbook_link else f"Runbook: `{outrider_command('explain', fault)}`",
    ]
    known = {"site": site, "incident": incident.incident, "fault": fault, **names}
    return Page(
        title=redactor.text(_one_line(" ".join([*map(headline, outages), title]))),
        severity=_severity(incident),
        over=over,
        body=_redacted("\n".join(part for part in parts if part), redactor),
        labels=alert_labels(incident, site, settings),
        links=page_links(settings, known),
        owner=job_owner(names["job"], settings),
    )


def is_over(incident: IncidentView) -> bool:
    """Return whether an incident needs no one any more: a broken node does until its release."""
    return incident.state in ENDED and not incident.out_of_service


def _still_out_of_service(incident: IncidentView) -> str:
    if incident.state not in ENDED or not incident.out_of_service:
        return ""
    return f"No job waits for this, but still out of service: {', '.join(incident.out_of_service)}."


def _redacted(text: str, redactor: Redactor) -> str:
    """Return text without secrets. A command with one is left out: it might lose a quote."""

    def whole_or_none(command: re.Match[str]) -> str:
        return command[0] if redactor.text(command[0]) == command[0] else "[redacted command]"

    return redactor.text(COMMAND_IN_TEXT.sub(whole_or_none, text))


def alert_labels(incident: IncidentView, site: str, settings: AlertsConfig) -> dict[str, str]:
    """Return the labels that identify the alert.

    `incident` is a label here but of no metric, because Alertmanager drops it with the alert.
    """
    fault = incident.fault
    entry = FAULTS.get(fault)
    subject = incident.subject.names()
    labels = {
        "alertname": alert_name(fault),
        "cluster": site,
        "incident": incident.incident,
        "fault": fault,
        "severity": _severity(incident),
        "culprit": entry.culprit if entry else "none",
        "level": alert_level(fault),
        "source": "outrider",
    }
    for key in ("node", "gpu", "nic", "port", "switch", "mount", "job", "witness"):
        if key in subject:
            labels[key] = str(subject[key])
    if fault == "monitor.blind" and incident.subject.server is not None:
        labels["server"] = incident.subject.server
    if incident.stood:
        # Alertmanager notifies of other labels, not of another text; and nothing inhibits these.
        labels["standing"] = incident.stood
    jobs = incident.details.jobs or ()
    if "job" not in labels and len(jobs) == 1:
        labels["job"] = str(next(iter(jobs)))
    if owner := job_owner(labels.get("job", ""), settings):
        labels["owner"] = owner
    return labels


def _severity(incident: IncidentView) -> str:
    """Return the severity of the fault; that of a job that is down is critical."""
    entry = FAULTS.get(incident.fault)
    return "critical" if incident.stood else entry.severity if entry else "warning"


def _refused_restarts(incident: IncidentView) -> list[str]:
    """Return a line for each job that is not restarted, before its steps show that it is down."""
    if incident.state in ENDED:
        return []
    newest = {line.target.job: line for line in incident.history if line.action == "restart"}
    known = {line.reason for line in incident.history if line.event == "standstill_over"}
    return [
        f"Job {job} is not restarted ({line.refused}). Unless it still makes steps,"
        f" {idle_gpus(line.gpus)} since {line.wall[:19].replace('T', ' ')} UTC."
        f" To bring it back: {restart_advice(job, incident.incident, line.refused)}."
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


def job_owner(job: str, settings: AlertsConfig) -> str:
    """Return the owner of a job by the first matching pattern; empty if none matches."""
    for pattern, owner in settings.owners.items():
        if job and fnmatch.fnmatchcase(job, pattern):
            return owner
    return ""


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
    lines = []
    for line in incident.history:
        if line.action not in _ACTIONS or line.event not in ("action", "refused"):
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
            outcome = _outcome(deliveries.get(line.decision_id, []))
            lines.append(f"  {text}: {outcome}")
    return "\n".join(["Actions:", *map(_one_line, lines)]) if lines else "Actions: none yet."


def _outcome(deliveries: list[DeliveryView]) -> str:
    """Return how far an action has come; for a failed one, the error and how to retry."""
    if not deliveries:
        return "requested"
    for row in deliveries:
        if row.state == "dead":
            error = f": {row.error}" if row.error else ""
            return f"failed{error} (retry: `{outrider_command('outbox retry', row.id)}`)"
    return "done" if all(row.state == "done" for row in deliveries) else "in progress"


def _next_steps(incident: IncidentView, names: dict[str, str]) -> str:
    step = NEXT_STEPS.get(incident.repair, NEXT_STEPS["investigate"]).format(
        node=names["node"] or "the node",
        release=outrider_command("release", names["node"] or "NODE"),
        job=names["job"] or "the job",
        subject=subject_text(incident.subject),
    )
    needs_approval = incident.state != "resolved" and any(
        (line.refused or "").startswith(NEEDS_APPROVAL) for line in incident.history
    )
    if needs_approval:
        approve = f"`{outrider_command('approve', incident.incident)}`"
        return f"Next: approve the actions above with {approve}. After that, {step}"
    return f"Next: {step}"


def _warnings(incident: IncidentView) -> str:
    """Return warnings about repeat offenders, crash loops and unanswered approvals."""
    lines = []
    for line in incident.history:
        repeated = re.search(r"(taken out \d+ times) (?:recently|of late)$", line.reason or "")
        if repeated and line.action in ("quarantine", "drain"):
            lines.append(
                f"{line.target.node} was {repeated[1]} recently: "
                "find the cause before you release it."
            )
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
