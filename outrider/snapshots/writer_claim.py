"""Let one running job at a time write a snapshot folder. Standard library only.

The fence orders the attempts of one job, and cannot tell a second job from a later attempt. So the
writer names itself in a file, and keeps changing that. A job that sees it change stays out, and
leaves a note for the writer. Storage that fails or hangs is no sign of a writer, and keeps no job
out. A lock that is held would not do: some file systems keep it for minutes after a node's loss.
"""

import contextlib
import fcntl
import json
import os
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from outrider.base.system.atomic_files import replace_file
from outrider.base.system.threads import checked_thread
from outrider.snapshots.fence import DAMAGE_ERRORS

FORMAT: Final = 1
WRITER: Final = ".writer.json"
REFUSED: Final = ".writer.refused.json"
#: Interval at which the writer changes its file, seconds; it is gone after three without a change.
RENEW_SECONDS: Final = 2.0
#: A file that is older by the clocks of both nodes is not watched at all, seconds.
EXPIRED_SECONDS: Final = 120.0
#: How long storage may take beyond that watch, seconds.
STORAGE_SECONDS: Final = 2.0
_ADVICE: Final = "give each job its own OUTRIDER_JOB or OUTRIDER_SNAPSHOTS"


@dataclass(frozen=True, slots=True)
class _Writer:
    """The content of the file. `pid_space`: the boot and the namespace in which `pid` counts."""

    job_id: str
    host: str
    pid_space: str
    pid: int
    wall_ms: int

    def __str__(self) -> str:
        return f"id {self.job_id[:80]!r} on {self.host[:80]!r}"

    def has_ended(self) -> bool:
        if self.pid_space == _pid_space():
            try:
                os.kill(self.pid, 0)
            except (OSError, OverflowError) as error:
                return not isinstance(error, PermissionError)
        return time.time() - self.wall_ms / 1000 > EXPIRED_SECONDS


class WriterClaim:
    """One process's claim on a folder for its job. All I/O is in a thread of its own.

    Args:
        job_id: takes over at once from itself, and from any id that continues it after a slash.
        warn: called in that thread when another job has tried to write the folder.
        replaces: returns whether it takes over at once from an id, in place of that rule.
    """

    def __init__(
        self,
        folder: Path,
        job_id: str,
        warn: Callable[[str], object],
        replaces: Callable[[str], bool] | None = None,
    ) -> None:
        self._replaces = replaces or (lambda other: other.startswith(f"{job_id}/"))
        self._folder = folder
        self._job_id = job_id
        self._warn = warn
        self._conflict = ""
        self._has_left_note = False
        self._decided = threading.Event()
        self._released = threading.Event()
        self._thread = threading.Thread()

    @property
    def is_held(self) -> bool:
        """Whether this process keeps the folder for its job, or still tries to."""
        return self._thread.is_alive() and not self._conflict

    def take(self) -> str:
        """Claim the folder; return why this job must not write it, or else empty."""
        self._conflict = ""
        self._decided.clear()
        self._thread = checked_thread("claim", self._run)
        with contextlib.suppress(RuntimeError):  # the process may not start more threads
            self._thread.start()
            self._decided.wait(3 * RENEW_SECONDS + STORAGE_SECONDS)
        return self._conflict

    def release(self) -> None:
        """Let the next job start at once."""
        self._released.set()
        if self._thread.is_alive():
            self._thread.join(STORAGE_SECONDS)

    def _run(self) -> None:
        with contextlib.suppress(OSError):
            if (other := self._acquire()) is not None:
                self._conflict = f"another running job ({other}) writes {self._folder}: {_ADVICE}"
                if not self._has_left_note:
                    self._has_left_note = True
                    self._write(REFUSED)
        is_mine = not self._conflict
        self._decided.set()
        while is_mine and not self._released.wait(RENEW_SECONDS):
            with contextlib.suppress(OSError):
                is_mine = self._renew()
        with contextlib.suppress(OSError):
            if is_mine and (last := self._read(WRITER)) and last.job_id == self._job_id:
                (self._folder / WRITER).unlink()

    def _acquire(self) -> _Writer | None:
        """Put this job into the file, or return the job that is alive there."""
        while (seen := self._read(WRITER)) is None or seen.job_id != self._job_id:
            if seen is not None and not self._replaces(seen.job_id) and self._is_alive(seen):
                return seen
            self._folder.mkdir(parents=True, exist_ok=True)
            with (self._folder / ".writer.lock").open("w") as lock:
                with contextlib.suppress(OSError):  # not every file system has locks
                    fcntl.flock(lock, fcntl.LOCK_EX)
                if self._read(WRITER) == seen:
                    self._write(WRITER)
                    return None
        self._write(WRITER)
        return None

    def _is_alive(self, seen: _Writer) -> bool:
        deadline = time.monotonic() + 3 * RENEW_SECONDS
        while not seen.has_ended() and time.monotonic() < deadline:
            time.sleep(RENEW_SECONDS / 4)
            if (now := self._read(WRITER)) != seen:
                return now is not None and now.job_id == seen.job_id
        return False

    def _renew(self) -> bool:
        """Change the file; return False if another job took it while this one was suspended."""
        if (other := self._read(WRITER)) is not None and other.job_id != self._job_id:
            if not self._replaces(other.job_id):
                self._warn(f"another job ({other}) has taken over {self._folder}: {_ADVICE}")
            return False
        self._write(WRITER)
        if (other := self._read(REFUSED)) is not None:
            (self._folder / REFUSED).unlink()
            if other.job_id != self._job_id:
                self._warn(f"another job ({other}) was kept from writing {self._folder}: {_ADVICE}")
        return True

    def _read(self, name: str) -> _Writer | None:
        try:
            table = json.loads((self._folder / name).read_bytes())
            return _Writer(
                str(table["job_id"]),
                str(table["host"]),
                str(table["pid_space"]),
                int(table["pid"]),
                int(table["wall_ms"]),
            )
        except (FileNotFoundError, *DAMAGE_ERRORS):
            return None

    def _write(self, name: str) -> None:
        own = _Writer(
            self._job_id,
            socket.gethostname(),
            _pid_space(),
            os.getpid(),
            time.time_ns() // 1_000_000,
        )
        replace_file(self._folder / name, json.dumps({"format": FORMAT, **asdict(own)}).encode())


def _pid_space() -> str:
    boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    return f"{boot} {Path('/proc/self/ns/pid').readlink()}"
