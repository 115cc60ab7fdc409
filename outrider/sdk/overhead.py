"""One budget for what the SDK's threads and copies cost a rank's training.

The budget is `OVERHEAD_SHARE` of the time, and `FIRST_SECONDS` more. Required work is paid first:
the side thread, and the copies for periodic snapshots. The rest is credit for optional copies,
which are left out while there is none.
"""

import collections
import math
import resource
from typing import Final

from outrider.snapshots.copy_intervals import share_for_copies

#: What copies may cost at first, while their interval is not known yet.
FIRST_SECONDS = 2.0
#: Time constant of the measured shares.
_AVERAGED_SECONDS: Final = 600.0


class OverheadBudget:
    """Any thread may charge it; only the training thread settles.

    Attributes:
        credit_seconds: what optional copies may still cost; negative: a debt.
        reserve_seconds: how far the credit may grow beyond `FIRST_SECONDS`. Without a bound, a copy
            that hangs could use up what a whole day has earned.
        side_thread_seconds: the side thread's Python time since it began, set by that thread.
        share: all costs as a share of the recent time; None: not measured yet.
        required_share: the part of it that cannot be left out.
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
        #: Sums in which older seconds count less.
        self._elapsed = 0.0
        self._optional = 0.0
        self._required = 0.0

    def charge(self, seconds: float) -> None:
        """Add a cost of an optional copy: a wait of the host or of the device, or Python time."""
        self._unpaid.append(seconds)

    def charge_required(self, seconds: float) -> None:
        """Add a wait that cannot be left out. For the training thread."""
        self._required += seconds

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
            self.share = self.required_share + self._optional / self._elapsed
            if self.credit_seconds < FIRST_SECONDS + self.reserve_seconds:
                self.credit_seconds += share_for_copies(self.required_share) * seconds
            weight = math.exp(-seconds / _AVERAGED_SECONDS)
            self._elapsed *= weight
            self._optional *= weight
            self._required *= weight
        self._side_thread_paid = side_thread_seconds
        self._settled_at = now


def python_seconds() -> float:
    """Return the calling thread's time in user mode; it does not hold the GIL in the kernel."""
    return resource.getrusage(resource.RUSAGE_THREAD).ru_utime
