"""Interface of the ledger: votes, leases, incidents, the outbox, orders, operator commands, audit.

There is one implementation for one machine (SQLite) and one for several (etcd); both pass the same
contract tests. Times are ages or monotonic seconds, never wall-clock times; wall-clock times are
stored beside them for display. Where a field's name in JSON differs from its name here, stored
ledgers have the name in JSON.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Literal, Protocol

import msgspec
from msgspec import UNSET, UnsetType

from detectors.ledger.views import IncidentView, read_view
from outrider.base.errors import OutriderError
from outrider.incidents import ActionResult, ResultDetail, Vote, WitnessView
from outrider.incidents.order_failures import OrderFailure, fails_as
from outrider.protocol.wire import Order
from outrider.signals import Signal

RowState = Literal["pending", "sent", "done", "failed", "dead"]

#: The one webhook whose effect is reported back by a signal (`snapshot`, state `committed`).
SNAPSHOT_TYPE = "job.snapshot.requested"
#: In place of a node, the address of the orders that the deliverer answers for the schedulers.
SCHEDULERS = "/schedulers"
#: As `jobs_after`, it leaves out all jobs.
NO_JOBS = 2**62
#: Kind of the control with a scheduler's newest answer; its body is a `SchedulerView`.
SCHEDULER_VIEW = "scheduler"


class LedgerError(OutriderError):
    """The ledger cannot be reached or used now; a retry makes sense."""


class TooLargeError(LedgerError):
    """The ledger will never take this write, but it takes smaller ones."""


class LedgerReplacedError(Exception):
    """The ledger is not the one that this process opened: it must restart, and read the new one."""


class ConflictError(OutriderError):
    """A commit was refused as a whole.

    Attributes:
        reason_code: `lease` (another witness leads), or `verdict`, `fence`, `claim` or `state`:
            another leader wrote it first.
    """

    def __init__(self, reason_code: str, message: str) -> None:
        super().__init__(message)
        self.reason_code = reason_code


class LedgerClock:
    """This machine's monotonic clock, shifted so that it continues the ledger's time.

    So what the council remembers keeps its age over a reboot, and over a change of leader between
    machines. `offset` is 0 on a machine's first boot, and set when the ledger is opened.
    """

    def __init__(self) -> None:
        self.offset = 0.0

    def monotonic(self) -> float:
        """Return the ledger's time, seconds."""
        return time.monotonic() + self.offset

    def wall(self) -> float:
        """Return seconds since 1970."""
        return time.time()


class AuditRecord(msgspec.Struct, frozen=True, kw_only=True):
    """What an operator, the council or the deliverer did. What does not apply is left out.

    Attributes:
        what: a command, `action`, `refused` or `delivery`.
        wall: ISO time.
        target: JSON: an action's target as in webhooks, that of a command or a delivery by name.
        leader, term: the process that committed it, and the term of its lease.
    """

    what: str
    who: str = ""
    why: str | None = None
    wall: str = ""
    incident: str | UnsetType | None = UNSET
    decision_id: str | UnsetType = UNSET
    webhook_id: str | UnsetType = UNSET
    action: str | UnsetType = UNSET
    type: str | UnsetType = UNSET
    target: msgspec.Raw | UnsetType = UNSET
    outcome: str | UnsetType = UNSET
    status: int | UnsetType | None = UNSET
    fence: int | UnsetType = UNSET
    dry_run: bool | UnsetType = UNSET
    leader: str | UnsetType = UNSET
    term: int | UnsetType = UNSET


Audit = tuple[AuditRecord, ...]

# --- the outbox ---


class OutboxRow(msgspec.Struct, frozen=True, kw_only=True):
    """One webhook to deliver.

    A row is `pending`, then `sent` (the receiver has it, its effect is awaited) or `done`; or it is
    `failed` (tried again at `next_try`) and in the end `dead`, until an operator requeues it.

    Attributes:
        id: the `webhook-id`; the same id never has another body.
        decision_id: the action behind it; after `fan_out` several rows share it.
        body: JSON text to POST as it is.
        target: name of a target; empty: all targets to which this `type` is routed.
        after: decision ids that must be done, dead or past their deadline first.
        next_try, deadline: monotonic seconds on the clock of the process that reads.
        reported: the council has the outcome.
    """

    id: str
    decision_id: str
    incident: str
    action: str
    type: str
    body: str
    fence: int
    deadline_seconds: float
    target: str = ""
    after: tuple[str, ...] = ()
    dry_run: bool = False
    state: RowState = "pending"
    attempts: int = 0
    next_try: float = 0.0
    deadline: float = 0.0
    error: str = ""
    detail: ResultDetail = ResultDetail()
    reported: bool = msgspec.field(name="told", default=False)

    @property
    def is_dead_letter(self) -> bool:
        """Whether it was given up, and only an operator would send it again."""
        code = self.detail.reason_code
        return self.state == "dead" and not fails_as(code, OrderFailure.FOLLOWED_UP)

    @property
    def awaits_effect(self) -> bool:
        """Whether the action is done only when its effect is seen, not when it is delivered."""
        return self.type == SNAPSHOT_TYPE and not self.dry_run


class Outbox(Protocol):
    """The deliverer's view of the ledger. Methods raise `LedgerError` if it cannot be reached.

    The leader adds rows with its commits. When a receiver has accepted a row, the deliverer calls
    `mark_done`, or `mark_sent` if `awaits_effect` is set: the leader marks it done later. `audit`
    is written in the same transaction as the mark, so that no delivery is missing from the audit.
    """

    async def due(self, now: float, limit: int = 100) -> list[OutboxRow]:
        """Return rows to deliver now: recoveries first, notices last, then the oldest."""
        ...

    async def fan_out(self, row_id: str, targets: list[str]) -> list[OutboxRow]:
        """Replace a row without target by one for each target, with the id `<row_id>.<target>`."""
        ...

    async def mark_sent(
        self, row_id: str, detail: ResultDetail | None = None, audit: Audit = ()
    ) -> None:
        """Record that the receiver has the row and its effect is awaited."""
        ...

    async def mark_done(
        self, row_id: str, detail: ResultDetail | None = None, audit: Audit = ()
    ) -> None:
        """Record that the row is finished."""
        ...

    async def mark_failed(
        self, row_id: str, error: str, retry_seconds: float, audit: Audit = ()
    ) -> None:
        """Record a failed attempt; the row is due again after `retry_seconds`."""
        ...

    async def mark_dead(
        self, row_id: str, error: str, detail: ResultDetail | None = None, audit: Audit = ()
    ) -> None:
        """Give the row up; an operator can requeue it."""
        ...

    async def requeue(self, row_id: str) -> bool:
        """Make a dead row pending again. Return False if there is none with this id."""
        ...

    async def list_rows(
        self, state: RowState | None = None, incident: str | None = None, limit: int = 200
    ) -> list[OutboxRow]:
        """Return rows, newest first."""
        ...

    async def changed(self, timeout_seconds: float) -> bool:
        """Wait until the ledger has changed since the last call. Return False after the timeout."""
        ...


# --- the leader's commit ---


@dataclass(frozen=True, slots=True, kw_only=True)
class Lease:
    """A held lease. `term` grows by one with each change of holder and never decreases."""

    term: int
    seconds_left: float


@dataclass(frozen=True, slots=True, kw_only=True)
class OrderTo:
    """An order for the agent of the node `to`, or for those of all `nodes`, stored once.

    `keep_seconds` None: until it is cleared, which only an order for one node can be.
    """

    order: Order
    to: str = ""
    nodes: tuple[str, ...] = ()
    keep_seconds: float | None = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class VerdictWrite:
    """Compare-and-swap on (subject, incarnation); `version_before` 0: there is none yet."""

    subject: str
    incarnation: str
    version_before: int
    incident: str
    fault: str
    state: str


class IncidentWrite(msgspec.Struct, frozen=True, kw_only=True):
    """The new record of an incident, and the line that this change adds to its history, as JSON."""

    incident: str
    state: str
    record: msgspec.Raw = msgspec.field(name="picture")
    line: msgspec.Raw


class StoredIncident(msgspec.Struct, frozen=True, kw_only=True):
    """One incident as the ledger has it.

    Attributes:
        json: the whole record, with the fields that only another version of Outrider defines: for
            answers that pass it on.
    """

    incident: str
    state: str
    json: msgspec.Raw

    def view(self) -> IncidentView:
        """Return the record's fields."""
        return read_view(IncidentView, self.json)


class Commit(msgspec.Struct, frozen=True, kw_only=True):
    """All that one turn of the leader writes, as a whole or not at all.

    Attributes:
        fence_before: the fencing number that the council assumed; `fence`: the highest used now.
        claims: (spare, incident) pairs; `releases`: spares that are free again.
        orders_cleared: nodes whose `stop` orders end.
        results_read: decision ids whose results the council has handled.
        effects: decision ids whose effect was seen, with what was seen.
        waits_extended: decision ids of snapshots that are being written, each with its new
            `deadline_seconds`. The deadlines of the actions behind it move by as much.
        waits_ended: those of them that are not waited for any longer: their deadline is now, and
            their `deadline_seconds` 0. The actions behind them keep the time that they had left.
        controls_done: numbers of operator commands that were carried out.
        council: state of the council, for the next leader. It replaces all rows of that.
        council_rows: the changed rows of a large state (`detectors.core.leader.state_changes`).
        council_id: names the `council` that they belong to.
    """

    term: int
    fence_before: int
    fence: int
    verdicts: tuple[VerdictWrite, ...] = ()
    incidents: tuple[IncidentWrite, ...] = ()
    claims: tuple[tuple[str, str], ...] = ()
    releases: tuple[str, ...] = ()
    outbox: tuple[OutboxRow, ...] = ()
    orders: tuple[OrderTo, ...] = ()
    orders_cleared: tuple[str, ...] = ()
    audit: tuple[AuditRecord, ...] = ()
    results_read: tuple[str, ...] = msgspec.field(name="told", default=())
    effects: tuple[tuple[str, ResultDetail], ...] = ()
    controls_done: tuple[int, ...] = ()
    council: bytes | None = None
    controls: tuple[Control, ...] = ()
    waits_extended: tuple[tuple[str, float], ...] = ()
    waits_ended: tuple[str, ...] = ()
    council_rows: dict[str, str] = {}
    council_id: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaderState:
    """What a new leader starts from. `verdicts`: (subject, incarnation) -> version."""

    fence: int
    council: bytes | None
    verdicts: dict[tuple[str, str], int]
    claims: dict[str, str]


class CommandOrigin(msgspec.Struct, frozen=True, kw_only=True):
    """Body of a command: who gave it, and why.

    Attributes:
        what: of maintenance: `node`, `job`, or `fault` for one fault class on a node.
        wall: ISO time, of a disabled target, a pause, or the start of a planned maintenance.
        generation: of a revocation: the newest credential that is refused.
        nodes: of a job that is being moved: the spares that take its slots; of the command `move`:
            the node to leave.
    """

    who: str = ""
    reason: str = ""
    what: str | UnsetType = UNSET
    wall: str | UnsetType = UNSET
    generation: int | UnsetType = UNSET
    nodes: tuple[str, ...] | UnsetType = UNSET


@dataclass(frozen=True, slots=True, kw_only=True)
class Control:
    """An entry that all witnesses read: an operator's command, or a job.

    Attributes:
        kind: `maintenance`, `pause`, `ack`, `approve`, `job` and so on.
        key: the node, job or incident that it concerns; `*`: everything.
        body: JSON, of a `job` a `Signal`, of all others a `CommandOrigin`.
        seconds_left: how long it is kept; None: until it is deleted.
        number: given by the ledger, growing.
    """

    kind: str
    key: str
    body: msgspec.Raw
    seconds_left: float | None = None
    number: int = 0

    @property
    def origin(self) -> CommandOrigin:
        """Who gave a command, and why; empty texts if that is unknown."""
        return read_view(CommandOrigin, self.body)

    @property
    def job(self) -> Signal:
        """The signal that describes a job."""
        return msgspec.json.decode(self.body, type=Signal)


def encode_body(body: CommandOrigin | Signal) -> msgspec.Raw:
    """Return the body of a `Control`."""
    return msgspec.Raw(msgspec.json.encode(body))


# --- the whole ledger ---


class Ledger(Outbox, Protocol):
    """The whole ledger. Methods raise `LedgerError` if it cannot be reached.

    `clock` shows the ledger's time once the ledger is open.
    """

    clock: LedgerClock

    async def open(self) -> None: ...

    async def close(self) -> None: ...

    def warnings(self) -> list[str]:
        """Return what operators should know about this ledger."""
        ...

    async def acquire(self, name: str, holder: str) -> Lease | None:
        """Take or renew the lease `name` (`leader`, `deliverer`, ..). Return None if it is held."""
        ...

    async def resign(self, name: str, holder: str) -> None:
        """Give a lease back at once."""
        ...

    async def holder(self, name: str) -> str | None:
        """Return who holds a lease now."""
        ...

    async def put_votes(self, votes: list[Vote | WitnessView]) -> None:
        """Write votes; a later one of the same witness with the same key replaces the earlier."""
        ...

    async def read_votes(self, after: int) -> tuple[int, list[Vote | WitnessView]]:
        """Return the valid votes written after the position `after` (0: all), and the new position.

        Their times are on this reader's clock, and `expires_seconds` is what is left of their life.
        """
        ...

    async def leader_state(self) -> LeaderState:
        """Return what a new leader starts from."""
        ...

    async def commit(self, commit: Commit, holder: str) -> None:
        """Write a commit in one transaction.

        Raises:
            ConflictError: nothing was written.
        """
        ...

    async def put_orders(self, orders: list[OrderTo]) -> None:
        """Write orders that need no quorum; an `id` is kept once for each node."""
        ...

    async def read_orders(self, node: str, after: int, limit: int = 100) -> list[Order]:
        """Return the valid orders for `node` with a number above `after`, in order."""
        ...

    async def new_orders(self, after: int) -> tuple[int, set[str]]:
        """Return the new position, and the nodes with own orders written after position `after`."""
        ...

    async def shared_orders(self, after: int) -> list[OrderTo]:
        """Return the valid orders for several nodes above a number, each with its time left."""
        ...

    async def results(self) -> list[ActionResult]:
        """Return outcomes of actions that the council has not handled yet."""
        ...

    async def put_control(self, *controls: Control) -> None:
        """Write entries in order, many at once; one whose `seconds_left` is 0 is deleted."""
        ...

    async def controls(self, jobs_after: int = 0) -> list[Control]:
        """Return all valid entries by number; jobs, which are large, only above `jobs_after`."""
        ...

    async def control(self, kind: str, key: str) -> Control | None:
        """Return one entry, if it is valid."""
        ...

    async def incidents(
        self, limit: int = 200, *, since: str = "", until: str = "", state: str = ""
    ) -> list[StoredIncident]:
        """Return incidents that were open between two ISO times in UTC, last changed first."""
        ...

    async def incident(self, incident: str) -> StoredIncident | None:
        """Return one incident with its `history`, `actions` (outbox rows) and `audit`.

        A unique beginning of the id is enough.
        """
        ...

    async def put_audit(self, entries: list[AuditRecord]) -> None:
        """Write audit entries."""
        ...

    async def audit(
        self,
        limit: int = 200,
        incident: str | None = None,
        *,
        since: str = "",
        until: str = "",
        what: str = "",
    ) -> list[AuditRecord]:
        """Return audit entries between two times in UTC, newest first."""
        ...


async def wait_and_clear(event: asyncio.Event, timeout_seconds: float) -> bool:
    """Wait for an event and clear it. Return False after the timeout."""
    try:
        async with asyncio.timeout(timeout_seconds):
            await event.wait()
    except TimeoutError:
        return False
    event.clear()
    return True


class GroupCommit[T]:
    """Groups writes that may fail together. Each caller waits, so no more are queued than callers.

    Writes that arrive during a transaction share the next one; a single one does not wait.

    Args:
        write_all: writes several in one transaction, and returns the outcome of each.
    """

    def __init__(self, write_all: Callable[[list[T]], Awaitable[list[Any]]]) -> None:
        self._write_all = write_all
        self._waiting: list[tuple[T, asyncio.Future[Any]]] = []
        self._task: asyncio.Task[None] | None = None

    async def write(self, item: T) -> Any:
        """Return the outcome of one write once it is durable. Raise as `write_all` does."""
        outcome = asyncio.get_running_loop().create_future()
        self._waiting.append((item, outcome))
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._write_waiting())
        return await outcome

    async def _write_waiting(self) -> None:
        while self._waiting:
            group, self._waiting = self._waiting, []
            try:
                values = await self._write_all([item for item, _ in group])
            except Exception as error:
                for _, outcome in group:
                    if not outcome.cancelled():
                        outcome.set_exception(error)
            else:
                for (_, outcome), value in zip(group, values, strict=True):
                    if not outcome.cancelled():
                        outcome.set_result(value)
