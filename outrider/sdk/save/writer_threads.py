"""Write copies to disk, in threads of their own.

Storage that hangs then stops neither the training nor the side thread.
"""

import collections
import contextlib
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, Literal

from outrider.base.system.threads import checked_thread
from outrider.protocol import launcher_notes
from outrider.protocol.area import EACH_STEP, CopyArea
from outrider.sdk.save.copier import Copier
from outrider.sdk.save.launcher_area import AreaOnDisk, private_area
from outrider.sdk.save.memory_claims import NoMemoryError
from outrider.snapshots.errors import (
    DifferentStateError,
    LeftOutError,
    NotFiniteError,
    SnapshotError,
    StaleFenceError,
    UnknownReplicaError,
)
from outrider.snapshots.layout import step_of
from outrider.snapshots.manifest import ShardEntry
from outrider.snapshots.writer import WriteProgress, WriteRequest, check_finite, write

#: One periodic snapshot that hangs in storage, and an emergency snapshot beside it.
_THREADS_MAX = 2
_POLL_SECONDS = 0.02

Reason = Literal["", "fenced", "different_state", "unknown_replica", "not_finite", "left_out"]
_NO_REASON: Final[Reason] = ""
_REASONS: Final[dict[type[SnapshotError], Reason]] = {
    StaleFenceError: "fenced",
    DifferentStateError: "different_state",
    UnknownReplicaError: "unknown_replica",
    NotFiniteError: "not_finite",
    LeftOutError: "left_out",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteResult:
    """Result of a request: the MANIFEST of the committed snapshot, or an error.

    Attributes:
        reason: `fenced` (a newer attempt has replaced this one), `different_state` (the ranks do
            not hold the same state, so none can replace another), `unknown_replica` (it is not
            known whether they do), `not_finite` (a loss or a parameter is NaN or infinite),
            `left_out` (the step is unverified, or safe already), or empty: storage or time.
        is_storage_error: this rank could not write, as opposed to having waited for others.
    """

    request: WriteRequest
    seconds: float
    manifest: Path | None = None
    error: str = ""
    reason: Reason = ""
    is_storage_error: bool = False


class SnapshotWriter:
    """Starts requests and collects results.

    Called by the side thread and, to start a periodic snapshot, by the training thread.

    Attributes:
        last_seconds: how long the last periodic snapshot took until it was committed; 0: none was.
        is_needless: writes give up, because a restart from memory waits for this rank.
    """

    def __init__(
        self, copier: Copier, before_emergency: Callable[[int], None] = lambda _: None
    ) -> None:
        self._copier = copier
        self._before_emergency = before_emergency
        self._progress: dict[threading.Thread, WriteProgress] = {}
        self._threads: list[threading.Thread] = []
        self._results: collections.deque[WriteResult] = collections.deque(maxlen=64)
        #: Threads that copy or scan memory with torch, or are about to.
        self._computing: set[threading.Thread] = set()
        self._note_at = 0.0
        self._committed = ""
        self.last_seconds = 0.0
        self.is_needless = False

    def busy(self) -> bool:
        """Return whether a copy is being written now."""
        return any(thread.is_alive() for thread in self._threads)

    def has_emergency(self) -> bool:
        """Return whether an emergency snapshot is being written, and its deadline is not over."""
        now = time.monotonic()
        return any(
            progress.request.cause == "emergency"
            and now < max(progress.until, progress.request.deadline)
            for progress in list(self._progress.values())
        )

    def progressing(self) -> list[WriteRequest]:
        """Return the requests that are being written and make progress; notify the launcher."""
        now = time.monotonic()
        found = [
            progress.request for progress in list(self._progress.values()) if now < progress.until
        ]
        if found and now >= self._note_at:
            self._note_at = now + launcher_notes.WRITING_SECONDS / 2
            launcher_notes.note_writing()
        return found

    def join(self, thread: threading.Thread, seconds: float) -> None:
        """Wait for a thread, until no write has made progress for `seconds`."""
        deadline = time.monotonic() + seconds
        while thread.is_alive() and time.monotonic() < deadline:
            thread.join(_POLL_SECONDS)
            if self.progressing():
                deadline = time.monotonic() + max(seconds, 2 * _POLL_SECONDS)

    def join_all(self, seconds: float) -> None:
        """Wait for all writes, as `join` does."""
        for thread in list(self._threads):
            self.join(thread, seconds)

    def has_committed(self, step: int) -> bool:
        """Return whether the last snapshot that this rank saw complete is of this step."""
        return step_of(self._committed) == step

    def wait(self, deadline: float | None = None) -> None:
        """Wait for all writes, until `deadline` in monotonic seconds at most."""
        for thread in list(self._threads):
            thread.join(None if deadline is None else max(0.0, deadline - time.monotonic()))

    def wait_for_torch(self) -> None:
        """Wait until the threads have only storage left to wait for.

        One that is inside torch when the interpreter ends aborts the process.
        """
        while any(thread.is_alive() for thread in list(self._computing)):
            time.sleep(_POLL_SECONDS)

    def _check(self, entry: ShardEntry, data: memoryview) -> None:
        check_finite(entry, data)
        self._computing.discard(threading.current_thread())

    def start(self, request: WriteRequest) -> bool:
        """Begin to write a copy; return False if too many writes hang, or the copy is gone."""
        if sum(thread.is_alive() for thread in self._threads) >= _THREADS_MAX:
            return False
        if (area := self._copier.pin_copy(request.label)) is None:
            return False
        thread = checked_thread("publish", self._run, area, request)
        self._computing.add(thread)
        thread.start()
        self._threads = [*filter(threading.Thread.is_alive, self._threads), thread]
        return True

    def write_here(self, request: WriteRequest) -> WriteResult | None:
        """Write a copy in the calling thread: an interpreter that is ending starts no new one."""
        if (area := self._copier.pin_copy(request.label)) is None:
            return None
        self._computing.add(threading.current_thread())
        return self._run(area, request)

    def results(self) -> list[WriteResult]:
        """Return the results since the last call."""
        found = []
        while self._results:
            found.append(self._results.popleft())
        return found

    def _run(self, area: CopyArea, request: WriteRequest) -> WriteResult:
        began = time.monotonic()
        manifest = None
        error = ""
        reason = _NO_REASON
        is_storage_error = False
        pinned = True
        half = request.label.half
        progress = WriteProgress(request, lambda: self.is_needless)
        self._progress[threading.current_thread()] = progress
        try:
            if request.cause == "emergency":
                self._before_emergency(request.label.step)
            if request.cause == "periodic" and request.label.cause == EACH_STEP:
                # Both halves are needed for the next steps, however long the storage takes.
                with contextlib.suppress(NoMemoryError):  # then one half has to do for them
                    if not isinstance(area, AreaOnDisk):
                        area, request = _private_copy(area, request)
                        self._copier.unpin(half)
                        pinned = False
            manifest = write(area, request, began, check=self._check, progress=progress)
        except SnapshotError as refused:
            error = str(refused)
            reason = next(
                (name for kind, name in _REASONS.items() if isinstance(refused, kind)), _NO_REASON
            )
        except OSError as trouble:
            error = f"{trouble.filename or request.spec.folder}: {trouble.strerror}"
            is_storage_error = True
        except Exception as bug:  # monitoring must not stop the training
            error = repr(bug)
        finally:
            del self._progress[threading.current_thread()]
            self._computing.discard(threading.current_thread())
            if pinned:
                self._copier.unpin(half)
        seconds = time.monotonic() - began
        if manifest is not None:
            self._committed = manifest.parent.name
        if manifest is not None and request.cause == "periodic":
            self.last_seconds = seconds
        result = WriteResult(
            request=request,
            seconds=seconds,
            manifest=manifest,
            error=error,
            reason=reason,
            is_storage_error=is_storage_error,
        )
        self._results.append(result)
        return result


def _private_copy(area: CopyArea, request: WriteRequest) -> tuple[CopyArea, WriteRequest]:
    """Return an area with this copy alone, and the request for it. Raises NoMemoryError."""
    import torch

    private = private_area(request.spec.job, request.label.length)
    private.allocate(1)
    label = replace(request.label, half=0)
    target, source = (
        torch.frombuffer(view, dtype=torch.uint8)
        for view in (private.view(label), area.view(request.label))
    )
    target.copy_(source)  # without the interpreter's lock
    return private, replace(request, label=label)
