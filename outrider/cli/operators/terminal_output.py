"""Show the witnesses' answers as text for a terminal."""

from collections.abc import Sequence

from msgspec import UNSET
from msgspec.structs import replace
from rich.box import SIMPLE
from rich.table import Table
from rich.text import Text

from detectors.ledger.sweeps import split_sweeps
from detectors.ledger.views import (
    ApprovalView,
    AuditView,
    DeliveryView,
    HistoryLine,
    IncidentView,
    JobStatus,
    NodeStatus,
    SavingCosts,
    StatusView,
    TrainingTotals,
)
from outrider.base.command_line.escapes import plain
from outrider.base.command_line.terminal import Terminal
from outrider.base.hostlist import compress
from outrider.base.plurals import counted
from outrider.base.rank_environment import attempt_text
from outrider.base.shell_commands import outrider_command
from outrider.catalogue.faults import response_name
from outrider.incidents import ResultDetail
from outrider.incidents.maintenance import split_key
from outrider.incidents.outage_text import condition_text, full_text, record_text
from outrider.model.coverage import Coverage
from outrider.model.node_conditions import (
    REPAIRS,
    Removal,
    node_advice,
    state_word,
)
from outrider.model.site_health import SiteHealth

#: Style of each state of an incident.
STATE_STYLES = {
    "suspected": "yellow",
    "confirmed": "bold red",
    "acting": "bold red",
    "recovering": "cyan",
    "resolved": "green",
    "refuted": "dim",
}
_HEALTH_COLOURS = {"healthy": "green", "degraded": "yellow", "failing": "red"}
#: Clearer words for events of an incident's history.
EVENTS = {
    "told": "notification queued",
    "alerts": "open alerts",
    "action_result": "finished:",
    "action": "ordered:",
    "ack": "acknowledged",
    "approve": "approved",
    "false_alarm": "reported as a false alarm",
    "standstill": "a job is down",
    "standstill_over": "no longer down",
    "outage": "outage recorded",
    "not_broken": "not broken by this any more",
    "first_step": "first step finished",
}
_REMOVED = {"drain": "drained", "quarantine": "quarantined"}


def print_status(status: StatusView) -> None:
    """Print witnesses, jobs, open incidents and warnings on one screen."""
    console = Terminal()
    mode = Text(status.mode, style="bold green" if status.mode == "act" else "bold yellow")
    paused = "- PAUSED" if status.paused else ""
    console.print("site", Text(status.site, style="bold"), "in mode", mode, paused)
    for finding in health_texts(status.health):
        _print_whole(finding)
    if (pause := status.pause) is not None:
        since = f" since {_short_time(pause.wall)} UTC" if pause.wall else ""
        why = f": {pause.reason}" if pause.reason else ""
        console.print(Text(plain(f"paused by {pause.who or 'an operator'}{since}{why}")))
    if status.jobs:
        console.print(_training_text(list(status.jobs.values())))
    witnesses = Table("witness", "up", "leader", box=None)
    for name, seen in status.witnesses.items():
        up = {True: "yes", False: "no", None: "unknown"}[seen.up]
        leader = "leader" if name == status.leader else ""
        witnesses.add_row(name, Text(up, style="red" if up == "no" else ""), leader)
    console.print(witnesses)
    deliverer = "up" if status.deliverer else "down"
    waiting = (name for job in status.jobs.values() if not job.ended for name in job.spares)
    own = sorted(set(waiting).difference(status.spares, status.out_of_service, status.node_states))
    spares = ", ".join([*status.spares, *(f"{name} (in a job)" for name in own)]) or "none"
    console.print(
        Text(f"{counted(status.nodes, 'node')}, free spares {spares}, deliverer {deliverer}")
    )
    jobs, others, sweeps = split_sweeps(status.jobs, status.other_jobs)
    for sweep in sweeps:
        owner = f" ({sweep.owner})" if sweep.owner else ""
        _print_whole(Text(plain(f"sweep {sweep.name}{owner}: {sweep.text}")))
        if (down := sweep.first_down) and down.standstill:
            _print_whole(Text(f"    {plain(full_text(down.standstill))}", style="bold red"))
    for job, line in jobs.items():
        shown = f"{line.owner.namespace}/{line.name}" if line.owner.namespace else job
        ranks = counted(line.ranks, "rank")
        if line.shrunk_from:
            ranks += f" (shrunk from {line.shrunk_from})"
        text = f"job {shown}: attempt {attempt_text(line.attempt)}, {ranks}, {_job_state(line)}"
        if line.goodput is not None:
            text += f", goodput {100 * line.goodput:.1f} %"
        whose = (
            f"id {line.id}" if line.id else "",
            line.owner.job_name if line.owner.job_name != line.name else "",
            "" if line.owner.namespace else line.owner.user,
            line.mode and f"mode {line.mode}",
        )
        if any(whose):
            text += f" ({', '.join(filter(None, whose))})"
        _print_whole(Text(plain(text)))
        if line.protection is not UNSET:
            _print_whole(Text(f"    {plain(line.protection)}"))
        if line.saving is not UNSET:
            _print_whole(Text(f"    {_saving_text(line.saving)}"))
        if line.standstill is not UNSET:
            _print_whole(Text(f"    {plain(full_text(line.standstill))}", style="bold red"))
        elif line.condition is not UNSET:
            _print_whole(Text(f"    {plain(condition_text(line.condition))}"))
    for other in others:
        whose_id = f"id {other.id}, {other.namespace or other.user}"
        has_left = other.lifecycle not in ("running", "unknown")
        state = f"{other.lifecycle}, ran on" if has_left else f"{other.lifecycle} on"
        text = f"{state} {compress(other.nodes)}, no ranks found"
        text = f"job {other.name}: {text if other.nodes else other.lifecycle} ({whose_id})"
        _print_whole(Text(plain(text)))
    if status.maintenance:
        console.print(Text(plain(f"maintenance: {windows_text(status.maintenance)}")))
    for start in sorted(set(status.planned_maintenance.values())):
        keys = [key for key, wall in status.planned_maintenance.items() if wall == start]
        console.print(
            Text(plain(f"maintenance from {_short_time(start)} UTC: {windows_text(keys)}"))
        )
    for node_line in node_texts(status):
        _print_whole(node_line)
    if status.open:
        print_incidents(status.open)
    else:
        console.print("no open incident")
    print_coverage(status.coverage)
    for warning in status.warnings:
        _print_whole(Text(f"warning: {plain(warning)}", style="yellow"))


def health_texts(health: SiteHealth | None) -> list[Text]:
    """Return the verdict, and a line for each finding; nothing without a verdict."""
    if health is None:
        return []
    return [
        Text(f"health: {health.state}", style=f"bold {_HEALTH_COLOURS[health.state]}"),
        *(
            Text(plain(f"    {found.text}; {found.fix}"), style=_HEALTH_COLOURS[found.state])
            for found in health.problems
        ),
    ]


def windows_text(keys: Sequence[str]) -> str:
    """Return maintenance windows as host lists."""
    names: dict[str, list[str]] = {}
    for name, fault in map(split_key, keys):
        names.setdefault(fault, []).append(name)
    return ", ".join(
        compress(names[fault]) + (fault and f" ({fault} only)") for fault in sorted(names)
    )


def print_coverage(coverage: Coverage | None) -> None:
    """Print what is watched, and the gaps."""
    for line in coverage_texts(coverage):
        _print_whole(line)


def coverage_texts(coverage: Coverage | None) -> list[Text]:
    """Return one line on what is watched, and one for each gap; None: it is unknown."""
    if coverage is None:
        return [Text("coverage: unknown", style="dim")]
    headline = plain(f"coverage: {coverage.headline()}")
    return [
        Text(headline, style="green" if coverage.is_complete else "bold red"),
        *(
            Text(f"    {plain(text)}", style="red" if is_blind else "dim")
            for is_blind, text in coverage.gap_lines()
        ),
    ]


def _print_whole(line: Text) -> None:
    """Print a line that may hold a command. Broken in two, its second part would run by itself."""
    Terminal().print(line, soft_wrap=True)


def _training_text(jobs: Sequence[JobStatus]) -> Text:
    unreported = sum(job.lifecycle == "running" for job in jobs)
    training = TrainingTotals.of(job for job in jobs if job.lifecycle != "running")
    text = "training: " + (
        f"{counted(training.jobs_running, 'job')} on {counted(training.gpus_running, 'GPU')}"
        if training.jobs_running
        else "no job"
    )
    if unreported:
        text += f"; {counted(unreported, 'job')} running without reported steps"
    if training.jobs_idle:
        text += (
            f"; {counted(training.gpus_idle, 'GPU')} idle in {counted(training.jobs_idle, 'job')}"
        )
    if training.jobs_unknown:
        text += f"; {counted(training.jobs_unknown, 'job')} not heard"
    return Text(text, style="bold red" if training.jobs_idle else "bold")


def node_texts(status: StatusView) -> list[Text]:
    """Return the nodes that are not simply in service, a line for each state and cause."""
    alike: dict[NodeStatus, list[str]] = {}
    for node, row in status.node_states.items():
        if row.incident or node not in status.maintenance:
            alike.setdefault(replace(row, advice=""), []).append(node)
    lines = []
    for row, nodes in alike.items():
        removal = f"{row.action or 'drain or quarantine'} {row.removal}"
        if row.removal is Removal.DONE:
            removal = _REMOVED.get(row.action, "drained or quarantined")
        state = state_word(row) + (f", {removal}" if row.is_removed else "")
        why = f"{row.reason or 'incident'} {row.incident[:8]}".strip()
        text = f"{state}: {compress(nodes)} ({why})"
        if advice := node_advice(nodes[0], row):
            text += f": {advice}{' and so on' if nodes[1:] else ''}"
        lines.append(Text(plain(text), style="yellow"))
    return lines


def _saving_text(costs: SavingCosts) -> str:
    """Return what saving costs a job, and what a fault would."""
    share = "unknown" if costs.overhead is None else f"{100 * costs.overhead:.1f} %"
    text = f"overhead of saving {share}"
    if costs.rank_risk_steps is not None and costs.node_risk_steps is not None:
        text += (
            f"; a killed rank would cost {counted(costs.rank_risk_steps, 'step')}, "
            f"a lost node {counted(costs.node_risk_steps, 'step')}"
        )
    return text


def _job_state(line: JobStatus) -> str:
    """Return a job's state; if unknown, since when."""
    if line.lifecycle == "running":
        return "running, steps not reported"
    if (state := line.lifecycle or line.state) != "unknown":
        return "down" if state == "standing" else state
    if line.heard_s is None:
        return "unknown (no rank was heard)"
    return f"unknown (no rank was heard for {line.heard_s / 60:.0f} min)"


def print_incidents(incidents: Sequence[IncidentView]) -> None:
    """Print incidents, a few lines each."""
    if not incidents:
        Terminal().print("no incident")
        return
    for incident in incidents:
        Terminal().print(incident_text(incident))


def incident_text(incident: IncidentView) -> Text:
    """Return an incident in a few lines that fit 80 columns.

    Id, time in UTC, state, fault and response; subject; explanation; what waits for approval.
    """
    name = incident.incident[:8]
    text = Text(f"{plain(name)}  {plain(_short_time(incident.opened))} UTC  ")
    text.append(f"{plain(incident.state):10}", style=STATE_STYLES.get(incident.state, ""))
    text.append(
        f"  {plain(incident.fault)} -> {response_name(plain(incident.response))}", style="bold"
    )
    subject = "  ".join(f"{key} {value}" for key, value in incident.subject.names().items())
    for line in (subject, incident.explanation):
        if line:
            text.append(f"\n    {plain(line)}")
    if incident.others:
        counts = ", ".join(f"{count:,} {state}" for state, count in incident.others.items())
        text.append(f"\n    more of its sweep: {plain(counts)}; `--json` lists each")
    if incident.approval is not None:
        text.append(f"\n    {plain(_approval(name, incident.approval))}", style="bold yellow")
    if incident.acknowledged:
        text.append(f"\n    acknowledged by {plain(incident.acknowledged)}", style="green")
    return text


def _approval(name: str, approval: ApprovalView) -> str:
    """Return what waits for approval, until when, what happens then, and how to approve."""
    then = "it is done" if approval.default == "act" else "nothing is done"
    if approval.until:
        until = f"until {_short_time(approval.until)} UTC, then {then}"
    else:
        until = "without a time limit"
    actions = ", ".join(approval.actions)
    return f"waits for approval of {actions}, {until}: {outrider_command('approve', name)}"


def _short_time(wall: object) -> str:
    """Return `05-17 09:08:07` of an ISO time."""
    return str(wall)[5:19].replace("T", " ")


def print_incident(incident: IncidentView) -> None:
    """Print one incident with its history, timings, evidence, votes and deliveries."""
    console = Terminal()
    print_incidents([incident])
    start = incident.history[0].t if incident.history else 0.0
    # Ranks report one by one that they are restored; the last one counts.
    superseded = [line for line in incident.history if line.event == "restored"][:-1]
    for line in incident.history:
        if not any(line is old for old in superseded):
            _print_whole(Text(f"  {line.t - start:8.2f} s  {plain(_event_text(line))}"))
    if parts := incident.detection:
        terms = (f"{part} {seconds:.2f}" for part, seconds in parts.items() if part != "total")
        console.print(Text(f"  detected in {parts['total']:.2f} s = {' + '.join(terms)}"))
    for outage in incident.outages:
        _print_whole(Text(f"  {plain(record_text(outage))}"))
    if incident.repair not in ("", "none") and incident.state != "refuted":
        console.print(Text(f"  repair: {REPAIRS.get(incident.repair, incident.repair)}"))
    for evidence in incident.evidence:
        text = f"  evidence ({evidence.layer}, {evidence.effect}): {evidence.text}"
        console.print(Text(plain(text)))
    votes = ", ".join(f"{name} {vote}" for name, vote in incident.votes.items())
    console.print(Text(f"  votes: {votes or 'none'}"))
    for row in incident.actions:
        _print_whole(Text(f"  {plain(_delivery_text(row))}"))


def _delivery_text(row: DeliveryView) -> str:
    """Return what became of a message. One that a target takes has that target's name."""
    if not row.target and row.state == "done":
        if row.type == "job.restart.requested":
            return f"{row.type} to the launcher: done"
        return f"{row.type}: not sent, no target handles it"
    to = f" to {row.target}" if row.target else ""
    error = f", {row.error}" if row.error else ""
    return f"{row.type}{to}: {row.state}, {counted(row.attempts, 'attempt')}{error}"


def _event_text(line: HistoryLine) -> str:
    """Return a line of an incident's history as text."""
    detail = _detail_text(line.detail) if line.detail else ""
    if line.outcome == "done" and detail.startswith("no target handles"):
        return f"no one was notified: {detail}"
    words = (line.event, response_name(line.action or ""), line.outcome, line.refused)
    what = " ".join(EVENTS.get(word, word) for word in words if word)
    why = line.explanation or line.reason or detail
    return f"{what}: {why}" if why else what


def _detail_text(detail: ResultDetail) -> str:
    """Return the outcome of an action in words; `--json` has all fields."""
    parts = (
        "dry run" if detail.dry_run else "",
        detail.error or detail.reason_code,
        f"HTTP {detail.status}" if detail.status else "",
        detail.said or detail.note or detail.result,
        f"on {compress({node for node in detail.nodes if node})}" if detail.nodes else "",
        "" if detail.step is None else f"step {detail.step}",
        detail.manifest or detail.path,
        *(f"{url}: {answer}" for url, answer in (detail.members or {}).items()),
    )
    return ", ".join(part for part in parts if part)


def print_audit(entries: Sequence[AuditView]) -> None:
    """Print audit entries as a table."""
    if not entries:
        Terminal().print("no entry: nothing was done, refused or delivered")
        return
    table = Table("when (UTC)", "who", "what", "incident", "about", "why", box=SIMPLE)
    for column in table.columns[:4]:
        column.no_wrap = True
    for entry in entries:
        about = response_name(entry.action or "") or entry.type or entry.target
        about = "" if about == entry.incident else about
        incident = (entry.incident or "")[:8]
        cells = (_short_time(entry.wall), entry.who, entry.what, incident, about, entry.why)
        table.add_row(*(Text(plain(cell)) for cell in cells))
    Terminal().print(table)
