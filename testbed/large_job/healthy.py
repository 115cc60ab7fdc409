"""The signals that the collectors of a healthy node (8 GPUs, 8 InfiniBand ports) report."""

import uuid
from collections.abc import Callable, Iterator
from random import Random
from typing import Any, Final

from msgspec.structs import replace

from collectors.ports import sent_counters
from drills.harness.emulated_node import COUNTERS, HW_COUNTERS
from outrider.signals import Signal, SignalData

GPUS: Final = 8
NICS: Final = tuple(f"mlx5_{number}" for number in range(GPUS))
#: Counters that grow on a healthy port under load -> by how much in a second.
_UNDER_LOAD: Final = {"port_xmit_wait": 2_000_000, "out_of_sequence": 300}
_AT_BOOT: Final = sent_counters(dict.fromkeys(COUNTERS + HW_COUNTERS, 0))


def leaves(number: int) -> dict[str, str]:
    """Return the leaf switch of each device of a node: 32 nodes share one on each rail."""
    return {nic: f"leaf-{number // 32}-{rail}" for rail, nic in enumerate(NICS)}


class HealthyNode:
    """The signals of one node. Each `t` is in monotonic seconds.

    Attributes:
        trains: its GPUs have work.
        gpus: for each GPU a signal that only names it.
    """

    def __init__(self, name: str, chance: Random) -> None:
        self.name = name
        self.trains = True
        self._chance = chance
        self.gpus = [
            self.signal(
                0.0,
                "gpu_state",
                "nvml",
                {},
                gpu=gpu,
                pci=f"0000:{0x1B + 0x10 * gpu:02x}:00",
                uuid=f"GPU-{uuid.uuid5(uuid.NAMESPACE_DNS, f'{name}/{gpu}')}",
            )
            for gpu in range(GPUS)
        ]

    def signal(self, t: float, kind: str, source: str, data: SignalData, **more: Any) -> Signal:
        """Return a signal of this node."""
        return Signal(t=t, kind=kind, node=self.name, source=source, data=data, **more)

    def gpu_states(self, t: float) -> Iterator[Signal]:
        """Yield a reading of each GPU."""
        for gpu in self.gpus:
            data: SignalData = {
                "sm_mhz": 1980 - 15 * self._chance.getrandbits(2),
                "sm_mhz_max": 1980,
                "temp_c": 60 + self._chance.getrandbits(2),
                "power_w": round(self._chance.uniform(500, 690), 3) if self.trains else 70.0,
                "power_limit_w": 700.0,
                "util": 99 if self.trains else 0,
                "throttle": [],
            }
            yield replace(gpu, t=t, data=data)

    def port_counters(self, t: float) -> Iterator[Signal]:
        """Yield a reading of each port under load."""
        data = _AT_BOOT | {name: int(rate * t) for name, rate in _UNDER_LOAD.items()}
        for nic in NICS:
            yield self.signal(t, "port_counters", "ports", data, nic=nic, port="1")

    def gpu_counters(self, t: float) -> Iterator[Signal]:
        """Yield the number of GPUs and their counters, which are repeated every five minutes."""
        yield self.signal(t, "gpu_count", "nvml", {"expected": GPUS}, value=GPUS)
        none = {"corrected": 0, "uncorrected": 0}
        counters: list[tuple[str, SignalData]] = [
            ("ecc", {**none, "scope": scope, "where": where})
            for scope in ("volatile", "aggregate")
            for where in ("dram", "sram")
        ]
        counters.append(("row_remap", {**none, "pending": False, "failed": False}))
        counters.append(("pcie", {"replay": 0, "width": 16, "width_max": 16}))
        for gpu in self.gpus:
            yield from (replace(gpu, t=t, kind=kind, data=data) for kind, data in counters)

    def links(self, t: float) -> Iterator[Signal]:
        """Yield the state of each port, which is repeated as often."""
        data = {"state": "up", "detail": "ACTIVE", "rate_gbps": 400.0, "rate_max_gbps": 400.0}
        for nic in NICS:
            yield self.signal(t, "link", "ports", data, nic=nic, port="1")

    def storage(self, t: float) -> Iterator[Signal]:
        """Yield the state of a shared mount and of the local disk, which is repeated as often."""
        probe = {"operation": "fsync", "seconds": 0.004, "ok": True, "error": None}
        yield self.signal(t, "storage", "storage", probe, value=0.004, mount="/ckpt", server="nfs1")
        space = {"operation": "space", "ok": True, "error": None, "free_ratio": 0.7}
        yield self.signal(t, "storage", "disks", space, mount="/")


Collect = Callable[[HealthyNode, float], Iterator[Signal]]
#: What collectors report at each reading, and what they repeat although it has not changed.
READINGS: Final[tuple[Collect, ...]] = (HealthyNode.gpu_states, HealthyNode.port_counters)
REPETITIONS: Final[tuple[Collect, ...]] = (
    HealthyNode.gpu_counters,
    HealthyNode.links,
    HealthyNode.storage,
)
