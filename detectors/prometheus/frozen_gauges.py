"""Notice an exporter that has lost its driver, and serves its last values again and again.

The power draw of a busy GPU is never the same for minutes, let alone that of all GPUs together with
their temperatures and clocks. Idle GPUs can be that steady, so they prove nothing.
"""

import math
from collections.abc import Iterable
from typing import Final

from detectors.core.rules.gpus.gpu_health import BUSY
from detectors.prometheus.tracks import GAP_SECONDS, Track

#: Gauges are frozen if none has moved for so long. It is within a witness's window of 600 s.
FROZEN_SECONDS: Final = 480.0
FROZEN_SCRAPES: Final = 4
FROZEN_REASON: Final = "the exporter is frozen: no gauge of any GPU moves under load"


class FrozenGauges:
    """Follows the gauges of all GPUs of one exporter.

    Attributes:
        spans: the first and last time of each run of frozen samples.
    """

    def __init__(self) -> None:
        self.spans: list[tuple[float, float]] = []
        self._values: dict[int, float] = {}
        self._busy: set[int] = set()
        self._has_power = False
        self._since = -math.inf
        self._newest_t = -math.inf
        self._scrapes = 0

    @property
    def is_frozen(self) -> bool:
        """Whether the newest sample is a frozen one."""
        return bool(self.spans) and self.spans[-1][1] == self._newest_t

    def add(self, gauges: Iterable[Track]) -> None:
        """Take the new samples of all gauges."""
        scrapes: dict[float, list[tuple[Track, float]]] = {}
        for track in gauges:
            for t, value in track.points:
                if value is not None:
                    scrapes.setdefault(t, []).append((track, value))
        for t in sorted(scrapes):
            has_moved = t - self._newest_t > GAP_SECONDS
            for track, value in scrapes[t]:
                if self._values.get(id(track)) != value:
                    has_moved = True
                    self._note(track, value)
            self._newest_t = max(self._newest_t, t)
            self._scrapes = 1 if has_moved else self._scrapes + 1
            self._since = t if has_moved else self._since
            is_long = t - self._since >= FROZEN_SECONDS and self._scrapes >= FROZEN_SCRAPES
            if is_long and self._has_power and self._busy:
                is_known = bool(self.spans) and self.spans[-1][0] == self._since
                self.spans[len(self.spans) - is_known :] = [(self._since, t)]

    def _note(self, track: Track, value: float) -> None:
        self._values[id(track)] = value
        self._has_power |= track.channel.measure == "power_w"
        if track.channel.measure == "util" and value * track.channel.factor >= BUSY:
            self._busy.add(id(track))
        else:
            self._busy.discard(id(track))
