"""What fault scripts share: their registry, the victim, and symptoms that several faults have.

Signals look like those of real machines, with the secondary symptoms: a second collector that
reports the same event, ranks that end after the first one, the peers' transport errors. Delays are
those of the reporting path (kernel log 0.1 to 0.4 s, an exporter's scrape up to 15 s).
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from drills.simulate.cell import JOB, gpu_uuid, pci_address
from drills.simulate.episode import Episode
from drills.simulate.record import InjectedFault

#: Default time-out of a collective in torch.
NCCL_TIMEOUT_SECONDS: Final = 600.0
#: A machine that crashed is up again after this long.
REBOOT_SECONDS: Final = (150.0, 300.0)
#: Share of dead hosts whose peers get a transport error within seconds; other peers keep retrying
#: beyond the hard limit.
TRANSPORT_ERROR_SHARE: Final = 0.8


@dataclass(frozen=True, slots=True)
class Victim:
    """The node that a fault affects, and which of its GPUs or network devices.

    `rack`: all nodes of its rack, for faults that affect it as a whole.
    """

    node: str
    gpu: int
    nic: int
    rack: tuple[str, ...]


Script = Callable[[Episode, Victim, float], None]
SCRIPTS: dict[str, Script] = {}


def fault_script(fault: str) -> Callable[[Script], Script]:
    """Register the decorated script for a fault class."""

    def register(script: Script) -> Script:
        SCRIPTS[fault] = script
        return script

    return register


def playable() -> frozenset[str]:
    """Return the fault classes that can be played."""
    return frozenset(SCRIPTS)


def record_fault(
    episode: Episode,
    fault: str,
    t: float,
    victim: Victim,
    *,
    accept: tuple[str, ...] = (),
    stops: bool = True,
    **more: Any,
) -> None:
    """Record what was injected, for scoring.

    Args:
        accept: other classes that are right for it.
        more: other fields of `InjectedFault`; `location` and `nodes` are the victim's by default.
    """
    more.setdefault("location", {"node": victim.node})
    more.setdefault("nodes", (victim.node,))
    accepted = frozenset((fault, *accept))
    episode.add_fault(InjectedFault(fault=fault, t=t, accept=accepted, stops=stops, **more))


def send_xid(episode: Episode, victim: Victim, t: float, code: int, text: str) -> None:
    """Send the driver's line in the kernel log.

    On half of the nodes an exporter reports the Xid a second time.
    """
    pci = pci_address(victim.gpu)
    data = {"pci": pci, "uuid": gpu_uuid(victim.node, victim.gpu)}
    line = f"NVRM: Xid (PCI:{pci}): {code}, {text}"
    fields = {"gpu": victim.gpu, "pci": pci, "uuid": data["uuid"], "value": code, "data": data}
    episode.send(
        t + episode.uniform(0.1, 0.4), victim.node, "xid", text=line, source="kmsg", **fields
    )
    if episode.rng.random() < 0.5:
        episode.send(t + episode.uniform(1.0, 15.0), victim.node, "xid", source="dcgm", **fields)


def end_rank(episode: Episode, victim: Victim, t: float, code: int = 1) -> None:
    """End the rank on the victim's GPU, and other ranks after it."""
    rank = rank_of(episode, victim)
    episode.rank_exit(t, rank, code)
    end_other_ranks(episode, rank, t)


def end_other_ranks(episode: Episode, rank: int, t: float) -> None:
    """Report errors from the rank's neighbours in the ring, and abort some other ranks."""
    slots = episode.cell.fleet.jobs[0].slots
    for neighbour in ((rank - 1) % len(slots), (rank + 1) % len(slots)):
        episode.send(
            t + episode.uniform(0.05, 0.6),
            slots[neighbour][0],
            "collective_error",
            job=JOB,
            rank=neighbour,
            data={
                "attempt": episode.job.attempt,
                "library": "nccl",
                "code": "remote",
                "peer_rank": rank,
                "recovered": False,
            },
            source="nccl",
            text="NCCL WARN: remote process exited or there was a network error",
        )
    for other in episode.rng.choice(len(slots), size=min(6, len(slots)), replace=False).tolist():
        if other != rank:
            episode.rank_exit(t + episode.uniform(2.0, 12.0), int(other), -6)


def rank_of(episode: Episode, victim: Victim) -> int:
    """Return the rank on the victim's GPU."""
    return episode.cell.ranks(victim.node)[victim.gpu]


def report_transport_errors(episode: Episode, node: str, t: float, count: int = 3) -> None:
    """Have `count` ranks on other nodes run out of retries towards `node`."""
    address = next(machine.address for machine in episode.cell.fleet.nodes if machine.node == node)
    others = [member for member in episode.cell.members if member != node]
    size = min(count, len(others))
    for index in episode.rng.choice(len(others), size=size, replace=False).tolist():
        episode.send(
            t + episode.uniform(0.0, 1.0),
            others[index],
            "collective_error",
            job=JOB,
            rank=episode.cell.ranks(others[index])[0],
            data={
                "attempt": episode.job.attempt,
                "library": "nccl",
                "status": 12,
                "peer": f"{address}<54321>",
                "peer_node": node,
                "recovered": False,
            },
            source="nccl",
            text=(
                f"NCCL WARN NET/IB: Got completion from peer {address}<54321> "
                "with status=12 retry exceeded"
            ),
        )


def report_collective_timeouts(episode: Episode, t: float, seq: int = 4711) -> None:
    """Send the reports of the training's own watchdog from every eighth of the ranks."""
    slots = episode.cell.fleet.jobs[0].slots
    for rank in range(0, len(slots), max(1, len(slots) // 8)):
        data = {
            "attempt": episode.job.attempt,
            "group": "dp",
            "seq": seq,
            "op": "ALLREDUCE",
            "last_enqueued": seq,
            "last_completed": seq - 1,
            "elapsed_s": NCCL_TIMEOUT_SECONDS,
        }
        episode.send(
            t + episode.uniform(0, 2),
            slots[rank][0],
            "collective_timeout",
            job=JOB,
            rank=rank,
            data=data,
            source="nccl",
        )


def slow_down_rank(episode: Episode, rank: int, factor: float) -> None:
    """Slow one rank down; from now on each rank reports its own step, and the others wait."""
    usual = episode.options.step
    episode.job.slowdown = factor
    slow = {"compute_s": usual * (factor - 0.05), "wait_s": usual * 0.05}
    waiting = {"compute_s": usual * 0.95, "wait_s": usual * (factor - 0.95)}
    episode.job.rank_data = lambda reporter: slow if reporter == rank else waiting
