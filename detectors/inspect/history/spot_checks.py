"""Cross-check the screening queries against the raw samples of some hours.

An empty query result does not prove that a node was healthy.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from detectors.inspect.history.records import HistoryGap
from detectors.inspect.history.search import HOUR, FlaggedHours
from detectors.prometheus.answers import ResultSeries
from detectors.prometheus.exporter_gaps import EXPORTED_KINDS, KINDS_OF, NO_RAW_SAMPLES, holes

#: Samples are read from so long before a marked hour to so long after it, seconds.
MARGIN_SECONDS: Final = 600


@dataclass(slots=True)
class SpotChecks:
    """What the raw samples of some hours in a row hold, to be compared with the screens.

    Attributes:
        is_whole: all its pieces were judged.
        scrapes: exporter -> the times of its samples.
        spans: metric in lower case -> the first and last time of each of its series.
    """

    span: tuple[float, float]
    is_whole: bool = True
    scrapes: dict[str, set[float]] = field(default_factory=dict)
    spans: dict[str, list[tuple[float, float]]] = field(default_factory=dict)

    def add(self, piece: list[ResultSeries], scrapes: dict[str, set[float]]) -> None:
        for exporter, times in scrapes.items():
            self.scrapes.setdefault(exporter, set()).update(times)
        for series in piece:
            if series.values:
                own = self.spans.setdefault(series.metric.get("__name__", "").lower(), [])
                own.append((series.values[0][0], series.values[-1][0]))

    def gaps(self, node: str, flagged: FlaggedHours, hours: range) -> Iterator[HistoryGap]:
        """Yield where scrapes are missing, and where samples are missing that the screens saw."""
        if not self.is_whole:
            return
        for exporter in flagged.seen:
            for hole in holes(sorted(self.scrapes.get(exporter, ())), *self.span):
                yield HistoryGap(node, *hole, KINDS_OF[exporter])
        for hour, metric in flagged.expected:
            start, end = (hour - 1) * HOUR, hour * HOUR
            # A screen covers its whole hour, also beyond the time that is inspected.
            if hour in hours and self.span[0] <= start and end <= self.span[1]:
                own = self.spans.get(metric, ())
                if not any(first <= end and last >= start - MARGIN_SECONDS for first, last in own):
                    yield HistoryGap(node, start, end, EXPORTED_KINDS, NO_RAW_SAMPLES)
