"""Read a script's state from its live objects, under the names that it has for them.

No `state_dict` is called: what that leaves out is what a resume loses.
"""

import argparse
import collections
import functools
import itertools
import random
import re
import sys
import types
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

import torch

from outrider.protocol.resume_trace import RecordedValue, ValueKind
from outrider.sdk.probe.value_text import describe, describe_random_state, plain_tensors
from outrider.sdk.state.generator_state import is_generator
from outrider.sdk.state.inner_state import CACHE_NAME, TORCH_OPTIMIZER_ATTRIBUTES
from outrider.sdk.state.script_objects import (
    INSTALLED,
    NOT_FOLLOWED,
    SCALARS,
    attributes_of,
    frame_variables,
    script_frames,
)

#: Bounds: attributes from a variable, objects in all, levels of containers, and items of one.
_DEPTH_MAX: Final = 5
_OBJECTS_MAX: Final = 20_000
_LEVELS_MAX: Final = 3
_ITEMS_MAX: Final = 64
#: A larger variable is most likely a data set.
_VARIABLE_BYTES_MAX: Final = 1 << 20
_CONTAINERS: Final = (dict, list, tuple, collections.deque)
_MODULE_ATTRIBUTES: Final = frozenset(vars(torch.nn.Module())) - {"training"}
#: Schedulers and scalers of other libraries have no base class in common with torch's.
_CLASS_NAMES: Final = {
    ValueKind.SCHEDULER: re.compile(r"Schedul"),
    ValueKind.SCALER: re.compile(r"(Grad|Loss)Scaler"),
}
#: A scheduler that is rebuilt from `last_epoch` counts its calls from 0, without any effect.
_BOOKKEEPING: Final = TORCH_OPTIMIZER_ATTRIBUTES | {"_last_lr"}


class _Found(NamedTuple):
    name: str
    value: Any


def read_state(optimizers: Iterable[Any], models: Iterable[Any]) -> dict[str, RecordedValue]:
    """Return all values by name. For the training thread.

    Args:
        optimizers, models: those in use, in case that no variable leads to them.
    """
    variables, frameworks = _roots()
    in_use = [_Found(type(value).__name__, value) for value in (*optimizers, *models)]
    objects = _search([variables, in_use, frameworks])
    state = _State()
    modules = [found for found in objects if issubclass(type(found.value), torch.nn.Module)]
    # A layer is named after its model, also if a loop has left it in a variable.
    inner = {id(child) for found in modules for child in _children(found.value).values()}
    for name, module in modules:
        if id(module) not in inner:
            state.add_module(name, name, module)
    for name, value in objects:
        if issubclass(type(value), torch.optim.Optimizer):
            state.add_optimizer(name, value)
    state.add_default_generators()
    for name, value in objects:
        state.add_object(name, value)
    for name, value in variables:
        state.add_variable(name, name, value)
    return state.values


def leaves(name: str, value: Any, levels: int = _LEVELS_MAX) -> Iterator[_Found]:
    """Yield what nested containers hold, each with the expression that selects it."""
    if issubclass(type(value), collections.UserDict):  # such as the output of a tokenizer
        value = attributes_of(value).get("data")
    if not issubclass(type(value), _CONTAINERS):
        yield _Found(name, value)
    elif levels:
        for key, item in _items(value, _ITEMS_MAX):
            if type(key) in (str, int):
                yield from leaves(f"{name}[{key!r}]", item, levels - 1)


def _lengths(name: str, value: Any, levels: int = _LEVELS_MAX) -> Iterator[tuple[str, int]]:
    """Yield the length of each nested container: an item that one run lacks is not compared."""
    if levels and issubclass(type(value), (*_CONTAINERS, set, frozenset)):
        yield f"len({name})", len(value)
        for key, item in _items(value, _ITEMS_MAX) if isinstance(value, _CONTAINERS) else ():
            if type(key) in (str, int):
                yield from _lengths(f"{name}[{key!r}]", item, levels - 1)


def _items(container: Any, count: int) -> list[tuple[Any, Any]]:
    items = dict.items(container) if isinstance(container, dict) else enumerate(container)
    return list(itertools.islice(items, count))


def _roots() -> tuple[list[_Found], list[_Found]]:
    """Return the script's variables, and the objects of libraries whose methods are running."""
    variables = dict(vars(sys.modules["__main__"]))
    frameworks = []
    for frame in reversed(script_frames()):
        code = frame.f_code
        is_own = _is_own_module(str(frame.f_globals.get("__name__")))
        for name, value in frame_variables(frame):
            if not is_own:
                if name == "self":
                    frameworks.append(_Found(type(value).__name__, value))
            elif variables.setdefault(name, value) is not value:
                variables[f"{code.co_name}:{name}"] = value
    named = [_Found(*item) for item in variables.items() if not item[0].startswith("__")]
    return named, frameworks


@functools.cache
def _is_own_module(name: str) -> bool:
    file = getattr(sys.modules.get(name), "__file__", None)
    return name == "__main__" or bool(file and not INSTALLED.search(file))


def _children(module: Any) -> dict[str, Any]:
    children = attributes_of(module).get("_modules", {})
    return {key: child for key, child in children.items() if child is not None}


def _search(groups: Iterable[list[_Found]]) -> list[_Found]:
    """Return each object once, under the name with the fewest attributes in its first group."""
    found: dict[int, _Found] = {}
    for roots in groups:
        queue = collections.deque((root, 0) for root in roots)
        limit = len(found) + _OBJECTS_MAX
        while queue and len(found) < limit:
            member, depth = queue.popleft()
            for name, value in leaves(*member):
                if id(value) in found or not _is_searched(type(value)):
                    continue
                found[id(value)] = _Found(name, value)
                members = attributes_of(value) if depth < _DEPTH_MAX else {}
                if issubclass(type(value), torch.nn.Module):
                    members = _children(value) | {
                        key: item for key, item in members.items() if key not in _MODULE_ATTRIBUTES
                    }
                queue += (
                    (_Found(f"{name}.{key}", item), depth + 1)
                    for key, item in members.items()
                    if type(item) not in SCALARS
                )
    return list(found.values())


def _is_searched(kind: Any) -> bool:
    package = str(kind.__module__).partition(".")[0]
    if package in ("outrider", "logging", "threading", "unittest", "tempfile"):
        return False
    return kind not in SCALARS and not issubclass(kind, (*NOT_FOLLOWED, torch.Tensor))


def _kind_of_attributes(kind: Any) -> ValueKind | None:
    if issubclass(kind, torch.optim.Optimizer):
        return ValueKind.OPTIMIZER_ATTRIBUTE
    if hasattr(kind, "state_dict") or hasattr(kind, "step"):
        for value_kind, pattern in _CLASS_NAMES.items():
            if any(pattern.search(base.__name__) for base in kind.__mro__):
                return value_kind
    records = (argparse.Namespace, types.SimpleNamespace, torch.utils.data.Sampler)
    is_own = issubclass(kind, records) or _is_own_module(kind.__module__)
    return ValueKind.VARIABLE if is_own else None


def _address(tensor: Any) -> int:
    return next((int(part.data_ptr()) for part in plain_tensors(tensor)), 0)


class _State:
    """Collects values. A tensor of a module or an optimizer is not added under other names."""

    def __init__(self) -> None:
        self.values: dict[str, RecordedValue] = {}
        self._addresses: set[int] = set()
        self._modules: set[int] = set()
        self._parameter_names: dict[int, str] = {}
        self._trained_shapes: list[collections.Counter[Any]] = []

    def add_module(self, name: str, owner: str, module: Any) -> None:
        if id(module) in self._modules:
            return
        self._modules.add(id(module))
        members = attributes_of(module)
        for key, parameter in members.get("_parameters", {}).items():
            self._add_parameter(f"{name}.{key}", owner, parameter)
        for key, buffer in members.get("_buffers", {}).items():
            is_saved = key not in members.get("_non_persistent_buffers_set", ())
            is_cache = not is_saved and CACHE_NAME.search(f"{type(module).__name__} {key}")
            kind = ValueKind.VARIABLE if is_cache else ValueKind.BUFFER
            self._add(f"{name}.{key}", kind, owner, buffer)
        if name == owner:
            self._add(f"{name}.training", ValueKind.VARIABLE, owner, members.get("training"))
        for key, child in _children(module).items():
            self.add_module(f"{name}[{key}]" if key.isdigit() else f"{name}.{key}", owner, child)

    def _add_parameter(self, name: str, owner: str, parameter: Any) -> None:
        if parameter is not None and id(parameter) not in self._parameter_names:
            self._parameter_names[id(parameter)] = name
            self._add(name, ValueKind.PARAMETER, owner, parameter)
            if parameter.is_leaf and parameter.grad is not None:
                self._add(f"{name}.grad", ValueKind.GRADIENT, owner, parameter.grad)

    def add_optimizer(self, name: str, optimizer: Any) -> None:
        members = attributes_of(optimizer)
        shapes: collections.Counter[Any] = collections.Counter()
        for number, group in enumerate(members.get("param_groups", ())):
            prefix = f"{name}.param_groups[{number}]"
            settings = {key: value for key, value in group.items() if key != "params"}
            self._add(prefix, ValueKind.HYPERPARAMETER, name, settings)
            for index, parameter in enumerate(group["params"]):
                self._add_parameter(f"{prefix}['params'][{index}]", name, parameter)
                if parameter.requires_grad and not torch.nn.parameter.is_lazy(parameter):
                    shapes[parameter.shape] += 1
        if shapes:
            self._trained_shapes.append(shapes)
        states = members.get("state", {})
        count = sum(not isinstance(state, dict) or bool(state) for state in states.values())
        self._add(f"len({name}.state)", ValueKind.OPTIMIZER, name, count)
        for key, state in states.items():
            if label := repr(key) if type(key) is str else self._parameter_names.get(id(key)):
                self._add(f"{name}.state[{label}]", ValueKind.OPTIMIZER, name, state)

    def add_default_generators(self) -> None:
        states = {
            "torch.get_rng_state()": torch.get_rng_state(),
            "random.getstate()": random.getstate(),
        }
        if numpy_random := sys.modules.get("numpy.random"):
            states["numpy.random.get_state()"] = numpy_random.get_state()
        for device in ("cuda", "xpu"):
            if (module := getattr(torch, device, None)) and module.is_initialized():
                states[f"torch.{device}.get_rng_state()"] = module.get_rng_state()
        for name, state in states.items():
            text = describe_random_state(state)
            self.values[name] = RecordedValue(ValueKind.GENERATOR, name, text)

    def add_object(self, name: str, value: Any) -> None:
        if is_generator(value):
            self.values[name] = RecordedValue(ValueKind.GENERATOR, name, describe(value) or "")
            return
        kind = _kind_of_attributes(type(value))
        for key, member in attributes_of(value).items():
            if key in _MODULE_ATTRIBUTES or (key in _BOOKKEEPING and kind != ValueKind.VARIABLE):
                continue
            if kind == ValueKind.VARIABLE:
                self.add_variable(f"{name}.{key}", name, member)
            elif not self._add_weight_copies(f"{name}.{key}", name, member) and kind:
                for label, length in _lengths(f"{name}.{key}", member):
                    self._add(label, kind, name, length)
                self._add(f"{name}.{key}", kind, name, member)

    def add_variable(self, name: str, owner: str, value: Any) -> None:
        if not self._add_weight_copies(name, owner, value):
            self._add(name, ValueKind.VARIABLE, owner, value)

    def _add_weight_copies(self, name: str, owner: str, value: Any) -> bool:
        """Add a container if it has a tensor like each trained one, as a moving average does."""
        if not issubclass(type(value), _CONTAINERS):
            return False
        if not all(issubclass(type(item), torch.Tensor) for _, item in _items(value, 1)):
            return False
        copies = {
            key if type(key) is str else index: item
            for index, (key, item) in enumerate(_items(value, _OBJECTS_MAX))
            if issubclass(type(item), torch.Tensor) and _address(item) not in self._addresses
        }
        shapes = collections.Counter(item.shape for item in copies.values())
        if not any(trained <= shapes for trained in self._trained_shapes):
            return False
        for key, item in copies.items():
            self._add(f"{name}[{key!r}]", ValueKind.WEIGHT_COPY, owner, item)
        return True

    def _add(self, name: str, kind: ValueKind, owner: str, value: Any) -> None:
        if type(value) in (list, collections.deque):
            self._add(f"len({name})", kind, owner, len(value))
        for label, leaf in leaves(name, value):
            size_bytes = 0
            if issubclass(type(leaf), torch.Tensor):
                size_bytes = sum(part.nbytes for part in plain_tensors(leaf))
                if kind not in (ValueKind.VARIABLE, ValueKind.WEIGHT_COPY):
                    self._addresses.add(_address(leaf))
                elif _address(leaf) in self._addresses:
                    continue
            elif type(leaf).__name__ == "ndarray":
                size_bytes = leaf.nbytes
            is_data = kind == ValueKind.VARIABLE and size_bytes > _VARIABLE_BYTES_MAX
            if not is_data and not is_generator(leaf) and (text := describe(leaf)) is not None:
                self.values.setdefault(label, RecordedValue(kind, owner, text))
