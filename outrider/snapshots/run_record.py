"""Record a run's latest step in `<root>/<job>/RUN.json`; slot 0 writes it every few seconds.

A start compares it with the step that it restores, to log how many steps are lost.
"""

import json
from pathlib import Path
from typing import Final, NamedTuple

from outrider.snapshots import files
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.fence import DAMAGE_ERRORS

NAME: Final = "RUN.json"
_FORMAT: Final = 1


class RunRecord(NamedTuple):
    """`step`: the last finished one that is known. `finished`: the script ended the run there."""

    step: int
    finished: bool = False


def write_record(job_folder: Path, record: RunRecord) -> None:
    """Replace the record. Raises OSError."""
    job_folder.mkdir(parents=True, exist_ok=True)
    text = json.dumps({"format": _FORMAT, **record._asdict()})
    files.replace(job_folder / NAME, f"{text}\n".encode())


def read_record(job_folder: Path) -> RunRecord | None:
    """Return the record; None: there is none. Raises SnapshotError."""
    path = job_folder / NAME
    try:
        table = json.loads(path.read_bytes())
        if table["format"] != _FORMAT:
            raise ValueError(f"format {table['format']} is not supported (only {_FORMAT})")
        return RunRecord(int(table["step"]), bool(table["finished"]))
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, *DAMAGE_ERRORS) as error:
        raise SnapshotError(f"{path}: cannot be read: {error}") from None
