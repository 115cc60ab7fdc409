"""CUDA events around a rank's compute, which distinguish a hung GPU from its waiting peers.

They are queried only when the job is stalled.
"""

import bisect
from collections import deque
from typing import Final, NamedTuple

from outrider.protocol.device_position import DevicePosition
from outrider.sdk.devices.device import StreamEvents

#: Of one step; later work in it is not marked.
_EVENTS_MAX: Final = 4096
#: The device is hardly further behind: its queue holds about a thousand commands.
_KEPT: Final = 2048


class _Entry(NamedTuple):
    events: StreamEvents
    events_per_step: int
    step: int
    number: int
    in_pass: bool
    is_compute: bool


class ComputeEvents:
    """The newest CUDA events of one rank.

    One thread at a time adds them; any may ask for the device's position.
    """

    def __init__(self) -> None:
        self._entries: deque[_Entry] = deque(maxlen=_KEPT)
        self._step = 0
        self._count = 0
        self._count_before = 0

    @property
    def in_pass(self) -> bool:
        """Whether a part of a forward or backward pass follows the newest event."""
        return bool(self._entries) and self._entries[-1].in_pass

    @property
    def is_compute(self) -> bool:
        """Whether what follows the newest event waits for no rank but a peer in the same stage."""
        return bool(self._entries) and self._entries[-1].is_compute

    @property
    def has_room(self) -> bool:
        """Whether more of this step is to be marked."""
        return self._count < _EVENTS_MAX

    def add(self, events: StreamEvents, *, in_pass: bool, is_compute: bool) -> None:
        """Add an event, with what follows it. Nothing is known of what follows a step's last."""
        self._count += 1
        follows = (in_pass, is_compute) if self.has_room else (False, False)
        self._entries.append(_Entry(events, self._count_before, self._step, self._count, *follows))

    def step_ended(self) -> None:
        """Count the events of the next step from 0."""
        self._step += 1
        self._count_before = self._count
        self._count = 0

    def position(self, stage: int) -> DevicePosition | None:
        """Return the last event that the device has passed; None: that is not known."""
        entries = self._entries.copy()
        passed = bisect.bisect_left(
            entries, True, key=lambda pending: not pending.events.has_passed()
        )
        if not passed:
            return None
        _, event_count, step, number, _, is_compute = entries[passed - 1]
        return DevicePosition(
            stage, event_count, step, number, is_compute, has_more=passed < len(entries)
        )
