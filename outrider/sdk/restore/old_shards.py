"""Read pieces of the shards of a snapshot that another number of ranks has saved."""

import contextlib
import json
import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from outrider.snapshots.errors import RestoreError
from outrider.snapshots.manifest import ShardFacts
from outrider.snapshots.restore import MANIFEST_ERRORS, SnapshotSet, read_set
from outrider.snapshots.shard import StateDict, decode, mapped, read_header, tensor_view


def old_slots(slot: int, world: int, old_world: int) -> range:
    """Return the old slots that a new one checks. Together the new ones check all of them."""
    return range(slot * old_world // world, math.ceil((slot + 1) * old_world / world))


def with_slot(snapshot: SnapshotSet, slot: int) -> SnapshotSet:
    """Return a snapshot with the MANIFEST's entries of this slot. Raises RestoreError."""
    try:
        return read_set(snapshot.step, snapshot.folder, snapshot.manifest["job"], slot=slot)
    except MANIFEST_ERRORS as error:
        raise RestoreError(f"{snapshot.manifest_path}: {error}") from None


def overlapping_slots(
    shape: tuple[int, ...], first: tuple[int, ...], offset: tuple[int, ...], size: tuple[int, ...]
) -> range:
    """Return the lowest slots whose parts overlap a box of a tensor.

    FSDP2 cuts one dimension as `torch.chunk` does, and gives the parts to consecutive ranks.

    Args:
        first: size of slot 0's part.
    """
    axis = next((axis for axis in range(len(shape)) if first[axis] != shape[axis]), None)
    if axis is None:
        return range(1)
    return range(offset[axis] // first[axis], math.ceil((offset[axis] + size[axis]) / first[axis]))


def named_tensors(encoded: Any) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the name of each tensor in an encoded tree, with the dict that stands for it."""
    if isinstance(encoded, dict):
        for mark in ("$tensor", "$numpy", "$part"):
            if isinstance(encoded.get(mark), str):
                yield encoded[mark], encoded
    if isinstance(encoded, dict | list):
        for inner in encoded.values() if isinstance(encoded, dict) else encoded:
            yield from named_tensors(inner)


class OldShard:
    """A mapped shard, or a delta on its base.

    Attributes:
        tree: as it is encoded.
        parts: the dict that stands for each part of a sharded tensor, by name.
    """

    def __init__(self, data: memoryview, base: OldShard | None) -> None:
        self._data = data
        self._base = base
        self._header = read_header(data, "shard")
        table = json.loads(self._header.metadata)
        self.facts: ShardFacts = table["facts"]
        self.tree: StateDict = (base.tree if base else {}) | table["tree"]
        self.parts = {name: mark for name, mark in named_tensors(self.tree) if "$part" in mark}

    def holder_of(self, name: str) -> OldShard:
        """Return the shard in whose file a tensor is: this one or its base."""
        return self if self._base is None or name in self._header.tensors else self._base

    def extent(self, name: str) -> tuple[tuple[int, ...], tuple[int, ...]] | None:
        """Return offset and size of this shard's part of a tensor; None: it has none."""
        if name not in self.parts:
            return None
        size = self.holder_of(name)._header.tensors[name]["shape"]
        return tuple(self.parts[name]["offset"]), tuple(size)

    def tensor(self, name: str) -> Any:
        """Return a tensor or this shard's part of it, without reading it."""
        holder = self.holder_of(name)
        return tensor_view(holder._data, holder._header.start, holder._header.tensors[name])

    def value(self, key: str) -> Any:
        """Return a copy of an item of the tree; None: there is none."""
        encoded = self.tree.get(key)
        tensors = {name: self.tensor(name).clone() for name, _ in named_tensors(encoded)}
        return decode(encoded, tensors)


class OldShards(contextlib.ExitStack):
    """The shards of a snapshot. Each is mapped at its first use, until the context ends."""

    def __init__(self, snapshot: SnapshotSet) -> None:
        super().__init__()
        self.snapshot = snapshot
        self.world = snapshot.manifest["world_size"]
        self._by_slot: dict[int, OldShard] = {}
        self._by_path: dict[Path, OldShard] = {}

    def of(self, slot: int) -> OldShard:
        """Return the shard that an old slot would load. Raises RestoreError."""
        if slot not in self._by_slot:
            part = with_slot(self.snapshot, slot)
            shard = None
            for source in reversed(part.sources(slot)):
                shard = self._open(part.folder / part.shard(source)["file"], shard)
            assert shard is not None
            self._by_slot[slot] = shard
        return self._by_slot[slot]

    def slots_with(self, name: str, offset: tuple[int, ...], size: tuple[int, ...]) -> range:
        """Return the old slots from which a box of a sharded tensor is read."""
        first = self.of(0)
        if (extent := first.extent(name)) is None or not all(extent[1]):
            return range(0)
        slots = overlapping_slots(tuple(first.parts[name]["shape"]), extent[1], offset, size)
        return range(slots.start, min(slots.stop, self.world))

    def _open(self, path: Path, base: OldShard | None) -> OldShard:
        if path not in self._by_path:
            try:
                self._by_path[path] = OldShard(self.enter_context(mapped(path)), base)
            except (OSError, ValueError) as error:
                raise RestoreError(f"{path}: cannot be read: {error}") from None
        return self._by_path[path]
