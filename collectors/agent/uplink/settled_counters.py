"""Suppress repeated reports of GPU error counters that have not changed for a long time.

Collectors repeat their counters every five minutes, so that a witness which started later can tell
new errors from old ones. For that it is enough to send the last repetition just before a change.
No I/O; the time is that of the signals.
"""

import math
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Final

from outrider.signals import Signal

KINDS: Final = frozenset({"ecc", "row_remap", "pcie"})
#: The collectors that repeat them; what the kernel's log reports is an event.
SOURCES: Final = frozenset({"nvml", "dcgm"})
#: All repetitions are sent for this long after a change, seconds: the rules count errors in
#: windows of an hour, and their rate falls only with readings.
SETTLE_SECONDS: Final = 7200.0
#: One is sent this often in any case, for the console and the node's history, seconds.
REFRESH_SECONDS: Final = 3600.0
COUNTERS_MAX: Final = 2048


@dataclass(slots=True)
class _Counter:
    """The newest reading, and when one was last sent and last differed, monotonic seconds."""

    newest: Signal
    sent_t: float
    changed_t: float = -math.inf


class SettledCounters:
    """Decides which readings of counters are sent."""

    def __init__(self) -> None:
        self._counters: dict[Hashable, _Counter] = {}

    def to_send(self, signal: Signal) -> tuple[Signal, ...]:
        """Return what is sent for a signal of any kind."""
        if signal.kind not in KINDS or signal.source not in SOURCES:
            return (signal,)
        data = signal.data
        gpu = (signal.gpu, signal.uuid, signal.pci)
        key = (signal.kind, signal.source, gpu, data.get("scope"), data.get("where"))
        if (known := self._counters.get(key)) is None:
            if len(self._counters) < COUNTERS_MAX:
                self._counters[key] = _Counter(signal, signal.t)
            return (signal,)
        before, known.newest = known.newest, signal
        signals: tuple[Signal, ...] = (signal,)
        if data != before.data:
            known.changed_t = signal.t
            if known.sent_t < before.t:
                signals = (before, signal)
        elif _is_settled(known) and not _shows_fault(signal):
            return ()
        known.sent_t = signal.t
        return signals

    def send_again(self) -> None:
        """Send the next repetition of each counter: a witness may have lost its state."""
        for known in self._counters.values():
            known.sent_t = -math.inf


def _is_settled(known: _Counter) -> bool:
    now = known.newest.t
    return now - known.changed_t >= SETTLE_SECONDS and now - known.sent_t < REFRESH_SECONDS


def _shows_fault(signal: Signal) -> bool:
    """Return whether a reading is a fault by itself, whose suspicion ends unless it is repeated."""
    data = signal.data
    is_narrow = data.get("width", math.inf) < data.get("width_max", 0)
    return is_narrow or bool(data.get("pending") or data.get("failed"))
