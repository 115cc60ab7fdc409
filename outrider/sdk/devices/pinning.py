"""Pin the copy area's host memory, so that device-to-host copies are asynchronous.

A thread of its own makes both calls. A failed call stays the last error of its thread, whose next
kernel launch would raise it; and the thread that drops the area must not wait for a GPU. torch has
no device-neutral call that pins existing memory.
"""

import ctypes
import mmap
import queue
import weakref
from typing import Any, Final

from outrider.base.system.threads import checked_thread
from outrider.protocol.area import CopyArea
from outrider.sdk.devices import graph_captures

#: Copies continue without pinned memory if pinning takes longer: it may wait for a hung device.
_PIN_SECONDS_MAX: Final = 30.0
#: `cudaHostRegisterPortable`: the memory is pinned for all devices of the process.
_PORTABLE: Final = 1


class Pinning:
    """Keeps an area pinned until it is dropped or `release` is called.

    Args:
        part: the offsets of the bytes to pin; None: all.

    Attributes:
        failure: why it is not pinned; empty: it is.
    """

    def __init__(self, module: Any, index: int, area: CopyArea, part: range | None = None) -> None:
        self._part = part or range(len(area.memory))
        self._module = module
        self._index = index
        self._answer: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._dropped: queue.SimpleQueue[None] = queue.SimpleQueue()
        weakref.finalize(area, self._dropped.put, None).atexit = False
        self._thread = checked_thread("pinned", self._keep_pinned, area.memory)
        self._thread.start()
        try:
            self.failure = self._answer.get(timeout=_PIN_SECONDS_MAX)
        except queue.Empty:
            self.failure = f"the device has not answered in {_PIN_SECONDS_MAX:.0f} s"

    @property
    def is_active(self) -> bool:
        """Whether memory is pinned, or about to be."""
        return self._thread.is_alive()

    def release(self, seconds: float) -> None:
        """Unpin the area, and wait for that for at most `seconds`."""
        self._dropped.put(None)
        self._thread.join(seconds)

    def _keep_pinned(self, memory: mmap.mmap) -> None:
        """Hold the mapping, or later memory at its address would count as pinned."""
        module = self._module
        if not hasattr(module, "cudart"):
            self._answer.put("this kind of device has no call for it")
            return
        try:
            address = ctypes.addressof(ctypes.c_char.from_buffer(memory, self._part.start))
            with graph_captures.held_off(None), module.device(self._index):
                code = int(module.cudart().cudaHostRegister(address, len(self._part), _PORTABLE))
            self._answer.put(f"error {code} of the device" if code else "")
            if not code:
                self._dropped.get()
                with graph_captures.held_off(None), module.device(self._index):
                    module.cudart().cudaHostUnregister(address)
        except Exception as error:  # monitoring must not stop the training
            self._answer.put(repr(error))
