"""The kinds of faults and routines of a campaign: what is done, and what must follow."""

import asyncio
import contextlib
import functools
import os
import random
import signal
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from drills.cluster.disk import Disk
from drills.drill.campaign.cluster import CampaignCluster
from drills.drill.campaign.verdicts import spoil_step
from drills.drill.processes import JOB_UP_SECONDS, DrillError, until
from drills.drill.site import WITNESSES, WORLD
from drills.job.control import ScriptFault, order

Group = Literal[
    "process", "script", "node", "gpu", "network", "storage", "watcher", "several", "routine"
]
#: Causes the fault and returns when it happened, in monotonic seconds. It undoes what a repair
#: program would not.
Injection = Callable[[CampaignCluster, random.Random], Awaitable[float]]


@dataclass(frozen=True, kw_only=True)
class FaultKind:
    """One kind.

    Attributes:
        faults: classes of which one must be confirmed; empty: no operator may be notified.
        also: classes that may be confirmed besides.
        restarts: fewest and most restarts of the job that may follow.
        limit_seconds: until the job's next new step after a restart, or until the confirmation
            where none follows.
        needs_links: each node must have a link of its own.
        needs_disk: the snapshots must be on a file system of their own.
        needs_early_loss: the script must report its loss before the optimizer's step.
        needs_replays: the site's policy must allow a verdict by replay.
        lost_steps_max: finished steps that may run again; None: all of a spike, however long it
            seemed to heal.
        by_transport_error: the ranks' errors confirm it; with NCCL only the hard limit does.
        needs: a server that must be installed.
    """

    name: str
    group: Group
    text: str
    inject: Injection
    faults: tuple[str, ...] = ()
    also: tuple[str, ...] = ()
    restarts: tuple[int, int] = (0, 0)
    limit_seconds: float = 10.0
    needs_links: bool = False
    needs_disk: bool = False
    needs_early_loss: bool = False
    needs_replays: bool = False
    lost_steps_max: int | None = 1
    by_transport_error: bool = False
    needs: str = ""


KINDS: Final[dict[str, FaultKind]] = {}


def _kind(
    group: Group,
    text: str,
    *,
    faults: tuple[str, ...] = (),
    also: tuple[str, ...] = (),
    restarts: tuple[int, int] = (0, 0),
    limit_seconds: float = 10.0,
    needs_links: bool = False,
    needs_disk: bool = False,
    needs_early_loss: bool = False,
    needs_replays: bool = False,
    lost_steps_max: int | None = 1,
    by_transport_error: bool = False,
    needs: str = "",
) -> Callable[[Injection], Injection]:
    """Add a function to `KINDS`, under its name with dashes."""

    def add(inject: Injection) -> Injection:
        name = inject.__name__.replace("_", "-")
        KINDS[name] = FaultKind(
            name=name,
            group=group,
            text=text,
            inject=inject,
            faults=faults,
            also=also,
            restarts=restarts,
            limit_seconds=limit_seconds,
            needs_links=needs_links,
            needs_disk=needs_disk,
            by_transport_error=by_transport_error,
            needs_early_loss=needs_early_loss,
            needs_replays=needs_replays,
            lost_steps_max=lost_steps_max,
            needs=needs,
        )
        return inject

    return add


async def _mid_step(c: CampaignCluster, chance: random.Random) -> None:
    await asyncio.sleep(chance.uniform(0, c.pace_seconds))


def _kill(pid: int, number: signal.Signals = signal.SIGKILL) -> float:
    """Send a signal and return the time."""
    now = time.monotonic()
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)
    return now


def _rank(chance: random.Random) -> int:
    return chance.randrange(WORLD)


# --- processes of the job ---


@_kind(
    "process",
    "one rank gets SIGKILL",
    faults=("job.rank_exit",),
    restarts=(1, 1),
    limit_seconds=3.0,
)
async def rank_killed(c: CampaignCluster, chance: random.Random) -> float:
    pid = c.rank_pid(_rank(chance))
    await _mid_step(c, chance)
    return _kill(pid)


@_kind(
    "process",
    "one rank is stopped (SIGSTOP)",
    faults=("job.hang",),
    restarts=(1, 1),
    limit_seconds=12.0,
)
async def rank_stopped(c: CampaignCluster, chance: random.Random) -> float:
    pid = c.rank_pid(_rank(chance))
    await _mid_step(c, chance)
    return _kill(pid, signal.SIGSTOP)


@_kind(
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
    await _mid_step(c, chance)
    return _kill(pid)


# --- the training script ---


async def _script(c: CampaignCluster, chance: random.Random, fault: ScriptFault) -> float:
    order(c.site.control(), _rank(chance), fault)
    return time.monotonic()


@_kind(
    "script",
    "an exception in one rank",
    faults=("job.rank_exit", "job.app_error"),
    restarts=(1, 1),
    limit_seconds=3.0,
)
async def script_error(c: CampaignCluster, chance: random.Random) -> float:
    return await _script(c, chance, ScriptFault(kind="error", attempt=c.attempt))


@_kind(
    "script",
    "one rank computes NaN",
    faults=("job.loss_nan",),
    restarts=(1, 1),
    limit_seconds=5.0,
    needs_early_loss=True,
)
async def nan_loss(c: CampaignCluster, chance: random.Random) -> float:
    return await _script(c, chance, ScriptFault(kind="nan", attempt=c.attempt))


@_kind(
    "script",
    "the data loader of one rank hangs",
    faults=("job.dataloader_stall",),
    restarts=(1, 1),
    limit_seconds=12.0,
)
async def loader_stalled(c: CampaignCluster, chance: random.Random) -> float:
    return await _script(c, chance, ScriptFault(kind="stall", attempt=c.attempt, seconds=3600.0))


@_kind("script", "one rank takes three times as long for 20 steps")
async def slow_rank(c: CampaignCluster, chance: random.Random) -> float:
    fault = ScriptFault(kind="slow", attempt=c.attempt, seconds=2 * c.pace_seconds, steps=20)
    return await _script(c, chance, fault)


# --- a spoiled loss, and its verdict by replay ---

_NOT_FINITE: Final = ("nan", "inf")
_FAR_TOO_HIGH: Final = ("1e4", "1e6")


@_kind(
    "gpu",
    "a GPU computes NaN or infinity in one step",
    faults=("gpu.sdc",),
    also=("job.loss_nan",),
    restarts=(1, 1),
    needs_early_loss=True,
    needs_replays=True,
)
async def corrupted_step(c: CampaignCluster, chance: random.Random) -> float:
    return await spoil_step(c, _rank(chance), chance.choice(_NOT_FINITE), by_gpu=True)


@_kind(
    "gpu",
    "a GPU computes far too large numbers in one step, and the loss stays high",
    faults=("gpu.sdc",),
    also=("job.loss_spike",),
    restarts=(1, 1),
    limit_seconds=60.0,
    needs_early_loss=True,
    needs_replays=True,
    lost_steps_max=None,
)
async def corrupted_spike(c: CampaignCluster, chance: random.Random) -> float:
    return await spoil_step(c, _rank(chance), chance.choice(_FAR_TOO_HIGH), by_gpu=True)


@_kind(
    "script",
    "one rank's batch gives NaN or infinity on any node",
    faults=("job.bad_batch",),
    also=("job.loss_nan",),
    restarts=(2, 2),
    needs_early_loss=True,
    needs_replays=True,
    lost_steps_max=2,
)
async def bad_batch(c: CampaignCluster, chance: random.Random) -> float:
    return await spoil_step(c, _rank(chance), chance.choice(_NOT_FINITE), by_gpu=False)


@_kind(
    "script",
    "one rank's batch gives far too large numbers on any node, and the loss stays high",
    faults=("job.bad_batch",),
    also=("job.loss_spike",),
    restarts=(2, 2),
    limit_seconds=60.0,
    needs_early_loss=True,
    needs_replays=True,
    lost_steps_max=None,
)
async def bad_batch_spike(c: CampaignCluster, chance: random.Random) -> float:
    return await spoil_step(c, _rank(chance), chance.choice(_FAR_TOO_HIGH), by_gpu=False)


# --- nodes ---


@_kind(
    "node",
    "a node loses power",
    faults=("node.lost",),
    restarts=(1, 1),
    limit_seconds=10.0,
)
async def power_lost(c: CampaignCluster, chance: random.Random) -> float:
    node = chance.choice(c.job_nodes)
    await _mid_step(c, chance)
    now = time.monotonic()
    c.site.set_power(node, on=False)
    c.nodes[node].lose()
    return now


@_kind(
    "node",
    "all processes of a node are stopped, and go on after the job was restarted",
    faults=("node.hung",),
    restarts=(1, 1),
    limit_seconds=15.0,
)
async def node_frozen(c: CampaignCluster, chance: random.Random) -> float:
    node = c.nodes[chance.choice(c.job_nodes)]
    node.is_lost = True
    pids = node.pids()
    await _mid_step(c, chance)
    now = time.monotonic()
    for pid in pids:
        _kill(pid, signal.SIGSTOP)
    before = c.attempt
    c.later(_resume_after_restart(c, pids, before))
    return now


async def _resume_after_restart(c: CampaignCluster, pids: list[int], attempt: int) -> None:
    while c.attempt == attempt:
        await asyncio.sleep(0.1)
    await asyncio.sleep(1.0)
    for pid in pids:
        _kill(pid, signal.SIGCONT)


@_kind(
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


@_kind(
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


@_kind(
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


@_kind(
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


# --- GPUs, by the kernel log ---


def _xid(c: CampaignCluster, node: str, code: int, text: str) -> float:
    now = time.monotonic()
    c.site.write_kernel_log(node, f"NVRM: Xid (PCI:0000:3b:00): {code}, {text}")
    return now


@_kind(
    "gpu",
    "a GPU falls off the bus (Xid 79)",
    faults=("gpu.fallen_off_bus",),
    restarts=(1, 1),
    limit_seconds=5.0,
)
async def xid_79(c: CampaignCluster, chance: random.Random) -> float:
    node = chance.choice(c.job_nodes)
    return _xid(c, node, 79, "pid='<unknown>', name=<unknown>, GPU has fallen off the bus.")


@_kind(
    "gpu",
    "a GPU has an uncontained memory error (Xid 95)",
    faults=("gpu.ecc_uncontained",),
    restarts=(1, 1),
    limit_seconds=5.0,
)
async def xid_95(c: CampaignCluster, chance: random.Random) -> float:
    text = "pid=4242, name=python, Uncontained: LTC TAG (0x2, 0x1). RST: Yes, D-RST: No"
    return _xid(c, chance.choice(c.job_nodes), 95, text)


async def _xid_and_exit(
    c: CampaignCluster, chance: random.Random, code: int, text: str, seconds: float = 0.05
) -> float:
    """Report an error of a rank's GPU, after which the driver ends the rank."""
    rank = _rank(chance)
    pid = c.rank_pid(rank)
    now = _xid(c, c.job_nodes[rank], code, f"pid={pid}, name=python, {text}")
    await asyncio.sleep(seconds)
    _kill(pid)
    return now


@_kind(
    "gpu",
    "a GPU has a double-bit memory error, and its rank ends (Xid 48)",
    faults=("gpu.ecc_uncontained", "gpu.ecc_contained"),
    restarts=(1, 1),
    limit_seconds=5.0,
)
async def xid_48(c: CampaignCluster, chance: random.Random) -> float:
    text = "An uncorrectable double bit error (DBE) has been detected on GPU in the framebuffer."
    return await _xid_and_exit(c, chance, 48, text)


@_kind(
    "gpu",
    "a GPU contains a memory error, and its rank ends (Xid 94)",
    faults=("gpu.ecc_contained",),
    restarts=(1, 1),
    limit_seconds=5.0,
)
async def xid_94(c: CampaignCluster, chance: random.Random) -> float:
    return await _xid_and_exit(c, chance, 94, "Contained: SM (0x1). RST: No, D-RST: No")


@_kind(
    "gpu",
    "a GPU's firmware does not answer, and its rank hangs (Xid 119)",
    faults=("gpu.gsp_hang",),
    also=("job.hang",),
    restarts=(1, 1),
    limit_seconds=12.0,
)
async def xid_119(c: CampaignCluster, chance: random.Random) -> float:
    rank = _rank(chance)
    pid = c.rank_pid(rank)
    _kill(pid, signal.SIGSTOP)
    text = f"pid={pid}, name=python, Timeout after 6s of waiting for RPC response from GPU0 GSP!"
    return _xid(c, c.job_nodes[rank], 119, text)


@_kind(
    "gpu",
    "a call into the GPU driver does not return",
    faults=("gpu.driver_hang", "job.hang", "node.hung"),
    also=("job.hang",),
    restarts=(1, 1),
    limit_seconds=12.0,
)
async def driver_hung(c: CampaignCluster, chance: random.Random) -> float:
    rank = _rank(chance)
    pid = c.rank_pid(rank)
    now = _kill(pid, signal.SIGSTOP)
    for text in (
        f"INFO: task python:{pid} blocked for more than 120 seconds.",
        "Call Trace:",
        " os_acquire_rwlock_write+0x32/0x50 [nvidia]",
    ):
        c.site.write_kernel_log(c.job_nodes[rank], text)
    return now


@_kind(
    "gpu",
    "a memory row of a GPU is remapped (Xid 63)",
)
async def xid_63(c: CampaignCluster, chance: random.Random) -> float:
    text = "pid='<unknown>', name=<unknown>, Row Remapper: New row (0x1) marked for remapping"
    return _xid(c, chance.choice(c.job_nodes), 63, text)


# --- the file system of the snapshots ---


def _disk(c: CampaignCluster) -> Disk:
    if c.disk is None:
        raise DrillError("the snapshots have no file system of their own")
    return c.disk


@_kind(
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


@_kind(
    "storage",
    "the file system of the snapshots hangs for 6 s",
    faults=("storage.hang",),
    also=("job.snapshot_failed",),
    needs_disk=True,
)
async def disk_hung(c: CampaignCluster, _chance: random.Random) -> float:
    now = time.monotonic()
    _disk(c).freeze(6.0)
    await asyncio.sleep(7.0)
    texts = [
        one.explanation
        for one in await c.list_incidents()
        if one.fault == "storage.hang" and one.times.get("confirmed", 0.0) > now
    ]
    if not any(f"{len(c.nodes)} nodes" in text for text in texts):
        raise DrillError(f"it hung on all nodes, but the incidents say: {texts}")
    return now


# --- heartbeats ---


@_kind("network", "a node's heartbeats arrive three times each, and late")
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


@_kind("network", "a node's heartbeats to two of three witnesses are lost for 5 s, then late")
async def heartbeats_lost(c: CampaignCluster, chance: random.Random) -> float:
    node = chance.choice(c.job_nodes)
    relays = [c.paths[(node, name)] for name in chance.sample(WITNESSES, 2)]
    now = time.monotonic()
    for relay in relays:
        relay.lossy = True
    await asyncio.sleep(5.0)
    for relay in relays:
        relay.lossy = False
        relay.delay_seconds = 1.5
    await asyncio.sleep(3.0)
    for relay in relays:
        relay.delay_seconds = 0.0
    return now


# --- Outrider itself ---


@_kind(
    "watcher",
    "a node's agent is killed",
    faults=("agent.lost",),
    limit_seconds=8.0,
)
async def agent_killed(c: CampaignCluster, chance: random.Random) -> float:
    return _kill(c.nodes[chance.choice(c.job_nodes)].pid("agent"))


@_kind("watcher", "the leading witness is killed")
async def leader_killed(c: CampaignCluster, _chance: random.Random) -> float:
    now = _kill(c.service_pid(f"witness:{await c.leader()}"))
    await asyncio.sleep(3.0)
    return now


@_kind("watcher", "all witnesses are killed")
async def witnesses_killed(c: CampaignCluster, _chance: random.Random) -> float:
    now = time.monotonic()
    for name in WITNESSES:
        _kill(c.service_pid(f"witness:{name}"))
    await asyncio.sleep(4.0)
    return now


@_kind("watcher", "the leading witness is stopped for 5 s")
async def leader_stalled(c: CampaignCluster, _chance: random.Random) -> float:
    pid = c.service_pid(f"witness:{await c.leader()}")
    now = _kill(pid, signal.SIGSTOP)
    await asyncio.sleep(5.0)
    _kill(pid, signal.SIGCONT)
    return now


@_kind("watcher", "the deliverer is killed")
async def deliverer_killed(c: CampaignCluster, _chance: random.Random) -> float:
    return _kill(c.service_pid("deliverer"))


@_kind("watcher", "Prometheus is killed", needs="prometheus")
async def prometheus_killed(c: CampaignCluster, _chance: random.Random) -> float:
    return c.monitoring.kill("prometheus")


@_kind(
    "watcher",
    "Alertmanager is killed, and a rank with it",
    faults=("job.rank_exit",),
    restarts=(1, 1),
    limit_seconds=3.0,
    needs="alertmanager",
)
async def alertmanager_killed(c: CampaignCluster, chance: random.Random) -> float:
    c.monitoring.kill("alertmanager")
    return _kill(c.rank_pid(_rank(chance)))


# --- several at once ---


@_kind(
    "several",
    "two ranks are killed at once",
    faults=("job.rank_exit",),
    restarts=(1, 1),
    limit_seconds=3.0,
)
async def two_ranks_killed(c: CampaignCluster, chance: random.Random) -> float:
    pids = [c.rank_pid(rank) for rank in chance.sample(range(WORLD), 2)]
    await _mid_step(c, chance)
    return min(_kill(pid) for pid in pids)


@_kind(
    "several",
    "a rank is killed while the job starts again",
    faults=("job.rank_exit",),
    restarts=(2, 2),
    limit_seconds=8.0,
)
async def killed_in_recovery(c: CampaignCluster, chance: random.Random) -> float:
    before = c.attempt
    now = _kill(c.rank_pid(_rank(chance)))
    await until(lambda: c.has_started_after(before), "the job does not restart")
    await asyncio.sleep(chance.uniform(0.0, 0.5))
    _kill(c.rank_pid(_rank(chance)))
    return now


@_kind(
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


@_kind(
    "several",
    "a rank and the leading witness are killed at once",
    faults=("job.rank_exit",),
    restarts=(1, 1),
    limit_seconds=8.0,
)
async def rank_and_leader_killed(c: CampaignCluster, chance: random.Random) -> float:
    leader = await c.leader()
    now = _kill(c.rank_pid(_rank(chance)))
    _kill(c.service_pid(f"witness:{leader}"))
    return now


@_kind(
    "several",
    "a rank and the deliverer are killed at once",
    faults=("job.rank_exit",),
    restarts=(1, 1),
    limit_seconds=10.0,
)
async def rank_and_deliverer_killed(c: CampaignCluster, chance: random.Random) -> float:
    _kill(c.service_pid("deliverer"))
    return _kill(c.rank_pid(_rank(chance)))


@_kind(
    "several",
    "a GPU falls off the bus while the scheduler answers late",
    faults=("gpu.fallen_off_bus",),
    restarts=(1, 1),
    limit_seconds=10.0,
)
async def scheduler_late(c: CampaignCluster, chance: random.Random) -> float:
    _, now = await asyncio.gather(c.scheduler.answer_late(3.0), xid_79(c, chance))
    return now


@_kind(
    "several",
    "a GPU falls off the bus while the scheduler is down for 4 s",
    faults=("gpu.fallen_off_bus",),
    restarts=(1, 1),
    limit_seconds=15.0,
)
async def scheduler_down(c: CampaignCluster, chance: random.Random) -> float:
    _, now = await asyncio.gather(c.scheduler.be_down(4.0), xid_79(c, chance))
    return now


@_kind(
    "several",
    "the clocks of a node and of the witnesses step apart, a rank is killed, and they step back",
    faults=("job.rank_exit",),
    restarts=(1, 1),
    limit_seconds=3.0,
)
async def clock_step(c: CampaignCluster, chance: random.Random) -> float:
    rank = _rank(chance)
    before = c.attempt
    sign = chance.choice((-1, 1))
    # Receivers refuse webhooks whose time is wrong by five minutes.
    steps = {c.site.clock(c.job_nodes[rank]): 3600.0 * sign, c.site.clock(): -240.0 * sign}
    for clock, seconds in steps.items():
        clock.set_offset(seconds)
    try:
        await asyncio.sleep(4.0)
        now = _kill(c.rank_pid(rank))
        await until(lambda: c.attempt > before, "the job does not restart")
    finally:
        for clock in steps:
            clock.set_offset(0.0)
    return now


# --- a site's ordinary week ---


def _is_gone(path: Path) -> bool:
    return not path.exists()


@_kind("routine", "the witnesses are upgraded, one after another")
async def witness_upgrade(c: CampaignCluster, _chance: random.Random) -> float:
    now = time.monotonic()
    for name in WITNESSES:
        entry = Path(f"/proc/{c.service_pid(f'witness:{name}')}")
        _kill(int(entry.name), signal.SIGTERM)
        await until(functools.partial(_is_gone, entry), f"{name} does not end")
        await c.witness_is_up(name)
    return now


@_kind("routine", "maintenance of a node: its agent is restarted")
async def maintenance(c: CampaignCluster, chance: random.Random) -> float:
    node = chance.choice(c.job_nodes)
    now = time.monotonic()
    await c.operate("maintenance", node=node, on=True, seconds=60)
    await asyncio.sleep(0.5)
    _kill(c.nodes[node].pid("agent"), signal.SIGTERM)
    await asyncio.sleep(2.0)
    await until(lambda: not c.nodes[node].is_running("agent"), "the agent does not end")
    await c.nodes[node].start_agent()
    await until(c.nodes[node].has_agent, "the agent is not up again")
    await asyncio.sleep(1.0)
    await c.operate("maintenance", node=node, on=False)
    return now


@_kind(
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
    return _kill(c.rank_pid(_rank(chance)))


@_kind(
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
    await _xid_and_exit(c, chance, 74, text, seconds=0.3)
    await asyncio.sleep(3.0)
    if c.attempt != before:
        raise DrillError("the job was restarted without the approval")
    waiting = [one for one in await c.list_incidents() if one.approval is not None]
    if not waiting:
        raise DrillError("no incident waits for an approval")
    now = time.monotonic()
    for one in waiting:
        await c.operate("approve", incident=one.incident)
    return now


@_kind(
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
    _kill(c.rank_pid(_rank(chance)))
    await asyncio.sleep(2.0)
    was_restarted = c.attempt != before
    now = time.monotonic()
    await c.operate("pause", on=False)
    if was_restarted:
        raise DrillError("the job was restarted while the site was paused")
    return now
