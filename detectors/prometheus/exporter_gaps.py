"""Report which measures the exporters of a node provide, and which are missing."""

from collections.abc import Collection, Iterator, Sequence
from itertools import pairwise
from statistics import median
from typing import Final

from outrider.model.coverage import Gap

#: Exporter -> the kinds of signals that its series show.
KINDS_OF: Final = {"gpus": ("gpus",), "host": ("network", "disks")}
EXPORTED_KINDS: Final = tuple(kind for kinds in KINDS_OF.values() for kind in kinds)
NEEDS_AGENT: Final = Gap(
    kinds=("heartbeats", "kernel_log", "jobs"), reason="only an agent sees them", is_blind=False
)
NO_SERIES: Final = "the store has no series"
NO_RAW_SAMPLES: Final = (
    "the store has aggregates but returns no raw samples: it may be downsampled, or partly away"
)
#: What only an agent shows of a node as it runs.
NEVER_SEEN: Final = ("lost nodes", "boots", "kernel messages", "jobs and their hangs")
#: A shorter time without samples is a failed scrape or a restart of the exporter, seconds.
HOLE_SECONDS: Final = 240.0
HOLE_SCRAPES: Final = 3
#: Measure -> what cannot be seen without it. dcgm-exporter's default leaves out most of these.
_MEASURE_PURPOSES: Final = (
    (("xid_last", "xid_count"), "Xids"),
    (("ecc_uncorrected", "ecc_uncorrected_life"), "ECC errors"),
    (("remap_failed",), "row remaps"),
    (("nvlink_replay", "nvlink_recovery", "nvlink_crc"), "NVLink errors"),
    (("throttle", "thermal_ns", "throttled_hw_thermal"), "throttling"),
    (("state", "up"), "RDMA ports"),
    (("memory_uncorrected",), "errors of the hosts' memory"),
)


def seen_faults(measures: Collection[str]) -> list[str]:
    """Return the kinds of hardware faults that these measures show."""
    return [
        what for needed, what in _MEASURE_PURPOSES if any(measure in measures for measure in needed)
    ]


def unseen_faults(measures: Collection[str]) -> list[str]:
    """Return the kinds of hardware faults of which these measures show nothing."""
    return [
        what
        for needed, what in _MEASURE_PURPOSES
        if not any(measure in measures for measure in needed)
    ]


def exporter_gaps(kinds: Collection[str]) -> tuple[Gap, ...]:
    """Return the gaps of a node that has series of these kinds of signals."""
    gaps = [NEEDS_AGENT]
    if "gpus" not in kinds:
        gaps.append(Gap(kinds=("gpus",), reason=NO_SERIES))
    if others := tuple(kind for kind in KINDS_OF["host"] if kind not in kinds):
        gaps.append(Gap(kinds=others, reason=NO_SERIES, is_blind=False))
    return tuple(gaps)


def all_blind(reason: str) -> tuple[Gap, ...]:
    """Return the gaps of a node whose series cannot be judged."""
    return NEEDS_AGENT, Gap(kinds=EXPORTED_KINDS, reason=reason)


def holes(
    times: Sequence[float], start: float, end: float, *, from_samples: bool = False
) -> Iterator[tuple[float, float]]:
    """Yield the spans from `start` to `end` in which scrapes are missing; `times` are sorted.

    Args:
        from_samples: a span lies between the samples around it, not its first and last missing one.
    """
    interval = median(b - a for a, b in pairwise(times)) if len(times) > 1 else 0.0
    for before, after in pairwise([start - interval, *times, end + interval]):
        if after - before - 2 * interval > max(HOLE_SECONDS, HOLE_SCRAPES * interval) - interval:
            margin = 0.0 if from_samples else interval
            yield max(start, before + margin), min(end, after - margin)
