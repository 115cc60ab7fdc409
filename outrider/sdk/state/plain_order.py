"""Keep the order of a plain `DataLoader` for a loop that skips the finished batches itself.

Such a loader draws its order and its workers' seeds from torch's generator as a pass begins. A
restore sets that generator to a later state, so the loop would skip other samples than it has seen.
"""

import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any

from outrider.sdk import torch_patches
from outrider.sdk.state.loader_positions import length_of
from outrider.sdk.torch_patches import Function, Patch


def before_passes(loader: Any, hook: Callable[[bool], None]) -> None:
    """Call `hook` before each pass of such a loader, with whether another one is still open."""
    kind = getattr(sys.modules.get(Patch.LOADER_ITER.value.module), "DataLoader", ())
    if not issubclass(type(loader), kind) or vars(loader).get("generator") is not None:
        return
    thread = threading.get_ident()
    iterators: weakref.WeakSet[Any] = weakref.WeakSet()

    def wrap(plain: Function) -> Function:
        def iterate(other: Any) -> Any:
            if other is not loader or threading.get_ident() != thread:
                return plain(other)
            hook(any(item._num_yielded != length_of(loader) for item in iterators))
            if hasattr(iterator := plain(other), "_num_yielded"):  # a subclass may return any
                iterators.add(iterator)
            return iterator

        return iterate

    torch_patches.install(Patch.LOADER_ITER, wrap, again=True)
