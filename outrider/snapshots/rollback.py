"""The rollbacks of a job, and which saved states they abandon: `<root>/<job>/ROLLBACK.json`.

A rollback is recorded once and begins a new *timeline*, as a recovery does in PostgreSQL. An
attempt trains on the newest timeline that exists when it starts, and marks all that it saves with
that number. So an attempt that is still running stays on the abandoned timeline, and the next one
can save the same steps beside it. `Rollbacks.abandoning` is the only rule for what is abandoned.

The file is in the folder of the job's first run, and holds for all its runs.
"""

import contextlib
import fcntl
import json
import os
import stat
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from outrider.base.system.atomic_files import replacing
from outrider.snapshots.errors import RestoreError
from outrider.snapshots.layout import MANIFEST, first_run_of, run_folders, step_folders, timeline_of
from outrider.snapshots.versioned_json import VersionedJson

NAME: Final = "ROLLBACK.json"
#: Format 1 is one request to the next start of one run, which release 0.3.0 marks as done.
FORMAT: Final = 2
_FILE: Final = VersionedJson(FORMAT, RestoreError, "damaged: remove it, then repeat the rollback")


class Rollback(NamedTuple):
    """The job continues after `step` of its run `run`, on a new timeline.

    Attributes:
        timeline: the one that it begins; above all before it. A job begins on timeline 0.
        run: which `attach` of the script, from 1.
        later_runs: they are abandoned too; not by a rollback of format 1.
    """

    timeline: int
    run: int
    step: int
    later_runs: bool = True

    def __str__(self) -> str:
        return f"step {self.step}" + (f" of run {self.run}" if self.run > 1 else "")


@dataclass(frozen=True, slots=True)
class Rollbacks:
    """All rollbacks of a job, as one of its runs sees them."""

    run: int = 1
    entries: tuple[Rollback, ...] = ()

    @property
    def timeline(self) -> int:
        """The newest timeline, on which an attempt that starts now trains."""
        return max((entry.timeline for entry in self.entries), default=0)

    def abandoning(self, step: int, timeline: int) -> Rollback | None:
        """Return the rollback that abandons this run's state after a step; None: it is valid.

        Of several, this is the one that goes back furthest.
        """
        found = [
            entry
            for entry in self.entries
            if timeline < entry.timeline
            and (entry.run, entry.step) < (self.run, step)
            and self._reaches(entry)
        ]
        return min(found, key=lambda entry: (entry.run, entry.step), default=None)

    @property
    def latest(self) -> Rollback | None:
        """The last rollback that abandons states of this run; None: there is none."""
        found = (entry for entry in self.entries if self._reaches(entry))
        return max(found, key=lambda entry: entry.timeline, default=None)

    def _reaches(self, entry: Rollback) -> bool:
        return entry.run == self.run or (entry.later_runs and entry.run < self.run)

    def to_json(self) -> bytes:
        """Return the contents of the file."""
        rows = [entry._asdict() for entry in self.entries]
        return (json.dumps({"format": FORMAT, "rollbacks": rows}) + "\n").encode()


def read_rollbacks(folder: Path) -> Rollbacks:
    """Return the rollbacks that hold for the run with this folder.

    Raises:
        RestoreError: a file cannot be read. To ignore it could undo a rollback.
        LaterReleaseError: a later release has written it.
    """
    first, run = first_run_of(folder)
    own = _read(folder) if run > 1 else []  # where release 0.3.0 kept a later run's
    return Rollbacks(run, (*own, *_read(first)))


def parse_rollbacks(text: bytes, folder: Path, source: str) -> list[Rollback]:
    """Return the rollbacks in a file for a run's folder. Raises as `read_rollbacks` does."""
    return _FILE.parse(text, source, lambda table: _to_rollbacks(table, folder))


def next_timeline(folder: Path) -> int:
    """Return a number that no rollback and no snapshot of any run has. Raises RestoreError."""
    used = [0]
    for run in run_folders(folder):
        used.append(read_rollbacks(run).timeline)
        used += [timeline_of(path.name) for _, path in step_folders(run)]
    return max(used) + 1


def record_rollback(
    folder: Path, step: int, timeline: int | None = None, *, replaces: Collection[Rollback] = ()
) -> Rollback:
    """Abandon what the run with this folder has trained after a step, and all later runs.

    Args:
        timeline: from `next_timeline`, if the ranks have agreed on it before.
        replaces: rollbacks that no longer hold. Nothing may have been trained since them.

    Raises:
        OSError: the job's folder cannot be written.
        RestoreError: see `read_rollbacks`.
    """
    first, run = first_run_of(folder)
    with _locked(first):
        new = Rollback(timeline or next_timeline(folder), run, step)
        # Also those that went back less far: they hold again if the new one is replaced.
        kept = [entry for entry in read_rollbacks(first).entries if entry not in replaces]
        write_rollbacks(folder, [*kept, new])
    return new


def write_rollbacks(folder: Path, entries: Iterable[Rollback]) -> None:
    """Replace the job's file, given the folder of any run. Raises OSError."""
    _write(first_run_of(folder)[0], Rollbacks(entries=tuple(entries)).to_json())


def _read(folder: Path) -> list[Rollback]:
    return _FILE.read(folder / NAME, lambda table: _to_rollbacks(table, folder)) or []


def _to_rollbacks(table: Any, folder: Path) -> list[Rollback]:
    if table["format"] == 1:
        return _from_format_1(table, folder)
    return [_checked(Rollback(**row)) for row in table["rollbacks"]]


def _from_format_1(table: Any, folder: Path) -> list[Rollback]:
    """Convert a request of release 0.3.0, all of whose states are on timeline 0.

    Once it is done, the abandoned snapshots are in `retired`, and later ones in the run's folder
    are the new steps. Until there is one, a later copy in memory may still be an abandoned one.
    """
    rollback = _checked(Rollback(1, first_run_of(folder)[1], table["step"], later_runs=False))
    if not table["is_done"]:
        return [rollback]
    saved = [(step, path) for step, path in step_folders(folder) if (path / MANIFEST).exists()]
    has_new = any(step > rollback.step and not timeline_of(path.name) for step, path in saved)
    return [rollback] if saved and not has_new else []


def _checked(entry: Rollback) -> Rollback:
    numbers = (entry.timeline, entry.run, entry.step + 1)
    if not all(type(number) is int and 0 <= number < 1 << 62 for number in numbers):
        raise ValueError
    return entry._replace(later_runs=bool(entry.later_runs))


def _write(folder: Path, text: bytes) -> None:
    """Write the file so that the job can read it, whoever the caller is and whatever its umask."""
    folder.mkdir(parents=True, exist_ok=True)
    found = folder.stat()
    with replacing(folder / NAME, durable=True) as file:
        with contextlib.suppress(OSError):  # only root may, and not on every file system
            os.fchown(file.fileno(), found.st_uid, found.st_gid)
        with contextlib.suppress(OSError):
            # Those who cannot enter the folder cannot read it.
            os.fchmod(file.fileno(), stat.S_IMODE(os.fstat(file.fileno()).st_mode) | 0o444)
        file.write(text)


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Let one process at a time add a rollback. A lock file of root's would shut the job out."""
    folder.mkdir(parents=True, exist_ok=True)
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        with contextlib.suppress(OSError):  # not every file system locks folders
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)
