"""Notice an exporter that is scraped, but has only NaN or DCGM's blanks for all of its GPUs."""

import math
from collections.abc import Iterable
from typing import Final

from detectors.prometheus.exporter_gaps import HOLE_SECONDS
from detectors.prometheus.tracks import GAP_SECONDS, Track

BLANK_REASON: Final = "the exporter has no values: the gauges of all GPUs are NaN or blank"


class BlankGauges:
    """Follows the gauges that show whether the GPUs of one exporter are there.

    Attributes:
        spans: the first and last time of each run of samples without a value.
    """

    def __init__(self) -> None:
        self.spans: list[tuple[float, float]] = []
        self._since: float | None = None
        self._newest_t = -math.inf

    @property
    def is_blank(self) -> bool:
        """Whether the newest sample belongs to such a run."""
        return bool(self.spans) and self.spans[-1][1] == self._newest_t

    def add(self, gauges: Iterable[Track]) -> None:
        """Take the new samples of all gauges."""
        has_value: dict[float, bool] = {}
        for track in gauges:
            for t, value in track.points:
                has_value[t] = value is not None or has_value.get(t, False)
        for t in sorted(t for t in has_value if t > self._newest_t):
            if has_value[t]:
                self._since = None
            elif self._since is None or t - self._newest_t > GAP_SECONDS:
                self._since = t
            elif t - self._since >= HOLE_SECONDS:
                is_known = bool(self.spans) and self.spans[-1][0] == self._since
                self.spans[len(self.spans) - is_known :] = [(self._since, t)]
            self._newest_t = t
