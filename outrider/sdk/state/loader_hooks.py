"""Observe when a script iterates a `StatefulDataLoader`, or a loader that is counted.

The methods are replaced in their classes, once, so that the script's own objects stay as they
are. Loaders without an observer behave as before.
"""

import contextlib
import sys
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Protocol

from outrider.sdk import torch_patches
from outrider.sdk.torch_patches import Function, Patch


class Observer(Protocol):
    """Is called in place of the plain methods of `loader`, or of the one that it counts for."""

    loader: Any

    def iterate(self, plain: Callable[[], Any]) -> Any:
        """Return the loader's iterator; `plain` makes it as torchdata does."""
        ...

    def fetch(self, iterator: Any, plain: Callable[[Any], Any]) -> Any:
        """Return an iterator's next batch; `plain` fetches that of any iterator."""
        ...


#: By loader, and by iterator.
observers: weakref.WeakKeyDictionary[Any, Observer] = weakref.WeakKeyDictionary()
#: By the `id` of a data set, what fetches for an iterator that is still being made.
skippers: dict[int, Function] = {}


def can_observe(loader: Any) -> bool:
    """Return whether a loader is counted, or is torchdata's in a version that is understood."""
    module = sys.modules.get(Patch.STATEFUL_ITER.value.module)
    return scripts_loader(loader) is not loader or (
        issubclass(type(loader), getattr(module, "StatefulDataLoader", ()))
        and {"_iterator", "_initial_iter_for_state_dict", "next_iter_state"} <= vars(loader).keys()
        and torch_patches.install(Patch.STATEFUL_NEXT, _observed_next)
        and torch_patches.install(Patch.STATEFUL_ITER, observed_iter)
    )


def scripts_loader(loader: Any) -> Any:
    """Return the loader that the script iterates: this one, or the one that it counts for."""
    return getattr(loader, "__dict__", {}).get("counts_for", loader)


def load_in_place(loader: Any, position: Any, before_fetch: Callable[[], None]) -> None:
    """Set the position of torchdata's loader, also in the iterator that the script may hold."""
    held = loader._iterator
    loader.load_state_dict(position)
    with sys.modules["torch"].random.fork_rng(devices=()):  # a new iterator draws a seed
        loader.state_dict()
    if held is not None:
        made = loader._iterator
        held.__dict__, made.__dict__ = made.__dict__, held.__dict__  # `made` ends the old workers
        loader._iterator = held
    observers[loader._iterator] = _FirstFetch(loader, before_fetch)


class _FirstFetch:
    """Lets `iter` begin a new pass again, once the loaded one is in use."""

    def __init__(self, loader: Any, hook: Callable[[], None]) -> None:
        self.loader = loader
        self._hook = hook

    def iterate(self, plain: Callable[[], Any]) -> Any:
        return plain()

    def fetch(self, iterator: Any, plain: Callable[[Any], Any]) -> Any:
        del observers[iterator]
        self.loader._initial_iter_for_state_dict = False
        self._hook()
        return plain(iterator)


def forget(observer: Observer) -> None:
    """Stop calling an observer."""
    for key in [key for key, registered in observers.items() if registered is observer]:
        del observers[key]


@contextlib.contextmanager
def skipping(loader: Any, fetch: Function) -> Iterator[None]:
    """Call `fetch`, as an observer's, for the batches that a new iterator of the loader skips."""
    skippers[id(loader.dataset)] = fetch
    try:
        yield
    finally:
        del skippers[id(loader.dataset)]


def observed_iter(plain: Function) -> Function:
    """Return the replacement of a loader's `__iter__`."""

    def iterate(loader: Any) -> Any:
        observer = observers.get(loader)
        if observer is None:
            return plain(loader)
        is_counted = observer.loader is not loader
        return observer.iterate(observer.loader.__iter__ if is_counted else lambda: plain(loader))

    return iterate


def _observed_next(plain: Function) -> Function:
    def fetch(iterator: Any) -> Any:
        observer = observers.get(iterator)
        if observer is None and skippers and (skip := skippers.get(id(iterator._dataset))):
            return skip(iterator, plain)
        return plain(iterator) if observer is None else observer.fetch(iterator, plain)

    return fetch
