"""Track which queued step a GPU's memory holds, and whether that state can be trusted.

With NCCL the host passes `optimizer.step()` while its device hangs in the all-reduce before it. Two
events in the device's stream show what memory holds: one at the end of a step, and one before the
next optimizer. Between them the state is that step's, whatever the host has done since.

After an abort NCCL's kernels return, and the queued optimizer runs on partial sums. That looks like
a step that took long. So a step that ends after a stall is unverified until a later one, which was
queued after the device had ended it, has ended too: an aborted group refuses new collectives. An
error of the network can cause an abort without a stall. PyTorch's watchdog records it before it
aborts (`ProcessGroupNCCL::getError`), so a step that ends after that is never trusted.
"""

import collections
import contextlib
import math
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from outrider.sdk.devices.device import CopyDevice, StreamEvents
from outrider.sdk.state.host_values import HostValues, HostValuesReader
from outrider.sdk.state.training_state import TrainingState
from outrider.sdk.watch.progress import Boundary

#: More steps than a launch queue holds, but for the smallest models.
_STEPS_KEPT: Final = 8
#: After a stall the host waits for the device for this many of the shortest recent steps at most.
_CATCH_UP_STEPS: Final = 2
_CATCH_UP_POLLS: Final = 32


class LeftBehind(NamedTuple):
    """A step that the host has left by queueing the next optimizer, which begins at `touched`."""

    boundary: Boundary
    touched: StreamEvents
    values: HostValues


@dataclass(slots=True)
class _Step:
    """The device had ended the step `verifies` before the host began this one."""

    number: int
    ended: StreamEvents
    verifies: int
    touched: StreamEvents | None = None
    left: LeftBehind | None = None


class _UnverifiedSteps(NamedTuple):
    """Steps after `verified` are unverified. The stall is no later than in step `in_flight`."""

    verified: int
    in_flight: int


class DeviceSteps:
    """The last steps in which the optimizer ran.

    On the CPU it records nothing, and no step is unverified.

    Attributes:
        can_be_left: the last step could be copied after the host had left it.
    """

    def __init__(self, device: CopyDevice, state: TrainingState) -> None:
        self.device = device
        self.can_be_left = False
        self._state = state
        self._reader = HostValuesReader(state)
        self._steps: collections.deque[_Step] = collections.deque(maxlen=_STEPS_KEPT)
        self._unverified: _UnverifiedSteps | None = None
        self._unverified_lock = threading.Lock()
        #: A step that the device had ended before the host began its current one.
        self._ended_before = -1
        #: The newest step that was seen to have ended while no process group had an error.
        self._before_errors = -1

    # On the training thread.

    def step_ended(self, number: int, ended: StreamEvents) -> None:
        """Note the end of a step that can be saved."""
        self._steps.append(_Step(number, ended, self._ended_before))

    def catch_up(self, durations_ns: Callable[[], Sequence[int]]) -> None:
        """After a stall, let the device end the host's last step, so that the next verifies it.

        Call it between two steps. A host that stayed ahead would leave as many more steps
        unverified, and ranks that saw no stall would replace the last copy that all have.
        """
        if (unverified := self._unverified) is None or self._ended_before >= unverified.in_flight:
            return
        pause = _CATCH_UP_STEPS * min(durations_ns(), default=0) / 1e9 / _CATCH_UP_POLLS
        for _ in range(_CATCH_UP_POLLS):
            if self.settled():
                break
            time.sleep(pause)
        self._ended_before = self._newest_ended()

    def state_changes(self, boundary: Boundary) -> None:
        """Record that the optimizer's kernels follow; keep what it changes on the host at once."""
        last = self._steps[-1] if self._steps else None
        if last is None or last.touched is not None or last.number != boundary.step:
            return
        touched = self.device.record_events()
        values = None
        if (stamp := boundary.stamp) is not None:
            groups = self._state.tensor_groups()
            why = stamp.why_replaced(groups) or stamp.why_written(groups)
            stamp.before_optimizer = why or stamp.before_optimizer
            values = None if stamp.before_optimizer else self._reader.read(stamp)
        if values is not None:
            last.left = LeftBehind(boundary, touched, values)
        last.touched = touched
        self.can_be_left = values is not None

    # For any thread. A sticky error of the device is raised as a SnapshotError.

    def settled(self) -> bool:
        """Return whether the device has finished the last step that the host has."""
        return not self._steps or self._steps[-1].ended.has_passed()

    def wait_for(self, number: int, seconds: float, unless: Callable[[], bool] = bool) -> bool:
        """Return whether the device is past a step within `seconds`; see `StreamEvents.wait`."""
        step = self._find(number)
        return step is None or step.ended.wait(seconds, unless)

    def holds(self, number: int) -> bool:
        """Return whether a step that the device has finished can still be copied."""
        if (step := self._find(number)) is None:
            return False
        if step.touched is None:
            return step is self._steps[-1]
        return step.left is not None and not step.touched.is_reached()

    def left_behind(self) -> LeftBehind | None:
        """Return the step that the device holds untouched, although the host has left it."""
        for step in reversed(self._steps.copy()):
            if step.ended.has_passed():
                left = step.left
                return left if left is not None and not left.touched.is_reached() else None
        return None

    def free_seconds(self) -> float:
        """Return the device's time between a recent step and the next optimizer; NaN: unknown."""
        for step in reversed(self._steps.copy()):
            if step.touched is not None and step.touched.has_passed():
                return step.touched.seconds_since(step.ended)
        return math.nan

    def newest_trusted(self) -> int | None:
        """Return the newest step that is finished and trusted; None: the host's last one."""
        if not self._steps:
            return None
        self.check_groups()
        unverified = self._unverified
        return (
            self._before_errors
            if unverified is None
            else min(self._before_errors, unverified.verified)
        )

    def check_groups(self) -> None:
        """Accept the steps that have ended, unless a process group has an error. Call it often."""
        newest = self._newest_ended()
        if newest > self._before_errors and not _has_group_error(self.device.first):
            self._before_errors = max(self._before_errors, newest)
        if self._unverified is not None and (later := self._find(self._before_errors)) is not None:
            with self._unverified_lock:
                if (unverified := self._unverified) is not None:
                    verified = max(unverified.verified, later.verifies)
                    self._unverified = (
                        unverified._replace(verified=verified)
                        if verified < unverified.in_flight
                        else None
                    )

    def note_stall(self, in_flight: int | None) -> None:
        """Treat later steps as unverified, if the device may be waiting for another rank.

        Args:
            in_flight: the step that the host is in; None: it is between two.
        """
        if not (steps := self._steps.copy()):
            return
        verified = self._newest_ended()
        last = steps[-1].number if in_flight is None else in_flight
        if last > verified:
            with self._unverified_lock:
                unverified = self._unverified
                self._unverified = _UnverifiedSteps(
                    verified if unverified is None else unverified.verified, last
                )

    def trusts(self, number: int) -> bool:
        """Return whether a step that the device has finished is known to be computed rightly."""
        newest = self.newest_trusted()
        return newest is None or number <= newest

    def may_be_trusted(self, number: int) -> bool:
        """Return whether a step that the device has finished ended before any error of a group."""
        self.check_groups()
        return not self._steps or number <= self._before_errors

    def _find(self, number: int) -> _Step | None:
        return next((step for step in self._steps.copy() if step.number == number), None)

    def _newest_ended(self) -> int:
        ended = (step.number for step in reversed(self._steps.copy()) if step.ended.has_passed())
        return next(ended, self._before_errors)


def _has_group_error(device: Any) -> bool:
    import torch.distributed as dist

    for group in list(dist.distributed_c10d._world.pg_map) if dist.is_available() else ():
        # A group may have no backend for this device, and a backend need not keep its errors.
        with contextlib.suppress(RuntimeError, AttributeError):
            if group._get_backend(device).get_error().name != "SUCCESS":
                return True
    return False
