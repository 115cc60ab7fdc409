"""Decide whether a job can continue on another number of ranks, and record it for its launchers.

It can if its ranks have everything in common but parts of sharded tensors. Each rank's state is
described by a digest of each object. The ranks of a running job compare these descriptions, and a
restore compares those of the snapshot. If they differ, rank 0 writes `<root>/<job>/SIZE.json`.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

from outrider.snapshots import files
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.fence import DAMAGE_ERRORS

NAME: Final = "SIZE.json"
_FORMAT: Final = 1

#: An object, such as `data` or `extra/offsets` -> digest of its state.
Description = Mapping[str, str]

#: Keys of a description for what cannot be resharded, even if all ranks have the same.
STREAM: Final = "data/stream"
OWN_ORDER: Final = "data/own order"
MASTERS: Final = "masters"
MESH: Final = "mesh"
_UNDIVIDABLE: Final = {
    STREAM: "`data` has its position in a stream or data set, which cannot be resharded",
    OWN_ORDER: "`data` has its position in an order that one process has shuffled for itself",
    MASTERS: "the optimizer has master copies of the parameters (DeepSpeed, Megatron)",
    MESH: "the model is not sharded as FSDP2 and HSDP do it (tensor or pipeline parallelism)",
}


class FixedSize(NamedTuple):
    """The number of ranks that a job needs, and why."""

    world: int
    reason: str


def find_obstacle(first: Description, other: Description) -> str | None:
    """Return the object that ties two ranks to their job's size; None: there is none."""
    for key in sorted(first.keys() | other.keys()):
        if key in _UNDIVIDABLE or first.get(key) != other.get(key):
            return key
    return None


def explain(obstacle: str) -> str:
    """Return what `find_obstacle` has found as a clause for the user."""
    if obstacle in _UNDIVIDABLE:
        return _UNDIVIDABLE[obstacle]
    return f"{name_of(obstacle)} differs between the ranks"


def name_of(key: str) -> str:
    """Return an object of a description as the user knows it."""
    kind, *names = key.split("/", 2)
    named = ": ".join(name for name in names if name != "main")
    return f"`{kind}`{f' ({named})' if named else ''}"


def write_fixed_size(job_folder: Path, size: FixedSize | None) -> None:
    """Replace the record; None: the job can change its size. Raises OSError."""
    if size is None:
        (job_folder / NAME).unlink(missing_ok=True)
    else:
        text = json.dumps({"format": _FORMAT, **size._asdict()})
        files.replace(job_folder / NAME, f"{text}\n".encode())


def read_fixed_size(job_folder: Path) -> FixedSize | None:
    """Return the record; None: there is none. Raises SnapshotError."""
    path = job_folder / NAME
    try:
        table = json.loads(path.read_bytes())
        if table["format"] != _FORMAT:
            raise ValueError(f"format {table['format']} is not supported (only {_FORMAT})")
        return FixedSize(int(table["world"]), str(table["reason"]))
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, *DAMAGE_ERRORS) as error:
        raise SnapshotError(f"{path}: cannot be read: {error}") from None
