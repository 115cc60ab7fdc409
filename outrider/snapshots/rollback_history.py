"""Set later snapshots aside after a rollback, and record the steps that the job skips."""

import itertools
import json
import shutil
from pathlib import Path
from typing import Final, NamedTuple

from outrider.formats import refusal
from outrider.snapshots import files
from outrider.snapshots.errors import LaterReleaseError, SnapshotError
from outrider.snapshots.fence import DAMAGE_ERRORS
from outrider.snapshots.layout import RANK_STATES, step_folders, step_name

#: Folder with the snapshots that the last rerun rolled back past.
SET_ASIDE: Final = "set-aside"
#: Has a numbered folder with the later snapshots of each rollback. People remove them.
RETIRED: Final = "retired"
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


def set_aside(folder: Path, after: int) -> list[int]:
    """Move the snapshots of later steps out of the way, and return their steps.

    They would be restored at the next start, and displace the new ones. Those that an earlier call
    has set aside are removed.

    Raises:
        OSError: the job's folder cannot be written.
    """
    if not _has_later(folder, after):
        return []
    shutil.rmtree(folder / SET_ASIDE, ignore_errors=True)
    return _move_later(folder, after, folder / SET_ASIDE)


def retire(folder: Path, after: int) -> Path | None:
    """Move the snapshots of later steps into a new folder and return it; None: there are none.

    Raises:
        OSError: the job's folder cannot be written.
    """
    if not _has_later(folder, after):
        return None
    names = (folder / RETIRED / str(number) for number in itertools.count(1))
    target = next(name for name in names if not name.exists())
    _move_later(folder, after, target)
    return target


def is_retired(folder: Path, step: int) -> bool:
    """Return whether a snapshot of this step was retired, and the job's folder has none."""
    name = step_name(step)
    return not (folder / name).exists() and any((folder / RETIRED).glob(f"*/{name}"))


def _has_later(folder: Path, after: int) -> bool:
    return any(step > after for step, _ in step_folders(folder))


def _move_later(folder: Path, after: int, target: Path) -> list[int]:
    later = [(step, path) for step, path in step_folders(folder) if step > after]
    (target / RANK_STATES).mkdir(parents=True, exist_ok=True)
    for _, path in later:
        path.rename(target / path.name)
    for step, path in step_folders(folder / RANK_STATES):
        if step > after:
            path.rename(target / RANK_STATES / path.name)
    return [step for step, _ in later]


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
