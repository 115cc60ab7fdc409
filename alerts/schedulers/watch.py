"""Poll a scheduler for the state of its nodes and of non-training jobs; store it in the ledger.

The jobs' controller reads that (`detectors.core.leader.scheduler_view`). While all jobs train, the
scheduler only gets a request for its nodes now and then, and is asked once where a new job is.
"""

import asyncio
from collections.abc import Callable
from typing import Final

import msgspec
import structlog

from alerts.schedulers.base import (
    JobLocator,
    JobReader,
    NodeState,
    Scheduler,
    SchedulerError,
    UnstartedWork,
)
from detectors.core.leader.scheduler_view import JobObject, ScheduledJob, SchedulerView
from detectors.ledger.protocol import SCHEDULER_VIEW, Control, Ledger, LedgerError
from detectors.ledger.views import CouncilView, read_leader_state
from outrider.errors import InputError
from outrider.incidents import PROGRAM_FAILED, JobCondition, Lifecycle
from outrider.job_keys import by_key, by_name, id_of, name_of

#: Interval of the questions about jobs, seconds.
POLL_SECONDS: Final = 5.0
#: Interval of the readings of all nodes while a job waits for one, seconds.
WAITING_SECONDS: Final = 15.0
#: How long an answer counts if no deliverer renews it, seconds.
KEPT_SECONDS: Final = 300.0
#: Jobs asked about in one turn, those with most idle GPUs first.
JOBS_MAX: Final = 32
#: Drained nodes asked for their jobs in one turn, and the interval while they have some.
NODES_MAX: Final = 32
BOUND_SECONDS: Final = 60.0
#: A job that was stopped is asked about for this long: it may be queued again, seconds.
STOPPED_SECONDS: Final = 120.0

log = structlog.get_logger()


class SchedulerWatch:
    """Reads one scheduler.

    Args:
        nodes_seconds: interval of the readings of all nodes; 0: only while a job waits for one.
    """

    def __init__(self, ledger: Ledger, scheduler: Scheduler, nodes_seconds: float) -> None:
        self._ledger = ledger
        self._scheduler = scheduler
        self._nodes_seconds = nodes_seconds
        self._nodes: dict[str, NodeState] = {}
        self._nodes_t = float("-inf")
        #: Drained node -> when it was asked for its jobs, and the answer.
        self._bound: dict[str, tuple[float, dict[str, bool]]] = {}
        #: The jobs for which the last question had an answer.
        self._answered: set[str] = set()
        #: The jobs that were looked for, until the leader has their objects; None: not found.
        self._located: dict[str, JobObject | None] = {}
        #: The last view in the ledger, and when it was written. One of another deliverer may be.
        self._written = (SchedulerView(), float("-inf"))

    async def run(self, is_leading: Callable[[], bool]) -> None:
        """Read until cancelled, whenever this deliverer holds the lease."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            try:
                if is_leading():
                    await self.once()
            except LedgerError as error:
                log.warning("ledger_unreachable", error=str(error))
            except Exception:  # an answer in an unknown format must not end the deliveries
                log.exception("scheduler_watch_bug", target=self._scheduler.name)

    async def once(self) -> None:
        """Read what is due, and write the view if it has changed or will expire."""
        council = read_leader_state((await self._ledger.leader_state()).council)
        now = self._ledger.clock.monotonic()
        is_waiting = any(job.reason_code == "no_node" for job in council.conditions.values())
        intervals = filter(None, (self._nodes_seconds, WAITING_SECONDS if is_waiting else 0.0))
        if any(now - self._nodes_t >= seconds for seconds in intervals):
            await self._read_nodes(now)
        nodes = self._nodes
        objects = await self._locate_jobs(council)
        view = SchedulerView(
            drained={
                name: node.reason for name, node in nodes.items() if node.drained and not node.ours
            },
            returned={
                name: self._nodes_t
                for name, confirmed_t in council.recovery.confirmed_t.items()
                if confirmed_t < self._nodes_t and name in nodes and nodes[name].in_service
            },
            down=tuple(
                name
                for name, row in council.nodes.items()
                if row.incident and name in nodes and not nodes[name].in_service
            ),
            bound=await self._read_bound(council.recovery.confirmed_t, now),
            jobs=await self._read_jobs(council, now),
            objects=objects,
        )
        if view != self._written[0] or now - self._written[1] >= KEPT_SECONDS / 3:
            body = msgspec.Raw(msgspec.json.encode(view))
            name = self._scheduler.name
            await self._ledger.put_control(
                Control(kind=SCHEDULER_VIEW, key=name, body=body, seconds_left=KEPT_SECONDS)
            )
            self._written = (view, now)

    async def _read_nodes(self, now: float) -> None:
        """Read all nodes; if the scheduler does not answer, its last report still holds."""
        try:
            self._nodes = await self._scheduler.nodes()
            self._nodes_t = now
        except (SchedulerError, InputError) as error:
            log.warning("scheduler_unreadable", target=self._scheduler.name, error=str(error))

    async def _read_bound(
        self, drained_t: dict[str, float], now: float
    ) -> dict[str, dict[str, bool]]:
        """Ask each node after its drain, until no job is left there: it gets no new ones."""
        scheduler = self._scheduler
        if not isinstance(scheduler, UnstartedWork):
            return {}
        known = {node: self._bound.get(node, (float("-inf"), {})) for node in drained_t}
        self._bound = known
        due = [
            node
            for node, (read_t, jobs) in sorted(known.items(), key=lambda item: item[1][0])
            if read_t < drained_t[node] or (jobs and now >= read_t + BOUND_SECONDS)
        ]
        try:
            for node in due[:NODES_MAX]:
                known[node] = (now, await scheduler.bound_jobs(node))
        except (SchedulerError, InputError) as error:
            log.warning("scheduler_unreadable", target=scheduler.name, error=str(error))
        return {node: jobs for node, (_, jobs) in known.items() if jobs}

    async def _locate_jobs(self, council: CouncilView) -> dict[str, JobObject]:
        """Return the objects of jobs that the leader lacks, and pass those on that it has."""
        scheduler = self._scheduler
        if not isinstance(scheduler, JobLocator):
            return {}
        new = []
        for key, record in council.jobs.items():
            if record.object is not None and key in council.conditions:
                scheduler.remember(name_of(key), id_of(key), record.object)
            elif record.object is None and record.namespace:
                new.append(key)
        located = self._located = {key: self._located[key] for key in new if key in self._located}
        due = [key for key in new if key not in located]
        due.sort(key=lambda key: not council.jobs[key].is_attached)
        for key in due[:JOBS_MAX]:
            place = council.jobs[key].namespace, council.jobs[key].jobset
            try:
                located[key] = await scheduler.locate(name_of(key), id_of(key), *place)
            except (SchedulerError, InputError) as error:
                log.warning("scheduler_unreadable", target=scheduler.name, error=str(error))
                if isinstance(error, InputError) or error.code in ("unreachable", "busy"):
                    break
                located[key] = None  # it must not hold up the others
        return {key: found for key, found in located.items() if found is not None}

    async def _read_jobs(self, council: CouncilView, now: float) -> dict[str, ScheduledJob]:
        scheduler = self._scheduler
        if not isinstance(scheduler, JobReader):
            return {}
        down = council.down_jobs(now, now)
        before = by_key(self._written[0].jobs, lambda job: job.launch)
        self._answered &= council.conditions.keys()
        asked = [
            (key, condition)
            for key, condition in council.conditions.items()
            if _needs_scheduler_state(condition, now, is_answered=key in self._answered)
            and (key in down or condition.reason_code != PROGRAM_FAILED)
        ]

        def urgency(item: tuple[str, JobCondition]) -> tuple[bool, int, float]:
            key, condition = item
            is_starting = condition.state is Lifecycle.STARTING
            return is_starting, -down[key].gpus if key in down else 0, -condition.since

        found = {}
        problem = ""
        for key, condition in sorted(asked, key=urgency)[:JOBS_MAX]:
            job = None
            try:
                job = None if problem else await scheduler.job(name_of(key), condition.launch)
            except (SchedulerError, InputError) as error:
                log.warning("scheduler_unreadable", target=scheduler.name, error=str(error))
                problem = str(error)
            if not problem:
                self._answered.add(key)
            else:  # its last report of this attempt still holds
                self._answered.discard(key)
                job = before.get(key)
                if job is None or job.attempt != condition.attempt:
                    job = ScheduledJob(state="unknown")
            # Of a job that starts, its ranks show all but an end that takes them by surprise.
            if job and (condition.state is not Lifecycle.STARTING or job.state == "failed"):
                found[key] = msgspec.structs.replace(
                    job, launch=condition.launch, attempt=condition.attempt, problem=problem
                )
        return by_name(found)


def _needs_scheduler_state(condition: JobCondition, now: float, *, is_answered: bool) -> bool:
    """Return whether the scheduler's answer could change the state of a job."""
    if condition.state is not Lifecycle.FINISHED:
        return True
    is_recent = now < condition.since + STOPPED_SECONDS
    return condition.reason_code == "stopped" and (is_recent or not is_answered)
