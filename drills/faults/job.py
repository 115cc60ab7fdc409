"""Faults of the job's processes and of its script."""

import random
import signal
import time

from drills.faults.kind import any_rank, kill, kind, mid_step
from drills.harness.processes import DrillError
from drills.harness.training.campaign_cluster import CampaignCluster
from drills.harness.training.cluster import DrillCluster
from drills.job.control import ScriptFault, order


@kind(
    "process",
    "one rank gets SIGKILL",
    faults=("job.rank_exit",),
    restarts=(1, 1),
    limit_seconds=3.0,
)
async def rank_killed(c: DrillCluster, chance: random.Random) -> float:
    pid = c.rank_pid(any_rank(c, chance))
    await mid_step(c, chance)
    return kill(pid)


@kind(
    "process",
    "one rank is stopped (SIGSTOP)",
    faults=("job.hang",),
    restarts=(1, 1),
    limit_seconds=12.0,
)
async def rank_stopped(c: DrillCluster, chance: random.Random) -> float:
    pid = c.rank_pid(any_rank(c, chance))
    await mid_step(c, chance)
    return kill(pid, signal.SIGSTOP)


@kind(
    "process",
    "a node's launcher is killed, and with it its rank",
    faults=("job.rank_exit",),
    restarts=(1, 1),
    limit_seconds=12.0,
)
async def launcher_killed(c: CampaignCluster, chance: random.Random) -> float:
    node = chance.choice(c.job_nodes)
    pid = min(set(c.nodes[node].pids("run")) - set(c.nodes[node].pids("srun")), default=None)
    if pid is None:
        raise DrillError(f"the launcher of {node} does not run")
    await mid_step(c, chance)
    return kill(pid)


async def _script(c: CampaignCluster, chance: random.Random, fault: ScriptFault) -> float:
    order(c.site.control(), any_rank(c, chance), fault)
    return time.monotonic()


@kind(
    "script",
    "an exception in one rank",
    faults=("job.rank_exit", "job.app_error"),
    restarts=(1, 1),
    limit_seconds=3.0,
)
async def script_error(c: CampaignCluster, chance: random.Random) -> float:
    return await _script(c, chance, ScriptFault(kind="error", attempt=c.attempt))


@kind(
    "script",
    "one rank computes NaN",
    faults=("job.loss_nan",),
    restarts=(1, 1),
    limit_seconds=5.0,
    needs_early_loss=True,
)
async def nan_loss(c: CampaignCluster, chance: random.Random) -> float:
    return await _script(c, chance, ScriptFault(kind="nan", attempt=c.attempt))


@kind(
    "script",
    "the data loader of one rank hangs",
    faults=("job.dataloader_stall",),
    restarts=(1, 1),
    limit_seconds=12.0,
)
async def loader_stalled(c: CampaignCluster, chance: random.Random) -> float:
    return await _script(c, chance, ScriptFault(kind="stall", attempt=c.attempt, seconds=3600.0))


@kind("script", "one rank takes three times as long for 20 steps")
async def slow_rank(c: CampaignCluster, chance: random.Random) -> float:
    fault = ScriptFault(kind="slow", attempt=c.attempt, seconds=2 * c.step_seconds, steps=20)
    return await _script(c, chance, fault)
