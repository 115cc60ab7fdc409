"""Copy the state after every step, for ranks whose state no other rank has.

The copy goes into memory of the node's agent or launcher, and survives the rank. It is made beside
the next forward and backward pass, which only read parameters and moments; `before_optimizer` waits
for its end, on CUDA on the device only. All waits together take at most `WAIT_SHARE` of the time,
and `_FIRST_SECONDS` more. A state that takes longer to copy is copied every 2, 4, 8, .. steps, and
all ranks use the largest such interval, so that they have copies of the same steps.
"""

import contextlib
import os
import queue
import threading
import time
from typing import Final

from outrider.sdk.area import EACH_STEP
from outrider.sdk.copier import Copier
from outrider.sdk.log import warn_once
from outrider.snapshots.errors import SnapshotError

#: Largest share of the training's time that is spent waiting for copies.
WAIT_SHARE: Final = 0.01
#: What may be waited at first, while the interval is not known yet. Seconds.
_FIRST_SECONDS: Final = 2.0
#: Longer than any copy takes.
_CLOSE_SECONDS: Final = 60.0
_INTERVAL_MAX: Final = 1024
#: Weight of the newest measurement in a moving average.
_NEWEST: Final = 0.2


class StepCopier(threading.Thread):
    """Copies of one rank's state after each step.

    Attributes:
        every: a copy is made after each step whose number is divisible by this; if the optimizer
            did not run in it, after the next in which it does.
    """

    def __init__(self, copier: Copier) -> None:
        super().__init__(name="outrider-copier", daemon=True)
        self._copier = copier
        #: True: make a copy; False: end. An `Event` would cost the training thread more.
        self._requests: queue.SimpleQueue[bool] = queue.SimpleQueue()
        #: Held from a request until the optimizer may go on.
        self._copying = threading.Lock()
        self._last_step: int | None = None
        self._steps = 0
        self.every = 1
        self._began = 0.0
        self._has_waited = True
        #: Seconds that the optimizer may still wait.
        self._credit = _FIRST_SECONDS
        #: Moving averages, seconds: a copy, and the time between a step's end and the optimizer.
        self._copy_seconds = 0.0
        self._free_seconds = 0.0
        self._step_seconds = 0.0

    # On the training thread.

    def step_ended(self, step: int) -> None:
        """Begin to copy the state at the end of `step`, if it is due."""
        now = time.monotonic()
        last = step - 1 if self._last_step is None else self._last_step
        if self._began:
            seconds = now - self._began
            self._step_seconds = _average(self._step_seconds, seconds / (step - last or 1))
            # Bounded, or a copy that hangs could use up what a whole day has earned.
            if self._credit < _FIRST_SECONDS + 2 * self._copy_seconds:
                self._credit += WAIT_SHARE * seconds
        self._began = now
        self._has_waited = False
        self._last_step = step
        self._steps += step - last
        every = self.every
        affordable = self._copy_seconds - self._free_seconds <= self._credit
        if step // every > last // every and affordable and self._copying.acquire(False):
            self._requests.put(True)

    def before_optimizer(self) -> None:
        """Wait for the copy that is being made; the optimizer is about to change the state."""
        now = time.monotonic()
        if self._has_waited:
            return
        self._has_waited = True
        self._free_seconds = _average(self._free_seconds, now - self._began)
        if self._copying.locked():
            if self._copying.acquire(timeout=max(0.0, self._credit)):
                self._copying.release()
            self._credit -= time.monotonic() - now

    # For any thread.

    def wanted_interval(self) -> int:
        """Return the interval at which copies cost at most `WAIT_SHARE` of the time.

        It is also long enough for the agent to send each copy to another node.
        """
        if not self._step_seconds:
            return 1
        area = self._copier.area
        wait = self._copy_seconds - self._free_seconds
        if wait * self._steps <= self._credit / 2:  # the ranks agree again after as many steps
            wait = 0.0
        needed = max(wait / WAIT_SHARE, area.transfer_seconds if area else 0.0)
        interval = 1
        while interval < _INTERVAL_MAX and needed > interval * self._step_seconds:
            interval *= 2
        return interval

    def close(self) -> None:
        """End the thread after the copy that is being made, and wait for that.

        A thread that is inside torch when the interpreter ends aborts the process.
        """
        self._requests.put(False)
        self.join(_CLOSE_SECONDS)

    def run(self) -> None:
        """Make copies when they are requested."""
        # Waking a batch thread never takes the processor from the training thread: see sched(7).
        with contextlib.suppress(OSError, AttributeError):
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        while self._requests.get():
            began = time.monotonic()
            held = contextlib.ExitStack()
            held.callback(self._copying.release)
            try:
                self._copier.copy_after_step(EACH_STEP, held.close)
                self._copy_seconds = _average(self._copy_seconds, time.monotonic() - began)
            except SnapshotError as error:
                warn_once(
                    "each step", f"no copy of each step, so a restart may lose steps: {error}"
                )
            except Exception as error:  # monitoring must not stop the training
                warn_once("each step", f"error in copying, training goes on: {error!r}")
            finally:
                held.close()


def _average(before: float, value: float) -> float:
    return value if not before else (1 - _NEWEST) * before + _NEWEST * value
