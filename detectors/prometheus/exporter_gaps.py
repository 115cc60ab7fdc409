"""Which kinds of signals the exporters of a node show."""

from collections.abc import Collection
from typing import Final

from outrider.coverage import Gap

#: Kind of signal -> the measures of which one must have series.
_MEASURES: Final = {
    "gpus": ("temp_c", "power_w", "util", "sm_mhz"),
    "network": ("state", "up", "carrier"),
    "disks": ("disk_free", "disk_free_ratio", "disk_readonly"),
}
EXPORTED_KINDS: Final = tuple(_MEASURES)
NEEDS_AGENT: Final = Gap(
    kinds=("heartbeats", "kernel_log", "jobs"), reason="only an agent sees them", is_blind=False
)


def exporter_gaps(measures: Collection[str]) -> tuple[Gap, ...]:
    """Return the gaps of a node that has series of these measures."""
    missing = [kind for kind, known in _MEASURES.items() if not set(known) & set(measures)]
    gaps = [NEEDS_AGENT]
    if "gpus" in missing:
        gaps.append(Gap(kinds=("gpus",), reason="the store has no series of its GPUs"))
    if others := tuple(kind for kind in missing if kind != "gpus"):
        gaps.append(Gap(kinds=others, reason="the store has no series of them", is_blind=False))
    return tuple(gaps)
