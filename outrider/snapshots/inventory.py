"""List the jobs and snapshots in a snapshot folder, with the status of each."""

import contextlib
import glob
from collections.abc import Iterator
from pathlib import Path
from typing import Literal, NamedTuple

from outrider.base.errors import InputError
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.layout import (
    EXTENSION,
    INVALID_MARKER,
    job_folder,
    step_folders,
    timeline_of,
)
from outrider.snapshots.manifest import read_entry
from outrider.snapshots.restore import SnapshotListing, SnapshotSet
from outrider.snapshots.validation import SavedStates, why_invalid

#: `complete`: only the MANIFEST was read. `sound`: everything was. `incomplete`: being written, or
#: its ranks were lost. `untrusted`: completed by an attempt that had been replaced. `abandoned`:
#: given up by a rollback.
State = Literal["complete", "sound", "incomplete", "damaged", "untrusted", "abandoned"]


class SnapshotStatus(NamedTuple):
    """One snapshot of a job.

    Attributes:
        problem: why it cannot be restored, or which of its files is damaged; empty: none.
        shards: different files; replicas share one.
        saved_at: seconds since 1970; None: not known.
    """

    job: str
    step: int
    state: State
    problem: str
    cause: str = ""
    shards: int = 0
    size_bytes: int = 0
    saved_at: float | None = None
    folder: str = ""


def job_names(root: Path) -> list[str]:
    """Return the jobs that have snapshots or a fence.

    Raises:
        InputError: the folder cannot be read.
    """
    try:
        folders = [path for path in root.iterdir() if path.is_dir()]
        return sorted(
            path.name for path in folders if any(path.glob("FENCE*")) or step_folders(path)
        )
    except OSError as error:
        raise InputError(f"cannot be read: {error.strerror}", file=str(root)) from None


def list_snapshots(
    root: Path, job: str, found: SnapshotListing, *, verify: bool = False, values: bool = False
) -> Iterator[SnapshotStatus]:
    """Return the snapshots of a job, newest first.

    Args:
        root: folder of all snapshots.
        job: name of the job.
        found: result of `usable_sets`.
        verify: read every shard.
        values: check with it that the numbers are finite. That needs torch.
    """
    usable = {snapshot.folder.name: snapshot for snapshot in found.sets}
    rejected: dict[int, tuple[State, str]] = {}
    for untrusted in found.untrusted:
        rejected[untrusted.step] = "untrusted", untrusted.reason
    for damaged in found.damaged:
        rejected[damaged.step] = "damaged", damaged.reason
    folders: list[tuple[int, Path | None]] = [*step_folders(job_folder(root, job))]
    folders += [(step, None) for step in rejected.keys() - {step for step, _ in folders}]
    saved = SavedStates(job_folder(root, job), job) if verify and usable else None
    for step, folder in sorted(folders, key=lambda pair: -pair[0]):
        if folder is None:
            yield SnapshotStatus(job, step, *rejected[step])
        elif rollback := found.rollbacks.abandoning(step, timeline_of(folder.name)):
            problem = f"{folder}: abandoned by the rollback to {rollback}; you may remove it"
            yield SnapshotStatus(job, step, "abandoned", problem, folder=str(folder))
        elif (snapshot := usable.get(folder.name)) is not None:
            state, problem = _check(snapshot, saved, values) if saved else _quick_state(snapshot)
            yield _status(snapshot, state, problem)
        else:
            state, problem = rejected.get(step) or ("incomplete", _progress(folder))
            yield SnapshotStatus(job, step, state, problem, folder=str(folder))


def _progress(folder: Path) -> str:
    """Return how much of an incomplete snapshot is written."""
    done = 0
    begun = 0
    size_bytes = 0
    for name in glob.iglob(f"*.{EXTENSION}*", root_dir=folder, include_hidden=True):
        path = folder / name
        with contextlib.suppress(OSError):  # it got its final name meanwhile
            size_bytes += path.stat().st_size
            done += path.suffix != ".part"
            begun += 1
    return f"has no MANIFEST; {done} of {begun} begun shards are written, {size_bytes / 1e6:.1f} MB"


def _quick_state(snapshot: SnapshotSet) -> tuple[State, str]:
    """Return what is known without reading the shards."""
    with contextlib.suppress(OSError):
        return "damaged", (snapshot.folder / INVALID_MARKER).read_text(errors="replace").strip()
    return "complete", ""


def _check(snapshot: SnapshotSet, saved: SavedStates, values: bool) -> tuple[State, str]:
    slots = range(snapshot.manifest["world_size"])
    why = why_invalid(snapshot, slots, values=values, saved=saved)
    if why is not None:
        return "damaged", why
    for slot in {snapshot.owner(slot) for slot in slots}:
        shard = snapshot.shard(slot)
        path = (snapshot.folder / shard["file"]).with_suffix(".json")
        try:
            if read_entry(path)["digest"] != shard["digest"]:
                return "sound", f"{path}: belongs to another shard; a restore does not need it"
        except SnapshotError as error:
            return "sound", f"{error}; a restore does not need it"
    return "sound", ""


def _status(snapshot: SnapshotSet, state: State, problem: str) -> SnapshotStatus:
    manifest = snapshot.manifest
    files = {shard["file"]: shard["bytes"] for shard in manifest["shards"]}
    return SnapshotStatus(
        job=manifest["job"],
        step=snapshot.step,
        state=state,
        problem=problem,
        cause=manifest["cause"],
        shards=len(files),
        size_bytes=sum(files.values()),
        saved_at=manifest.get("wall_time"),
        folder=str(snapshot.folder),
    )
