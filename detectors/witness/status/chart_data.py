"""Bounded series for the console's charts: ranks' compute time and costs, gauges, errors."""

import math
from array import array
from collections import deque
from dataclasses import dataclass
from operator import add, sub
from typing import Any, ClassVar, Final

from detectors.ledger.views import SavingCosts
from outrider.protocol.cells import SAVING_COSTS
from outrider.protocol.step_summaries import NodeSteps
from outrider.signals import Signal, SignalData

#: Size of a heat map. In a larger job, neighbouring ranks share a row.
ROWS_MAX: Final = 64
COLUMNS_MAX: Final = 90
#: A column begins with a new step, and covers at least so many seconds.
COLUMN_SECONDS: Final = 3.0
#: A period of `HighestCosts` lasts at least so many seconds: all nodes report within it.
COSTS_SECONDS: Final = 10.0
#: Gauges of a GPU that are drawn, and the readings kept of it.
GAUGES: Final = ("temp_c", "power_w", "sm_mhz", "util")
SAMPLES_MAX: Final = 120
#: Parts of a node whose error counts are kept: 16 GPUs with 18 NVLinks each, and more.
PARTS_MAX: Final = 400


def finite(value: Any) -> float | None:
    """Return a finite number, else None."""
    return float(value) if type(value) in (int, float) and -1e30 < value < 1e30 else None


@dataclass(slots=True)
class WorkColumn:
    """For each row the longest work of a step (seconds), and its rank; -1: none was reported."""

    wall: float
    step: int
    seconds: array[float]
    ranks: array[int]


class RankWork:
    """How long the ranks of a job worked in recent steps. All others wait for the slowest."""

    def __init__(self) -> None:
        self.columns: deque[WorkColumn] = deque(maxlen=COLUMNS_MAX)
        self.ranks_a_row = 1
        self._size = 0

    def add(self, rank: int, size: int, step: int, wall: float, data: SignalData) -> None:
        """Add a step of one of `size` ranks, if it reports how long the rank worked or waited."""
        seconds = _compute_seconds(data)
        if seconds is None or not 0 <= rank < size:
            return
        if size != self._size:
            self._size = size
            # A power of two, so that a row does not straddle nodes.
            self.ranks_a_row = 1 << ((size - 1) // ROWS_MAX).bit_length()
            self.columns.clear()
        last = self.columns[-1] if self.columns else None
        if last is None or (step != last.step and abs(wall - last.wall) >= COLUMN_SECONDS):
            rows = math.ceil(size / self.ranks_a_row)
            last = WorkColumn(wall, step, array("f", [-1.0]) * rows, array("i", [-1]) * rows)
            self.columns.append(last)
        last.step = step
        row = rank // self.ranks_a_row
        if seconds > last.seconds[row]:
            last.seconds[row] = seconds
            last.ranks[row] = rank

    def ends_with(self, step: int) -> bool:
        """Return whether the newest column has a step."""
        return bool(self.columns) and self.columns[-1].step == step

    def add_others(self, steps: NodeSteps) -> None:
        """Add the ranks of steps to the column that `add` has made for another rank."""
        per_rank = steps.each
        if per_rank.compute_s:
            work = list(
                map(add, per_rank.compute_s, per_rank.data_s, strict=False)
                if per_rank.data_s
                else per_rank.compute_s
            )
        else:
            work = [
                max(0.0, seconds)
                for seconds in map(sub, per_rank.step_s, per_rank.wait_s, strict=False)
            ]
        if not self.columns:
            return
        last = self.columns[-1]
        for rank, seconds in zip(steps.ranks, work, strict=False):
            if rank < self._size and seconds > last.seconds[row := rank // self.ranks_a_row]:
                last.seconds[row] = seconds
                last.ranks[row] = rank


def _compute_seconds(data: SignalData) -> float | None:
    if (compute := finite(data.get("compute_s"))) is not None:
        return compute + (finite(data.get("data_s")) or 0.0)
    if (wait := finite(data.get("wait_s"))) is not None and (step := finite(data.get("step_s"))):
        return max(0.0, step - wait)
    return None


class HighestCosts:
    """The highest costs of saving that a job's ranks reported in this period or the one before."""

    def __init__(self) -> None:
        self._began = -math.inf
        self._before: dict[str, float] = {}
        self._current: dict[str, float] = {}

    def add(self, wall: float, data: SignalData) -> None:
        """Add the step of one rank."""
        if abs(wall - self._began) >= COSTS_SECONDS:
            self._began = wall
            self._before = self._current
            self._current = {}
        for name in SAVING_COSTS:
            if name in data:
                self._raise_to(name, data[name])

    def add_others(self, steps: NodeSteps) -> None:
        """Add the ranks of steps to the period that `add` has begun for another rank."""
        for name in SAVING_COSTS:
            if values := getattr(steps.each, name):
                self._raise_to(name, max(values))

    def maximum(self) -> SavingCosts | None:
        """Return the costs; None: no rank has reported any."""
        found = self._before | {
            name: max(value, self._before.get(name, 0.0)) for name, value in self._current.items()
        }
        if not found:
            return None
        overhead = found.pop("overhead", None)
        return SavingCosts(overhead=overhead, **{name: int(steps) for name, steps in found.items()})

    def _raise_to(self, name: str, value: Any) -> None:
        if (number := finite(value)) is not None and number >= self._current.get(name, 0.0):
            self._current[name] = number


class GaugeSeries:
    """The newest readings of one GPU, about 5 kB."""

    def __init__(self) -> None:
        self._values = array("d")

    def add(self, wall: float, data: SignalData) -> None:
        """Add a reading."""
        values = (finite(data.get(name)) for name in GAUGES)
        self._values.extend([wall, *(math.nan if value is None else value for value in values)])
        del self._values[: -SAMPLES_MAX * (1 + len(GAUGES))]

    def columns(self) -> dict[str, list[float | None]]:
        """Return the values of `wall` and of each gauge; None: it was not read."""
        names = ("wall", *GAUGES)
        return {
            name: [finite(value) for value in self._values[at :: len(names)]]
            for at, name in enumerate(names)
        }


class ErrorSeries:
    """The newest error counts of one node, a line for each GPU or port.

    A line is the sum of running counters: of a GPU's ECC errors since it was made, of its NVLinks'
    errors, or of a port's error counters.
    """

    KINDS: ClassVar = ("ecc", "nvlink", "port_counters")

    def __init__(self) -> None:
        self._parts: dict[tuple[str, str], dict[str, float]] = {}
        self._points: dict[tuple[str, str], deque[tuple[float, float]]] = {}

    def add(self, wall: float, signal: Signal) -> None:
        """Add a reading of one of `KINDS`."""
        data = signal.data
        gpu = f"GPU {signal.gpu}"
        if signal.kind == "ecc" and data.get("scope") != "volatile":
            for kind in ("corrected", "uncorrected"):
                self._add(wall, (f"ecc_{kind}", gpu), str(data.get("where")), [data.get(kind)])
        elif signal.kind == "nvlink":
            counts = [data.get(name) for name in ("crc", "replay", "recovery", "down")]
            self._add(wall, ("nvlink", gpu), str(signal.link or data.get("link") or 0), counts)
        elif signal.kind == "port_counters":
            counts = [value for name, value in data.items() if not name.endswith("_s")]
            self._add(wall, ("rdma", f"{signal.nic} {signal.port or ''}".strip()), "", counts)

    def charts(self) -> dict[str, dict[str, list[tuple[float, float]]]]:
        """Return chart -> line -> points."""
        charts: dict[str, dict[str, list[tuple[float, float]]]] = {}
        for (chart, line), points in sorted(self._points.items()):
            charts.setdefault(chart, {})[line] = list(points)
        return charts

    def _add(self, wall: float, line: tuple[str, str], part: str, values: list[Any]) -> None:
        counts = [count for count in map(finite, values) if count is not None]
        is_new = part not in self._parts.get(line, ())
        if not counts or (is_new and sum(map(len, self._parts.values())) >= PARTS_MAX):
            return
        parts = self._parts.setdefault(line, {})
        parts[part] = sum(counts)
        points = self._points.setdefault(line, deque(maxlen=SAMPLES_MAX))
        if points and points[-1][0] == round(wall):
            points.pop()
        points.append((round(wall), sum(parts.values())))
