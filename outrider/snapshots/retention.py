"""Retention: how many snapshots of a job are kept, and the removal of older ones.

The ranks remove old snapshots after each periodic one, `outrider snapshots prune` at any time.
"""

import re
import shutil
from pathlib import Path
from typing import Final

from outrider.snapshots.digest import unseal
from outrider.snapshots.fence import FenceRecord, check_fence, read_fence
from outrider.snapshots.inventory import SnapshotStatus, list_snapshots
from outrider.snapshots.layout import (
    ARCHIVING,
    INVALID_MARKER,
    MANIFEST,
    RANK_STATES,
    job_folder,
    step_folders,
    timeline_of,
)
from outrider.snapshots.loss_spikes import before_spikes
from outrider.snapshots.removal import remove_unless_held
from outrider.snapshots.restore import usable_sets
from outrider.snapshots.rollback import Rollbacks, read_rollbacks
from outrider.snapshots.validation import mark_invalid

#: Valid snapshots that are kept unless `attach` or `prune` say otherwise.
KEEP: Final = 3
#: Valid snapshots that are always kept: the newest may be damaged later.
KEEP_MIN: Final = 2
#: The keys of a MANIFEST are sorted.
_FENCE: Final = re.compile(rb'"fence":(\d+),"format":')


def competes(rollbacks: Rollbacks, written: tuple[int, int] | None, step: int, name: str) -> bool:
    """Return whether a new snapshot counts towards the removal of the one in a step's folder.

    Abandoned snapshots and valid ones never displace each other. An attempt that trains on after
    its steps were abandoned thus keeps the snapshot that the job will return to. Its new snapshots
    displace the abandoned ones of its own timeline, or it would fill the storage.

    Args:
        written: step and timeline of the new snapshot; None: of any valid one.
    """
    timeline = timeline_of(name)
    is_abandoned = rollbacks.abandoning(step, timeline) is not None
    if written is None or not rollbacks.abandoning(*written):
        return not is_abandoned
    return is_abandoned and timeline == written[1]


def prune(
    root: Path, job: str, fence: int, *, keep: int, step: int | None = None, timeline: int = 0
) -> None:
    """Remove all snapshots but the newest valid ones, what is newer, and those before a spike.

    Args:
        root: folder of all snapshots.
        job: name of the job.
        fence: of the attempt that removes them.
        keep: how many valid ones to keep; at least `KEEP_MIN` are.
        step: snapshots of later steps do not count; None: all do.
        timeline: on which `step` was trained.

    Raises:
        SnapshotError: a new attempt has begun, or the storage cannot be read.
        OSError: a file cannot be removed.
    """
    record = check_fence(root, job, fence)
    keep = max(keep, KEEP_MIN)
    rollbacks = read_rollbacks(job_folder(root, job))
    written = None if step is None else (step, timeline)

    def competing(parent: Path) -> list[tuple[int, Path]]:
        found = step_folders(parent)
        return [(at, path) for at, path in found if competes(rollbacks, written, at, path.name)]

    folders = competing(job_folder(root, job))
    if sum((folder / MANIFEST).exists() for _, folder in folders) <= keep:
        return
    valid = [
        at
        for at, folder in folders
        if (step is None or at <= step) and _is_valid(at, folder, record)
    ]
    if len(valid) < keep:
        return
    uploading = next((at for at, folder in folders if (folder / ARCHIVING).exists()), None)
    held = {*before_spikes([entry for entry in folders if entry[0] in valid])}
    for at, folder in folders:
        is_old = at < valid[keep - 1] and at != uploading and at not in held
        if is_old and not remove_unless_held(folder, rollbacks.timeline):
            held.add(at)
    for at, folder in competing(job_folder(root, job) / RANK_STATES):
        if at < valid[keep - 1] and at not in held:
            shutil.rmtree(folder, ignore_errors=True)


def check_and_prune(root: Path, job: str, *, keep: int, values: bool) -> list[SnapshotStatus]:
    """Check all snapshots, then remove old ones; return those that were removed.

    Args:
        root: folder of all snapshots.
        job: name of the job.
        keep: how many valid ones to keep; at least `KEEP_MIN` are.
        values: check that the numbers are finite. That needs torch.

    Raises:
        SnapshotError: a new attempt began meanwhile, or the storage cannot be read.
        OSError: a file cannot be removed.
    """
    found = usable_sets(root, job)
    before = list(list_snapshots(root, job, found, verify=True, values=values))
    for snapshot in before:
        if snapshot.state == "damaged" and snapshot.folder:
            mark_invalid(Path(snapshot.folder), snapshot.problem)
        elif snapshot.state == "sound":
            (Path(snapshot.folder) / INVALID_MARKER).unlink(missing_ok=True)
    prune(root, job, read_fence(root, job).fence, keep=keep)
    left = {str(folder) for _, folder in step_folders(job_folder(root, job))}
    return [snapshot for snapshot in before if snapshot.folder and snapshot.folder not in left]


def _is_valid(step: int, folder: Path, record: FenceRecord) -> bool:
    """Return whether a snapshot counts for retention: MANIFEST whole, trusted, not marked.

    The MANIFEST of a large job has tens of megabytes, and the interpreter would be blocked while
    it is parsed. So this looks for one number in it.
    """
    try:
        body, _ = unseal((folder / MANIFEST).read_bytes())
    except OSError, ValueError:
        return False
    found = _FENCE.search(body)
    return (
        found is not None
        and record.admits(step, int(found[1]))
        and not (folder / INVALID_MARKER).exists()
    )
