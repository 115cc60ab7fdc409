"""Derive the bandwidth that a node's RDMA ports should give from its inventory. No I/O."""

import re
from collections import Counter
from collections.abc import Iterable
from typing import Final, NamedTuple

from outrider.cli.check_nodes.records import Inventory

#: The fact that lists the active ports, as in `2 x 200 Gb/sec + 8 x 400 Gb/sec`. It has no names,
#: because they differ among equal nodes.
PORTS_FACT: Final = "RDMA ports"
_PORTS_PATTERN: Final = re.compile(r"(\d+) x (\d+(?:\.\d+)?) Gb/sec")
_BYTES_PER_GIGABIT: Final = 1e9 / 8


class RatedSpeed(NamedTuple):
    """What a node's ports give one rail while all rails are busy, in bytes per second.

    Attributes:
        expected: of the one port, or share of a port, that the rail can count on.
        ceiling: its share of all ports. NCCL may use several for one GPU.
    """

    expected: float
    ceiling: float


def encode_ports(rates_gbps: Iterable[float]) -> str:
    """Return the value of `PORTS_FACT`."""
    counts = sorted(Counter(f"{rate:g} Gb/sec" for rate in rates_gbps).items())
    return " + ".join(f"{count} x {rate}" for rate, count in counts) or "none"


def total_speed(inventory: Inventory) -> float:
    """Return the bytes per second of all active ports together."""
    return sum(count * speed for count, speed in _decode_ports(inventory))


def rated_speed(inventory: Inventory, nic: str, rails: int) -> RatedSpeed | None:
    """Return what one of a node's rails should give; None: it is not meant to use RDMA.

    Args:
        nic: the rail's device. Empty: NCCL chooses, and the ports of the rate with the most
            bandwidth count. The others usually serve storage and management.
    """
    if not inventory.uses_nccl:
        return None
    if nic:
        speeds = [rate * _BYTES_PER_GIGABIT for rate in inventory.nic_rates_gbps.get(nic, ())]
        return RatedSpeed(max(speeds), sum(speeds)) if any(speeds) else None
    if not (total := total_speed(inventory)):
        return None
    count, speed = max(_decode_ports(inventory), key=lambda ports: ports[0] * ports[1])
    return RatedSpeed(speed * min(1, count / rails), total / rails)


def _decode_ports(inventory: Inventory) -> list[tuple[int, float]]:
    groups = _PORTS_PATTERN.findall(inventory.facts.get(PORTS_FACT, ""))
    return [(int(count), float(rate) * _BYTES_PER_GIGABIT) for count, rate in groups]
