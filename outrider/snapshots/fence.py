"""The fence of a job: a number that only grows, and keeps writers of older attempts out.

The file `<root>/<job>/FENCE` holds the fence of the running attempt, and the list of the snapshots
that existed when it was raised. A writer reads it before it writes anything shared, and before it
links a MANIFEST. A process can be frozen for hours between that check and the link. So of the
snapshots under an older fence, a restore trusts only those on the list. The list is made before the
new fence is written: a snapshot that is linked in between is lost, never half trusted. An emergency
snapshot is written under the fence of the leader's order, which must be below the next attempt's.

The record is kept twice, each with its own digest, and the newest undamaged one counts. If both are
damaged, it is derived from the snapshots: no job loses its work because of one small file.
"""

import contextlib
import fcntl
import json
import os
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from outrider.model.formats import refusal
from outrider.snapshots import files
from outrider.snapshots.digest import seal, unseal
from outrider.snapshots.errors import LaterReleaseError, SnapshotError, StaleFenceError
from outrider.snapshots.layout import FENCE, FENCE_COPY, MANIFEST, job_folder, step_folders

FORMAT: Final = 1
#: What reading a damaged JSON file raises.
DAMAGE_ERRORS: Final = (ValueError, KeyError, TypeError, OverflowError, RecursionError)


@dataclass(frozen=True, slots=True, kw_only=True)
class FenceRecord:
    """Contents of a fence file.

    Attributes:
        sets: (step, fence) of the snapshots that existed when the fence was raised.
        damage: what is wrong with a fence file, and what is used instead; empty: nothing.
    """

    fence: int = 0
    sets: frozenset[tuple[int, int]] = frozenset()
    damage: str = ""

    def admits(self, step: int, fence: int) -> bool:
        """Return whether an attempt under this fence may restore a snapshot."""
        return fence >= self.fence or (step, fence) in self.sets


def read_fence(root: Path | str, job: str) -> FenceRecord:
    """Return the job's fence; 0 if none was ever raised.

    Raises:
        SnapshotError: the storage cannot be read, or the file is of a later release.
    """
    folder = job_folder(root, job)
    records: list[FenceRecord] = []
    damage = ""
    unreadable = ""
    missing = ""
    for path in (folder / FENCE, folder / FENCE_COPY):
        try:
            records.append(_parse(path, job))
        except FileNotFoundError:
            missing = missing or f"{path}: missing"
        except (IsADirectoryError, *DAMAGE_ERRORS):
            damage = damage or f"{path}: not a fence file of this job"
        except OSError as error:
            unreadable = f"{path}: cannot be read: {error.strerror}"
    if records:
        newest = max(records, key=lambda record: record.fence)
        problem = damage or unreadable or missing
        if len(records) == 2 and records[0] != records[1]:
            problem = f"{folder / FENCE}: not the same as its copy, so one of them is older"
        return replace(newest, damage=f"{problem}: the other copy is used") if problem else newest
    if unreadable:
        raise SnapshotError(unreadable)
    if not damage:
        return FenceRecord()
    sets = frozenset(_committed(folder))
    return FenceRecord(
        fence=max((fence for _, fence in sets), default=0),
        sets=sets,
        damage=f"{damage}: every complete snapshot is trusted",
    )


def _parse(path: Path, job: str) -> FenceRecord:
    """Read one copy of the record. Raises one of `DAMAGE_ERRORS`, also for another job's."""
    body, sealed = unseal(path.read_bytes())
    table = json.loads(body)
    if not isinstance(table, dict) or not (sealed or table.keys() == {"fence", "sets"}):
        raise ValueError("damaged")
    if reason := refusal(table.get("format", 1), FORMAT):
        raise LaterReleaseError(f"{path}: {reason}")
    if table.get("job", job) != job:
        raise ValueError("another job's")
    sets = frozenset((int(step), int(fence)) for step, fence in table["sets"])
    return FenceRecord(fence=int(table["fence"]), sets=sets)


def check_fence(root: Path | str, job: str, fence: int) -> FenceRecord:
    """Return the job's fence if a writer under `fence` may still write.

    Raises:
        StaleFenceError: a newer attempt has begun.
    """
    record = read_fence(root, job)
    if record.fence > fence:
        raise StaleFenceError(
            f"job {job}: fence {fence} was superseded by {record.fence}: nothing is written"
        )
    return record


def raise_fence(root: Path | str, job: str, fence: int) -> FenceRecord:
    """Raise the job's fence before an attempt is started. Idempotent.

    Args:
        root: folder of all snapshots; created if it does not exist.
        job: name of the job.
        fence: greater than all before.

    Returns:
        The new contents of the file.

    Raises:
        StaleFenceError: the job's fence is greater already.
        OSError: the folder cannot be written.
    """
    folder = job_folder(root, job)
    folder.mkdir(parents=True, exist_ok=True)
    with _locked(folder):
        old = check_fence(root, job, fence)
        if old.fence == fence and not old.damage:
            return old
        sets = frozenset(key for key in _committed(folder) if old.admits(*key))
        body = {"fence": fence, "format": FORMAT, "job": job, "sets": sorted(sets, reverse=True)}
        text = seal((json.dumps(body) + "\n").encode())
        for name in (FENCE_COPY, FENCE):
            if (folder / name).is_dir():  # no file can replace it, and its contents are not ours
                (folder / name).rename(folder / f"{name}.damaged-{fence}-{os.urandom(4).hex()}")
            files.replace(folder / name, text)
    return FenceRecord(fence=fence, sets=sets)


def _committed(folder: Path) -> list[tuple[int, int]]:
    """Return (step, fence) of every snapshot with an undamaged MANIFEST."""
    found = []
    for step, path in step_folders(folder):
        with contextlib.suppress(OSError, *DAMAGE_ERRORS):
            table = json.loads(unseal((path / MANIFEST).read_bytes())[0])
            found.append((step, int(table["fence"])))
    return found


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Let one process at a time raise the fence. Writers never take this lock."""
    with (folder / f".{FENCE}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
