"""Tell a scheduler's users of incidents and actions, as events on their nodes and jobs.

As in Kubernetes itself, that is best effort: an event is tried once, and delays no delivery.
"""

import asyncio
import contextlib
from typing import Final

import structlog

from alerts.redact import Redactor
from alerts.schedulers.base import EventRecorder, SchedulerError, SchedulerEvent
from alerts.sender import Attempt
from alerts.webhook_schema import Data, read_message
from detectors.ledger.protocol import Ledger, LedgerError, OutboxRow
from outrider.base.errors import InputError
from outrider.catalogue.faults import MACHINE_CULPRITS, UNREPORTED_STALL
from outrider.incidents.alerts import FOR_OWNER
from outrider.model.job_keys import job_key

#: Events that wait; more are dropped.
WAITING_MAX: Final = 4096
#: `OutboxRow.action` -> the reason of its event.
_REASONS: Final = {
    "page": "FaultConfirmed",
    "resolved": "IncidentResolved",
    "drain": "Drain",
    "quarantine": "Quarantine",
    "release": "Release",
    "repair": "Repair",
    "restart": "Restart",
    FOR_OWNER: "JobStalled",
}

_CLOSED: Final = "the node takes no new jobs"
_DONE: Final = {"drain": _CLOSED, "quarantine": _CLOSED, "restart": "restarted"}
_STALLED: Final = "this job does not move; its log and `outrider why` show where it waits"

log = structlog.get_logger()


class EventQueue:
    """The events of one deliverer."""

    def __init__(self, ledger: Ledger, recorders: list[EventRecorder], redactor: Redactor) -> None:
        self._ledger = ledger
        self._recorders = recorders
        self._redactor = redactor
        self._waiting = asyncio.Queue[tuple[OutboxRow, Attempt | None]](WAITING_MAX)

    def add(self, row: OutboxRow, outcome: Attempt | None = None) -> None:
        """Queue a notice before its delivery, or an order with the `outcome` of its delivery."""
        is_notice = row.type.startswith("incident.")
        if self._recorders and row.action in _REASONS and is_notice == (outcome is None):
            with contextlib.suppress(asyncio.QueueFull):
                self._waiting.put_nowait((row, outcome))

    async def run(self) -> None:
        """Write events until cancelled."""
        while self._recorders:
            row, outcome = await self._waiting.get()
            for recorder in self._recorders:
                try:
                    await recorder.record(await self._event(row, outcome))
                except (SchedulerError, LedgerError, InputError) as error:
                    log.warning("event_not_written", row=row.id, error=str(error))
                except Exception:  # it must not end the deliveries
                    log.exception("event_bug", row=row.id)

    async def _event(self, row: OutboxRow, outcome: Attempt | None) -> SchedulerEvent:
        data = read_message(row.body).data
        nodes = [data.node or data.subject.node]
        jobs = [job_key(data.job, data.launch)] if data.job else [*data.job_keys]
        paused_seconds = None
        if row.action != "restart" and (stored := await self._ledger.incident(row.incident)):
            incident = stored.view()
            paused_seconds = incident.details.paused_s
            nodes += incident.out_of_service if outcome is None else ()
            jobs += incident.details.job_keys or ()
            jobs += incident.details.bystanders or ()
        if row.action == FOR_OWNER:
            is_over = row.type == "incident.resolved"
            moved = f"this job has moved again after {paused_seconds or 0:.0f} s"
            return SchedulerEvent(
                id=row.id,
                reason="JobMoving" if is_over else _REASONS[FOR_OWNER],
                text="",
                is_warning=not is_over,
                nodes=(),
                jobs=set(jobs),
                user=data.user,
                owner_text=moved if is_over else _STALLED,
                private_text="" if is_over else self._redactor.text(data.explanation or ""),
            )
        has_failed = outcome is not None and outcome.outcome != "accepted"
        is_done = outcome is not None and outcome.reason_code == "done"
        text = outcome.reason if outcome else data.explanation
        incident_text = f"{data.fault}, incident {row.incident[:8]}: " if data.fault else ""
        return SchedulerEvent(
            id=row.id,
            reason=_REASONS[row.action] + ("Failed" if has_failed else ""),
            text=self._redactor.text(f"{incident_text}{text}"),
            is_warning=has_failed or row.action == "page",
            nodes=set(filter(None, nodes)),
            jobs=set(jobs),
            owner_text=_owner_text(row.action, data) if is_done else "",
        )


def _owner_text(action: str, data: Data) -> str:
    """Return what has hit a job, and what was done. It names nothing of other users."""
    done = _DONE.get(action, "")
    if data.culprit not in MACHINE_CULPRITS:
        cause = (
            "a stall that has reached its limit" if data.fault == UNREPORTED_STALL else data.fault
        )
        return f"{done} after {cause}" if action == "restart" else ""
    subject = data.subject
    part = subject.nic or (f"GPU {subject.gpu}" if subject.gpu is not None else "")
    place = " of ".join(filter(None, (part, subject.node))) or "a node"
    blame = (
        "not your fault" if action == "restart" else "if this job fails now, it is not your fault"
    )
    return done and f"{place} has failed ({data.fault}); {blame}; {done}"
