"""Memory of the device: ordinary tensors of the device type, whose bytes are in host memory.

Python cannot give torch an allocator for a device. It can import a DLPack capsule, though, and a
capsule says on which device its memory is. Each storage of the device keeps the same bytes as a
storage of the CPU, on which the kernels work.
"""

import ctypes
from collections.abc import Sequence
from typing import Any, Final

import torch

from drills.accelerator import DEVICE_TYPE
from drills.accelerator.runtime import RUNTIME

#: `kDLExtDev` in `ATen/dlpack.h`, which torch takes for its PrivateUse1 device.
_EXTENSION_DEVICE: Final = 12
#: New memory is NaN in every floating-point type, so that a read before the write shows.
_UNWRITTEN: Final = 0xFF

_capsule_pointer = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)


class _DLTensorHead(ctypes.Structure):
    """The first fields of `DLTensor` in `ATen/dlpack.h`."""

    _fields_ = (
        ("data", ctypes.c_void_p),
        ("device_type", ctypes.c_int32),
        ("device_id", ctypes.c_int32),
    )


def is_on_device(value: object) -> bool:
    """Return whether a value is a tensor of the simulated device."""
    tensor: Any = value
    return isinstance(value, torch.Tensor) and tensor.device.type == DEVICE_TYPE


def span(size: Sequence[int], stride: Sequence[int]) -> int:
    """Return how many elements of its storage a tensor reaches over."""
    if 0 in size:
        return 0
    return 1 + sum((length - 1) * step for length, step in zip(size, stride, strict=True))


def allocate(size: Sequence[int], stride: Sequence[int], dtype: Any, device: int | None) -> Any:
    """Return a new tensor on a device."""
    index = RUNTIME.index(device)
    RUNTIME.contexts.add(index)
    host = torch.full(
        (span(size, stride) * dtype.itemsize,), _UNWRITTEN, dtype=torch.uint8, device="cpu"
    )
    capsule = torch._C._to_dlpack(host.view(dtype) if len(host) else host.to(dtype))
    head = _DLTensorHead.from_address(_capsule_pointer(capsule, b"dltensor"))
    head.device_type = _EXTENSION_DEVICE
    head.device_id = index
    tensor = torch._C._from_dlpack(capsule)
    storage = tensor.untyped_storage()
    storage.host = host.untyped_storage()
    return point_at(tensor, storage, 0, size, stride)


def point_at(
    tensor: Any, storage: Any, offset: int, size: Sequence[int], stride: Sequence[int]
) -> Any:
    """Set storage and layout of a tensor. The CPU's operator does so without reading memory."""
    operator = torch.ops.aten.set_.source_Storage_storage_offset
    return operator._op_dk(torch._C.DispatchKey.CPU, tensor, storage, offset, size, stride)


def host_view(tensor: Any) -> Any:
    """Return a tensor of the CPU with the same bytes. It shows only what the device has done."""
    storage = tensor.untyped_storage()
    if not tensor.numel():
        return torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device="cpu")
    if not storage.nbytes():
        raise RuntimeError("the memory of this tensor was freed by resizing its storage")
    view = torch.empty(0, dtype=tensor.dtype, device="cpu")
    return view.set_(storage.host, tensor.storage_offset(), tensor.shape, tensor.stride())


def replace_memory(storage: Any, size_bytes: int) -> None:
    """Give a storage new, unwritten memory. Queued kernels keep the memory they were given."""
    for size in (0, size_bytes):  # torch swaps memory of different sizes only with an empty one
        new = allocate((size,), (1,), torch.uint8, storage.device.index).untyped_storage()
        storage._swap_data_ptr_(new)
        storage.host = new.host
