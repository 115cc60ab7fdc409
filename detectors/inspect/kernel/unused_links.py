"""Recognise links that are down because nothing is plugged in."""

import re
from collections.abc import Iterable, Iterator
from typing import Final

from detectors.core.rules.network.port_links import BOOT_SECONDS
from detectors.inspect.findings import EvidenceLine
from outrider.signals import Signal

#: `nvidia-smi nvlink -s` of a card whose NVLinks need a bridge, which is sold separately.
_WITHOUT_BRIDGE: Final = re.compile(
    rb"GPU \d+: [^(\n]{0,40}\b(?:GeForce|RTX|TITAN|Quadro|PCI[Ee]|A30|A40)\b.{0,120}\n"
    rb".{0,120}all links are inActive"
)
_ACTIVE_LINK: Final = re.compile(rb"Link \d+: [\d.]+ GB/s")


def lines_without_bridge(block: bytes, first: int) -> Iterator[int]:
    """Yield the lines about inactive NVLinks of such cards, unless another card has a bridge."""
    if b"all links are inActive" not in block or _ACTIVE_LINK.search(block):
        return
    start = 0
    for match in _WITHOUT_BRIDGE.finditer(block):
        first += block.count(b"\n", start, match.end())
        start = match.end()
        yield first


def without_unused_ports(
    signals: Iterable[tuple[Signal, EvidenceLine]],
) -> Iterator[tuple[Signal, EvidenceLine]]:
    """Leave out further reports of a port that has been down since the boot.

    Drivers repeat them whenever the interface is opened, such as after a suspend.
    """
    boot_t = 0.0  # where uptimes begin
    is_unused: dict[str, bool] = {}
    has_boot = False
    for signal, line in signals:
        has_boot |= signal.data.get("event") == "boot" or 0 < signal.t < BOOT_SECONDS
        if signal.data.get("event") == "boot":
            boot_t = signal.t
            is_unused.clear()
        elif signal.kind == "link" and signal.nic:
            if signal.data.get("state") != "down":
                is_unused[signal.nic] = False
            elif is_unused.get(signal.nic):
                continue
            is_unused.setdefault(signal.nic, has_boot and 0 <= signal.t - boot_t <= BOOT_SECONDS)
        yield signal, line
