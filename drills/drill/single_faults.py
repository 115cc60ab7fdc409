"""The faults of the drill: what is done to the cluster, and what is expected to follow."""

import asyncio
import contextlib
import json
import os
import random
import signal
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from drills.drill.cluster import PACE_SECONDS, DrillCluster
from drills.drill.nodes import send_signal
from drills.drill.processes import DrillError, until
from drills.drill.records import newest_step
from drills.drill.site import HARD_LIMIT_SECONDS, JOB, WITNESSES, Site
from outrider.protocol.progress_page import CommandWriter, open_page

#: The fault comes after this many steps and up to ten more; the detector needs a history of steps.
FAULT_STEP = 35
Injection = Callable[[DrillCluster, random.Random], Awaitable[float]]


@dataclass(frozen=True, kw_only=True)
class Expectation:
    """What is expected after a fault; times are seconds after it.

    Attributes:
        incident: fault class that must be confirmed; None: nothing above `watch` may be.
        confirm_s: earliest and latest time of its confirmation.
        detect_s: latest time of the first suspicion.
        restarts: how often the job is restarted.
        replaced: the spare takes the victim's slot.
        wakes: the fault freezes processes, which are resumed after the restart.
        agent_restarts: the agent is started again.
        uses_relay: the victim's heartbeats pass through relays.
    """

    fault: str
    description: str
    inject: Injection
    incident: str | None
    confirm_s: tuple[float, float] | None = None
    detect_s: float | None = None
    restarts: int = 0
    replaced: bool = False
    wakes: bool = False
    agent_restarts: bool = False
    uses_relay: bool = False


def victim_node(site: Site, rng: random.Random) -> str:
    """Choose a random node that runs a rank."""
    return rng.choice(site.nodes[: site.world])


async def _mid_step(rng: random.Random) -> None:
    """Wait for a random part of a step."""
    await asyncio.sleep(rng.uniform(0, PACE_SECONDS))


async def _kill(cluster: DrillCluster, rng: random.Random) -> float:
    pid = cluster.rank_pid(cluster.site.nodes.index(victim_node(cluster.site, rng)))
    await _mid_step(rng)
    os.kill(pid, signal.SIGKILL)
    return time.monotonic()


async def _node(cluster: DrillCluster, rng: random.Random) -> float:
    node = victim_node(cluster.site, rng)
    await _mid_step(rng)
    now = time.monotonic()
    cluster.nodes[node].lose()
    return now


async def _freeze(cluster: DrillCluster, rng: random.Random) -> float:
    node = victim_node(cluster.site, rng)
    cluster.frozen = cluster.nodes[node].pids()
    ranks = {one.pid for one in cluster.ranks}
    cluster.frozen_service = [pid for pid in cluster.frozen if pid not in ranks]
    cluster.frozen_pages = sorted((cluster.site.run_dir / node / "slots").glob("*.progress"))
    await _mid_step(rng)
    now = time.monotonic()
    send_signal(cluster.frozen, signal.SIGSTOP)
    return now


async def _agent(cluster: DrillCluster, rng: random.Random) -> float:
    pid = cluster.nodes[victim_node(cluster.site, rng)].pid("agent")
    os.kill(pid, signal.SIGKILL)
    return time.monotonic()


def _jitter(witnesses: tuple[str, ...]) -> Injection:
    async def inject(cluster: DrillCluster, _chance: random.Random) -> float:
        relays = [cluster.relays[name] for name in witnesses]
        now = time.monotonic()
        for relay in relays:
            relay.lossy = True
        await asyncio.sleep(8.0)
        for relay in relays:
            relay.lossy = False
            relay.delay_seconds = 2.0
        return now

    return inject


HUNG_AFTER_SECONDS: Final = 12.0

EXPECTATIONS: Final[dict[str, Expectation]] = {
    expected.fault: expected
    for expected in (
        Expectation(
            fault="kill",
            description="SIGKILL of one rank in the middle of a step.",
            inject=_kill,
            incident="job.rank_exit",
            confirm_s=(0.0, 1.0),
            restarts=1,
        ),
        Expectation(
            fault="node",
            description="Loss of a node: link cut, and agent, launcher and rank killed.",
            inject=_node,
            incident="node.lost",
            confirm_s=(0.0, 6.0),
            restarts=1,
            replaced=True,
        ),
        Expectation(
            fault="freeze",
            description="SIGSTOP of all processes of one node; later they resume and try to write.",
            inject=_freeze,
            incident="node.hung",
            detect_s=5.0,
            confirm_s=(HUNG_AFTER_SECONDS, HUNG_AFTER_SECONDS + 3.0),
            restarts=1,
            replaced=True,
            wakes=True,
        ),
        Expectation(
            fault="agent",
            description="SIGKILL of one agent only.",
            inject=_agent,
            incident="agent.lost",
            confirm_s=(0.0, 6.0),
            agent_restarts=True,
        ),
        Expectation(
            fault="jitter",
            description="Heartbeats of a node to two of three witnesses: lost for 8 s, then late.",
            inject=_jitter(WITNESSES[:2]),
            incident=None,
            uses_relay=True,
        ),
        Expectation(
            fault="jitter-all",
            description="Heartbeats of a node to all witnesses: lost for 8 s, then late.",
            inject=_jitter(WITNESSES),
            incident=None,
            uses_relay=True,
        ),
    )
}


def expectation(name: str, device: str) -> Expectation:
    """Return what is expected of a fault in a job on this device."""
    expected = EXPECTATIONS[name]
    if name == "node" and device != "cpu":
        return replace(expected, confirm_s=(0.0, HARD_LIMIT_SECONDS + 3.0))
    return expected


async def wait_for_step(cluster: DrillCluster, step: int, seconds: float = 60.0) -> None:
    """Wait until every rank has finished `step`; raises DrillError after `seconds` without one."""
    deadline = time.monotonic() + seconds
    before = -1
    while (newest := newest_step(cluster.site.records(), cluster.site.world)) < step:
        if newest > before:
            before = newest
            deadline = time.monotonic() + seconds
        if time.monotonic() > deadline:
            raise DrillError(
                f"the job made no step for {seconds:g} s before step {step}; see "
                f"{cluster.site.folder / 'logs'}"
            )
        await asyncio.sleep(0.02)


#: How long the resumed ranks run before their agent and launcher do; only the fence stops them.
ALONE_SECONDS = 1.5
#: Longest wait for the next attempt, seconds: three times the limit for hangs and the recovery.
RESTART_SECONDS = 60.0


async def resume_frozen_node(cluster: DrillCluster, log: Callable[[str], None]) -> list[str]:
    """Resume the frozen processes after the restart and check that they write nothing shared.

    The ranks resume first and are ordered to publish a snapshot, then agent and launcher.

    Returns:
        Sentences for the report.

    Raises:
        DrillError: the resumed ranks wrote into the shared snapshots.
    """
    await until(lambda: cluster.attempt > 1, "the job was not restarted", RESTART_SECONDS)
    fence = cluster.ranks[0].fence
    await asyncio.sleep(1.0)
    root = cluster.site.snapshots() / JOB
    before = _old_files(root, fence)
    ranks = [pid for pid in cluster.frozen if pid not in cluster.frozen_service]
    send_signal(ranks, signal.SIGCONT)
    ordered = _order_to_publish(cluster)
    await asyncio.sleep(ALONE_SECONDS)
    send_signal(cluster.frozen_service, signal.SIGCONT)
    await asyncio.sleep(ALONE_SECONDS)
    written = _old_files(root, fence) - before
    if written:
        raise DrillError(f"a resumed rank wrote under an old fence: {', '.join(sorted(written))}")
    log(f"freeze: the processes resumed, {ordered} ranks were ordered to publish, none wrote")
    return [
        f"{len(ranks)} frozen rank(s) resumed and were ordered to publish under their old fence: "
        "nothing shared was written"
    ]


def _old_files(root: Path, fence: int) -> set[str]:
    """Return the snapshot files whose fence is older than `fence`."""
    found = set()
    for path in root.glob("step-*/*"):
        mark = [part for part in path.name.split(".") if part[:1] == "f" and part[1:].isdigit()]
        number = int(mark[0][1:]) if mark else _manifest_fence(path)
        if number is not None and number < fence:
            found.add(f"{path.parent.name}/{path.name}")
    return found


def _manifest_fence(path: Path) -> int | None:
    if path.name != "MANIFEST.json":
        return None
    return int(json.loads(path.read_text(encoding="utf-8"))["fence"])


def _order_to_publish(cluster: DrillCluster) -> int:
    """Write the order to publish into the frozen ranks' pages, as an outdated agent would."""
    ordered = 0
    for path in cluster.frozen_pages:
        with contextlib.suppress(OSError, ValueError):
            CommandWriter(open_page(path)).write("publish", fence=0, incident="stale")
            ordered += 1
    return ordered
