"""Record the memory that ranks without an agent take for copies, as input to `copy_budget`.

The ranks of a stalled job all ask at the same moment, before any has allocated a page. So each
records its claim in a file of the node, under a lock that is held for that decision only. A claim
counts for as long as its file is locked, and so ends with its process.
"""

import contextlib
import fcntl
import io
import os
import time
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from outrider.base.rank_environment import node_ranks_of
from outrider.protocol.copy_budget import MemoryUse, why_over_budget
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.rank_states import check_own_folder, local_folder

#: A rank that is frozen may hold the lock.
_LOCK_SECONDS: Final = 5.0
_POLL_SECONDS: Final = 0.002


class NoMemoryError(SnapshotError):
    """The node cannot spare the memory for a copy."""


class MemoryClaim:
    """The memory of one copy area. It ends with `release`, or when it is no longer referred to.

    Args:
        job: whose copies share one budget.
        free_bytes: returns the memory that this process can still take.
    """

    def __init__(self, job: str, free_bytes: Callable[[], float]) -> None:
        self._job = job
        self._free_bytes = free_bytes
        self._folder = local_folder("memory")
        self._file: io.FileIO | None = None
        self._open = contextlib.ExitStack()
        self.release = weakref.finalize(self, self._open.close)
        self.release.atexit = False  # a run saves its last step in a handler of `atexit`

    def request(self, more_bytes: int, held_bytes: int = 0) -> None:
        """Claim more memory; call `settle` when it is allocated, or when that has failed.

        Args:
            held_bytes: what this area has already.

        Raises:
            NoMemoryError: the node cannot spare it.
        """
        try:
            with self._locked():
                pending, held = self._others()
                self._check(more_bytes, pending, held + held_bytes)
                self._record(more_bytes, held_bytes)
        except OSError:  # without the files, every rank of the node may be asking for as much
            others = local_ranks() - 1
            self._check(more_bytes, others * more_bytes, (others + 1) * held_bytes)

    def settle(self, held_bytes: int) -> None:
        """Record what this area holds, now that the kernel counts it as used."""
        with contextlib.suppress(OSError), self._locked():
            self._record(0, held_bytes)

    def _check(self, more_bytes: int, pending_bytes: int, held_bytes: int) -> None:
        # Read after the claims: what is settled in them is no longer free.
        use = MemoryUse(size_bytes=held_bytes + pending_bytes, pending_bytes=pending_bytes)
        if why := why_over_budget(more_bytes, use, self._free_bytes()):
            raise NoMemoryError(why)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        check_own_folder(self._folder)
        deadline = time.monotonic() + _LOCK_SECONDS
        with io.FileIO(self._folder / "lock", "a") as lock:
            while not _try_lock(lock):
                if time.monotonic() > deadline:
                    raise TimeoutError
                time.sleep(_POLL_SECONDS)
            try:
                yield
            finally:
                fcntl.flock(lock, fcntl.LOCK_UN)  # a process forked meanwhile has the file too

    def _others(self) -> tuple[int, int]:
        """Return the bytes that any job is about to allocate, and those that this job holds."""
        pending = held = 0
        for path in self._folder.glob("*.claim"):
            if self._file is not None and path == self._file.name:
                continue
            with io.FileIO(path, "r+") as file:
                if _try_lock(file):
                    path.unlink()
                    continue
                with contextlib.suppress(ValueError):
                    asked, has, job = file.readall().decode().split(" ", 2)
                    pending += int(asked)
                    held += int(has) if job == self._job else 0
        return pending, held

    def _record(self, pending_bytes: int, held_bytes: int) -> None:
        if self._file is None:
            path = Path(self._folder, f"{os.urandom(8).hex()}.claim")
            self._file = self._open.enter_context(io.FileIO(path, "x"))
            fcntl.flock(self._file, fcntl.LOCK_EX)
        text = f"{pending_bytes:020d} {held_bytes:020d} {self._job}"
        os.pwrite(self._file.fileno(), text.encode(errors="replace"), 0)


def _try_lock(file: io.FileIO) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def local_ranks() -> int:
    """Return the ranks on this node; those of a usual one if the launcher gives no number."""
    if (count := node_ranks_of(os.environ)) is not None:
        return max(1, count)
    world = os.environ.get("WORLD_SIZE", "")
    return max(1, min(int(world), 8)) if world.isdecimal() else 1
