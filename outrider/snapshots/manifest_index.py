"""An indexed copy of a MANIFEST, from which a rank reads only its own entry.

It is named after the digest with which the MANIFEST begins, so it cannot pass for that of another.
A snapshot is complete without it.
"""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO, Final, cast

from outrider.snapshots import files, slot_table
from outrider.snapshots.digest import SEAL_BYTES, seal_of
from outrider.snapshots.layout import MANIFEST
from outrider.snapshots.manifest import BY_SLOT, Manifest

_NAME: Final = "INDEX.{}"


class _SomeSlots(Sequence[Any]):
    """A list by slot of which only some items were read; any other raises KeyError."""

    def __init__(self, items: Mapping[int, Any], length: int) -> None:
        self._items = items
        self._length = length

    def __getitem__(self, slot: Any) -> Any:
        return self._items[slot]

    def __len__(self) -> int:
        return self._length


def write_index(folder: Path, manifest: Mapping[str, Any], sealed: bytes) -> None:
    """Write the index of a MANIFEST, whose file will have the bytes `sealed`. Raises OSError."""
    keys = [key for key in BY_SLOT if key in manifest]
    head = {key: value for key, value in manifest.items() if key not in keys}
    rows = zip(*(manifest[key] for key in keys), strict=True)
    table = slot_table.dumps({"manifest": head, "columns": keys}, rows)
    files.replace(folder / _NAME.format(seal_of(sealed)), table)


def index_path(folder: Path) -> Path:
    """Return where the index of a folder's MANIFEST belongs. Raises OSError, ValueError."""
    with (folder / MANIFEST).open("rb") as start:
        return folder / _index_name(start)


def _index_name(manifest: BinaryIO) -> str:
    return _NAME.format(seal_of(manifest.read(SEAL_BYTES)))


def read_index(folder: Path, slot: int) -> Manifest | None:
    """Return the MANIFEST with the items of one slot and of those whose shards it loads.

    None: there is no undamaged index with that slot, so the MANIFEST has to be read.
    """
    return read_index_with(
        lambda name: (folder / name).open("rb", buffering=0 if name == MANIFEST else -1), slot
    )


def read_index_with(open_file: Callable[[str], BinaryIO], slot: int) -> Manifest | None:
    """Do as `read_index`, with a function that opens a snapshot's files by name."""
    try:
        with open_file(MANIFEST) as start:
            name = _index_name(start)
        with open_file(name) as file:
            table = slot_table.SlotTable(file)
            rows = {slot: table.row(slot)}
            keys = table.head["columns"]
            owner = rows[slot][keys.index("shards")].get("replica_of", slot)
            rows[owner] = table.row(owner)
            if (base := rows[owner][keys.index("shards")].get("base")) is not None:
                rows[base] = table.row(base)
    except OSError, ValueError:
        return None
    manifest = table.head["manifest"]
    for column, key in enumerate(keys):
        items = {at: row[column] for at, row in rows.items()}
        manifest[key] = _SomeSlots(items, manifest["world_size"])
    return cast(Manifest, manifest)
