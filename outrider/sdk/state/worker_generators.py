"""Keep the random generators of a loader's workers, for a data set with an index.

With each batch, a worker sends those of its generators that it has drawn from. It is some batches
ahead, so what counts is the state that came with its last batch that the script has fetched.
"""

import functools
from typing import Any, NamedTuple

from outrider.sdk import torch_patches
from outrider.sdk.state import loader_hooks, rng_state
from outrider.sdk.state.randomness import RandomState
from outrider.sdk.torch_patches import Function, Patch


class _Batch(NamedTuple):
    """What a worker sends. The keys of `drawn` are its number and a generator's kind."""

    batch: Any
    drawn: RandomState


class _Worker:
    """Stands in for a loader's `worker_init_fn` and `collate_fn`; each worker has a copy."""

    def __init__(self, init: Function | None, collate: Function, saved: RandomState) -> None:
        self._init = init
        self._collate = collate
        self._saved = saved
        self._number = 0
        self._seeded: RandomState = {}

    def start(self, number: int) -> None:
        if self._init is not None:
            self._init(number)
        self._number = number
        self._seeded = rng_state.host_states()
        own = {kind: self._saved.get(f"{number} {kind}", b"") for kind in self._seeded}
        rng_state.set_host_states({kind: state for kind, state in own.items() if state})

    def collate(self, samples: Any) -> _Batch:
        batch = self._collate(samples)
        drawn = rng_state.host_states().items() - self._seeded.items()
        return _Batch(batch, {f"{self._number} {kind}": state for kind, state in sorted(drawn)})


def install() -> None:
    """Have the later iterators of observed loaders keep their `worker_states`."""

    def wrap(plain: Function) -> Function:
        def init(iterator: Any, loader: Any) -> None:
            plain(iterator, loader)
            observer: Any = loader_hooks.observers.get(loader)
            if observer is not None and _can_keep(iterator, loader):
                _keep_states(iterator, loader, observer.order.get("workers", {}))

        return init

    torch_patches.install(Patch.LOADER_WORKERS, wrap)


def _can_keep(iterator: Any, loader: Any) -> bool:
    from torch.utils.data import IterableDataset, MapDataPipe

    return (
        loader.num_workers > 0
        and type(iterator).__module__.startswith(("torch.", "torchdata."))
        # A stream is read again, and so are the batches since a rare snapshot of torchdata's.
        and not isinstance(loader.dataset, IterableDataset | MapDataPipe)
        and getattr(loader, "snapshot_every_n_steps", 1) == 1
    )


def _keep_states(iterator: Any, loader: Any, saved: RandomState) -> None:
    """Prepare an iterator that is about to start its workers."""
    if "seed" in saved:
        iterator._base_seed = int(saved["seed"])
    iterator.worker_states = {**saved, "seed": b"%d" % iterator._base_seed}
    iterator._worker = _Worker(loader.worker_init_fn, iterator._collate_fn, saved)
    iterator._collate_fn = iterator._worker.collate
    iterator.__class__ = _keeping(iterator.__class__)


@functools.cache
def _keeping(kind: Any) -> Any:
    """Return a subclass. Methods in the iterator itself would keep it and its workers alive."""

    def next_data(iterator: Any) -> Any:
        batch, drawn = kind._next_data(iterator)
        if drawn:
            iterator.worker_states = {**iterator.worker_states, **drawn}
        return batch

    # The constructor goes on to assign the loader's own function.
    start = property(lambda iterator: iterator._worker.start, lambda *_: None)
    return type(kind.__name__, (kind,), {"_next_data": next_data, "_worker_init_fn": start})
