"""Complete a saved state with what no file holds: a DTensor's mesh, a `defaultdict`'s factory.

They are taken from the value at the same place in the live object's state.
"""

import collections
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from outrider.sdk.log import warn_once
from outrider.sdk.state import sharding
from outrider.snapshots.errors import RestoreError
from outrider.snapshots.shard import TensorPart
from outrider.snapshots.value_types import UnknownFactory, take_apart, with_content

#: (name in the shard, saved tensor or part, live value or None) -> what takes the saved one's place
Convert = Callable[[str, Any, Any], Any]


def is_incomplete(saved: Any) -> bool:
    """Return whether a saved value has anything that only live objects can complete."""
    if isinstance(saved, TensorPart) or _lacks_factory(saved):
        return True
    if isinstance(saved, dict):
        return any(map(is_incomplete, saved.values()))
    return isinstance(saved, list | tuple | collections.deque) and any(map(is_incomplete, saved))


def state_before_load(stateful: Any) -> Any:
    """Return an object's present state; None: it has none before its first step."""
    try:
        return stateful.state_dict()
    except Exception:  # the script's own code
        return None


def completed(name: str, saved: Any, live: Any, parameters: Iterable[Any]) -> Any:
    """Return a saved state with DTensors and factories. Starts no collective.

    Args:
        name: of the state in a shard.
        live: the object's present state; None: it is not known.
        parameters: of the models, as for `sharded_like`.

    Raises:
        RestoreError: a part fits no tensor of this rank.
    """

    def join(path: str, value: Any, present: Any) -> Any:
        if not isinstance(value, TensorPart):
            return value
        like = present if sharding.is_sharded(present) else sharded_like(path, value, parameters)
        return sharding.join_part(path, like, value)

    return convert_tensors(name, saved, live, join)


def sharded_like(name: str, part: TensorPart, parameters: Iterable[Any]) -> Any:
    """Return a parameter that shows how to shard a tensor which the script has not made yet.

    Raises:
        RestoreError: the parameters of its shape do not show that.
    """
    layouts = {
        (tensor.device_mesh, tensor.placements): tensor
        for tensor in parameters
        if sharding.is_sharded(tensor) and tuple(tensor.shape) == part.shape
    }
    if len(layouts) != 1:
        raise RestoreError(
            f"{name} was a DTensor, and its mesh is not known: make that tensor before the restore"
        )
    return next(iter(layouts.values()))


def convert_tensors(name: str, saved: Any, live: Any, convert: Convert) -> Any:
    """Return a copy of nested containers with converted tensors, and with the live factories."""
    if isinstance(saved, TensorPart) or hasattr(saved, "data_ptr"):
        return convert(name, saved, live)
    if not isinstance(saved, dict | list | tuple | collections.deque):
        return saved
    factory = live.default_factory if isinstance(live, collections.defaultdict) else None
    present: Mapping[Any, Any] = {}
    if isinstance(live, Mapping | list | tuple | collections.deque):
        present = dict(live if isinstance(live, Mapping) else enumerate(live))

    def item_of(key: Any, item: Any) -> Any:
        is_new = factory is not None and key not in present and _lacks_factory(item)
        inner = factory() if factory and is_new else present.get(key)
        return convert_tensors(f"{name}/{key}", item, inner, convert)

    def items_of(content: Any) -> Any:
        if isinstance(content, dict):
            return {key: item_of(key, item) for key, item in content.items()}
        return [item_of(*pair) for pair in enumerate(content)]

    typed = take_apart(saved)
    assert typed is not None
    result = with_content(typed, items_of)
    if _lacks_factory(result):
        lost = result.default_factory.name
        result.default_factory = factory
        if factory is None:
            warn_once(
                f"factory {lost}",
                f"{name} comes back without its factory {lost}: make that defaultdict before the "
                "restore, or give it a built-in type as its factory",
            )
    return result


def _lacks_factory(value: Any) -> bool:
    return isinstance(value, collections.defaultdict) and isinstance(
        value.default_factory, UnknownFactory
    )
