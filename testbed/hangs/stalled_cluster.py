"""Stalled jobs that answer a `Cluster`'s requests as their agents would."""

import random
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import msgspec

from drills.harness.core_cluster import Cluster, small_fleet
from outrider.config.policy import Policy, ScopeRule
from outrider.incidents import NodeTarget
from outrider.parsers.dumps.flight import make_dump
from outrider.parsers.dumps.flight_progress import summarize
from outrider.parsers.dumps.stack_locations import stacks_data
from outrider.signals import Signal, encode_batch
from testbed.hangs.model import ParallelLayout
from testbed.hangs.stalled_jobs import DeviceStop, StalledJob, Style

STYLES = ("ddp", "fsdp2", "pipeline")
HANGS = ("host", "loader", "device")
PAUSES = ("rank 0 saves", "rank 0 evaluates", "a rank compiles", "a slow batch", "all evaluate")
LAYOUTS = {
    "ddp": [ParallelLayout(1, 1, 32, layers=4)],
    "fsdp2": [ParallelLayout(1, 1, 32, layers=3), ParallelLayout(4, 1, 8, layers=3)],
    "pipeline": [
        ParallelLayout(1, 4, 8, 6),
        ParallelLayout(2, 4, 4, 4),
        ParallelLayout(1, 8, 4, 8),
    ],
}
#: The job's limit for a restart, and the length of a healthy pause.
LIMIT_SECONDS, PAUSE_SECONDS = 70.0, 60.0


@dataclass
class Stall:
    """`location`: the victim's stack; `has_lock`: it holds the GIL, and so writes no dump."""

    kind: str
    job: StalledJob
    victim: int
    stop: int
    location: str = ""
    device: DeviceStop | None = None
    has_lock: bool = False
    is_pause: bool = False
    gpus: int = 4

    @property
    def node(self) -> str:
        return f"n{self.victim // self.gpus + 1}"


@dataclass
class StallOutcome:
    """`fault` and `rank` are of the newest report before the job's limit."""

    fault: str | None = None
    rank: int | None = None
    explanation: str = ""
    restarted_early: bool = False
    quarantined: set[str] = field(default_factory=set)
    requests: int = 0
    bytes_per_request: int = 0
    judging_seconds: float = 0.0


def draw_job(rng: random.Random, style: Style) -> StalledJob:
    layout = rng.choice(LAYOUTS[style])
    readers = range(rng.choice((0, 1, layout.size)))
    return StalledJob(style, layout, readers, rng.choice((8, 20, 1000)))


def in_step(job: StalledJob, rank: int, wanted: Callable[[Any], object]) -> list[int]:
    return [
        at
        for at, operation in enumerate(job.programs[rank])
        if operation.step == 1 and wanted(operation)
    ]


def draw_hang(rng: random.Random, style: Style, kind: str) -> Stall:
    job = draw_job(rng, style)
    victim = rng.randrange(len(job.programs))
    if kind == "loader":
        return Stall(
            kind,
            job,
            victim,
            in_step(job, victim, lambda operation: operation.location == "load")[0],
        )
    if kind == "host":
        stop = rng.choice(in_step(job, victim, lambda operation: operation.location != "load"))
        location = rng.choice(("sleep", "lock", "loop"))
        has_lock = location == "loop" and rng.random() < 0.5
        return Stall(kind, job, victim, stop, location, has_lock=has_lock)
    if rng.random() < 0.8:
        kernels = in_step(
            job, victim, lambda op: not op.group and op.location not in ("load", "read")
        )
        return Stall("device in a kernel", job, victim, rng.choice(kernels), device="stuck")
    stop = rng.choice(in_step(job, victim, lambda operation: operation.group))
    if rng.random() < 0.5:
        return Stall("device at a collective's end", job, victim, stop, device="finished")
    return Stall("device within a collective", job, victim, stop, device="stuck")


def draw_pause(rng: random.Random, style: Style, kind: str) -> Stall:
    job = draw_job(rng, style)
    victim = 0 if kind.startswith("rank 0") else rng.randrange(len(job.programs))
    location = dict(zip(PAUSES, ("save", "evaluate", "compile", "load", ""), strict=True))[kind]
    at = "forward" if location == "compile" else "load"
    stop = in_step(job, victim, lambda operation: operation.location == at)[0]
    has_lock = location == "save" and rng.random() < 0.3
    return Stall(kind, job, victim, stop, location, has_lock=has_lock, is_pause=True)


def answers(
    stall: Stall, rng: random.Random, timing: bool, stacks: bool, lost: float
) -> list[dict[str, Any]]:
    """Return the fields of the signals that one request brings."""
    job, size = stall.job, len(stall.job.programs)
    found: list[dict[str, Any]] = []
    for first in range(0, size, stall.gpus):
        node = {"node": f"n{first // stall.gpus + 1}", "job": "j1"}
        if stall.kind == "all evaluate":  # each node is seen at another moment
            job.run(stall.victim, rng.randrange(len(job.programs[stall.victim])), "finished")
        ranks = range(first, first + stall.gpus)
        lines = {
            rank: job.stack(rank, stall.location if rank == stall.victim else "") for rank in ranks
        }
        for rank in ranks:
            if (at := job.device_place(rank)) and not (stall.has_lock and rank == stall.victim):
                lines[rank].append(at.line())
        if stacks:
            found.append({"kind": "stacks", "data": stacks_data(lines), **node})
        for rank in ranks:
            if not (stall.has_lock and rank == stall.victim) and rng.random() >= lost:
                groups = msgspec.to_builtins(summarize(make_dump(job.dump(rank, timing=timing))))
                found.append({"kind": "flight_record", "rank": rank, "data": groups, **node})
    return found


def report_stall(cluster: Cluster, stall: Stall) -> None:
    """Send what SDK and NVML report by themselves."""
    for rank, (node, gpu) in enumerate(cluster.fleet.jobs[0].slots):
        is_between = stall.job.location(rank).location in ("load", "read")
        data = {"situation": "stalled", "open_step": None if is_between else cluster.step}
        cluster.signal("phase", job="j1", value="train", rank=rank, data=data)
        if stall.kind != "all evaluate":
            util, power = (0, 70) if stall.job.is_idle(rank) else (100, 120)
            reading = {"util": util, "power_w": power, "power_limit_w": 700}
            cluster.signal("gpu_state", node=node, gpu=gpu, data=reading)


def play(
    stall: Stall,
    rng: random.Random,
    *,
    timing: bool = False,
    stacks: bool = True,
    lost: float = 0.01,
    seconds: float = LIMIT_SECONDS + 15,
) -> StallOutcome:
    stall.job.run(stall.victim, stall.stop, stall.device)
    fleet = small_fleet(nodes=len(stall.job.programs) // stall.gpus + 1, gpus=stall.gpus)
    cluster = Cluster(fleet, Policy(mode="act", jobs={"j1": ScopeRule(hang_seconds=LIMIT_SECONDS)}))
    cluster.run(5)
    cluster.stepping = False
    began = cluster.now
    cluster.run(3)
    report_stall(cluster, stall)
    outcome = StallOutcome()
    asked: set[str] = set()
    while cluster.now < began + (PAUSE_SECONDS if stall.is_pause else seconds):
        cluster.run(1)
        for _ in {request.decision_id for request in cluster.copies() if request.stalled} - asked:
            signals = [
                Signal(t=cluster.now, **answer)
                for answer in answers(stall, rng, timing, stacks, lost)
            ]
            outcome.bytes_per_request = len(encode_batch(signals))
            before = time.process_time()
            for signal in signals:
                cluster.deliver(signal)
            outcome.judging_seconds += (time.process_time() - before) / len(cluster.engines)
        asked = {request.decision_id for request in cluster.copies()}
        if cluster.now < began + LIMIT_SECONDS - 1:
            outcome.restarted_early = any(
                action.action == "restart" for action in cluster.actions()
            )
            for change in cluster.changes()[-1:]:
                outcome.fault, outcome.rank = change.fault, change.subject.rank
                outcome.explanation = change.explanation
    if stall.is_pause:
        cluster.stepping = True
        cluster.run(5)
        outcome.restarted_early = any(action.action == "restart" for action in cluster.actions())
    outcome.requests = len(asked)
    outcome.quarantined = {
        action.target.node
        for action in cluster.actions()
        if action.action == "quarantine" and isinstance(action.target, NodeTarget)
    }
    return outcome
