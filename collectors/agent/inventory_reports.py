"""Report the node's ports and GPUs, each at its best since this agent started.

Collectors report a part that gets worse while they run. Only the witnesses can know of one that
was better before.
"""

import math
from collections.abc import Callable, Mapping, Sequence

from collectors.agent.collector_reports import REPEAT_SECONDS
from collectors.agent.supervisor import CollectorState
from collectors.runtime.types import MetricSample
from outrider.signals import UNKNOWN_LEVEL, Signal


class InventoryReports:
    """Sends an `inventory` signal when a part is new or better, and at intervals."""

    def __init__(
        self,
        node: str,
        boot: str,
        states: Mapping[str, CollectorState],
        send: Callable[[Signal], object],
    ) -> None:
        self._node = node
        self._boot = boot
        self._states = states
        self._send = send
        self._best: dict[str, dict[str, float]] = {}
        self._due_t: dict[str, float] = {}

    def send_again(self) -> None:
        """Repeat the reports at the next check."""
        self._due_t.clear()

    def check(self, now: float) -> None:
        """Send what is due. A collector that reads nothing says nothing of its parts."""
        for kind, collector, read in (("ports", "ports", _ports), ("gpus", "nvml", _gpus)):
            state = self._states.get(collector)
            if state is None or not (found := read(state.samples)):
                continue
            best = self._best.get(kind, {})
            better = {part: level for part, level in found.items() if level > best.get(part, -1)}
            if better or now >= self._due_t.get(kind, -math.inf):
                self._best[kind] = best | better
                self._due_t[kind] = now + REPEAT_SECONDS
                data = {"boot": self._boot, "parts": self._best[kind]}
                self._send(
                    Signal(
                        t=now,
                        kind="inventory",
                        node=self._node,
                        value=kind,
                        source=collector,
                        data=data,
                    )
                )


def _ports(samples: Sequence[MetricSample]) -> dict[str, float]:
    factors = {"outrider_port_up": UNKNOWN_LEVEL, "outrider_port_rate_bytes_per_second": 8e-9}
    return {  # a port's rate follows its state
        "{nic}/{port}".format_map(sample.labels): round(sample.value * factors[sample.name], 3)
        for sample in samples
        if sample.name in factors
    }


def _gpus(samples: Sequence[MetricSample]) -> dict[str, float]:
    widths = {
        sample.labels["uuid"]: sample.value
        for sample in samples
        if sample.name == "outrider_gpu_pcie_width"
    }
    return {
        sample.labels["pci"]: widths.get(sample.labels["uuid"]) or UNKNOWN_LEVEL
        for sample in samples
        if sample.name == "outrider_gpu_info"
    }
