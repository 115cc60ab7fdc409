"""Faults of the file system of the snapshots."""

import asyncio
import random
import time
from typing import Final

from drills.faults.gpus import xid_79
from drills.faults.kind import kind
from drills.harness.disk import Disk
from drills.harness.processes import JOB_UP_SECONDS, DrillError, until
from drills.harness.training.campaign_cluster import CampaignCluster

#: A hang that is not reported for all nodes at its end is kept up for this long, seconds.
REPORT_SECONDS: Final = 1.0


def _disk(c: CampaignCluster) -> Disk:
    if c.disk is None:
        raise DrillError("the snapshots have no file system of their own")
    return c.disk


@kind(
    "storage",
    "the file system of the snapshots is full for 5 s",
    faults=("storage.full",),
    also=("job.snapshot_failed",),
    needs_disk=True,
)
async def disk_full(c: CampaignCluster, _chance: random.Random) -> float:
    now = time.monotonic()
    await asyncio.to_thread(_disk(c).fill)
    await asyncio.sleep(5.0)
    await asyncio.to_thread(_disk(c).free)
    return now


@kind(
    "storage",
    "the file system of the snapshots hangs for 6 s",
    faults=("storage.hang",),
    also=("job.snapshot_failed",),
    needs_disk=True,
)
async def disk_hung(c: CampaignCluster, _chance: random.Random) -> float:
    now = time.monotonic()

    async def is_reported() -> bool:
        return any(
            f"{len(c.nodes)} nodes" in incident.explanation
            for incident in await c.list_incidents()
            if incident.fault == "storage.hang" and incident.times.get("confirmed", 0.0) > now
        )

    async with _disk(c).frozen():
        await asyncio.sleep(6.0)
        await until(is_reported, "no incident says that it hangs on all nodes", REPORT_SECONDS)
    await asyncio.sleep(1.0)
    return now


@kind(
    "several",
    "a GPU falls off the bus while the file system of the snapshots is full",
    faults=("gpu.fallen_off_bus",),
    also=("storage.full", "job.snapshot_failed"),
    restarts=(1, 1),
    limit_seconds=15.0,
    needs_disk=True,
)
async def xid_on_full_disk(c: CampaignCluster, chance: random.Random) -> float:
    before = c.attempt
    await asyncio.to_thread(_disk(c).fill)
    try:
        await asyncio.sleep(1.0)
        now = await xid_79(c, chance)
        await until(lambda: c.has_started_after(before), "the job does not restart", JOB_UP_SECONDS)
    finally:
        await asyncio.to_thread(_disk(c).free)
    return now
