"""Faults of whole nodes and of their links."""

import asyncio
import random
import signal
import time

from drills.faults.kind import kind, mid_step
from drills.harness.processes import send_signal
from drills.harness.training.campaign_cluster import CampaignCluster
from drills.harness.training.cluster import DrillCluster
from drills.harness.training.nodes import DrillNode


@kind(
    "node",
    "a node loses power",
    faults=("node.lost",),
    restarts=(1, 1),
    limit_seconds=10.0,
)
async def power_lost(c: DrillCluster, chance: random.Random) -> float:
    node = chance.choice(c.job_nodes)
    await mid_step(c, chance)
    now = time.monotonic()
    c.site.set_power(node, on=False)
    c.nodes[node].lose()
    return now


@kind(
    "node",
    "all processes of a node are stopped, and go on after the job was restarted",
    faults=("node.hung",),
    restarts=(1, 1),
    limit_seconds=15.0,
)
async def node_frozen(c: CampaignCluster, chance: random.Random) -> float:
    node = c.nodes[chance.choice(c.job_nodes)]
    node.is_lost = True
    now = await _freeze(c, node, chance)
    c.later(_resume_after_restart(c, c.frozen, c.attempt))
    return now


async def freeze_node(c: DrillCluster, chance: random.Random) -> float:
    """Stop all processes of a node, note them in `c.frozen`, and return the time."""
    return await _freeze(c, c.nodes[chance.choice(c.job_nodes)], chance)


async def _freeze(c: DrillCluster, node: DrillNode, chance: random.Random) -> float:
    c.frozen = node.pids()
    ranks = {rank.pid for rank in c.ranks}
    c.frozen_service = [pid for pid in c.frozen if pid not in ranks]
    c.frozen_progress_pages = sorted((c.site.run_dir / node.name / "slots").glob("*.progress"))
    await mid_step(c, chance)
    now = time.monotonic()
    send_signal(c.frozen, signal.SIGSTOP)
    return now


async def _resume_after_restart(c: CampaignCluster, pids: list[int], attempt: int) -> None:
    while c.attempt == attempt:
        await asyncio.sleep(0.1)
    await asyncio.sleep(1.0)
    send_signal(pids, signal.SIGCONT)


@kind(
    "node",
    "the kernel of a node panics",
    faults=("node.panic", "node.lost"),
    restarts=(1, 1),
    limit_seconds=10.0,
)
async def kernel_panic(c: CampaignCluster, chance: random.Random) -> float:
    node = chance.choice(c.job_nodes)
    now = time.monotonic()
    c.site.write_kernel_log(node, "Kernel panic - not syncing: Fatal exception in interrupt")
    await asyncio.sleep(0.3)
    c.nodes[node].lose()
    return now


@kind(
    "node",
    "a node's link is cut for a second",
    needs_links=True,
)
async def link_blinks(c: CampaignCluster, chance: random.Random) -> float:
    index = c.site.nodes.index(chance.choice(c.job_nodes))
    now = time.monotonic()
    c.site.network.cut(index)
    await asyncio.sleep(1.0)
    c.site.network.mend(index)
    return now


@kind(
    "node",
    "a node's link is cut, and its processes live on",
    faults=("node.lost",),
    restarts=(1, 1),
    limit_seconds=12.0,
    needs_links=True,
    by_transport_error=True,
)
async def node_cut_off(c: CampaignCluster, chance: random.Random) -> float:
    node = chance.choice(c.job_nodes)
    now = time.monotonic()
    c.nodes[node].cut()
    return now


@kind(
    "network",
    "a node's answers from the witnesses are lost for 6 s, while it can send",
    needs_links=True,
)
async def one_way_cut(c: CampaignCluster, chance: random.Random) -> float:
    index = c.site.nodes.index(chance.choice(c.job_nodes))
    now = time.monotonic()
    c.site.network.block(index)
    await asyncio.sleep(6.0)
    c.site.network.unblock(index)
    return now
