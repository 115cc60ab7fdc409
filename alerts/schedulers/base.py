"""The interface to job schedulers, and a scheduler as a target of the deliverer.

Each call may come twice, late, or from a former leader. The scheduler's own objects carry our
fence (a node's reason or annotation, a job's comment or annotation): an order with an older fence
changes nothing, and one that was already carried out succeeds. The contract tests in
`tests/alerts/test_schedulers.py` apply to every scheduler.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable
from contextlib import aclosing
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Final, Literal, Protocol, runtime_checkable

import msgspec

from alerts.schedulers.spare_check import refuse_unfit_spares
from alerts.sender import Attempt
from alerts.webhook_schema import Data, Message, read_message
from detectors.core.leader.scheduler_view import JobObject, ListedJob, ScheduledJob
from detectors.ledger.protocol import OutboxRow
from outrider.base.errors import InputError
from outrider.config.alerts import SpareCheck
from outrider.incidents import ResultDetail
from outrider.incidents.order_failures import JOB_COMPLETED
from outrider.protocol.wire import UNREADABLE

#: Webhook types that a scheduler handles.
TYPES: Final = (
    "node.quarantine.requested",
    "node.drain.requested",
    "node.release.requested",
    "job.restart.requested",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Done:
    """The result of an order that needs no further attempt.

    Attributes:
        status: `done`, carried out by this call; `already`, nothing was left to do; `old_fence`
            and `old_attempt`, a later order was here before and nothing changed; `job_over`, the
            job ended for good before it could be restarted.
    """

    status: Literal["done", "already", "old_fence", "old_attempt", "job_over"]
    note: str
    detail: ResultDetail = field(default_factory=ResultDetail)


def job_over(note: str, is_completed: bool) -> Done:
    """Return the result for a job that has ended. `is_completed`: by itself, with status 0."""
    detail = ResultDetail(reason_code=JOB_COMPLETED if is_completed else None)
    return Done(status="job_over", note=note, detail=detail)


class TimedOrder(Data, frozen=True, kw_only=True):
    """An order with the time of its decision: it cannot mean a job that was created later."""

    decided: datetime


class SchedulerError(Exception):
    """An order that failed.

    Attributes:
        reason: one line for operators.
        code: `unreachable`, `unauthorised`, `no_such_node`, `no_such_job`, `no_such_object`,
            `no_spare`, `spare_unfit`, `job_over`, `not_supported`, `strange_answer`, `busy`,
            `not_pending`, `unwritable`, `unreadable`, `damaged`, `ambiguous`, `foreign_job`,
            `unsafe_name`, `no_rights`, `job_failed`, `suspended` or `pending`.
        again: a later attempt may succeed.
        wait: the delay that the scheduler asked for, seconds; None if it did not.
    """

    def __init__(self, reason: str, code: str, *, again: bool, wait: float | None = None) -> None:
        super().__init__(reason)
        self.reason = reason
        self.code = code
        self.again = again
        self.wait = wait


def concerns_all_jobs(error: SchedulerError | InputError) -> bool:
    """Return whether the scheduler does not answer. Any other error stays with its object."""
    return isinstance(error, InputError) or error.code in ("unreachable", "busy")


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeState:
    """A node as the scheduler reports it.

    Attributes:
        in_service: it accepts new work.
        ours: it is out of service because of Outrider.
        drained: it gets no new work until a person returns it; it is not only silent or reserved.
    """

    node: str
    in_service: bool
    alive: bool
    busy: bool
    ours: bool
    reason: str
    drained: bool = False


class Scheduler(Protocol):
    """One scheduler. Calls raise SchedulerError; every other exception is a bug."""

    name: str

    async def open(self) -> None: ...

    async def close(self) -> None: ...

    async def quarantine(self, order: Data) -> Done:
        """Give the node no new work, and set the reason.

        Work on the node ends when its job is restarted.
        """
        ...

    async def drain(self, order: Data) -> Done:
        """Give the node no new work; running work continues to its own end."""
        ...

    async def release(self, order: Data) -> Done:
        """Put the node back into service, if Outrider drained it."""
        ...

    async def restart(self, order: Data) -> Done:
        """End the order's attempt of the job and start the next one.

        Slots and ranks stay the same, nodes change as `replace` says, and the rank map is written
        before anything ends.
        """
        ...

    async def nodes(self) -> dict[str, NodeState]:
        """Return all nodes, with the reason of those that are out of service."""
        ...

    async def node(self, name: str) -> NodeState | None:
        """Return one node, and for certain whether it is busy; None if there is no such node."""
        ...


#: One try at a step, given the seconds waited for it. False: not yet; True: the next may follow.
StepTry = Callable[[float], Awaitable[Done | bool]]
#: The steps of a restart: tries, pauses in seconds, and a result, after which nothing is run.
RestartSteps = AsyncGenerator[StepTry | float | Done]
#: Waits for at least so many seconds.
StepPause = Callable[[float], Awaitable[None]]
#: Pause between two tries at a step, seconds. It grows to ten times that.
POLL_SECONDS: Final = 0.2


@runtime_checkable
class SteppedRestarts(Protocol):
    """A scheduler that leaves the waits of a restart to its caller. This is optional."""

    def restart_steps(self, order: Data) -> RestartSteps: ...


async def take_steps(steps: RestartSteps, wait: StepPause = asyncio.sleep) -> Done:
    """Carry out a restart. `wait` is called between any two steps or tries."""
    async with aclosing(steps):
        async for step in steps:
            result = await repeat(step, wait) if callable(step) else step
            if isinstance(result, Done):
                return result
            await wait(0.0 if result is True else result)
    raise AssertionError("a restart ends with its result")


async def repeat(step: StepTry, wait: StepPause = asyncio.sleep) -> Done | bool:
    """Try a step until it succeeds or raises."""
    waited = 0.0
    while not (result := await step(waited)):
        pause = min(max(POLL_SECONDS, waited / 5), 10 * POLL_SECONDS)
        await wait(pause)
        waited += pause
    return result


def not_yet(waited: float, seconds: float, reason: str) -> bool:
    """Return False, or end this delivery after `seconds`. The next one continues from there."""
    if waited >= seconds:
        raise SchedulerError(reason, "busy", again=True)
    return False


@runtime_checkable
class JobReader(Protocol):
    """A scheduler that can also report what has become of a job. This is optional."""

    async def job(self, name: str, launch: str) -> ScheduledJob | None:
        """Return the state of a submission; None: it is unknown, or of another scheduler."""
        ...


@runtime_checkable
class JobLister(Protocol):
    """A scheduler that can check any number of jobs at a fixed cost. This is optional."""

    async def list_jobs(
        self, known: Collection[str], fleet: Collection[str]
    ) -> dict[str, ListedJob]:
        """Return the jobs that run, wait for nodes of the fleet, or have just ended.

        The `known` ones have their keys, and the others their ids.
        """
        ...


def by_known_keys(jobs: Collection[ListedJob], ids: dict[str, str]) -> dict[str, ListedJob]:
    """Return the answer of `list_jobs`. `ids`: key -> id; several keys may have one id."""
    by_id = {name: job for job in jobs for name in (job.id, *job.parts)}
    known = {key: by_id[name] for key, name in ids.items() if name in by_id}
    taken = {job.id for job in known.values()}
    return {job.id: job for job in jobs if job.id not in taken} | known


@runtime_checkable
class PinnedJobs(Protocol):
    """A scheduler that reports `ScheduledJob.is_pinned`. This is optional."""

    async def unpin(self, name: str, launch: str) -> bool:
        """Let a job have other nodes than at its last restart. Return whether it was changed."""
        ...


@runtime_checkable
class JobLocator(Protocol):
    """A scheduler whose jobs cannot be read by their id, but only by a name. This is optional."""

    async def locate(
        self, name: str, launch: str, namespace: str, jobset: str = ""
    ) -> JobObject | None:
        """Return the object of a submission, which may be deleted; None: it was not found."""
        ...

    def remember(self, name: str, launch: str, found: JobObject) -> None:
        """Note what `locate` has returned, perhaps in another process."""
        ...


@runtime_checkable
class UnstartedWork(Protocol):
    """A scheduler that binds parts of jobs to a node before they start. This is optional."""

    async def bound_jobs(self, node: str) -> dict[str, bool]:
        """Return a node's jobs as `namespace/name`, each with whether it has started there."""
        ...


@runtime_checkable
class SharedNodes(Protocol):
    """A scheduler whose nodes others use and drain too. This is optional."""

    async def empty(self, nodes: Collection[NodeState]) -> set[str]:
        """Return those of the nodes, just read, on which no workload is seen."""
        ...

    async def work_on(self, node: str) -> dict[str, bool]:
        """Return a node's pods or jobs in words, each with whether it is being ended."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class SchedulerEvent:
    """What has happened to some nodes and jobs.

    Attributes:
        reason: in CamelCase.
        text: for operators; empty: it is only for the jobs' owners.
        jobs: their keys; `owner_text`: one sentence for their owners, if something was done.
        private_text: replaces that where other users cannot read it.
        user: who has run the code that this names; a process can claim any job's id.
    """

    id: str
    reason: str
    text: str
    is_warning: bool
    nodes: Collection[str]
    jobs: Collection[str]
    owner_text: str = ""
    private_text: str = ""
    user: int | None = None


@runtime_checkable
class EventRecorder(Protocol):
    """A scheduler that shows events to its users. This is optional."""

    async def record(self, event: SchedulerEvent) -> None: ...


class SchedulerSender:
    """One scheduler behind the deliverer. Checks spares before a restart uses them."""

    def __init__(
        self, scheduler: Scheduler, types: tuple[str, ...], attempts_max: int, check: SpareCheck
    ) -> None:
        self.name = scheduler.name
        self.types = types or TYPES
        self.attempts_max = attempts_max
        self.scheduler = scheduler
        #: Called between the steps of a restart. The deliverer also waits there during a pause.
        self.wait: StepPause = asyncio.sleep
        self._check = check

    async def open(self) -> None:
        await self.scheduler.open()

    async def close(self) -> None:
        await self.scheduler.close()

    async def send(self, row: OutboxRow, now_wall: float) -> Attempt:
        try:
            message = read_message(row.body)
        except UNREADABLE as error:
            reason = f"invalid webhook body: {error}"
            return Attempt(outcome="refused", reason=reason, reason_code="strange_order")
        is_restart = message.type == "job.restart.requested"
        if is_restart and (refusal := await refuse_unfit_spares(self._check, message.data)):
            return refusal
        try:
            if is_restart and isinstance(self.scheduler, SteppedRestarts):
                done = await take_steps(self.scheduler.restart_steps(_timed(message)), self.wait)
            else:
                done = await carry_out(self.scheduler, message)
        except SchedulerError as error:
            return Attempt(
                outcome="retry" if error.again else "refused",
                reason=error.reason,
                reason_code=error.code,
                retry_seconds=error.wait,
                detail=ResultDetail(reason_code=error.code, result="failed"),
            )
        except InputError as error:  # an unreadable token file, which an operator can fix
            return Attempt(outcome="retry", reason=str(error), reason_code="unauthorised")
        return Attempt(
            outcome="accepted",
            reason=done.note,
            reason_code=done.status,
            detail=msgspec.structs.replace(done.detail, result=done.status),
        )


async def carry_out(scheduler: Scheduler, message: Message) -> Done:
    """Call the method of the scheduler that a webhook asks for."""
    match message.type:
        case "node.quarantine.requested":
            return await scheduler.quarantine(message.data)
        case "node.drain.requested":
            return await scheduler.drain(message.data)
        case "node.release.requested":
            return await scheduler.release(message.data)
        case "job.restart.requested":
            return await scheduler.restart(_timed(message))
        case "test":
            return Done(status="done", note=f"{len(await scheduler.nodes())} nodes found")
        case _:
            return Done(status="already", note=f"schedulers do not handle {message.type}")


def _timed(message: Message) -> Data:
    try:
        decided = datetime.fromisoformat(message.timestamp).astimezone(UTC)
    except ValueError:
        return message.data
    return TimedOrder(**msgspec.structs.asdict(message.data), decided=decided)


def order_node(order: Data) -> str:
    """Return the node that the order is about."""
    if not order.node:
        raise SchedulerError("the order names no node", "no_such_node", again=False)
    return order.node


def order_job(order: Data) -> str:
    """Return the job that the order is about."""
    if not order.job:
        raise SchedulerError("the order names no job", "no_such_job", again=False)
    return order.job


def still_needed(order: Data, nodes: Iterable[str], *, exact: bool) -> bool:
    """Return whether an order for an older attempt must be carried out all the same.

    A second fault may be found before the job reports its new attempt. The leader then orders a
    restart of the old attempt, with a higher fence. It is needed if the running attempt uses
    nodes that the order replaces.

    Args:
        nodes: of the running attempt.
        exact: the scheduler places slots where the order specifies, so nodes that are missing count
            as well.
    """
    used = set(nodes)
    replaced = {item.from_ for item in order.replace} - {item.to for item in order.replace}
    wanted = {node for node in order.slots if node} if exact else set()
    return bool(used & replaced) or (bool(used) and not wanted <= used)
