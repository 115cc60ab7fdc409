"""Observe when a script iterates one of torchdata's `StatefulDataLoader`s.

The two methods are replaced in their classes, once, so that the script's own objects stay as they
are. Loaders without an observer behave as before.
"""

import functools
import sys
import weakref
from collections.abc import Callable
from typing import Any, Final, Protocol

_MODULE: Final = "torchdata.stateful_dataloader.stateful_dataloader"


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


def can_observe(loader: Any) -> bool:
    """Return whether this is a loader of a version of torchdata whose iteration is understood."""
    module = sys.modules.get(_MODULE)
    return (
        hasattr(module, "_StatefulBaseDataLoaderIter")
        and issubclass(type(loader), module.StatefulDataLoader)  # type: ignore[union-attr]
        and {"_iterator", "_initial_iter_for_state_dict", "next_iter_state"} <= vars(loader).keys()
        and _install()
    )


def forget(observer: Observer) -> None:
    """Stop calling an observer."""
    for key in [key for key, one in observers.items() if one is observer]:
        del observers[key]


@functools.cache
def _install() -> bool:
    module = sys.modules[_MODULE]
    plain_iter = module.StatefulDataLoader.__iter__
    plain_next = module._StatefulBaseDataLoaderIter.__next__

    @functools.wraps(plain_iter)
    def iterate(loader: Any) -> Any:
        observer = observers.get(loader)
        if observer is None:
            return plain_iter(loader)
        return observer.iterate(functools.partial(plain_iter, loader))

    @functools.wraps(plain_next)
    def fetch(iterator: Any) -> Any:
        observer = observers.get(iterator)
        return plain_next(iterator) if observer is None else observer.fetch(iterator, plain_next)

    module.StatefulDataLoader.__iter__ = iterate
    module._StatefulBaseDataLoaderIter.__next__ = fetch
    return True
