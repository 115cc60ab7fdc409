"""Load the snapshot of a data-parallel job on another number of ranks.

A rank begins with one old rank's shard, which has all that is not sharded. For each sharded tensor,
torch's distributed checkpoint planner computes which pieces of the old parts make up its new one.
Only those pieces are read, so a rank opens a few shards however many the snapshot has.
"""

import contextlib
import json
import math
from collections.abc import Iterator, Mapping
from typing import Any

from outrider.sdk.state.sharding import is_sharded
from outrider.sdk.state.training_state import TrainingState
from outrider.snapshots.errors import RestoreError
from outrider.snapshots.restore import EXPORT_ADVICE, MANIFEST_ERRORS, SnapshotSet, read_set
from outrider.snapshots.shard import (
    ShardContents,
    StateDict,
    TensorPart,
    mapped,
    part_offset,
    read_facts,
    read_header,
    tensor_view,
)


def old_slots(slot: int, world: int, old_world: int) -> range:
    """Return the old slots that a new one checks. Together the new ones check all of them."""
    return range(slot * old_world // world, math.ceil((slot + 1) * old_world / world))


def with_slot(snapshot: SnapshotSet, slot: int) -> SnapshotSet:
    """Return a snapshot with the MANIFEST's entries of this slot. Raises RestoreError."""
    try:
        return read_set(snapshot.step, snapshot.folder, snapshot.manifest["job"], slot=slot)
    except MANIFEST_ERRORS as error:
        raise RestoreError(f"{snapshot.manifest_path}: {error}") from None


class OldShards(contextlib.ExitStack):
    """Reads pieces of a snapshot's shards, which stay mapped until the context ends."""

    def __init__(self, snapshot: SnapshotSet) -> None:
        super().__init__()
        self._snapshot = snapshot
        self._open: dict[int, _Shard] = {}

    def have_same_position(self) -> bool:
        """Return whether the first and the last rank had the same data position."""
        slots = (0, self._snapshot.manifest["world_size"] - 1)
        first, last = (read_facts(self._shard(slot).data).get("position") for slot in slots)
        return first == last

    def reshard(self, contents: ShardContents, state: TrainingState) -> StateDict:
        """Return the tree of an old shard, with this rank's parts in place of the old ones.

        Raises:
            RestoreError: the snapshot is not one of DDP, FSDP2 or HSDP.
        """
        tree = contents.tree
        if contents.facts.get("fragments") or tree.get("masters"):
            raise RestoreError(f"its optimizer has master copies in parts: {EXPORT_ADVICE}")
        for (kind, name), tensors in state.listed_tensors.items():
            saved = tree[kind].get(name, {})
            for key in tensors.keys() & saved.keys():
                saved[key] = self._load(f"{kind}/{name}/{key}", saved[key], tensors[key])
        for name, optimizer in state.optimizers.items():
            saved = tree["optimizer"].get(name, {}).get("state", {})
            for index, parameter in enumerate(optimizer.trained()):
                for key, value in saved.get(index, {}).items():
                    is_moment = tuple(getattr(value, "shape", ())) == tuple(parameter.shape)
                    if isinstance(value, TensorPart) or (is_moment and parameter.dim()):
                        path = f"optimizer/{name}/state/{index}/{key}"
                        saved[index][key] = self._load(path, value, parameter)
        return tree

    def _load(self, name: str, saved: Any, live: Any) -> Any:
        """Return the values of the tensor `name` that belong where this rank has `live`."""
        if not (isinstance(saved, TensorPart) or is_sharded(live)):
            return saved
        shape = tuple(live.shape)
        if tuple(saved.shape) != shape:
            raise RestoreError(f"{name} has shape {list(saved.shape)}, here {list(shape)}")
        if not is_sharded(live):
            return self._read(name, saved, (0,) * len(shape), shape)
        offset = part_offset(live.shape, live.device_mesh, live.placements)
        size = tuple(live._local_tensor.shape)
        if isinstance(saved, TensorPart):
            return TensorPart(self._read(name, saved, offset, size), shape, offset)
        return TensorPart(_box(saved, offset, size).clone(), shape, offset)

    def _read(
        self, name: str, saved: TensorPart, offset: tuple[int, ...], size: tuple[int, ...]
    ) -> Any:
        import torch
        from torch.distributed.checkpoint import metadata
        from torch.distributed.checkpoint.planner_helpers import create_read_items_for_chunk_list

        def chunk(at: tuple[int, ...], lengths: tuple[int, ...]) -> Any:
            return metadata.ChunkStorageMetadata(torch.Size(at), torch.Size(lengths))

        if type(saved.local) is not torch.Tensor:
            raise RestoreError(f"{name} is a {type(saved.local).__name__}: {EXPORT_ADVICE}")
        result = torch.empty(size, dtype=saved.local.dtype)
        if not result.numel():
            return result
        slots = list(self._slots_with(name, saved.shape, offset, size))
        stored = metadata.TensorStorageMetadata(
            metadata.TensorProperties(dtype=result.dtype),
            torch.Size(saved.shape),
            [chunk(*self._shard(slot).extent(name)) for slot in slots],
        )
        count = 0
        for item in create_read_items_for_chunk_list(name, stored, [chunk(offset, size)]):
            source = self._shard(slots[item.storage_index.index]).tensor(name)
            piece = _box(source, item.storage_offsets, item.lengths)
            _box(result, item.dest_offsets, item.lengths).copy_(piece)
            count += piece.numel()
        if count != result.numel():
            raise RestoreError(f"{name} is not sharded as FSDP2 does it: {EXPORT_ADVICE}")
        return result

    def _slots_with(
        self, name: str, shape: tuple[int, ...], offset: tuple[int, ...], size: tuple[int, ...]
    ) -> Iterator[int]:
        """Yield the old slots whose parts overlap a box.

        FSDP2 cuts one dimension as `torch.chunk` does, and gives the parts to consecutive ranks.
        """
        _, first = self._shard(0).extent(name)
        axis = next((axis for axis in range(len(shape)) if first[axis] != shape[axis]), None)
        if axis is None:
            yield 0
            return
        stop = math.ceil((offset[axis] + size[axis]) / first[axis])
        yield from range(
            offset[axis] // first[axis], min(stop, self._snapshot.manifest["world_size"])
        )

    def _shard(self, slot: int) -> "_Shard":
        if slot not in self._open:
            path = self._snapshot.folder / with_slot(self._snapshot, slot).shard(slot)["file"]
            try:
                self._open[slot] = _Shard(self.enter_context(mapped(path)))
            except (OSError, ValueError) as error:
                raise RestoreError(f"{path}: cannot be read: {error}") from None
        return self._open[slot]


class _Shard:
    """A mapped shard, and where its parts lie in their whole tensors."""

    def __init__(self, data: memoryview) -> None:
        self.data = data
        self._header = read_header(data, "shard")
        self._offsets = dict(_part_offsets(json.loads(self._header.metadata)["tree"]))

    def extent(self, name: str) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Return offset and size of this shard's part of a tensor."""
        if name not in self._offsets:
            raise RestoreError(f"not every rank had a part of {name}: {EXPORT_ADVICE}")
        return self._offsets[name], tuple(self._header.tensors[name]["shape"])

    def tensor(self, name: str) -> Any:
        """Return that part, without reading it."""
        return tensor_view(self.data, self._header.start, self._header.tensors[name])


def _part_offsets(value: Any) -> Iterator[tuple[str, tuple[int, ...]]]:
    """Yield name and offset of each part in a shard's encoded tree."""
    if isinstance(value, Mapping) and isinstance(value.get("$part"), str):
        yield value["$part"], tuple(value["offset"])
    elif isinstance(value, Mapping | list):
        for inner in value.values() if isinstance(value, Mapping) else value:
            yield from _part_offsets(inner)


def _box(tensor: Any, offset: Any, size: Any) -> Any:
    return tensor[tuple(slice(at, at + length) for at, length in zip(offset, size, strict=True))]
