"""Find the scrapes in which a machine was shutting down.

A shutdown takes links down and makes file systems read-only or unreachable while the exporter still
runs. Those samples show no fault.
"""

import math
from collections.abc import Iterable
from typing import Final

from detectors.prometheus.tracks import Track
from outrider.parsers.hardware_states import is_rdma_up

#: A shutdown shows in the scrapes of so many seconds: systemd gives a unit 90 s to stop.
SHUTDOWN_SECONDS: Final = 150.0


class Shutdowns:
    """Follows one machine.

    Only the next boot proves a shutdown. So if all RDMA ports have just gone down, the newest
    samples wait until the machine has been scraped for longer than a shutdown takes.
    """

    def __init__(self) -> None:
        #: The first and last time of each shutdown in the present piece.
        self._spans: list[tuple[float, float]] = []
        #: RDMA port that has been up -> since when it is down; None: it is up.
        self._down_since: dict[tuple[str, ...], float | None] = {}
        self.is_suspected = False

    def booted(self, last_scrape_t: float, boot_t: float) -> None:
        """Note a boot, and the last scrape before it."""
        end = min(last_scrape_t + SHUTDOWN_SECONDS, math.nextafter(boot_t, -math.inf))
        self._spans.append((last_scrape_t - SHUTDOWN_SECONDS, end))

    def drop_samples(self, rdma_states: list[Track], tracks: Iterable[Track]) -> None:
        """Remove the samples of shutdowns from the present piece of some tracks."""
        for state in rdma_states:
            self._follow(state)
        newest = max((state.read_t for state in rdma_states), default=-math.inf)
        downs = [t for t in self._down_since.values() if t is not None]
        recent = [t for t in downs if newest - t < SHUTDOWN_SECONDS]
        self.is_suspected = bool(recent) and len(downs) == len(self._down_since)
        spans = self._spans + ([(min(recent), math.inf)] if self.is_suspected else [])
        self._spans = []
        for track in tracks if spans else ():
            track.points = [
                point
                for point in track.points
                if not any(start <= point[0] <= end for start, end in spans)
            ]

    def _follow(self, state: Track) -> None:
        device = state.channel.device
        for t, value in state.points:
            if value is None:
                continue
            if is_rdma_up(value):
                self._down_since[device] = None
            elif self._down_since.get(device, t) is None:
                self._down_since[device] = t
