"""Read a script's state from its live objects, under the names that it has for them.

No `state_dict` is called: what that leaves out is what a resume loses.
"""

import argparse
import collections
import contextlib
import functools
import itertools
import random
import sys
import types
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import torch

from outrider.protocol.resume_trace import RecordedValue, ValueKind
from outrider.sdk.probe.value_text import (
    as_tensor,
    describe,
    describe_random_state,
    plain_tensors,
    record,
    record_together,
)
from outrider.sdk.state.generator_state import is_generator
from outrider.sdk.state.script_objects import (
    INSTALLED,
    NOT_FOLLOWED,
    SCALARS,
    attributes_of,
    frame_variables,
    script_frames,
)

DEFAULT_GENERATOR: Final = "torch.get_rng_state()"
#: Attributes that are followed through objects of libraries.
_DEPTH_MAX: Final = 5
#: Objects in all, levels of containers, and items below one name. The rest is listed as unread.
_OBJECTS_MAX: Final = 20_000
_LEVELS_MAX: Final = 12
_LEAVES_MAX: Final = 200_000
#: Items below one name that get a record each. The rest share one.
_ITEMS_MAX: Final = 64
#: A larger key is an `id`, which differs between runs.
_KEY_MAX: Final = 1 << 32
_CONTAINERS: Final = (dict, list, tuple, collections.deque)
_DEFINITIONS: Final = (types.FunctionType, type)
_MODULE_ATTRIBUTES: Final = frozenset(vars(torch.nn.Module())) - {"training"}
#: A scheduler that is rebuilt from `last_epoch` counts its calls from 0, without any effect.
_BOOKKEEPING: Final = frozenset(
    {"state", "param_groups", "defaults", "found_inf", "grad_scale"}
    | {"_step_count", "_opt_called", "_last_lr"}
)
_TORCH_CLASSES: Final = {
    torch.optim.lr_scheduler.LRScheduler: ValueKind.SCHEDULER,
    torch.amp.GradScaler: ValueKind.SCALER,
}


class _Found(NamedTuple):
    name: str
    value: Any


def read_state(
    optimizers: Iterable[Any],
    models: Iterable[Any],
    loaded: Mapping[tuple[int, str], RecordedValue | None],
) -> dict[str, RecordedValue]:
    """Return all values by name. For the training thread.

    Args:
        optimizers, models: those in use, in case that no variable leads to them.
        loaded: the buffers before the step, by their module's `id` and their key.
    """
    variables, frameworks = _roots()
    in_use = [_Found(type(value).__name__, value) for value in (*optimizers, *models)]
    state = _State(loaded)
    objects = _search([variables, in_use, frameworks], state)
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


def leaves(name: str, value: Any, outer: tuple[int, ...] = ()) -> Iterator[_Found]:
    """Yield what nested containers hold, each with the expression that selects it.

    A long container of plain values is yielded whole, and so is one that lies too deep.
    """
    if issubclass(type(value), collections.UserDict):  # such as the output of a tokenizer
        value = attributes_of(value).get("data")
    if not issubclass(type(value), _CONTAINERS) or len(outer) == _LEVELS_MAX or _is_table(value):
        yield _Found(name, value)
    elif id(value) not in outer:
        for key, item in _items(value, _LEAVES_MAX + 1):
            yield from leaves(f"{name}[{key!r}]", item, (*outer, id(value)))


def _is_table(container: Any) -> bool:
    values = _values(container)
    return len(values) > _ITEMS_MAX and SCALARS.issuperset(map(type, values))


def _values(container: Any) -> Any:
    return dict.values(container) if isinstance(container, dict) else container


def _lengths(name: str, value: Any, levels: int = 3) -> Iterator[tuple[str, int]]:
    """Yield the length of each nested container."""
    if levels and issubclass(type(value), (*_CONTAINERS, set, frozenset)):
        yield f"len({name})", len(value)
        for key, item in _items(value, _ITEMS_MAX) if isinstance(value, _CONTAINERS) else ():
            yield from _lengths(f"{name}[{key!r}]", item, levels - 1)


def _items(container: Any, count: int) -> list[tuple[Any, Any]]:
    """Return the first items, by their place where the key would differ in another run."""
    items = dict.items(container) if isinstance(container, dict) else enumerate(container)
    return [
        (key if type(key) is str or (type(key) is int and key < _KEY_MAX) else place, item)
        for place, (key, item) in enumerate(list(itertools.islice(items, count)))
    ]


def _roots() -> tuple[list[_Found], list[_Found]]:
    """Return the script's variables, and the objects of libraries whose methods are running."""
    variables = dict(vars(sys.modules["__main__"]))
    frameworks = []
    for frame in reversed(script_frames()):
        code = frame.f_code
        is_scripts = is_own_module(str(frame.f_globals.get("__name__")))
        for name, value in frame_variables(frame):
            if not is_scripts:
                if name == "self":
                    frameworks.append(_Found(type(value).__name__, value))
            elif not name.startswith("__") and variables.setdefault(name, value) is not value:
                variables[f"{code.co_name}:{name}"] = value
    for value in list(variables.values()):  # the script's other modules, of which it uses a part
        if type(value) in (types.ModuleType, types.FunctionType):
            module = str(value.__name__ if type(value) is types.ModuleType else value.__module__)
            if module != "__main__" and is_own_module(module):
                members = vars(sys.modules[module]).items()
                variables |= {
                    f"{module}.{key}": item
                    for key, item in members
                    if not key.startswith("__") and variables.get(key) is not item
                }
    named = [_Found(*item) for item in variables.items() if not item[0].startswith("__")]
    return named, frameworks


@functools.cache
def is_own_module(name: str) -> bool:
    """Return whether a module is part of the script's project."""
    file = getattr(sys.modules.get(name), "__file__", None)
    is_other = not file or INSTALLED.search(file) or name.partition(".")[0] == "outrider"
    return name == "__main__" or not is_other


def is_own(value: Any) -> bool:
    """Return whether an object is of the script's own code, or a plain record."""
    kind = type(value)
    if kind is types.GeneratorType:
        return bool(value.gi_frame) and is_own_module(str(value.gi_frame.f_globals.get("__name__")))
    is_record = issubclass(kind, argparse.Namespace | types.SimpleNamespace)
    return is_record or is_own_module(str((value if kind in _DEFINITIONS else kind).__module__))


def _members(value: Any) -> dict[str, Any]:
    """Return the attributes; of the script's own objects also slots, closures and locals."""
    members = attributes_of(value)
    if type(value) is types.FunctionType:
        for key, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
            with contextlib.suppress(ValueError):  # it has no value yet
                members[key] = cell.cell_contents
    elif type(value) is types.GeneratorType and value.gi_frame and is_own(value):
        members |= {key: item for key, item in value.gi_frame.f_locals.items() if key[0] != "."}
    elif hasattr(type(value), "__slots__") and is_own(value):
        for key, slot in (item for base in type(value).__mro__ for item in vars(base).items()):
            if type(slot) is types.MemberDescriptorType:
                with contextlib.suppress(AttributeError):
                    members[key] = slot.__get__(value)
    return {key: member for key, member in members.items() if not str(key).startswith("__")}


def _bound_arguments(name: str, functions: Any) -> Iterator[_Found]:
    """Yield the numbers that partial functions and closures hold, such as a schedule's length."""
    for label, function in itertools.islice(leaves(name, functions), _ITEMS_MAX):
        if type(function) is functools.partial:
            bound: dict[str, Any] = {"args": function.args, "keywords": function.keywords}
        elif type(function) is types.FunctionType:
            bound = {**_members(function), "__defaults__": function.__defaults__}
        else:
            continue
        for key, argument in bound.items():
            found = itertools.islice(leaves(f"{label}.{key}", argument), _ITEMS_MAX)
            yield from (leaf for leaf in found if type(leaf.value) in (int, float))


def _children(module: Any) -> dict[str, Any]:
    children = attributes_of(module).get("_modules", {})
    return {key: child for key, child in children.items() if child is not None}


def _search(groups: Iterable[list[_Found]], state: _State) -> list[_Found]:
    """Return each object once, under the name with the fewest attributes in its first group."""
    found: dict[int, _Found] = {}
    for number, roots in enumerate(groups):
        # A loaded checkpoint may hold an object that also has a variable of its own.
        ordered = sorted(roots, key=lambda root: issubclass(type(root.value), _CONTAINERS))
        queue = collections.deque((root, 0) for root in ordered)
        limit = len(found) + _OBJECTS_MAX
        while queue:
            member, depth = queue.popleft()
            for name, value in itertools.islice(
                leaves(*member), _ITEMS_MAX if depth else _LEAVES_MAX
            ):
                if id(value) in found or not _is_searched(value):
                    continue
                is_scripts = is_own(value)
                if len(found) >= limit:
                    if is_scripts:
                        state.add_unread(name.partition(".")[0].partition("[")[0])
                    break
                found[id(value)] = _Found(name, value)
                if not (number or depth) and _may_hold_state(value):
                    state.held.add(id(value))
                members = _members(value) if is_scripts or depth < _DEPTH_MAX else {}
                if issubclass(type(value), torch.nn.Module):
                    members = _children(value) | {
                        key: item for key, item in members.items() if key not in _MODULE_ATTRIBUTES
                    }
                queue += (
                    (_Found(f"{name}.{key}", item), 0 if is_scripts else depth + 1)
                    for key, item in members.items()
                    if type(item) not in SCALARS
                )
    return list(found.values())


def _is_searched(value: Any) -> bool:
    kind = type(value)
    if kind in _DEFINITIONS:
        return is_own(value)
    package = str(kind.__module__).partition(".")[0]
    if package in ("outrider", "logging", "threading", "unittest", "tempfile"):
        return False
    is_data = kind in SCALARS or kind.__module__ == "numpy"
    return not is_data and not issubclass(kind, (*NOT_FOLLOWED, *_CONTAINERS, torch.Tensor))


def _may_hold_state(value: Any) -> bool:
    """Return whether all attributes count of a library's object that the script itself holds.

    Torch's objects are read by their kind, and a progress bar follows the clock.
    """
    package = str(type(value).__module__).partition(".")[0]
    return package not in ("torch", "torchdata", "tqdm") and package not in sys.stdlib_module_names


def _kind_of_attributes(value: Any) -> ValueKind | None:
    kind = type(value)
    if issubclass(kind, torch.optim.Optimizer):
        return ValueKind.OPTIMIZER_ATTRIBUTE
    for base, of_torch in _TORCH_CLASSES.items():
        if issubclass(kind, base):
            return of_torch if kind.__module__.startswith("torch.") else ValueKind.ATTRIBUTE
    is_module = issubclass(kind, torch.nn.Module)
    if not is_module and (hasattr(kind, "step") or hasattr(kind, "state_dict")):
        held = set(map(type, attributes_of(value).values()))
        if any(issubclass(member, torch.optim.Optimizer) for member in held) and not any(
            issubclass(member, torch.nn.Module) for member in held
        ):
            return ValueKind.ATTRIBUTE
        if hasattr(kind, "state_dict") and (hasattr(kind, "step") or hasattr(kind, "update")):
            return ValueKind.VARIABLE
    is_read = is_own(value) or issubclass(kind, torch.utils.data.Sampler)
    return ValueKind.VARIABLE if is_read else None


def _address(tensor: Any) -> int:
    return next((int(part.data_ptr()) for part in plain_tensors(tensor)), 0)


class _State:
    """Collects values. A tensor of a module or an optimizer is not added under other names."""

    def __init__(self, loaded: Mapping[tuple[int, str], RecordedValue | None]) -> None:
        self._loaded = loaded
        self.values: dict[str, RecordedValue] = {}
        #: The `id` of each object of a library whose attributes count as the script's variables.
        self.held: set[int] = set()
        self._addresses: set[int] = set()
        self._modules: set[int] = set()
        self._parameter_names: dict[int, str] = {}
        self._trained_shapes: list[collections.Counter[Any]] = []
        self._vector_shapes: set[tuple[int, ...]] = set()

    def add_unread(self, name: str) -> None:
        self.values[name] = RecordedValue(ValueKind.UNREAD, name, "it has too many items")

    def add_module(self, name: str, owner: str, module: Any) -> None:
        if id(module) in self._modules:
            return
        self._modules.add(id(module))
        members = attributes_of(module)
        for key, parameter in members.get("_parameters", {}).items():
            self._add_parameter(f"{name}.{key}", owner, parameter)
        for key, buffer in members.get("_buffers", {}).items():
            is_saved = key not in members.get("_non_persistent_buffers_set", ())
            kind = ValueKind.BUFFER if is_saved else ValueKind.ATTRIBUTE
            self._add(f"{name}.{key}", kind, owner, buffer)
            if is_saved and (loaded := self._loaded.get((id(module), key))):
                self.values[f"{name}.{key} before the step"] = loaded._replace(owner=owner)
        for key, member in members.items():  # no tensor shows a layer's mode or rate of dropout
            if key == "training" or type(member) is float:
                self._add(f"{name}.{key}", ValueKind.VARIABLE, owner, member)
        for key, child in _children(module).items():
            self.add_module(f"{name}[{key}]" if key.isdigit() else f"{name}.{key}", owner, child)

    def _add_parameter(self, name: str, owner: str, parameter: Any) -> None:
        if parameter is not None and id(parameter) not in self._parameter_names:
            self._parameter_names[id(parameter)] = name
            self._add(name, ValueKind.PARAMETER, owner, parameter)
            if parameter.is_leaf and parameter.grad is not None:
                self._add(f"{name}.grad", ValueKind.GRADIENT, owner, parameter.grad)
            for key, member in attributes_of(parameter).items():
                if (
                    type(member) is torch.Tensor
                    and not key.startswith("_")
                    and member.shape == parameter.shape
                ):
                    self._add(f"{name}.{key}", ValueKind.WEIGHT_COPY, owner, member)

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
            self._vector_shapes.add((sum(shape.numel() for shape in shapes.elements()),))
            self._vector_shapes.update(shape for shape in shapes if len(shape) > 1)
        states = members.get("state", {})
        count = sum(not isinstance(state, dict) or bool(state) for state in states.values())
        self._add(f"len({name}.state)", ValueKind.OPTIMIZER, name, count)
        for key, state in states.items():
            if label := repr(key) if type(key) is str else self._parameter_names.get(id(key)):
                self._add(f"{name}.state[{label}]", ValueKind.OPTIMIZER, name, state)

    def add_default_generators(self) -> None:
        states = {
            DEFAULT_GENERATOR: torch.get_rng_state(),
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
        kind = _kind_of_attributes(value) or (
            ValueKind.VARIABLE if id(value) in self.held else None
        )
        is_module = issubclass(type(value), torch.nn.Module)
        for key, member in _members(value).items():
            if key in _MODULE_ATTRIBUTES or (key in _BOOKKEEPING and kind != ValueKind.VARIABLE):
                continue
            if kind == ValueKind.VARIABLE or (is_module and self._is_weight_vector(member)):
                self.add_variable(f"{name}.{key}", name, member)
            elif not self._add_weight_copies(f"{name}.{key}", name, member) and kind:
                for label, length in _lengths(f"{name}.{key}", member):
                    self._add(label, kind, name, length)
                is_position = key == "last_epoch" and isinstance(value, tuple(_TORCH_CLASSES))
                self._add(
                    f"{name}.{key}", ValueKind.SCHEDULER if is_position else kind, name, member
                )
                if kind in (ValueKind.SCHEDULER, ValueKind.ATTRIBUTE):
                    for label, argument in _bound_arguments(f"{name}.{key}", member):
                        self._add(label, ValueKind.ATTRIBUTE, name, argument)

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
        rest: list[Any] = []
        for count, (label, leaf) in enumerate(leaves(name, value)):
            is_container = issubclass(type(leaf), _CONTAINERS)
            if count == _LEAVES_MAX or (is_container and not _is_table(leaf)):
                self.add_unread(name)
                return
            if issubclass(type(leaf), torch.Tensor):
                if kind not in (ValueKind.VARIABLE, ValueKind.WEIGHT_COPY):
                    self._addresses.add(_address(leaf))
                elif _address(leaf) in self._addresses:
                    continue
            if is_container:
                rest += _values(leaf)
            elif count >= _ITEMS_MAX:
                rest.append(leaf)
            elif not is_generator(leaf) and (recorded := record(kind, owner, leaf)):
                if recorded.kind == ValueKind.TENSOR and self._is_like_weights(as_tensor(leaf)):
                    recorded = recorded._replace(kind=ValueKind.WEIGHT_VECTOR)
                self.values.setdefault(label, recorded)
        if rest:
            self.values.setdefault(f"{name}[..]", record_together(kind, owner, rest))

    def _is_weight_vector(self, value: Any) -> bool:
        return type(value) is torch.Tensor and self._is_like_weights(value)

    def _is_like_weights(self, tensor: Any) -> bool:
        is_plain = tensor.is_floating_point() and not tensor.is_nested and tensor.grad_fn is None
        return is_plain and tensor.shape in self._vector_shapes
