"""The result of one fault: its metrics, whether they are as expected, and the drill's report.

The metrics come from records, events and incidents. The report is `report.html` with timeline and
loss curves, `report.json`, and SVG files.
"""

import html
import io
import json
import platform
from dataclasses import dataclass, field
from importlib.resources import files
from pathlib import Path
from typing import Any, Final

import msgspec

from alerts.schedulers.launcher import RESTART
from detectors.ledger.protocol import StoredIncident
from detectors.ledger.views import HistoryLine, IncidentView
from drills.drill.single_faults import Expectation
from drills.faults import SHORT_NAMES
from drills.harness.training.records import RunRecords
from drills.harness.training.scheduler import SchedulerEvent
from outrider.base.system.atomic_files import replace_file
from outrider.catalogue import RESPONSES
from outrider.incidents import Replace

#: Columns of the table: key -> heading.
MEASUREMENTS: Final[dict[str, str]] = {
    "detect_s": "detect",
    "confirm_s": "confirm",
    "snapshot_s": "snapshot",
    "replace_s": "spare in",
    "load_s": "load",
    "first_step_s": "first step",
    "lost_steps": "steps lost",
    "steps_compared": "compared",
    "loss_equal": "losses equal",
    "digest_equal": "digests equal",
}
#: Expected times may be exceeded by this factor on a slow or busy machine, unless `--strict` is
#: given.
LENIENCY = 3.0
#: Fewest steps after a restart for a meaningful comparison of losses.
COMPARED_MIN = 20
#: Largest median step without a restart, relative to that of the run without faults.
STEP_RATIO_MAX = 1.2

#: Descriptions of events in an incident's history; others are described by their name.
_INCIDENT_EVENTS = {
    "action": "orders",
    "action_result": "",
    # The name of the event in the history, when operators were notified.
    "told": "notification queued",
    "restored": "a rank loaded its state",
    "first_step": "a rank finished its first step",
}


class CommittedSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """What the report shows of a snapshot's MANIFEST. `t`: monotonic seconds of the commit."""

    step: int
    cause: str | None = None
    t: float = 0.0


class DrillAction(msgspec.Struct, frozen=True, kw_only=True):
    """An order that scheduler or launchers received. `t`: seconds after the fault."""

    type: str
    t: float
    status: str
    incident: str | None
    fault: str | None
    job: str | None
    node: str | None
    replace: tuple[Replace, ...]
    fence: int


@dataclass(kw_only=True)
class DrillResult:
    """The result of one fault; times are seconds after it, None where they do not apply."""

    fault: str
    description: str
    ok: bool = False
    incident: StoredIncident | None = None
    detect_s: float | None = None
    confirm_s: float | None = None
    snapshot_s: float | None = None
    replace_s: float | None = None
    load_s: float | None = None
    first_step_s: float | None = None
    lost_steps: int | None = None
    steps_compared: int = 0
    loss_equal: bool | None = None
    digest_equal: bool | None = None
    actions: list[DrillAction] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    # for the report only
    timeline: list[tuple[float, str]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    losses: dict[int, float] = field(default_factory=dict)
    baseline_losses: dict[int, float] = field(default_factory=dict)
    resumed_step: int | None = None

    @property
    def kind(self) -> str:
        """The fault's name in `drills.faults`; `fault` is its short one."""
        return SHORT_NAMES.get(self.fault, self.fault)

    def merge(self, other: DrillResult) -> None:
        """Add another run of the same fault; both must have passed."""
        self.description = f"{self.description} Second run: {other.description}"
        self.ok = self.ok and other.ok
        self.failures += [f"second run: {failure}" for failure in other.failures]
        self.notes += [f"second run: {note}" for note in other.notes]
        self.actions += other.actions
        self.steps_compared = min(self.steps_compared, other.steps_compared)
        self.loss_equal = bool(self.loss_equal and other.loss_equal)
        self.digest_equal = bool(self.digest_equal and other.digest_equal)
        self.incident = self.incident or other.incident

    def to_json(self) -> dict[str, object]:
        """Return the object that `--json` prints."""
        keys = [
            "fault",
            "kind",
            "ok",
            "incident",
            *list(MEASUREMENTS)[:6],
            "lost_steps",
            "steps_compared",
            "loss_equal",
            "digest_equal",
            "actions",
            "failures",
        ]
        shown = {key: getattr(self, key) for key in keys}
        if self.incident is not None:
            record = msgspec.json.decode(self.incident.json)
            hidden = ("history", "audit", "actions")
            shown["incident"] = {key: record[key] for key in record if key not in hidden}
        return shown | {"actions": [msgspec.to_builtins(action) for action in self.actions]}

    def cell(self, key: str) -> str:
        """Return one measurement as text."""
        match getattr(self, key):
            case None:
                return "-"
            case bool() as answer:
                return "yes" if answer else "NO"
            case float() as seconds:
                return f"{seconds:.2f} s"
            case other:
                return str(other)


class Observations:
    """What was observed from outside during one run.

    Args:
        fault_t: monotonic seconds of the fault.
        events: the scheduler's log.
        incidents: as the witnesses show them, each with its `history`.
        commits: every committed snapshot.
        notes: sentences for the report.
    """

    def __init__(
        self,
        fault_t: float,
        events: list[SchedulerEvent],
        incidents: list[StoredIncident],
        commits: list[CommittedSnapshot],
        notes: list[str],
    ) -> None:
        self.fault_t = fault_t
        self.events = events
        self.incidents = incidents
        self.commits = commits
        self.notes = notes

    def first(self, what: str, **data: str | int) -> SchedulerEvent | None:
        """Return the first event of a kind after the fault whose fields have these values."""
        for event in self.events:
            if (
                event.t >= self.fault_t
                and event.what == what
                and all(getattr(event, key) == value for key, value in data.items())
            ):
                return event
        return None

    def since(self, moment: float | None) -> float | None:
        """Return seconds after the fault."""
        return None if moment is None else round(moment - self.fault_t, 3)


def measure(
    result: DrillResult,
    expected: Expectation,
    run: RunRecords,
    baseline: RunRecords,
    observed: Observations,
    strict: bool,
) -> DrillResult:
    """Fill in a result's measurements and list everything that is not as expected."""
    _add_incident(result, expected, observed)
    _add_recovery(result, expected, run, observed)
    _add_comparison(result, run, baseline)
    _check(result, expected, run, baseline, observed, 1.0 if strict else LENIENCY)
    result.ok = not result.failures
    return result


def _add_incident(result: DrillResult, expected: Expectation, observed: Observations) -> None:
    """Add the expected incident, or else the most severe confirmed one."""
    views = [incident.view() for incident in observed.incidents]
    confirmed = [incident for incident in views if _time_of(incident, "confirmed") is not None]
    named = [incident for incident in confirmed if incident.fault == expected.incident]
    strongest = sorted(confirmed, key=lambda incident: -_severity(incident))
    chosen = next(iter(named or strongest), None)
    for view in views:
        for line in view.history:
            result.timeline.append((line.t - observed.fault_t, _describe_entry(view, line)))
    if chosen is None:
        return
    result.incident = observed.incidents[views.index(chosen)]
    related = [incident for incident in views if incident.subject == chosen.subject]
    suspected = [
        t
        for incident in related or [chosen]
        for t in (_time_of(incident, "suspected"), _time_of(incident, "confirmed"))
        if t is not None
    ]
    result.detect_s = observed.since(min(t for t in suspected if t >= observed.fault_t))
    result.confirm_s = observed.since(_time_of(chosen, "confirmed"))


def _severity(incident: IncidentView) -> int:
    names: tuple[str, ...] = RESPONSES
    return names.index(incident.response) if incident.response in names else 0


def _describe_entry(incident: IncidentView, line: HistoryLine) -> str:
    """Return one entry of an incident's history as text."""
    event = _INCIDENT_EVENTS.get(line.event, line.event.replace("_", " "))
    parts = [part for part in (incident.fault, event, line.action, line.outcome) if part]
    reason = line.explanation or line.refused
    if not reason and line.detail is not None and line.outcome != "done":
        reason = line.detail.error or line.detail.said or line.detail.note
    return " ".join(parts) + (f": {reason}" if reason else "")


def _time_of(incident: IncidentView, event: str) -> float | None:
    return next((line.t for line in incident.history if line.event == event), None)


def _add_recovery(
    result: DrillResult, expected: Expectation, run: RunRecords, observed: Observations
) -> None:
    for event in observed.events:
        if (webhook := event.webhook) is not None:
            result.actions.append(
                DrillAction(
                    type=event.type or "",
                    t=round(event.t - observed.fault_t, 3),
                    status=event.status or "",
                    incident=webhook.incident,
                    fault=webhook.fault,
                    job=webhook.job,
                    node=webhook.node,
                    replace=webhook.replace,
                    fence=webhook.fence,
                )
            )
        result.timeline.append((event.t - observed.fault_t, describe_event(event)))
    if not any(action.type == RESTART for action in result.actions):
        result.actions += _launcher_restarts(observed)
        result.actions.sort(key=lambda action: action.t)
    emergency = [
        commit for commit in observed.commits if (commit.cause or "").startswith("emergency")
    ]
    for committed in observed.commits:
        text = f"snapshot of step {committed.step} committed ({committed.cause})"
        result.timeline.append((committed.t - observed.fault_t, text))
    if expected.restarts:
        result.snapshot_s = observed.since(emergency[0].t) if emergency else None
        result.load_s = observed.since(run.restored_t)
        result.first_step_s = observed.since(run.first_step_t)
        result.resumed_step = run.restored_step
        result.lost_steps = run.repeated_steps
    if expected.replaced:
        replaced = observed.first("replaced")
        started = (
            observed.first("rank_started", rank=replaced.slot, attempt=run.attempts)
            if replaced and replaced.slot is not None
            else None
        )
        result.replace_s = observed.since(started.t if started else None)
    result.notes += observed.notes


def _launcher_restarts(observed: Observations) -> list[DrillAction]:
    """Return the restarts that launchers carried out; no scheduler is notified of them."""
    found = []
    for incident in (stored.view() for stored in observed.incidents):
        lines = [line for line in incident.history if line.action == "restart"]
        orders = {line.decision_id: line for line in lines if line.event == "action"}
        found += [
            DrillAction(
                type=RESTART,
                t=round(line.t - observed.fault_t, 3),
                status=line.outcome,
                incident=incident.incident,
                fault=incident.fault,
                job=order.target.job,
                node=None,
                replace=order.target.replace,
                fence=order.fence,
            )
            for line in lines
            if line.outcome and (order := orders.get(line.decision_id)) is not None
        ]
    return found


def describe_event(event: SchedulerEvent) -> str:
    """Return one event of the scheduler as text."""
    source = event.webhook or event
    keys = ("node", "rank", "attempt", "slot", "to", "reason")
    values = [f"{key}={value}" for key in keys if (value := getattr(source, key, None)) is not None]
    return " ".join(
        [
            "launcher:" if event.what in ("rank_started", "replaced") else "scheduler:",
            event.what.replace("_", " "),
            *([event.type] if event.type else []),
            *values,
        ]
    )


def _add_comparison(result: DrillResult, run: RunRecords, baseline: RunRecords) -> None:
    result.losses = run.mean_losses()
    result.baseline_losses = baseline.mean_losses()
    after = run.steps_after_restart()
    result.steps_compared = len(after)
    result.loss_equal = bool(after) and all(
        run.step_facts(step) == baseline.step_facts(step) for step in after
    )
    result.digest_equal = bool(run.digests) and run.digests == baseline.digests
    if result.loss_equal is False:
        result.failures += run.differences(baseline)[:5]


def _check(
    result: DrillResult,
    expected: Expectation,
    run: RunRecords,
    baseline: RunRecords,
    observed: Observations,
    leniency: float,
) -> None:
    fail = result.failures.append
    restarts = run.attempts - 1
    if restarts != expected.restarts:
        fail(f"the job was restarted {restarts} times, not {expected.restarts}")
    if expected.incident is None:
        for view in (stored.view() for stored in observed.incidents):
            if _time_of(view, "confirmed") is not None and _severity(view) > RESPONSES.index(
                "watch"
            ):
                fail(
                    f"{view.fault} was confirmed at {view.response}, "
                    "nothing above watch was to come"
                )
        orders = [action.type for action in result.actions if action.type != "incident.resolved"]
        if orders:
            fail(f"actions were taken: {', '.join(orders)}")
    elif result.incident is None or result.incident.view().fault != expected.incident:
        fail(f"{expected.incident} was not confirmed")
    elif expected.confirm_s is not None and result.confirm_s is not None:
        low, high = expected.confirm_s
        if not low - 0.05 <= result.confirm_s <= high * leniency:
            fail(f"confirmed after {result.confirm_s:.2f} s, expected {low:g} to {high:g} s")
    if expected.detect_s is not None and (
        result.detect_s is None or result.detect_s > expected.detect_s * leniency
    ):
        fail(f"suspected after {result.detect_s} s, expected {expected.detect_s:g} s")
    if expected.first_step_s is not None and (
        result.first_step_s is None or result.first_step_s > expected.first_step_s * leniency
    ):
        fail(f"trained again after {result.first_step_s} s, expected {expected.first_step_s:g} s")
    _check_recovery(result, expected, run, observed, fail)
    if not expected.restarts:
        ratio = run.median_step_s() / baseline.median_step_s()
        result.notes.append(
            f"median step {run.median_step_s() * 1e3:.1f} ms, {ratio:.3f} of that of the run "
            "without faults"
        )
        if ratio > STEP_RATIO_MAX * leniency:
            fail(
                f"median step is {ratio:.2f} of that of the run without faults, expected at most "
                f"{STEP_RATIO_MAX:g}"
            )
    if result.steps_compared < COMPARED_MIN:
        fail(f"only {result.steps_compared} steps could be compared, {COMPARED_MIN} are needed")
    if not result.loss_equal:
        fail("losses or samples differ from that of the run without faults")
    if not result.digest_equal:
        fail("parameter digests differ from that of the run without faults")


def _check_recovery(
    result: DrillResult,
    expected: Expectation,
    run: RunRecords,
    observed: Observations,
    fail: Any,
) -> None:
    if expected.restarts:
        if result.snapshot_s is None:
            fail("no emergency snapshot was committed")
        if result.lost_steps is None or result.lost_steps > 1:
            fail(f"{result.lost_steps} finished steps had to be run again, expected at most 1")
        if result.first_step_s is None:
            fail("no step followed the restart")
    if expected.replaced:
        quarantined = observed.first("webhook", type="node.quarantine.requested")
        replaced = observed.first("replaced")
        if quarantined is None:
            fail("the node was not quarantined")
        if replaced is None:
            fail("no spare took the slot")
    if expected.agent_restarts and observed.first("agent_started") is None:
        fail("the agent was not started again")


def write_report(folder: Path, results: list[DrillResult], about: dict[str, str | float]) -> Path:
    """Write the report into `folder` and return the path of the HTML document.

    Beside `report.html` and `report.json` there is a `loss-NN-FAULT.svg` for each pair of curves.
    Each file is written under a temporary name and renamed.
    """
    machine = about | {"machine": platform.platform(), "python": platform.python_version()}
    objects = [
        result.to_json() | {"timeline": result.timeline, "notes": result.notes}
        for result in results
    ]
    _write(folder / "report.json", json.dumps({"about": machine, "faults": objects}, indent=1))
    charts = [
        _curves(result) if result.losses and result.baseline_losses else "" for result in results
    ]
    for number, (result, chart) in enumerate(zip(results, charts, strict=True), 1):
        if chart:
            _write(folder / f"loss-{number:02}-{result.fault}.svg", chart)
    report_path = folder / "report.html"
    _write(report_path, _html_document(results, charts, machine))
    return report_path


def _write(path: Path, text: str) -> None:
    replace_file(path, text.encode())


def _html_document(
    results: list[DrillResult], pictures: list[str], about: dict[str, str | float]
) -> str:
    passed = sum(result.ok for result in results)
    facts = "".join(
        f"<li><b>{html.escape(str(key))}</b>: {html.escape(str(value))}</li>"
        for key, value in about.items()
    )
    sections = "".join(
        _section(result, chart) for result, chart in zip(results, pictures, strict=True)
    )
    style = (files("drills.drill") / "report.css").read_text(encoding="utf-8")
    return (
        '<!doctype html><html lang="en"><head><meta charset="utf-8"><meta name="viewport" '
        'content="width=device-width">'
        f"<title>Outrider drill</title><style>{style}</style></head><body><h1>Outrider drill</h1>"
        f"<p>{passed} of {len(results)} faults passed. All times are seconds after the "
        "fault.</p>"
        f"{_table(results)}{sections}<h2>How it was run</h2><ul>{facts}</ul></body></html>"
    )


def _table(results: list[DrillResult]) -> str:
    heads = "".join(f"<th>{html.escape(title)}</th>" for title in MEASUREMENTS.values())
    rows = "".join(
        f"<tr><td>{html.escape(result.kind)} {_verdict(result)}</td>"
        + "".join(f"<td>{result.cell(key)}</td>" for key in MEASUREMENTS)
        + "</tr>"
        for result in results
    )
    return f"<table><thead><tr><th>fault</th>{heads}</tr></thead><tbody>{rows}</tbody></table>"


def _verdict(result: DrillResult) -> str:
    return '<span class="good">passed</span>' if result.ok else '<span class="bad">FAILED</span>'


def _section(result: DrillResult, picture: str) -> str:
    steps = "".join(
        f"<li><time>{at:+.3f} s</time>{html.escape(text)}</li>"
        for at, text in sorted(result.timeline, key=lambda entry: entry[0])
    )
    failures = "".join(
        f'<li class="bad">{html.escape(failure)}</li>' for failure in result.failures
    )
    notes = "".join(f'<li class="soft">{html.escape(note)}</li>' for note in result.notes)
    curves = f"<figure>{picture}</figure>" if picture else ""
    return (
        f"<h2>{html.escape(result.kind)}</h2><p>{html.escape(result.description)}</p>"
        f"<ul>{failures}{notes}</ul>"
        f'<ol class="timeline">{steps}</ol>{curves}'
    )


def _curves(result: DrillResult) -> str:
    """Return both loss curves as SVG."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 3.2), layout="constrained")
    axes = figure.add_subplot()
    axes.plot(
        list(result.baseline_losses),
        list(result.baseline_losses.values()),
        lw=5,
        color="#b9cbe0",
        label="without faults",
    )
    axes.plot(
        list(result.losses),
        list(result.losses.values()),
        lw=1.2,
        color="#b3261e",
        label=f"with fault: {result.kind}",
    )
    if result.resumed_step is not None:
        axes.axvline(
            result.resumed_step,
            color="#555",
            lw=0.8,
            ls="--",
            label=f"resumed after step {result.resumed_step}",
        )
    axes.set(xlabel="step", ylabel="loss (nats per byte)")
    axes.legend(frameon=False)
    text = io.StringIO()
    figure.savefig(text, format="svg", metadata={"Date": None})
    return text.getvalue()[text.getvalue().index("<svg") :]
