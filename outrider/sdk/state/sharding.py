"""Sharded parameters (torch's DTensor): FSDP2, HSDP, tensor parallelism and their combinations.

A module whose parameters are sharded is never asked for its `state_dict`: FSDP2 moves parameters in
that call, and hooks of frameworks start collectives in it. Instead its tensors are listed by name
on the training thread, and each rank saves and restores its own parts, in place.
"""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, Final

from outrider.snapshots.errors import RestoreError, SnapshotError
from outrider.snapshots.shard import StateDict, TensorPart, part_offset

#: Placements of parameters that are sharded over data-parallel ranks only (FSDP2, HSDP).
_DATA_PARALLEL: Final = (["Shard"], ["Replicate", "Shard"])


def is_sharded(tensor: Any) -> bool:
    """Return whether this is a DTensor."""
    return hasattr(tensor, "_local_tensor") and hasattr(tensor, "device_mesh")


def has_sharded_parameters(module: Any) -> bool:
    """Return whether any parameter is a DTensor."""
    return any(map(is_sharded, named_parameters(module).values()))


def count_parts(tensor: Any) -> int:
    """Return into how many different parts a tensor is divided."""
    if not is_sharded(tensor):
        return 1
    sizes = zip(tensor.device_mesh.shape, tensor.placements, strict=True)
    return math.prod(int(size) for size, placement in sizes if not placement.is_replicate())


def is_cut_in_rank_order(tensors: Iterable[Any], world: int) -> bool:
    """Return whether the mesh of each sharded tensor has all ranks, in their order."""
    meshes = {id(x.device_mesh): x.device_mesh for x in tensors if is_sharded(x)}
    return all(mesh.mesh.flatten().tolist() == list(range(world)) for mesh in meshes.values())


def is_data_parallel(module: Any, world: int) -> bool:
    """Return whether each of `world` ranks trains the whole model on data of its own."""
    while hasattr(module, "_orig_mod"):  # compiled
        module = module._orig_mod
    if type(module).__name__ == "DistributedDataParallel":
        return bool(module.process_group.size() == world)
    if not has_sharded_parameters(module) or is_tensor_parallel(module):
        return False
    parameters = named_parameters(module).values()
    return all(
        is_sharded(parameter) and parameter.device_mesh.size() == world for parameter in parameters
    )


def is_tensor_parallel(module: Any) -> bool:
    """Return whether several ranks compute the same activations with parts of a parameter.

    Dropout must then drop the same ones on these ranks, and torch keeps their generators in step.
    """
    kinds = {kind.__name__ for submodule in module.modules() for kind in type(submodule).__mro__}
    if "FSDPModule" not in kinds or "ReplicateModule" in kinds:
        return has_sharded_parameters(module)
    return any(
        [type(placement).__name__ for placement in parameter.placements] not in _DATA_PARALLEL
        for parameter in named_parameters(module).values()
        if is_sharded(parameter)
    )


def list_tensors(module: Any, derived: Collection[int]) -> StateDict:
    """Return parameters and saved buffers by name. For the training thread only.

    Args:
        module: a model.
        derived: `id` of the parameters to leave out.

    Raises:
        SnapshotError: the module has state beside them.
    """
    # ZeRO-3 keeps this rank's part of a parameter beside it.
    found: StateDict = {
        name: getattr(parameter, "ds_tensor", parameter)
        for name, parameter in named_parameters(module).items()
        if id(parameter) not in derived
    }
    for prefix, submodule in module.named_modules():
        for key, buffer in submodule._buffers.items():
            if buffer is not None and key not in submodule._non_persistent_buffers_set:
                found[f"{prefix}.{key}" if prefix else key] = buffer
    if why := why_not_listed(module):
        raise SnapshotError(why)
    for name, tensor in found.items():
        if is_sharded(tensor) and type(tensor._local_tensor).__module__ != "torch":
            kind = type(tensor._local_tensor).__name__
            raise SnapshotError(f"the parts of parameter {name} are of type {kind}")
    return found


def holds_nothing(extra_state: Any) -> bool:
    """Return whether it is empty, as Megatron's is, and Transformer Engine's without FP8."""
    import torch

    return extra_state is None or (torch.is_tensor(extra_state) and extra_state.numel() == 0)


def why_not_listed(module: Any) -> str:
    """Return what a model saves beside its parameters and buffers; empty: nothing.

    Only modules that save in a way of their own are asked, each without its submodules and without
    the hooks of `state_dict`. For the training thread only.
    """
    import torch

    plain = torch.nn.Module
    held: set[object] = set()
    for submodule in module.modules():
        kind = type(submodule)
        saved: dict[str, Any] = {}
        if kind._save_to_state_dict is not plain._save_to_state_dict:
            try:
                submodule._save_to_state_dict(saved, "", True)
            except Exception as error:  # the script's own code
                return f"{kind.__name__} cannot be asked what it saves: {error!r}"
            # Listed anew: saving may have converted a buffer in place.
            held = {_memory_of(tensor) for tensor in _own_tensors(submodule)}
        elif kind.get_extra_state is not plain.get_extra_state:
            saved["_extra_state"] = submodule.get_extra_state()
        for name, value in saved.items():
            if not (holds_nothing(value) or (torch.is_tensor(value) and _memory_of(value) in held)):
                return f"{kind.__name__} has state beside parameters and buffers: {name}"
    return ""


def _own_tensors(module: Any) -> Iterator[Any]:
    """Yield the parameters and saved buffers, as the module and its submodules show them now."""
    yield from module.parameters()
    yield from every_name(module).values()


def _memory_of(tensor: Any) -> tuple[object, ...]:
    """Return what is the same for a tensor and a detached one, and differs for a copy."""
    local = tensor._local_tensor if is_sharded(tensor) else tensor
    if hasattr(local, "__tensor_flatten__"):  # a wrapper, without memory of its own
        return (id(local),)
    return local.data_ptr(), local.numel(), local.dtype


def drop_gathered(module: Any) -> None:
    """Free the whole parameters that FSDP2 keeps after an evaluation. All ranks call it.

    The next forward pass would use them in place of the parts that are loaded.
    """
    for submodule in module.modules():
        if any(kind.__name__ == "FSDPModule" for kind in type(submodule).__mro__):
            submodule.reshard()


def _own_parameters(module: Any) -> dict[int, Any]:
    """Return `id` of each parameter that FSDP2 has gathered -> the sharded one that is trained."""
    found = {}
    for submodule in module.modules():
        state = submodule._get_fsdp_state() if hasattr(type(submodule), "_get_fsdp_state") else None
        for group in getattr(state, "_fsdp_param_groups", ()):
            for parameter in group.fsdp_params:
                for name in ("_unsharded_param", "_sharded_post_forward_param"):
                    found[id(getattr(parameter, name, None))] = parameter.sharded_param
    return found


def named_parameters(module: Any) -> StateDict:
    """Return a module's parameters; sharded ones also while FSDP2 shows gathered ones instead."""
    own = _own_parameters(module)
    return {
        name: own.get(id(parameter), parameter) for name, parameter in module.named_parameters()
    }


def every_name(module: Any) -> StateDict:
    """Return parameters and saved buffers under each of their names: a tied one has several."""
    own = _own_parameters(module)
    found = {
        name: own.get(id(parameter), parameter)
        for name, parameter in module.named_parameters(remove_duplicate=False)
    }
    for prefix, submodule in module.named_modules(remove_duplicate=False):
        for key, buffer in submodule._buffers.items():
            if buffer is not None and key not in submodule._non_persistent_buffers_set:
                found[f"{prefix}.{key}" if prefix else key] = buffer
    return found


def load_tensors(tensors: Mapping[str, Any], saved: Mapping[str, Any]) -> None:
    """Copy saved values into a module's tensors, in place.

    Args:
        tensors: as `list_tensors` returned them.
        saved: the same names; `TensorPart` for each DTensor.

    Raises:
        RestoreError: names, shapes or offsets differ.
    """
    import torch

    if tensors.keys() != saved.keys():
        raise RestoreError(
            f"the snapshot has other tensors than the model: {_some(tensors.keys() ^ saved.keys())}"
        )
    for name, tensor in tensors.items():
        local = tensor._local_tensor if is_sharded(tensor) else tensor
        value = _local_value(name, tensor, saved[name])
        if value.shape != local.shape or value.dtype != local.dtype:
            raise RestoreError(
                f"{name} is {value.dtype} {list(value.shape)} in the snapshot, "
                f"here {local.dtype} {list(local.shape)}"
            )
        with torch.no_grad():
            local.copy_(value)


def join_optimizer_state(parameters: list[Any], saved: StateDict) -> StateDict:
    """Return a saved state in which the parts are DTensors again, as `load_state_dict` expects.

    Args:
        parameters: of the optimizer that will load it, in the order of its state.
        saved: `state_dict` of an equal optimizer, as read from a shard.

    Raises:
        RestoreError: a part does not fit its parameter.
    """
    state = {
        index: {
            key: join_part(f"{key} of parameter {index}", parameters[index], value)
            if isinstance(value, TensorPart)
            else value
            for key, value in values.items()
        }
        if isinstance(index, int) and index < len(parameters)
        else values
        for index, values in saved["state"].items()
    }
    return {**saved, "state": state}


def join_part(name: str, parameter: Any, part: TensorPart) -> Any:
    """Return a part as a DTensor that is sharded like `parameter`. Raises RestoreError."""
    from torch.distributed.tensor import DTensor

    local = _local_value(name, parameter, part)
    if local.shape != parameter._local_tensor.shape:
        raise RestoreError(f"{name} is divided in another way: start the job with the same mesh")
    return DTensor.from_local(
        local,
        parameter.device_mesh,
        parameter.placements,
        run_check=False,  # it would communicate
        shape=parameter.shape,
        stride=parameter.stride(),
    )


def _local_value(name: str, tensor: Any, value: Any) -> Any:
    """Return the saved local values, if they are at the same offset in the same whole tensor."""
    if is_sharded(tensor) != isinstance(value, TensorPart):
        raise RestoreError(f"{name} is sharded only in the snapshot, or only here")
    if not isinstance(value, TensorPart):
        return value
    shape = tuple(tensor.shape)
    offset = part_offset(tensor.shape, tensor.device_mesh, tensor.placements)
    if (value.shape, value.offset) != (shape, offset):
        raise RestoreError(
            f"{name} has the part at {list(value.offset)} of {list(value.shape)} in the snapshot, "
            f"here the one at {list(offset)} of {list(shape)}: start the job with the same mesh"
        )
    return value.local


def _some(names: Any) -> str:
    first = sorted(names)[:3]
    return ", ".join(first) + (" .." if len(names) > len(first) else "")
