"""Serialize small values to bytes, fast enough for every step: 2 KB take a few microseconds.

The format is pickle's, restricted to plain values, those of `outrider.snapshots.value_types`, and
tensors and arrays in the CPU's memory. Reading it imports nothing, and calls only what `_KNOWN`
lists.
"""

import ctypes
import functools
import io
import pickle
from typing import Any, Final

from outrider.snapshots.value_types import rebuild, take_apart

#: A tensor or array of more bytes is not a small value.
_ARRAY_BYTES_MAX: Final = 1 << 16
_PROTOCOL: Final = 5


class NotSmallError(ValueError):
    """A value is large, on a device, or of a type that cannot be stored."""


def freeze(value: Any) -> bytes:
    """Return the value as bytes; equal values give equal bytes. Raises `NotSmallError`."""
    file = io.BytesIO()
    writer = _Writer(file, _PROTOCOL)
    writer.fast = True  # no references between equal objects, which depend on their addresses
    writer.dump(value)
    return file.getvalue()


def freeze_plain(value: Any) -> bytes:
    """Return as bytes a value that is known to consist of Python's own types."""
    return pickle.dumps(value, _PROTOCOL)


def thaw(frozen: bytes) -> Any:
    """Return a copy of what `freeze` was given. Raises ValueError."""
    try:
        return _Reader(io.BytesIO(frozen)).load()
    except Exception as error:  # pickle documents no complete list
        raise ValueError(f"not a stored value: {error}") from None


def tensor_bytes(tensor: Any) -> bytes:
    """Return the memory of a contiguous tensor on the CPU."""
    size = tensor.nbytes
    return _chars(size).from_address(tensor.data_ptr()).raw if size else b""


@functools.lru_cache(maxsize=64)
def _chars(size: int) -> type[ctypes.Array[ctypes.c_char]]:
    return ctypes.c_char * size


def byte_tensor(data: bytes) -> Any:
    """Return a tensor with a copy of these bytes."""
    import torch

    if not data:
        return torch.empty(0, dtype=torch.uint8)
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def _rebuild(library: str, dtype: str, shape: tuple[int, ...], data: bytes) -> Any:
    if library == "numpy":
        import numpy

        return numpy.frombuffer(data, dtype).reshape(shape).copy()
    import torch

    return byte_tensor(data).view(vars(torch)[dtype]).view(shape)


class _Writer(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        """Reduce what is not exactly a plain value."""
        if callable(value) and _KNOWN.get(getattr(value, "__name__", "")) is value:
            return NotImplemented
        if not hasattr(type(value), "data_ptr") and (typed := take_apart(value)):
            return rebuild, tuple(typed)
        if getattr(value, "nbytes", _ARRAY_BYTES_MAX + 1) <= _ARRAY_BYTES_MAX:
            if getattr(value, "is_cpu", False) and not hasattr(value, "__tensor_flatten__"):
                dtype = str(value.dtype).removeprefix("torch.")
                data = tensor_bytes(value.contiguous())
                return _rebuild, ("torch", dtype, tuple(value.shape), data)
            if type(value).__module__ == "numpy" and not value.dtype.hasobject:
                return _rebuild, ("numpy", value.dtype.str, value.shape, value.tobytes())
        raise NotSmallError(type(value).__qualname__)


def _item(number: Any) -> Any:
    return number


class _Reader(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        return _KNOWN[name]


#: Only earlier releases have written the last four.
_KNOWN: Final = {
    function.__name__: function for function in (_rebuild, rebuild, _item, dict, list, tuple)
}
