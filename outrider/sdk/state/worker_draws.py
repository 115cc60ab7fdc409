"""Observe whether the workers of a resumed loader draw other random numbers than they would have.

torchdata starts them with the seeds of the pass's beginning, not with their generators' states. So
a batch differs if it continues a generator that earlier batches have drawn from. It does not if the
generator was seeded for this batch, or set to a state that is part of the saved position.
"""

import collections
import contextlib
import functools
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final

from outrider.sdk import torch_patches
from outrider.sdk.state.held_generators import (
    counters,
    global_generators,
    held_generators,
    numbers_in,
    state_of,
)
from outrider.sdk.torch_patches import Function, Patch

#: What a worker has seen. `_UNDECIDED`: its only batch so far has made or seeded a generator, and
#: the next one shows whether each batch does.
_NOTHING: Final = 0
_UNDECIDED: Final = 1
_DRAWS: Final = 2
#: Methods of the generators of torch and Python. Those of numpy are invisible to a profiler.
_SEEDING: Final = frozenset({"seed", "manual_seed", "setstate", "set_state"})


class WorkerDraws:
    """The `worker_init_fn` of one iterator, and what its workers have seen.

    Args:
        is_reused: the workers had served an earlier pass before the restart.
    """

    def __init__(self, loader: Any, position: dict[str, Any], *, is_reused: bool) -> None:
        import multiprocessing  # the import adds `__mp_main__` to a script's modules

        self._init = loader.worker_init_fn
        #: Empty if the position was saved with another number of workers.
        self._saved = position.get("_snapshot", {}).get("_worker_snapshots", {})
        # A seed may be made of the worker's own, or of an epoch that reused workers never got.
        has_epoch = any("epoch" in name for name, _ in counters(loader.dataset, loader.collate_fn))
        self._has_same_seeds = bool(self._saved) and not (is_reused and has_epoch)
        self._seen = multiprocessing.RawArray("b", loader.num_workers)

    @contextlib.contextmanager
    def installed(self, loader: Any) -> Iterator[None]:
        """Observe the workers that the loader starts in this context."""
        loader.worker_init_fn = self
        try:
            yield
        finally:
            loader.worker_init_fn = self._init

    def differ(self, *, has_ended: bool) -> bool:
        """Return whether batches may differ; `has_ended`: the pass has no more of them."""
        return bool(max(self._seen) >= (_UNDECIDED if has_ended else _DRAWS))

    def __call__(self, worker: int) -> None:
        """Set up a worker; called in its process."""
        if self._init is not None:
            self._init(worker)
        report = functools.partial(self._seen.__setitem__, worker)
        try:
            _Worker(self._saved.get(f"worker_{worker}") or {}, self._has_same_seeds, report).start()
        except Exception:  # monitoring must not stop the training
            report(_DRAWS)


class _Worker:
    """Compares the generators of a worker's process around each fetch, until one is drawn from."""

    def __init__(self, saved: dict[str, Any], has_same_seeds: bool, report: Callable[[int], None]):
        self._saved = numbers_in(saved)
        self._has_same_seeds = has_same_seeds
        self._report = report
        self._dataset = sys.modules["torch"].utils.data.get_worker_info().dataset
        self._saves_counters = saved.get("dataset_state") is not None
        self._counters = counters(self._dataset)
        #: By generator, its state after the last fetch.
        self._states: dict[Any, str] = {}
        self._restored: set[Any] = set()
        #: How often this fetch has seeded each generator before drawing from it.
        self._seeded: collections.Counter[Any] = collections.Counter()
        #: What the last fetch has seeded. The profiler is slow, and runs only until these are.
        self._expected: set[Any] = set()
        self._is_first = True
        self._is_watching = True

    def start(self) -> None:
        """Replace the functions that fetch, and those of numpy that seed."""
        self._add([*global_generators(), *held_generators(self._dataset)])
        for patch in (Patch.WORKER_FETCH, Patch.WORKER_STREAM_FETCH):
            if not torch_patches.install(patch, self._watched):
                self._stop()
        if not torch_patches.install(Patch.WORKER_STATE, self._checked):
            self._stop()
        torch_patches.install(Patch.NUMPY_SEED, self._noting(global_generators()[-1]))
        torch_patches.install(Patch.NUMPY_GENERATOR, self._noting(None))

    def _noting(self, generator: Any) -> Callable[[Function], Function]:
        def seed(plain: Function, *arguments: Any, **named: Any) -> Any:
            if self._is_watching:
                self._seeding(generator)
            return plain(*arguments, **named)

        return lambda plain: functools.partial(seed, plain)

    def _watched(self, plain: Function) -> Function:
        def fetch(fetcher: Any, index: Any) -> Any:
            if not self._is_watching or fetcher.dataset is not self._dataset:
                return plain(fetcher, index)
            self._guarded(self._before, fetcher)
            profiler = sys.getprofile()
            if profiler is None and (self._is_first or self._expected):
                sys.setprofile(self._on_event)
            try:
                batch = plain(fetcher, index)
            finally:
                if profiler is None:
                    sys.setprofile(None)
            self._guarded(self._after, fetcher)
            return batch

        return fetch

    def _checked(self, plain: Function) -> Function:
        def state(*arguments: Any) -> Any:
            saved = plain(*arguments)
            if self._saved and not self._is_first:
                self._guarded(self._check_restored, saved)
            return saved

        return state

    def _check_restored(self, saved: Any) -> None:
        """Watch the generators of which the position has only the state at the pass's beginning."""
        self._saved = numbers_in(saved) if self._restored else ""
        for generator in [own for own in self._restored if not self._is_saved(own)]:
            self._restored.remove(generator)
            self._states[generator] = state_of(generator)
            self._report(_UNDECIDED)
        self._saved = ""

    def _before(self, fetcher: Any) -> None:
        if self._is_first:
            self._add(held_generators(fetcher))
            self._restored = set(filter(self._is_saved, self._states))
            self._counters += counters(fetcher.collate_fn)

    def _on_event(self, _: Any, event: str, function: Any) -> None:
        if event[:2] != "c_" or function.__name__ not in _SEEDING:
            return
        generator = function.__self__
        if not hasattr(type(generator), "getrandbits") and type(generator).__name__ != "Generator":
            return
        if event == "c_call":
            self._guarded(self._seeding, generator)
        elif self._is_first:
            self._guarded(self._note_if_restored, generator)
        elif self._expected <= self._seeded.keys():
            sys.setprofile(None)

    def _seeding(self, generator: Any) -> None:
        """Count a seed, unless the fetch has drawn from the earlier state. None: a new one."""
        if generator not in self._states:
            generator = None
        if generator is None or generator in self._seeded or not self._has_changed(generator):
            self._seeded[generator] += 1

    def _note_if_restored(self, generator: Any) -> None:
        if generator not in self._states or generator in self._seeded:
            self._restored.update(filter(self._is_saved, [generator]))

    def _after(self, fetcher: Any) -> None:
        watched = self._states.keys() - self._restored
        changed = set(filter(self._has_changed, watched))
        made = set(held_generators(fetcher)) - watched - self._restored if self._is_first else set()
        counts = counters(self._dataset) + counters(fetcher.collate_fn)
        has_counted = counts != self._counters and not self._saves_counters
        is_seed_unknown = has_counted or not self._has_same_seeds
        if changed - self._seeded.keys() or (self._seeded and is_seed_unknown):
            self._stop()
            return
        seeded_once = (self._seeded[g if g in changed else None] < 2 for g in changed | made)
        self._report(_UNDECIDED if self._is_first and any(seeded_once) else _NOTHING)
        self._states.update({generator: state_of(generator) for generator in changed | made})
        self._expected = set(self._seeded)
        self._seeded.clear()
        self._is_first = False

    def _add(self, generators: list[Any]) -> None:
        self._states = {generator: state_of(generator) for generator in generators} | self._states

    def _has_changed(self, generator: Any) -> bool:
        return state_of(generator) != self._states[generator]

    def _is_saved(self, generator: Any) -> bool:
        return state_of(generator) in self._saved

    def _guarded(self, function: Callable[[Any], None], argument: Any) -> None:
        try:
            if self._is_watching:
                function(argument)
        except Exception:  # monitoring must not stop the training
            self._stop()

    def _stop(self) -> None:
        self._is_watching = False
        self._report(_DRAWS)
