"""Decide from counters whether a job's part on this node moves. No I/O; time is an argument.

Each source says `moving`, `still` or `unknown`, and one that moves is enough.
"""

from collections import Counter, deque
from collections.abc import Mapping
from math import inf
from typing import Final, NamedTuple

from collectors.agent.jobs.rank_work import BYTES_A_SECOND_MIN
from outrider.parsers.hardware_states import gpu_load
from outrider.signals import Motion

#: Source -> bytes a second that are no progress. Keep-alives and loggers use sockets, and file
#: systems use RDMA. That of `sockets` is for each process.
BACKGROUND_BYTES: Final = {
    "log": 0,
    "sockets": 2 << 10,
    "nvlink": BYTES_A_SECOND_MIN,
    "rdma": BYTES_A_SECOND_MIN,
}
#: A job is still when nothing has moved for so long, and unknown when nothing was read, seconds.
STILL_SECONDS: Final = 30.0
#: A source that has moved in so many readings shows lasting work.
WORK_READINGS: Final = 3
#: A GPU has stopped working below this part of the median of its last readings at work.
POWER_PART: Final = 0.7
POWER_READINGS: Final = 30


class GpuPower(NamedTuple):
    """A reading of a GPU. `util`: percent; `limit_watts`: infinite if it is unknown."""

    util: float
    watts: float
    limit_watts: float


class JobMotion:
    """The readings of one job.

    Attributes:
        sources: what each has said last.
        spinning: UUIDs of the GPUs that are busy and do no work.
    """

    def __init__(self, now: float) -> None:
        self.sources: dict[str, Motion] = {}
        self.spinning: set[str] = set()
        self.moved_t = now
        self._read_t = -inf
        self._moves = Counter[str]()
        self._counters: dict[str, tuple[float, Mapping[str, int]]] = {}
        self._watts: dict[str, deque[float]] = {}

    def note(self, source: str, motion: Motion, now: float) -> None:
        """Add what a source says."""
        self.sources[source] = motion
        if motion == "moving":
            self._moves[source] += 1
            self.moved_t = now

    def add_counters(
        self,
        source: str,
        counters: Mapping[str, int] | None,
        now: float,
        processes: int = 1,
        sample_seconds: float = 0.0,
    ) -> None:
        """Add the byte counts of a source; None: it cannot be read.

        Args:
            sample_seconds: how often the counts are renewed. In between, the last result holds.
        """
        self._read_t = now
        before_t, before = self._counters.pop(source, (now, {}))
        motion: Motion = "unknown"
        if counters == before and now - before_t < sample_seconds:
            self._counters[source] = (before_t, before)
            motion = self.sources[source]
        elif counters is not None:
            self._counters[source] = (now, counters)
            moved = sum(abs(count - before.get(name, 0)) for name, count in counters.items())
            if now > before_t:
                is_moving = moved > BACKGROUND_BYTES[source] * processes * (now - before_t)
                motion = "moving" if is_moving else "still"
        self.note(source, motion, now)

    def add_power(self, gpus: Mapping[str, GpuPower], now: float) -> None:
        """Add readings of the job's GPUs. Power that has always been low shows nothing."""
        found: set[Motion] = set()
        self.spinning = set()
        for uuid, gpu in gpus.items():
            past = self._watts.setdefault(uuid, deque(maxlen=POWER_READINGS))
            load = gpu_load(gpu.util, gpu.watts / gpu.limit_watts)
            has_fallen = bool(past) and gpu.watts < POWER_PART * sorted(past)[len(past) // 2]
            if load == "idle" or (has_fallen and load == "spinning"):
                found.add("still")
                self.spinning |= {uuid} if load == "spinning" else set()
            else:
                past.append(gpu.watts)
                found.add("moving" if load == "working" else "unknown")
        self.note("power", "moving" if "moving" in found else max(found, default="unknown"), now)

    def verdict(self, now: float) -> Motion:
        """Return what the job does here."""
        if now - self.moved_t < STILL_SECONDS:
            return "moving" if self._moves else "unknown"
        is_read = now - self._read_t < STILL_SECONDS
        return "still" if is_read and "still" in self.sources.values() else "unknown"

    def worked(self) -> tuple[str, ...]:
        """Return the sources that have shown lasting work."""
        return tuple(source for source, count in self._moves.items() if count >= WORK_READINGS)
