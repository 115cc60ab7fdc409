"""Find the attributes of attached modules and optimizers that their `state_dict` leaves out.

Most of them are settings, caches or the outputs of the last pass, which a restart does not lose.
"""

import argparse
import collections
import dataclasses
import itertools
import re
import types
import weakref
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from outrider.sdk.state.generator_state import GeneratorState, is_generator
from outrider.sdk.state.script_objects import attributes_of
from outrider.sdk.state.training_state import TrainingState

#: Bounds: attributes in all, levels of containers in one, and items at the end of a container.
_ATTRIBUTES_MAX: Final = 50_000
_DEPTH_MAX: Final = 3
_ITEMS_MAX: Final = 64
#: What torch keeps in an optimizer, also on behalf of schedulers and scalers.
TORCH_OPTIMIZER_ATTRIBUTES: Final = frozenset(
    {"state", "param_groups", "defaults", "found_inf", "grad_scale", "_step_count", "_opt_called"}
)
#: Tables that are recomputed for a longer sequence, and the length that they were made for.
CACHE_NAME: Final = re.compile(
    r"(?i)cache|mask|rotary|rope|freq|(?<![a-z])(?:cos|sin|pos|pe)(?![a-z])"
)
_SEQUENCES: Final = (list, tuple, collections.deque)


class InnerAttribute(NamedTuple):
    """An attribute of a module or an optimizer, and the expression that names it."""

    name: str
    owner: weakref.ref[Any]
    key: str
    is_buffer: bool

    def value(self) -> Any:
        """Return its present value; None: it is gone."""
        members = attributes_of(self.owner())
        return (members.get("_buffers", {}) if self.is_buffer else members).get(self.key)

    @property
    def is_named_as_cache(self) -> bool:
        """Whether it or its class is named like a table that follows from the input's shape."""
        return bool(CACHE_NAME.search(f"{type(self.owner()).__name__} {self.key}"))


def inner_attributes(state: TrainingState, covered: Iterable[object]) -> list[InnerAttribute]:
    """Return the buffers that are not persistent, and the attributes that may hold plain values.

    Args:
        covered: objects whose attributes are saved in another way.
    """
    import torch

    skipped = set(map(id, covered))
    module_attributes = vars(torch.nn.Module()).keys()
    found = []
    for name, owner in _owners(state):
        if id(owner) in skipped or type(owner).__module__.startswith("torchmetrics."):
            continue
        members = attributes_of(owner)
        builtin = (
            module_attributes if isinstance(owner, torch.nn.Module) else TORCH_OPTIMIZER_ATTRIBUTES
        )
        buffers = sorted(members.get("_non_persistent_buffers_set", ()))
        keys = [key for key, value in members.items() if key not in builtin and _is_plain(value)]
        keys = [key for key in keys if key not in _computed_by_hooks(members)]
        found += [
            InnerAttribute(f"{name}.{key}", weakref.ref(owner), key, key in buffers)
            for key in (*buffers, *keys)
        ]
    return found[:_ATTRIBUTES_MAX]


def _computed_by_hooks(members: dict[str, Any]) -> set[object]:
    """Return the weights that torch's weight norm, spectral norm and pruning set in each pass."""
    return {
        attributes_of(hook).get(key)
        for hook in members.get("_forward_pre_hooks", {}).values()
        if type(hook).__module__.startswith("torch.nn.utils.")
        for key in ("name", "_tensor_name")
    }


def _owners(state: TrainingState) -> Iterator[tuple[str, Any]]:
    for name, optimizer in state.optimizers.items():
        yield "optimizer" if len(state.optimizers) == 1 else f"optimizer[{name}]", optimizer.inner
    roots = {
        "model" if len(state.models) == 1 else f"model[{name}]": model
        for name, model in state.models.items()
    }
    for name, stateful in state.others["extra"].items():
        if hasattr(type(stateful), "named_modules"):
            roots[f"extra[{name!r}]"] = stateful
    for name, root in roots.items():
        yield from root.named_modules(prefix=name)


def _is_plain(value: object) -> bool:
    is_container = issubclass(type(value), (*_SEQUENCES, dict)) or _is_record(value)
    return value is None or _is_leaf(value) or is_container


def _is_record(value: object) -> bool:
    """Return whether a value is a namespace, or a dataclass that the Trainer does not set."""
    kind = type(value)
    is_dataclass = dataclasses.is_dataclass(kind) and not hasattr(kind, "from_pretrained")
    return is_dataclass or issubclass(kind, types.SimpleNamespace | argparse.Namespace)


def _is_leaf(value: object) -> bool:
    import torch

    kind = type(value)
    is_array = kind.__module__ == "numpy" and hasattr(kind, "tobytes")
    return issubclass(kind, int | float | torch.Tensor) or is_array or is_generator(value)


def leaves(value: Any, path: tuple[object, ...] = ()) -> Iterator[tuple[tuple[object, ...], Any]]:
    """Yield the numbers, tensors and generators in a value, and the lengths of its lists."""
    kind = type(value)
    if _is_leaf(value):
        yield path, value
    elif len(path) >= _DEPTH_MAX:
        return
    elif issubclass(kind, _SEQUENCES):
        yield (*path, "length"), len(value)
        for index, item in enumerate(itertools.islice(reversed(value), _ITEMS_MAX)):
            yield from leaves(item, (*path, index))
    elif issubclass(kind, dict) or _is_record(value):
        members = value if issubclass(kind, dict) else attributes_of(value)
        for key, item in list(itertools.islice(dict.items(members), _ITEMS_MAX)):
            yield from leaves(item, (*path, key if type(key) in (str, int) else id(key)))


def is_saved_elsewhere(attribute: InnerAttribute, state: TrainingState) -> bool:
    """Return whether an attached object has the attribute's value, or its name, in its state."""
    import torch

    value = attribute.value()
    extra = state.others["extra"].values()
    if any(isinstance(item, GeneratorState) and item.generator is value for item in extra):
        return True
    holders = [*extra, *state.others["scheduler"].values()]
    states = [holder.state_dict() for holder in holders if not hasattr(holder, "named_parameters")]
    states += [
        optimizer.state_dict()
        for optimizer in state.optimizers.values()
        if type(optimizer.inner).state_dict is not torch.optim.Optimizer.state_dict
        and optimizer.inner is attribute.owner()
    ]
    is_shared = not isinstance(value, int | float | None)
    return any(
        (is_shared and item is value) or str(key).strip("_") == attribute.key.strip("_")
        for key, item in _entries(states, 5)
    )


def _entries(value: Any, depth: int) -> Iterator[tuple[object, Any]]:
    if depth and isinstance(value, dict | list | tuple):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield key, item
            yield from _entries(item, depth - 1)
