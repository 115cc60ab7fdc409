"""Find state of the script that changes during training and is not saved.

That is objects that are not attached, and attributes inside those that are. They are searched once,
after the first step. A few of their values are compared with those of that time after 2, 4, 8, ..
steps, up to `_LAST_STEP`. What never changes, such as a frozen teacher model or a mask, need not be
saved and is not named. Values on a device are compared at a later check, once they have arrived.

A tensor that the first step makes for an attribute may be a constant, or come from the first batch.
Only a restart tells them apart, so its digest is saved, and compared with the one made then.
"""

import collections
import hashlib
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from outrider.sdk.log import info, warn_once
from outrider.sdk.state import inner_state
from outrider.sdk.state.frozen import freeze
from outrider.sdk.state.generator_state import GeneratorState, is_generator
from outrider.sdk.state.inner_state import InnerAttribute
from outrider.sdk.state.randomness import RandomGenerators
from outrider.sdk.state.script_objects import (
    Kind,
    ScriptObject,
    held_values,
    saved_tensors,
    unattached_objects,
)
from outrider.sdk.state.tensor_samples import TensorSample, is_readable
from outrider.sdk.state.training_state import TrainingState

_LAST_STEP: Final = 1024
#: A later change may be a copy of the best weights, for which no job is stopped.
_LAST_REFUSED_STEP: Final = 4
#: Tensors of an object that are compared, evenly spaced.
_TENSORS_MAX: Final = 16
#: Tensors from the first step whose digests are saved with each step; one does for all layers.
_FIRST_VALUES_MAX: Final = 16

#: Plain values and samples of tensors, by their place in an object.
_Reading = dict[object, object]


@dataclass(slots=True)
class _Watched:
    """An object or an attribute, and its values.

    Attributes:
        read: returns the present values; None: it is gone, or is no state.
        report: names it.
        later: readings that are not compared yet.
        may_grow: values in new places are no change, as in a cache with a table for each length.
    """

    read: Callable[[], _Reading | None]
    report: Callable[[], None]
    first: _Reading
    may_grow: bool = False
    later: collections.deque[_Reading] = field(default_factory=collections.deque)


class UnsavedState:
    """Watches the unattached objects of one rank.

    Args:
        first_values: the digests of tensors from the first step; a restore fills it.

    Attributes:
        covered: objects whose state an integration saves in its own way.
        refusal: names an object with weights or moments that changes in the first steps.
    """

    def __init__(
        self, state: TrainingState, generators: RandomGenerators, first_values: dict[str, bytes]
    ) -> None:
        self._first_values = first_values
        self._state = state
        self._generators = generators
        self.covered: list[object] = []
        self.refusal = ""
        self._refuses = False
        self._watched: list[_Watched] = []
        #: By name, the tensors in attributes before the first step, which may set them for good.
        self._initial: dict[str, _Reading] = {}
        self._set_at_start: set[str] = set()
        self._made_by_first_step: dict[tuple[type, str], tuple[str, _Watched]] = {}
        #: Attributes that have changed, by class: one decision and one line do for all layers.
        self._judged: set[tuple[type, str]] = set()

    def find(self) -> list[ScriptObject]:
        """Return the unattached objects that the script has now."""
        of_loaders = [
            getattr(loader, "generator", None) for loader in self._generators.loader_generators
        ]
        return unattached_objects(self._state, [*self.covered, *of_loaders])

    def check(self, steps_done: int) -> None:
        """Search or compare. Call it between two steps, after 0, 1, 2, 4, .. of them."""
        self._refuses = steps_done <= _LAST_REFUSED_STEP
        try:
            if not steps_done:
                attributes = inner_state.inner_attributes(self._state, self.covered)
                is_saved = saved_tensors(self._state)
                self._set_at_start = {found.name for found in attributes if _has_values(found)}
                self._initial = {
                    found.name: _attribute_reader(found, is_saved)() or {}
                    for found in attributes
                    if hasattr(found.value(), "shape") and not found.is_named_as_cache
                }
            elif steps_done == 1:
                attributes = inner_state.inner_attributes(self._state, self.covered)
                is_saved = saved_tensors(self._state)
                self._watched = [self._watch(found) for found in self.find()]
                self._watched += [self._watch_inner(found, is_saved) for found in attributes]
            else:
                self._watched = [item for item in self._watched if _is_unchanged(item, steps_done)]
                self._compare_first_values()
        except Exception as error:  # the script's objects may be anything
            info(f"the search for state that is not saved has failed: {error!r}")
            self._watched = []

    def _watch(self, found: ScriptObject) -> _Watched:
        read = _reader(found)
        key, advice = f"unsaved {found.name}", self._advice(found)
        has_weights = found.kind != "generator"
        if found.kind == "object":  # an average, and not a list of losses
            shapes = {getattr(value, "shape", None) for value in held_values(found)}
            trained = (x for item in self._state.optimizers.values() for x in item.trained())
            has_weights = all(x.shape in shapes for x in trained if x.requires_grad)

        def report() -> None:
            if self._refuses and has_weights:
                self.refusal = advice
            else:
                warn_once(key, advice)

        if self._refuses and type(found.value).__name__ == "AveragedModel":  # torch's SWA
            report()
        return _Watched(read, report, read() or {})

    def _watch_inner(self, attribute: InnerAttribute, is_saved: Callable[[Any], bool]) -> _Watched:
        read_values = _attribute_reader(attribute, is_saved)
        value = attribute.value()
        is_table = isinstance(value, dict) and not any(
            isinstance(item, int | float) for item in dict.values(value)
        )
        values = read_values() or {}
        initial = self._initial.pop(attribute.name, {})
        watched = _Watched(
            read_values,
            lambda: self._report_inner(attribute),
            {place: initial.get(place, now) for place, now in values.items()},
            may_grow=(is_table and len(value) > 0) or attribute.is_named_as_cache,
        )
        is_new = attribute.name not in self._set_at_start and _has_values(attribute)
        if is_new and values and not attribute.is_named_as_cache:
            kind = (type(attribute.owner()), attribute.key)
            self._made_by_first_step.setdefault(kind, (attribute.name, watched))
        return watched

    def _compare_first_values(self) -> None:
        """Name the tensors that have stayed since the first step, and were others last time."""
        unchanged = set(map(id, self._watched))
        for kind, (name, watched) in list(self._made_by_first_step.items()):
            if id(watched) in unchanged and watched.later:
                continue  # its values have not arrived
            del self._made_by_first_step[kind]
            if id(watched) not in unchanged:
                continue
            values = repr(_values(watched.first)).encode()
            digest = hashlib.blake2b(values, digest_size=8).digest()
            key = f"{name} {list(watched.first)}"  # a table for another shape is another one
            if self._first_values.get(key, digest) != digest:
                warn_once(
                    f"unsaved {name}",
                    f"the first step has set `{name}` to other values "
                    "than before the restart. To save it, make it a persistent buffer",
                )
            elif len(self._first_values) < _FIRST_VALUES_MAX:
                self._first_values[key] = digest

    def _report_inner(self, attribute: InnerAttribute) -> None:
        """Name an attribute that has changed."""
        kind = (type(attribute.owner()), attribute.key)
        if kind in self._judged:
            return
        self._judged.add(kind)
        if inner_state.is_saved_elsewhere(attribute, self._state):
            return
        what = "attribute"
        how = f'return it as "{attribute.key}" from the `state_dict` of an object in `extra`'
        if attribute.is_buffer:
            what = "buffer"
            how = "register it with `persistent=True`"
        warn_once(
            f"unsaved {attribute.name}",
            f"the {what} `{attribute.name}` changes during training but is in no `state_dict`, so "
            f"it starts over after a restart. If a step uses its earlier value, {how}",
        )

    def _advice(self, found: ScriptObject) -> str:
        name = found.name
        key = name.rpartition(".")[2].partition("[")[0]
        what: dict[Kind, str] = {
            "module": "the module",
            "optimizer": "the optimizer",
            "generator": "the random generator",
            "object": f"the {type(found.value).__name__}",
            "weights": "the copy of the weights in",
        }
        line = f'`extra={{"{key}": {name}}}`'
        if found.kind == "optimizer":
            line = f"`optimizer=[.., {name}]`"
        elif found.kind == "module" and any(
            parameter.grad is not None for parameter in found.value.parameters()
        ):
            line = f"`model=[.., {name}]`"
        return (
            f"{what[found.kind]} `{name}` changes during training but is not attached, so it "
            f"starts over after a restart. To save it, attach it with {line}"
        )


def _has_values(attribute: InnerAttribute) -> bool:
    """Return whether an attribute is a tensor or array that is not empty."""
    return 0 not in getattr(attribute.value(), "shape", (0,))


def _is_unchanged(watched: _Watched, steps_done: int) -> bool:
    """Return whether something is still to be watched; name it if it has changed."""
    if steps_done <= _LAST_STEP:
        if (reading := watched.read()) is None:
            return False
        watched.later.append(reading)
    while watched.later and _is_ready(watched.first) and _is_ready(watched.later[0]):
        reading = watched.later.popleft()
        first, now = _values(watched.first), _values(reading)
        if watched.may_grow:
            places = first.keys() & now.keys()
            first, now = ({place: values[place] for place in places} for values in (first, now))
        if now != first:
            watched.report()
            return False
    return steps_done < _LAST_STEP or bool(watched.later)


def _is_ready(reading: _Reading) -> bool:
    return all(value.is_ready for value in reading.values() if isinstance(value, TensorSample))


def _values(reading: _Reading) -> _Reading:
    return {
        place: value.values() if isinstance(value, TensorSample) else value
        for place, value in reading.items()
    }


def _reader(found: ScriptObject) -> Callable[[], _Reading | None]:
    """Return a function that reads some values of an object, and keeps no tensor of it alive."""
    if found.kind == "generator":
        return _generator_reader(found.value)
    if found.kind == "weights":  # lists and dicts have no weak references
        tensors = [weakref.ref(tensor) for tensor in held_values(found)]
        return lambda: _sample([tensor() for tensor in tensors])
    reference = weakref.ref(found.value)
    name, kind, _ = found

    def read() -> _Reading | None:
        value = reference()
        return None if value is None else _sample(held_values(ScriptObject(name, kind, value)))

    return read


def _attribute_reader(
    attribute: InnerAttribute, is_saved: Callable[[Any], bool]
) -> Callable[[], _Reading | None]:
    """Return a function that reads an attribute, without what belongs to a pass or is saved."""
    import torch

    is_cache = attribute.is_named_as_cache
    if is_generator(value := attribute.value()):
        # The search for objects finds those of modules.
        is_found = isinstance(attribute.owner(), torch.nn.Module)
        return (lambda: None) if is_found else _generator_reader(value)

    def read() -> _Reading | None:
        reading: _Reading = {}
        for place, leaf in inner_state.leaves(attribute.value()):
            if isinstance(leaf, torch.Tensor):
                if not leaf.requires_grad and is_readable(leaf) and not is_saved(leaf):
                    reading[place, leaf.shape] = TensorSample(leaf)
            elif isinstance(leaf, int | float):
                if not (is_cache and "len" in f"{attribute.key} {place}"):
                    reading[place] = repr(leaf)  # NaN equals itself
            elif not is_generator(leaf):
                reading[place, leaf.shape] = leaf.flat[:: max(1, leaf.size // 256)].tobytes()
        return reading

    return read


def _generator_reader(generator: Any) -> Callable[[], _Reading | None]:
    """Return a reader that gives None for a generator that the script seeds again and again."""
    state = GeneratorState(generator)
    first = state.state_dict()["state"]
    first_seed = generator.initial_seed() if hasattr(generator, "initial_seed") else None

    def read() -> _Reading | None:
        now = state.state_dict()["state"]
        if first_seed is not None and generator.initial_seed() != first_seed:
            return None
        frozen = freeze(now)
        # A Mersenne Twister that is seeded in each step has other words at the same position.
        if (
            isinstance(now, tuple)
            and _position(now) == _position(first)
            and frozen != freeze(first)
        ):
            return None
        return {"state": frozen}

    return read


def _position(rng_state: tuple[Any, ...]) -> int:
    """Return the position in a state of numpy's `RandomState` or of Python's `Random`."""
    return int(rng_state[2] if isinstance(rng_state[0], str) else rng_state[1][-1])


def _sample(values: list[Any]) -> _Reading | None:
    if any(value is None for value in values):
        return None
    readable = [value for value in values if not is_generator(value) and is_readable(value)]
    chosen = readable[:: -(-len(readable) // _TENSORS_MAX) or 1]
    return dict(enumerate(map(TensorSample, chosen)))
