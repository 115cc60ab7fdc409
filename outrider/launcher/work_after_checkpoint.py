"""Tell the launcher while a rank works in code that a start from its own checkpoint would skip.

Standard library only.
"""

import contextlib
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Final

from outrider.base.system.threads import checked_thread
from outrider.launcher.earlier_checkpoints import CHECKPOINT_NAME
from outrider.sdk.watch.skipped_code import Calls, calls_of, failed_work, is_skipped, only_waits
from outrider.sdk.watch.stack_reporter import format_stack

#: Work counts at its second sight.
_SAMPLE_SECONDS: Final = 0.25


class WorkAfterCheckpoint:
    """Follows the training thread from each checkpoint to the next step.

    Args:
        record: is given the work's line in the loop, and an empty text when the work is over.
    """

    def __init__(self, record: Callable[[str], None]) -> None:
        self._record = record
        self._pid = os.getpid()
        self._training_thread = 0
        self._step: Calls = []
        self._lock = threading.Lock()
        self._has_saved = threading.Event()
        self._sights = 0
        self._sampler = checked_thread("work", self._follow)

    def on_step(self) -> None:
        """Note a run of an optimizer."""
        self._training_thread = threading.get_ident()
        self._step = calls_of(sys._getframe())
        if self._has_saved.is_set() and os.getpid() == self._pid:
            with self._lock:
                self._has_saved.clear()
                self._see("")

    def on_checkpoint(self) -> None:
        """Note that a checkpoint is being written."""
        if threading.get_ident() == self._training_thread and os.getpid() == self._pid:
            self._has_saved.set()
            with contextlib.suppress(RuntimeError):  # it runs, or no thread can be started
                self._sampler.start()

    def on_error(self, error: BaseException) -> None:
        """Note the exception that ends the script."""
        if self._has_saved.is_set() and os.getpid() == self._pid:
            with self._lock:
                self._has_saved.clear()
                stack = failed_work(error, self._step)
                if stack and not _saves(stack):
                    self._record(self._place(stack))

    def _follow(self) -> None:
        while self._has_saved.wait():
            time.sleep(_SAMPLE_SECONDS)
            with self._lock, contextlib.suppress(Exception):
                if self._has_saved.is_set():
                    self._sample()

    def _sample(self) -> None:
        frame = sys._current_frames().get(self._training_thread)
        stack = format_stack(frame) if is_skipped(calls_of(frame), self._step) else ""
        if not stack or _saves(stack):
            self._see("")
        elif not only_waits(stack):
            self._see(stack)

    def _see(self, stack: str) -> None:
        if self._sights >= (1 if stack else 2):
            self._record(self._place(stack))
        self._sights = self._sights + 1 if stack else 0

    def _place(self, stack: str) -> str:
        """Return the innermost line of a stack in a function that also leads to the step."""
        shared = {(f'"{call.code.co_filename}"', call.code.co_name) for call in self._step}
        lines = (line.strip() for line in stack.splitlines())
        found = (x for x in lines if any(file in x and x.endswith(name) for file, name in shared))
        return next(found, "").removeprefix("File ")


def _saves(stack: str) -> bool:
    """Return whether the checkpoint is not yet whole, so a restart would use an earlier one."""
    if "/safetensors/" in stack or "/torch/serialization.py" in stack:
        return True
    for entry in os.scandir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            is_written = entry.stat(follow_symlinks=False).st_mode & 0o200
            if is_written and CHECKPOINT_NAME.match(os.path.basename(os.readlink(entry))):
                return True
    return False
