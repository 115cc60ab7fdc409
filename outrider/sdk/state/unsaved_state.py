"""Find state that changes during training, and that a resume would lose.

That is objects that are not attached, and changes to the attached ones between two steps. Random
generators that exist at the restore are saved. The other objects are searched after the first step,
and a few of their values are compared with those of that time.

What never changes, such as a frozen teacher model, need not be saved, and nothing tells it from an
average before its first change. Values on a device are compared once they have arrived.
"""

import collections
import contextlib
import gc
import itertools
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from outrider.sdk.log import info, warn_once
from outrider.sdk.state import loader_hooks, run_identity
from outrider.sdk.state.frozen import freeze
from outrider.sdk.state.generator_state import GeneratorState
from outrider.sdk.state.loader_time import inner_source, pop_sources
from outrider.sdk.state.randomness import RandomGenerators
from outrider.sdk.state.sample_order import loses_order
from outrider.sdk.state.script_objects import (
    Kind,
    ScriptObject,
    attributes_of,
    held_values,
    saved_storages,
    storage_of,
    unattached_objects,
)
from outrider.sdk.state.tensor_samples import TensorSample, is_readable, numbers_of
from outrider.sdk.state.training_state import TrainingState

#: Objects are compared after 2, 4, 8, .. steps, then every so many, and at their first write.
_INTERVAL: Final = 64
#: After a later change the job goes on, because nothing is lost yet. Its restart is refused.
_LAST_REFUSED_STEP: Final = 4
#: A state that changes in each of so many first gaps between steps does so by the loop's design.
_GAPS: Final = 2
_BETWEEN_STEPS: Final = (
    "parameters, optimizer state or tensors in `extra` change between steps, and a resume would "
    "lose that change: move it into `run.step()`. With an integration, move it before the "
    "scheduler's step, or into the optimizer's `register_step_post_hook`"
)
#: Its name among the objects that have changed.
_SECOND: Final = "(second loader)"
_SECOND_LOADER: Final = (
    "the loop takes batches from a second loader, which starts over after a restart: put it in "
    "`extra`, as a StatefulDataLoader with `shuffle=True` in place of a random sampler, or take "
    "both from `data`, as with StackDataset. For an evaluation, fetch under `torch.no_grad()`"
)
_CYCLE: Final = (
    "`itertools.cycle` repeats batches that it has kept, which a restart would lose: write "
    "`while True: yield from loader`"
)
_WRAPPERS_MAX: Final = 8
#: Tensors of an object that are compared, evenly spaced.
_TENSORS_MAX: Final = 16

#: Plain values and samples of tensors, by their place in an object.
_Reading = dict[object, object]


@dataclass(slots=True)
class _Watched:
    """An object and its values.

    Attributes:
        read: returns the present values; None: it is gone, or is no state.
        report: names it.
        later: readings that are not compared yet.
    """

    read: Callable[[], _Reading | None]
    report: Callable[[], None]
    first: _Reading
    later: collections.deque[_Reading] = field(default_factory=collections.deque)


class UnsavedState:
    """Watches the state of one rank. For the training thread.

    Args:
        changed: by name, the advice for each unattached object that has changed. It is saved
            with each step, and a restore fills it.

    Attributes:
        covered: objects whose state an integration saves in its own way.
        loader: has the iterator of `data`; None: no second loader is looked for.
        refusal: why the job must not go on; empty: nothing is known.
    """

    def __init__(
        self, state: TrainingState, generators: RandomGenerators, changed: dict[str, str]
    ) -> None:
        self._changed = changed
        self._state = state
        self._generators = generators
        self.covered: list[object] = []
        self.refusal = ""
        is_known = hasattr(state.data, "dataset") and not state.skips_batches
        self.loader: Any = state.data if is_known else None
        #: The iterators that are not saved, and from which the last step has fetched.
        self._sources: weakref.WeakSet[Any] = weakref.WeakSet()
        self._steps_done = 0
        self._was_training = self._had_second_loader = False
        self._watched: list[_Watched] = []
        #: Some of their tensors and counts of writes, until one is written.
        self._counts: list[tuple[weakref.ref[Any], int]] = []
        #: As of this check; None: not listed yet.
        self._saved: set[int] | None = None
        self._gaps_left = 0 if state.has_masters else _GAPS
        #: The attached tensors at the end of the last step, in the first steps.
        self._at_step_end: _Reading | None = None
        #: Such readings and those at the begin of the next step, until they are compared.
        self._gaps: list[tuple[_Reading, _Reading]] = []

    def find(self) -> list[ScriptObject]:
        """Return the unattached objects that the script has now."""
        return [found for found in self._search() if found.kind != "iterator"]

    def _search(self, *, in_data_sets: bool = True) -> list[ScriptObject]:
        holders = [*self._generators.loader_generators, *self._generators.adopted.values()]
        saved = [getattr(holder, "generator", None) for holder in holders]
        return unattached_objects(self._state, [*self.covered, *saved], in_data_sets=in_data_sets)

    def before_restore(self) -> list[Any]:
        """Have the script's generators saved; return its iterators of loaders. On all ranks."""
        try:
            found = self._search()
        except Exception as error:  # the script's objects may be anything
            info(f"the search for state that is not saved has failed: {error!r}")
            return []
        self._generators.add_named((x.name, x.value) for x in found if x.kind == "generator")
        return [x.value for x in found if x.kind == "iterator"]

    def check_loaders(self) -> None:
        """Check, before a step counts, that a resume would find the sources of its batches."""
        if self.loader is None:
            return
        sources = pop_sources()
        if not self._steps_done and _is_cycled([*sources, getattr(self.loader, "_iterator", None)]):
            self._report("", _CYCLE)
        sources = {x: taken for x, taken in sources.items() if not self._is_saved(x)}
        continues = any(taken and x in self._sources for x, taken in sources.items())
        if self._had_second_loader and not self._steps_done and sources:
            self._report("", _SECOND_LOADER)
        elif continues and self._was_training:
            self._report(_SECOND if self._steps_done > _LAST_REFUSED_STEP else "", _SECOND_LOADER)
        self._sources = weakref.WeakSet(sources)

    def _is_saved(self, iterator: Any) -> bool:
        if (inner := inner_source(iterator)) is not None and self._is_saved(inner):
            return True
        if not loader_hooks.can_observe(self.loader):
            if iterator._dataset is self.loader.dataset:
                return True
        elif iterator is getattr(own := self.loader._iterator, "_inner", own):
            return True
        for item in self._state.others["extra"].values():
            if getattr(item, "_iterator", None) is iterator:
                return not loses_order(getattr(item, "base_dataloader", item))
            # Another object answers for the loaders and iterators that it holds.
            if any(x is iterator or x is iterator._index_sampler for x in _members(item)):
                return True
        return False

    def step_ended(self) -> None:
        """Note that a step has ended that can be saved."""
        with contextlib.suppress(Exception):  # a script may train any kind of tensor
            if self._gaps_left > len(self._gaps):
                self._at_step_end = self._read_attached()

    def release(self) -> None:
        """Free the samples, which are in pinned memory."""
        self._at_step_end, self._gaps, self._watched = None, [], []

    def check(self, steps_done: int, *, is_training: bool, searches: bool) -> None:
        """Compare what is due as a step begins; `searches`: also unattached objects."""
        self._steps_done = steps_done
        self._was_training = is_training
        self._saved = None
        try:
            self._check_gap(is_training=is_training)
            if searches and not steps_done:
                self._check_start()
            elif searches and steps_done == 1:
                # A stream makes its generator again when it is replayed, and so may such a loop.
                left_out = ("iterator", "generator") if self._state.skips_batches else ("iterator",)
                found = [x for x in self._search(in_data_sets=False) if x.kind not in left_out]
                self._watched = [*map(self._watch, found), *self._watch_buffers()]
            elif self._is_written() or steps_done.bit_count() == 1 or not steps_done % _INTERVAL:
                self._watched = list(filter(_is_unchanged, self._watched))
        except Exception as error:  # the script's objects may be anything
            info(f"the search for state that is not saved has failed: {error!r}")
            self._watched = []

    def _is_written(self) -> bool:
        count = len(self._counts)
        self._counts = [(x, n) for x, n in self._counts if getattr(x(), "_version", n) == n]
        return len(self._counts) < count

    def _check_gap(self, *, is_training: bool) -> None:
        before, self._at_step_end = self._at_step_end, None
        if before is not None and is_training:  # an evaluation may swap in other weights
            self._gaps.append((before, self._read_attached()))
        while self._gaps and all(map(_is_ready, self._gaps[0])):
            first, second = map(_values, self._gaps.pop(0))
            self._gaps_left = self._gaps_left - 1 if first != second else 0
            if not self._gaps_left:
                self._gaps = []
                self.refusal = self.refusal if first == second else _BETWEEN_STEPS

    def _check_start(self) -> None:
        found = self.find()
        names = [*(x.name for x in found), *(name for name, _ in self._unsaved_buffers().values())]
        for name in self._changed.keys() & names:
            self.refusal = run_identity.unless_continued(self._changed[name])
        for average in found:
            if type(average.value).__name__ == "AveragedModel":  # torch's SWA and EMA
                self.refusal = self._advice(average)
        self._had_second_loader = _SECOND in self._changed
        self._changed.clear()

    def _report(self, name: str, advice: str) -> None:
        if self._steps_done <= _LAST_REFUSED_STEP:
            self.refusal = advice if name else self.refusal or run_identity.unless_continued(advice)
        else:
            self._changed[name] = advice
            warn_once(advice, f"{advice}. Until then, a restart is refused")

    def _read_attached(self) -> _Reading:
        """Return samples, which show writes through `.data`, and the counts of all other writes."""
        reading: _Reading = {}
        for index, (role, tensors, *_) in enumerate(self._state.tensor_groups()):
            if role != "buffers" and not (role == "extra" and self._state.ends_with_optimizer):
                reading |= {(index, at): x for at, x in _sample(tensors).items()}
                reading[index] = [x._version for x in tensors if not x.is_inference()]
        return reading

    def _own_values(self, found: ScriptObject) -> list[Any]:
        """Return an object's tensors, except saved ones: a framework has many views of those."""
        if self._saved is None:
            self._saved = saved_storages(self._state)
        return [x for x in held_values(found) if storage_of(x) not in self._saved]

    def _watch(self, found: ScriptObject) -> _Watched:
        read = _reader(found, self._own_values)
        self._counts += [
            (weakref.ref(x), x._version)
            for x in _spaced(self._own_values(found))
            if is_readable(x) and not x.is_inference()
        ]
        advice = self._advice(found)
        report = partial(self._report, found.name, advice)
        if found.kind == "object":  # an average, or perhaps only a list of losses
            shapes = {getattr(value, "shape", None) for value in self._own_values(found)}
            trained = (x for item in self._state.optimizers.values() for x in item.trained())
            if not all(x.shape in shapes for x in trained if x.requires_grad):
                report = partial(warn_once, advice, advice)
        return _Watched(read, report, read() or {})

    def _watch_buffers(self) -> Iterator[_Watched]:
        """Yield the buffers that are not saved; one does for all layers of a class."""
        for (_, key), (name, module) in self._unsaved_buffers().items():
            advice = (
                f"the buffer `{name}` changes during training but is in no `state_dict`: register "
                "it with `persistent=True`, or make a cache a plain attribute"
            )
            read = partial(_read_buffer, weakref.ref(module), key)
            yield _Watched(read, partial(self._report, name, advice), read())

    def _unsaved_buffers(self) -> dict[tuple[type, str], tuple[str, Any]]:
        saved = {(id(buffer.place[0]), buffer.place[1]) for buffer in self._state.transient}
        return {
            (type(module), key): (f"{path}.{key}", module)
            for model in self._state.models.values()
            for path, module in model.named_modules(prefix="model")
            for key in module._non_persistent_buffers_set
            if (id(module), key) not in saved
        }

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
        if found.kind == "generator":
            line += ", or make it before restore()"
        elif found.kind == "optimizer":
            line = f"`optimizer=[.., {name}]`"
        elif found.kind == "module" and any(
            parameter.grad is not None for parameter in found.value.parameters()
        ):
            line = f"`model=[.., {name}]`"
        return (
            f"{what[found.kind]} `{name}` changes during training but is not attached, so it "
            f"starts over after a restart. To save it, attach it with {line}"
        )


def _is_unchanged(watched: _Watched) -> bool:
    """Return whether something is still to be watched; name it if it has changed."""
    if (reading := watched.read()) is None:
        return False
    watched.later.append(reading)
    while watched.later and _is_ready(watched.first) and _is_ready(watched.later[0]):
        now = watched.later.popleft()
        # A cache may grow, and a sharded model gathers other parameters: only the same can differ.
        watched.first = now | watched.first
        if not _values(now).items() <= _values(watched.first).items():
            watched.report()
            return False
    return True


def _is_ready(reading: _Reading) -> bool:
    return all(value.is_ready for value in reading.values() if isinstance(value, TensorSample))


def _values(reading: _Reading) -> _Reading:
    return {
        place: value.values() if isinstance(value, TensorSample) else value
        for place, value in reading.items()
    }


def _reader(
    found: ScriptObject, own_values: Callable[[ScriptObject], list[Any]]
) -> Callable[[], _Reading | None]:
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
        return None if value is None else _sample(own_values(ScriptObject(name, kind, value)))

    return read


def _read_buffer(module: weakref.ref[Any], key: str) -> _Reading:
    if (owner := module()) is None:
        return {}
    reading = _sample([owner._buffers.get(key)])
    return {(place, numbers_of(owner)): sample for place, sample in reading.items()}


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


def _is_cycled(iterators: Iterable[Any]) -> bool:
    """Return whether an `itertools.cycle` reads from one of them, also through other iterators."""
    found = {id(x): x for x in gc.get_objects() if type(x) is itertools.cycle}
    for _ in range(_WRAPPERS_MAX):
        found |= {
            id(x): x for x in gc.get_referents(*found.values()) if hasattr(type(x), "__next__")
        }
    return not found.keys().isdisjoint(map(id, iterators))


def _members(value: object) -> list[object]:
    inner = list(attributes_of(value).values())
    return inner + [x for member in inner for x in attributes_of(member).values()]


def _position(rng_state: tuple[Any, ...]) -> int:
    """Return the position in a state of numpy's `RandomState` or of Python's `Random`."""
    return int(rng_state[2] if isinstance(rng_state[0], str) else rng_state[1][-1])


def _sample(values: Sequence[Any]) -> _Reading:
    chosen = enumerate(_spaced(values))
    return {(at, x.shape): TensorSample(x) for at, x in chosen if is_readable(x)}


def _spaced(values: Sequence[Any]) -> Sequence[Any]:
    return values[:: -(-len(values) // _TENSORS_MAX) or 1]
