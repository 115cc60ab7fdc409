"""Sliding time windows: heartbeat arrivals per node, and running medians."""

from array import array
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Sequence
from math import ceil, inf

lazy import numpy as np
lazy import numpy.typing as npt

#: Heartbeats from which a node's interval is learnt.
LEARN_BEATS = 3
#: Heartbeats in a row that must be missing before a node is late.
MISSED_BEATS = 4
#: "Never", on any clock.
NEVER = float("-inf")
#: Up to so many nodes are swept without numpy: about as fast, and nothing to import.
FEW = 100


def moved[T](values: Sequence[T], rows_before: Sequence[int | None], new: T) -> list[T]:
    """Return a value for each row of a changed fleet: that of its row before, or else `new`."""
    return [new if row is None else values[row] for row in rows_before]


class Arrivals:
    """Last heartbeat of each node, one row per node, and a time-out that adapts to its interval.

    The interval is estimated like TCP's retransmission time-out (RFC 6298): m <- m + e/8,
    d <- d + (|e| - d)/4 with e = gap - m. A gap longer than the time-out does not count: after one
    outage the next one would be detected late. Rows are plain buffers, written one at a time (40 ns
    per store). The few rows of a small site are swept one by one, many rows as numpy arrays (0.1 ms
    for 12,500 rows); numpy is imported only then.

    Args:
        size: number of nodes.
        floor, ceiling: bounds of the time-out, in seconds.

    Attributes:
        last: seconds on the witness's clock; NEVER without a heartbeat.
        judged: 1 if the node is monitored (enough heartbeats, not in maintenance).
        late: 1 if the node was reported as late.
    """

    def __init__(self, size: int, floor: float, ceiling: float) -> None:
        self.floor, self.ceiling = floor, ceiling
        self.last = array("d", [NEVER]) * size
        self.judged = bytearray(size)
        self.late = bytearray(size)
        #: Seconds without a heartbeat after which the node is late.
        self._timeout = array("d", [floor]) * size
        self._mean = array("d", [1.0]) * size
        self._floor = array("d", [floor]) * size
        self._deviation = array("d", [0.25]) * size
        self.count = array("q", [0]) * size
        #: Rows that are judged from memory (`expect`), and have sent no heartbeat since.
        self._expected: set[int] = set()
        self._arrays = self._as_arrays()

    def _as_arrays(self) -> _Arrays | None:
        if len(self.last) <= FEW:
            return None
        return _Arrays(self.last, self._timeout, self.judged, self.late)

    def move_rows(self, rows_before: Sequence[int | None]) -> None:
        """Give each node of a changed fleet what its row before had; None: it is a new one."""
        self.last = array("d", moved(self.last, rows_before, NEVER))
        self.judged = bytearray(moved(self.judged, rows_before, 0))
        self.late = bytearray(moved(self.late, rows_before, 0))
        self._timeout = array("d", moved(self._timeout, rows_before, self.floor))
        self._mean = array("d", moved(self._mean, rows_before, 1.0))
        self._floor = array("d", moved(self._floor, rows_before, self.floor))
        self._deviation = array("d", moved(self._deviation, rows_before, 0.25))
        self.count = array("q", moved(self.count, rows_before, 0))
        self._expected = {row for row, before in enumerate(rows_before) if before in self._expected}
        self._arrays = self._as_arrays()

    def heard(self, row: int, now: float) -> float:
        """Record a heartbeat; return the gap before it (0.0 for the first one)."""
        gap = now - self.last[row]
        self.last[row] = now
        if self._expected:
            self._expected.discard(row)
        self.count[row] = count = self.count[row] + 1
        if count <= LEARN_BEATS and gap != inf:
            # The first gaps give the interval: agents may send every 5 s, for example.
            self._mean[row] = mean = gap if count == 2 else min(gap, self._mean[row])
            self._floor[row] = self._timeout[row] = max(self.floor, MISSED_BEATS * mean)
            return gap
        if gap >= self._timeout[row]:
            return gap if gap != inf else 0.0
        mean = self._mean[row]
        error = gap - mean
        self._mean[row] = mean = mean + error / 8
        if error < 0:
            error = -error
        deviation = self._deviation[row]
        self._deviation[row] = deviation = deviation + (error - deviation) / 4
        floor = self._floor[row]
        if (wanted := mean + 4 * deviation) > floor:
            ceiling = self.ceiling if floor == self.floor else 2 * floor
            self._timeout[row] = wanted if wanted < ceiling else ceiling
        else:
            self._timeout[row] = floor
        return gap

    def timeout_of(self, row: int) -> float:
        """Return a row's time-out, rounded up to half a second."""
        return ceil(2 * self._timeout[row]) / 2

    def expect(self, row: int, timeout: float, now: float) -> None:
        """Judge a row as if its heartbeats had been regular until now."""
        self.last[row] = now
        self.count[row] = LEARN_BEATS
        self._mean[row] = timeout / MISSED_BEATS
        self._floor[row] = self._timeout[row] = max(self.floor, timeout)
        self.judged[row] = True
        self._expected.add(row)

    def shift(self, seconds: float, now: float) -> None:
        """Move every arrival forward, `now` at most: the witness was stalled for `seconds`."""
        for row, last in enumerate(self.last):
            self.last[row] = min(last + seconds, now)

    def newly_late(self, now: float) -> list[int]:
        """Return the rows that have just become late, in order, and mark them."""
        if self._arrays is not None:
            rows = self._arrays.newly_late(now)
        else:
            known = zip(self.judged, self.late, self.last, self._timeout, strict=True)
            rows = [
                row
                for row, (judged, late, last, timeout) in enumerate(known)
                if judged and not late and last + timeout <= now
            ]
        for row in rows:
            self.late[row] = True
        return rows

    def quiet(self, since: float) -> list[int]:
        """Return the monitored rows whose last heartbeat is not after `since`, in order."""
        if self._arrays is not None:
            return self._arrays.quiet(since)
        known = zip(self.judged, self.last, strict=True)
        return [row for row, (judged, last) in enumerate(known) if judged and last <= since]

    def heard_since(self, since: float) -> list[int]:
        """Return the rows with a heartbeat at `since` or later that are not late, in order."""
        if self._arrays is not None:
            return self._arrays.heard_since(since)
        known = zip(self.late, self.last, strict=True)
        return [row for row, (late, last) in enumerate(known) if not late and last >= since]

    def unheard(self, since: float) -> list[int]:
        """Return the rows that are not `quiet`, but have sent no heartbeat after `since`."""
        expected = sorted(row for row in self._expected if self.last[row] > since)
        if self._arrays is not None:
            return self._arrays.unheard(since) + expected
        known = enumerate(zip(self.judged, self.last, strict=True))
        return [row for row, (judged, last) in known if not judged and last <= since] + expected

    def next_late(self) -> float:
        """Return the earliest time at which a row may become late; infinity if none can.

        Later heartbeats only postpone it.
        """
        if self._arrays is not None:
            return self._arrays.next_late()
        known = zip(self.judged, self.late, self.last, self._timeout, strict=True)
        return min(
            (last + timeout for judged, late, last, timeout in known if judged and not late),
            default=float("inf"),
        )


class _Arrays:
    """The sweeps of `Arrivals` over many rows. The arrays share memory with its buffers."""

    def __init__(
        self, last: array[float], timeout: array[float], judged: bytearray, late: bytearray
    ) -> None:
        self.last = np.frombuffer(last, dtype=np.float64)
        self.timeout = np.frombuffer(timeout, dtype=np.float64)
        self.judged = np.frombuffer(judged, dtype=np.bool_)
        self.late = np.frombuffer(late, dtype=np.bool_)

    def newly_late(self, now: float) -> list[int]:
        rows = self.judged & ~self.late & (self.last + self.timeout <= now)
        return _rows(rows)

    def quiet(self, since: float) -> list[int]:
        return _rows(self.judged & (self.last <= since))

    def unheard(self, since: float) -> list[int]:
        return _rows(~self.judged & (self.last <= since))

    def heard_since(self, since: float) -> list[int]:
        return _rows(~self.late & (self.last >= since))

    def next_late(self) -> float:
        watched = self.judged & ~self.late
        return float((self.last + self.timeout)[watched].min()) if watched.any() else float("inf")


def _rows(chosen: npt.NDArray[np.bool_]) -> list[int]:
    rows: list[int] = chosen.nonzero()[0].tolist()
    return rows


class Median:
    """Median of the newest `size` values.

    While it is read after each new value, the values are kept sorted, which costs a microsecond a
    value for some hundred of them. Otherwise they are sorted when it is read.
    """

    def __init__(self, size: int) -> None:
        self._queue: deque[float] = deque(maxlen=size)
        #: None: values were added since they were sorted.
        self._sorted: list[float] | None = []
        self._was_read = False

    def __len__(self) -> int:
        return len(self._queue)

    def add(self, value: float) -> None:
        """Add a value; drop the oldest one if the window is full."""
        if self._sorted is not None and self._was_read:
            if len(self._queue) == self._queue.maxlen:
                del self._sorted[bisect_left(self._sorted, self._queue[0])]
            insort(self._sorted, value)
        else:
            self._sorted = None
        self._was_read = False
        self._queue.append(value)

    def clear(self) -> None:
        """Drop all values."""
        self._queue.clear()
        self._sorted = []

    @property
    def value(self) -> float | None:
        """Median, or None without values."""
        known = self._in_order()
        return known[len(known) // 2] if known else None

    def quantile(self, part: float) -> float | None:
        """Return the value below which `part` (0..1) of the window lies; None without values."""
        known = self._in_order()
        return known[min(int(part * len(known)), len(known) - 1)] if known else None

    def _in_order(self) -> list[float]:
        if self._sorted is None:
            self._sorted = sorted(self._queue)
        self._was_read = True
        return self._sorted
