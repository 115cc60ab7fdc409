"""Defer Ctrl-C until the end of a step whose optimizer update has begun.

In between, the state belongs to no step, and could not be saved. A second Ctrl-C does not wait.
"""

import signal
import threading
from collections.abc import Callable
from types import FrameType


class DeferredInterrupt:
    """Replaces Python's own handler of SIGINT; a script's handler is left alone.

    Attributes:
        pending: the training thread has to raise `KeyboardInterrupt` at the end of its step.
    """

    def __init__(self, is_changing: Callable[[], bool]) -> None:
        self._is_changing = is_changing
        self.pending = False

    def install(self) -> None:
        """Begin to defer. Without effect outside the main thread."""
        self._replace(signal.default_int_handler, self._handle)

    def uninstall(self) -> None:
        """Restore Python's handler of the signal."""
        self._replace(self._handle, signal.default_int_handler)

    def _replace(self, old: object, new: Callable[[int, FrameType | None], object]) -> None:
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and signal.getsignal(signal.SIGINT) == old:
            signal.signal(signal.SIGINT, new)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        self.pending = not self.pending and self._is_changing()
        if not self.pending:
            raise KeyboardInterrupt
