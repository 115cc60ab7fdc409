"""Limit the time that the SDK's threads and state copies take from a rank's training.

The budget is `OVERHEAD_SHARE` of the time, and `FIRST_SECONDS` more. Required work is paid first:
the side thread, and the copies for periodic snapshots. The rest is credit for optional copies,
which are left out while there is none. The SDK's work on the training thread is reported with
these costs, but takes no credit: a job with short steps would lose copies to it.
"""

import collections
import math
import resource
import time
from collections.abc import Callable
from typing import Any, Final

from outrider.snapshots.copy_intervals import SIDE_THREAD_SHARE, share_for_copies

#: What copies may cost at first, while their interval is not known yet.
FIRST_SECONDS = 2.0
#: Time constant of the measured shares.
_AVERAGED_SECONDS: Final = 600.0
#: Other devices may copy on the calling thread, whose processor time then is not Python's.
_GPU_TYPES: Final = ("cuda", "xpu")
#: The longest pause between two checks of the side thread, as a multiple of the shortest.
_PAUSE_FACTOR_MAX: Final = 5
#: Weight of the newest check in the average of their times.
_NEWEST_CHECK: Final = 0.05


class OverheadBudget:
    """Any thread may charge it; only the training thread settles.

    Attributes:
        credit_seconds: what optional copies may still cost; negative: a debt.
        reserve_seconds: how far the credit may grow beyond `FIRST_SECONDS`. Without a bound, a copy
            that hangs could use up what a whole day has earned.
        side_thread_seconds: the side thread's Python time since it began, set by that thread.
        share: all costs as a share of the recent time; None: not measured yet.
        required_share: the part of it that is paid first.
    """

    def __init__(self) -> None:
        self.credit_seconds = FIRST_SECONDS
        self.reserve_seconds = 0.0
        self.side_thread_seconds = 0.0
        self.share: float | None = None
        self.required_share = 0.0
        self._unpaid: collections.deque[float] = collections.deque()
        self._settled_at: float | None = None
        self._side_thread_paid = 0.0
        self._excluded = 0.0
        #: Sums in which older seconds count less.
        self._elapsed = 0.0
        self._optional = 0.0
        self._required = 0.0
        self._in_steps = 0.0

    def charge(self, seconds: float) -> None:
        """Add a cost of an optional copy: a wait of the host or of the device, or Python time."""
        self._unpaid.append(seconds)

    def charge_required(self, seconds: float) -> None:
        """Add a wait that cannot be left out. For the training thread."""
        self._required += seconds

    def count(self, work: Callable[[], None]) -> None:
        """Do work of the SDK on the training thread, and count its processor time."""
        began = time.thread_time()
        work()
        self._in_steps += time.thread_time() - began - self._excluded
        self._excluded = 0.0

    def exclude(self, work: Callable[[], None]) -> None:
        """Do a part of the work of `count` that charges the budget itself, such as a copy."""
        began = time.thread_time()
        try:
            work()
        finally:
            self._excluded += time.thread_time() - began

    def settle(self, now: float) -> None:
        """Pay what was charged, and earn credit for the time since the last call.

        Args:
            now: monotonic seconds, at the end of a step.
        """
        while self._unpaid:
            cost = self._unpaid.popleft()
            self.credit_seconds -= cost
            self._optional += cost
        side_thread_seconds = self.side_thread_seconds
        if self._settled_at is not None and (seconds := now - self._settled_at) > 0:
            self._required += side_thread_seconds - self._side_thread_paid
            self._elapsed += seconds
            self.required_share = self._required / self._elapsed
            self.share = self.required_share + (self._optional + self._in_steps) / self._elapsed
            if self.credit_seconds < FIRST_SECONDS + self.reserve_seconds:
                self.credit_seconds += share_for_copies(self.required_share) * seconds
            weight = math.exp(-seconds / _AVERAGED_SECONDS)
            self._elapsed *= weight
            self._optional *= weight
            self._required *= weight
            self._in_steps *= weight
        self._side_thread_paid = side_thread_seconds
        self._settled_at = now


class CheckInterval:
    """Spaces the side thread's routine checks, so that they cost `SIDE_THREAD_SHARE` at most.

    Args:
        poll_seconds: the shortest pause.
    """

    def __init__(self, poll_seconds: float) -> None:
        self._poll_seconds = poll_seconds
        self._total_seconds = 0.0
        self._check_seconds = 0.0

    def pause_seconds(self, total_seconds: float) -> float:
        """Return the pause after a check, given the thread's Python time since it began."""
        longest = _PAUSE_FACTOR_MAX * self._poll_seconds
        # Bounded, or one check that made a copy would slow hundreds down.
        newest = min(total_seconds - self._total_seconds, longest)
        self._total_seconds = total_seconds
        self._check_seconds += _NEWEST_CHECK * (newest - self._check_seconds)
        return max(self._poll_seconds, min(self._check_seconds / SIDE_THREAD_SHARE, longest))


def is_gpu(device: Any) -> bool:
    """Return whether this `torch.device` is a GPU; None stands for the CPU."""
    return device is not None and device.type in _GPU_TYPES


def python_seconds(device: Any) -> float:
    """Return for how long the calling thread has competed with the launching of kernels.

    That is its time in user mode beside a GPU; the kernel's goes into allocating memory.
    """
    return resource.getrusage(resource.RUSAGE_THREAD).ru_utime if is_gpu(device) else 0.0
