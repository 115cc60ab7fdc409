"""Let a standby import only in the processor time that the job leaves. Standard library only.

The kernel's idle priority would do that, but an ordinary user's process cannot return from it, and
a standby becomes a rank.
"""

import contextlib
import threading
import time
from collections.abc import Callable
from typing import Final

#: How long a standby works before it checks whether it has waited for a processor, seconds.
SLICE_SECONDS: Final = 0.02
#: Processors are short if it has waited for more than this share of the time that it has worked.
SHORT_SHARE: Final = 0.25
#: It then pauses for so many times as long as it has worked, and at most so many seconds.
PAUSE_FACTOR: Final = 50.0
PAUSE_SECONDS_MAX: Final = 30.0


class IdleTime:
    """Pauses a thread that had to wait for a processor: others then wait for that thread, too.

    Args:
        wait: waits for at most so many seconds.
    """

    def __init__(self, wait: Callable[[float], object]) -> None:
        self._wait = wait
        self._thread = threading.get_ident()
        self._worked_t = self._queued_seconds = 0.0  # the interpreter's start counts too

    def pause_if_short(self) -> None:
        """Pause if processors were short in the last slice. Other threads are not held up."""
        worked_seconds = time.thread_time() - self._worked_t
        if worked_seconds >= SLICE_SECONDS and threading.get_ident() == self._thread:
            if queued_seconds() - self._queued_seconds > SHORT_SHARE * worked_seconds:
                self._wait(min(PAUSE_FACTOR * worked_seconds, PAUSE_SECONDS_MAX))
            self._worked_t = time.thread_time()
            self._queued_seconds = queued_seconds()


def queued_seconds() -> float:
    """Return how long this thread has waited for a processor; 0: the kernel does not count that.

    Source: `scheduler/sched-stats.rst` of the kernel's documentation.
    """
    with contextlib.suppress(OSError), open("/proc/thread-self/schedstat", "rb") as file:
        return int(file.read().split()[1]) / 1e9
    return 0.0
