"""Slurm: drain nodes with a reason, and requeue jobs without the nodes that they leave.

Slurm places the job. It is asked for the nodes that an order names, and fills the other slots
itself. A job that it leaves waiting gets any nodes, and keeps its place in the queue.

A job's attempt is its restart count plus one. Slurm requeues a job by itself when it finds a node
down, so the job is held first (`requeuehold`); a job that is already pending is used as it is. The
job's comment carries fence and stage, as a compare-and-swap.

The rank map keeps the order of the ranks. The batch script `deploy/slurm/train.sbatch` reads it if
it belongs to the same submission, and sets `OUTRIDER_ATTEMPT` to `$((SLURM_RESTART_COUNT + 1))`.
"""

import asyncio
import contextlib
import re
import time
import zlib
from collections.abc import Awaitable, Callable, Collection, Iterable, Set
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from alerts.schedulers.base import (
    POLL_SECONDS,
    Done,
    NodeState,
    RestartSteps,
    SchedulerError,
    SchedulerEvent,
    TimedOrder,
    by_known_keys,
    job_over,
    not_yet,
    order_job,
    order_node,
    still_needed,
    take_steps,
)
from alerts.schedulers.drain_reason import read_fence, reason_text
from alerts.schedulers.ranks import (
    DamagedError,
    RankMap,
    is_consistent,
    make_map,
    nodes_before,
    read_hosts,
    read_map,
    with_named_nodes,
    write_map,
)
from alerts.schedulers.slurm_api import SlurmApi, SlurmJob, SlurmNode, choose_job, make_api
from alerts.schedulers.slurm_requeues import (
    ends_with_its_program,
    find_successor,
    logs_at_risk,
    next_logs,
)
from alerts.schedulers.slurm_states import (
    BLOCKING_REASONS,
    ENDED,
    FAILED,
    FAILED_PROLOG,
    FAILED_STARTS,
    RUNNING,
    SUSPENDED,
    UNFIT_NODES,
    end_reason,
    job_state,
)
from alerts.webhook_schema import Data
from detectors.core.leader.scheduler_view import LISTED_ENDS, ListedJob, ScheduledJob
from outrider.catalogue import FAULTS
from outrider.config.targets import SlurmTarget
from outrider.incidents import ResultDetail
from outrider.incidents.order_failures import HAS_SUCCESSOR
from outrider.model.job_keys import id_of, job_id_of, name_of, spare_of

#: How long steps on healthy nodes may take to end, seconds. After that, silent nodes are set
#: DOWN, so that the job can leave them.
STEPS_END_SECONDS: Final = 3.0
#: How long a job's placement is not saved again, seconds: when all nodes of a switch are drained.
JOBS_SECONDS: Final = 2.0
#: So many nodes are read one by one, and more in one request for all.
FEW_NODES: Final = 4
#: Pause between the end of one attempt and the start of the next, seconds. A node refuses a job
#: whose credential was made in the second in which it ended the job's steps before ("Job credential
#: revoked"), and the job then fails.
CREDENTIAL_SECONDS: Final = 1.1
#: A node in a reservation with the flag MAINT, in both spellings.
_MAINTENANCE: Final = ("MAINT", "MAINTENANCE")
#: States of a node that takes no work. scontrol's lines and its JSON spell some of them
#: differently (`NODE_STATES` in Slurm's data parser).
_OUT: Final = frozenset(
    {"DRAIN", "DOWN", "FAIL", *_MAINTENANCE, "POWERED_DOWN", "NOT_RESPONDING", "FUTURE"}
)
_SILENT: Final = frozenset({"NOT_RESPONDING", "NO_RESPOND"})
_OWNER_PREFIX: Final = "Outrider: "
#: How long one list of all allocations serves the alerts of all nodes, seconds.
WORK_SECONDS: Final = 10.0


@dataclass(slots=True, eq=False)
class _Requeue:
    """How far one order has come. Each step reads the job again: a pause may lie between two.

    Attributes:
        restarts: the job's count when the order was checked, and later when the job was placed.
        nodes: of each slot; `required`, `excluded`: what Slurm is asked for.
        before: the job when the order was checked; `logs`: where its next attempt writes.
        earlier_result: the order was carried out before, and only its start is still watched.
    """

    order: Data
    number: int = 0
    restarts: int = 0
    nodes: list[str] = field(default_factory=list)
    required: list[str] = field(default_factory=list)
    excluded: set[str] = field(default_factory=set)
    before: SlurmJob | None = None
    logs: dict[str, str] = field(default_factory=dict)
    problem: str = ""
    has_held: bool = False
    has_run: bool = False
    earlier_result: Done | None = None


class SlurmScheduler:
    """See `alerts.schedulers.base.Scheduler`.

    Args:
        polls: the client for what is read at intervals; by default `api`.
        sleep, clock: replaced in tests.
    """

    def __init__(
        self,
        target: SlurmTarget,
        api: SlurmApi,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        clock: Callable[[], float] = time.monotonic,
        polls: SlurmApi | None = None,
    ) -> None:
        self.name = target.name
        self._target = target
        self._api = api
        self._polls = polls or api
        #: When all jobs were last read for alerts, and those of each node.
        self._work: tuple[float, dict[str, dict[str, bool]]] = (float("-inf"), {})
        self._reading_work = asyncio.Lock()
        #: Of each node, at the last reading of all.
        self._partitions: dict[str, tuple[str, ...]] = {}
        #: Id of a job with a record -> the nodes that any list has shown for it.
        self._listed_nodes: dict[str, set[str]] = {}
        #: Job -> when a list first showed it running, seconds since 1970.
        self._first_runs: dict[int, float] = {}
        self._sleep = sleep
        self._clock = clock
        self._folder = Path(target.rank_map_dir)
        #: Job -> when its placement was last saved.
        self._saved_t: dict[str, float] = {}
        self._under_way: list[_Requeue] = []
        #: Held from the last look for a later order until a job is released.
        self._releasing = asyncio.Lock()

    async def open(self) -> None:
        for api in {self._api, self._polls}:
            await api.open()

    async def close(self) -> None:
        for api in {self._api, self._polls}:
            await api.close()

    async def nodes(self) -> dict[str, NodeState]:
        nodes = await self._polls.nodes()
        self._partitions = {node.name: node.partitions for node in nodes}
        return {node.name: _node_state(node) for node in nodes}

    async def node(self, name: str) -> NodeState | None:
        try:
            return _node_state(await self._api.node(name))
        except SchedulerError as error:
            if error.code != "no_such_node":
                raise
            return None

    async def job(self, name: str, launch: str) -> ScheduledJob | None:
        if (number := self._number(name, launch)) is None:
            return None
        try:
            job = await self._polls.job(number)
        except SchedulerError as error:
            if error.code != "no_such_job":
                raise
            return ScheduledJob(state="gone")
        is_pinned = await self._exclusions_without_pins(job) is not None
        is_counted = "SUSPENDED" in job.states or job_state(job.states) == "running"
        return msgspec.structs.replace(
            _scheduled(job),
            is_pinned=is_pinned,
            can_restart=job.requeue,
            gpus=job.gpus,
            switched_wall=job.suspend_wall,
            # Slurm's clock of the job keeps running after a signal.
            ran_seconds=job.seconds_before_suspend if is_counted and job.suspend_wall else None,
        )

    async def list_jobs(
        self, known: Collection[str], fleet: Collection[str]
    ) -> dict[str, ListedJob]:
        jobs = await self._polls.allocations()
        self._first_runs = {
            job.job_id: self._first_runs.get(job.job_id) or time.time()
            for job in jobs
            if job.state == "running" or job.job_id in self._first_runs
        }
        if not self._partitions and not all(job.nodes for job in jobs):
            await self.nodes()
        partitions = {name for node in fleet for name in self._partitions.get(node, ())}
        listed = [
            ListedJob(
                job.name, str(job.job_id), job.nodes, job.user, state=job.state, reason=job.reason
            )
            for job in jobs
            if job.state is not None and (job.state == "running" or not spare_of(job.comment))
            if job.nodes or not partitions.isdisjoint(job.partitions.split(","))
        ]
        ids = {key: str(self._number(name_of(key), id_of(key))) for key in known}
        found = by_known_keys(listed, ids)
        self._listed_nodes = {
            job.id: self._listed_nodes.get(job.id, set()).union(job.nodes)
            for key, job in found.items()
            if key in ids
        }
        # A requested spare holds a node as a part of its job, but does not answer for that job.
        parts = {str(job.job_id): (of,) for job in jobs if (of := spare_of(job.comment))}
        return found | {
            key: msgspec.structs.replace(job, parts=parts[job.id])
            for key, job in found.items()
            if job.id in parts
        }

    async def empty(self, nodes: Collection[NodeState]) -> set[str]:
        return {node.node for node in nodes if not node.busy}

    async def work_on(self, node: str) -> dict[str, bool]:
        async with self._reading_work:
            if self._clock() >= self._work[0] + WORK_SECONDS:
                work: dict[str, dict[str, bool]] = {}
                for job in await self._polls.allocations():
                    for name in () if job.state in LISTED_ENDS else job.nodes:
                        text = f"job {job.reference} ({job.name}) of user {job.user}"
                        work.setdefault(name, {})[text] = job.state == "ending"
                self._work = (self._clock(), work)
        return self._work[1].get(node, {})

    async def record(self, event: SchedulerEvent) -> None:
        """Tell owners in their job's record, which all users can read, and in its log."""
        text = f"{_OWNER_PREFIX}{event.owner_text}"
        numbers = (self._number(name_of(key), id_of(key)) for key in event.jobs)
        for number in filter(None, numbers) if event.owner_text else ():
            with contextlib.suppress(SchedulerError):
                job = await self._api.job(number)
                is_foreign = self._target.check_user and event.user not in (None, 0, job.user)
                if is_foreign or (job.admin_comment == text and not event.private_text):
                    continue
                is_ours = not job.admin_comment or job.admin_comment.startswith(_OWNER_PREFIX)
                if is_ours and not await self._comment(job, text):
                    await self._api.comment_ended_job(number, text)
                if "RUNNING" in job.states:
                    private = _OWNER_PREFIX + (event.private_text or event.owner_text)
                    await self._api.command("notify", str(number), private)

    async def _comment(self, job: SlurmJob, text: str) -> bool:
        """Set a job's `AdminComment`, and return whether it has not ended yet."""
        try:
            await self._api.update(f"JobId={job.reference}", f"AdminComment={text}")
        except SchedulerError as error:
            if error.code != "job_over":
                raise
            return False
        return True

    async def unpin(self, name: str, launch: str) -> bool:
        if (number := self._number(name, launch)) is None:
            return False
        job = await self._api.job(number)
        if (excluded := await self._exclusions_without_pins(job)) is not None:
            await self._take_any_nodes(job, excluded)
        return excluded is not None

    async def _exclusions_without_pins(self, job: SlurmJob) -> set[str] | None:
        """Return the nodes that a job must still avoid; None: no pin of Outrider's holds it up.

        Slurm changes the lists only of a pending job, so a pre-emption queues a job with those of
        its last restart.
        """
        is_ordered = any(job.job_id == requeue.number for requeue in self._under_way)
        if is_ordered or not (_is_released(job) and _is_passed_over(job)):
            return None
        users = _excluded_by_user(job)
        excluded = users | await self._not_drained(set(job.excluded) - users)
        return excluded if _has_our_pins(job) or excluded != set(job.excluded) else None

    def _number(self, name: str, launch: str) -> int | None:
        number = job_id_of(launch) or str(self._target.jobs.get(name, name))
        return int(number) if number.isdecimal() else None

    async def quarantine(self, order: Data) -> Done:
        return await self.drain(order)

    async def drain(self, order: Data) -> Done:
        node = await self._api.node(order_node(order))
        if "DRAIN" in node.states:
            before = read_fence(node.reason)
            if before is None:
                note = f"{node.name} was not drained by Outrider: {node.reason}"
                return Done(status="already", note=note)
            if before > order.fence:
                return Done(status="old_fence", note=node.reason)
            if before == order.fence:
                return Done(status="already", note=node.reason)
        reason = f"Reason={reason_text(order)}"
        await self._api.update(f"NodeName={node.name}", "State=DRAIN", reason)
        problem = await self._save_rank_maps(order)
        return Done(status="done", note=f"{node.name} is drained{problem}")

    async def release(self, order: Data) -> Done:
        node = await self._api.node(order_node(order))
        if not node.states & {"DRAIN", "DOWN"}:
            return Done(status="already", note=f"{node.name} is in service")
        before = read_fence(node.reason)
        if before is None:
            note = f"{node.name} was not drained by Outrider and stays drained: {node.reason}"
            return Done(status="already", note=note)
        if before > order.fence:
            return Done(status="old_fence", note=node.reason)
        await self._api.update(f"NodeName={node.name}", "State=RESUME")
        return Done(status="done", note=f"{node.name} is in service again")

    async def restart(self, order: Data) -> Done:
        return await take_steps(self.restart_steps(order), self._sleep)

    async def restart_steps(self, order: Data) -> RestartSteps:
        order = msgspec.structs.replace(order, launch=order.launch and job_id_of(order.launch))
        requeue = _Requeue(order)
        # Two nodes that fail together cause two orders; the later one replaces both nodes.
        self._under_way.append(requeue)
        try:
            yield await self._check_order(requeue) or 0.0
            if requeue.earlier_result is None:
                yield partial(self._end_attempt, requeue)
                yield await self._place(requeue) or CREDENTIAL_SECONDS
                yield await self._let_start(requeue) or POLL_SECONDS
            yield partial(self._check_start, requeue)
        finally:
            self._under_way.remove(requeue)

    async def _check_order(self, requeue: _Requeue) -> Done | None:
        """Find the job, and what is left to do for it. This step changes nothing."""
        order = requeue.order
        job = await self._find_job(order_job(order), order)
        if job is None:
            note = f"job {order.launch} has ended (forgotten by Slurm)"
            detail = ResultDetail(reason_code="no_such_job")
            return Done(status="job_over", note=note, detail=detail)
        if (order.launch == str(job.job_id) and job.states & ENDED) or _stays_failed(job, order):
            return _has_ended(job)
        if self._target.check_user and order.user not in (None, 0, job.user):
            reason = f"{order.job} runs as user {order.user}, who did not submit job {job.job_id}"
            raise SchedulerError(reason, "foreign_job", again=False)
        if (done := _already_done(job, order)) is not None:
            if done.status != "already" or "PENDING" not in job.states:
                return done
            requeue.number = job.job_id
            requeue.earlier_result = done
            return None
        if _is_elsewhere(job, order) and not self._has_run_there(job, order):
            reason = f"job {job.job_id} has none of the nodes on which {order.job} ran"
            if job.states & RUNNING and job.restarts >= (order.attempt or 1):
                return Done(status="old_attempt", note=reason)  # Slurm has moved it by itself
            if self._listed_nodes.get(str(job.job_id), set()).isdisjoint(nodes_before(order)):
                raise SchedulerError(reason, "foreign_job", again=False)
        requeue.number = job.job_id
        async with self._releasing:  # an earlier order may have released the job since
            job = await self._api.job(job.job_id)
        _check_can_be_requeued(job)
        if order.only_if_running and _is_held_by_others(job):
            reason = f"job {job.job_id} is held in Slurm, and a requeue would undo that"
            raise SchedulerError(reason, "suspended", again=False)
        requeue.before = job
        if done := await self._if_continued(requeue):
            return done
        requeue.logs = await self._logs_at_risk(job, order)
        requeue.restarts = job.restarts
        requeue.nodes, requeue.problem = self._next_slots(job, order)
        await self._check_nodes(job, order)
        return None

    async def _if_continued(self, requeue: _Requeue) -> Done | None:
        """Return the result for a job that has a successor, and cancel it if it was held for us."""
        job, order = requeue.before, requeue.order
        is_healthy = order.fault == "job.planned_stop" and job is not None and not job.failed_wall
        if job is None or job.user is None or is_healthy or _is_requeued(job):
            return None
        decided_wall = order.decided.timestamp() if isinstance(order, TimedOrder) else time.time()
        others = await self._api.jobs_of(job.user)
        number = find_successor(
            job, others, decided_wall, self._first_runs, is_held=requeue.has_held
        )
        if number is None:
            return None
        if requeue.has_held:
            await self._api.cancel_job(job.reference)
        note = f"job {job.job_id} is not started again: job {number} may continue it"
        return Done(status="job_over", note=note, detail=ResultDetail(reason_code=HAS_SUCCESSOR))

    async def _logs_at_risk(self, job: SlurmJob, order: Data) -> dict[str, str]:
        """Return `logs_at_risk`. Raises SchedulerError rather than lose a file unasked."""
        if not job.requeue:
            return {}
        try:
            script = await self._api.script(job.reference)
        except SchedulerError as error:
            if error.code == "unreachable":
                raise
            script = ""
        fault = FAULTS.get(order.fault or "")
        may_go_on = "RUNNING" in job.states and not (fault and fault.loses_host)
        if order.only_if_running and may_go_on and not ends_with_its_program(script):
            reason = "its script may have work left after the program, which a requeue would skip"
            raise SchedulerError(reason, "not_supported", again=False)
        logs = logs_at_risk(job, script)
        try:
            if "StdErr" in logs:  # it changes nothing, and Slurm 22.05 does not know the key
                await self._api.update(f"JobId={job.reference}", f"StdErr={job.errors}")
        except SchedulerError as error:
            if error.code == "not_supported" and order.only_if_running:
                reason = f"a requeue would empty {job.errors}: submit with --open-mode=append"
                raise SchedulerError(reason, "not_supported", again=False) from None
            if error.code == "not_supported":
                del logs["StdErr"]
        return logs

    def _has_run_there(self, job: SlurmJob, order: Data) -> bool:
        """Return whether the rank map ties a job to an order whose nodes it no longer has.

        Either an earlier order has placed the job, or it had one of these nodes at a drain:
        Slurm removes a node that is down from the allocation of a job with `--no-kill`.
        """
        try:
            saved = read_map(self._folder, order_job(order))
        except DamagedError:
            return False
        if saved is None or saved.launch != str(job.job_id):
            return False
        return saved.fence > 0 or not set(saved.nodes).isdisjoint(nodes_before(order))

    async def _end_attempt(self, requeue: _Requeue, waited: float) -> Done | bool:
        """Bring the job into the queue and hold it there, until its steps have ended."""
        job = await self._api.job(requeue.number)
        if _stays_failed(job, requeue.order):
            return _has_ended(job)
        # A job that was pending starts without another restart, also just before its hold.
        if "RUNNING" in job.states and (done := _if_started(job, requeue)):
            if requeue.has_held and job.held:
                await self._api.command("release", job.reference)
            return done
        # COMPLETING hides that a person has cancelled the job, and a requeue would undo that.
        may_be_over = not _is_requeued(job) and job.states & {"COMPLETING", *ENDED}
        if not (may_be_over or (_is_requeued(job) and job.held)):
            if done := self._if_superseded(job, requeue.order):
                return done
            _check_can_be_requeued(job)
            if requeue.order.only_if_running:  # tells this hold from a person's, after a crash too
                ours = set(job.excluded) - _excluded_by_user(job)
                mark = _comment(job, _Requeue(requeue.order, excluded=ours), "ending")
                await self._api.update(f"JobId={job.reference}", f"Comment={mark}")
            requeue.has_held = True
            job = await self._hold(job)  # has no effect if the job has ended since it was read
        if "COMPLETING" not in job.states and job.states & {"PENDING", *ENDED}:
            return True
        if waited >= STEPS_END_SECONDS and not requeue.order.end_first:
            await self._set_silent_nodes_down(requeue.order)
        reason = f"job {job.job_id} is still {'+'.join(sorted(job.states))}"
        return not_yet(waited, self._target.settle_seconds, reason)

    async def _place(self, requeue: _Requeue) -> Done | None:
        """Write the rank map, and ask for the order's nodes."""
        order = requeue.order
        job = await self._api.job(requeue.number)
        # Its script may have submitted a successor while it was ended.
        if done := self._if_overtaken(job, order) or await self._if_continued(requeue):
            return done
        requeue.restarts = job.restarts
        # Open slots keep their former node in the rank map, until Slurm has chosen.
        vacant = order.suspects().union(item.from_ for item in order.replace if item.to is None)
        self._write_map(requeue, requeue.nodes, is_final=vacant.isdisjoint(requeue.nodes))
        requeue.required = [node for node in dict.fromkeys(requeue.nodes) if node not in vacant]
        users = _excluded_by_user(job)
        left = order.suspects().union(item.from_ for item in order.replace)
        requeue.excluded = await self._not_drained(left - set(requeue.required) - users)
        # Only now is the count final: the job may have started since the order was checked.
        logs = next_logs(requeue.logs, job.restarts + 1)
        await self._api.update(
            f"JobId={job.reference}",
            f"ReqNodeList={','.join(requeue.required)}",
            _exclusion(users | requeue.excluded),
            *(f"{key}={path}" for key, path in logs.items()),
            f"Comment={_comment(job, requeue, 'placed')}",
        )
        return None

    async def _let_start(self, requeue: _Requeue) -> Done | None:
        """Release the job, unless that is left to a later order."""
        async with self._releasing:
            job = await self._api.job(requeue.number)
            if done := self._if_overtaken(job, requeue.order):
                return done
            await self._release(job, f"Comment={_comment(job, requeue, 'released')}")
        return None

    def _write_map(self, requeue: _Requeue, nodes: list[str], *, is_final: bool = True) -> None:
        order = requeue.order
        if nodes:
            ranks = make_map(
                order_job(order), requeue.restarts + 1, order.fence, nodes, str(requeue.number)
            )
            write_map(self._folder, ranks, is_final=is_final)

    def _if_overtaken(self, job: SlurmJob, order: Data) -> Done | None:
        """Return the result if a later order or a person has taken over a job that was held."""
        return self._if_superseded(job, order) or (
            None if "PENDING" in job.states else _moved_on(job)
        )

    def _if_superseded(self, job: SlurmJob, order: Data) -> Done | None:
        fences = [other.order.fence for other in self._under_way if other.number == job.job_id]
        if max([read_fence(job.comment) or 0, *fences]) > order.fence:
            return Done(status="old_fence", note=f"a later order restarts job {job.job_id}")
        return None

    async def _save_rank_maps(self, order: Data) -> str:
        """Save the placement of the jobs that a drain concerns, before Slurm requeues them.

        Returns:
            What could not be saved, for operators. The order of a restart has the placement too.
        """
        now = self._clock()
        self._saved_t = {key: t for key, t in self._saved_t.items() if now <= t + JOBS_SECONDS}
        keys = [key for key in order.job_keys if key not in self._saved_t]
        self._saved_t |= dict.fromkeys(keys, now)
        problem = ""
        for key in keys:
            try:
                await self._save_rank_map(name_of(key), id_of(key))
            except SchedulerError as error:
                problem = f"; {error}"
                if error.code == "unreachable":
                    break
        return problem

    async def _save_rank_map(self, name: str, launch: str) -> None:
        if (number := self._number(name, launch)) is None:
            return
        job = await self._api.job(number)
        if not _allocation(job):
            return
        saved = self._read_map(name, job)
        if saved is None or (saved.attempt <= job.restarts and set(saved.nodes) != set(job.nodes)):
            slots = _block_distribution(job)
            write_map(self._folder, make_map(name, job.restarts + 1, 0, slots, str(job.job_id)))

    def _read_map(self, name: str, job: SlurmJob) -> RankMap | None:
        """Return the rank map of a job; None if there is none, or only that of an earlier job."""
        saved = read_map(self._folder, name)
        return saved if saved is None or saved.launch in ("", str(job.job_id)) else None

    async def _find_job(self, name: str, order: Data) -> SlurmJob | None:
        """Return the job by its number in the order or the configuration, or by its name.

        None: Slurm no longer has the job that the order is about. Another job with its name is not
        meant.
        """
        if order.launch is not None and order.launch.isdecimal():
            try:
                return await self._api.job(int(order.launch))
            except SchedulerError as error:
                if error.code != "no_such_job":
                    raise
                return None
        number = self._target.jobs.get(name) or (int(name) if name.isdecimal() else None)
        if number is not None:
            return await self._api.job(number)
        jobs = [job for job in await self._api.jobs() if job.name == name]
        if not jobs:
            raise SchedulerError(f"Slurm has no job called {name}", "no_such_job", again=False)
        nodes = {node for item in order.replace for node in (item.from_, item.to) if node}
        chosen = choose_job(jobs, nodes | set(nodes_before(order)))
        return await self._api.job(chosen.job_id)  # another job's comment can forge a listed one

    def _next_slots(self, job: SlurmJob, order: Data) -> tuple[list[str], str]:
        """Return the node of each slot with the order's spares, and a note for operators.

        The list is empty if the placement of the ranks is unknown.
        """
        note = ""
        try:
            saved = self._read_map(order_job(order), job)
        except DamagedError as error:
            slots = self._rebuild_slots(job, order, error)
            note = f"; {error}: it is written again"
        else:
            if saved is not None and saved.fence >= order.fence:
                return list(saved.nodes), note
            slots = self._current_slots(saved, job, order)
        return with_named_nodes(slots, order.replace) if slots else [], note

    async def _check_nodes(self, job: SlurmJob, order: Data) -> None:
        """Raise SchedulerError if a spare does not exist, or if the job had better keep its nodes.

        A job that can do without a new node gives up its allocation only if some node is idle.
        Whether it may have that one, only Slurm knows; a reserved one needs a reservation.
        """
        await self._read_nodes({item.to for item in order.replace if item.to})
        can_stay = order.placement is not None and order.placement.can_stay
        if can_stay and job.states & RUNNING and order.replace:
            nodes = await self._api.nodes()
            own = set(job.nodes)
            is_reserved = any("RESERVED" in node.states for node in nodes if node.name in own)
            if not any(
                "IDLE" in node.states and "DRAIN" not in node.states
                for node in nodes
                if job.partition in node.partitions
                if is_reserved or "RESERVED" not in node.states
            ):
                reason = f"no node of the partition {job.partition} is idle"
                raise SchedulerError(reason, "no_spare", again=False)

    async def _read_nodes(self, names: Set[str]) -> list[SlurmNode]:
        """Return these nodes. Raises SchedulerError for one that Slurm does not have."""
        if len(names) <= FEW_NODES:
            return [await self._api.node(name) for name in sorted(names)]
        nodes = [node for node in await self._api.nodes() if node.name in names]
        if unknown := names - {node.name for node in nodes}:
            reason = f"no node is called {', '.join(sorted(unknown))}"
            raise SchedulerError(reason, "no_such_node", again=False)
        return nodes

    @staticmethod
    def _current_slots(saved: RankMap | None, job: SlurmJob, order: Data) -> list[str]:
        placed = nodes_before(order)
        allocation = _allocation(job)
        # The order has what agents and launchers saw; a saved map has only what was planned.
        if placed and (order.attempt == job.restarts + 1 or (order.placement and not allocation)):
            return placed
        if saved is not None:
            known = set(saved.nodes)
            if known == set(allocation) or (not allocation and known >= set(job.nodes)):
                return list(saved.nodes)
        # A job that Slurm requeued has no nodes any more; the order still contains them.
        return _block_distribution(job) if allocation else placed

    def _rebuild_slots(self, job: SlurmJob, order: Data, error: DamagedError) -> list[str]:
        """Return the node of each slot without the damaged rank map.

        Uses the first consistent source: the host file, the order (the leader's record), or
        Slurm's default distribution for a job that was never restarted.

        Raises:
            DamagedError: none is consistent; the message says what to do.
        """
        sources = (
            read_hosts(self._folder, order_job(order)),
            nodes_before(order),
            _block_distribution(job) if _allocation(job) else [],
        )
        for slots in sources:
            if is_consistent(slots, _allocation(job), order.replace):
                return slots
        advice = (
            ", and neither the host file, the order nor Slurm has the placement of the ranks."
            " Restore a copy of it, or remove it with its .hosts and .env files (the ranks are then"
            " placed again), then run `outrider outbox retry --all`"
        )
        raise DamagedError(error.path, error.why, advice)

    async def _hold(self, job: SlurmJob) -> SlurmJob:
        """Requeue and hold the job in one step, so that Slurm does not start it meanwhile."""
        number = job.reference
        try:
            await self._api.command(*_hold_command(job), number)
        except SchedulerError as error:
            # Slurm may have requeued it in between, or a person may have cancelled it.
            job = await self._api.job(job.job_id)
            if error.code == "job_over" and job.states & {*ENDED, "COMPLETING"}:
                return job
            if not _is_requeued(job):
                raise
            if not job.held:
                await self._api.command("hold", number)
        return await self._api.job(job.job_id)

    async def _set_silent_nodes_down(self, order: Data) -> None:
        """Let a job leave the faulty nodes that will never report the end of its steps.

        Slurm requeues all jobs of a node that is DOWN, even if they still run there. So this is not
        for one that has other jobs, or that only runs a long Epilog.
        """
        fault = FAULTS.get(order.fault or "")
        for node in await self._read_nodes(order.faulty_nodes()):
            is_lost = fault and fault.loses_host and order.subject.node in (None, node.name)
            if "DOWN" in node.states or not (is_lost or node.states & _SILENT):
                continue
            jobs = await self._api.allocations()
            others = (job for job in jobs if node.name in job.nodes and not spare_of(job.comment))
            if not any(job.state in ("running", "suspended") for job in others):
                reason = node.reason or reason_text(order)
                await self._api.update(f"NodeName={node.name}", "State=DOWN", f"Reason={reason}")

    async def _not_drained(self, names: set[str]) -> set[str]:
        """Return the nodes that need an exclusion. A drained one would keep it after its repair."""
        return {node.name for node in await self._read_nodes(names) if "DRAIN" not in node.states}

    async def _release(self, job: SlurmJob, *changes: str) -> None:
        name = f"JobId={job.reference}"
        await self._api.command("release", job.reference)
        try:
            # By default a requeued job waits two minutes (BeginTime).
            await self._api.update(name, "StartTime=now", *changes)
        except SchedulerError as error:
            if error.code != "not_pending":
                raise
            if changes:
                await self._api.update(name, *changes)  # it has started already

    async def _check_start(self, requeue: _Requeue, waited: float) -> Done | bool:
        """See whether the job runs, and let it have more nodes the longer it waits.

        Raises:
            SchedulerError: it stays in the queue; or its nodes refused it, and the next delivery
                requeues it again.
        """
        order = requeue.order
        number = requeue.number
        job = await self._api.job(number)
        if job.states & FAILED:
            reason = f"job {number} did not start: {'+'.join(sorted(job.states))}"
            raise SchedulerError(reason, "busy", again=True)
        if job.states & ENDED:
            reason = f"job {number} has ended meanwhile: {'+'.join(sorted(job.states))}"
            raise SchedulerError(reason, "job_over", again=False)
        if read_fence(job.comment) != order.fence:
            return self._started(requeue, ())
        if requeue.has_run and "RUNNING" in job.states:  # nodes refuse a job within milliseconds
            return self._started(requeue, job.nodes)
        requeue.has_run = "RUNNING" in job.states
        share = waited / max(3 * POLL_SECONDS, self._target.start_seconds)
        if share >= 1 / 3 and _is_passed_over(job):
            kept = _still_excluded(job, order, is_late=share >= 2 / 3)
            if _has_our_pins(job) or job.held or kept != set(job.excluded):
                await self._take_any_nodes(job, kept)
        if share < 1:
            return False
        if "PENDING" not in job.states:
            return self._started(requeue, ())  # its nodes are booting, or it was requeued again
        if job.held and (kept := _never_taken(job, order)) != set(job.excluded):
            await self._api.update(f"JobId={job.reference}", _exclusion(kept))
        reason = f"job {number} waits in the queue for any nodes: {job.reason or 'no reason given'}"
        raise SchedulerError(reason, "pending", again=False)

    def _started(self, requeue: _Requeue, allocation: tuple[str, ...]) -> Done:
        """Write where the ranks are, if that is known, and return the result."""
        nodes = _placed_on(requeue.nodes, allocation)
        self._write_map(requeue, nodes)
        attempt = requeue.restarts + 1
        placement = ",".join(nodes) or "nodes that Slurm chooses"
        note = f"job {requeue.number} starts attempt {attempt} on {placement}{requeue.problem}"
        detail = ResultDetail(attempt=attempt, nodes=tuple(nodes))
        return requeue.earlier_result or Done(status="done", note=note, detail=detail)

    async def _take_any_nodes(self, job: SlurmJob, excluded: Set[str]) -> None:
        """Let a job that waits have any nodes but the excluded ones."""
        changes = [_exclusion(excluded)]
        if _has_our_pins(job):
            changes += ["ReqNodeList=", f"Comment={_without_pins(job.comment)}"]
        try:
            await self._api.update(f"JobId={job.reference}", *changes)
            if job.held:
                await self._release(job)
        except SchedulerError as error:
            if error.code != "not_pending":
                raise


def _check_can_be_requeued(job: SlurmJob) -> None:
    """Raise SchedulerError if a requeue would do harm, or if it is not known what it would do."""
    if job.states & SUSPENDED:
        reason = f"job {job.job_id} is suspended in Slurm, and a requeue would undo that"
        raise SchedulerError(reason, "suspended", again=False)
    if not (job.requeue or "PENDING" in job.states):
        reason = f"job {job.reference} was submitted with --no-requeue: Slurm cannot restart it"
        raise SchedulerError(reason, "not_supported", again=False)
    if job.is_heterogeneous:  # an update by the leader's id would pin every component alike
        reason = f"job {job.job_id} is heterogeneous: requeue it with `scontrol requeue`"
        raise SchedulerError(reason, "not_supported", again=False)
    if job_state(job.states) is None:
        reason = f"job {job.job_id} has the unknown state {'+'.join(sorted(job.states))}"
        raise SchedulerError(reason, "strange_answer", again=True)


def _is_held_by_others(job: SlurmJob) -> bool:
    is_ours = read_fence(job.comment) is not None and not _is_released(job)
    return job.held and _is_requeued(job) and not (is_ours or _may_be_released(job))


def _stays_failed(job: SlurmJob, order: Data) -> bool:
    """Return whether Slurm has recorded a failure that may have started the job's dependants."""
    return order.only_if_running and bool(job.states & FAILED) and not _is_requeued(job)


def _has_ended(job: SlurmJob) -> Done:
    state = "+".join(sorted(job.states))
    return job_over(f"job {job.job_id} has ended ({state})", "COMPLETED" in state)


def _if_started(job: SlurmJob, requeue: _Requeue) -> Done | None:
    return _moved_on(job) if job.restarts > requeue.restarts else _already_done(job, requeue.order)


def _moved_on(job: SlurmJob) -> Done:
    if job.states & ENDED:
        return job_over(f"job {job.job_id} has ended meanwhile", "COMPLETED" in job.states)
    return Done(status="old_attempt", note=f"job {job.job_id} was started meanwhile")


def _still_excluded(job: SlurmJob, order: Data, *, is_late: bool) -> set[str]:
    """Return the nodes that a waiting job still avoids.

    It gives up the nodes that it asked for first, and takes suspects last: the one on which it has
    just failed after all others.
    """
    if job.required and not is_late:
        return set(job.excluded)
    left = {item.from_ for item in order.replace}
    avoids_left = not (is_late or order.suspects() <= left)
    return _never_taken(job, order) | (left.intersection(job.excluded) if avoids_left else set())


def _exclusion(nodes: Set[str]) -> str:
    return f"ExcNodeList={','.join(sorted(nodes))}"


def _never_taken(job: SlurmJob, order: Data) -> set[str]:
    """Return the excluded nodes but for those that a job takes again if it gets no others."""
    last_choices = order.suspects().union(order.placement.avoided if order.placement else ())
    return _excluded_by_user(job) | (set(job.excluded) - last_choices)


def _may_be_released(job: SlurmJob) -> bool:
    """Return whether a job is held for the nodes that it requires.

    Each failed Prolog drains a node, so a job that fails on nodes of Slurm's choice stays held.
    """
    is_pinned = _has_our_pins(job) and _is_released(job)
    return job.held and (job.reason == UNFIT_NODES or (job.reason == FAILED_PROLOG and is_pinned))


def _is_passed_over(job: SlurmJob) -> bool:
    """Return whether a job waits for nodes.

    Until its begin time it waits anyway, and its former nodes may still have its copies.
    """
    is_waiting = _may_be_released(job) or not (job.held or job.reason == "BeginTime")
    return "PENDING" in job.states and is_waiting


def _placed_on(slots: list[str], allocation: tuple[str, ...]) -> list[str]:
    """Return the node of each slot as `deploy/slurm/train.sbatch` places them in an allocation."""
    allocated = set(allocation)
    planned = set(slots)
    lost = [node for node in dict.fromkeys(slots) if node not in allocated]
    new = [node for node in allocation if node not in planned]
    moved = dict(zip(lost, new, strict=False))
    return [moved.get(node, node) for node in slots] if len(moved) == len(lost) else []


def _allocation(job: SlurmJob) -> tuple[str, ...]:
    """Return all nodes of a job, or none: an ending job lists only those that are not yet free."""
    return () if "COMPLETING" in job.states else job.nodes


def _hold_command(job: SlurmJob) -> tuple[str, ...]:
    """Return the words of scontrol that bring a job into the queue and hold it there.

    Slurm also requeues jobs that were cancelled or have completed. With `Incomplete` it checks
    under its own lock that the job still runs (`_job_requeue_op` in src/slurmctld/job_mgr.c).
    """
    if "PENDING" in job.states:
        return ("hold",)
    return ("requeuehold", "Incomplete") if job.states & RUNNING else ("requeuehold",)


def _is_requeued(job: SlurmJob) -> bool:
    """Return whether a job is in the queue. While its steps end, scontrol shows only that."""
    return "PENDING" in job.states or ("COMPLETING" in job.states and job.held)


def _is_elsewhere(job: SlurmJob, order: Data) -> bool:
    """Return whether a job has none of the nodes on which the order's ranks ran (pure).

    One common node is enough: spares of `outrider run` may be of other allocations. Slurm does
    not show the former nodes of a job that is ending or was requeued.
    """
    placed = set(nodes_before(order))
    if not placed or "COMPLETING" in job.states:
        return False
    if not job.nodes:
        return "PENDING" in job.states and not job.restarts
    return placed.isdisjoint(job.nodes)


def _already_done(job: SlurmJob, order: Data) -> Done | None:
    """Return the result if nothing is left to do for the order (pure).

    Raises:
        SchedulerError: the job has ended.
    """
    fence = read_fence(job.comment)
    attempt = job.restarts + 1
    if fence is not None and fence > order.fence:
        return Done(status="old_fence", note=job.comment)
    if fence == order.fence and _is_released(job) and not job.states & FAILED:
        return Done(status="already", note=f"job {job.job_id} is in attempt {attempt}")
    if job.states & ENDED and "PENDING" not in job.states:
        reason = f"job {job.job_id} has ended: {'+'.join(sorted(job.states))}"
        raise SchedulerError(reason, "job_over", again=False)
    if order.attempt is None:
        return None
    # Slurm has placed the job for an earlier order of this incident, and knows what it can get.
    is_placed = _was_released_for(job, order) and order.faulty_nodes().isdisjoint(job.nodes)
    if not is_placed and still_needed(order, job.nodes, exact=False):
        return None
    if attempt > order.attempt and job.states & RUNNING:
        return Done(status="old_attempt", note=f"job {job.job_id} already runs attempt {attempt}")
    # A failed Prolog counts as a restart too, and leaves the job with the earlier order's lists.
    is_ours = _was_released_for(job, order) or _may_be_released(job)
    still_waits = "PENDING" in job.states and is_ours
    if attempt > order.attempt + 1 and not still_waits:
        return Done(status="old_attempt", note=f"job {job.job_id} is at attempt {attempt}")
    return None


def _block_distribution(job: SlurmJob) -> list[str]:
    """Return the node of each rank as srun's default (block) distribution places them."""
    per_node = max(job.tasks_per_node, -(-job.tasks // len(job.nodes)), 1)
    return [node for node in job.nodes for _ in range(per_node)]


_COMMENT: Final = re.compile(
    r"outrider fence=\d+ incident=(?P<incident>\S*) (?:without=(?P<without>\S+) )?"
    r"(?P<pins>(?:pins=\w+ )?)(?P<stage>\w+)(?:; (?P<own>.*))?",
    re.DOTALL,
)


def _comment(job: SlurmJob, requeue: _Requeue, stage: str) -> str:
    """Return a job's comment: fence, Outrider's lists of nodes, stage, and the user's text."""
    before = _COMMENT.fullmatch(job.comment)
    own = before["own"] if before else job.comment
    without = f"without={','.join(sorted(requeue.excluded))} " if requeue.excluded else ""
    text = f"outrider fence={requeue.order.fence} incident={requeue.order.incident} {without}"
    text += _pins(requeue.required) + stage
    return f"{text}; {own}" if own else text


def _pins(nodes: Iterable[str]) -> str:
    """Return the word by which a comment identifies required nodes; there may be thousands."""
    return f"pins={zlib.crc32(','.join(sorted(set(nodes))).encode()):x} "


def _has_our_pins(job: SlurmJob) -> bool:
    """Return whether Outrider has set a job's required nodes. Releases up to 0.4 do not say."""
    found = _COMMENT.fullmatch(job.comment)
    return bool(job.required and found and found["pins"] in ("", _pins(job.required)))


def _without_pins(comment: str) -> str:
    found = _COMMENT.fullmatch(comment)
    assert found is not None
    return comment[: found.start("pins")] + _pins(()) + comment[found.end("pins") :]


def _is_released(job: SlurmJob) -> bool:
    found = _COMMENT.fullmatch(job.comment)
    return found is not None and found["stage"] == "released"


def _was_released_for(job: SlurmJob, order: Data) -> bool:
    found = _COMMENT.fullmatch(job.comment)
    return found is not None and found["incident"] == order.incident and _is_released(job)


def _excluded_by_user(job: SlurmJob) -> set[str]:
    found = _COMMENT.fullmatch(job.comment)
    return set(job.excluded) - set(((found and found["without"]) or "").split(","))


def _scheduled(job: SlurmJob) -> ScheduledJob:
    state = job_state(job.states)
    if state == "pending" and job.held and not _may_be_released(job):
        is_by_slurm = job.reason in FAILED_STARTS
        # The count tells a second hold from the first, whose release no poll has seen.
        reason = f"{job.reason}; requeues: {job.restarts}" if is_by_slurm else job.reason
        return ScheduledJob(state="held", reason=reason, is_by_scheduler=is_by_slurm)
    if state is None:
        return ScheduledJob(state="unknown", reason="+".join(sorted(job.states)))
    if state == "cancelled":
        return ScheduledJob(state=state, reason=end_reason(job.states))
    reason = job.reason if state in ("pending", "held") else ""
    is_blocked = reason.replace("_", " ").startswith(BLOCKING_REASONS)  # scontrol joins words
    return ScheduledJob(state=state, reason=reason, is_blocked=is_blocked, start=job.restarts + 1)


def _node_state(node: SlurmNode) -> NodeState:
    out = node.states & _OUT
    is_silent = bool(node.states & _SILENT)
    # As after an unexpected reboot: with `ReturnToService` below 2, only a person resumes it.
    is_kept_down = "DOWN" in node.states and not is_silent
    return NodeState(
        node=node.name,
        in_service=not out,
        alive=not (is_silent or "DOWN" in node.states),
        busy=bool(node.states & {"ALLOCATED", "MIXED", "COMPLETING"}),
        ours=read_fence(node.reason) is not None,
        reason=node.reason,
        drained=is_kept_down
        or bool(node.states & {"DRAIN", "FAIL", "REBOOT_ISSUED", *_MAINTENANCE}),
    )


def make_scheduler(target: SlurmTarget) -> SlurmScheduler:
    """Return the scheduler of a table; this is the kind's entry point."""
    return SlurmScheduler(target, make_api(target), polls=make_api(target, is_poll=True))
