"""Turn the decisions of one iteration of the leader into one transaction of the ledger.

It has incident updates, audit records, webhooks for the outbox, orders for agents and claims on
spares. This module also decides when operators are paged, and holds launchers while storage hangs.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final

import msgspec

from detectors.core.leader.jobs.sweeps import count_text
from detectors.core.leader.orders.pages import Mute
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
from detectors.ledger.views import IncidentView, read_view
from detectors.witness import webhook_bodies
from detectors.witness.history.outages import PLANNED_STOP
from detectors.witness.leading.sweep_notices import SweepNotices, SweepOf
from detectors.witness.operator_input import MOVED, MOVED_SECONDS, RELEASED, RELEASED_SECONDS
from detectors.witness.status.alert_states import (
    has_open_alert,
    is_next_diagnosis,
    is_notable,
    next_alerts,
)
from outrider.catalogue.faults import UNREPORTED_STALL
from outrider.incidents import (
    CONFIRMED,
    OPEN,
    RESTARTING,
    STORAGE_HANGS,
    Action,
    ActionResult,
    Decision,
    IncidentChange,
    JobCondition,
    JobOutage,
    OperatorEvent,
    OutageChange,
    Progress,
    RestartTarget,
    shifted,
    short_hash,
)
from outrider.incidents.alerts import FOR_OWNER
from outrider.incidents.outage_record import OutageRecord
from outrider.incidents.outage_text import SUBMIT_AGAIN, full_text
from outrider.model.fleet import Job
from outrider.model.job_keys import JobUser, by_key, by_name, name_of
from outrider.model.node_conditions import NodeChange
from outrider.model.restart_phases import RestartPhases

#: The newest outages that an incident keeps: a failed switch may stop thousands of jobs.
OUTAGES_MAX: Final = 100


class LedgerWrites:
    """One turn's writes.

    Args:
        records: known incidents; `self.records` has them as they are after the commit.
        jobs: where the ranks of each job are.
        now: the ledger's clock, seconds; `wall`: seconds since 1970.
        heartbeat_seconds: interval of heartbeats.
        user_of: returns the user who runs a job; None: that is not known.
    """

    def __init__(
        self,
        state: LeaderState,
        records: dict[str, IncidentRecord],
        jobs: dict[str, Job],
        now: float,
        wall: float,
        heartbeat_seconds: float,
        user_of: Callable[[str], JobUser | None] = lambda job: None,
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
        self._before = records
        self._user_of = user_of
        #: Incident -> index of its last write in `incidents`.
        self._last_write: dict[str, int] = {}
        #: Incidents for which a page is due because a job is down.
        self._outage_pages_due: dict[str, None] = {}
        #: Incident -> index in `outbox` of the page that the council ordered in this turn.
        self._paged: dict[str, int] = {}
        #: Job -> the operator who has asked for its restart in this turn.
        self._asked_by: dict[str, str] = {}
        #: Node -> the incidents whose records have it as broken.
        self._broken_by: dict[str, list[str]] = {}
        for record in records.values():
            for node in record.out_of_service:
                self._broken_by.setdefault(node, []).append(record.incident)
        #: Broken nodes of whose release no command has told the witnesses.
        self._untold = set(self._broken_by)

    # --- what the turn brought ---

    def add_decisions(self, decisions: list[Decision]) -> None:
        """Add the council's decisions. A failure that another incident counts gets no record."""
        changes = (change for change in decisions if isinstance(change, IncidentChange))
        counted = {change.incident for change in changes if change.details.counted_in}
        counted -= self.records.keys()
        for decision in decisions:
            if not (isinstance(decision, IncidentChange) and decision.incident in counted):
                self.add_decision(decision)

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
            case NodeChange():
                self._node(decision)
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
        if event.kind in ("restart", "move"):
            self._asked_by[name_of(event.target)] = event.who
        if event.kind == "release":
            self._untold.discard(event.target)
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

    def release_notices(self) -> list[Control]:
        """Return the entries by which witnesses forget the faults of nodes that are back.

        They would take the next Xid of a node that its scheduler has returned for a repetition.
        """
        body = encode_body(CommandOrigin(who="council"))
        return [
            Control(kind=RELEASED, key=node, body=body, seconds_left=RELEASED_SECONDS)
            for node in sorted(self._untold.intersection(self.releases))
        ]

    def add_milestone(self, incident: str, name: str, t: float) -> None:
        """Add how far a recovery has come (see `incident_record`)."""
        self._write(self.records[incident].with_time(name, t), name, {}, t=t)

    def add_restart_phases(self, incident: str, job: str, phases: RestartPhases) -> None:
        """Add where the time of a restart went that an incident has ordered."""
        record = self.records[incident]
        record = msgspec.structs.replace(
            record, restart_phases={**record.restart_phases, job: phases}
        )
        self._write(record, "restarted", {"reason": f"job {job}: {phases}"})

    def add_outage(self, outage: OutageRecord) -> None:
        """Store an outage with the incident that has caused it."""
        if (record := self.records.get(outage.incident)) is not None:
            others = (other for other in record.outages if not other.overlaps(outage))
            record = msgspec.structs.replace(record, outages=(*others, outage)[-OUTAGES_MAX:])
            self._amend(record, "outage", {"reason": outage.job})

    def notify(
        self,
        conditions: Mapping[str, JobCondition],
        muted_by: Callable[[str], Mute | None],
        sweep_of: SweepOf,
        sweeps: SweepNotices,
    ) -> None:
        """Notify operators of what they do not know yet, and bring all alerts up to date.

        Args:
            conditions: the job controller's, by key.
            muted_by: returns what keeps an incident from operators.
        """
        resting = sweeps.resting(self.records, conditions)
        live = {
            name: muted_by(name)
            for name, record in self.records.items()
            if name not in resting
            if record.state in CONFIRMED
            or record.out_of_service
            or has_open_alert(record)
            or record is not self._before.get(name)
        }
        for counted in list(sweeps.recounted(self.records, live, conditions, sweep_of, self.now)):
            self._amend(counted, "counted", {})
            if counted.incident in resting:
                live[counted.incident] = muted_by(counted.incident)
        for name, mute in live.items():
            self._notify_owner(self.records[name], mute)
            self._notify_of(self.records[name], mute)
        self._outage_pages_due.clear()
        alerted = {
            name: mute for name, mute in live.items() if self._gets_alerts(self.records[name], mute)
        }
        self._hand_over_alerts(list(alerted))
        noticed = {row.incident for row in self.outbox if row.action in ("page", "resolved")}
        for name, mute in alerted.items():
            has_changed = self._update_alerts(self.records[name], conditions, mute)
            record = self.records[name]
            if has_changed and "page" in record.times and name not in noticed:
                self.outbox.append(
                    webhook_bodies.alert_row(record, self.now, self.fence, self._wall)
                )

    # --- notices and alerts ---

    def _notify_owner(self, record: IncidentRecord, mute: Mute | None) -> None:
        """Queue the notice of a stall that the job itself cannot report."""
        is_due = record.fault == UNREPORTED_STALL and record.state in CONFIRMED and mute is None
        if is_due and FOR_OWNER not in record.times:
            self._write(record.with_time(FOR_OWNER, self.now), "told", {"reason": "its owner"})
            self._add_owner_row(record)

    def _add_owner_row(self, record: IncidentRecord) -> None:
        user = next(filter(None, map(self._user_of, record.details.job_keys or ())), JobUser())
        self.outbox.append(webhook_bodies.owner_row(record, user.uid, self.fence, self._wall))

    def _notify_of(self, record: IncidentRecord, mute: Mute | None) -> None:
        """Queue an incident's first notice, or one more if a job is down for a new reason."""
        name = record.incident
        if "page" not in record.times and mute is None and is_notable(record):
            row = webhook_bodies.confirmed_row(record, self.fence, self._wall)
        elif (
            name not in self._outage_pages_due
            or not record.standstills
            or record.details.counted_in
        ):
            return
        elif (index := self._paged.get(name)) is not None:
            self.outbox[index] = webhook_bodies.with_outages(self.outbox[index], record)
            return
        else:
            row = webhook_bodies.outage_row(record, self.now, self.fence, self._wall)
        record = record.with_time("page", record.times.get("page", self.now))
        self._write(msgspec.structs.replace(record, notice=row.id), "told", {})
        self.outbox.append(row)

    def _gets_alerts(self, record: IncidentRecord, mute: Mute | None) -> bool:
        is_for_rules = mute is Mute.OBSERVED and is_notable(record)
        return is_for_rules or "page" in record.times or record.alerts is not None

    def _hand_over_alerts(self, names: list[str]) -> None:
        """Let the alerts of a diagnosis continue with the one that replaces it."""
        records = self.records
        ended = [
            name
            for name in names
            if records[name].state not in OPEN
            and records[name].subject.job
            and has_open_alert(records[name])
        ]
        for name in names if ended else ():
            later = records[name]
            if later.alerts is not None or later.state not in OPEN:
                continue
            earlier = next(
                (records[other] for other in ended if is_next_diagnosis(records[other], later)),
                None,
            )
            if earlier is not None:
                ended.remove(earlier.incident)
                self._amend(msgspec.structs.replace(later, alerts=earlier.alerts), "alerts", {})
                self._amend(msgspec.structs.replace(earlier, alerts=()), "alerts", {})

    def _update_alerts(
        self, record: IncidentRecord, conditions: Mapping[str, JobCondition], mute: Mute | None
    ) -> bool:
        """Write an incident's alerts if they have changed, and return whether they have."""
        if record.alerts == ():
            return False  # they were handed over
        before = self._before.get(record.incident)
        if record.alerts is None and before is not None and "page" in before.times:
            posted = read_view(IncidentView, _encode(before)).all_alerts()
            record = msgspec.structs.replace(record, alerts=posted)
        cause = self.records.get(record.details.merged_into or "", record)
        alerts = next_alerts(record, conditions, self._wall, is_ongoing=cause.state in OPEN)
        if mute is Mute.SILENCED:
            alerts = tuple(
                alert if alert.standing else msgspec.structs.replace(alert, is_over=True)
                for alert in alerts
            )
        if alerts == self.records[record.incident].alerts:
            return False
        firing = ", ".join(alert.severity for alert in alerts if not alert.is_over)
        self._amend(
            msgspec.structs.replace(record, alerts=alerts), "alerts", {"reason": firing or "none"}
        )
        return alerts != record.alerts

    # --- decisions ---

    def _change(self, change: IncidentChange) -> None:
        before = self.records.get(change.incident)
        was_notified = before is not None and "page" in before.times
        record = updated_record(change, self._wall, before)
        if before is not None and before.details.sweep and not record.details.sweep:
            details = msgspec.structs.replace(record.details, sweep=before.details.sweep)
            text = record.explanation + count_text(details.sweep)
            record = msgspec.structs.replace(record, details=details, explanation=text)
        if change.details.merged_into:  # they pass to the better cause
            record = msgspec.structs.replace(record, outages=())
        if before is None and change.fault == PLANNED_STOP:
            who = self._asked_by.get(change.subject.job or "")
            record = msgspec.structs.replace(record, asked_by=who)
        if change.event == "confirmed" and record.detection is None:
            seconds = detection_seconds(record, self._heartbeat_seconds)
            record = msgspec.structs.replace(record, detection=seconds)
        elif change.event == "resolved":
            recovery = recovery_seconds(record)
            record = msgspec.structs.replace(record, recovery=recovery, standstills={})
        if before is not None and record.state not in OPEN:
            for job, outage in by_key(before.standstills, lambda outage: outage.launch).items():
                ended = OutageChange(t=change.t, incident=change.incident, job=job)
                self._hold_launchers(ended, outage)
        line = msgspec.to_builtins(change)
        for name in ("extra", "event", "t", "incident"):
            del line[name]
        self._write(record, change.event, line, t=change.t)
        if change.event in ("confirmed", "resolved"):
            self._verdict(change)
        if change.event == "resolved" and FOR_OWNER in record.times and record.details.paused_s:
            self._add_owner_row(record)
        if change.event == "refuted":
            self.orders += webhook_bodies.drop_orders(change.incident, self._unused_copies(change))
        if change.event == "resolved" and was_notified:
            self.outbox.append(webhook_bodies.resolved_row(change, record, self.fence, self._wall))

    def _action(self, action: Action) -> None:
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
        job = self._jobs.get(action.job_key or "")
        record = self.records.get(action.incident)
        self.outbox.append(webhook_bodies.action_row(action, record, self._wall, job))
        self.orders += webhook_bodies.action_orders(action, self._jobs)
        if action.dry_run:
            return
        if spares := sorted({item.to for item in action.replace if item.to}):
            body = encode_body(CommandOrigin(who="council", nodes=tuple(spares)))
            for name in dict.fromkeys((action.job_key, action.job)):  # its next id may differ
                key = f"{name}/{action.decision_id}"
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
        line: dict[str, object] = {
            "action": action.action,
            "target": msgspec.to_builtins(action.target),
            "fence": action.fence,
            "decision_id": action.decision_id,
            "refused": action.refused,
            "dry_run": action.dry_run,
            "reason": action.reason,
        }
        if action.times_removed > 1:
            line["times_removed"] = action.times_removed
        if action.refusal is not None:
            line["refusal_kind"] = action.refusal.kind
        if action.refused and action.action == "restart" and action.job_key in self._jobs:
            line["gpus"] = len(self._jobs[action.job_key].slots)
        self._write(record, "refused" if action.refused else "action", line, t=action.t)

    def _outage(self, change: OutageChange) -> None:
        """Write what an incident records of a job. A restart that goes well adds nothing to it."""
        record = self.records.get(change.incident)
        if record is None or record.state not in OPEN:
            return
        outages = by_key(record.standstills, lambda outage: outage.launch)
        # A release up to 0.3 stored no id.
        before = outages.pop(change.job, None) or outages.pop(name_of(change.job), None)
        found = change.standstill
        self._hold_launchers(change, before)
        if before is None and (found is None or found.reason_code == RESTARTING):
            return
        if found is None:
            record = msgspec.structs.replace(record, standstills=by_name(outages))
            self._write(record, "standstill_over", {"reason": name_of(change.job)}, t=change.t)
            return
        record = record.with_time("down", record.times.get("down", found.since))
        found = shifted(found, self._wall - self.now)
        record = msgspec.structs.replace(
            record, standstills=by_name({**outages, change.job: found})
        )
        if change.pages and (before is None or _needs_another_page(before, found)):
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
            name = f"{change.incident}.hold.{short_hash(change.job, self.now)}"
            self.orders += webhook_bodies.hold_orders(name, job, max(0.0, seconds))

    def _progress(self, progress: Progress) -> None:
        if (known := self.records.get(progress.incident)) is not None:
            record = msgspec.structs.replace(known, state=progress.state)
            self._amend(record, progress.state.value, {})

    def _node(self, change: NodeChange) -> None:
        """Follow the table of nodes in the records, which alerts read, and tell the launchers."""
        node = change.node
        self.orders.append(webhook_bodies.broken_order(change))
        self._mark_well(node, "not_broken", unless=change.incident)
        if (known := self.records.get(change.incident or "")) is not None:
            self._broken_by[node] = [known.incident]
            nodes = tuple(dict.fromkeys((*known.out_of_service, node)))
            hosts = known.batch_jobs | {node: change.batch_jobs}
            jobs = {name: keys for name, keys in hosts.items() if keys}
            record = msgspec.structs.replace(known, out_of_service=nodes, batch_jobs=jobs)
            self._amend(record, "broken", {"reason": node})

    def _mark_well(self, node: str, event: str, unless: str | None = None) -> None:
        for record in (
            self.records[name] for name in self._broken_by.pop(node, ()) if name != unless
        ):
            others = tuple(name for name in record.out_of_service if name != node)
            self._write(
                msgspec.structs.replace(record, out_of_service=others), event, {"reason": node}
            )

    def _amend(self, record: IncidentRecord, event: str, line: Mapping[str, object]) -> None:
        """Put a record into this turn's last write on it, or into a new one."""
        if (index := self._last_write.get(record.incident)) is None:
            self._write(record, event, line)
            return
        self.records[record.incident] = record
        self.incidents[index] = msgspec.structs.replace(
            self.incidents[index], state=record.state, record=_encode(record)
        )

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
        jobs = (job for job in self._jobs.values() if _touches([change], job))
        still_open = [record for record in self.records.values() if record.state in OPEN]
        return [job for job in jobs if not _touches(still_open, job)]

    def _release(self, node: str) -> None:
        self.releases.append(node)
        self.orders_cleared.append(node)
        self._owners.pop(node, None)
        self._mark_well(node, "released")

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
        self._last_write[record.incident] = len(self.incidents)
        self.incidents.append(
            IncidentWrite(
                incident=record.incident,
                state=record.state,
                record=_encode(record),
                line=_encode({**common, **line}),
            )
        )


def _needs_another_page(before: JobOutage, found: JobOutage) -> bool:
    """Return whether a job is down for another reason, or the last page's advice is used up."""
    is_held_again = found.reason_code == "held" and found.why != before.why
    is_forgotten = found.advice == SUBMIT_AGAIN != before.advice
    return found.reason_code != before.reason_code or is_held_again or is_forgotten


def _touches(incidents: Iterable[IncidentChange | IncidentRecord], job: Job) -> bool:
    nodes = {node for node, _ in job.slots}
    return any(
        incident.subject.node in nodes
        or (incident.subject.job == job.job and job.key in (incident.details.job_keys or [job.key]))
        for incident in incidents
    )


def _encode(value: object) -> msgspec.Raw:
    """Return a value as JSON."""
    return msgspec.Raw(msgspec.json.encode(value))
