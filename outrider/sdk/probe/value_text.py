"""Describe a number, tensor or generator so that two texts are equal if the values are.

A tensor also gets a sketch, from which its distance to another one can be estimated.
"""

import array
import enum
import functools
import hashlib
import itertools
import math
import pickle
import sys
from collections.abc import Iterator
from numbers import Number
from typing import Any, Final

import torch

from outrider.protocol.resume_trace import RecordedValue, ValueKind
from outrider.sdk.state.generator_state import GeneratorState, is_generator
from outrider.sdk.state.part_digests import digest_of_tensors
from outrider.sdk.state.sharding import is_sharded
from outrider.sdk.state.tensor_samples import is_readable

_PROJECTIONS: Final = 8
#: A tensor is projected in square blocks of this side, each 8 MiB in double precision.
_SIDE: Final = 1024
#: By the text of a tensor, so that data and frozen weights are projected once.
_sketches: dict[str, list[float]] = {}


def record(kind: ValueKind, owner: str, value: Any) -> RecordedValue | None:
    """Return the record of a number, tensor, array or variable with text; None for other types."""
    if kind == ValueKind.VARIABLE and (contents := _contents(value)) is not None:
        # Not the text itself, which may be a credential.
        return RecordedValue(kind, owner, f"text #{_digest(contents)}")
    value = as_tensor(value)
    text = describe(value)
    if not issubclass(type(value), torch.Tensor):
        return None if text is None else RecordedValue(kind, owner, text)
    if text is None:
        is_opaque = type(value).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__
        if is_opaque and not hasattr(value, "__tensor_flatten__"):
            return RecordedValue(
                ValueKind.UNREAD, owner, f"a {type(value).__name__} cannot be read"
            )
        return None
    if "#" not in text:
        return RecordedValue(kind, owner, text)
    return _with_sketch(kind, owner, text, plain_tensors(value))


def _contents(value: Any) -> bytes | None:
    """Return a value of the standard library that has no distance to others; None: it is none."""
    kind = type(value)
    if kind in (bytes, bytearray, array.array):
        return bytes(value)
    if kind in (set, frozenset):  # their order differs between runs
        items = (item for item in list(value) if type(item) in (str, int, float))
        return ascii((len(value), sorted(map(ascii, items)))).encode()
    if kind.__module__ == "builtins" and hasattr(kind, "__length_hint__"):  # an iterator
        return b"%d" % value.__length_hint__()
    is_number = issubclass(kind, Number) and kind.__module__ in ("decimal", "fractions")
    if is_number or kind in (str, complex, itertools.count) or issubclass(kind, enum.Enum):
        return ascii(value).encode()
    return None


def record_together(kind: ValueKind, owner: str, values: list[Any]) -> RecordedValue:
    """Return one record for many numbers, texts and tensors."""
    numbers = [value for value in values if type(value) in (int, float, bool)]
    tensors = (value for value in map(as_tensor, values) if issubclass(type(value), torch.Tensor))
    parts = [part for tensor in tensors for part in plain_tensors(tensor)]
    is_numbers = kind == ValueKind.VARIABLE and all(part.numel() == 1 for part in parts)
    parts.append(torch.tensor(numbers, dtype=torch.float64, device="cpu"))
    text = f"items #{digest_of_tensors(parts)[:12]}"
    if kind == ValueKind.VARIABLE and len(numbers) < len(values):
        text += _digest(b"\0".join(filter(None, map(_contents, values))))
    recorded = _with_sketch(kind, owner, text, parts)
    if len(parts) == 1 and not numbers:  # or other texts would pass for rounding errors
        recorded = recorded._replace(sketch=())
    return recorded._replace(kind=kind) if is_numbers else recorded


def as_tensor(value: Any) -> Any:
    """Return a numeric array as a tensor, unless it maps a file to read; anything else as it is."""
    numpy = sys.modules.get("numpy")
    if numpy is None or not issubclass(type(value), numpy.ndarray | numpy.generic):
        return value
    if value.dtype.kind not in "biufc" or getattr(value, "mode", "") == "r":
        return value
    return torch.from_numpy(numpy.require(value, value.dtype.newbyteorder("=").str, "CWE"))


def _with_sketch(kind: ValueKind, owner: str, text: str, parts: list[Any]) -> RecordedValue:
    if text not in _sketches:
        _sketches[text] = _sketch(parts)
    kind = ValueKind.TENSOR if kind == ValueKind.VARIABLE else kind
    return RecordedValue(kind, owner, text, _sketches[text])


def _sketch(parts: list[Any]) -> list[float]:
    """Return the norm, and projections onto fixed random directions (Johnson and Lindenstrauss)."""
    norm = 0.0
    total = None
    for number, block in enumerate(_blocks(parts)):
        columns, of_rows, of_blocks = _directions(block.device)
        if (size := block.numel()) <= _SIDE:
            projected = block @ columns[:size]
        else:
            rows = torch.nn.functional.pad(block, (0, -size % _SIDE)).view(-1, _SIDE)
            projected = (rows @ columns * of_rows[: len(rows)]).sum(0)
        total = (
            projected.cpu()
            if total is None
            else total + (projected * of_blocks[number % _SIDE]).cpu()
        )
        norm += block.dot(block).item()
    return [] if total is None else [math.sqrt(norm), *total.tolist()]


def _blocks(parts: list[Any]) -> Iterator[Any]:
    for part in parts:
        flat = (torch.view_as_real(part.resolve_conj()) if part.is_complex() else part).reshape(-1)
        for block in flat.split(_SIDE**2) if flat.numel() > _SIDE**2 else [flat]:
            yield (block if block.is_cuda else block.cpu()).double().nan_to_num(0.0, 0.0, 0.0)


@functools.cache
def _directions(device: Any) -> tuple[Any, Any, Any]:
    generator = torch.Generator("cpu").manual_seed(0)
    shape = (3, _SIDE, _PROJECTIONS)
    drawn = torch.randn(shape, generator=generator, dtype=torch.float64, device="cpu").to(device)
    return drawn[0] / math.sqrt(_PROJECTIONS), drawn[1].sign(), drawn[2].sign()


def describe(value: Any) -> str | None:
    """Return a value as text; None for other types, and for a tensor without values."""
    kind = type(value)
    if value is None or kind in (bool, int):
        return repr(value)
    if kind is float:
        return repr(value).removesuffix(".0")  # a checkpoint may turn 0.0 into 0
    if issubclass(kind, torch.Tensor):
        return _describe_tensor(value)
    if is_generator(value):
        return describe_random_state(GeneratorState(value).state_dict()["state"])
    return None


def describe_random_state(state: Any) -> str:
    """Return the digest of a generator's state."""
    if isinstance(state, torch.Tensor):
        return f"state #{digest_of_tensors([state])[:12]}"
    return f"state #{_digest(pickle.dumps(state))}"


def plain_tensors(tensor: Any) -> list[Any]:
    """Return the tensors that hold this rank's values of a tensor of any class or layout."""
    if torch.nn.parameter.is_lazy(tensor):
        return []
    if is_sharded(tensor):
        return plain_tensors(tensor._local_tensor)
    if hasattr(tensor, "__tensor_flatten__"):
        members = (getattr(tensor, name) for name in tensor.__tensor_flatten__()[0])
        return [
            part for inner in members if torch.is_tensor(inner) for part in plain_tensors(inner)
        ]
    plain = tensor.detach()
    if plain.is_nested:
        return list(plain.unbind())
    if plain.is_quantized or plain.is_mkldnn:
        return [plain.dequantize() if plain.is_quantized else plain.to_dense()]
    if plain.layout != torch.strided:
        plain = plain.to_sparse_coo().coalesce()
        return [plain.values(), plain.indices()]
    if type(plain) is not torch.Tensor:
        if type(plain).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__:
            return []
        plain = plain.as_subclass(torch.Tensor)
    return [plain] if is_readable(plain) else []


def _describe_tensor(tensor: Any) -> str | None:
    if not (parts := plain_tensors(tensor)):
        return None
    first = parts[0]
    if len(parts) == first.numel() == 1 and not first.is_complex():
        return describe(first.item())
    text = f"{str(first.dtype).removeprefix('torch.')}{list(first.shape)}"
    head = ", ".join(f"{number:.6g}" for number in first.reshape(-1)[:2].tolist())
    return f"{text} ({head}, ..) #{digest_of_tensors(parts)[:12]}"


def _digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=6).hexdigest()
