"""The drill's selection of `drills.faults`, with the stricter checks that a new job allows."""

import asyncio
import contextlib
import json
import random
import signal
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from drills.faults import KINDS, SHORT_NAMES
from drills.faults.heartbeats import lose_heartbeats
from drills.faults.job import rank_killed, rank_stopped
from drills.faults.nodes import freeze_node, power_lost
from drills.faults.services import agent_killed
from drills.harness.processes import DrillError, send_signal, until
from drills.harness.training.cluster import DrillCluster
from drills.harness.training.records import newest_step
from drills.harness.training.site import HARD_LIMIT_SECONDS, JOB, WITNESSES, Site
from outrider.protocol.progress_page import CommandWriter, open_progress_page

#: The fault comes after this many steps and up to ten more; the detector needs a history of steps.
FAULT_STEP = 35
Injection = Callable[[DrillCluster, random.Random], Awaitable[float]]


@dataclass(frozen=True, kw_only=True)
class Expectation:
    """What is expected after a fault; times are seconds after it.

    Attributes:
        fault: its short name.
        incident: fault class that must be confirmed; None: nothing above `watch` may be.
        confirm_s: earliest and latest time of its confirmation.
        detect_s: latest time of the first suspicion.
        first_step_s: latest time of the job's next step.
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
    first_step_s: float | None = None
    restarts: int = 0
    replaced: bool = False
    wakes: bool = False
    agent_restarts: bool = False
    uses_relay: bool = False


def victim_node(site: Site, rng: random.Random) -> str:
    """Choose a random node that runs a rank."""
    return rng.choice(site.nodes[: site.world])


def _jitter(witnesses: tuple[str, ...]) -> Injection:
    async def inject(cluster: DrillCluster, _chance: random.Random) -> float:
        relays = [cluster.relays[name] for name in witnesses]
        return await lose_heartbeats(relays, seconds=8.0, delay_seconds=2.0)

    return inject


def _select(short_name: str, inject: Injection, **checks: Any) -> Expectation:
    kind = KINDS[SHORT_NAMES[short_name]]
    return Expectation(
        fault=short_name,
        description=f"{kind.text[0].upper()}{kind.text[1:]}.",
        inject=inject,
        incident=kind.faults[0],
        restarts=kind.restarts[1],
        **checks,
    )


HUNG_AFTER_SECONDS: Final = 12.0

EXPECTATIONS: Final[dict[str, Expectation]] = {
    expected.fault: expected
    for expected in (
        _select("kill", rank_killed, confirm_s=(0.0, 1.0)),
        _select("hang", rank_stopped, confirm_s=(25.0, 35.0), first_step_s=120.0),
        _select("node", power_lost, confirm_s=(0.0, 6.0), replaced=True),
        _select(
            "freeze",
            freeze_node,
            detect_s=5.0,
            confirm_s=(HUNG_AFTER_SECONDS, HUNG_AFTER_SECONDS + 3.0),
            replaced=True,
            wakes=True,
        ),
        _select("agent", agent_killed, confirm_s=(0.0, 6.0), agent_restarts=True),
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
    log(f"the frozen processes resumed, {ordered} ranks were ordered to publish, none wrote")
    return [
        f"{len(ranks)} frozen rank(s) resumed and were ordered to publish under their old fence: "
        "nothing shared was written"
    ]


def _old_files(root: Path, fence: int) -> set[str]:
    """Return the snapshot files whose fence is older than `fence`."""
    found = set()
    for path in root.glob("step-*/*"):
        tags = [part for part in path.name.split(".") if part[:1] == "f" and part[1:].isdigit()]
        number = int(tags[0][1:]) if tags else _manifest_fence(path)
        if number is not None and number < fence:
            found.add(f"{path.parent.name}/{path.name}")
    return found


def _manifest_fence(path: Path) -> int | None:
    if path.name != "MANIFEST.json":
        return None
    return int(json.loads(path.read_text(encoding="utf-8"))["fence"])


def _order_to_publish(cluster: DrillCluster) -> int:
    """Write a publish order into the frozen ranks' progress pages, as an outdated agent would."""
    ordered = 0
    for path in cluster.frozen_progress_pages:
        with contextlib.suppress(OSError, ValueError):
            CommandWriter(open_progress_page(path)).write("publish", fence=0, incident="stale")
            ordered += 1
    return ordered
