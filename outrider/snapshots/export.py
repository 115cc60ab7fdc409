"""Convert a snapshot to torch's distributed checkpoint (DCP), or to safetensors. Needs torch.

No process group is needed, because each shard records where its parts lie in the whole tensors.
Names are those of `torch.distributed.checkpoint.state_dict.get_state_dict`:

    {"model": {"layers.0.weight": ..}, "optimizer": {"state": .., "param_groups": ..}}

If several models or optimizers were attached, their names follow: `model.NAME`, `optimizer.NAME`.
Of DeepSpeed and Megatron the masters are exported as the parameters; Megatron's have the names and
shapes of its own distributed checkpoints.
"""

import contextlib
import io
import math
import mmap
import os
import shutil
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch.distributed.checkpoint import FileSystemWriter
from torch.distributed.checkpoint._nested_dict import flatten_state_dict
from torch.distributed.checkpoint.default_planner import DefaultSavePlanner
from torch.distributed.checkpoint.metadata import (
    BytesStorageMetadata,
    ChunkStorageMetadata,
    Metadata,
    MetadataIndex,
    TensorProperties,
    TensorStorageMetadata,
)
from torch.distributed.checkpoint.planner import (
    SavePlan,
    TensorWriteData,
    WriteItem,
    WriteItemType,
)

from outrider.base.errors import InputError
from outrider.snapshots.errors import RestoreError
from outrider.snapshots.manifest import Fragment
from outrider.snapshots.restore import SnapshotSet
from outrider.snapshots.shard import (
    ShardContents,
    ShardLayout,
    StateDict,
    TensorPart,
    copy_pairs,
    lay_out_plain,
    mapped,
    read_facts,
    read_shard,
)
from outrider.snapshots.shard import checksums as tensor_checksums
from outrider.snapshots.tensor_names import plain_name

#: Offset of a part in the whole tensor.
Offset = tuple[int, ...]


@dataclass
class _Parts:
    """Several parts of one tensor in one shard."""

    parts: list[TensorPart] = field(default_factory=list)


def _parts_of(value: Any) -> list[TensorPart]:
    """Return the parts of a tensor that a shard has; none for a plain value."""
    if isinstance(value, torch.Tensor):
        return [TensorPart(value, tuple(value.shape), (0,) * value.dim())]
    if isinstance(value, _Parts):
        return value.parts
    return [value] if isinstance(value, TensorPart) else []


class _ShardPlanner(DefaultSavePlanner):  # type: ignore[misc]
    """Gives the writer the values of one shard."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        super().__init__()
        self._values = values

    def resolve_data(self, write_item: WriteItem) -> Any:
        """Return the part of a tensor, or a pickled plain value."""
        value = self._values[write_item.index.fqn]
        if write_item.type != WriteItemType.BYTE_IO:
            offset = tuple(write_item.index.offset)
            return next(part.local for part in _parts_of(value) if part.offset == offset)
        packed = io.BytesIO()
        torch.save(value, packed)
        return packed


class _Checkpoint:
    """Collects what all shards contribute, each part once.

    Attributes:
        entries: name -> description, as in DCP's metadata.
    """

    def __init__(self) -> None:
        self.entries: dict[str, BytesStorageMetadata | TensorStorageMetadata] = {}
        self.paths: dict[str, tuple[str | int, ...]] = {}
        self._checksums: dict[tuple[str, Offset], str] = {}

    def add(self, values: Mapping[str, Any], checksums: Mapping[str, str]) -> list[WriteItem]:
        """Return what has to be written of a shard: all that no shard before had.

        Args:
            values: by name.
            checksums: by the same name, of tensors that replicas must have in common.

        Raises:
            RestoreError: two shards have different tensors of the same name.
        """
        items = []
        for name, value in values.items():
            parts = _parts_of(value)
            if not parts and name not in self.entries:
                self.entries[name] = BytesStorageMetadata()
                items.append(WriteItem(index=MetadataIndex(name), type=WriteItemType.BYTE_IO))
            for part in parts:
                key = (name, part.offset)
                if part.local.numel() == 0 and math.prod(part.shape):  # more ranks than rows
                    continue
                if key not in self._checksums:
                    self._checksums[key] = checksums.get(name, "")
                    items.append(self._tensor(name, part))
                elif checksums.get(name, self._checksums[key]) != self._checksums[key]:
                    raise RestoreError(
                        f"{name} has other values in another shard: the ranks' models have parts "
                        "of equal names, so there is no common checkpoint"
                    )
        return items

    def _tensor(self, name: str, part: TensorPart) -> WriteItem:
        size = torch.Size(part.shape)
        chunk = ChunkStorageMetadata(offsets=torch.Size(part.offset), sizes=part.local.size())
        properties = TensorProperties.create_from_tensor(part.local)
        entry = self.entries.setdefault(name, TensorStorageMetadata(properties, size, []))
        if entry.size != size:
            raise RestoreError(f"{name} has shape {list(size)} and, elsewhere, {list(entry.size)}")
        entry.chunks.append(chunk)
        return WriteItem(
            index=MetadataIndex(name, chunk.offsets, len(entry.chunks) - 1),
            type=WriteItemType.SHARD,
            tensor_data=TensorWriteData(chunk=chunk, properties=properties, size=size),
        )


def export_dcp(snapshot: SnapshotSet, folder: Path, *, model_only: bool = False) -> int:
    """Write a snapshot as a DCP checkpoint; return the number of its tensors.

    Args:
        snapshot: whose shards were checked.
        folder: created; must be empty if it exists.
        model_only: leave the optimizers out.

    Raises:
        InputError: the folder is not empty or cannot be written.
        RestoreError: the shards do not fit together.
    """
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if any(folder.iterdir()):
            raise InputError("is not empty", file=str(folder))
        try:
            return _export(snapshot, folder, ("optimizer",) if model_only else ())
        except BaseException:
            shutil.rmtree(folder, ignore_errors=True)
            raise
    except OSError as error:
        raise InputError(f"cannot be written: {error.strerror}", file=str(folder)) from None


def _export(snapshot: SnapshotSet, folder: Path, without: tuple[str, ...]) -> int:
    writer = FileSystemWriter(folder, overwrite=False)
    writer.set_up_storage_writer(is_coordinator=True)
    checkpoint = _Checkpoint()
    results = []
    for number, (values, checksums) in enumerate(_values_by_shard(snapshot, without)):
        flat, paths = flatten_state_dict(values)
        checkpoint.paths.update(paths)
        plan = SavePlan(checkpoint.add(flat, checksums))
        # The prefix is the number of the plan, so plans of earlier shards are left empty.
        plan = writer.prepare_global_plan([SavePlan([])] * number + [plan])[-1]
        results.append(writer.write_data(plan, _ShardPlanner(flat)).wait())
    _check_whole(checkpoint.entries)
    metadata = Metadata(checkpoint.entries, planner_data=checkpoint.paths)
    writer.finish(metadata, results)
    return sum(isinstance(entry, TensorStorageMetadata) for entry in checkpoint.entries.values())


def export_safetensors(snapshot: SnapshotSet, path: Path) -> int:
    """Write the models' weights and buffers as one safetensors file; return how many tensors.

    The names are those of the unwrapped model's `state_dict`; of several models, each after its own
    name. The shards are read twice: for the header, which comes first, and for the values.

    Raises:
        InputError: the file exists or cannot be written.
        RestoreError: the shards do not fit together.
    """
    if path.exists():
        raise InputError("exists already", file=str(path))
    checkpoint = _Checkpoint()
    for weights, checksums in _weights_by_shard(snapshot):
        checkpoint.add(weights, checksums)
    _check_whole(checkpoint.entries)
    shapes = {
        name: torch.empty(entry.size, dtype=entry.properties.dtype, device="meta")
        for name, entry in checkpoint.entries.items()
    }
    layout = lay_out_plain(shapes, {"format": "pt"})  # transformers asks for this entry
    partial = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with partial.open("w+b") as file:
            os.posix_fallocate(file.fileno(), 0, layout.total_bytes)
            with mmap.mmap(file.fileno(), 0) as memory:
                _fill(layout, memory, snapshot)
        partial.replace(path)
    except OSError as error:
        raise InputError(f"cannot be written: {error.strerror}", file=str(path)) from None
    finally:
        with contextlib.suppress(OSError):
            partial.unlink()
    return len(shapes)


def _fill(layout: ShardLayout, memory: mmap.mmap, snapshot: SnapshotSet) -> None:
    names = [placed.name for placed in layout.tensors if placed.size]
    targets = dict(zip(names, (pair[0] for pair in copy_pairs(layout, memory, 0)), strict=True))
    written = set()  # of buffers that differ between ranks, the first rank's count
    for weights, _ in _weights_by_shard(snapshot):
        for name, value in weights.items():
            for local, _, offset in _parts_of(value):
                if local.numel() and (name, offset) not in written:
                    written.add((name, offset))
                    ends = map(sum, zip(offset, local.shape, strict=True))
                    targets[name][tuple(map(slice, offset, ends, strict=False))].copy_(local)


def _weights_by_shard(
    snapshot: SnapshotSet,
) -> Iterator[tuple[Mapping[str, Any], Mapping[str, str]]]:
    """Yield the models' tensors in each shard, and their checksums, without the prefix `model.`."""
    for values, checksums in _values_by_shard(snapshot, ("optimizer",)):
        flat = flatten_state_dict(values)[0]
        yield (
            {
                name.removeprefix("model."): value
                for name, value in flat.items()
                if _parts_of(value)
            },
            {name.removeprefix("model."): checksum for name, checksum in checksums.items()},
        )


def why_other_names(snapshot: SnapshotSet) -> str:
    """Return why an export may lack the names of a model's `state_dict`; empty: it has them."""
    for slot in _first_slots(snapshot):
        with mapped(
            snapshot.base_path(slot) or snapshot.folder / snapshot.shard(slot)["file"]
        ) as data:
            renamed = read_facts(data).get("renamed", {})
        if why := next((why for why in renamed.values() if isinstance(why, str)), ""):
            return why
    return ""


def _first_slots(snapshot: SnapshotSet) -> Collection[int]:
    """Return the first slot that each whole shard serves."""
    first: dict[int, int] = {}
    for slot in range(snapshot.manifest["world_size"]):
        first.setdefault(snapshot.sources(slot)[-1], slot)
    return first.values()


def _values_by_shard(
    snapshot: SnapshotSet, without: tuple[str, ...]
) -> Iterator[tuple[Mapping[str, Any], Mapping[str, str]]]:
    """Yield `_named_values` of each whole shard, with the buffers of the first rank it serves."""
    for slot in _first_slots(snapshot):
        path = snapshot.folder / snapshot.shard(slot)["file"]
        base = snapshot.base_path(slot)
        with mapped(base or path) as data:
            checksums = tensor_checksums(data, ("model/",))
            facts = read_facts(data)
        yield _named_values(read_shard(path, without, base=base)._replace(facts=facts), checksums)


def _check_whole(entries: Mapping[str, Any]) -> None:
    """Check that the parts of each tensor cover it."""
    for name, entry in entries.items():
        if isinstance(entry, TensorStorageMetadata):
            found = sum(chunk.sizes.numel() for chunk in entry.chunks)
            if found != entry.size.numel():
                raise RestoreError(f"{name} has {found} of {entry.size.numel()} values")


def _named_values(
    contents: ShardContents, checksums: Mapping[str, str]
) -> tuple[Mapping[str, Any], Mapping[str, str]]:
    """Return a shard's values as torch's `get_state_dict` does, and checksums of the parameters."""
    tree, facts, _ = contents
    values: StateDict = {}
    models = tree["model"]
    prefixes = {name: "model" if len(models) == 1 else f"model.{name}" for name in models}
    buffers = set(facts.get("buffers", ()))
    named = {}
    for name, tensors in models.items():
        values[prefixes[name]] = dict(tensors)
        for tensor in tensors:
            own = f"model/{name}/{tensor}"
            if own in checksums and own not in buffers:
                named[f"{prefixes[name]}.{tensor}"] = checksums[own]
    if "fragments" in facts:
        _add_masters(contents, values)
    names_of = {
        name: _exported_names(values[prefix], facts.get("aliases", {}).get(name, {}))
        for name, prefix in prefixes.items()
    }
    exported: dict[str, str] = {}
    for name, prefix in prefixes.items():
        hooked = facts.get("renamed", {}).get(name)
        keys = (
            _exported_names(values[prefix], hooked) if isinstance(hooked, dict) else names_of[name]
        )
        values[prefix] = {new: values[prefix][old] for new, old in keys.items()}
        exported |= {f"{prefix}.{new}": f"{prefix}.{old}" for new, old in keys.items()}
    named = {new: named[old] for new, old in exported.items() if old in named}
    # Of a tied parameter's names the first counts, as in torch's `get_optimizer_state_dict`.
    first = {
        f"model/{name}/{old}": new
        for name, table in names_of.items()
        for new, old in reversed(table.items())
    }
    optimizers = {} if "fragments" in facts else tree.get("optimizer", {})
    for name, state in optimizers.items():
        prefix = "optimizer" if len(optimizers) == 1 else f"optimizer.{name}"
        if name not in facts.get("parameters", {}):
            raise RestoreError("the snapshot was made by a version that does not name parameters")
        names = [first.get(path, "") for path in facts["parameters"][name]]
        for index, tensor in tree.get("masters", {}).get(name, {}).items():  # outside the models
            names[int(index)] = f"{prefix}.{index}"
            values.setdefault("parameters", {})[f"{prefix}.{index}"] = tensor
        if not all(names):
            raise RestoreError("the optimizer's master copies have no names: use --model-only")
        values[prefix] = {
            "state": {names[index]: dict(values) for index, values in state["state"].items()},
            "param_groups": [
                {**group, "params": [names[index] for index in group["params"]]}
                for group in state["param_groups"]
            ],
        }
    return values, named


def _exported_names(saved: Collection[str], aliases: Mapping[str, str]) -> dict[str, str]:
    """Return name in the unwrapped model -> name in the shard."""
    renamed = set(aliases.values())
    names = {plain_name(old): old for old in saved if old not in renamed}
    return names | {new: old for new, old in aliases.items() if old in saved}


def _add_masters(contents: ShardContents, models: StateDict) -> None:
    """Add the parameters and moments that lie in flat tensors to the models' other values."""
    tree, facts, _ = contents
    weights = models.setdefault("model", {})
    moments: dict[str, StateDict] = {}
    for name, fragments in facts["fragments"].items():
        if not fragments:
            raise RestoreError("it is not known where this job's parts lie in the whole model")
        for fragment in map(Fragment._make, fragments):
            if fragment.master is None:
                if parts := list(_cut(weights.pop(fragment.name), fragment)):
                    weights[fragment.name] = _Parts(parts)
                continue
            master = tree["masters"][name][str(fragment.master)]
            weights.setdefault(fragment.name, _Parts()).parts += _cut(master, fragment)
            if "optimizer" not in tree:
                continue
            own = moments.setdefault(plain_name(fragment.name), {})
            for key, value in tree["optimizer"][name]["state"].get(fragment.master, {}).items():
                if getattr(value, "shape", None) == master.shape:
                    own.setdefault(key, _Parts()).parts += _cut(value, fragment)
                else:
                    own[key] = value
    if moments:
        models["optimizer"] = {"state": moments}


def _cut(flat: Any, fragment: Fragment) -> Iterator[TensorPart]:
    """Cut consecutive values into boxes, as DCP stores them: the rest of a row, whole rows, .."""
    values = flat.reshape(-1)[fragment.at : fragment.at + fragment.length]
    size = fragment.size
    if not size:
        yield TensorPart(values.view(()), (), ())
        return
    strides = [math.prod(size[axis + 1 :]) for axis in range(len(size))]
    start = fragment.start
    while len(values):
        index = [start // stride % length for stride, length in zip(strides, size, strict=True)]
        axis = next(
            at for at, stride in enumerate(strides) if start % stride == 0 and stride <= len(values)
        )
        rows = min(len(values) // strides[axis], size[axis] - index[axis])
        count = rows * strides[axis]
        box = values[:count].view(*[1] * axis, rows, *size[axis + 1 :])
        offset = tuple(map(sum, zip(fragment.offset, index, strict=True)))
        yield TensorPart(box.clone(), tuple(fragment.shape), offset)
        values = values[count:]
        start += count
