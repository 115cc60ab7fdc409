"""See through the wrapper that Lightning Fabric puts around a data loader.

The wrapper counts its passes, and sets the sampler's epoch to that count before each. Source:
`_FabricDataLoader` in Lightning's `fabric/wrappers.py`.
"""

import weakref
from typing import Any

_wrappers: "weakref.WeakKeyDictionary[Any, weakref.ref[Any]]" = weakref.WeakKeyDictionary()


def unwrapped_loader(data: Any) -> Any:
    """Return the loader inside Fabric's wrapper; anything else as it is."""
    if type(data).__name__ != "_FabricDataLoader":
        return data
    _wrappers[data._dataloader] = weakref.ref(data)
    return data._dataloader


def is_wrapped(loader: Any) -> bool:
    """Return whether Fabric sets the epochs of this loader."""
    return loader in _wrappers


def continue_count(loader: Any, epoch: int) -> None:
    """Have Fabric count the pass that it has just begun as this epoch."""
    if (wrapper := _wrappers[loader]()) is not None:
        wrapper._num_iter_calls = epoch + 1
