"""Keep the SDK's calls to a device out of the capture of a graph.

In the default mode `global`, a query or a wait of any thread spoils a capture. torch cannot say
whether another thread captures, so `capture_begin` and `capture_end` of its graphs are wrapped.
Source: `cudaThreadExchangeStreamCaptureMode` in `cuda_runtime_api.h`.
"""

import contextlib
import functools
import threading
from collections.abc import Iterator
from typing import Any, Final

#: A capture waits this long for calls that have begun; the longest is the launch of a copy.
_CALL_SECONDS_MAX: Final = 30.0

_changed = threading.Condition()
#: By `id`, the graphs that are being captured.
_capturing: set[int] = set()
_calls = 0


def watch(module: Any) -> None:
    """Learn of the captures on a kind of device, whose module is given."""
    import torch

    kinds = [getattr(module, name, None) for name in ("CUDAGraph", "XPUGraph")]
    for kind in (*kinds, getattr(getattr(torch, "accelerator", None), "Graph", None)):
        if hasattr(kind, "capture_begin"):
            _wrap(kind)


def is_active() -> bool:
    """Return whether any thread captures a graph."""
    return bool(_capturing)


@contextlib.contextmanager
def held_off(seconds: float | None = 0.0) -> Iterator[bool]:
    """Yield whether the device may be called; if so, no capture begins within the block.

    Args:
        seconds: how long to wait for the end of a capture; None: however long it takes.
    """
    global _calls  # noqa: PLW0603 - captures concern the whole process
    with _changed:
        is_free = _changed.wait_for(lambda: not _capturing, seconds)
        _calls += is_free
    try:
        yield is_free
    finally:
        with _changed:
            _calls -= is_free
            _changed.notify_all()


@functools.cache
def _wrap(kind: Any) -> None:
    plain_begin = kind.capture_begin
    plain_end = kind.capture_end

    @functools.wraps(plain_begin)
    def begin(graph: Any, *arguments: Any, **named: Any) -> Any:
        with _changed:
            _changed.wait_for(lambda: not _calls, _CALL_SECONDS_MAX)
            _capturing.add(id(graph))
        try:
            return plain_begin(graph, *arguments, **named)
        except BaseException:
            _ended(graph)
            raise

    @functools.wraps(plain_end)
    def end(graph: Any) -> Any:
        try:
            return plain_end(graph)
        finally:
            _ended(graph)

    kind.capture_begin = begin
    kind.capture_end = end


def _ended(graph: Any) -> None:
    with _changed:
        _capturing.discard(id(graph))
        _changed.notify_all()
