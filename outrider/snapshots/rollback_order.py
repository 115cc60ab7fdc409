"""Order a rollback for a job that may be running, unless its SDK would ignore it."""

import contextlib
from collections.abc import Callable, Collection
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from outrider.snapshots import run_record
from outrider.snapshots.archive import Archive
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.layout import job_folder, run_folders, step_folders, timeline_of
from outrider.snapshots.removal import hold
from outrider.snapshots.restore import SnapshotSet, usable_sets
from outrider.snapshots.rollback import (
    Rollback,
    next_timeline,
    read_rollbacks,
    record_rollback,
)


class Choice(NamedTuple):
    """The snapshots to which a job can be rolled back, newest first.

    Attributes:
        lost: rollbacks that have not happened and whose snapshot is gone; a new one replaces them.
    """

    snapshots: tuple[SnapshotSet, ...]
    lost: list[Rollback]


def find_choice(root: Path, job: str, is_valid: Callable[[SnapshotSet], bool]) -> Choice:
    """Return where a new rollback can go. Raises SnapshotError."""
    folder = job_folder(root, job)
    rollbacks = read_rollbacks(folder)
    trained_on = _last_trained_on(folder)
    lost: list[Rollback] = []
    while True:
        sets = usable_sets(root, job, rollbacks=rollbacks).sets
        last = rollbacks.latest
        if last is None or last.timeline <= trained_on or last.run != rollbacks.run:
            return Choice(sets, lost)
        if any(found.step == last.step and is_valid(found) for found in sets):
            return Choice(sets, lost)
        lost.append(last)
        rollbacks = replace(rollbacks, entries=tuple(e for e in rollbacks.entries if e != last))


def roll_back_to(
    snapshot: SnapshotSet,
    why_invalid: Callable[[SnapshotSet], str | None],
    archive: Archive | None = None,
    replaces: Collection[Rollback] = (),
) -> str | None:
    """Keep the job from removing a snapshot, validate it, and order the rollback to it.

    Raises as `order_rollback` does.

    Returns:
        Why the job cannot continue from it, and nothing is changed; None: it is ordered.
    """
    folder = snapshot.folder.parent
    timeline = next_timeline(folder)
    if (marker := hold(snapshot.folder, timeline)) is None:
        return "it is being removed, because the job has newer snapshots"
    try:
        if (why := why_invalid(snapshot)) is None:
            order_rollback(folder, snapshot.step, archive, replaces)
        return why
    finally:
        if read_rollbacks(folder).timeline < timeline:
            marker.unlink(missing_ok=True)


def order_rollback(
    folder: Path, step: int, archive: Archive | None = None, replaces: Collection[Rollback] = ()
) -> None:
    """Record that the run with this folder continues after a step.

    Args:
        archive: of the job, which gets a copy of the record. The job uploads one only when it runs.
        replaces: see `Choice.lost`.

    Raises:
        ArchiveError: the rollback is recorded, but not in the archive.
        SnapshotError: the job's rollbacks cannot be read.
        OSError: the job's folder cannot be written.
    """
    record_rollback(folder, step, replaces=replaces)
    if archive is not None:
        archive.upload_rollbacks(read_rollbacks(folder))


def _last_trained_on(folder: Path) -> int:
    """Return the newest timeline on which any run of the job has trained."""
    used = [0]
    for run in run_folders(folder):
        used += [timeline_of(path.name) for _, path in step_folders(run)]
        with contextlib.suppress(SnapshotError):  # a start names the damage
            if record := run_record.read_record(run):
                used.append(record.timeline)
    return max(used)
