"""Give a position to a `DataLoader` that has none, or none that is exact: a count of its batches.

To return to it, the sampler's indices are skipped and no sample is loaded. A stream is read again.
`CountedLoader` has the interface of torchdata's `StatefulDataLoader`, and its positions have that
one's keys, so one observer serves both (`outrider.sdk.state.passes`).
"""

import itertools
import sys
from typing import Any, Final

from outrider.sdk import torch_patches
from outrider.sdk.state import loader_hooks, loader_positions
from outrider.sdk.torch_patches import Patch
from outrider.snapshots.shard import StateDict

#: Parts of a stream that are searched.
_STAGES_MAX: Final = 64
_NO_STATE: Final = {"dataset_iter_state": None}


def counted(loader: Any) -> Any:
    """Return what keeps a loader's position: a `CountedLoader`, or else the loader itself."""
    plain = getattr(sys.modules.get(Patch.LOADER_ITER.value.module), "DataLoader", None)
    if loader_hooks.can_observe(loader):
        is_counted = _shuffles_through_buffer(loader.dataset)
    else:
        is_counted = (
            plain is not None
            and getattr(type(loader), "__iter__", None) is plain.__iter__
            and not hasattr(loader, "state_dict")
            and torch_patches.install(Patch.LOADER_COUNT, loader_hooks.observed_iter)
        )
    return CountedLoader(loader) if is_counted else loader


class CountedLoader:
    """Makes the iterators of a loader while an observer is registered for that."""

    def __init__(self, loader: Any) -> None:
        self.counts_for = loader
        self.next_iter_state: StateDict | None = None
        self._iterator: _CountedIterator | None = None
        self._initial_iter_for_state_dict = False
        self.is_stream = "Infinite" in type(loader.sampler).__name__

    def __getattr__(self, name: str) -> Any:
        return getattr(self.counts_for, name)

    def __len__(self) -> int:
        return len(self.counts_for)

    def __iter__(self) -> _CountedIterator:
        if self._iterator is None or not self._initial_iter_for_state_dict:
            self._iterator = self._make_iterator()
        self._initial_iter_for_state_dict = False
        return self._iterator

    def state_dict(self) -> StateDict:
        """Return the position. Without an iterator it makes one, which the next pass uses."""
        if self._iterator is None:
            self._iterator = self._make_iterator()
            self._initial_iter_for_state_dict = True
        stream = {"_stream_workers": self.num_workers, "fetcher_state": _NO_STATE}
        return {
            "_num_yielded": self._iterator._num_yielded,
            "_iterator_finished": self._iterator._finished,
            "_batch_size": self.batch_size,
            "_sampler_iter_state": None,
            "dataset_state": None,
            **(stream if self.is_stream else {}),
        }

    def load_state_dict(self, position: StateDict) -> None:
        """Let the next pass begin at a position; empty: at its start."""
        self._iterator = None
        self._initial_iter_for_state_dict = False
        self.next_iter_state = position or None
        if hasattr(self.counts_for, "next_iter_state"):  # of the script's own checkpoint
            self.counts_for.next_iter_state = None

    def _make_iterator(self) -> _CountedIterator:
        position = self.next_iter_state
        self.next_iter_state = None
        count = loader_positions.batches_of(position) if position else 0
        if position and (before := position.get("_batch_size")) and self.batch_size:
            count = count * before // self.batch_size
        in_workers = self.num_workers and not self.is_stream
        inner = self._plain_iterator(count if in_workers else 0)
        iterator = _CountedIterator(inner)
        if self.is_stream:
            fetch = loader_hooks.skippers.get(id(self.dataset))
            try:
                for _ in range(count):
                    next(inner) if fetch is None else fetch(inner, next)
            except StopIteration:
                iterator._finished = True
        elif not in_workers:
            # A sampler may draw once more as it ends, and the restored generators are past that.
            asked = count + bool(position and position["_iterator_finished"])
            next(itertools.islice(inner._sampler_iter, asked, asked), None)
        inner._num_yielded = max(count, inner._num_yielded)
        return iterator

    def _plain_iterator(self, skipped: int) -> Any:
        """Do as `DataLoader.__iter__`, with the sampler that an observer has put in this object."""
        loader = self.counts_for
        name = "sampler" if loader.batch_sampler is None else "batch_sampler"
        own = getattr(loader, name)
        sampler = getattr(self, name)
        first = () if skipped else sampler  # the workers get no indices yet
        is_kept = loader.persistent_workers and loader.num_workers
        if is_kept and (iterator := loader._iterator) is not None:
            iterator._index_sampler = first
            iterator._reset(loader)
        else:
            vars(loader)[name] = first  # the loader forbids `setattr`
            try:
                iterator = loader._get_iterator()
            finally:
                vars(loader)[name] = own
        if is_kept or hasattr(loader, "state_dict"):
            loader._iterator = iterator
        if skipped:
            iterator._index_sampler = sampler
            iterator._sampler_iter = itertools.islice(sampler, skipped, None)
            for _ in range(skipped % loader.num_workers):  # each batch goes to the same worker
                next(iterator._worker_queue_idx_cycle)
            for _ in range(loader.prefetch_factor * loader.num_workers):
                iterator._try_put_index()
        return iterator


class _CountedIterator:
    """Shows each fetch from a loader's iterator to the observer, and notes the end of the pass."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner
        self._finished = False

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_inner"), name)

    def __len__(self) -> int:
        return len(self._inner)

    def __iter__(self) -> _CountedIterator:
        return self

    def __next__(self) -> Any:
        observer = loader_hooks.observers.get(self)
        return self._fetch() if observer is None else observer.fetch(self, _CountedIterator._fetch)

    def _fetch(self) -> Any:
        try:
            return next(self._inner)
        except StopIteration:
            self._finished = True
            raise


def _shuffles_through_buffer(stream: Any) -> bool:
    """Return whether a stream has a position that lacks the samples in a shuffle buffer."""
    stages = [stream] if hasattr(type(stream), "state_dict") else []
    for stage in stages:
        attributes = getattr(stage, "__dict__", {})
        if "shuffl" in type(stage).__name__.lower() and "buffer_size" in attributes:
            return True
        values = (
            item
            for value in attributes.values()
            for item in (value[:_STAGES_MAX] if type(value) is list else [value])
        )
        inner = [x for x in values if hasattr(type(x), "__iter__") and hasattr(x, "__dict__")]
        stages += inner[: _STAGES_MAX - len(stages)]
    return False
