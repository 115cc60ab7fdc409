"""What must hold after every chaos run.

The checks compare what the cluster knows to be true with what its scheduler received and with what
the ledger shows. They use no rule of the detector.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from detectors.ledger.protocol import AuditRecord, Ledger, OutboxRow, StoredIncident
from drills.chaos.cluster import QUARANTINE, RESTART, SNAPSHOT, ChaosCluster, ReceivedWebhook
from drills.chaos.plan import WITNESSES

#: More rows than any run writes.
ROWS_MAX: Final = 10_000
LEASES: Final = ("leader", "deliverer", *(f"witness:{name}" for name in WITNESSES))
DISRUPTIVE: Final = (RESTART, QUARANTINE, "node.drain.requested")


@dataclass(frozen=True, slots=True)
class Violation:
    """An invariant that does not hold."""

    invariant: str
    text: str


@dataclass(frozen=True, slots=True)
class LedgerContents:
    """What a ledger shows. `audit`: oldest first; `vacant`: leases without a holder."""

    rows: list[OutboxRow]
    audit: list[AuditRecord]
    incidents: list[StoredIncident]
    vacant: list[str]

    @staticmethod
    async def read(ledger: Ledger) -> "LedgerContents":
        """Read a ledger. Raises LedgerError."""
        return LedgerContents(
            await ledger.list_rows(limit=ROWS_MAX),
            (await ledger.audit(ROWS_MAX))[::-1],
            await ledger.incidents(ROWS_MAX),
            [name for name in LEASES if await ledger.holder(name) is None],
        )


def unrecovered(cluster: ChaosCluster) -> Iterator[Violation]:
    """Yield what is not well in the cluster yet."""
    for job in cluster.jobs.values():
        if not cluster.is_training(job):
            yield Violation("recovered", f"attempt {job.attempt} of {job.name} does not train")
    for node in sorted(cluster.faulty - cluster.quarantined):
        yield Violation("recovered", f"{node} is faulty and still in service")


def unfinished(cluster: ChaosCluster, ledger: LedgerContents) -> Iterator[Violation]:
    """Yield what Outrider has not finished yet."""
    for name in ledger.vacant:
        yield Violation("recovered", f"the lease {name} has no holder")
    for incident in ledger.incidents:
        if incident.state not in ("resolved", "refuted"):
            view = incident.view()
            # That of a faulty node may wait for the repair.
            if view.subject.node not in cluster.faulty or view.fault.startswith("job."):
                yield Violation("recovered", f"{view.fault} of {view.subject} is {incident.state}")
    for row in ledger.rows:
        if row.id not in cluster.received or row.state not in ("done", "sent"):
            yield Violation("no action lost", f"{row.type} {row.id} is {row.state}, not delivered")


def unsafe(cluster: ChaosCluster, ledger: LedgerContents, since: float) -> Iterator[Violation]:
    """Yield what must never have happened.

    Args:
        since: monotonic time until which a ledger that was replaced may have sent webhooks. The
            present one cannot know of those.
    """
    for one in cluster.received.values():
        if one.type in DISRUPTIVE and not one.justified:
            yield Violation("nothing healthy touched", f"{one.type} for {one.data.explanation}")
    rows = {row.id for row in ledger.rows}
    own = [one for one in cluster.received.values() if one.id in rows or one.t > since]
    refuted = {one.incident for one in ledger.incidents if one.state == "refuted"}
    for one in own:
        if one.type in DISRUPTIVE and one.data.incident in refuted:
            yield Violation("no action if refuted", f"{one.type} for {one.data.incident}")
    yield from _doubled(own)
    yield from _leaders(ledger.audit)
    yield from _fences([*cluster.received.values()], own)
    yield from _audit(ledger, own)


def _doubled(received: list[ReceivedWebhook]) -> Iterator[Violation]:
    """Find restarts that a receiver cannot recognize as repeats, and spares given twice."""
    restarts = [one.data for one in received if one.type == RESTART]
    orders = Counter((one.incident, one.job, one.attempt, one.replace) for one in restarts)
    for (_, job, attempt, _), count in orders.items():
        if count > 1:
            yield Violation("no action doubled", f"{count} restarts of {job} attempt {attempt}")
    places = {(move.to, move.from_) for one in restarts for move in one.replace if move.to}
    for spare, count in sorted(Counter(spare for spare, _ in places).items()):
        if count > 1:
            yield Violation("no action doubled", f"{spare} replaces {count} nodes")


def _leaders(audit: list[AuditRecord]) -> Iterator[Violation]:
    acts = [(one.term or 0, one.leader) for one in audit if one.what == "action"]
    for before, after in pairwise(acts):
        if after != before and after[0] <= before[0]:
            yield Violation("one acting leader", f"term and leader {after} acted after {before}")


def _fences(received: list[ReceivedWebhook], own: list[ReceivedWebhook]) -> Iterator[Violation]:
    """Check that no fence is used twice, and that a new ledger continues above the old one."""
    fences = [one.data.fence for one in own if one.type in DISRUPTIVE]
    if len(set(fences)) < len(fences):
        yield Violation("fences grow", f"one is used twice: {sorted(fences)}")
    former = [one.data.fence for one in received if one.type in DISRUPTIVE and one not in own]
    if former and fences and min(fences) <= max(former):
        yield Violation("fences grow", f"{min(fences)} follows {max(former)} of the lost ledger")


def _audit(ledger: LedgerContents, received: list[ReceivedWebhook]) -> Iterator[Violation]:
    decided = {str(one.decision_id) for one in ledger.audit if one.what == "action"}
    delivered = {one.webhook_id for one in ledger.audit if one.outcome == "accepted"}
    for name in sorted(decided - {row.decision_id for row in ledger.rows}):
        yield Violation("no action lost", f"action {name} is not in the outbox")
    for one in received:
        if one.type.endswith(".requested") and one.id.rpartition(".")[0] not in decided:
            yield Violation("audit complete", f"no decision behind {one.type} {one.id}")
        # A snapshot that is committed is not requested again, even if the answer was lost.
        if one.id not in delivered and one.type != SNAPSHOT:
            yield Violation("audit complete", f"no delivery of {one.type} {one.id}")
