"""Track the samples of one channel across query chunks, and compute the growth of counters."""

import math
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Final, NamedTuple

from detectors.core.rules.network.port_links import BOOT_SECONDS as LINKS_UP_SECONDS
from detectors.prometheus.answers import Point
from detectors.prometheus.channels import Form, MeasureChannel
from detectors.prometheus.screening_queries import FLOORS
from outrider.signals import Signal

#: Behind a store that deduplicates replicas, the series of one scrape have different times. A
#: sample stands for the others of its part for so long, seconds.
SAME_SCRAPE_SECONDS: Final = 150.0
#: A value that is back after lower ones for at most this time was only hidden by a restart of its
#: exporter.
DIP_SECONDS: Final = 600.0
#: Samples that lie further apart have a gap between them.
GAP_SECONDS: Final = 600.0
#: Counters that begin at 0 with each load of the driver: what they show after a reset is new.
_FROM_ZERO: Final = frozenset({"ecc_uncorrected"})
_SHOWN_LABELS: Final = (
    *("gpu", "device", "nic", "port", "counter", "kind", "reason", "xid"),
    *("mountpoint", "mount", "controller", "condition"),
)


class SampledSignal(NamedTuple):
    """A signal at the Unix time of its sample, and that sample as evidence.

    Attributes:
        level: signals with the same one replace each other; None: it is an event.
        lasts: it reports a bad state, which holds until the next signal of its level.
        is_count: it reports a running counter.
        channel: where the sample is from; None: it is about several.
        since: when the state began that it reports, if that was before its sample.
    """

    signal: Signal
    text: str
    level: object = None
    lasts: bool = False
    is_count: bool = False
    channel: MeasureChannel | None = None
    since: float | None = None


def series_text(labels: dict[str, str]) -> str:
    """Return a series' name with the labels that name its part."""
    shown = ",".join(f'{key}="{labels[key]}"' for key in _SHOWN_LABELS if key in labels)
    return labels["__name__"] + (f"{{{shown}}}" if shown else "")


@dataclass(slots=True)
class Track:
    """One channel of one node.

    Attributes:
        text: its series, for evidence.
        is_recent: it counts the events of the last minutes only, so it never shows an old one.
        gap_seconds: samples that lie further apart have a gap between them.
        points: the new samples of the present piece.
        starts: when each of its series begins in that piece.
        earlier: the last sample before them.
        read_t: time of the newest sample so far.
        value, t: the last value that was taken in, and its time.
        total: a counter's first value and its growth since; resets do not lower it.
    """

    channel: MeasureChannel
    text: str
    is_recent: bool = False
    gap_seconds: float = GAP_SECONDS
    points: list[Point] = field(default_factory=list)
    starts: list[float] = field(default_factory=list)
    earlier: Point = (-math.inf, None)
    read_t: float = -math.inf
    value: float | None = None
    t: float = -math.inf
    total: float = 0.0
    #: The value before the last fall, when it was last seen, and when the fall was.
    _hidden: tuple[float, float, float] = (math.nan, -math.inf, -math.inf)

    def sample_at(self, t: float) -> Point:
        """Return the sample of the scrape at `t`, which may lie a little earlier; or no value."""
        at = bisect_right(self.points, t, key=itemgetter(0))
        sample = self.points[at - 1] if at else self.earlier
        return sample if 0 <= t - sample[0] <= SAME_SCRAPE_SECONDS else (t, None)

    def add(self, series: list[list[Point]]) -> None:
        """Begin a piece with the samples of its series that are new. None of them is empty."""
        # A range query repeats a series that has ended for five minutes: its successor counts.
        series = sorted(series, key=lambda points: points[0][0])
        merged = {t: value for points in series for t, value in points if t > self.read_t}
        self.starts = [points[0][0] for points in series]
        self.points = sorted(merged.items())
        self.read_t = max(merged, default=self.read_t)

    def end_piece(self) -> None:
        """Drop the samples of the present piece."""
        self.earlier = self.points[-1] if self.points else self.earlier
        self.points = []
        self.starts = []

    def quote(self, value: float, before: float | None = None) -> str:
        """Return a sample as evidence."""
        was = "" if before is None or before == value else f" (before: {before:.12g})"
        return f"{self.text} {value:.12g}{was}"

    def is_back(self, t: float, value: float, boot_t: float) -> bool:
        """Take in a value; return whether it is the one that fell shortly before, with no boot."""
        if self.value is not None and value < self.value:
            self._hidden = (self.value, self.t, t)
        hidden, seen_t, fall_t = self._hidden
        # Time without samples does not count: the value may have been back in it. A count of
        # recent events would not have lasted through it.
        is_short = t - seen_t <= DIP_SECONDS if self.is_recent else self.t - fall_t < DIP_SECONDS
        self.value = value
        self.t = t
        return value == hidden and is_short and not seen_t < boot_t <= t

    def growth(self, boots: list[float]) -> Iterator[tuple[float, float, str]]:
        """Yield time, growth and evidence of the samples of a counter that the rules need.

        Those are the ones that grew, their neighbours, and the first and last of a piece.
        """
        known = [(t, value) for t, value in self.points if value is not None]
        measure = self.channel.measure
        is_changing = True
        for at, (t, value) in enumerate(known):
            before = self.value
            is_edge = at + 1 == len(known) or known[at + 1][1] != value
            if value == before and not is_changing and not is_edge:
                self.t = t
                continue
            # How a counter that always grows did so within a gap is not known.
            is_unknown = measure in FLOORS and t - self.t > self.gap_seconds
            boot_t = last_before(boots, t)
            # Links go down and are trained again in each boot, and their counters may outlast it.
            if self.channel.form is Form.PORT_COUNTER:
                is_unknown = is_unknown or boot_t > min(self.t, t - LINKS_UP_SECONDS)
            is_back = self.is_back(t, value, boot_t)
            if before is None:
                self.total = value
            grown = 0.0
            if before is not None and not is_back and not is_unknown:
                grown = value - before if value >= before else value * (measure in _FROM_ZERO)
            self.total += grown
            is_changing = grown > 0
            yield t, grown, self.quote(value, before)


def last_before(times: list[float], t: float) -> float:
    """Return the last of some sorted times that is not after `t`; minus infinity if none."""
    return next((sampled_t for sampled_t in reversed(times) if sampled_t <= t), -math.inf)
