"""Keep the SDK's device calls from running during a CUDA graph capture.

In the default mode `global`, a query or a wait of any thread invalidates a capture. torch cannot
report whether another thread captures, so `capture_begin` and `capture_end` of its graphs are
wrapped.
Source: `cudaThreadExchangeStreamCaptureMode` in `cuda_runtime_api.h`.
"""

import contextlib
import threading
from collections.abc import Iterator
from typing import Any, Final

from outrider.sdk import torch_patches
from outrider.sdk.torch_patches import Function, Patch

#: A capture waits this long for calls that have begun; the longest is the launch of a copy.
_CALL_SECONDS_MAX: Final = 30.0
_PATCHES: Final = (
    (Patch.CUDA_CAPTURE_BEGIN, Patch.CUDA_CAPTURE_END),
    (Patch.XPU_CAPTURE_BEGIN, Patch.XPU_CAPTURE_END),
    (Patch.CAPTURE_BEGIN, Patch.CAPTURE_END),
)

_changed = threading.Condition()
#: By `id`, the graphs that are being captured.
_capturing: set[int] = set()
_calls = 0


def watch() -> None:
    """Learn of the captures of graphs."""
    for begin, end in _PATCHES:
        # A capture whose end is not seen would keep the SDK away from the device for good.
        if torch_patches.install(end, _wrap_end):
            torch_patches.install(begin, _wrap_begin)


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


def _wrap_begin(plain: Function) -> Function:
    def begin(graph: Any, *arguments: Any, **named: Any) -> Any:
        with _changed:
            _changed.wait_for(lambda: not _calls, _CALL_SECONDS_MAX)
            _capturing.add(id(graph))
        try:
            return plain(graph, *arguments, **named)
        except BaseException:
            _ended(graph)
            raise

    return begin


def _wrap_end(plain: Function) -> Function:
    def end(graph: Any) -> Any:
        try:
            return plain(graph)
        finally:
            _ended(graph)

    return end


def _ended(graph: Any) -> None:
    with _changed:
        _capturing.discard(id(graph))
        _changed.notify_all()
