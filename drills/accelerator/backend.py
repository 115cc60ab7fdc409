"""Add the simulated device to the torch of this process.

torch lets Python define a PrivateUse1 backend with operators and a module. The C++ part of such a
backend has one device, one stream, and events that have always passed (`PythonDeviceGuard` in
`torch/csrc/acc/Module.cpp`). So the entry points that would reach this part are replaced here.
"""

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

from drills.accelerator import DEVICE_TYPE, copies, device_module, operators, process_group
from drills.accelerator.graphs import Graph
from drills.accelerator.pinned import PINNED
from drills.accelerator.runtime import RUNTIME
from drills.accelerator.streams import Event, Stream

_libraries: list[Any] = []


def install() -> None:
    """Make `simulated` the accelerator of this process. It cannot be undone.

    Call it on the thread that trains, before the first backward pass. It starts no thread, so the
    process may fork afterwards.

    Raises:
        RuntimeError: this process has an accelerator in use.
    """
    if _libraries:
        return
    if torch.cuda.is_initialized():
        raise RuntimeError("the simulated device cannot be added to a process that uses CUDA")
    _setup_privateuseone_for_python_backend(DEVICE_TYPE, backend_module=device_module)
    _libraries.append(operators.register())
    _replace_accelerator_calls()
    _replace_storage_calls()
    _replace_tensor_calls()
    process_group.register()
    # autograd's own threads would have neither the caller's device nor its stream.
    torch.autograd.set_multithreading_enabled(False)


def _replace_accelerator_calls() -> None:
    torch.Stream = Stream
    torch.Event = Event
    torch.accelerator.Graph = Graph
    calls: dict[str, Callable[..., object]] = {
        "getDeviceIndex": device_module.current_device,
        "setDeviceIndex": RUNTIME.set_device,
        "exchangeDevice": RUNTIME.set_device,
        "maybeExchangeDevice": functools.partial(RUNTIME.set_device, opens_context=False),
        "getStream": device_module.current_stream,
        "setStream": device_module.set_stream,
        "synchronizeDevice": device_module.synchronize,
        # There is no caching allocator, so torch skips `empty_cache` and reports no statistics.
        "isAllocatorInitialized": lambda: False,
    }
    for name, function in calls.items():
        setattr(torch._C, f"_accelerator_{name}", function)


def _replace_storage_calls() -> None:
    """Replace the calls that would use the device's allocator in C++, which does not exist."""
    resize = torch.UntypedStorage.resize_

    def new_storage(kind: type, *positional: Any, **keywords: Any) -> Any:
        device = keywords.get("device")
        if device is None or torch.device(device).type != DEVICE_TYPE:
            return torch._C.StorageBase.__new__(kind, *positional, **keywords)
        content = positional[0] if positional else 0
        make = torch.empty if isinstance(content, int) else torch.tensor
        return make(content, dtype=torch.uint8, device=device).untyped_storage()

    def resize_storage(storage: Any, size_bytes: int) -> Any:
        if storage.device.type != DEVICE_TYPE:
            return resize(storage, size_bytes)
        copies.resize_storage(storage, size_bytes)
        return storage

    torch.UntypedStorage.__new__ = staticmethod(new_storage)
    torch.UntypedStorage.resize_ = resize_storage


def _replace_tensor_calls() -> None:
    torch.Tensor.pin_memory = lambda tensor, device=None: PINNED.pin(tensor)
    torch.Tensor.is_pinned = lambda tensor, device=None: PINNED.holds(tensor)
    torch.Tensor.new_tensor = _with_own_device(torch.Tensor.new_tensor)
    torch.Tensor.to = _with_current_device(torch.Tensor.to)
    for name in ("tensor", "as_tensor"):
        setattr(torch, name, _with_current_device(getattr(torch, name)))
    for name in ("tensor", "empty", "zeros", "empty_like", "zeros_like"):
        setattr(torch, name, _with_pinning(getattr(torch, name)))


def _with_current_device(function: Callable[..., Any]) -> Callable[..., Any]:
    """Complete a device without an index, for a call in which C++ would take device 0."""

    def complete(value: object) -> object:
        if isinstance(value, str | torch.device) and str(value) == DEVICE_TYPE:
            return torch.device(DEVICE_TYPE, RUNTIME.thread.device)
        return value

    @functools.wraps(function)
    def call(*positional: Any, **keywords: Any) -> Any:
        if "device" in keywords:
            keywords["device"] = complete(keywords["device"])
        return function(*map(complete, positional), **keywords)

    return call


def _with_own_device(method: Callable[..., Any]) -> Callable[..., Any]:
    """Name the tensor's device, for a method in which C++ would take device 0."""
    completed = _with_current_device(method)

    @functools.wraps(method)
    def call(tensor: Any, *positional: Any, device: Any = None, **keywords: Any) -> Any:
        device = tensor.device if device is None else device
        return completed(tensor, *positional, device=device, **keywords)

    return call


def _with_pinning(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def call(*positional: Any, pin_memory: bool = False, **keywords: Any) -> Any:
        tensor = function(*positional, **keywords)
        return PINNED.pin(tensor) if pin_memory else tensor

    return call
