"""The stored record of an incident: built from the council's changes, read by every view.

Status, console, metrics and webhooks show this record. Its state is always the council's.

Detection is heartbeat + timeout + quorum, recovery is load + rebuild + verify. Both are computed
from the incident's record, so status, reports and histograms agree.
"""

from datetime import UTC, datetime
from typing import Any

import msgspec
import structlog

from detectors.ledger.protocol import StoredIncident
from outrider.incidents import (
    CONFIRMED,
    Action,
    ChangeDetails,
    Evidence,
    IncidentChange,
    JobOutage,
    State,
    WitnessView,
)
from outrider.incidents.alerts import IncidentAlert
from outrider.incidents.outage_record import OutageRecord
from outrider.model.job_keys import id_of, name_of
from outrider.model.restart_phases import RestartPhases
from outrider.signals import Signal, Subject, reported_key

log = structlog.get_logger()


class WaitingAction(msgspec.Struct, frozen=True, kw_only=True):
    """An action that waits for approval. `on`: `job NAME`, `node NAME` or empty."""

    action: str
    on: str


class PendingApproval(msgspec.Struct, frozen=True, kw_only=True):
    """The actions of an incident that wait for approval. `since`: ISO time."""

    since: str
    actions: tuple[WaitingAction, ...]


class IncidentRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One incident as the ledger stores it, and as `outrider incidents --json` shows it.

    Attributes:
        t: time of the last published change, seconds on the leader's clock; `wall`: as ISO time.
        opened: ISO time.
        times: what happened -> when, seconds on the leader's clock.
        notice: decision id of the page that operators got.
        waits: actions that wait for approval.
        restarts: job -> the attempt that its restart ends.
        standstills: job that is down -> since when, why, and what helps.
        stood: `reason_code` of the outage of which operators were notified last.
        out_of_service: the nodes that are broken by it, in any mode. Its alert lasts as long.
        batch_jobs: such a node -> the keys of the jobs whose batch scripts it runs.
        alerts: also those that have ended; None: it has had none, or a release up to 0.3 wrote it.
        detection, recovery: seconds by part.
        restart_phases: job -> where the time of its restart went, if `outrider run` has made it.
        outages: those that it has caused, once their jobs have made a step or left their GPUs.
        acknowledged, approved, false_alarm: who did so; `asked_by`: who has asked for its restart.
    """

    t: float
    incident: str
    fault: str
    culprit: str
    subject: Subject
    response: str
    repair: str
    layers: tuple[str, ...]
    votes: dict[str, str]
    evidence: tuple[Evidence, ...]
    explanation: str
    wall: str
    state: State
    opened: str
    times: dict[str, float]
    details: ChangeDetails = msgspec.field(name="extra")
    notice: str | None = msgspec.field(name="told", default=None)
    waits: PendingApproval | None = None
    restarts: dict[str, int] = {}
    standstills: dict[str, JobOutage] = {}
    stood: str | None = None
    out_of_service: tuple[str, ...] = ()
    batch_jobs: dict[str, tuple[str, ...]] = {}
    alerts: tuple[IncidentAlert, ...] | None = None
    detection: dict[str, float] | None = None
    recovery: dict[str, float] | None = None
    restart_phases: dict[str, RestartPhases] = {}
    outages: tuple[OutageRecord, ...] = ()
    asked_by: str | None = None
    acknowledged: str | None = None
    approved: str | None = None
    false_alarm: str | None = None

    @property
    def opened_wall(self) -> float:
        """When it was opened, seconds since 1970."""
        return datetime.fromisoformat(self.opened).timestamp()

    def wall_of(self, name: str) -> float:
        """Return one of its `times` as seconds since 1970."""
        return datetime.fromisoformat(self.wall).timestamp() + self.times[name] - self.t

    def with_time(self, name: str, t: float) -> IncidentRecord:
        """Return the record with the time at which something happened."""
        return msgspec.structs.replace(self, times={**self.times, name: t})


def iso(wall: float) -> str:
    """Return seconds since 1970 as ISO time in UTC."""
    text = datetime.fromtimestamp(wall, tz=UTC).isoformat(timespec="milliseconds")
    return text.replace("+00:00", "Z")


def updated_record(
    change: IncidentChange, wall: float, before: IncidentRecord | None
) -> IncidentRecord:
    """Return the record after a change. `wall`: seconds since 1970."""
    published: dict[str, Any] = {
        "t": change.t,
        "fault": change.fault,
        "culprit": change.culprit,
        "subject": change.subject,
        "response": change.response,
        "repair": change.repair,
        "layers": change.layers,
        "votes": change.votes,
        "evidence": change.evidence,
        "explanation": change.explanation,
        "wall": iso(wall),
        "state": change.details.state,
        "details": change.details,
    }
    if before is None:
        return IncidentRecord(
            incident=change.incident, opened=iso(wall), times={change.event: change.t}, **published
        )
    times = {**before.times, change.event: change.t}
    return msgspec.structs.replace(before, times=times, **published)


def read_records(stored: list[StoredIncident]) -> dict[str, IncidentRecord]:
    """Return stored records by incident, oldest first. `stored`: newest first."""
    records = {}
    for row in reversed(stored):
        try:
            record = msgspec.json.decode(row.json, type=IncidentRecord)
        except msgspec.ValidationError as error:
            log.warning("incident_unreadable", incident=row.incident, error=str(error))
            continue
        records[record.incident] = record
    return records


def after_action(
    waits: PendingApproval | None, action: Action, wall: str
) -> PendingApproval | None:
    """Return what waits for approval after an action or its refusal."""
    on = f"job {action.job}" if action.job else f"node {action.node}" if action.node else ""
    this = WaitingAction(action=action.action, on=on)
    actions = tuple(action for action in (waits.actions if waits else ()) if action != this)
    if action.needs_approval:
        actions = (*actions, this)
    return (
        PendingApproval(since=waits.since if waits else wall, actions=actions) if actions else None
    )


#: Part -> seconds, and `total`.
Seconds = dict[str, float]

#: Faults that are found by silence: a heartbeat was due, and a time-out had to pass.
_SILENT = ("node.", "agent.", "path.", "domain.")


def detection_seconds(record: IncidentRecord, heartbeat_seconds: float) -> Seconds | None:
    """Return the seconds from the fault to its confirmation; None: it is not confirmed.

    `heartbeat`: until a sign of life was due (at most one interval) or evidence arrived;
    `timeout`: until the first witness suspected the fault; `quorum`: until enough witnesses and
    layers agreed.
    """
    since = record.details.since
    confirmed = record.times.get("confirmed")
    if confirmed is None:
        return None
    silent_since = record.details.silent_since
    if silent_since is not None and record.fault.startswith(_SILENT):
        heartbeat = min(heartbeat_seconds, max(0.0, since - silent_since))
        timeout = max(0.0, since - silent_since - heartbeat)
    else:
        first = min(
            (piece.t for piece in record.evidence if piece.effect == "confirm"), default=since
        )
        heartbeat = 0.0
        timeout = max(0.0, since - first)
    return _with_total(
        {"heartbeat": heartbeat, "timeout": timeout, "quorum": max(0.0, confirmed - since)}
    )


def recovery_seconds(record: IncidentRecord) -> Seconds | None:
    """Return the seconds from the restart's delivery to the end; None: no restart, or not over.

    `load`: until the last rank had its state; `rebuild`: until the first step was finished;
    `verify`: until the incident was resolved. The part of a time that is unknown is 0, and the next
    part has its seconds.
    """
    times = record.times
    began = times.get("restart_done", times.get("restart"))
    ended = times.get("resolved")
    if began is None or ended is None:
        return None
    restored = max(began, min(times.get("restored", began), ended))
    stepped = max(restored, min(times.get("first_step", ended), ended))
    return _with_total(
        {"load": restored - began, "rebuild": stepped - restored, "verify": ended - stepped}
    )


def _with_total(parts: Seconds) -> Seconds:
    rounded = {name: round(seconds, 4) for name, seconds in parts.items()}
    return rounded | {"total": round(sum(parts.values()), 4)}


def attempts_since_restart(record: IncidentRecord, signal: Signal) -> int:
    """Return 1 for a signal of the attempt that an incident has started, 2 for the next; else 0."""
    ended_attempt = record.restarts.get(signal.job or "")
    attempt = signal.data.get("attempt")
    if ended_attempt is None or not isinstance(attempt, int):
        return 0
    keys = record.details.job_keys
    if keys and signal.data.get("launch") and reported_key(signal) not in keys:
        return 0
    return max(0, attempt - ended_attempt)


def recovery_milestone(record: IncidentRecord, signal: Signal) -> str | None:
    """Return what a signal of the incident's new attempt shows: `restored` or `first_step`."""
    if not attempts_since_restart(record, signal):
        return None
    if signal.kind == "snapshot" and signal.data.get("state") == "restored":
        return "restored"
    if signal.kind == "step" and "first_step" not in record.times:
        return "first_step"
    return None


class RecoveryMilestones:
    """Times of recoveries under way, collected until the leader writes them."""

    def __init__(self) -> None:
        self._incidents_of_job: dict[str, list[str]] = {}
        self._times: dict[tuple[str, str], float] = {}

    def __bool__(self) -> bool:
        """Return whether there is a time to write."""
        return bool(self._times)

    def watch(self, records: dict[str, IncidentRecord]) -> None:
        """Find the jobs that are being restarted."""
        self._incidents_of_job = {}
        for incident, record in records.items():
            if record.state in CONFIRMED:
                for job in record.restarts:
                    self._incidents_of_job.setdefault(job, []).append(incident)

    def add(self, signal: Signal, records: dict[str, IncidentRecord]) -> None:
        """Keep the time that a signal shows: of the last rank that was restored, and first step."""
        if signal.kind not in ("snapshot", "step") or signal.job is None:
            return
        for incident in self._incidents_of_job.get(signal.job, ()):
            if (name := recovery_milestone(records[incident], signal)) is not None:
                self._times.setdefault((incident, name), signal.t)
                if name == "restored":
                    self._times[incident, name] = signal.t

    def add_view(self, view: WitnessView, records: dict[str, IncidentRecord], now: float) -> None:
        """Take a first step from another witness: its view can end the incident before a signal."""
        for key, (attempt, step) in view.jobs.items() if self._incidents_of_job else ():
            if step >= 0 and name_of(key) in self._incidents_of_job:
                data = {"attempt": attempt, "launch": id_of(key)}
                self.add(Signal(t=now, kind="step", job=name_of(key), data=data), records)

    def pop_all(self) -> dict[tuple[str, str], float]:
        """Return (incident, name) -> time, and forget them."""
        times = self._times
        self._times = {}
        return times
