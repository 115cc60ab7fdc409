"""The invariants that are checked after a run: of the ledger, and of the webhooks received."""

from collections import Counter
from collections.abc import Collection, Container, Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from detectors.ledger.protocol import AuditRecord, Ledger, OutboxRow, StoredIncident
from drills.chaos.models.receiver import QUARANTINE, RESTART, SNAPSHOT, ReceivedWebhook
from drills.chaos.story import WITNESSES, Violation

RECOVERED: Final = "recovered"
#: More rows than any run writes.
ROWS_MAX: Final = 10_000
LEASES: Final = ("leader", "deliverer", *(f"witness:{name}" for name in WITNESSES))
DISRUPTIVE: Final = (RESTART, QUARANTINE, "node.drain.requested")


@dataclass(frozen=True, slots=True)
class LedgerContents:
    """What a ledger shows. `audit`: oldest first; `vacant`: leases without a holder."""

    rows: list[OutboxRow]
    audit: list[AuditRecord]
    incidents: list[StoredIncident]
    vacant: list[str]

    @staticmethod
    async def read(ledger: Ledger) -> LedgerContents:
        """Read a ledger. Raises LedgerError."""
        return LedgerContents(
            await ledger.list_rows(limit=ROWS_MAX),
            (await ledger.audit(ROWS_MAX))[::-1],
            await ledger.incidents(ROWS_MAX),
            [name for name in LEASES if await ledger.holder(name) is None],
        )


def unfinished(
    received: Container[str], faulty: Container[str], ledger: LedgerContents
) -> Iterator[Violation]:
    """Yield what Outrider has not finished yet. `received`: ids of webhooks; `faulty`: nodes."""
    for name in ledger.vacant:
        yield Violation(RECOVERED, f"the lease {name} has no holder")
    for incident in ledger.incidents:
        if incident.state not in ("resolved", "refuted"):
            view = incident.view()
            # That of a faulty node may wait for the repair.
            if view.subject.node not in faulty or view.fault.startswith("job."):
                yield Violation(RECOVERED, f"{view.fault} of {view.subject} is {incident.state}")
    for row in ledger.rows:
        # A snapshot that the agents have committed is not requested of the receiver any more.
        # Nor is an order that its record has withdrawn; that the job trains is checked by itself.
        is_obsolete = row.type == SNAPSHOT or row.detail.result in ("old_attempt", "old_fence")
        if (row.id not in received and not is_obsolete) or row.state not in ("done", "sent"):
            yield Violation("no action lost", f"{row.type} {row.id} is {row.state}, not delivered")


def unsafe(
    received: Collection[ReceivedWebhook], ledger: LedgerContents, since: float
) -> Iterator[Violation]:
    """Yield what must never have happened.

    Args:
        since: monotonic time until which a ledger that was replaced may have sent webhooks. The
            present one cannot know of those.
    """
    rows = {row.id for row in ledger.rows}
    own = [webhook for webhook in received if webhook.id in rows or webhook.t > since]
    refuted = {incident.incident for incident in ledger.incidents if incident.state == "refuted"}
    for sent in own:
        if sent.type in DISRUPTIVE and sent.data.incident in refuted:
            yield Violation("no action if refuted", f"{sent.type} for {sent.data.incident}")
    yield from _duplicates(own)
    yield from _leaders(ledger.audit)
    yield from _fences([*received], own)
    yield from _audit(ledger, own)


def _duplicates(received: list[ReceivedWebhook]) -> Iterator[Violation]:
    """Find restarts that a receiver cannot recognize as repeats, and spares given twice."""
    restarts = [webhook.data for webhook in received if webhook.type == RESTART]
    orders = Counter(
        (webhook.incident, webhook.job, webhook.attempt, webhook.replace) for webhook in restarts
    )
    for (_, job, attempt, _), count in orders.items():
        if count > 1:
            yield Violation("no action doubled", f"{count} restarts of {job} attempt {attempt}")
    moves = {(move.to, move.from_) for webhook in restarts for move in webhook.replace if move.to}
    for spare, count in sorted(Counter(spare for spare, _ in moves).items()):
        if count > 1:
            yield Violation("no action doubled", f"{spare} replaces {count} nodes")


def _leaders(audit: list[AuditRecord]) -> Iterator[Violation]:
    acts = [(entry.term or 0, entry.leader) for entry in audit if entry.what == "action"]
    for before, after in pairwise(acts):
        if after != before and after[0] <= before[0]:
            yield Violation("one acting leader", f"term and leader {after} acted after {before}")


def _fences(received: list[ReceivedWebhook], own: list[ReceivedWebhook]) -> Iterator[Violation]:
    """Check that no fence is used twice, and that a new ledger continues above the old one."""
    fences = [webhook.data.fence for webhook in own if webhook.type in DISRUPTIVE]
    if len(set(fences)) < len(fences):
        yield Violation("fences grow", f"one is used twice: {sorted(fences)}")
    former = [
        webhook.data.fence
        for webhook in received
        if webhook.type in DISRUPTIVE and webhook not in own
    ]
    if former and fences and min(fences) <= max(former):
        yield Violation("fences grow", f"{min(fences)} follows {max(former)} of the lost ledger")


def _audit(ledger: LedgerContents, received: list[ReceivedWebhook]) -> Iterator[Violation]:
    decided = {str(entry.decision_id) for entry in ledger.audit if entry.what == "action"}
    delivered = {entry.webhook_id for entry in ledger.audit if entry.outcome == "accepted"}
    for name in sorted(decided - {row.decision_id for row in ledger.rows}):
        yield Violation("no action lost", f"action {name} is not in the outbox")
    for webhook in received:
        if webhook.type.endswith(".requested") and webhook.id.rpartition(".")[0] not in decided:
            yield Violation("audit complete", f"no decision behind {webhook.type} {webhook.id}")
        # A snapshot that is committed is not requested again, even if the answer was lost.
        if webhook.id not in delivered and webhook.type != SNAPSHOT:
            yield Violation("audit complete", f"no delivery of {webhook.type} {webhook.id}")
