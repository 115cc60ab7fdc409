"""Decide when the reports of a node's starting ranks are worth reading."""

import time
from typing import Final

#: A rank that lived longer did not fail at its start, seconds.
START_SECONDS: Final = 60.0
#: Without a step, imports are taken to be complete after `START_SECONDS` and this pause, seconds.
QUIET_SECONDS: Final = 10.0


class StartObserver:
    """Follows one attempt until its first step. A script may never run an optimizer."""

    def __init__(self) -> None:
        self.start_ns = self._grown_ns = time.monotonic_ns()
        self.has_stepped = False
        self.changed = ""  # the `ImportRecord.changed` that was logged
        self._size_bytes = self._read_bytes = -1

    @property
    def has_run_long(self) -> bool:
        """Whether the usual time for a start is over."""
        return time.monotonic_ns() - self.start_ns > START_SECONDS * 1e9

    def has_settled(self, size_bytes: int) -> bool:
        """Return, once for each size, whether the ranks' reports have stopped growing."""
        if size_bytes != self._size_bytes:
            self._size_bytes = size_bytes
            self._grown_ns = time.monotonic_ns()
        is_quiet = self.has_run_long and time.monotonic_ns() - self._grown_ns > QUIET_SECONDS * 1e9
        if is_new := is_quiet and size_bytes != self._read_bytes:
            self._read_bytes = size_bytes
        return is_new
