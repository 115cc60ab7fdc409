"""A model of Slurm behind the interface of `scontrol`, with the shipped batch scripts.

`tests/chaos/test_slurm_model.py` compares it with a real Slurm.
"""

import asyncio
import itertools
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from alerts.schedulers.base import Scheduler
from alerts.schedulers.ranks import DamagedError, read_map
from alerts.schedulers.slurm import SlurmScheduler
from alerts.schedulers.slurm_api import SlurmJob, SlurmNode, parse_error
from drills.chaos.invariants import Violation
from drills.chaos.weeks.machines import Machine, ProcessModel, TaskEnvironment
from drills.chaos.weeks.scheduler_model import (
    KILL_SECONDS,
    MAINTENANCE,
    NODE_TIMEOUT_SECONDS,
    PEOPLE_WIN,
    Note,
    Submission,
)
from drills.chaos.weeks.story import JOB_NODES
from outrider.config.targets import SlurmTarget
from outrider.launcher.coordinator import NO_NODE

#: A requeued job waits this long, unless its start time is set, seconds.
REQUEUE_SECONDS: Final = 120.0
ANSWER_SECONDS: Final = 0.02
_ACTIVE: Final = ("PENDING", "RUNNING", "SUSPENDED")


@dataclass(slots=True)
class _Node:
    is_drained: bool = False
    is_down: bool = False
    reason: str = ""
    seen_t: float = 0.0
    is_occupied: bool = False


@dataclass(slots=True)
class _Job:
    """`tasks`: node -> its process. A job that has some and does not run is completing."""

    number: int
    submission: Submission
    state: str = "PENDING"
    tasks: dict[str, ProcessModel] = field(default_factory=dict)
    batch_host: str = ""
    restarts: int = 0
    comment: str = ""
    is_held: bool = False
    required: tuple[str, ...] = ()
    excluded: tuple[str, ...] = ()
    begin_t: float = 0.0
    kill_t: float = 0.0
    suspend_wall: float = 0.0

    @property
    def is_completing(self) -> bool:
        return bool(self.tasks) and self.state not in ("RUNNING", "SUSPENDED")


class SlurmModel:
    """Implements `SchedulerModel` and `alerts.schedulers.slurm_api.SlurmApi`."""

    def __init__(self, machines: dict[str, Machine], folder: Path, note: Note) -> None:
        self.is_down = False
        self.violations: list[Violation] = []
        self.target = SlurmTarget(name="slurm", rank_map_dir=str(folder))
        self._machines = machines
        self._folder = folder
        self._note = note
        self._nodes = {name: _Node(seen_t=time.monotonic()) for name in machines}
        self._jobs: dict[int, _Job] = {}
        self._numbers = itertools.count(1)

    def adapter(self) -> Scheduler:
        return SlurmScheduler(self.target, self, clock=time.monotonic)

    # --- slurmctld and slurmd ---

    def advance(self, now: float) -> None:
        for name, node in self._nodes.items():
            if self._machines[name].has_power:
                node.seen_t = now
            elif now > node.seen_t + NODE_TIMEOUT_SECONDS and not node.is_down:
                self._set_down(name, node.reason or "Not responding")
        for job in self._jobs.values():
            if job.is_completing:
                self._complete(job, now)
            elif job.state == "RUNNING" and all(t.code is not None for t in job.tasks.values()):
                self._end_script(job)
            elif job.state == "PENDING" and not self._why_pending(job) and not self.is_down:
                self._start(job)

    def _complete(self, job: _Job, now: float) -> None:
        for name, task in list(job.tasks.items()):
            if now >= job.kill_t:
                task.kill()
            if task.code is not None or self._nodes[name].is_down:
                del job.tasks[name]

    def _end_script(self, job: _Job) -> None:
        codes = [task.code for task in job.tasks.values()]
        if job.submission.has_launchers and codes[0] == NO_NODE:
            self._requeue(job)
        else:
            self._end(job, "FAILED" if any(codes) else "COMPLETED")

    def _end(self, job: _Job, state: str) -> None:
        self._note(f"slurm: job {job.number} ({job.submission.name}) is {state}")
        job.state = state
        job.kill_t = time.monotonic() + KILL_SECONDS
        for task in job.tasks.values():
            task.freeze(is_frozen=False)
            task.terminate()

    def _requeue(self, job: _Job) -> None:
        self._end(job, "PENDING")
        job.restarts += 1
        job.begin_t = time.monotonic() + REQUEUE_SECONDS

    def _set_down(self, name: str, reason: str) -> None:
        node = self._nodes[name]
        node.is_down = True
        node.reason = reason
        for job in self._jobs.values():
            if name in job.tasks and not job.is_completing:
                if job.submission.has_launchers and name != job.batch_host:  # --no-kill
                    job.tasks.pop(name).kill()
                else:
                    self._requeue(job)

    def _idle(self) -> list[str]:
        busy = {name for job in self._jobs.values() for name in job.tasks}
        return [
            name
            for name, node in self._nodes.items()
            if not (node.is_drained or node.is_down or node.is_occupied or name in busy)
            and self._machines[name].has_power
        ]

    def _why_pending(self, job: _Job) -> str:
        idle = set(self._idle()).difference(job.excluded)
        earlier = (other for other in self._jobs.values() if other.number < job.number)
        if job.is_held:
            return "JobHeldAdmin"
        if time.monotonic() < job.begin_t:
            return "BeginTime"
        if any(
            other.submission.name == job.submission.name and (other.state in _ACTIVE or other.tasks)
            for other in earlier
        ):
            return "Dependency"
        if not idle.issuperset(job.required):
            return "ReqNodeNotAvail"
        return "Resources" if len(idle) < JOB_NODES else ""

    def _start(self, job: _Job) -> None:
        """Run `deploy/slurm/run.sbatch` or `train.sbatch`."""
        submission = job.submission
        idle = [name for name in self._idle() if name not in job.excluded]
        idle.sort(key=lambda name: name not in job.required)
        nodes = sorted(idle[: JOB_NODES + submission.has_launchers])
        job.state = "RUNNING"
        job.batch_host = nodes[0]
        self._note(f"slurm: job {job.number} ({submission.name}) starts on {', '.join(nodes)}")
        fence = 0
        try:
            ranks = None if submission.has_launchers else read_map(self._folder, submission.name)
        except DamagedError:
            ranks = None
        if ranks is not None and ranks.launch == str(job.number):
            fence = ranks.fence
            nodes = list(ranks.nodes) if set(ranks.nodes) == set(nodes) else nodes
        for index, name in enumerate(nodes):
            environment = TaskEnvironment(
                launch=str(job.number),
                start=job.restarts + 1,
                index=index,
                allocation=f"{job.number}.{job.restarts}",
                fence=fence,
                batch_host=job.batch_host,
            )
            job.tasks[name] = submission.program(self._machines[name], environment)

    # --- people ---

    def _named(self, name: str) -> _Job:
        return next(job for job in reversed(self._jobs.values()) if job.submission.name == name)

    def submit(self, submission: Submission) -> None:
        number = next(self._numbers)
        self._jobs[number] = _Job(number, submission)

    def cancel(self, job: str) -> None:
        self._end(self._named(job), "CANCELLED")

    def suspend(self, job: str, *, is_on: bool) -> None:
        found = self._named(job)
        if found.state == ("RUNNING" if is_on else "SUSPENDED"):
            found.state = "SUSPENDED" if is_on else "RUNNING"
            found.suspend_wall = time.time()
            for task in found.tasks.values():
                task.freeze(is_frozen=is_on)

    def preempt(self, job: str) -> None:
        if (found := self._named(job)).state == "RUNNING":
            self._requeue(found)

    def drain(self, node: str, *, is_on: bool) -> None:
        found = self._nodes[node]
        if is_on and not found.is_drained:
            found.is_drained = True
            found.reason = MAINTENANCE
        elif not is_on and found.reason == MAINTENANCE:
            self._nodes[node] = _Node(seen_t=found.seen_t)

    def occupy_idle_nodes(self, *, is_on: bool) -> None:
        idle = self._idle()
        for name, node in self._nodes.items():
            node.is_occupied = is_on and (node.is_occupied or name in idle)

    def reboot(self, node: str) -> None:
        found = self._nodes[node]
        if found.reason == "Not responding":
            self._nodes[node] = _Node(seen_t=time.monotonic())
        elif any(job.tasks[node].is_lost for job in self._jobs.values() if node in job.tasks):
            self._set_down(node, found.reason or "Not responding")  # it has lost its job's steps
            self.advance(time.monotonic())
            found.is_down = False

    def has_ended(self, job: str) -> bool:
        return self._named(job).state not in _ACTIVE

    def nodes_for(self, job: str) -> list[str]:
        own = (name for name in self._named(job).tasks if not self._nodes[name].is_drained)
        return [*own, *self._idle()]

    # --- SlurmApi ---

    async def open(self) -> None:
        pass

    async def close(self) -> None:
        pass

    async def _ask(self) -> None:
        await asyncio.sleep(ANSWER_SECONDS)
        if self.is_down:
            raise parse_error("Unable to contact slurm controller (connect failure)")

    async def nodes(self) -> list[SlurmNode]:
        await self._ask()
        return [self._show_node(name) for name in self._nodes]

    async def node(self, name: str) -> SlurmNode:
        await self._ask()
        if name not in self._nodes:
            raise parse_error(f"Node {name} not found")
        return self._show_node(name)

    async def jobs(self) -> list[SlurmJob]:
        await self._ask()
        return [self._show_job(job) for job in self._jobs.values()]

    async def job(self, job_id: int) -> SlurmJob:
        await self._ask()
        return self._show_job(self._numbered(str(job_id)))

    def _numbered(self, number: str) -> _Job:
        if int(number) not in self._jobs:
            raise parse_error("Invalid job id specified")
        return self._jobs[int(number)]

    def _show_node(self, name: str) -> SlurmNode:
        node = self._nodes[name]
        is_busy = node.is_occupied or any(name in job.tasks for job in self._jobs.values())
        states = {"DOWN" if node.is_down else "ALLOCATED" if is_busy else "IDLE"}
        states |= {"DRAIN"} if node.is_drained else set()
        return SlurmNode(
            name=name, states=frozenset(states), reason=node.reason, partitions=("train",)
        )

    def _show_job(self, job: _Job) -> SlurmJob:
        return SlurmJob(
            job_id=job.number,
            name=job.submission.name,
            states=frozenset({"COMPLETING" if job.is_completing else job.state}),
            nodes=tuple(sorted(job.tasks)),
            restarts=job.restarts,
            comment=job.comment,
            partition="train",
            tasks_per_node=1,
            tasks=len(job.tasks) or JOB_NODES,
            held=job.is_held,
            excluded=job.excluded,
            required=job.required,
            reason=self._why_pending(job) if job.state == "PENDING" else "",
            suspend_wall=job.suspend_wall,
        )

    async def update(self, *words: str) -> None:
        await self._ask()
        values = {key: value for key, _, value in (word.partition("=") for word in words)}
        if "NodeName" in values:
            self._update_node(values["NodeName"], values["State"], values.get("Reason", ""))
            return
        job = self._numbered(values["JobId"])
        if job.state != "PENDING" and values.keys() - {"JobId", "Comment"}:
            raise parse_error("Job is no longer pending execution")
        job.comment = values.get("Comment", job.comment)
        if "ReqNodeList" in values:
            job.required = tuple(filter(None, values["ReqNodeList"].split(",")))
        if "ExcNodeList" in values:
            job.excluded = tuple(filter(None, values["ExcNodeList"].split(",")))
        if "StartTime" in values:
            job.begin_t = 0.0

    def _update_node(self, name: str, state: str, reason: str) -> None:
        node = self._nodes[name]
        self._note(f"scontrol: {name} {state}")
        if state == "RESUME":
            if node.reason == MAINTENANCE:
                self.violations.append(Violation(PEOPLE_WIN, f"the drain of {name} was ended"))
            self._nodes[name] = _Node(seen_t=node.seen_t)
        elif state == "DOWN":
            self._set_down(name, reason)
        else:
            node.is_drained = True
            node.reason = reason

    async def command(self, *words: str) -> None:
        await self._ask()
        job = self._numbered(words[-1])
        self._note(f"scontrol: {' '.join(words)}")
        needs_active_job = words[0] != "requeuehold" or "Incomplete" in words
        if needs_active_job and job.state not in _ACTIVE:
            raise parse_error("Job has already finished")
        if words[0] == "requeuehold":
            if job.state == "PENDING" and not job.tasks:
                raise parse_error("Job is pending execution")
            if job.state in ("CANCELLED", "SUSPENDED"):
                text = f"job {job.number} was {job.state} and is requeued"
                self.violations.append(Violation(PEOPLE_WIN, text))
            if job.state != "PENDING":
                self._requeue(job)
        job.is_held = words[0] != "release"
