"""A rollback that `outrider snapshots rollback` has asked for: `<root>/<job>/ROLLBACK.json`.

The job may still be running and saving later steps. So the request waits for its next start, which
restores no later step, retires the later snapshots as it begins to train, and marks the request as
done. Later starts ignore it once a snapshot of the new steps exists. Until then a copy in memory
may still be one of the abandoned steps.
"""

import json
from pathlib import Path
from typing import Final, NamedTuple

from outrider.formats import refusal
from outrider.snapshots import files
from outrider.snapshots.errors import LaterReleaseError, RestoreError
from outrider.snapshots.fence import DAMAGE_ERRORS
from outrider.snapshots.layout import MANIFEST, step_folders

NAME: Final = "ROLLBACK.json"
FORMAT: Final = 1


class Rollback(NamedTuple):
    """The job continues after `step`. `is_done`: a start has trained from there."""

    step: int
    is_done: bool = False


def write_rollback(folder: Path, rollback: Rollback) -> None:
    """Replace the request in a job's folder. Raises OSError."""
    text = json.dumps({"format": FORMAT, **rollback._asdict()}) + "\n"
    files.replace(folder / NAME, text.encode())


def read_rollback(folder: Path) -> Rollback | None:
    """Return the request that limits the job's next restore; None: there is none.

    Raises:
        RestoreError: the file cannot be read. To ignore it could undo the rollback.
        LaterReleaseError: a later release has written it.
    """
    path = folder / NAME
    try:
        table = json.loads(path.read_bytes())
        if reason := refusal(table["format"], FORMAT):
            raise LaterReleaseError(f"{path}: {reason}")
        rollback = Rollback(int(table["step"]), bool(table["is_done"]))
        if not 0 <= rollback.step < 1 << 62:
            raise ValueError
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError as error:
        raise RestoreError(f"{path}: cannot be read: {error.strerror}") from None
    except DAMAGE_ERRORS:
        raise RestoreError(f"{path}: damaged: remove it, or repeat the rollback") from None
    saved = [step for step, found in step_folders(folder) if (found / MANIFEST).exists()]
    if rollback.is_done and (not saved or saved[0] > rollback.step):
        return None
    return rollback
