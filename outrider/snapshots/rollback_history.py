"""Set later snapshots aside for a rerun, and record the steps that the job skips."""

import json
import shutil
from pathlib import Path
from typing import Any, Final, NamedTuple

from outrider.snapshots import files
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.layout import RANK_STATES, step_folders, timeline_of
from outrider.snapshots.rollback import Rollbacks
from outrider.snapshots.versioned_json import VersionedJson

#: Folder with the snapshots that the last rerun rolled back past.
SET_ASIDE: Final = "set-aside"
#: File with the `RerunRecord`.
RERUNS_FILE: Final = "REPLAYS.json"
FORMAT: Final = 1
_FILE: Final = VersionedJson(FORMAT, SnapshotError, "not a record of replays")


class RerunRecord(NamedTuple):
    """What later starts of a job need from its reruns.

    Attributes:
        fence: of the last order that a start has dealt with.
        skipped: first and last step of each run of steps that the job skips.
    """

    fence: int
    skipped: list[tuple[int, int]]


def set_aside(folder: Path, after: int, rollbacks: Rollbacks) -> list[int]:
    """Move the snapshots of later steps out of the way, and return their steps.

    They would be restored at the next start, and displace the new ones. Those that an earlier call
    has set aside are removed. Those that a rollback has abandoned stay where they are.

    Raises:
        OSError: the job's folder cannot be written.
    """

    def later(parent: Path) -> list[tuple[int, Path]]:
        return [
            (step, path)
            for step, path in step_folders(parent)
            if step > after and not rollbacks.abandoning(step, timeline_of(path.name))
        ]

    if not (snapshots := later(folder)):
        return []
    target = folder / SET_ASIDE
    shutil.rmtree(target, ignore_errors=True)
    (target / RANK_STATES).mkdir(parents=True, exist_ok=True)
    for _, path in [*snapshots, *later(folder / RANK_STATES)]:
        path.rename(target / path.relative_to(folder))
    return [step for step, _ in snapshots]


def read_reruns(folder: Path) -> RerunRecord:
    """Return the record of the job's reruns; an empty one if it has had none.

    Raises:
        SnapshotError: the file cannot be read, is damaged, or is of a later release.
    """
    return _FILE.read(folder / RERUNS_FILE, _to_record) or RerunRecord(0, [])


def _to_record(table: Any) -> RerunRecord:
    fence = int(table["fence"])
    steps = [(int(first), int(last)) for first, last in table["skipped"]]
    if not all(0 <= first <= last < 1 << 62 for first, last in [*steps, (0, fence)]):
        raise ValueError
    return RerunRecord(fence, steps)


def write_reruns(folder: Path, record: RerunRecord) -> None:
    """Write what `read_reruns` returns. Raises OSError."""
    folder.mkdir(parents=True, exist_ok=True)
    text = json.dumps({"format": FORMAT, **record._asdict()}) + "\n"
    files.replace(folder / RERUNS_FILE, text.encode())
