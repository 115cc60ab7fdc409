"""Warn about objects of the script that change during training and are not saved.

They are searched once, after the first step. A few of their values are compared with those of that
time after 2, 4, 8, .. steps, up to `_LAST_STEP`. An object that never changes, such as a frozen
teacher model, need not be saved and is not named.
"""

import weakref
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from outrider.sdk.log import info, warn_once
from outrider.sdk.state.frozen import freeze, tensor_bytes
from outrider.sdk.state.generator_state import GeneratorState, is_generator
from outrider.sdk.state.randomness import RandomGenerators
from outrider.sdk.state.script_objects import Kind, ScriptObject, held_values, unattached_objects
from outrider.sdk.state.sharding import is_sharded
from outrider.sdk.state.state_check import samples
from outrider.sdk.state.training_state import TrainingState

_LAST_STEP: Final = 1024
#: Tensors of an object that are compared, evenly spaced.
_TENSORS_MAX: Final = 16


class _Watched(NamedTuple):
    """An object and its first values. `read` returns the present ones; None: it is gone."""

    name: str
    read: Callable[[], object]
    first: object
    advice: str


class UnsavedState:
    """Watches the unattached objects of one rank.

    Attributes:
        covered: objects whose state an integration saves in its own way.
    """

    def __init__(self, state: TrainingState, generators: RandomGenerators) -> None:
        self._state = state
        self._generators = generators
        self.covered: list[object] = []
        self._watched: list[_Watched] = []

    def find(self) -> list[ScriptObject]:
        """Return the unattached objects that the script has now."""
        of_loaders = [
            getattr(loader, "generator", None) for loader in self._generators.loader_generators
        ]
        return unattached_objects(self._state, [*self.covered, *of_loaders])

    def check(self, steps_done: int) -> None:
        """Search or compare. Call it between two steps, after 1, 2, 4, .. of them."""
        try:
            if steps_done == 1:
                self._watched = [self._watch(found) for found in self.find()]
            else:
                self._watched = [watched for watched in self._watched if _is_unchanged(watched)]
        except Exception as error:  # the script's objects may be anything
            info(f"the search for state that is not saved has failed: {error!r}")
            self._watched = []
        if steps_done >= _LAST_STEP:
            self._watched = []

    def _watch(self, found: ScriptObject) -> _Watched:
        read = _reader(found)
        return _Watched(found.name, read, read(), self._advice(found))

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
            line = (
                f"`optimizer=[.., {name}]`, and what it trains as `model=[.., module]` (a single "
                "tensor in a `torch.nn.ParameterList`)"
            )
        elif found.kind == "module" and any(
            parameter.grad is not None for parameter in found.value.parameters()
        ):
            line = f"`model=[.., {name}]`"
        return (
            f"{what[found.kind]} `{name}` changes during training but is not attached, so it "
            f"starts over after a restart. To save it, attach it with {line}"
        )


def _is_unchanged(watched: _Watched) -> bool:
    """Return whether an object is still to be watched; name it if it has changed."""
    now = watched.read()
    if now is not None and now != watched.first:
        warn_once(f"unsaved {watched.name}", watched.advice)
    return now == watched.first


def _reader(found: ScriptObject) -> Callable[[], object]:
    """Return a function that reads some values of an object, and keeps no tensor of it alive."""
    if found.kind == "generator":
        return _generator_reader(found.value)
    if found.kind == "weights":  # lists and dicts have no weak references
        tensors = [weakref.ref(tensor) for tensor in held_values(found)]
        return lambda: _sample([tensor() for tensor in tensors])
    reference = weakref.ref(found.value)
    name, kind, _ = found

    def read() -> object:
        value = reference()
        return None if value is None else _sample(held_values(ScriptObject(name, kind, value)))

    return read


def _generator_reader(generator: Any) -> Callable[[], object]:
    """Return a reader that gives None for a generator that the script seeds again and again."""
    state = GeneratorState(generator)
    first = state.state_dict()["state"]
    first_seed = generator.initial_seed() if hasattr(generator, "initial_seed") else None

    def read() -> object:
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
        return frozen

    return read


def _position(rng_state: tuple[Any, ...]) -> int:
    """Return the position in a state of numpy's `RandomState` or of Python's `Random`."""
    return int(rng_state[2] if isinstance(rng_state[0], str) else rng_state[1][-1])


def _sample(values: list[Any]) -> list[bytes] | None:
    if any(value is None for value in values):
        return None
    tensors = [value for value in values if not is_generator(value)]
    local = (tensor._local_tensor if is_sharded(tensor) else tensor for tensor in tensors)
    readable = [
        tensor
        for tensor in local
        if not (tensor.is_meta or tensor.is_sparse or tensor.is_quantized)
    ]
    chosen = readable[:: -(-len(readable) // _TENSORS_MAX) or 1]
    return [tensor_bytes(samples(tensor.detach()).cpu().contiguous()) for tensor in chosen]
