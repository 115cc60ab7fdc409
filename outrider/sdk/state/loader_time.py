"""Measure how long a thread waits for batches of PyTorch's data loaders.

The time between two steps says nothing about that: a script that prints its loss there waits for
its GPU. The method is replaced in its class, once; torchdata's loader calls it too.
"""

import collections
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
        #: For each of them its iterator; None: gradients were off, as in an evaluation.
        self.iterators: collections.deque[Any] = collections.deque(maxlen=_FETCHES_MAX)


_thread = _Thread()
#: When the newest fetch of any thread ended; most steps need nothing else.
last_end_ns = 0


def install() -> None:
    """Begin to measure, if the script has loaded torch."""
    torch_patches.install(Patch.LOADER_TIME, _timed)


def fetches_since(since_ns: int) -> list[Fetch]:
    """Return this thread's fetches, the newest first, without those inside another one."""
    found: list[Fetch] = []
    for fetch in reversed(_thread.fetches):
        if fetch[1] <= since_ns:
            break
        if not found or fetch[1] <= found[-1][0]:
            found.append(fetch)
    return found


def iterators_since(since_ns: int) -> list[Any]:
    """Return the iterators of those fetches that still exist, and may feed the training."""
    sources = dict(zip(_thread.fetches, _thread.iterators, strict=False))
    found = (source() for fetch in fetches_since(since_ns) if (source := sources[fetch]))
    return list({id(iterator): iterator for iterator in found if iterator is not None}.values())


def seconds_after(fetches: list[Fetch], since_ns: int) -> float:
    """Return how much of the fetches' time lies after a moment."""
    return sum(end - max(begin, since_ns) for begin, end in fetches if end > since_ns) * 1e-9


def _timed(plain: Function) -> Function:
    def fetch(iterator: Any) -> Any:
        global last_end_ns  # noqa: PLW0603 - the method belongs to the whole process
        begin = time.monotonic_ns()
        batch = plain(iterator)
        end = last_end_ns = time.monotonic_ns()
        _thread.fetches.append((begin, end))
        has_gradients = sys.modules["torch"].is_grad_enabled()
        _thread.iterators.append(weakref.ref(iterator) if has_gradients else None)
        return batch

    return fetch
