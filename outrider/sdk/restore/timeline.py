"""Agree on the job's rollbacks at a start, and so on the timeline that the attempt trains on."""

import contextlib
import sys
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from outrider.sdk.restore.collectives import all_reduce_max, has_process_group
from outrider.sdk.settings import RankIdentity
from outrider.snapshots import run_record
from outrider.snapshots.archive import Archive, ArchiveError
from outrider.snapshots.errors import RestoreError, SnapshotError
from outrider.snapshots.layout import first_run_of, job_folder, step_folders, timeline_of
from outrider.snapshots.rollback import (
    Rollback,
    Rollbacks,
    next_timeline,
    read_rollbacks,
    write_rollbacks,
)

#: Folder of a job's first run -> the timeline of this process. A later run is built on the earlier
#: ones, so a rollback that is ordered meanwhile abandons it too.
_timelines: dict[Path, int] = {}


class JobHistory(NamedTuple):
    """A job's rollbacks at the start of one of its runs.

    Attributes:
        trained_on: the last timeline on which this run has trained; -1: none.
    """

    rollbacks: Rollbacks = Rollbacks()
    trained_on: int = -1

    @property
    def pending(self) -> Rollback | None:
        """The rollback since which this run has not trained; None: there is none."""
        if self.trained_on < 0:
            return None
        return self.rollbacks.abandoning(sys.maxsize, self.trained_on)

    def check_own_checkpoint(self, steps_done: int, folder: Path) -> None:
        """Refuse a checkpoint of the script's own that has abandoned steps.

        It does not name its timeline, so it counts as one of the last that was trained on.

        Raises:
            RestoreError: it has. Left in place, it would undo the rollback at any later start.
        """
        if steps_done <= 0 or self.trained_on < 0:
            return
        if (rollback := self.rollbacks.abandoning(steps_done - 1, self.trained_on)) is None:
            return
        advice = (
            f"Remove its checkpoints with more than {rollback.step + 1} steps"
            if rollback.run == self.rollbacks.run
            else f"Remove this run's checkpoints or, if that is not one of them, {folder}"
        )
        raise RestoreError(
            f"the job was rolled back to {rollback}, but the script or its framework has loaded a "
            f"checkpoint of its own with {steps_done} steps. {advice}, and start the job again"
        )


def read_history(identity: RankIdentity, *, asks_archive: bool = False) -> JobHistory:
    """Return the history as this rank reads it.

    Args:
        asks_archive: take the archive's rollbacks if the shared folder has nothing of this run.

    Raises:
        RestoreError: the rollbacks cannot be read.
    """
    folder = _folder(identity)
    rollbacks = read_rollbacks(folder)
    trained_on = max((timeline_of(path.name) for _, path in step_folders(folder)), default=-1)
    with contextlib.suppress(SnapshotError):  # the report of lost steps names the damage
        if record := run_record.read_record(folder):
            trained_on = max(trained_on, record.timeline)
    if asks_archive and identity.archive and trained_on < 0 and not rollbacks.entries:
        rollbacks = _from_archive(identity, rollbacks)
    if identity.run > 1 and (known := _timelines.get(first_run_of(folder)[0])) is not None:
        entries = [e for e in rollbacks.entries if e.timeline <= known or not e.later_runs]
        rollbacks = replace(rollbacks, entries=tuple(entries))
    return JobHistory(rollbacks, trained_on)


def agreed_history(identity: RankIdentity, *, asks_archive: bool = False) -> JobHistory:
    """Return the history as slot 0 reads it. Collective. Raises RestoreError."""
    world = identity.world
    if not has_process_group(world):
        return read_history(identity, asks_archive=asks_archive)
    own = JobHistory()
    if identity.slot == 0:
        try:
            own = read_history(identity, asks_archive=asks_archive)
        except RestoreError:
            all_reduce_max([0, -1, 1], world)
            raise
    count, trained_on, has_failed = all_reduce_max(
        [len(own.rollbacks.entries), own.trained_on, 0], world
    )
    if has_failed:
        raise RestoreError("rank 0 cannot read the job's rollbacks: its log says why")
    entries = []
    if count:
        width = len(Rollback._fields)
        values = [value for entry in own.rollbacks.entries for value in entry]
        values = all_reduce_max(values or [-1] * count * width, world)
        for start in range(0, len(values), width):
            timeline, run, step, later_runs = values[start : start + width]
            entries.append(Rollback(timeline, run, step, bool(later_runs)))
    return JobHistory(Rollbacks(first_run_of(_folder(identity))[1], tuple(entries)), trained_on)


def agreed_next_timeline(identity: RankIdentity) -> int:
    """Return the number for a rollback that the script makes itself. Collective."""
    number = 0
    if identity.slot == 0 or not has_process_group(identity.world):
        with contextlib.suppress(OSError, RestoreError):  # it then cannot be recorded either
            number = next_timeline(_folder(identity))
    return all_reduce_max([number], identity.world)[0]


def note_timeline(identity: RankIdentity, timeline: int) -> None:
    """Note the timeline of this process, for its later runs."""
    _timelines[first_run_of(_folder(identity))[0]] = timeline


def _folder(identity: RankIdentity) -> Path:
    assert identity.root is not None
    return job_folder(identity.root, identity.job)


def _from_archive(identity: RankIdentity, empty: Rollbacks) -> Rollbacks:
    """Return the archive's rollbacks, and put them back into the shared folder."""
    try:
        entries = Archive(identity.archive, identity.job).rollbacks(_folder(identity))
        if entries:
            write_rollbacks(_folder(identity), entries)
    except (ArchiveError, OSError) as error:
        raise RestoreError(f"there is no snapshot here, and no access to {error}") from None
    return replace(empty, entries=tuple(entries))
