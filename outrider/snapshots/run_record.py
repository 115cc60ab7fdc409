"""Record a run's latest step in `<root>/<job>/RUN.json`; slot 0 writes it every few seconds.

A start compares it with the step that it restores, to log how many steps are lost.
"""

import json
from pathlib import Path
from typing import Any, Final, NamedTuple

from outrider.snapshots import files
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.versioned_json import VersionedJson

NAME: Final = "RUN.json"
#: Format 1 has no timeline.
FORMAT: Final = 2
_FILE: Final = VersionedJson(FORMAT, SnapshotError, "cannot be read: it is damaged")


class RunRecord(NamedTuple):
    """`step`: the last finished one that is known. `finished`: the script ended the run there."""

    step: int
    finished: bool = False
    timeline: int = 0


def write_record(job_folder: Path, record: RunRecord) -> None:
    """Replace the record. Raises OSError."""
    job_folder.mkdir(parents=True, exist_ok=True)
    text = json.dumps({"format": FORMAT, **record._asdict()})
    files.replace(job_folder / NAME, f"{text}\n".encode())


def read_record(job_folder: Path) -> RunRecord | None:
    """Return the record; None: there is none. Raises SnapshotError."""
    return _FILE.read(job_folder / NAME, _to_record)


def _to_record(table: Any) -> RunRecord:
    return RunRecord(int(table["step"]), bool(table["finished"]), int(table.get("timeline", 0)))
