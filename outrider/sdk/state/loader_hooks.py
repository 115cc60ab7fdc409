"""Observe when a script iterates one of torchdata's `StatefulDataLoader`s.

The two methods are replaced in their classes, once, so that the script's own objects stay as they
are. Loaders without an observer behave as before.
"""

import contextlib
import functools
import sys
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Protocol

from outrider.sdk import torch_patches
from outrider.sdk.torch_patches import Function, Patch


class Observer(Protocol):
    """Is called in place of the plain methods."""

    def iterate(self, plain: Callable[[], Any]) -> Any:
        """Return the loader's iterator; `plain` makes it as torchdata does."""
        ...

    def fetch(self, iterator: Any, plain: Callable[[Any], Any]) -> Any:
        """Return an iterator's next batch; `plain` fetches that of any iterator."""
        ...


#: By loader, and by iterator.
observers: weakref.WeakKeyDictionary[Any, Observer] = weakref.WeakKeyDictionary()
#: By the `id` of a data set, what fetches for an iterator that is still being made.
_skipping: dict[int, Function] = {}


def can_observe(loader: Any) -> bool:
    """Return whether this is a loader of a version of torchdata whose iteration is understood."""
    module = sys.modules.get(Patch.STATEFUL_ITER.value.module)
    return (
        issubclass(type(loader), getattr(module, "StatefulDataLoader", ()))
        and {"_iterator", "_initial_iter_for_state_dict", "next_iter_state"} <= vars(loader).keys()
        and torch_patches.install(Patch.STATEFUL_NEXT, _observed_next)
        and torch_patches.install(Patch.STATEFUL_ITER, _observed_iter)
    )


def forget(observer: Observer) -> None:
    """Stop calling an observer."""
    for key in [key for key, registered in observers.items() if registered is observer]:
        del observers[key]


@contextlib.contextmanager
def skipping(loader: Any, fetch: Function) -> Iterator[None]:
    """Call `fetch`, as an observer's, for the batches that a new iterator of the loader skips."""
    _skipping[id(loader.dataset)] = fetch
    try:
        yield
    finally:
        del _skipping[id(loader.dataset)]


def _observed_iter(plain: Function) -> Function:
    def iterate(loader: Any) -> Any:
        observer = observers.get(loader)
        if observer is None:
            return plain(loader)
        return observer.iterate(functools.partial(plain, loader))

    return iterate


def _observed_next(plain: Function) -> Function:
    def fetch(iterator: Any) -> Any:
        observer = observers.get(iterator)
        if observer is None and _skipping and (skip := _skipping.get(id(iterator._dataset))):
            return skip(iterator, plain)
        return plain(iterator) if observer is None else observer.fetch(iterator, plain)

    return fetch
