"""Faults that corrupt one training step, and the check of the verdict that its rerun gives."""

import contextlib
import random
import time
from pathlib import Path
from typing import Final

import msgspec

from detectors.ledger.views import IncidentView
from drills.faults.kind import any_rank, kind
from drills.harness.processes import DrillError, until
from drills.harness.training.campaign_cluster import SAVE_EVERY_STEPS, CampaignCluster
from drills.harness.training.records import StepRecord
from drills.job.control import CorruptedStep, corrupt
from outrider.incidents import RerunVerdict

#: Steps until the corrupted one: a jump can only be detected against the steps before it.
_STEPS_AHEAD: Final = 15
#: Longest time from the corrupted step to the verdict, and from there to later steps, seconds.
_VERDICT_SECONDS: Final = 180.0
#: Steps after a bad batch that may be skipped with it.
_SKIPPED_AFTER: Final = 3
_NODE_REMOVAL_EVENTS: Final = ("node.drain.requested", "node.quarantine.requested")
_NOT_FINITE: Final = ("nan", "inf")
_FAR_TOO_HIGH: Final = ("1e4", "1e6")


class _Skipped(msgspec.Struct, frozen=True):
    event: str
    number: int


def skipped_steps(records: Path) -> list[int]:
    """Return the steps that the job has skipped in any attempt."""
    steps = set()
    for path in records.glob("rank-0.attempt-*.jsonl"):
        for line in path.read_bytes().splitlines():
            if b'"skipped"' in line:
                with contextlib.suppress(msgspec.MsgspecError):  # the last line may be incomplete
                    steps.add(msgspec.json.decode(line, type=_Skipped).number)
    return sorted(steps)


async def corrupt_step(c: CampaignCluster, rank: int, factor: str, *, by_gpu: bool) -> float:
    """Corrupt a step, wait until the job is past it, and return when it was first run.

    Raises:
        DrillError: the verdict or what followed it is not the right one.
    """
    attempt = c.attempt
    step = _newest_step(c, attempt) + _STEPS_AHEAD
    node = c.job_nodes[rank]
    events = len(c.scheduler.events)
    skipped = set(skipped_steps(c.site.records()))
    known = {incident.incident for incident in await c.list_incidents()}
    corruption = CorruptedStep(step=step, rank=rank, factor=factor, node=node if by_gpu else "")
    corrupt(c.site.control(), corruption)
    await until(lambda: _newest_step(c, attempt) >= step - 1, "the job makes no steps", 60.0)
    began = time.monotonic()
    verdicts: list[IncidentView] = []

    async def has_verdict() -> bool:
        new = [incident for incident in await c.list_incidents() if incident.incident not in known]
        verdicts[:] = [
            incident
            for incident in new
            if incident.details.verdict and "confirmed" in incident.times
        ]
        return bool(verdicts)

    def is_past() -> bool:
        has_restarted = len(c.attempts_after(attempt)) >= (1 if by_gpu else 2)
        return has_restarted and _newest_step(c, c.attempt) > step + _SKIPPED_AFTER

    def taken_out() -> set[str | None]:
        webhooks = [
            event for event in c.scheduler.events[events:] if event.type in _NODE_REMOVAL_EVENTS
        ]
        return {event.webhook.node for event in webhooks if event.webhook is not None}

    await until(has_verdict, "no verdict was given", _VERDICT_SECONDS)
    found = verdicts[0]
    right = RerunVerdict(cause="hardware" if by_gpu else "data", sure=True, step=step)
    if len(verdicts) > 1 or found.details.verdict != right:
        raise DrillError(f"the verdict is not {right}: {found.explanation}")
    await until(is_past, "the job does not get past the spoiled step", _VERDICT_SECONDS)
    if by_gpu:
        await until(lambda: node in taken_out(), f"{node} is not drained: {found.explanation}")
        await c.operate("release", node=node, reason="repaired")
        if (found.subject.node, found.subject.rank) != (node, rank):
            raise DrillError(f"rank {rank} on {node} was faulty, not {found.subject}")
    elif (
        f"rank {rank} had the samples {_samples(c, attempt, corruption)}." not in found.explanation
    ):
        raise DrillError(f"the samples are not named: {found.explanation}")
    if healthy := taken_out() - {corruption.node}:
        raise DrillError(f"healthy nodes were taken out: {healthy}")
    for first in filter(None, map(c.first_step, c.attempts_after(attempt))):
        if first.step <= step - SAVE_EVERY_STEPS:
            raise DrillError(f"step {step} was spoiled, and the job went back to {first.step}")
    new = set(skipped_steps(c.site.records())) - skipped
    allowed = set() if by_gpu else set(range(step, step + _SKIPPED_AFTER + 1))
    if not new <= allowed or (step in new) == by_gpu:
        raise DrillError(f"step {step} was spoiled, and steps {sorted(new)} were skipped")
    return began


def _newest_step(c: CampaignCluster, attempt: int) -> int:
    last = c.last_step(attempt)
    return -1 if last is None else last.step


def _samples(c: CampaignCluster, attempt: int, corruption: CorruptedStep) -> str:
    """Return the samples of the corrupted step, as the script itself has recorded them."""
    path = c.site.records() / f"rank-{corruption.rank}.attempt-{attempt}.jsonl"
    for line in path.read_bytes().splitlines():
        with contextlib.suppress(msgspec.MsgspecError):
            record = msgspec.json.decode(line, type=StepRecord)
            if record.step == corruption.step:
                return ", ".join(map(str, record.samples))
    raise DrillError(f"rank {corruption.rank} has no record of step {corruption.step}")


@kind(
    "gpu",
    "a GPU computes NaN or infinity in one step",
    faults=("gpu.sdc",),
    also=("job.loss_nan",),
    restarts=(1, 1),
    needs_early_loss=True,
    needs_reruns=True,
)
async def corrupted_step(c: CampaignCluster, chance: random.Random) -> float:
    return await corrupt_step(c, any_rank(c, chance), chance.choice(_NOT_FINITE), by_gpu=True)


@kind(
    "gpu",
    "a GPU computes far too large numbers in one step, and the loss stays high",
    faults=("gpu.sdc",),
    also=("job.loss_spike",),
    restarts=(1, 1),
    limit_seconds=60.0,
    needs_early_loss=True,
    needs_reruns=True,
    lost_steps_max=None,
)
async def corrupted_spike(c: CampaignCluster, chance: random.Random) -> float:
    return await corrupt_step(c, any_rank(c, chance), chance.choice(_FAR_TOO_HIGH), by_gpu=True)


@kind(
    "script",
    "one rank's batch gives NaN or infinity on any node",
    faults=("job.bad_batch",),
    also=("job.loss_nan",),
    restarts=(2, 2),
    needs_early_loss=True,
    needs_reruns=True,
    lost_steps_max=2,
)
async def bad_batch(c: CampaignCluster, chance: random.Random) -> float:
    return await corrupt_step(c, any_rank(c, chance), chance.choice(_NOT_FINITE), by_gpu=False)


@kind(
    "script",
    "one rank's batch gives far too large numbers on any node, and the loss stays high",
    faults=("job.bad_batch",),
    also=("job.loss_spike",),
    restarts=(2, 2),
    limit_seconds=60.0,
    needs_early_loss=True,
    needs_reruns=True,
    lost_steps_max=None,
)
async def bad_batch_spike(c: CampaignCluster, chance: random.Random) -> float:
    return await corrupt_step(c, any_rank(c, chance), chance.choice(_FAR_TOO_HIGH), by_gpu=False)
