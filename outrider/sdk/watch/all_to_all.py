"""Observe the all-to-all exchanges by which expert parallelism routes tokens.

torch's functional collectives are observed in its dispatcher, which compiled code calls as well: a
kernel for the rank's kind of device calls the one that torch has for all devices.
"""

import functools
import sys
from collections.abc import Hashable
from typing import Any, Final, Protocol

from outrider.sdk import torch_patches
from outrider.sdk.torch_patches import Function, Patch

_NAMESPACE: Final = "_c10d_functional"
#: Names of the first two arguments of `all_to_all_single` and `all_to_all`.
_TENSORS: Final = ("output", "output_tensor_list", "input", "input_tensor_list")
#: A library's kernels are removed when it is collected.
_libraries: list[Any] = []


class WaitObserver(Hashable, Protocol):
    """Gets the calls of any thread and pass. None of its methods raises."""

    def is_in_forward(self) -> bool:
        """Return whether the rank is in a forward pass whose waits are of interest."""
        ...

    def waits(self) -> None:
        """Note that the rank is about to wait for others."""
        ...

    def exchanged(self, rows_sent: int, rows_received: int) -> None:
        """Note the sizes of an all-to-all, while the rank waits."""
        ...

    def continues(self) -> None:
        """Note that the wait is over, or is queued on the device."""
        ...


def observe(observer: WaitObserver, device_kind: str, *, is_compiled: bool) -> None:
    """Report to `observer` for the life of the process, which has only one.

    Args:
        is_compiled: no function is replaced then, because its callers would be compiled again.
    """
    if not is_compiled:
        for patch in (Patch.ALL_TO_ALL_SINGLE, Patch.ALL_TO_ALL):
            torch_patches.install(patch, functools.partial(_observed_function, observer))
    if "torch.distributed._functional_collectives" in sys.modules:
        _observe_exchanges(observer, device_kind)


def _observed_function(observer: WaitObserver, plain: Function) -> Function:
    is_compiling = sys.modules["torch"].compiler.is_compiling

    def all_to_all(*arguments: Any, **named: Any) -> Any:
        if is_compiling() or not observer.is_in_forward():
            return plain(*arguments, **named)
        observer.waits()
        work = plain(*arguments, **named)
        received, sent, *_ = *arguments, *(named[key] for key in _TENSORS if key in named)
        observer.exchanged(_rows(sent), _rows(received))
        if work is None:  # else it is not known when the script waits
            observer.continues()
        return work

    return all_to_all


def _rows(tensors: Any) -> int:
    if isinstance(tensors, list | tuple):
        return sum(map(_rows, tensors))
    return len(tensors) if tensors.dim() else 1


@functools.cache
def _observe_exchanges(observer: WaitObserver, device_kind: str) -> None:
    plain = _plain_kernel("all_to_all_single")

    def all_to_all_single(sent: Any, *arguments: Any) -> Any:
        if not observer.is_in_forward():
            return plain(sent, *arguments)
        _observe_waits(observer, device_kind)  # only now: jobs without experts have many waits
        observer.waits()
        received = plain(sent, *arguments)
        observer.exchanged(_rows(sent), _rows(received))
        observer.continues()
        return received

    _register(all_to_all_single, device_kind)


@functools.cache
def _observe_waits(observer: WaitObserver, device_kind: str) -> None:
    plain = _plain_kernel("wait_tensor")

    def wait_tensor(*arguments: Any) -> Any:
        if not observer.is_in_forward():
            return plain(*arguments)
        observer.waits()
        tensor = plain(*arguments)
        observer.continues()
        return tensor

    _register(wait_tensor, device_kind)


def _plain_kernel(name: str) -> Function:
    torch = sys.modules["torch"]
    operator = getattr(getattr(torch.ops, _NAMESPACE), name).default
    return functools.partial(operator._op_dk, torch._C.DispatchKey.CompositeExplicitAutograd)


def _register(kernel: Function, device_kind: str) -> None:
    """Add a kernel for the operator of its name, unless that has one for this kind of device."""
    torch = sys.modules["torch"]
    key = torch._C._dispatch_key_for_device(device_kind)
    has_kernel = functools.partial(
        torch._C._dispatch_has_kernel_for_dispatch_key, f"{_NAMESPACE}::{kernel.__name__}"
    )
    if has_kernel("CompositeExplicitAutograd") and not has_kernel(key):
        _libraries.append(torch.library.Library(_NAMESPACE, "IMPL"))
        _libraries[-1].impl(kernel.__name__, kernel, key)
