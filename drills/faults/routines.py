"""Routine operator actions, injected into a campaign like faults."""

import asyncio
import functools
import random
import signal
import time
from pathlib import Path

from drills.faults.gpus import xid_and_exit
from drills.faults.kind import any_rank, kill, kind
from drills.harness.processes import JOB_UP_SECONDS, DrillError, until
from drills.harness.training.campaign_cluster import CampaignCluster
from drills.harness.training.site import JOB, WITNESSES


def _is_gone(path: Path) -> bool:
    return not path.exists()


@kind("routine", "the witnesses are upgraded, one after another")
async def witness_upgrade(c: CampaignCluster, _chance: random.Random) -> float:
    now = time.monotonic()
    for name in WITNESSES:
        entry = Path(f"/proc/{c.service_pid(f'witness:{name}')}")
        kill(int(entry.name), signal.SIGTERM)
        await until(functools.partial(_is_gone, entry), f"{name} does not end")
        await c.witness_is_up(name)
    return now


@kind("routine", "maintenance of a node: its agent is restarted")
async def maintenance(c: CampaignCluster, chance: random.Random) -> float:
    node = chance.choice(c.job_nodes)
    now = time.monotonic()
    await c.operate("maintenance", node=node, on=True, seconds=60)
    await asyncio.sleep(0.5)
    kill(c.nodes[node].pid("agent"), signal.SIGTERM)
    await asyncio.sleep(2.0)
    await until(lambda: not c.nodes[node].is_running("agent"), "the agent does not end")
    await c.nodes[node].start_agent()
    await until(c.nodes[node].has_agent, "the agent is not up again")
    await asyncio.sleep(1.0)
    await c.operate("maintenance", node=node, on=False)
    return now


@kind(
    "routine",
    "the job is cancelled and submitted again, and a rank is killed soon after",
    faults=("job.rank_exit",),
    restarts=(2, 2),
    limit_seconds=3.0,
)
async def submitted_again(c: CampaignCluster, chance: random.Random) -> float:
    before = c.attempt
    await c.scheduler.submit_again()
    await until(
        lambda: c.attempt > before and c.first_step(c.attempt) is not None,
        "the job does not start again",
        JOB_UP_SECONDS,
    )
    await asyncio.sleep(chance.uniform(0.5, 2.0))
    return kill(c.rank_pid(any_rank(c, chance)))


@kind(
    "routine",
    "a fault whose actions need an approval, which comes after 3 s (Xid 74)",
    faults=("gpu.nvlink",),
    restarts=(1, 1),
    limit_seconds=5.0,
)
async def late_approval(c: CampaignCluster, chance: random.Random) -> float:
    text = "NVLink: fatal error detected on link 11(0x10000, 0x0, 0x0, 0x0, 0x0, 0x0, 0x0)"
    before = c.attempt
    # The emulated kernel log is read every 0.1 s. An exit that is seen first needs no approval.
    await xid_and_exit(c, chance, 74, text, seconds=0.3)
    await asyncio.sleep(3.0)
    if c.attempt != before:
        raise DrillError("the job was restarted without the approval")
    waiting = [incident for incident in await c.list_incidents() if incident.approval is not None]
    if not waiting:
        raise DrillError("no incident waits for an approval")
    now = time.monotonic()
    for pending in waiting:
        await c.operate("approve", incident=pending.incident)
    return now


@kind(
    "routine",
    "the site is paused, a rank is killed, and the pause ends",
    faults=("job.rank_exit",),
    restarts=(1, 1),
    limit_seconds=5.0,
)
async def paused_site(c: CampaignCluster, chance: random.Random) -> float:
    await c.operate("pause", on=True, reason="maintenance of the storage")
    await asyncio.sleep(0.5)
    before = c.attempt
    kill(c.rank_pid(any_rank(c, chance)))
    await asyncio.sleep(2.0)
    was_restarted = c.attempt != before
    now = time.monotonic()
    await c.operate("pause", on=False)
    if was_restarted:
        raise DrillError("the job was restarted while the site was paused")
    return now


@kind(
    "routine",
    "an operator moves the job off a node",
    faults=("job.planned_stop",),
    restarts=(1, 1),
    lost_steps_max=0,
)
async def job_moved(c: CampaignCluster, chance: random.Random) -> float:
    node = chance.choice(c.job_nodes)
    before = c.attempt
    async with c.scheduler.idle_node():  # without one, a job that trains is not moved
        now = time.monotonic()
        await c.operate("move", job=JOB, node=node)
        await until(lambda: c.has_started_after(before), "the job does not restart", JOB_UP_SECONDS)
    await until(lambda: node not in c.job_nodes, f"the job is still on {node}")
    return now


@kind("routine", "an operator asks for a snapshot", faults=("job.planned_stop",))
async def saved_now(c: CampaignCluster, _chance: random.Random) -> float:
    now = time.monotonic()
    await c.operate("save", job=JOB)

    async def is_saved() -> bool:
        return any(
            incident.times.get("confirmed", 0.0) > now
            and "the snapshot is done" in incident.explanation
            for incident in await c.list_incidents()
        )

    await until(is_saved, "no snapshot is committed")
    return now
