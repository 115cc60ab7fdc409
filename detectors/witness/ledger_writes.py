"""Turn the decisions of one iteration of the leader into one transaction of the ledger.

It has incident updates, audit records, webhooks for the outbox, orders for agents and claims on
spares. This module also decides when operators are paged, and holds launchers while storage hangs.
"""

from collections.abc import Mapping

import msgspec

from detectors.ledger.incident_record import (
    IncidentRecord,
    after_action,
    detection_seconds,
    iso,
    recovery_seconds,
    updated_record,
)
from detectors.ledger.protocol import (
    AuditRecord,
    CommandOrigin,
    Control,
    IncidentWrite,
    LeaderState,
    OrderTo,
    OutboxRow,
    VerdictWrite,
    encode_body,
)
from detectors.witness import webhook_bodies
from detectors.witness.operator_input import MOVED, MOVED_SECONDS
from outrider.fleet import Job
from outrider.incidents import (
    OPEN,
    RESTARTING,
    STORAGE_HANGS,
    Action,
    ActionResult,
    Decision,
    IncidentChange,
    JobOutage,
    OperatorEvent,
    OutageChange,
    Progress,
    RestartTarget,
    shifted,
)
from outrider.outage_text import full_text
from outrider.signals import Subject

#: Responses of which operators are notified, also where the actions were refused.
NOTIFY = ("page", "drain", "restart")


class LedgerWrites:
    """One turn's writes.

    Args:
        records: known incidents; `self.records` has them as they are after the commit.
        jobs: where the ranks of each job are.
        now: the ledger's clock, seconds; `wall`: seconds since 1970.
        heartbeat_seconds: interval of heartbeats.
    """

    def __init__(
        self,
        state: LeaderState,
        records: dict[str, IncidentRecord],
        jobs: dict[str, Job],
        now: float,
        wall: float,
        heartbeat_seconds: float,
    ) -> None:
        self._state = state
        self._jobs = jobs
        self._wall = wall
        self._heartbeat_seconds = heartbeat_seconds
        self.now = now
        self.records = dict(records)
        self.fence = state.fence
        self.verdicts: list[VerdictWrite] = []
        self.incidents: list[IncidentWrite] = []
        self.claims: list[tuple[str, str]] = []
        self.releases: list[str] = []
        self.outbox: list[OutboxRow] = []
        self.orders: list[OrderTo] = []
        self.orders_cleared: list[str] = []
        self.audit: list[AuditRecord] = []
        self.controls: list[Control] = []
        self._versions: dict[tuple[str, str], int] = {}
        #: Spare -> incident that holds it. An amended recovery keeps the spares of the one before.
        self._owners = dict(state.claims)
        #: Confirmed incidents of which operators have not been notified.
        self._to_notify: dict[str, IncidentChange] = {}
        #: Incidents for which a page is due because a job is down.
        self._outage_pages_due: dict[str, None] = {}
        #: Incident -> index in `outbox` of the page that the council ordered in this turn.
        self._paged: dict[str, int] = {}

    # --- what the turn brought ---

    def add_decision(self, decision: Decision) -> None:
        """Add a decision of the council."""
        match decision:
            case IncidentChange():
                self._change(decision)
            case Action():
                self._action(decision)
            case Progress():
                self._progress(decision)
            case OutageChange():
                self._outage(decision)
            case _:
                raise TypeError(f"a council must not decide {type(decision).__name__}")

    def add_result(self, result: ActionResult, row: OutboxRow | None) -> None:
        """Add the outcome of an action. `row`: its row in the outbox."""
        record = self.records.get(row.incident) if row is not None else None
        if row is None or record is None:
            return
        line = {
            "action": row.action,
            "decision_id": result.decision_id,
            "outcome": result.outcome,
            "detail": msgspec.to_builtins(result.detail),
        }
        record = record.with_time(f"{row.action}_{result.outcome}", self.now)
        self._write(record, "action_result", line)

    def add_command(self, event: OperatorEvent) -> None:
        """Add an operator's command; a release also ends the node's claim and its stop order."""
        about_incident = event.kind in ("ack", "approve", "false_alarm")
        self.audit.append(
            AuditRecord(
                who=event.who,
                what=event.kind,
                target=_encode(event.target),
                why=event.reason,
                wall=iso(self._wall),
                incident=event.target if about_incident else None,
            )
        )
        if event.kind == "release":
            self._release(event.target)
        record = self.records.get(event.target)
        if record is None:
            return
        match event.kind:
            case "ack":
                record = msgspec.structs.replace(record, acknowledged=event.who)
            case "approve":
                record = msgspec.structs.replace(record, approved=event.who, waits=None)
            case "false_alarm":
                record = msgspec.structs.replace(record, false_alarm=event.who)
            case _:
                pass
        self._write(record, event.kind, {"who": event.who, "reason": event.reason})

    def add_milestone(self, incident: str, name: str, t: float) -> None:
        """Add how far a recovery has come (see `incident_record`)."""
        self._write(self.records[incident].with_time(name, t), name, {}, t=t)

    def notify(self) -> None:
        """Notify operators once of each confirmed incident for which the council ordered no page.

        They are notified again when a job turns out to be down, or is down for another reason.
        Incidents in mode `observe` are only recorded.
        """
        for incident, change in self._to_notify.items():
            record = self.records[incident].with_time("page", self.now)
            record = msgspec.structs.replace(record, notice=webhook_bodies.notice_id(incident))
            self._write(record, "told", {})
            self.outbox.append(webhook_bodies.confirmed_row(change, record, self.fence, self._wall))
        for incident in self._outage_pages_due:
            record = self.records[incident]
            if incident in self._to_notify or not record.standstills:
                continue
            if (index := self._paged.get(incident)) is not None:
                self.outbox[index] = webhook_bodies.with_outages(self.outbox[index], record)
                continue
            row = webhook_bodies.outage_row(record, self.now, self.fence, self._wall)
            record = record.with_time("page", record.times.get("page", self.now))
            self._write(msgspec.structs.replace(record, notice=row.id), "told", {})
            self.outbox.append(row)
        self._to_notify.clear()
        self._outage_pages_due.clear()

    # --- decisions ---

    def _change(self, change: IncidentChange) -> None:
        before = self.records.get(change.incident)
        was_notified = before is not None and "page" in before.times
        has_alert = was_notified or change.details.outage is not None
        if change.event == "confirmed" and change.response in NOTIFY and not has_alert:
            self._to_notify[change.incident] = change
        elif change.event == "resolved":
            self._to_notify.pop(change.incident, None)
        record = updated_record(change, self._wall, before)
        if change.event == "confirmed" and record.detection is None:
            seconds = detection_seconds(record, self._heartbeat_seconds)
            record = msgspec.structs.replace(record, detection=seconds)
        elif change.event == "resolved":
            recovery = recovery_seconds(record)
            record = msgspec.structs.replace(record, recovery=recovery, standstills={})
        line = msgspec.to_builtins(change)
        for name in ("extra", "event", "t", "incident"):
            del line[name]
        self._write(record, change.event, line, t=change.t)
        if change.event in ("confirmed", "resolved"):
            self._verdict(change)
        if change.event == "refuted":
            self.orders += webhook_bodies.drop_orders(change.incident, self._unused_copies(change))
        if change.event == "resolved" and was_notified:
            self.outbox.append(webhook_bodies.resolved_row(change, record, self.fence, self._wall))

    def _action(self, action: Action) -> None:
        if action.action == "page" or action.is_observed:
            self._to_notify.pop(action.incident, None)
        record = self.records.get(action.incident)
        if record is not None:
            self._write_action(record, action)
        self.audit.append(
            AuditRecord(
                who="council",
                what="refused" if action.refused else "action",
                incident=action.incident,
                wall=iso(self._wall),
                decision_id=action.decision_id,
                action=action.action,
                target=_encode(action.target),
                fence=action.fence,
                dry_run=action.dry_run,
                why=action.refused or action.reason,
            )
        )
        if action.refused:
            return
        self.fence = max(self.fence, action.fence)
        job = self._jobs.get(action.job or "")
        record = self.records.get(action.incident)
        self.outbox.append(webhook_bodies.action_row(action, record, self._wall, job))
        self.orders += webhook_bodies.action_orders(action, self._jobs)
        if action.dry_run:
            return
        if spares := sorted({item.to for item in action.replace if item.to}):
            body = encode_body(CommandOrigin(who="council", nodes=tuple(spares)))
            key = f"{action.job}/{action.decision_id}"
            self.controls.append(
                Control(kind=MOVED, key=key, body=body, seconds_left=MOVED_SECONDS)
            )
        for item in action.replace:
            if item.to and item.to not in self._owners:
                self._owners[item.to] = action.incident
                self.claims.append((item.to, action.incident))
        if action.action == "release" and action.node:
            self._release(action.node)

    def _write_action(self, record: IncidentRecord, action: Action) -> None:
        """Add an action or its refusal to the incident's history."""
        if not action.refused:
            record = record.with_time(action.action, record.times.get(action.action, action.t))
        record = msgspec.structs.replace(
            record, waits=after_action(record.waits, action, iso(self._wall))
        )
        if action.action == "page" and not action.refused:
            record = msgspec.structs.replace(record, notice=action.decision_id)
            self._paged[action.incident] = len(self.outbox)
        if isinstance(action.target, RestartTarget) and action.is_carried_out:
            restarts = {**record.restarts, action.target.job: action.target.attempt}
            record = msgspec.structs.replace(record, restarts=restarts)
        if action.action in ("quarantine", "drain") and action.is_carried_out:
            nodes = tuple(dict.fromkeys((*record.out_of_service, str(action.node))))
            record = msgspec.structs.replace(record, out_of_service=nodes)
        line: dict[str, object] = {
            "action": action.action,
            "target": msgspec.to_builtins(action.target),
            "fence": action.fence,
            "decision_id": action.decision_id,
            "refused": action.refused,
            "dry_run": action.dry_run,
            "reason": action.reason,
        }
        if action.refused and action.action == "restart" and action.job in self._jobs:
            line["gpus"] = len(self._jobs[action.job].slots)
        self._write(record, "refused" if action.refused else "action", line, t=action.t)

    def _outage(self, change: OutageChange) -> None:
        """Write what an incident records of a job. A restart that goes well adds nothing to it."""
        record = self.records.get(change.incident)
        if record is None or record.state not in OPEN:
            return
        outages = dict(record.standstills)
        before = outages.pop(change.job, None)
        found = change.standstill
        self._hold_launchers(change, before)
        if before is None and (found is None or found.reason_code == RESTARTING):
            return
        if found is None:
            record = msgspec.structs.replace(record, standstills=outages)
            self._write(record, "standstill_over", {"reason": change.job}, t=change.t)
            return
        found = shifted(found, self._wall - self.now)
        record = msgspec.structs.replace(record, standstills={**outages, change.job: found})
        if change.pages and (before is None or before.reason_code != found.reason_code):
            record = msgspec.structs.replace(record, stood=found.reason_code)
            self._outage_pages_due[change.incident] = None
        self._write(record, "standstill", {"reason": full_text(found)}, t=change.t)

    def _hold_launchers(self, change: OutageChange, before: JobOutage | None) -> None:
        """Keep launchers from restarting a job for as long as it waits for its storage."""
        found = change.standstill
        waits = found is not None and found.reason_code == STORAGE_HANGS
        waited = before is not None and before.reason_code == STORAGE_HANGS
        if waits != waited and (job := self._jobs.get(change.job)) is not None:
            seconds = (found.until or self.now) - self.now if found and waits else 0.0
            name = f"{change.incident}.hold.{round(self.now * 1000)}"
            self.orders += webhook_bodies.hold_orders(name, job, max(0.0, seconds))

    def _progress(self, progress: Progress) -> None:
        """Set the incident's state in this turn's last write on it, or in a new one."""
        known = self.records.get(progress.incident)
        if known is None:
            return
        record = msgspec.structs.replace(known, state=progress.state)
        for index in range(len(self.incidents) - 1, -1, -1):
            write = self.incidents[index]
            if write.incident == progress.incident:
                self.records[progress.incident] = record
                self.incidents[index] = msgspec.structs.replace(
                    write, state=record.state, record=_encode(record)
                )
                return
        self._write(record, progress.state.value, {}, t=progress.t)

    def _verdict(self, change: IncidentChange) -> None:
        subject = str(change.subject)
        verdict_key = (subject, change.details.incarnation)
        version = self._versions.get(verdict_key, self._state.verdicts.get(verdict_key, 0))
        self._versions[verdict_key] = version + 1
        self.verdicts.append(
            VerdictWrite(
                subject=subject,
                incarnation=change.details.incarnation,
                version_before=version,
                incident=change.incident,
                fault=change.fault,
                state=change.event,
            )
        )

    def _unused_copies(self, change: IncidentChange) -> list[Job]:
        """Return the jobs of a refuted suspicion that no other open incident touches."""
        return [job for job in self._jobs_of(change.subject).values() if not self._is_touched(job)]

    def _is_touched(self, job: Job) -> bool:
        nodes = {node for node, _ in job.slots}
        return any(
            record.state in OPEN and (record.subject.job == job.job or record.subject.node in nodes)
            for record in self.records.values()
        )

    def _jobs_of(self, subject: Subject) -> dict[str, Job]:
        return {
            name: job
            for name, job in self._jobs.items()
            if name == subject.job or any(node == subject.node for node, _ in job.slots)
        }

    def _release(self, node: str) -> None:
        self.releases.append(node)
        self.orders_cleared.append(node)
        self._owners.pop(node, None)
        for record in [known for known in self.records.values() if node in known.out_of_service]:
            others = tuple(name for name in record.out_of_service if name != node)
            released = msgspec.structs.replace(record, out_of_service=others)
            self._write(released, "released", {"reason": node})

    def _write(
        self, record: IncidentRecord, event: str, line: Mapping[str, object], t: float | None = None
    ) -> None:
        """Write a record with a line of its history."""
        common = {
            "event": event,
            "t": self.now if t is None else t,
            "wall": iso(self._wall),
            "incident": record.incident,
        }
        self.records[record.incident] = record
        self.incidents.append(
            IncidentWrite(
                incident=record.incident,
                state=record.state,
                record=_encode(record),
                line=_encode({**common, **line}),
            )
        )


def _encode(value: object) -> msgspec.Raw:
    """Return a value as JSON."""
    return msgspec.Raw(msgspec.json.encode(value))
