"""Several faults at once."""

import asyncio
import random
import time

from drills.faults.gpus import xid_79
from drills.faults.kind import any_rank, kill, kind, mid_step
from drills.harness.processes import DrillError, until
from drills.harness.training.campaign_cluster import CampaignCluster
from drills.harness.training.site import JOB


@kind(
    "several",
    "two ranks are killed at once",
    faults=("job.rank_exit",),
    restarts=(1, 1),
    limit_seconds=3.0,
)
async def two_ranks_killed(c: CampaignCluster, chance: random.Random) -> float:
    pids = [c.rank_pid(rank) for rank in chance.sample(range(c.site.world), 2)]
    await mid_step(c, chance)
    return min(kill(pid) for pid in pids)


@kind(
    "several",
    "a rank is killed while the job starts again",
    faults=("job.rank_exit",),
    restarts=(2, 2),
    limit_seconds=8.0,
)
async def killed_in_recovery(c: CampaignCluster, chance: random.Random) -> float:
    before = c.attempt
    now = kill(c.rank_pid(any_rank(c, chance)))
    await until(lambda: c.has_started_after(before), "the job does not restart")
    await asyncio.sleep(chance.uniform(0.0, 0.5))
    kill(c.rank_pid(any_rank(c, chance)))
    return now


@kind(
    "several",
    "two nodes lose power at once",
    faults=("node.lost",),
    restarts=(1, 2),
    limit_seconds=12.0,
)
async def two_nodes_lost(c: CampaignCluster, chance: random.Random) -> float:
    now = time.monotonic()
    for node in chance.sample(c.job_nodes, 2):
        c.site.set_power(node, on=False)
        c.nodes[node].lose()
    return now


@kind(
    "several",
    "a rank and the leading witness are killed at once",
    faults=("job.rank_exit",),
    restarts=(1, 1),
    limit_seconds=8.0,
)
async def rank_and_leader_killed(c: CampaignCluster, chance: random.Random) -> float:
    leader = await c.leader()
    now = kill(c.rank_pid(any_rank(c, chance)))
    kill(c.service_pid(f"witness:{leader}"))
    return now


@kind(
    "several",
    "a rank and the deliverer are killed at once",
    faults=("job.rank_exit",),
    restarts=(1, 1),
    limit_seconds=10.0,
)
async def rank_and_deliverer_killed(c: CampaignCluster, chance: random.Random) -> float:
    kill(c.service_pid("deliverer"))
    return kill(c.rank_pid(any_rank(c, chance)))


@kind(
    "several",
    "a GPU falls off the bus while the scheduler answers late",
    faults=("gpu.fallen_off_bus",),
    restarts=(1, 1),
    limit_seconds=10.0,
)
async def scheduler_late(c: CampaignCluster, chance: random.Random) -> float:
    _, now = await asyncio.gather(c.scheduler.answer_late(3.0), xid_79(c, chance))
    return now


@kind(
    "several",
    "a GPU falls off the bus while the scheduler is down for 4 s",
    faults=("gpu.fallen_off_bus",),
    restarts=(1, 1),
    limit_seconds=15.0,
)
async def scheduler_down(c: CampaignCluster, chance: random.Random) -> float:
    _, now = await asyncio.gather(c.scheduler.be_down(4.0), xid_79(c, chance))
    return now


@kind(
    "several",
    "the clocks of a node and of the witnesses step apart, a rank is killed, and they step back",
    faults=("job.rank_exit",),
    restarts=(1, 1),
    limit_seconds=3.0,
)
async def clock_step(c: CampaignCluster, chance: random.Random) -> float:
    rank = any_rank(c, chance)
    before = c.attempt
    sign = chance.choice((-1, 1))
    # Receivers refuse webhooks whose time is wrong by five minutes.
    steps = {c.site.clock(c.job_nodes[rank]): 3600.0 * sign, c.site.clock(): -240.0 * sign}
    for clock, seconds in steps.items():
        clock.set_offset(seconds)
    try:
        await asyncio.sleep(4.0)
        now = kill(c.rank_pid(rank))
        await until(lambda: c.attempt > before, "the job does not restart")
    finally:
        for clock in steps:
            clock.set_offset(0.0)
    return now


@kind(
    "several",
    "the next spare computes wrongly without any error, and later a GPU falls off the bus",
    faults=("gpu.fallen_off_bus",),
    also=("node.check_failed",),
    restarts=(1, 1),
    limit_seconds=5.0,
    needs_node_checks=True,
)
async def bad_spare(c: CampaignCluster, chance: random.Random) -> float:
    status = await c.status()
    if status is None or not status.jobs[JOB].spares:
        raise DrillError("the job has no spare")
    spare = status.jobs[JOB].spares[0]
    before = c.attempt
    c.site.hidden_fault(spare).write_text("wrong-result")
    try:
        await until(lambda: spare in c.scheduler.quarantined, f"{spare} is not found", 120.0)
        now = await xid_79(c, chance)
        await until(lambda: c.has_started_after(before), "the job does not restart")
    finally:
        c.site.hidden_fault(spare).unlink()
    if spare in c.job_nodes:
        raise DrillError(f"{spare} has failed its test, and has got ranks")
    return now
