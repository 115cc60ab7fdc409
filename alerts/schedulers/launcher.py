"""Restart a job inside its allocation, through the launchers of `outrider run`.

This is faster than any scheduler: the allocation stays, and ranks start from warm processes. So it
comes first wherever the job's controller has planned it. The schedulers get all other orders. If
the launchers start no attempt in time, the controller is told, and decides what follows. Launchers
that need a new node end the attempt and wait for it; some request it themselves.
"""

import textwrap
from dataclasses import dataclass
from typing import Final

import msgspec

from alerts.schedulers.base import repeat
from alerts.schedulers.spare_check import refuse_unfit_spares
from alerts.sender import Attempt
from alerts.webhook_schema import Data, read_message
from detectors.ledger.protocol import Ledger, OrderTo, OutboxRow
from detectors.ledger.views import read_leader_state
from detectors.witness.leading.snapshot_waits import job_of_row
from outrider.base.rank_environment import start_of_attempt
from outrider.config.alerts import SpareCheck
from outrider.incidents import NO_START, ResultDetail
from outrider.model.job_keys import job_key
from outrider.protocol.wire import UNREADABLE, Order, Placement
from outrider.signals import JobPayload, validate

RESTART: Final = "job.restart.requested"
#: How long the next attempt is waited for, seconds. Killed ranks end within milliseconds, unless
#: the kernel holds them in a call; such a node is left out after 10 s.
START_SECONDS: Final = 15.0
#: How much longer if the ranks still train, and first save their last step: the launchers' default
#: for `--shutdown-timeout`, seconds.
SAVE_SECONDS: Final = 30.0
#: Nodes that get the order: any launcher passes it to the one that coordinates.
NODES_MAX: Final = 8


class LauncherRestarts:
    """Sends restart orders to a job's launchers.

    Args:
        ledger: has the jobs, and takes orders for agents.
        start_seconds: how long the next attempt is waited for.
        check: the site's check of spares.
    """

    def __init__(
        self, ledger: Ledger, start_seconds: float = START_SECONDS, check: SpareCheck | None = None
    ) -> None:
        self._check = check or SpareCheck()
        self._ledger = ledger
        self._start_seconds = start_seconds

    async def restart(self, row: OutboxRow) -> Attempt | OutboxRow:
        """Restart the job of an outbox row, or return the row that a scheduler has to carry out."""
        try:
            message = read_message(row.body)
        except UNREADABLE:
            return row  # the sender reports what is wrong
        order = message.data
        known = await self._next_attempt(order, None)
        if known is None or order.attempt is None or not known.launcher:
            return row
        # Schedulers count the starts of the allocation, not the attempts within.
        start = start_of_attempt(order.attempt)
        environment = order.environment | {"OUTRIDER_ATTEMPT": str(start + 1)}
        data = msgspec.structs.replace(order, attempt=start, environment=environment)
        body = msgspec.json.encode(msgspec.structs.replace(message, data=data)).decode()
        placement = order.placement or Placement()
        if not placement.in_allocation:
            return msgspec.structs.replace(row, body=body)
        if not known.is_after(order):
            if refusal := await refuse_unfit_spares(self._check, order):
                return refusal
            if await self._is_unsaved(row, order):
                placement = msgspec.structs.replace(placement, graceful=True)
                order = msgspec.structs.replace(order, placement=placement)
            await self._ledger.put_orders(_orders(row, order, known))
            seconds = self._start_seconds + (SAVE_SECONDS if placement.graceful else 0)
            seen = [known]

            async def is_answered(waited: float) -> bool:
                seen[0] = await self._next_attempt(order, seen[0]) or seen[0]
                return seen[0].is_after(order) or waited >= seconds

            await repeat(is_answered)
            if not (known := seen[0]).is_after(order):
                return _no_start(seconds)
        return Attempt(
            outcome="accepted",
            reason=f"attempt {known.attempt} started in the job's allocation",
            reason_code="done",
            detail=ResultDetail(result="done", attempt=known.attempt, nodes=known.nodes),
        )

    async def _is_unsaved(self, row: OutboxRow, order: Data) -> bool:
        """Return whether an attempt has made steps, and no rank has answered its snapshot.

        That order expires, also while no witness can pass it on. A wait during which ranks have
        written is longer, or was ended.
        """
        rows = await self._ledger.list_rows(incident=row.incident) if row.after else []
        key = job_key(order.job or "", order.launch)
        if not any(
            other.decision_id in row.after
            and other.awaits_effect
            and other.state != "done"
            and 0 < other.deadline_seconds < SAVE_SECONDS
            and job_of_row(other) == key
            for other in rows
        ):
            return False
        record = read_leader_state((await self._ledger.leader_state()).council).jobs.get(key)
        first = record.failures.first_step if record else None
        return first is not None and first.attempt == order.attempt

    async def wait_for_nodes(self, row: OutboxRow) -> None:
        """Pass on an order that needs new nodes: its launchers must not start on the old ones.

        A job that still trains is left alone, and so is one that may stay on its nodes, or whose
        launchers end with its allocation.
        """
        try:
            order = read_message(row.body).data
        except UNREADABLE:
            return  # the sender reports what is wrong
        placement = order.placement
        if placement is None or not placement.has_launchers or placement.graceful:
            return
        if set(_left_nodes(order)) <= order.suspects():
            return
        known = await self._next_attempt(order, None)
        if known and known.launcher:
            await self._ledger.put_orders(_orders(row, order, known))

    async def _next_attempt(self, order: Data, known: LedgerJob | None) -> LedgerJob | None:
        """Return what the ledger has on the order's job since `known`."""
        entries = (order.job, job_key(order.job or "", order.launch))
        for control in reversed(await self._ledger.controls(known.number if known else 0)):
            if control.kind != "job" or control.key not in entries:
                continue
            signal, payload, _ = validate(control.job)
            if signal.job != order.job or order.launch not in (None, signal.data.get("launch")):
                continue
            if isinstance(payload, JobPayload) and isinstance(signal.value, int):
                nodes = tuple(dict.fromkeys(node for node, _ in payload.slots or ()))
                return LedgerJob(
                    number=control.number,
                    attempt=signal.value,
                    nodes=nodes,
                    spares=payload.spares,
                    launcher=payload.launcher,
                    fence=payload.fence,
                )
        return None


@dataclass(frozen=True, slots=True, kw_only=True)
class LedgerJob:
    """A job in the ledger. `number`: of the ledger's record; `launcher`: it has launchers."""

    number: int
    attempt: int
    nodes: tuple[str, ...]
    spares: tuple[str, ...]
    launcher: bool
    fence: int = 0

    def is_after(self, order: Data) -> bool:
        """Return whether a later attempt runs, without the nodes that the order leaves."""
        fence = order.placement.attempt_fence if order.placement is not None else 0
        is_later = self.attempt > (order.attempt or 0) or 0 < fence < self.fence
        return is_later and not set(_left_nodes(order)) & set(self.nodes)


def _no_start(seconds: float) -> Attempt:
    return Attempt(
        outcome="refused",
        reason=f"its launchers have started no attempt within {seconds:g} s",
        reason_code=NO_START,
        detail=ResultDetail(reason_code=NO_START, result="failed"),
    )


def _left_nodes(order: Data) -> tuple[str, ...]:
    return tuple(dict.fromkeys(move.from_ for move in order.replace))


def _orders(row: OutboxRow, order: Data, job: LedgerJob) -> list[OrderTo]:
    lost = _left_nodes(order)
    nodes = [node for node in (*job.nodes, *job.spares) if node not in lost]
    if set(job.nodes) <= set(lost):
        nodes = [*job.nodes, *nodes]  # a launcher outlives a faulty GPU
    restart = Order(
        number=0,
        id=f"{row.decision_id}.launcher",
        order="restart",
        job=order.job,
        launch=order.launch,
        attempt=order.attempt,
        fence=order.fence,
        incident=order.incident,
        reason=textwrap.shorten(order.explanation or order.reason or "", 200, placeholder=" .."),
        without=lost,
        resume=order.resume.rule if order.resume is not None else "newest",
        placement=order.placement,
    )
    return [
        OrderTo(to=node, order=restart, keep_seconds=START_SECONDS) for node in nodes[:NODES_MAX]
    ]
