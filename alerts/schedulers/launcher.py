"""Restart a job inside its allocation, through the launchers of `outrider run`.

This is faster than any scheduler: the allocation stays, and ranks start from warm processes. So it
comes first. The schedulers get the order where a job has no launcher, no node is left in its
allocation, the node of its batch script is lost, or the launchers do not start the next attempt in
time.
"""

import time
from dataclasses import dataclass
from typing import Final

import msgspec

from alerts.sender import Attempt
from alerts.webhook_schema import Data, read_message
from detectors.ledger.protocol import Ledger, OrderTo, OutboxRow
from outrider.incidents import ResultDetail
from outrider.protocol.wire import UNREADABLE, Order
from outrider.rank_environment import start_of_attempt
from outrider.signals import JobPayload, validate

RESTART: Final = "job.restart.requested"
#: How long the next attempt is waited for, seconds. Killed ranks end within milliseconds, unless
#: the kernel holds them in a call; such a node is left out after 10 s.
START_SECONDS: Final = 15.0
#: Nodes that get the order: any launcher passes it to the one that coordinates.
NODES_MAX: Final = 8


class LauncherRestarts:
    """Sends restart orders to a job's launchers.

    Args:
        ledger: knows the jobs, and takes orders for agents.
        start_seconds: how long the next attempt is waited for.
    """

    def __init__(self, ledger: Ledger, start_seconds: float = START_SECONDS) -> None:
        self._ledger = ledger
        self._start_seconds = start_seconds

    async def restart(self, row: OutboxRow) -> Attempt | OutboxRow:
        """Restart the job of an outbox row, or return the row that a scheduler has to carry out."""
        try:
            message = read_message(row.body)
        except UNREADABLE:
            return row  # the sender says what is wrong
        order = message.data
        known = await self._next_attempt(order, None)
        lost = tuple(dict.fromkeys(item.from_ for item in order.replace))
        if known is None or order.attempt is None or not known.launcher:
            return row
        # Schedulers count the starts of the allocation, not the attempts within.
        data = msgspec.structs.replace(order, attempt=start_of_attempt(order.attempt))
        body = msgspec.json.encode(msgspec.structs.replace(message, data=data)).decode()
        for_scheduler = msgspec.structs.replace(row, body=body)
        if order.launch not in (None, known.launch) or not known.can_lose(lost):
            return for_scheduler
        if not known.is_after(order.attempt, lost):
            await self._ledger.put_orders(_orders(row, order, known, lost))
            deadline = time.monotonic() + self._start_seconds
            while not known.is_after(order.attempt, lost):
                left = deadline - time.monotonic()
                if left <= 0:
                    return for_scheduler
                await self._ledger.changed(min(left, 1.0))
                known = await self._next_attempt(order, known) or known
        return Attempt(
            outcome="accepted",
            reason=f"attempt {known.attempt} started in the job's allocation",
            reason_code="done",
            detail=ResultDetail(result="done", attempt=known.attempt, nodes=known.nodes),
        )

    async def _next_attempt(self, order: Data, known: "KnownJob | None") -> "KnownJob | None":
        """Return what the ledger says of the order's job since `known`."""
        for control in await self._ledger.controls(known.number if known else 0):
            if control.kind != "job" or control.key != order.job:
                continue
            signal, payload, _ = validate(control.job)
            if isinstance(payload, JobPayload) and isinstance(signal.value, int):
                nodes = tuple(dict.fromkeys(node for node, _ in payload.slots or ()))
                return KnownJob(
                    number=control.number,
                    attempt=signal.value,
                    nodes=nodes,
                    spares=payload.spares,
                    batch_host=payload.batch_host,
                    launcher=payload.launcher,
                    launch=payload.launch,
                )
        return None


@dataclass(frozen=True, slots=True, kw_only=True)
class KnownJob:
    """A job in the ledger. `number`: of the ledger's record; `launcher`: it has launchers."""

    number: int
    attempt: int
    nodes: tuple[str, ...]
    spares: tuple[str, ...]
    batch_host: str
    launcher: bool
    launch: str | None

    def can_lose(self, lost: tuple[str, ...]) -> bool:
        """Return whether the allocation outlives these nodes, and has a spare for each."""
        needed = len(set(lost) & set(self.nodes))
        return self.batch_host not in lost and needed <= len(set(self.spares) - set(lost))

    def is_after(self, attempt: int, lost: tuple[str, ...]) -> bool:
        """Return whether a later attempt runs, without the lost nodes."""
        return self.attempt > attempt and not set(lost) & set(self.nodes)


def _orders(row: OutboxRow, order: Data, job: KnownJob, lost: tuple[str, ...]) -> list[OrderTo]:
    nodes = [node for node in (*job.nodes, *job.spares) if node not in lost]
    if set(job.nodes) <= set(lost):
        nodes = [*job.nodes, *nodes]  # a launcher outlives a faulty GPU
    restart = Order(
        number=0,
        id=f"{row.decision_id}.launcher",
        order="restart",
        job=order.job,
        attempt=order.attempt,
        fence=order.fence,
        incident=order.incident,
        reason=" ".join((order.explanation or order.reason or "").split())[:200],
        without=lost,
        resume=order.resume.rule if order.resume is not None else "newest",
    )
    return [
        OrderTo(to=node, order=restart, keep_seconds=START_SECONDS) for node in nodes[:NODES_MAX]
    ]
