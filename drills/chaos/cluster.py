"""The cluster of a chaos run: emulated agents, jobs and a scheduler, with the ground truth.

The scheduler follows the rules for receivers of webhooks, and does nothing by itself.
"""

import asyncio
import random
import time
from collections import Counter
from dataclasses import dataclass
from typing import Final, assert_never

from alerts.webhook_schema import Data, read_message
from drills.chaos.agents import EmulatedAgents
from drills.chaos.plan import (
    JOBS,
    NODES,
    SPARES,
    ChaosFaultKind,
    FailureKind,
    Obstacle,
    PlannedFault,
)
from drills.chaos.site import ChaosSite
from outrider.signals import Signal

RESTART: Final = "job.restart.requested"
QUARANTINE: Final = "node.quarantine.requested"
SNAPSHOT: Final = "job.snapshot.requested"
STEP_SECONDS: Final = 3.0


@dataclass(slots=True)
class ChaosJob:
    """A job as its scheduler sees it. `nodes`: of each rank."""

    name: str
    nodes: list[str]
    attempt: int = 1
    step: int = 0
    restarting: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ReceivedWebhook:
    """A webhook at its first arrival.

    Attributes:
        t: monotonic seconds.
        justified: the attempt or node that it names was broken then.
    """

    id: str
    type: str
    data: Data
    t: float
    justified: bool


class ChaosCluster:
    """Emulated agents, jobs and scheduler.

    Attributes:
        broken: attempts, as (job, attempt), that cannot continue.
        faulty: nodes with a lost GPU or without power.
        failures: (kind, witness or "") -> how many such failures last now.
        obstacle: what the scheduler does with restarts, if it does not carry them out.
        timeline: what happened, for people.
    """

    def __init__(self, site: ChaosSite, seed: int, tasks: asyncio.TaskGroup) -> None:
        self.jobs = {name: ChaosJob(name, [*nodes]) for name, nodes in JOBS.items()}
        self.broken: set[tuple[str, int]] = set()
        self.faulty: set[str] = set()
        self.quarantined: set[str] = set()
        self.received: dict[str, ReceivedWebhook] = {}
        self.failures: Counter[tuple[FailureKind, str]] = Counter()
        self.obstacle: Obstacle | None = None
        self.timeline: list[str] = []
        self._tasks = tasks
        self._chance = random.Random(f"cluster {seed}")  # noqa: S311
        self._began = time.monotonic()
        self._agents = EmulatedAgents(site, NODES, tasks, self._reaches)
        self._fences: dict[str, int] = {}

    def note(self, text: str) -> None:
        """Add a line to the timeline."""
        self.timeline.append(f"{time.monotonic() - self._began:7.3f}  {text}")

    def is_training(self, job: ChaosJob) -> bool:
        """Return whether a job makes steps."""
        return not job.restarting and (job.name, job.attempt) not in self.broken

    # --- agents ---

    async def run(self) -> None:
        """Start the jobs, and send heartbeats until cancelled."""
        for job in self.jobs.values():
            self._tasks.create_task(self._train(job))
        await self._agents.send_heartbeats()

    def _reaches(self, witness: str) -> bool:
        return not self.failures[FailureKind.CUT_FROM_NODES, witness]

    def _report_of(self, job: ChaosJob, rank: int, kind: str, value: int, **data: object) -> None:
        data["attempt"] = job.attempt
        signal = Signal(t=0.0, kind=kind, job=job.name, rank=rank, value=value, data=data)
        self._agents.report(job.nodes[rank], signal)

    async def _train(self, job: ChaosJob) -> None:
        """Run one attempt."""
        attempt = job.attempt
        data = {"slots": [[node, 0] for node in job.nodes], "attempt": attempt}
        for rank, node in enumerate(job.nodes):
            self._agents.report(
                node, Signal(t=0.0, kind="job", job=job.name, value=attempt, data=data)
            )
            if node in self.faulty:
                self._end_rank(job, rank, 1)
        seconds = 0.5
        while True:
            await asyncio.sleep(seconds)
            if job.attempt != attempt or not self.is_training(job):
                return
            job.step += 1
            self._report_of(job, job.step % len(job.nodes), "step", job.step, step_s=seconds)
            seconds = STEP_SECONDS

    # --- faults ---

    async def inject(self, fault: PlannedFault) -> None:
        """Cause a fault."""
        job = self.jobs[fault.job]
        node = job.nodes[fault.rank]
        self.note(f"fault: {fault.kind} on {node}, {job.name} attempt {job.attempt}")
        xid = Signal(t=0.0, kind="xid", gpu=0, value=79)
        match fault.kind:
            case ChaosFaultKind.RANK_KILLED:
                self._end_rank(job, fault.rank, -9)
            case ChaosFaultKind.GPU_LOST:
                self._agents.report(node, xid)
                self._break_node(node)
            case ChaosFaultKind.LATE_XID:
                self._break_node(node)
                await asyncio.sleep(2.0)
                self._agents.report(node, xid)
            case ChaosFaultKind.NODE_LOST:
                self._agents.dead.add(node)
                self._break_node(node)
            case ChaosFaultKind.JITTER:
                self._agents.muted.add(node)
                await asyncio.sleep(6.0)
                self._agents.muted.discard(node)
            case _:
                assert_never(fault.kind)

    def stop(self, job: ChaosJob, *, hangs: bool, needs_approval: bool) -> str:
        """Let a job's ranks hang on a broken GPU, or all die. Return the node where it began."""
        node = job.nodes[0]
        self.note(f"fault: {job.name} {'hangs' if hangs else 'dies'} on {node}")
        self.broken.add((job.name, job.attempt))
        if hangs:
            self.faulty.add(node)
            self._agents.report(
                node, Signal(t=0.0, kind="xid", gpu=0, value=95 if needs_approval else 79)
            )
        else:
            for rank in range(len(job.nodes)):
                reason = "oom" if needs_approval else None
                self._report_of(job, rank, "process_exit", -9, reason=reason)
        return node

    def repair(self, node: str) -> None:
        """Make a node healthy again."""
        self.faulty.discard(node)
        self.quarantined.discard(node)

    def _break_node(self, node: str) -> None:
        self.faulty.add(node)
        for job in self.jobs.values():
            if node in job.nodes:
                self._end_rank(job, job.nodes.index(node), 1)

    def _end_rank(self, job: ChaosJob, rank: int, code: int) -> None:
        if not job.restarting:
            self.broken.add((job.name, job.attempt))
            self._report_of(job, rank, "process_exit", code)

    # --- the scheduler ---

    def receive(self, name: str, body: str) -> int:
        """Handle a webhook. Return the HTTP status."""
        if self.failures[FailureKind.RECEIVER_DOWN, ""]:
            return 503
        if self.obstacle is Obstacle.ORDER_REJECTED and read_message(body).type == RESTART:
            self.note("scheduler: a restart is rejected")
            return 400
        if name not in self.received:
            message = read_message(body)
            data = message.data
            of_job = message.type.startswith("job.")
            broken = (data.job, data.attempt) in self.broken if of_job else data.node in self.faulty
            self.received[name] = ReceivedWebhook(
                id=name, type=message.type, data=data, t=time.monotonic(), justified=broken
            )
            subject = str(data.job if of_job else data.node)
            about = f"{data.job} attempt {data.attempt}" if of_job else data.subject
            moves = "".join(f", {move.from_} -> {move.to}" for move in data.replace)
            self.note(f"webhook: {message.type} {about}{moves} ({data.fault}, fence {data.fence})")
            if message.type.endswith(".requested") and data.fence >= self._fences.get(subject, 0):
                self._fences[subject] = data.fence
                self._carry_out(message.type, data)
        return 504 if self.failures[FailureKind.RECEIVER_ANSWERS_LOST, ""] else 200

    def _carry_out(self, kind: str, order: Data) -> None:
        job = self.jobs.get(order.job or "")
        if kind == QUARANTINE:
            self.quarantined.add(str(order.node))
        elif job is None or job.restarting or order.attempt != job.attempt:
            return
        elif kind == RESTART and self.obstacle is Obstacle.ORDER_IGNORED:
            self.note("scheduler: a restart is accepted and ignored")
        elif kind == RESTART:
            job.restarting = True
            self._tasks.create_task(self._restart(job, order))
        elif kind == SNAPSHOT and order.ranks and self._chance.random() < 0.9:
            rank = order.ranks[0]
            self._report_of(job, rank, "snapshot", job.step, state="committed", fence=order.fence)

    async def _restart(self, job: ChaosJob, order: Data) -> None:
        await asyncio.sleep(self._chance.uniform(0.2, 3.0))
        for move in order.replace:
            used = {node for other in self.jobs.values() for node in other.nodes} | self.quarantined
            free = (node for node in SPARES if node not in used)
            job.nodes[move.slot] = move.to or next(free, move.from_)
        job.attempt += 1
        job.restarting = False
        self.note(f"scheduler: {job.name} attempt {job.attempt} starts on {', '.join(job.nodes)}")
        await self._train(job)
