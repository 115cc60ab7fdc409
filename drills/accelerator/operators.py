"""The table of torch's operators for the device.

Every operator that has a kernel for the CPU becomes a `Kernel`. Those that only allocate or change
a tensor's layout run on the host. torch composes all others from these.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, Final

import torch

from drills.accelerator import copies, generators, memory
from drills.accelerator.kernels import Kernel

#: Operators whose kernel for the CPU reads no values, and so serves any device.
_LAYOUT_ONLY: Final = (
    "_reshape_alias",
    "as_strided",
    "is_set_to",
    "set_.source_Storage",
    "set_.source_Storage_storage_offset",
    "set_.source_Tensor",
    "unfold",
    "view",
    "view_as_complex",
    "view_as_real",
)
#: Composed operators that are one kernel on a GPU, or that would look for a library of the device.
_WHOLE: Final = ("_foreach_", "convolution")
#: Left to torch's composition, or to its error for an operator that a device does not have.
_LEFT_OUT: Final = (
    "_foreach_copy",
    "_fused_sdp_choice",
    "_nested_",
    "convolution_backward_overrideable",
    "convolution_overrideable",
    "native_dropout",
)


def register() -> Any:
    """Register the operators, and return the library that must be kept for them to stay."""
    table: dict[str, Callable[..., Any]] = {}
    for qualified in torch._C._dispatch_get_all_op_names():
        namespace, _, name = qualified.partition("::")
        if namespace != "aten" or name.startswith(_LEFT_OUT):
            continue
        has_kernel = torch._C._dispatch_has_kernel_for_dispatch_key(qualified, "CPU")
        if has_kernel or name.startswith(_WHOLE):
            table[name] = functools.partial(_launch, name)
    for name in _LAYOUT_ONLY:
        table[name] = functools.partial(_operator(name)._op_dk, torch._C.DispatchKey.CPU)
    table |= {
        "_copy_from": copies.copy_from,
        "_to_copy": copies.to_copy,
        "dropout": generators.dropout,
        "empty.memory_format": _empty,
        "empty_strided": _empty_strided,
        "record_stream": _record_stream,
        "resize_": _resize,
        "set_": _clear,
    }
    library = torch.library.Library("aten", "IMPL")
    for name, function in table.items():
        library.impl(name, function, "PrivateUse1")
    library.impl("dropout", generators.dropout, "AutogradPrivateUse1")
    return library


def _operator(name: str) -> Any:
    base, _, overload = name.partition(".")
    return getattr(getattr(torch.ops.aten, base), overload or "default")


@functools.cache
def _kernel(name: str) -> Kernel:
    return Kernel(_operator(name))


def _launch(name: str, /, *positional: Any, **keywords: Any) -> Any:
    return _kernel(name)(*positional, **keywords)


def _empty(size: Sequence[int], *, memory_format: Any = None, **options: Any) -> Any:
    stride = torch.empty(size, device="meta", memory_format=memory_format).stride()
    return _empty_strided(size, stride, **options)


def _empty_strided(
    size: Sequence[int], stride: Sequence[int], *, device: Any, dtype: Any = None, **options: Any
) -> Any:
    if options.get("pin_memory"):
        raise RuntimeError("only tensors of the CPU can be pinned")
    return memory.allocate(size, stride, dtype or torch.get_default_dtype(), device.index)


def _resize(tensor: Any, size: Sequence[int], *, memory_format: Any = None) -> Any:
    if tuple(size) == tensor.shape and memory_format is None:
        return tensor
    stride = torch.empty(size, device="meta", memory_format=memory_format).stride()
    storage = tensor.untyped_storage()
    offset = tensor.storage_offset()
    needed_bytes = (offset + memory.span(size, stride)) * tensor.element_size()
    if needed_bytes > storage.nbytes():
        copies.resize_storage(storage, needed_bytes)
    return memory.point_at(tensor, storage, offset, size, stride)


def _clear(tensor: Any) -> Any:
    return tensor.set_(tensor.new_empty(0))


def _record_stream(tensor: Any, stream: Any) -> None:
    """Do nothing: a queued kernel keeps its memory, so it is never given out again too early."""
