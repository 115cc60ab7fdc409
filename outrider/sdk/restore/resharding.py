"""Divide the sharded tensors of a snapshot among another number of ranks.

A rank begins with one old rank's shard, which has all that is not sharded. For each sharded tensor,
torch's distributed checkpoint planner computes which pieces of the old parts make up its new one.
Only those pieces are read, so a rank opens a few shards however many the snapshot has.
"""

from typing import Any

from outrider.sdk.restore.old_shards import OldShards
from outrider.sdk.state import live_types
from outrider.sdk.state.sharding import is_sharded
from outrider.sdk.state.stamp import tensors_in
from outrider.sdk.state.training_state import TrainingState
from outrider.snapshots.errors import RestoreError
from outrider.snapshots.shard import StateDict, TensorPart, part_offset


def reshard(shards: OldShards, tree: StateDict, state: TrainingState) -> None:
    """Put this rank's parts in place of the old ones, in the tree of an old shard.

    Raises:
        RestoreError: the old parts do not make up the new ones.
    """
    for kind, name in state.listed_tensors:
        saved = tree[kind].get(name, {})
        for key in saved:
            if (live := state.tensor_saved_as((kind, name), key)) is not None:
                saved[key] = _load(shards, f"{kind}/{name}/{key}", saved[key], live)
    for name, optimizer in state.optimizers.items():
        saved = tree["optimizer"].get(name, {}).get("state", {})
        outside = tree.get("masters", {}).get(name, {})
        for index, parameter in enumerate(optimizer.trained()):
            if (key := str(index)) in outside:
                outside[key] = _load(shards, f"masters/{name}/{key}", outside[key], parameter)
            for key, value in saved.get(index, {}).items():
                is_moment = tuple(getattr(value, "shape", ())) == tuple(parameter.shape)
                if isinstance(value, TensorPart) or (is_moment and parameter.dim()):
                    path = f"optimizer/{name}/state/{index}/{key}"
                    saved[index][key] = _load(shards, path, value, parameter)
    _reshard_objects(shards, tree, state)


def _reshard_objects(shards: OldShards, tree: StateDict, state: TrainingState) -> None:
    """Do so for the objects that are no modules, such as a list of averages in `extra`."""
    parameters = state.model_tensors()
    is_divided = any(map(is_sharded, parameters))

    def divide(name: str, saved: Any, live: Any) -> Any:
        if isinstance(saved, TensorPart) and not hasattr(live, "data_ptr"):
            live = live_types.sharded_like(name, saved, parameters)
        return _load(shards, name, saved, live)

    for kind, objects in state.others.items():
        for name, stateful in objects.items():
            saved = tree[kind].get(name)
            is_module = (kind, name) in state.listed_tensors
            may_be_divided = is_divided and tensors_in([saved])
            if not is_module and (may_be_divided or live_types.is_incomplete(saved)):
                live = live_types.state_before_load(stateful)
                tree[kind][name] = live_types.convert_tensors(f"{kind}/{name}", saved, live, divide)


def _load(shards: OldShards, name: str, saved: Any, live: Any) -> Any:
    """Return the values of the tensor `name` that belong where this rank has `live`."""
    if not (isinstance(saved, TensorPart) or is_sharded(live)):
        return saved
    shape = tuple(live.shape)
    if tuple(saved.shape) != shape:
        raise RestoreError(f"{name} has shape {list(saved.shape)}, here {list(shape)}")
    if not is_sharded(live):
        return _read(shards, name, saved, (0,) * len(shape), shape)
    offset = part_offset(live.shape, live.device_mesh, live.placements)
    size = tuple(live._local_tensor.shape)
    if isinstance(saved, TensorPart):
        return TensorPart(_read(shards, name, saved, offset, size), shape, offset)
    return TensorPart(_box(saved, offset, size).clone(), shape, offset)


def _read(
    shards: OldShards, name: str, saved: TensorPart, offset: tuple[int, ...], size: tuple[int, ...]
) -> Any:
    import torch
    from torch.distributed.checkpoint import metadata
    from torch.distributed.checkpoint.planner_helpers import create_read_items_for_chunk_list

    def chunk(at: tuple[int, ...], lengths: tuple[int, ...]) -> Any:
        return metadata.ChunkStorageMetadata(torch.Size(at), torch.Size(lengths))

    if type(saved.local) is not torch.Tensor:
        raise RestoreError(f"the parts of {name} are of type {type(saved.local).__name__}")
    result = torch.empty(size, dtype=saved.local.dtype)
    if not result.numel():
        return result
    # By extent, so that no value is counted twice.
    holders = {
        extent: shard
        for shard in map(shards.of, shards.slots_with(name, offset, size))
        if (extent := shard.extent(name)) is not None
    }
    stored = metadata.TensorStorageMetadata(
        metadata.TensorProperties(dtype=result.dtype),
        torch.Size(saved.shape),
        [chunk(*extent) for extent in holders],
    )
    sources = list(holders.values())
    count = 0
    for item in create_read_items_for_chunk_list(name, stored, [chunk(offset, size)]):
        source = sources[item.storage_index.index].tensor(name)
        piece = _box(source, item.storage_offsets, item.lengths)
        _box(result, item.dest_offsets, item.lengths).copy_(piece)
        count += piece.numel()
    if count != result.numel():
        raise RestoreError(f"{name} is not sharded as FSDP2 does it")
    return result


def _box(tensor: Any, offset: Any, size: Any) -> Any:
    return tensor[tuple(slice(at, at + length) for at, length in zip(offset, size, strict=True))]
