"""Keep a job from ending with status 0 if a restart has cut short its work after a step.

A restored script continues with the next step, so it does not repeat an evaluation or an upload
that followed the saved one. A rank keeps the file `<job>/between-steps/<step>.<slot>` while it is
in such work. A start from that very step renames it to `.dropped`, and only the owner removes that.
"""

import contextlib
import ctypes
import math
import os
import re
import sys
import threading
import time
from functools import cache
from pathlib import Path
from typing import Final

from outrider.protocol import cells, launcher_notes
from outrider.sdk.log import info
from outrider.sdk.save.recorder import Recorder
from outrider.sdk.state.loop_state import LoopState
from outrider.sdk.watch.progress import RankProgress
from outrider.sdk.watch.skipped_code import Calls, calls_of, failed_work, is_skipped, only_waits
from outrider.sdk.watch.stack_reporter import format_stack

#: Unmarked work is noted after this time, or most steps would cost a file. Seconds.
WORK_SECONDS: float = 2.0
_SAMPLE_SECONDS: Final = 0.5
#: An exit waits at most this long for the work, and again for its file. Seconds.
_EXIT_SECONDS: Final = 2.2
_MARKED: Final = tuple(map(cells.PHASE_CODES.index, ("eval", "checkpoint")))
_NAME: Final = re.compile(r"(\d+)\.\d+(\.dropped)?")


class DroppedWork:
    """One rank's file, and for slot 0 those of the job."""

    def __init__(
        self, job: Path, slot: int, progress: RankProgress, loop: LoopState, recorder: Recorder
    ) -> None:
        self._folder = job / "between-steps"
        self._slot = slot
        self._progress = progress
        self._loop = loop
        self._recorder = recorder
        self._thread = 0
        self._lock = threading.Lock()
        self._step = self._seen_step = -1
        self._step_calls: Calls = []
        self._sample_t = 0.0
        self._file: Path | None = None
        self._dropped: list[Path] = []

    def step_begins(self) -> None:
        """Note where the script begins its steps. For the training thread."""
        self._thread = threading.get_ident()
        self._step_calls = calls_of(sys._getframe())

    def check(self, now: float, has_sigterm: bool) -> None:
        """Write or remove this rank's file. For the side thread."""
        with self._lock:
            progress = self._progress
            if progress.finished != self._step or not self._is_between():
                self._remove()
            self._step = progress.finished
            due_t = 0.0 if self._is_marked else progress.progress_page.end_ns / 1e9 + WORK_SECONDS
            # A script that handles SIGTERM itself saves its checkpoint now, and then leaves.
            is_leaving = progress.failure or (has_sigterm and not progress.ending)
            if self._file or is_leaving or now < max(self._sample_t, due_t):
                return
            if not (stack := self._work()):
                self._sample_t = now + _SAMPLE_SECONDS * self._is_between()
            elif self._seen_step == self._step:  # a continued process may be about to leave
                self._note(stack)
            self._seen_step = self._step if stack else self._seen_step

    def settle(self) -> None:
        """Let work that has just begun end, or note it. For the side thread, before it exits."""
        if not self._recorder.may_write:
            return
        with self._lock:
            step = self._step = self._progress.finished
            until = self._progress.progress_page.end_ns / 1e9 + WORK_SECONDS
            deadline = time.monotonic() + _EXIT_SECONDS
            while not self._file and self._progress.finished == step and (stack := self._work()):
                if (now := time.monotonic()) >= until:
                    self._note(stack)
                elif now >= deadline:
                    break
                time.sleep(0.02)
            if self._file is None:
                return
        is_written = threading.Event()
        self._recorder.add(is_written.set)
        is_written.wait(_EXIT_SECONDS)

    @property
    def _is_marked(self) -> bool:
        return self._progress.progress_page.phase in _MARKED

    def _is_between(self) -> bool:
        progress = self._progress
        return progress.in_flight is None and self._loop.is_after_step(progress.finished)

    def _work(self) -> str:
        """Return the stack of work that a start from the last step would skip; empty: none."""
        if self._sample_t == math.inf or self._progress.failure or not self._is_between():
            return ""
        frame = sys._current_frames().get(self._thread)
        stack = format_stack(frame) if is_skipped(calls_of(frame), self._step_calls) else ""
        return stack if stack and (self._is_marked or not only_waits(stack)) else ""

    def _note(self, stack: str) -> None:
        file = self._file = self._folder / f"{self._step}.{self._slot}"
        self._recorder.add(lambda: _write(file, stack))

    def on_error(self, error: Exception) -> None:
        """Note the work that an exception has ended, before that step is saved."""
        with self._lock:
            stack = failed_work(error, self._step_calls) if self._is_between() else ""
            if stack and self._sample_t < math.inf:
                if self._step != self._progress.finished:
                    self._remove()
                self._step = self._progress.finished
                self._note(stack)

    def _remove(self) -> None:
        if (file := self._file) is not None:
            self._recorder.add(lambda: file.unlink(missing_ok=True))
            self._file = None

    def start(self, restored_step: int | None) -> None:
        """Find what this start will not repeat. None: it has restored no snapshot."""
        if self._slot:
            return
        with contextlib.suppress(OSError):
            for file in list(self._folder.iterdir()) if restored_step is not None else ():
                if name := _NAME.fullmatch(file.name):
                    if int(name[1]) == restored_step:
                        file.rename(file if name[2] else f"{file}.dropped")
                    elif not name[2] or int(name[1]) > (restored_step or 0):
                        file.unlink()  # it was finished, or comes again
            self._dropped = sorted(self._folder.glob("*.dropped"))
        self._report()

    def end(self, *, is_cut_short: bool) -> None:
        """End the run, before its recorder. `is_cut_short`: by an exception or SIGTERM."""
        with self._lock:
            self._sample_t = math.inf
            if not (is_cut_short and self._loop.is_after_step(self._step)):
                self._remove()
            self._file = None
        if not is_cut_short and self._report():
            fail_at_exit()

    def _report(self) -> bool:
        for file in [file for file in self._dropped if os.path.exists(file)][:1]:
            info(
                f"a restart has cut short what came after step {file.name.partition('.')[0]}, such "
                f"as an evaluation or an upload, so the job ends with status 1. {file} shows "
                f"where. Do that work, and remove {self._folder}",
                always=True,
            )
            return True
        return False


def _write(file: Path, stack: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(stack, errors="replace")


@cache
def fail_at_exit() -> None:
    """Change the job's status, and nothing else: the script may still export its model."""
    if launcher_notes.NOTES_VARIABLE in os.environ:  # a failed rank would be restarted
        launcher_notes.note_dropped_work()
    else:  # C's handlers run after all of Python's
        libc = ctypes.CDLL(None)
        libc["__cxa_atexit"](libc._exit, ctypes.c_void_p(1), None)
