"""Faults of the network path of a node's heartbeats."""

import asyncio
import random
import time
from collections.abc import Sequence

from drills.faults.kind import kind
from drills.harness.network import Relay
from drills.harness.training.campaign_cluster import CampaignCluster
from drills.harness.training.site import WITNESSES


@kind("network", "a node's heartbeats arrive three times each, and late")
async def heartbeats_repeated(c: CampaignCluster, chance: random.Random) -> float:
    node = chance.choice(c.job_nodes)
    now = time.monotonic()
    for name in WITNESSES:
        c.paths[(node, name)].copies = 3
        c.paths[(node, name)].delay_seconds = 2.5
    await asyncio.sleep(5.0)
    for name in WITNESSES:
        c.paths[(node, name)].copies = 1
        c.paths[(node, name)].delay_seconds = 0.0
    return now


@kind("network", "a node's heartbeats to two of three witnesses are lost for 5 s, then late")
async def heartbeats_lost(c: CampaignCluster, chance: random.Random) -> float:
    node = chance.choice(c.job_nodes)
    relays = [c.paths[(node, name)] for name in chance.sample(WITNESSES, 2)]
    now = await lose_heartbeats(relays, seconds=5.0, delay_seconds=1.5)
    await asyncio.sleep(3.0)
    for relay in relays:
        relay.delay_seconds = 0.0
    return now


async def lose_heartbeats(
    relays: Sequence[Relay], *, seconds: float, delay_seconds: float
) -> float:
    """Let relays lose heartbeats for some time, and delay them from then on. Return the start."""
    now = time.monotonic()
    for relay in relays:
        relay.lossy = True
    await asyncio.sleep(seconds)
    for relay in relays:
        relay.lossy = False
        relay.delay_seconds = delay_seconds
    return now
