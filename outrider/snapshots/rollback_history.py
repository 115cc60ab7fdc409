"""Set later snapshots aside for a rerun, and record the steps that the job skips."""

import json
import shutil
from pathlib import Path
from typing import Final, NamedTuple

from outrider.formats import refusal
from outrider.snapshots import files
from outrider.snapshots.errors import LaterReleaseError, SnapshotError
from outrider.snapshots.fence import DAMAGE_ERRORS
from outrider.snapshots.layout import RANK_STATES, step_folders, timeline_of
from outrider.snapshots.rollback import Rollbacks

#: Folder with the snapshots that the last rerun rolled back past.
SET_ASIDE: Final = "set-aside"
#: File with the `RerunRecord`.
RERUNS_FILE: Final = "REPLAYS.json"
FORMAT: Final = 1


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
    """Return what the job's reruns have left.

    Raises:
        SnapshotError: the file cannot be read, is damaged, or is of a later release.
    """
    path = folder / RERUNS_FILE
    try:
        table = json.loads(path.read_bytes())
        if reason := refusal(table["format"], FORMAT):
            raise LaterReleaseError(f"{path}: {reason}")
        fence = int(table["fence"])
        steps = [(int(first), int(last)) for first, last in table["skipped"]]
        if not all(0 <= first <= last < 1 << 62 for first, last in [*steps, (0, fence)]):
            raise ValueError
    except FileNotFoundError:
        return RerunRecord(0, [])
    except OSError as error:
        raise SnapshotError(f"{path}: cannot be read: {error.strerror}") from None
    except DAMAGE_ERRORS:
        raise SnapshotError(f"{path}: not a record of replays") from None
    return RerunRecord(fence, steps)


def write_reruns(folder: Path, record: RerunRecord) -> None:
    """Write what `read_reruns` returns. Raises OSError."""
    folder.mkdir(parents=True, exist_ok=True)
    text = json.dumps({"format": FORMAT, **record._asdict()}) + "\n"
    files.replace(folder / RERUNS_FILE, text.encode())
