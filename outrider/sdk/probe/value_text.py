"""Describe a number, tensor or generator so that two texts are equal if the values are."""

import hashlib
import pickle
import sys
from typing import Any

import torch

from outrider.sdk.state.generator_state import GeneratorState, is_generator
from outrider.sdk.state.part_digests import digest_of_tensors
from outrider.sdk.state.sharding import is_sharded
from outrider.sdk.state.tensor_samples import is_readable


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
    numpy = sys.modules.get("numpy")
    is_array = numpy is not None and (kind is numpy.ndarray or issubclass(kind, numpy.generic))
    if is_array and value.dtype.kind in "biuf":
        if value.size == 1:
            return describe(float(value.item()))
        return f"{value.dtype}{list(value.shape)} #{_digest(value.tobytes())}"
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
    if plain.is_sparse:
        plain = plain.coalesce()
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
