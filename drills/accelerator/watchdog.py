"""The watchdog of a process group: it acts on a collective that has not finished in time.

Sources: `ErrorHandlingMode` in PyTorch's `ProcessGroupNCCL.hpp`; the watchdog's loop and
`WorkNCCL::handleException` in `ProcessGroupNCCL.cpp`.
"""

import enum
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from drills.accelerator import control
from drills.accelerator.engine import QueuePosition

_PERIOD_SECONDS: Final = 0.1


class ErrorHandling(enum.IntEnum):
    """The values of `TORCH_NCCL_ASYNC_ERROR_HANDLING`."""

    NONE = 0
    ABORT_AND_END = 1
    ABORT = 2
    END = 3

    @classmethod
    def of(cls, env: Mapping[str, str]) -> ErrorHandling:
        return cls(int(env.get("TORCH_NCCL_ASYNC_ERROR_HANDLING", cls.END)))


class _Watched(NamedTuple):
    name: str
    sequence: int
    position: QueuePosition
    launched_seconds: float


class Watchdog:
    """Watches the collectives of one group. Their time counts from the launch on the host.

    Attributes:
        before_end: called between the abort and the end of the process. How long that takes with
            NCCL is not known; by default the device runs all that it can, which is the worst case.
    """

    def __init__(
        self, rank: int, timeout_seconds: float, handling: ErrorHandling, abort: Callable[[], None]
    ) -> None:
        self.timeout_seconds = timeout_seconds
        self.before_end: Callable[[], object] = control.settle
        self.has_timed_out = False
        self._rank = rank
        self._handling = handling
        self._abort = abort
        self._watched: deque[_Watched] = deque()
        self._count = 0
        self._checking = threading.Lock()
        self._closed = threading.Event()
        threading.Thread(target=self._run, name="simulated-watchdog", daemon=True).start()

    def watch(self, name: str, position: QueuePosition) -> None:
        """Watch a collective that was launched just now."""
        self._count += 1
        self._watched.append(_Watched(name, self._count, position, time.monotonic()))

    def check(self, now_seconds: float) -> None:
        """Act if the oldest unfinished collective is overdue at this monotonic time."""
        with self._checking:
            while self._watched and self._watched[0].position.has_passed():
                self._watched.popleft()
            if not self._watched:
                return
            oldest = self._watched[0]
            seconds = now_seconds - oldest.launched_seconds
            if seconds >= self.timeout_seconds:
                self._watched.clear()
                self._time_out(oldest, seconds)

    def close(self) -> None:
        """Stop watching."""
        self._closed.set()

    def _time_out(self, overdue: _Watched, seconds: float) -> None:
        self.has_timed_out = True  # before the abort, as `error_` in PyTorch's watchdog
        # The form of PyTorch's line, which parsers of logs look for.
        print(
            f"[Rank {self._rank}] Watchdog caught collective operation timeout: "
            f"WorkNCCL(SeqNum={overdue.sequence}, OpType={overdue.name.upper()}, "
            f"Timeout(ms)={self.timeout_seconds * 1e3:.0f}) ran for {seconds * 1e3:.0f} "
            "milliseconds before timing out. (simulated device)",
            file=sys.stderr,
            flush=True,
        )
        if self._handling in (ErrorHandling.ABORT_AND_END, ErrorHandling.ABORT):
            self._abort()
        if self._handling in (ErrorHandling.ABORT_AND_END, ErrorHandling.END):
            self.before_end()
            os.abort()

    def _run(self) -> None:
        while not self._closed.wait(_PERIOD_SECONDS):
            self.check(time.monotonic())
