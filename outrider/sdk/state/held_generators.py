"""Find the random generators and counters that a data set or collator holds.

None of their code is called.
"""

import collections
import gc
import itertools
import random
import sys
import types
from collections.abc import Iterable, Iterator
from typing import Any, Final

from outrider.sdk.state.script_objects import SCALARS, attributes_of

#: Bounds of the search: objects in all, and members of one. A tensor with more is no RNG state.
_OBJECTS_MAX: Final = 100_000
_MEMBERS_MAX: Final = 128
_STATE_NUMBERS_MAX: Final = 8192
#: Packages whose functions use no generator but the global ones, and those they are given.
_NOT_ENTERED: Final = sys.stdlib_module_names | {"torch", "numpy", "outrider"}


def global_generators() -> list[Any]:
    """Return the generators behind the functions of torch, `random` and `numpy.random`."""
    found = [sys.modules["torch"].default_generator, vars(random)["_inst"]]
    if (module := sys.modules.get("numpy.random")) is not None:
        found.append(module.mtrand._rand)
    return found


def held_generators(*holders: object) -> list[Any]:
    """Return those in attributes, closures, running generators and the globals that code names."""
    classes: tuple[type, ...] = (sys.modules["torch"].Generator, random.Random)
    if (module := sys.modules.get("numpy.random")) is not None:
        classes += (module.Generator, module.RandomState)
    found = held_instances(classes, *holders)
    return [value for value in found if not isinstance(value, random.SystemRandom)]


def held_instances(classes: tuple[type, ...], *holders: object) -> list[Any]:
    """Return the objects of these classes among the holders and in them; they are not entered."""
    queue = collections.deque(holders)
    seen = {id(holder): holder for holder in holders}
    found = []
    while queue:
        value = queue.popleft()
        if issubclass(type(value), classes):
            found.append(value)
        elif len(seen) < _OBJECTS_MAX:
            for member in _members(value):
                if type(member) not in SCALARS and id(member) not in seen:
                    seen[id(member)] = member
                    queue.append(member)
    return found


def counters(*holders: object) -> list[tuple[str, int]]:
    """Return the attributes that are whole numbers, from which a seed may be made."""
    attributes = (item for holder in holders for item in attributes_of(holder).items())
    return [(name, value) for name, value in attributes if type(value) is int]


def state_of(generator: Any) -> str:
    """Return a generator's state, as `numbers_in` does."""
    if isinstance(generator, random.Random):
        return numbers_in(super(random.Random, generator).getstate())
    if hasattr(generator, "bit_generator"):
        return numbers_in(generator.bit_generator.state)
    if hasattr(generator, "manual_seed"):
        return numbers_in(generator.get_state())
    return numbers_in(generator.get_state(legacy=False))


def numbers_in(value: Any) -> str:
    """Return the whole numbers in nested values. The text of a part is a part of the whole's."""
    if isinstance(value, dict):
        value = list(value.values())
    elif hasattr(value, "tolist") and getattr(value, "nbytes", 0) <= 8 * _STATE_NUMBERS_MAX:
        value = value.tolist()
    if isinstance(value, list | tuple | bytes):
        return "".join([f"{item}," if type(item) is int else numbers_in(item) for item in value])
    return f"{value}," if type(value) is int else ""


def _members(value: Any) -> Iterable[Any]:
    kind = type(value)
    for container in (list, tuple, dict, set, collections.deque):
        if issubclass(kind, container):
            items: Any = dict.values(value) if container is dict else container.__iter__(value)
            first = itertools.islice(items, _MEMBERS_MAX)
            return [*first, *attributes_of(value).values(), kind]
    if kind is types.FunctionType:
        named = _named_globals(value.__code__, value.__globals__)
        return [value.__closure__, value.__defaults__, value.__kwdefaults__, *named]
    if issubclass(kind, type):
        return [*vars(value).values(), *value.__bases__] if _is_entered(value.__module__) else []
    if issubclass(kind, types.ModuleType | types.FrameType):
        return []
    return [*gc.get_referents(value)[:_MEMBERS_MAX], kind]


def _named_globals(code: types.CodeType, variables: dict[str, Any]) -> Iterator[Any]:
    if not _is_entered(variables.get("__name__")):
        return
    for value in (variables[name] for name in code.co_names if name in variables):
        yield value
        if type(value) is types.ModuleType and _is_entered(value.__name__):
            yield from map(vars(value).get, code.co_names)
    for inner in code.co_consts:
        if type(inner) is types.CodeType:
            yield from _named_globals(inner, variables)


def _is_entered(module: object) -> bool:
    return str(module).partition(".")[0] not in _NOT_ENTERED
