"""A model of Slurm behind the interface of `scontrol`, with the shipped batch scripts.

`tests/chaos/test_slurm_model.py` compares it with a real Slurm.
"""

import asyncio
import random
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from alerts.schedulers.base import Scheduler
from alerts.schedulers.ranks import DamagedError, read_map
from alerts.schedulers.slurm import SlurmScheduler
from alerts.schedulers.slurm_api import (
    QueuedJob,
    SlurmAllocation,
    SlurmJob,
    SlurmNode,
    allocations_of,
    parse_error,
)
from alerts.schedulers.slurm_states import FAILED_PROLOG
from drills.chaos.models.machines import Flaw, Machine, ProcessModel, TaskEnvironment
from drills.chaos.models.scheduler_model import (
    KEEPS_NODES,
    KILL_SECONDS,
    MAINTENANCE,
    NO_FILE_LOST,
    NODE_TIMEOUT_SECONDS,
    PEOPLE_WIN,
    Note,
    Submission,
)
from drills.chaos.models.training import HEALTHY_UNTOUCHED
from drills.chaos.story import USER_IDS, ClusterSpec, Violation
from outrider.config.targets import SlurmTarget
from outrider.launcher.job_plan import NO_NODE
from outrider.model.job_keys import spare_comment

#: A requeued job waits this long, unless its start time is set, seconds.
REQUEUE_SECONDS: Final = 120.0
#: A job that has ended is forgotten after this time (`MinJobAge`), seconds.
FORGET_SECONDS: Final = 300.0
ANSWER_SECONDS: Final = 0.02
#: A list of all jobs is too long to arrive before its time-out, seconds.
LIST_SECONDS: Final = 5.0
_PROLOG_ERROR: Final = "Prolog error"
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
    """`tasks`: node -> its process. A job that has some and does not run is completing.

    `log_at_risk`: the file that its next start would empty, though Slurm alone would not start it.
    """

    number: int
    submission: Submission
    state: str = "PENDING"
    tasks: dict[str, ProcessModel] = field(default_factory=dict)
    #: Those of its last start. Slurm still shows them after its end.
    last_nodes: tuple[str, ...] = ()
    batch_host: str = ""
    restarts: int = 0
    comment: str = ""
    hold_reason: str = ""
    has_failed_prolog: bool = False
    required: tuple[str, ...] = ()
    excluded: tuple[str, ...] = ()
    begin_t: float = 0.0
    ended_t: float = 0.0
    suspend_wall: float = 0.0
    submit_wall: float = 0.0
    eligible_wall: float = 0.0
    start_wall: float = 0.0
    output: str = "/job.out"
    log_at_risk: str = ""
    admin_comment: str = ""

    @property
    def is_completing(self) -> bool:
        return bool(self.tasks) and self.state not in ("RUNNING", "SUSPENDED")


class SlurmModel:
    """Implements `SchedulerModel` and `alerts.schedulers.slurm_api.SlurmApi`."""

    def __init__(
        self,
        machines: dict[str, Machine],
        folder: Path,
        note: Note,
        spec: ClusterSpec | None = None,
    ) -> None:
        self.is_down = False
        self.has_queue = False
        self.changes = 0
        #: Ids of the jobs whose restart an operator has commanded.
        self.commanded: set[str] = set()
        self._spec = spec or ClusterSpec()
        self.violations: list[Violation] = []
        self.target = SlurmTarget(name="slurm", rank_map_dir=str(folder))
        self._machines = machines
        self._folder = folder
        self._note = note
        self._nodes = {name: _Node(seen_t=time.monotonic()) for name in machines}
        self._jobs: dict[int, _Job] = {}
        self._numbers = list(range(500, 0, -1))  # taken from the end
        if self._spec.ids_seed:
            random.Random(self._spec.ids_seed).shuffle(self._numbers)  # noqa: S311

    def adapter(self) -> Scheduler:
        return SlurmScheduler(self.target, self, clock=time.monotonic)

    # --- slurmctld and slurmd ---

    def advance(self, now: float) -> None:
        for name, node in self._nodes.items():
            if self._machines[name].has_power:
                node.seen_t = now
            elif now > node.seen_t + NODE_TIMEOUT_SECONDS and not node.is_down:
                self._set_down(name, node.reason or "Not responding")
        if self.has_queue:
            self.occupy_idle_nodes(is_on=True)
        for job in list(self._jobs.values()):
            if job.is_completing:
                self._complete(job, now)
            elif job.state == "RUNNING" and all(t.code is not None for t in job.tasks.values()):
                self._end_script(job)
            elif job.state == "PENDING" and job.submission.is_withdrawn() and not self.is_down:
                self._end(job, "CANCELLED")
            elif job.state == "PENDING" and not self._why_pending(job) and not self.is_down:
                self._start(job)

    def _complete(self, job: _Job, now: float) -> None:
        for name, task in list(job.tasks.items()):
            is_reached = not self._machines[name].is_cut_off
            if is_reached and now >= job.ended_t + KILL_SECONDS:
                task.kill()
            if (is_reached and task.code is not None) or self._nodes[name].is_down:
                del job.tasks[name]
        if self.has_queue:
            self.occupy_idle_nodes(is_on=True)

    def _end_script(self, job: _Job) -> None:
        codes = [task.code for task in job.tasks.values()]
        if job.submission.spec.has_launchers and codes[0] == NO_NODE:
            self._requeue(job)
        else:
            self._end(job, "FAILED" if any(codes) else "COMPLETED")
            if job.submission.spec.is_chain and job is self._named(job.submission.spec.label):
                job.submission.on_next_link()
                self._named(job.submission.spec.label).submit_wall = job.submit_wall

    def _end(self, job: _Job, state: str) -> None:
        self._note(f"slurm: job {job.number} ({job.submission.spec.label}) is {state}")
        job.state = state
        job.ended_t = time.monotonic()
        for task in job.tasks.values():
            if not task.machine.is_cut_off:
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
                if job.submission.spec.has_launchers and name != job.batch_host:  # --no-kill
                    job.tasks.pop(name).kill()
                else:
                    if job.tasks[name].is_lost:
                        job.submission.on_host_lost()
                    self._requeue(job)

    def _idle(self, gpu: int = 0) -> list[str]:
        users = (job for job in self._jobs.values() if job.submission.spec.gpu == gpu)
        busy = {name for job in users for name in job.tasks}
        return [
            name
            for name, node in self._nodes.items()
            if not (
                node.is_drained or node.is_down or (node.is_occupied and not gpu) or name in busy
            )
            and self._machines[name].has_power
            and not self._machines[name].is_cut_off
        ]

    def _idle_for(self, job: _Job) -> list[str]:
        if gpu := job.submission.spec.gpu:
            return self._idle(gpu)
        reservation = self._spec.reservation
        first = next(iter(self._jobs.values()))
        label = job.submission.spare_of or job.submission.spec.label
        is_inside = bool(reservation) and label == first.submission.spec.label
        return [name for name in self._idle() if (name in reservation) == is_inside]

    def _why_pending(self, job: _Job) -> str:
        spec = job.submission.spec
        idle = set(self._idle_for(job)).difference(job.excluded)
        if job.hold_reason:
            return job.hold_reason
        if time.monotonic() < job.begin_t:
            return "BeginTime"
        for other in self._jobs.values():  # --dependency=singleton
            if other is job or job.submission.spare_of or spec.is_chain:
                break
            if other.submission.spec == spec and (other.state in _ACTIVE or other.tasks):
                return "Dependency"
        if not idle.issuperset(job.required):
            return "ReqNodeNotAvail"
        return "Resources" if len(idle) < spec.nodes else ""

    def _start(self, job: _Job) -> None:
        """Run `deploy/slurm/run.sbatch` or `train.sbatch`."""
        submission = job.submission
        spec = submission.spec
        idle = [name for name in self._idle_for(job) if name not in job.excluded]
        idle.sort(key=lambda name: name not in job.required)
        nodes = sorted(idle[: spec.nodes + spec.has_launchers])
        if failing := [name for name in nodes if self._machines[name].flaw is Flaw.FAILS_PROLOG]:
            self._note(f"slurm: the Prolog of job {job.number} fails on {failing[0]}")
            self._nodes[failing[0]].is_drained = True
            self._nodes[failing[0]].reason = _PROLOG_ERROR
            self._requeue(job)
            job.hold_reason = FAILED_PROLOG
            job.has_failed_prolog = True
            return
        if job.output == job.log_at_risk:
            self.violations.append(Violation(NO_FILE_LOST, f"job {job.number} empties its log"))
        job.state = "RUNNING"
        job.log_at_risk = ""
        job.start_wall = time.time()
        job.last_nodes = tuple(nodes)
        job.batch_host = nodes[0]
        self._note(
            f"slurm: job {job.number} ({submission.spec.label}) starts on {', '.join(nodes)}"
        )
        fence = 0
        try:
            ranks = None if spec.has_launchers else read_map(self._folder, spec.name)
        except DamagedError:
            ranks = None
        if ranks is not None and ranks.launch == str(job.number):
            fence = ranks.fence
            new = iter([name for name in nodes if name not in ranks.nodes])
            nodes = [name if name in nodes else next(new) for name in ranks.nodes]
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

    def _named(self, label: str) -> _Job:
        jobs = reversed(self._jobs.values())
        return next(job for job in jobs if job.submission.spec.label == label)

    def submit(self, submission: Submission) -> None:
        number = self._numbers.pop()
        comment = submission.spare_of and spare_comment(self.launch_of(submission.spare_of))
        job = self._jobs[number] = _Job(number, submission, comment=comment)
        job.submit_wall = job.eligible_wall = time.time()

    def cancel(self, job: str) -> None:
        found = self._named(job)
        is_preempted = self._spec.cancels_at_preemption and found.state == "RUNNING"
        if not self._is_forgotten(found):
            self._end(found, "PREEMPTED" if is_preempted else "CANCELLED")

    def release_hold(self, job: str) -> None:
        spares = (found for found in self._jobs.values() if found.submission.spare_of == job)
        for found in (self._named(job), *spares):
            if found.hold_reason == FAILED_PROLOG:
                found.hold_reason = ""
                found.begin_t = 0.0

    def cycle_cordons(self) -> None:
        """Do nothing: Slurm has no such controllers."""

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
        idle = set(self._idle()).difference(self._spec.reservation)
        for name, node in self._nodes.items():
            node.is_occupied = is_on and (node.is_occupied or name in idle)

    def reboot(self, node: str) -> None:
        found = self._nodes[node]
        if found.reason in ("Not responding", _PROLOG_ERROR):
            self._nodes[node] = _Node(seen_t=time.monotonic())
        elif any(job.tasks[node].is_lost for job in self._jobs.values() if node in job.tasks):
            self._set_down(node, found.reason or "Not responding")  # it has lost its job's steps
            self.advance(time.monotonic())
            found.is_down = False

    def launch_of(self, job: str) -> str:
        return str(self._named(job).number)

    def is_held_by_itself(self, job: str) -> bool:
        found = self._named(job)
        return found.state == "PENDING" and found.hold_reason == FAILED_PROLOG

    def has_held_by_itself(self, launch: str) -> bool:
        return any(
            job.has_failed_prolog and str(job.number) == launch for job in self._jobs.values()
        )

    def is_in_service(self, node: str) -> bool:
        return not (self._nodes[node].is_drained or self._nodes[node].is_down)

    def nodes_for(self, job: str) -> list[str]:
        spares = (found for found in self._jobs.values() if found.submission.spare_of == job)
        held = [name for found in (self._named(job), *spares) for name in found.tasks]
        own = (name for name in held if not self._nodes[name].is_drained)
        return [*own, *self._idle_for(self._named(job))]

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
        await asyncio.sleep(LIST_SECONDS)
        raise parse_error("Socket timed out on send/recv operation")

    async def allocations(self) -> list[SlurmAllocation]:
        await self._ask()
        return allocations_of([*map(self._show_job, self._jobs.values())])

    async def jobs_of(self, user: int) -> list[QueuedJob]:
        await self._ask()
        return [
            QueuedJob(job.number, job.number, job.restarts, *times, "", spec.name)
            for job in self._jobs.values()
            if job.state in _ACTIVE and USER_IDS[(spec := job.submission.spec).user] == user
            for times in [(job.submit_wall, job.eligible_wall)]
        ]

    async def script(self, job: str) -> str:
        await self._ask()
        return "#SBATCH --open-mode=append\n" * self._numbered(job).submission.spec.has_sdk + "srun"

    async def comment_ended_job(self, job_id: int, text: str) -> None:
        await self._ask()

    async def cancel_job(self, job: str) -> None:
        await self._ask()
        self._end(self._numbered(job), "CANCELLED")

    async def job(self, job_id: int) -> SlurmJob:
        await self._ask()
        return self._show_job(self._numbered(str(job_id)))

    def _numbered(self, number: str) -> _Job:
        job = self._jobs.get(int(number))
        if job is None or self._is_forgotten(job):
            raise parse_error("Invalid job id specified")
        return job

    def _is_forgotten(self, job: _Job) -> bool:
        return job.state not in _ACTIVE and time.monotonic() > job.ended_t + FORGET_SECONDS

    def _show_node(self, name: str) -> SlurmNode:
        node = self._nodes[name]
        is_busy = node.is_occupied or any(name in job.tasks for job in self._jobs.values())
        use = "IDLE" if not is_busy else "MIXED" if name in self._idle() else "ALLOCATED"
        states = {"DOWN" if node.is_down else use}
        states |= {"DRAIN"} if node.is_drained else set()
        states |= set() if self._machines[name].has_power else {"NOT_RESPONDING"}
        states |= {"RESERVED"} if name in self._spec.reservation else set()
        return SlurmNode(
            name=name, states=frozenset(states), reason=node.reason, partitions=("train",)
        )

    def _show_job(self, job: _Job) -> SlurmJob:
        return SlurmJob(
            job_id=job.number,
            name=job.submission.spec.name,
            user=USER_IDS[job.submission.spec.user],
            states=frozenset({"COMPLETING" if job.is_completing else job.state}),
            nodes=tuple(sorted(job.tasks)) or (() if job.state in _ACTIVE else job.last_nodes),
            restarts=job.restarts,
            comment=job.comment,
            partition="train",
            tasks_per_node=1,
            tasks=len(job.tasks) or job.submission.spec.nodes,
            held=bool(job.hold_reason),
            excluded=job.excluded,
            required=job.required,
            reason=self._why_pending(job) if job.state == "PENDING" else "",
            suspend_wall=job.suspend_wall,
            start_wall=job.start_wall,
            failed_wall=(time.time() - time.monotonic() + job.ended_t - 0.001)
            * (job.state == "FAILED"),
            output=job.output,
            admin_comment=job.admin_comment,
        )

    async def update(self, *words: str) -> None:
        await self._ask()
        self.changes += 1
        values = {key: value for key, _, value in (word.partition("=") for word in words)}
        if "NodeName" in values:
            self._update_node(values["NodeName"], values["State"], values.get("Reason", ""))
            return
        job = self._numbered(values["JobId"])
        if job.state != "PENDING" and values.keys() - {"JobId", "Comment", "AdminComment"}:
            raise parse_error("Job is no longer pending execution")
        job.comment = values.get("Comment", job.comment)
        job.admin_comment = values.get("AdminComment", job.admin_comment)
        job.output = values.get("StdOut", job.output)
        if "ReqNodeList" in values:
            job.required = tuple(filter(None, values["ReqNodeList"].split(",")))
        if "ExcNodeList" in values:
            job.excluded = tuple(filter(None, values["ExcNodeList"].split(",")))
        if "StartTime" in values:
            job.begin_t = 0.0

    def _update_node(self, name: str, state: str, reason: str) -> None:
        node = self._nodes[name]
        self._note(f"scontrol: {name} {state}")
        machine = self._machines[name]
        if state != "RESUME" and not (
            machine.was_flawed or (state == "DRAIN" and machine.was_cut_off)
        ):
            self.violations.append(Violation(HEALTHY_UNTOUCHED, f"{name} is set to {state}"))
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
        self.changes += 1
        if words[0] == "notify":
            return
        job = self._numbered(words[-1])
        self._note(f"scontrol: {' '.join(words)}")
        needs_active_job = words[0] != "requeuehold" or "Incomplete" in words
        if needs_active_job and job.state not in _ACTIVE:
            raise parse_error("Job has already finished")
        if words[0] == "requeuehold":
            if job.state == "PENDING" and not job.tasks:
                raise parse_error("Job is pending execution")
            if job.state in ("CANCELLED", "PREEMPTED", "SUSPENDED"):
                text = f"job {job.number} was {job.state} and is requeued"
                self.violations.append(Violation(PEOPLE_WIN, text))
            self._check_kept(job)
            is_asked = str(job.number) in self.commanded
            if job.state == "FAILED" and job.submission.spec.is_left_to_owner and not is_asked:
                self.violations.append(
                    Violation(HEALTHY_UNTOUCHED, f"job {job.number} was to stay ended")
                )
            if job.state != "PENDING":
                job.log_at_risk = "" if job.submission.spec.has_sdk else job.output
                self._requeue(job)
        job.hold_reason = "" if words[0] == "release" else "JobHeldAdmin"

    def _check_kept(self, job: _Job) -> None:
        """Check that a job that is requeued could not have waited in its allocation."""
        host = job.tasks.get(job.batch_host)
        spec = job.submission.spec
        can_wait = spec.has_launchers and spec.requests_nodes and host and host.is_alive
        if job.state == "RUNNING" and can_wait and self.has_queue and not self._idle_for(job):
            text = f"job {job.number} gives its nodes to a full queue"
            self.violations.append(Violation(KEEPS_NODES, text))
