"""Page-locked host memory, the only kind that the device copies without the host."""

import threading
import weakref
from typing import Any, Final

import torch

from drills.accelerator.errors import ErrorCode
from drills.accelerator.runtime import RUNTIME


class PinnedMemory:
    """The pinned ranges of this process, with the two calls of `torch.cuda.cudart()` for them.

    A range stays registered when its memory is unmapped.

    Attributes:
        ranges: address -> size in bytes.
        limit_bytes: a registration beyond this total fails; None: none does.
    """

    def __init__(self) -> None:
        self.ranges: dict[int, int] = {}
        self.limit_bytes: int | None = None
        self._lock = threading.RLock()

    def cudaHostRegister(self, address: int, size_bytes: int, flags: int) -> ErrorCode:
        """Pin a range. Like the real call, it opens a context on the thread's current device."""
        RUNTIME.contexts.add(RUNTIME.thread.device)
        with self._lock:
            ranges = self.ranges.copy()
            if RUNTIME.engine.failure:
                return RUNTIME.engine.failure
            if not address or size_bytes <= 0:
                return _failed(ErrorCode.INVALID_VALUE)
            if any(at < address + size_bytes and address < at + n for at, n in ranges.items()):
                return _failed(ErrorCode.HOST_MEMORY_ALREADY_REGISTERED)
            limit = self.limit_bytes
            if limit is not None and sum(ranges.values()) + size_bytes > limit:
                return _failed(ErrorCode.MEMORY_ALLOCATION)
            self.ranges[address] = size_bytes
        return ErrorCode.SUCCESS

    def cudaHostUnregister(self, address: int) -> ErrorCode:
        """Release the range that begins at an address."""
        RUNTIME.contexts.add(RUNTIME.thread.device)
        if self.ranges.pop(address, None) is None:
            return _failed(ErrorCode.HOST_MEMORY_NOT_REGISTERED)
        return ErrorCode.SUCCESS

    def holds(self, tensor: Any) -> bool:
        """Return whether a tensor is in pinned memory."""
        if tensor.device.type != "cpu":
            return False
        address = tensor.data_ptr()
        return any(at <= address < at + size for at, size in self.ranges.copy().items())

    def adopt(self, tensor: Any) -> Any:
        """Pin a new tensor of the CPU for as long as its storage lives, and return it."""
        RUNTIME.contexts.add(RUNTIME.thread.device)
        storage = tensor.untyped_storage()
        if storage.nbytes():
            self.ranges[storage.data_ptr()] = storage.nbytes()
            weakref.finalize(storage, self.ranges.pop, storage.data_ptr(), None)
        return tensor

    def pin(self, tensor: Any) -> Any:
        """Return a tensor's values in pinned memory, as `Tensor.pin_memory` does."""
        if tensor.device.type != "cpu":
            raise RuntimeError(f"cannot pin a tensor of {tensor.device}")
        if self.holds(tensor):
            return tensor
        return self.adopt(tensor.clone(memory_format=torch.preserve_format))


def _failed(code: ErrorCode) -> ErrorCode:
    RUNTIME.thread.last_error = code
    return code


PINNED: Final = PinnedMemory()
