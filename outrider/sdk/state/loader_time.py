"""Measure how long a thread waits for batches of PyTorch's data loaders.

The time between two steps says nothing about that: a script that prints its loss there waits for
its GPU. The method is replaced in its class, once; torchdata's loader calls it too.
"""

import collections
import itertools
import sys
import threading
import time
import weakref
from typing import Any, Final

from outrider.sdk import torch_patches
from outrider.sdk.torch_patches import Function, Patch

#: More batches than gradients are accumulated over.
_FETCHES_MAX: Final = 1024

#: Begin and end of a fetch, in monotonic nanoseconds.
Fetch = tuple[int, int]


class _Thread(threading.local):
    def __init__(self) -> None:
        self.fetches: collections.deque[Fetch] = collections.deque(maxlen=_FETCHES_MAX)
        #: The outermost iterator that is fetching, and the last that each has asked in turn.
        self.outer: Any = None
        self.inner: weakref.WeakKeyDictionary[Any, weakref.ref[Any]] = weakref.WeakKeyDictionary()
        self.sources: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()


_thread = _Thread()
#: When the newest fetch of any thread ended; most steps need nothing else.
last_end_ns = 0


def install() -> None:
    """Begin to measure, if the script has loaded torch."""
    torch_patches.install(Patch.LOADER_TIME, _timed)


def fetches_since(since_ns: int) -> list[Fetch]:
    """Return this thread's fetches, the newest first, without those inside another one."""
    return list(itertools.takewhile(lambda x: x[1] > since_ns, reversed(_thread.fetches)))


def pop_sources() -> dict[Any, int]:
    """Return the iterators that this thread has asked since the last call, and their counts before.

    Left out are those that are gone, those inside another loader, and fetches without gradients.
    """
    sources = dict(_thread.sources)
    _thread.sources.clear()
    return sources


def inner_source(iterator: Any) -> Any:
    """Return the iterator whose batches another passes on; None: it reads its own."""
    return found() if (found := _thread.inner.get(iterator)) else None


def seconds_after(fetches: list[Fetch], since_ns: int) -> float:
    """Return how much of the fetches' time lies after a moment."""
    return sum(end - max(begin, since_ns) for begin, end in fetches if end > since_ns) * 1e-9


def _timed(plain: Function) -> Function:
    def fetch(iterator: Any) -> Any:
        global last_end_ns  # noqa: PLW0603 - the method belongs to the whole process
        outer = _thread.outer
        if is_nested := outer is not None:
            _thread.inner[outer] = weakref.ref(iterator)
        elif sys.modules["torch"].is_grad_enabled():
            _thread.sources.setdefault(iterator, iterator._num_yielded)
        _thread.outer = outer if is_nested else iterator
        begin = time.monotonic_ns()
        try:
            batch = plain(iterator)
        finally:
            _thread.outer = outer
        end = last_end_ns = time.monotonic_ns()
        if not is_nested:
            _thread.fetches.append((begin, end))
        return batch

    return fetch
