"""Recognize orders that became obsolete while their scheduler was not responding.

An order is decided from the facts of one moment. If it has had to wait, it is compared with
what the council wants now. Nothing is lost by dropping one: if a job needs a restart later, its
controller orders a new one.
"""

from typing import Final

from alerts.sender import Attempt
from alerts.webhook_schema import read_message
from detectors.ledger.protocol import Ledger, OutboxRow
from detectors.ledger.views import CouncilView, read_leader_state
from outrider.incidents import ResultDetail
from outrider.job_keys import job_key
from outrider.node_conditions import IN_SERVICE
from outrider.protocol.wire import UNREADABLE

#: An order is checked if it is older than this, seconds.
LATE_SECONDS: Final = 10.0
#: The council's state is large after a mass failure, so one reading serves this long, seconds.
READING_SECONDS: Final = 1.0


class LateOrders:
    """Checks the orders for schedulers that have waited in the outbox."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._council = CouncilView()
        self._read_t = float("-inf")

    async def drop_if_outdated(self, row: OutboxRow, now: float) -> Attempt | None:
        """Return the outcome of an order that is no longer wanted; None: it must be carried out."""
        if now < row.deadline - row.deadline_seconds + LATE_SECONDS:
            return None
        if now >= self._read_t + READING_SECONDS:
            self._council = read_leader_state((await self._ledger.leader_state()).council)
            self._read_t = now
        return outcome_if_outdated(row, self._council)


def outcome_if_outdated(row: OutboxRow, council: CouncilView) -> Attempt | None:
    """Compare an order with the council's state; see `LateOrders.drop_if_outdated`."""
    if not council.has_job_controller:
        return None
    try:
        order = read_message(row.body).data
    except UNREADABLE:
        return None  # the sender reports it
    if row.action == "restart" and order.job is not None:
        job = job_key(order.job, order.launch)
        if council.needs_no_restart(job, order.attempt or 0):
            return _dropped("old_attempt", f"{order.job} is back")
        newest = council.ordered_restart(job)
        if newest is not None and newest.decision_id not in ("", row.decision_id):
            return _dropped("old_fence", f"another restart of {order.job} was ordered")
    is_out = council.nodes.get(order.node or "", IN_SERVICE).is_removed
    if row.action in ("quarantine", "drain") and not is_out:
        return _dropped("old_fence", f"{order.node} was released")
    return None


def _dropped(result: str, why: str) -> Attempt:
    reason = f"not carried out: {why} since the order was decided"
    return Attempt(
        outcome="accepted", reason=reason, reason_code=result, detail=ResultDetail(result=result)
    )
