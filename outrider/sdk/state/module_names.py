"""Relate the names under which a module's tensors are saved to those of the unwrapped module.

A shard has a sharded tensor once, under a name with the prefixes of wrappers. The unwrapped module
has no such prefixes, and a name for each use of a tied tensor.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from outrider.sdk.state import sharding
from outrider.sdk.state.hooked_names import hooked_names
from outrider.snapshots.shard import StateDict, TensorPart
from outrider.snapshots.tensor_names import plain_name

#: DeepSpeed's engines.
ENGINES: Final = ("DeepSpeedEngine", "PipelineEngine")
#: Classes that have the user's module in the attribute `module`.
WRAPPERS: Final = ("DistributedDataParallel", "DataParallel", "Float16Module", *ENGINES)


def saved_names(module: Any, listed: Mapping[str, Any], *, in_place: bool) -> dict[str, str]:
    """Return each name in the unwrapped module -> the name under which that tensor is saved.

    Args:
        listed: the tensors that are saved.
        in_place: they were not listed by `state_dict`, which has all names of a tied tensor.
    """
    names = {name: name for name in listed}
    if in_place:
        first: dict[int, str] = {}
        for name, tensor in sharding.every_name(module).items():
            names.setdefault(name, first.setdefault(id(tensor), name))
    unwrapped = _unwrapping(module)
    return {unwrapped(name): saved for name, saved in names.items()}


def _unwrapping(module: Any) -> Callable[[str], str]:
    """Return a function that takes the prefixes of wrappers out of a name in this module."""
    inner = [
        f"{path}.module."
        for path, submodule in module.named_modules(remove_duplicate=False)
        if type(submodule).__name__ in WRAPPERS
    ]
    prefixes = [plain_name(prefix) for prefix in reversed(inner)]

    def unwrapped(name: str) -> str:
        name = plain_name(name)
        for prefix in prefixes:
            if name.startswith(prefix):
                name = prefix.removesuffix("module.") + name.removeprefix(prefix)
        return name

    return unwrapped


def renamed(module: Any, names: Mapping[str, str]) -> dict[str, str] | str:
    """Return a sharded module's `saved_names` as its `state_dict` has them, or why that is unknown.

    Empty: they are the same. A tensor that the `state_dict` leaves out keeps its name.
    """
    unwrapped = _unwrapping(module)
    try:
        hooked = {unwrapped(key): unwrapped(name) for key, name in hooked_names(module).items()}
        left_out = names.keys() - hooked.values()
        found = {name: saved for name, saved in names.items() if name in left_out}
        found |= {key: names[name] for key, name in hooked.items()}
    except Exception as error:  # the script's own code; only the export needs the names
        return " ".join(str(error).split())[:200] or repr(error)
    return {} if found == names else found


def named_buffers(module: Any, listed: Mapping[str, Any]) -> Iterator[tuple[Any, str, str]]:
    """Yield submodule, key and name of each saved buffer, once for each name that it is listed by.

    Args:
        listed: the tensors that are saved. Wrappers and hooks may have changed their names.
    """
    paths: dict[tuple[int, str], tuple[Any, list[str]]] = {}
    for prefix, inner in module.named_modules(remove_duplicate=False):
        for key, buffer in inner._buffers.items():
            if buffer is not None and key not in inner._non_persistent_buffers_set:
                _, own = paths.setdefault((id(inner), key), (inner, []))
                own.append(f"{prefix}.{key}" if prefix else key)
    listed_as: dict[int, list[str]] = {}
    for name, tensor in listed.items():
        listed_as.setdefault(id(tensor), []).append(name)
    for (_, key), (inner, own) in paths.items():
        found = listed_as.get(id(inner._buffers[key]), own[:1])
        plain = set(map(plain_name, own))  # another module may have the same tensor for now
        for name in [name for name in found if plain_name(name) in plain] or found:
            yield inner, key, name


def aliases(names: Mapping[str, str]) -> dict[str, str]:
    """Return the `saved_names` of the tensors that have a name which `plain_name` does not give."""
    aliased = {saved for name, saved in names.items() if name != plain_name(saved)}
    return {name: saved for name, saved in names.items() if saved in aliased}


def fitted(saved: StateDict, listed: Mapping[str, Any], names: Mapping[str, str]) -> StateDict:
    """Return saved tensors under the names of a module that may have other wrappers now.

    What has no place in the module keeps its name, so that loading reports it.

    Args:
        listed, names: the module's tensors, and their `saved_names`.
    """
    if saved.keys() == listed.keys():
        return saved
    found = {name: value for name, value in saved.items() if name in listed}
    for name, value in saved.items():
        target = name if name in listed else names.get(plain_name(name), name)
        if not _is_equal(found.setdefault(target, value), value):  # they were not tied then
            found[name] = value
    tied = {id(listed[name]): value for name, value in found.items() if name in listed}
    return {name: tied[id(live)] for name, live in listed.items() if id(live) in tied} | found


def _is_equal(first: Any, second: Any) -> bool:
    first, second = (
        value.local if isinstance(value, TensorPart) else value for value in (first, second)
    )
    return first is second or bool(first.equal(second))
