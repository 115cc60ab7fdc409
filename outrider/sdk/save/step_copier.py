"""Copy the state after every step, for ranks whose state no other rank has.

The copy goes into memory of the node's agent or launcher, and survives the rank. It is made
concurrently with the next forward and backward pass, which only read parameters and moments;
`before_optimizer` waits for its end, on a GPU for its launch only. The rank's budget
(`outrider.sdk.overhead`) pays for the waits of the host, those of the device, and this thread's
Python time beside a GPU. A copy that it cannot pay for is left out. Several ranks also agree to
copy every 2, 4, 8, .. steps, so that they have copies of the same steps.

On a device a copy begins when the device has finished the step, so a step that hangs costs no older
copy. A host that is ahead does not wait for that if a forward and a backward pass leave ample time
for the copy. Otherwise it does. That costs nothing, and is not counted, while the device has work.
"""

import contextlib
import math
import os
import queue
import threading
import time
from collections.abc import Callable
from typing import Final, NamedTuple

from outrider.base.system.threads import checked_thread
from outrider.protocol.area import EACH_STEP
from outrider.sdk import overhead
from outrider.sdk.log import info, warn_once
from outrider.sdk.save.copier import Copier, UnverifiedStepError
from outrider.snapshots import copy_intervals
from outrider.snapshots.errors import SnapshotError

#: Longer than any copy takes.
_CLOSE_SECONDS: Final = 60.0
#: A copy that the optimizer does not wait for must fit this often into the passes before it.
_MARGIN: Final = 2.0
#: More steps than a device can be behind and still be copied.
_REQUESTS_MAX: Final = 16
#: Weight of the newest measurement in a moving average.
_NEWEST: Final = 0.2


class _Request(NamedTuple):
    """`copying` is held until the optimizer may run; an `Event` would cost the training more."""

    step: int
    copying: threading.Lock


class StepCopier:
    """Copies of one rank's state after each step.

    Args:
        budget: which the caller settles before each `step_ended`; None: nothing is ever paid.

    Attributes:
        every: a copy is made after each step whose number is divisible by this; if the optimizer
            did not run in it, after the next in which it does.
        send_every: the same for the copies that the agent sends to another node; 0: all.
    """

    def __init__(self, copier: Copier, budget: overhead.OverheadBudget | None = None) -> None:
        self.thread = checked_thread("copier", self.run)
        self._copier = copier
        self._budget = budget or overhead.OverheadBudget()
        self._device = copier.steps.device
        self._requests: queue.SimpleQueue[_Request | None] = queue.SimpleQueue()
        #: That of the newest request.
        self._copying = threading.Lock()
        self._is_closing = False
        self._was_overtaken = False
        self._last_step: int | None = None
        self._steps = 0
        self.every = 1
        self.send_every = 0
        self._began = 0.0
        self._has_waited = True
        #: Moving averages, seconds: a copy, and the time between a step's end and the optimizer.
        self._copy_seconds = 0.0
        self._free_seconds = 0.0
        self._step_seconds = 0.0
        self._python_seconds = 0.0

    # On the training thread.

    def step_ended(self, step: int) -> None:
        """Begin to copy the state at the end of `step`, if it is due."""
        now = time.monotonic()
        last = step - 1 if self._last_step is None else self._last_step
        if self._began:
            seconds = now - self._began
            self._step_seconds = _average(self._step_seconds, seconds / (step - last or 1))
        self._budget.reserve_seconds = 2 * (self._copy_seconds + self._python_seconds)
        self._began = now
        self._has_waited = False
        self._last_step = step
        self._steps += step - last
        every = self.every
        affordable = self._cost_seconds() <= max(0.0, self._budget.credit_seconds)
        if step // every > last // every and affordable and self._requests.qsize() < _REQUESTS_MAX:
            self._copying = threading.Lock()
            self._copying.acquire()
            self._requests.put(_Request(step, self._copying))

    def before_optimizer(self) -> None:
        """Wait for the copy that is being made; the optimizer is about to change the state."""
        now = time.monotonic()
        if self._has_waited:
            return
        self._has_waited = True
        copying = self._copying
        if self._device.first is None:
            self._free_seconds = _average(self._free_seconds, now - self._began)
        elif copying.locked():
            with contextlib.suppress(SnapshotError):  # the script finds a broken device itself
                if self._may_go_ahead():
                    return
                timeout_seconds = self._copier.patience_seconds()
                if not self._device.record_events().wait(
                    timeout_seconds, lambda: not copying.locked()
                ):
                    return
            now = time.monotonic()
        if copying.locked():
            if copying.acquire(timeout=max(0.0, self._budget.credit_seconds)):
                copying.release()
            self._budget.charge(time.monotonic() - now)

    def _may_go_ahead(self) -> bool:
        """Return whether the device has yet to begin passes that take far longer than a copy."""
        steps = self._copier.steps
        has_time = 0 < _MARGIN * self._copy_seconds < self._free_seconds and not self._was_overtaken
        return has_time and steps.can_be_left and not steps.settled()

    # For any thread.

    def wanted_interval(self) -> int:
        """Return the interval at which copies keep the budget.

        It is also long enough for the agent to take a copy that goes to another node.
        """
        if not self._step_seconds:
            return 1
        area = self._copier.area
        cost = self._cost_seconds()
        # The ranks agree again after as many steps.
        if cost * self._steps <= self._budget.credit_seconds / 2:
            cost = 0.0
        stay = area.transfer_seconds if area else 0.0
        return copy_intervals.copy_interval(
            cost, stay, self._step_seconds, self._budget.required_share
        )

    def wanted_send_interval(self) -> int:
        """Return the interval at which the agent can send the copies of all its ranks."""
        area = self._copier.area
        if not (area and self._step_seconds):
            return 1
        return copy_intervals.interval_for(area.round_seconds, self._step_seconds)

    def _cost_seconds(self) -> float:
        return copy_intervals.copy_cost_seconds(
            self._copy_seconds, self._free_seconds, self._python_seconds
        )

    def close(self) -> None:
        """End the thread after the copy that is being made, and wait for that.

        A thread that is inside torch when the interpreter ends aborts the process.
        """
        self._is_closing = True
        self._requests.put(None)
        self.thread.join(_CLOSE_SECONDS)

    def run(self) -> None:
        """Make copies when they are requested."""
        # Waking a batch thread never takes the processor from the training thread: see sched(7).
        with contextlib.suppress(OSError, AttributeError):
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        while (request := self._requests.get()) is not None:
            held = contextlib.ExitStack()
            held.callback(request.copying.release)
            try:
                self._copy(request.step, held.close)
            except UnverifiedStepError as doubt:
                info(f"step {request.step} has no usable copy yet: {doubt}")
            except SnapshotError as error:
                self._copier.each_step_error = str(error)
                warn_once(
                    "each step", f"no copy of each step, so a restart may lose steps: {error}"
                )
            except Exception as error:  # monitoring must not stop the training
                self._copier.each_step_error = repr(error)
                warn_once("each step", f"error in copying, training continues: {error!r}")
            finally:
                held.close()

    def _copy(self, step: int, on_launched: Callable[[], None]) -> None:
        steps = self._copier.steps
        if not steps.wait_for(step, math.inf, lambda: self._is_closing):
            return
        began = time.monotonic()
        python_began = self._python_clock()
        try:
            label = self._copier.copy_after_step(step, EACH_STEP, on_launched)
        finally:
            python_seconds = self._python_clock() - python_began
            self._budget.charge(python_seconds)
        seconds = time.monotonic() - began
        self._python_seconds = _average(self._python_seconds, python_seconds)
        if (area := self._copier.area) is not None:
            area.set_send_every(self.send_every)
        if label is not None or self._device.first is None:
            self._copy_seconds = _average(self._copy_seconds, seconds)
        elif not self._was_overtaken:
            self._was_overtaken = True
            info(f"the device left step {step} before it was copied: the host waits for copies")
        if math.isfinite(free := steps.free_seconds()):
            self._free_seconds = _average(self._free_seconds, free)
        if label is not None and overhead.is_gpu(self._device.first) and not steps.holds(step):
            # The device came to the optimizer before the copy ended, and has waited for it.
            self._budget.charge(max(0.0, seconds - (free if math.isfinite(free) else 0.0)))

    def _python_clock(self) -> float:
        return overhead.python_seconds(self._device.first)


def _average(before: float, value: float) -> float:
    return value if not before else (1 - _NEWEST) * before + _NEWEST * value
