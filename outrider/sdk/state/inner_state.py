"""Find the attributes of attached modules and optimizers that their `state_dict` leaves out.

Most of them are settings, caches or the outputs of the last pass, which a restart does not lose.
"""

import argparse
import collections
import dataclasses
import dis
import itertools
import re
import types
import weakref
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from outrider.sdk.state.generator_state import GeneratorState, is_generator
from outrider.sdk.state.script_objects import attributes_of, running_code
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
    owner: "weakref.ref[Any]"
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
        found += [
            InnerAttribute(f"{name}.{key}", weakref.ref(owner), key, key in buffers)
            for key in (*buffers, *keys)
        ]
    return found[:_ATTRIBUTES_MAX]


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


def is_overwritten(attribute: InnerAttribute, state: TrainingState) -> bool:
    """Return whether the code assigns an attribute before it uses it, so that no value is lost.

    That is an output that a module keeps for its caller, or a setting that the script derives from
    the step. The bytecode of the attached classes and of the running functions shows it.
    """
    own = _code_of(type(attribute.owner()))
    classes = {type(owner) for _, owner in _owners(state)}
    others = {*running_code(), *(code for kind in classes for code in _code_of(kind))} - own
    inside, outside = ([_uses(code, attribute.key) for code in codes] for codes in (own, others))
    if any("rw" in uses for uses in (*inside, *outside)):
        return False
    is_assigned_inside = any("w" in uses for uses in inside)
    is_assigned_outside = any("w" in uses for uses in outside)
    if any(uses.startswith("r") for uses in inside):
        return is_assigned_outside and not is_assigned_inside
    return is_assigned_inside or is_assigned_outside


def _uses(code: types.CodeType, key: str) -> str:
    """Return how a function uses attributes of this name, in order: `r` reads and `w` writes."""
    if key not in code.co_names:
        return ""
    # A constant with the name is most likely the argument of `getattr`.
    letters = {"LOAD_ATTR": "r", "LOAD_METHOD": "r", "LOAD_CONST": "r", "STORE_ATTR": "w"}
    steps = (step for step in dis.get_instructions(code) if step.argval == key)
    return "".join(letters.get(step.opname, "") for step in steps)


def _code_of(kind: type) -> frozenset[types.CodeType]:
    """Return the code of a class's methods, without those that only set it up."""
    found = set()
    for base in kind.__mro__:
        for name, member in vars(base).items():
            function = member.fget if isinstance(member, property) else member
            while name != "__init__" and isinstance(function, types.FunctionType):
                found.add(function.__code__)
                function = getattr(function, "__wrapped__", None)
    return frozenset(found)
