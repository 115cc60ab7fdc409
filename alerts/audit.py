"""Audit entries about deliveries and about operators' commands on the outbox."""

import time
from typing import Any

import msgspec

from alerts.sender import Attempt
from detectors.ledger.incident_record import iso
from detectors.ledger.protocol import AuditRecord, OutboxRow


def audit_entry(who: str, what: str, why: str, *, target: str = "", **more: Any) -> AuditRecord:
    """Return an entry dated now."""
    about = msgspec.Raw(msgspec.json.encode(target)) if target else msgspec.UNSET
    return AuditRecord(who=who, what=what, wall=iso(time.time()), why=why, target=about, **more)


def delivery_entry(row: OutboxRow, attempt: Attempt) -> AuditRecord:
    """Return the entry for one delivery attempt."""
    return audit_entry(
        "deliverer",
        "delivery",
        attempt.reason,
        incident=row.incident,
        decision_id=row.decision_id,
        webhook_id=row.id,
        type=row.type,
        target=row.target,
        outcome=attempt.outcome,
        status=attempt.status,
    )
