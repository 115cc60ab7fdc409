"""Names of a job's snapshot files and folders."""

import os
import re
from pathlib import Path
from typing import Final

#: Format 2 has what identifies the run, and the state of the loop, in each shard. Format 3 has
#: checksums of groups of tensors instead of each, and entries of ranks that write no shard.
#: Format 4 has deltas (`outrider.snapshots.delta_shards`), or typed values (`value_types`).
FORMAT_VERSION: Final = 4
#: Of entries, and of snapshots without these, which earlier releases can read too.
FORMAT_WITHOUT_DELTAS: Final = 3
FORMATS_READ: Final = (1, 2, 3, 4)
MANIFEST: Final = "MANIFEST.json"
FENCE: Final = "FENCE"
FENCE_COPY: Final = "FENCE.copy"
#: Beside a MANIFEST: why the snapshot is not valid.
INVALID_MARKER: Final = "UNSOUND"
#: Beside a MANIFEST, while the ranks upload the snapshot.
ARCHIVING: Final = "ARCHIVING"
#: Has a folder for each step, with the ranks' small states (`outrider.snapshots.rank_states`).
RANK_STATES: Final = "ranks"
EXTENSION: Final = "safetensors"

_STEP = re.compile(r"step-(\d{8,})(?:\.t([1-9]\d*))?")
_RUN = re.compile(r"run-([1-9]\d*)")
_ENTRY = re.compile(r"slot-(\d{5,})\.f(\d+)\.(json|delta\.json|same)")
#: A `Path` keeps one slash of `s3://`, and fsspec chains protocols with `::`.
_URL = re.compile(r"\s*([A-Za-z][A-Za-z0-9+._-]*):[:/]")
_JOB = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")


def why_not_a_folder(root: Path | str) -> str:
    """Return what is wrong with a URL in place of the folder of all snapshots; empty: it is none.

    Only the scheme is named, since the rest may hold a password.
    """
    if not (match := _URL.match(os.fspath(root))):
        return ""
    return (
        f"is a URL ({match[1]}:), but has to be a folder that all nodes share. To keep "
        "snapshots in object storage too, set OUTRIDER_ARCHIVE to the URL"
    )


def job_folder(root: Path | str, job: str) -> Path:
    """Return the job's folder.

    Raises:
        ValueError: the job's name cannot be a file name, or `root` is a URL.
    """
    if why := why_not_a_folder(root):
        raise ValueError(f"the folder of snapshots {why}")
    if not _JOB.fullmatch(job):
        raise ValueError(f"job name {job!r} must be letters, digits, '.', '_', '-' (at most 128)")
    return Path(root) / job


def first_run_of(folder: Path) -> tuple[Path, int]:
    """Return the folder of a job's first run, and which run has `folder`: `<job>/run-2/<job>`."""
    whole = Path(os.path.abspath(folder))
    if (match := _RUN.fullmatch(whole.parent.name)) and whole.parent.parent.name == whole.name:
        return whole.parent.parent, int(match[1])
    return folder, 1


def run_folders(folder: Path) -> list[Path]:
    """Return the folders of all runs of a job, given one of them."""
    first, _ = first_run_of(folder)
    later = [path for path in first.glob("run-*") if _RUN.fullmatch(path.name)]
    return [first, *(path / first.name for path in later if (path / first.name).is_dir())]


def step_name(step: int, timeline: int = 0) -> str:
    """Return the name of a step's folder: `step-00001200`, after a rollback `step-00001200.t1`."""
    return f"step-{step:08d}" + (f".t{timeline}" if timeline else "")


def step_of(name: str) -> int | None:
    """Return the step in the name of a folder; None: it is not a step's."""
    return int(match[1]) if (match := _STEP.fullmatch(name)) else None


def timeline_of(name: str) -> int:
    """Return the timeline (`outrider.snapshots.rollback`) in the name of a step's folder."""
    return int(match[2] or 0) if (match := _STEP.fullmatch(name)) else 0


def rank_states_folder(job: Path, step: int, timeline: int = 0) -> Path:
    """Return the folder of the ranks' small states after a step, in a job's folder."""
    return job / RANK_STATES / step_name(step, timeline)


def next_loss_name(slot: int, fence: int) -> str:
    """Return the name of the file with a slot's loss in the step after the snapshot."""
    return f"slot-{slot:05d}.f{fence}.next-loss"


def shard_name(slot: int, fence: int) -> str:
    """Return the name of a shard: `slot-00000.f7.safetensors`."""
    return f"slot-{slot:05d}.f{fence}.{EXTENSION}"


def delta_name(slot: int, fence: int, extension: str = EXTENSION) -> str:
    """Return the name of a delta or its entry: `slot-00000.f7.delta.safetensors`."""
    return f"slot-{slot:05d}.f{fence}.delta.{extension}"


def entry_name(slot: int, fence: int | str, *, has_shard: bool = True) -> str:
    """Return the name of an entry: `slot-00000.f7.json`, or `.same` if it has no shard."""
    return f"slot-{slot:05d}.f{fence}.{'json' if has_shard else 'same'}"


def skipped_name(fence: int) -> str:
    """Return the name of the file which records that a rank leaves out a periodic snapshot."""
    return f"SKIPPED.f{fence}"


def lease_name(task: str, fence: int) -> str:
    """Return the name of a turn (`outrider.snapshots.work_lease`)."""
    return f".turn.{task}.f{fence}"


def step_folders(folder: Path) -> list[tuple[int, Path]]:
    """Return (step, folder) of the step folders of all timelines, newest first."""
    if not folder.is_dir():
        return []
    found = [(step, path) for path in folder.iterdir() if (step := step_of(path.name)) is not None]
    return sorted(found, key=lambda pair: (pair[0], timeline_of(pair[1].name)), reverse=True)


def entry_files(step_folder: Path, fence: int) -> dict[int, str]:
    """Return slot -> name of its entry under `fence`; of two, that of the whole shard."""
    found = {}
    for name in os.listdir(step_folder):
        match = _ENTRY.fullmatch(name)
        if match and int(match[2]) == fence and (match[3] == "json" or int(match[1]) not in found):
            found[int(match[1])] = name
    return found
