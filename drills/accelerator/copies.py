"""Copies to, from and between devices, and which of them make the host wait.

Sources: `copy_kernel_cuda` and `copy_device_to_device` in PyTorch's
`aten/src/ATen/native/cuda/Copy.cu`; CUDA Runtime API, "API synchronization behavior".
"""

from typing import Any

import torch

from drills.accelerator import memory
from drills.accelerator.engine import QueueCommand
from drills.accelerator.pinned import PINNED
from drills.accelerator.runtime import RUNTIME


def copy_from(source: Any, target: Any, non_blocking: bool = False) -> Any:
    """Implement `target.copy_(source)` where at least one of them is on the device."""
    source = source.expand_as(target)
    if not target.numel():
        return target
    if memory.is_on_device(source) and memory.is_on_device(target):
        _between_devices(source, target)
        return target
    is_upload = memory.is_on_device(target)
    on_device, on_host = (target, source) if is_upload else (source, target)
    queue = RUNTIME.current_queue(on_device.device.index)
    # torch copies through a pageable temporary where the host's tensor has gaps.
    is_direct = PINNED.holds(on_host) and memory.span(on_host.shape, on_host.stride()) == (
        on_host.numel()
    )
    if not is_direct and RUNTIME.capture_of(queue):
        raise RuntimeError("only pinned memory can be copied during the capture of a graph")
    if is_upload:
        # Pageable memory is staged before the call returns; pinned memory is read later.
        _launch(queue, memory.host_view(target), source.detach() if is_direct else source.clone())
    else:
        _launch(queue, target.detach(), memory.host_view(source))
    if not non_blocking or not (is_upload or is_direct):
        RUNTIME.synchronize("copy", queue.end())
    return target


def to_copy(tensor: Any, *, non_blocking: bool = False, **options: Any) -> Any:
    """Implement `Tensor.to`, whose non-blocking form returns pinned memory on the CPU."""
    options.pop("pin_memory", None)
    target = torch.empty_like(tensor, **options)
    if non_blocking and target.device.type == "cpu":
        PINNED.adopt(target)
    return target.copy_(tensor, non_blocking)


def resize_storage(storage: Any, size_bytes: int) -> None:
    """Change the size of a storage of the device, and keep the bytes that fit."""
    before = storage.host
    memory.replace_memory(storage, size_bytes)
    if kept := min(size_bytes, before.nbytes()):
        target, source = (
            torch.empty(0, dtype=torch.uint8, device="cpu").set_(host_storage, 0, (kept,))
            for host_storage in (storage.host, before)
        )
        _launch(RUNTIME.current_queue(storage.device.index), target, source)


def _between_devices(source: Any, target: Any) -> None:
    """Copy on the source's stream, with a barrier in both directions to the target's."""
    queue = RUNTIME.current_queue(source.device.index)
    other = RUNTIME.current_queue(target.device.index)
    if other is not queue:
        RUNTIME.follow(queue, other)
    _launch(queue, memory.host_view(target), memory.host_view(source))
    if other is not queue:
        RUNTIME.follow(other, queue)


def _launch(queue: Any, target: Any, source: Any) -> None:
    RUNTIME.launch(queue, [QueueCommand("copy", lambda: target.copy_(source))])
