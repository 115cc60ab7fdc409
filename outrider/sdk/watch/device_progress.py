"""Report step progress as the GPU completes it, rather than as the host queues it.

The training thread queues each step that it has ended, with an event in the device's stream. The
step appears on the progress page when the event has passed. Its time is the device's, from the end
of the step before, so it does not matter where the script waits. Only the part of a fetch for which
the device had no step to work on is data time. Phases keep their order between the steps.
"""

import collections
import math
import mmap
import threading
import time
from collections.abc import Callable
from typing import Final, NamedTuple

from outrider.protocol import cells, progress_page
from outrider.sdk.devices.device import StreamEvents
from outrider.sdk.log import warn_once
from outrider.sdk.state import loader_time

_DATA_SECONDS: Final = cells.METRICS.index("data_s")
#: Far more steps than a launch queue holds. Phases alone can come without end.
_QUEUED_MAX: Final = 4096


class QueuedStep(NamedTuple):
    """A step that the host has ended. The times are the host's, in monotonic nanoseconds.

    Attributes:
        follows: no other phase lies between it and the step before.
        fetches: empty if there were none, or the script has reported the data time.
    """

    step: int
    begin_ns: int
    end_ns: int
    follows: bool
    ended: StreamEvents
    metrics: tuple[float, ...]
    nans: int
    fetches: list[loader_time.Fetch]


class QueuedPhase(NamedTuple):
    """A phase that the host has begun."""

    phase: cells.Phase
    begin_ns: int


class DeviceProgress:
    """Writes the trainer cell. Any thread may call `update`; none waits for another in it.

    Args:
        durations: gets the time of each step, in nanoseconds.
        on_update: called at the end of each update, by one thread at a time.

    Attributes:
        host_step: number and begin of the step that the host is in.
    """

    def __init__(
        self, memory: mmap.mmap, durations: collections.deque[int], on_update: Callable[[], object]
    ) -> None:
        self.progress_page = progress_page.ProgressWriter(memory)
        self.host_step: tuple[int, int] | None = None
        self._durations = durations
        self._on_update = on_update
        self._queued: collections.deque[QueuedStep | QueuedPhase] = collections.deque()
        self._updating = threading.Lock()
        self._last: StreamEvents | None = None
        self._open: tuple[int, int] | None = None
        self._is_closed = False

    def add(self, entry: QueuedStep | QueuedPhase) -> None:
        """Queue what the host has done. For the training thread."""
        if len(self._queued) < _QUEUED_MAX:
            self._queued.append(entry)

    def unfinished(self) -> int | None:
        """Return the first step that the host has ended and the device has not."""
        return next(
            (queued.step for queued in self._queued.copy() if isinstance(queued, QueuedStep)), None
        )

    def update(self) -> None:
        """Show what the device has finished."""
        if not self._updating.acquire(blocking=False):
            return
        try:
            if not self._is_closed:
                self._show()
        finally:
            self._updating.release()

    def close(self, now_ns: int) -> None:
        """Show the phase `end`, whatever the device has left to do."""
        with self._updating:
            self._show()
            self._is_closed = True
            self.progress_page.set_phase("end", now_ns)

    def _show(self) -> None:
        opened = self.host_step
        try:
            while self._queued:
                first = self._queued[0]
                if isinstance(first, QueuedPhase):
                    self.progress_page.set_phase(*first)
                else:
                    if not first.ended.has_passed():
                        opened = first.step, first.begin_ns
                        break
                    self._finish(first)
                self._open = None
                self._queued.popleft()
        except Exception as error:  # a broken device finishes nothing more; the script finds that
            warn_once("device progress", f"the steps of the device cannot be followed: {error}")
        if opened is not None and opened != self._open and opened[0] > self.progress_page.step:
            self._open = opened
            self.progress_page.begin(opened[0], max(opened[1], self.progress_page.end_ns))
        self._on_update()

    def _finish(self, step: QueuedStep) -> None:
        before_ns = self.progress_page.end_ns
        end_ns = time.monotonic_ns()
        begin_ns = before_ns if step.follows else max(before_ns, step.begin_ns)
        if step.follows and self._last is not None:
            seconds = step.ended.seconds_since(self._last)
            if math.isfinite(seconds):
                # The host's clock only bounds the moment: nobody may have looked for a while.
                end_ns = min(end_ns, max(step.end_ns, before_ns + int(seconds * 1e9)))
                begin_ns = end_ns - int(seconds * 1e9)
        metrics = list(step.metrics)
        if step.fetches:
            metrics[_DATA_SECONDS] = loader_time.seconds_after(step.fetches, before_ns)
        self.progress_page.end(step.step, begin_ns, end_ns, tuple(metrics), step.nans)
        self._durations.append(end_ns - begin_ns)
        self._last = step.ended
