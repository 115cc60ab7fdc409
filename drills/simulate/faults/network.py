"""Faults of ports, cables, switches and racks."""

from drills.simulate.cell import NICS
from drills.simulate.episode import Episode
from drills.simulate.faults.common import (
    Victim,
    end_rank,
    fault_script,
    record_fault,
    report_transport_errors,
)


@fault_script("nic.down")
def nic_down(episode: Episode, victim: Victim, t: float) -> None:
    nic = f"mlx5_{victim.nic % NICS}"
    record_fault(
        episode, "nic.down", t, victim, accept=("link.errors", "link.flapping", "nic.degraded")
    )
    data = {"state": "down", "rate_gbps": 0, "rate_max_gbps": 400}
    episode.send(
        t + episode.uniform(0.05, 0.3),
        victim.node,
        "link",
        nic=nic,
        port=1,
        data=data,
        source="netlink",
    )
    episode.at(t, episode.job.hold, ("part", victim.node))
    report_transport_errors(episode, victim.node, t + episode.uniform(2.0, 8.0))
    end_rank(episode, victim, t + episode.uniform(4.0, 12.0))


@fault_script("link.flapping")
def flapping(episode: Episode, victim: Victim, t: float) -> None:
    """Flap a link; each time it is down for less than the transport's time-out."""
    nic = f"mlx5_{victim.nic % NICS}"
    record_fault(
        episode,
        "link.flapping",
        t,
        victim,
        accept=("link.errors", "nic.down", "nic.degraded"),
        stops=False,
    )
    when = t
    for _ in range(6):
        for state, seconds in (("down", episode.uniform(0.5, 2.5)), ("up", episode.uniform(4, 10))):
            data = {"state": state, "rate_gbps": 400 if state == "up" else 0, "rate_max_gbps": 400}
            episode.send(when, victim.node, "link", nic=nic, port=1, data=data, source="netlink")
            when += seconds
    episode.extend(t + 100)


@fault_script("switch.down")
def switch_down(episode: Episode, victim: Victim, t: float) -> None:
    """Stop a leaf switch: every node behind it loses the same rail and is otherwise healthy."""
    rail = f"mlx5_{victim.nic % NICS}"
    leaf = next(node.nics[rail] for node in episode.cell.fleet.nodes if node.node == victim.node)
    behind = tuple(node.node for node in episode.cell.fleet.nodes if node.nics.get(rail) == leaf)
    record_fault(
        episode,
        "switch.down",
        t,
        victim,
        accept=("domain.lost",),
        location={"switch": leaf},
        nodes=behind,
    )
    episode.at(t, episode.job.hold, ("switch", leaf))
    data = {"state": "down", "rate_gbps": 0, "rate_max_gbps": 400}
    for node in behind:
        episode.send(
            t + episode.uniform(0.05, 0.6),
            node,
            "link",
            nic=rail,
            port=1,
            data=data,
            source="netlink",
        )
    for node in behind[:3]:
        report_transport_errors(episode, node, t + episode.uniform(3.0, 8.0), count=2)


@fault_script("domain.lost")
def domain_lost(episode: Episode, victim: Victim, t: float) -> None:
    """Cut the power of a rack."""
    rack = next(node.rack for node in episode.cell.fleet.nodes if node.node == victim.node)
    location = {"rack": rack, "nodes": frozenset(victim.rack)}
    record_fault(
        episode,
        "domain.lost",
        t,
        victim,
        accept=("switch.down",),
        location=location,
        shard_lost=True,
        nodes=victim.rack,
    )
    for node in victim.rack:
        episode.outage(node, "host_dead", t + episode.uniform(0.0, 0.3))
    for node in victim.rack[:3]:
        report_transport_errors(episode, node, t + episode.uniform(0.5, 3.0), count=2)
