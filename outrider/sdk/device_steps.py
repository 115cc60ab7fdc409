"""Which of the steps that the host has queued a device holds, and whether it can be trusted.

With NCCL the host passes `optimizer.step()` while its device hangs in the all-reduce before it. Two
marks in the device's stream tell what memory holds: one at the end of a step, and one before the
next optimizer. Between them the state is that step's, whatever the host has done since.

After an abort NCCL's kernels return, and the queued optimizer runs on partial sums. That looks like
a step that took long. So a step that ends after a stall is doubted until a later one, which was
queued after the device had moved again, has ended too: an aborted group refuses new collectives.
"""

import collections
from dataclasses import dataclass
from typing import Final, NamedTuple

from outrider.sdk.device import CopyDevice, Mark
from outrider.sdk.host_values import HostValues, HostValuesReader
from outrider.sdk.progress import Boundary
from outrider.sdk.training_state import TrainingState

#: More steps than a launch queue holds, but for the smallest models.
_STEPS_KEPT: Final = 8


class LeftBehind(NamedTuple):
    """A step that the host has left by queueing the next optimizer, which begins at `touched`."""

    boundary: Boundary
    touched: Mark
    values: HostValues


@dataclass(slots=True)
class _Step:
    number: int
    ended: Mark
    left: LeftBehind | None = None


@dataclass(slots=True)
class _Doubt:
    """Steps after `sound` are doubted. The stall lies no later than in step `in_flight`."""

    sound: int
    in_flight: int
    has_moved: bool = False


class DeviceSteps:
    """The last steps in which the optimizer ran. On the CPU it records and doubts nothing."""

    def __init__(self, device: CopyDevice, state: TrainingState) -> None:
        self._device = device
        self._reader = HostValuesReader(state)
        self._steps: collections.deque[_Step] = collections.deque(maxlen=_STEPS_KEPT)
        self._doubt: _Doubt | None = None

    # On the training thread.

    def step_ended(self, number: int) -> None:
        """Mark the end of a step that can be saved."""
        if (ended := self._device.step_ended()) is None:
            return
        self._steps.append(_Step(number, ended))
        if (doubt := self._doubt) is not None:
            if doubt.has_moved:
                self._doubt = None
            else:
                doubt.has_moved = self._newest_ended() >= doubt.in_flight

    def state_changes(self, boundary: Boundary) -> None:
        """Mark that the optimizer's kernels follow; keep what it changes on the host at once."""
        last = self._steps[-1] if self._steps else None
        if last is None or last.left is not None or last.number != boundary.step:
            return
        if (values := self._reader.read()) is not None:
            last.left = LeftBehind(boundary, self._device.mark(), values)

    # For any thread.

    def left_behind(self) -> LeftBehind | None:
        """Return the step that the device holds untouched, although the host has left it."""
        for step in reversed(self._steps.copy()):
            if step.ended.has_passed():
                left = step.left
                return left if left is not None and not left.touched.is_reached() else None
        return None

    def note_stall(self, in_flight: int | None) -> None:
        """Doubt what ends from now on, if the device may be waiting for another rank.

        Args:
            in_flight: the step that the host is in; None: it is between two.
        """
        if not (steps := self._steps.copy()):
            return
        sound = self._newest_ended()
        last = steps[-1].number if in_flight is None else in_flight
        if last > sound:
            doubt = self._doubt
            self._doubt = _Doubt(sound if doubt is None else doubt.sound, last)

    def trusts(self, number: int) -> bool:
        """Return whether a step that the device has finished is known to be computed rightly."""
        doubt = self._doubt
        return doubt is None or number <= doubt.sound

    def _newest_ended(self) -> int:
        ended = (one.number for one in reversed(self._steps.copy()) if one.ended.has_passed())
        return next(ended, -1)
