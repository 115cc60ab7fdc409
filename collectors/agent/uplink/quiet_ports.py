"""Suppress the readings of a port whose counters grow only as on a healthy, busy port.

Waits for credit, congestion notices and some pause frames are counted all the time under load, so
the collector reports nearly every reading. A rate needs two readings: the last one that was left
out is sent before one that is significant. No I/O; the time is that of the signals.
"""

import functools
import math
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Final

from outrider.parsers.scrapes.ports import counter_measure
from outrider.signals import Signal

#: Measure -> growth a second that is insignificant: no rule judges it, alone or as the median of
#: the other ports. Of a measure that is not listed, any growth is sent.
USUAL_RATES: Final[dict[str | None, float]] = {
    **dict.fromkeys((None, "wait", "cnp_sent", "cnp_handled", "reordered", "raw_lane"), math.inf),
    "pause_sent": 200.0,
    "pause_received": 200.0,
    "not_ready": 20.0,
    "receive_discards": 2.0,
    "out_of_buffer": 2.0,
    "sequence_errors": 0.5,
}
#: One reading is sent this often in any case, for the console, seconds.
REFRESH_SECONDS: Final = 3600.0
PORTS_MAX: Final = 256


@dataclass(slots=True)
class _Port:
    """The newest reading, whether it was unusual, and when one was last sent."""

    newest: Signal
    sent_t: float
    was_unusual: bool = False


class QuietPorts:
    """Decides which readings of the collector `ports` are sent."""

    def __init__(self) -> None:
        self._ports: dict[Hashable, _Port] = {}

    def to_send(self, reading: Signal) -> tuple[Signal, ...]:
        """Return what is sent for a reading."""
        key = (reading.nic, reading.port)
        if (known := self._ports.get(key)) is None:
            if len(self._ports) < PORTS_MAX:
                self._ports[key] = _Port(reading, reading.t, was_unusual=False)
            return (reading,)
        before, known.newest = known.newest, reading
        was_unusual, known.was_unusual = known.was_unusual, _is_unusual(before, reading)
        is_due = was_unusual or reading.t - known.sent_t >= REFRESH_SECONDS
        if not known.was_unusual and not is_due:
            return ()
        lacks_before = known.was_unusual and known.sent_t < before.t
        known.sent_t = reading.t
        return (before, reading) if lacks_before else (reading,)


def _is_unusual(before: Signal, reading: Signal) -> bool:
    """Return whether a counter is new, was reset, or has grown by more than is usual."""
    earlier, seconds = before.data, max(reading.t - before.t, 1e-3)
    return any(
        name not in earlier or not 0 <= (value - earlier[name]) / seconds <= _usual_rate(name)
        for name, value in reading.data.items() - earlier.items()
    )


@functools.lru_cache(maxsize=1024)
def _usual_rate(counter: str) -> float:
    return USUAL_RATES.get(counter_measure(counter), 0.0)
