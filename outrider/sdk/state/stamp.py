"""Detect whether the state's tensors were modified since the end of a step.

A copy reads the live tensors some time after the step that it is named after. The SDK sees when an
optimizer runs. Any other change is found by comparing with a stamp from the step's end:

- addresses show a tensor that was replaced (`p.data = ..`, `set_`, `state["m"] = ..`). On a device
  the new memory may not have been computed yet;
- PyTorch's version counters show a write in place (`copy_`, `load_state_dict`);
- the first values of some tensors show a write that is not counted (through `.data`, or by a
  replayed graph). To compare all values would take a pass over the state in every step.
"""

import ctypes
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final, Literal, NamedTuple

from outrider.sdk.state.frozen import tensor_bytes
from outrider.snapshots.shard import ShardLayout

#: `trained` by an optimizer, an optimizer's `moments`, a model's `untrained` parameters, what is in
#: `extra`, and the SDK's own copies of `buffers`.
Role = Literal["trained", "moments", "untrained", "extra", "buffers"]

_SAMPLE_BYTES: Final = 1024
_SMALL_VALUES_MAX: Final = 8192
#: Tensors that are sampled, by role. On a device each costs one small transfer in every step.
_SAMPLED_MAX: Final[Mapping[Role, int]] = {"trained": 24, "moments": 4, "untrained": 4}
_DESCRIPTIONS: Final[Mapping[Role, str]] = {
    "trained": "a parameter",
    "moments": "the optimizer's state",
    "untrained": "a parameter that no optimizer trains",
    "extra": "a tensor in `extra`",
    "buffers": "a buffer",
}


class TensorGroup(NamedTuple):
    """Tensors with one role.

    Attributes:
        tables: identity and length of each dict that holds them, where those may be replaced.
        may_be_written: at any time, so their counters are not compared.
    """

    role: Role
    tensors: Sequence[Any]
    tables: Sequence[int] = ()
    may_be_written: bool = False


class _Sample(NamedTuple):
    """The first values of a tensor: bytes, or a tensor on its device."""

    role: Role
    address: int
    values: Any


class StateStamp:
    """The stamp of one step. It keeps none of the job's tensors alive.

    Each comparison returns what has changed, as a clause; empty: nothing. A group may have grown at
    its end: an optimizer makes a parameter's moments when that first has a gradient.

    Args:
        groups: as they are at the end of the step, on the training thread.
        samples: whether to read values; not while a graph is captured.

    Attributes:
        layout: equal in two stamps if all tensors and their dicts are the same.
        before_optimizer: what had been written when the next step or its optimizer began.
        awaits_extra: no copy is valid before `renew_extra`, because an average may be updated.
    """

    def __init__(self, groups: Sequence[TensorGroup], *, samples: bool = True) -> None:
        self.layout = [(_addresses(group.tensors), group.tables) for group in groups]
        self._versions = [_versions(group) for group in groups]
        self._samples = [sample for group in groups if samples for sample in _samples(group)]
        self.before_optimizer = ""
        self.awaits_extra = False

    def renew_extra(self, groups: Sequence[TensorGroup]) -> None:
        """Take the tensors in `extra` as they are now."""
        for index, group in enumerate(groups):
            if group.role == "extra":
                self.layout[index] = (_addresses(group.tensors), ())
                self._versions[index] = _versions(group)
        self.awaits_extra = False

    def why_replaced(self, groups: Sequence[TensorGroup], ignored: Iterable[Role] = ()) -> str:
        """Compare the addresses with those of the live tensors."""
        for group, (addresses, tables) in zip(groups, self.layout, strict=True):
            if group.role not in ignored and not (
                _begins_with(_addresses(group.tensors), addresses)
                and _begins_with(group.tables, tables)
            ):
                return f"{_DESCRIPTIONS[group.role]} was replaced"
        return ""

    def why_written(
        self, groups: Sequence[TensorGroup], ignored: Iterable[Role] = ("extra",)
    ) -> str:
        """Compare the version counters. What is in `extra` may change in a forward pass."""
        for group, versions in zip(groups, self._versions, strict=True):
            if group.role not in ignored and not _begins_with(_versions(group), versions):
                return _written(group.role)
        return ""

    def why_other_values(self, groups: Sequence[TensorGroup]) -> str:
        """Compare the samples with the live tensors. It waits for their device."""
        now = {
            sample.address: _bytes(sample.values) for group in groups for sample in _samples(group)
        }
        for sample in self._samples:
            values = _bytes(sample.values)
            if now.get(sample.address, values) != values:
                return _written(sample.role)
        return ""

    def why_other_copy(
        self, layout: ShardLayout, copy: memoryview, ignored: Iterable[Role] = ()
    ) -> str:
        """Compare the samples with a finished copy. It reads them on the current stream."""
        sampled = {sample.address for sample in self._samples}
        starts = {
            (tensor.data_ptr(), min(placement.size, _SAMPLE_BYTES)): len(layout.head)
            + placement.offset
            for placement, tensor in zip(layout.placements, layout.sources, strict=True)
            if tensor.data_ptr() in sampled and tensor.is_contiguous()
        }
        for sample in self._samples:
            if sample.role not in ignored:
                values = _bytes(sample.values)
                start = starts.get((sample.address, len(values)))
                if start is not None and copy[start : start + len(values)].tobytes() != values:
                    return _written(sample.role)
        return ""


def tensors_in(values: Iterable[Any]) -> list[Any]:
    """Return the tensors among these values, and in their lists and dicts."""
    items = list(values)
    kinds = set(map(type, items))
    # An optimizer's state has thousands of values, but few types.
    if all(hasattr(kind, "data_ptr") for kind in kinds):
        return items
    if kinds == {dict}:
        return tensors_in(chain.from_iterable(map(dict.values, items)))
    found = []
    for value in items:
        if hasattr(value, "data_ptr"):
            found.append(value)
        elif isinstance(value, dict):
            found += tensors_in(value.values())
        elif isinstance(value, list | tuple | deque):
            found += tensors_in(value)
    return found


def are_small(tensors: Sequence[Any]) -> bool:
    """Return whether tensors are as few values as a sum of losses, which is reset at any time."""
    return sum(tensor.numel() for tensor in tensors) <= _SMALL_VALUES_MAX


def _written(role: Role) -> str:
    return f"{_DESCRIPTIONS[role]} was changed without a step of an attached optimizer"


def _begins_with(now: Sequence[object], before: Sequence[object]) -> bool:
    return now[: len(before)] == before


def plain_tensors(tensors: Sequence[Any]) -> Sequence[Any]:
    """Return the tensors that have the memory: a DTensor's local part, a subclass's inner ones."""
    wrappers = {kind for kind in set(map(type, tensors)) if hasattr(kind, "__tensor_flatten__")}
    if not wrappers:
        return tensors
    found: list[Any] = []
    for tensor in tensors:
        if type(tensor) not in wrappers:
            found.append(tensor)
        elif (local := getattr(tensor, "_local_tensor", None)) is not None:
            found.append(local)
        else:
            found += [getattr(tensor, key) for key in tensor.__tensor_flatten__()[0]]
    return plain_tensors(found)


def _addresses(tensors: Sequence[Any]) -> list[int]:
    if not tensors:  # a script need not use torch
        return []
    import torch

    if set(map(type, tensors)) <= {torch.Tensor, torch.nn.Parameter}:
        return list(map(torch.Tensor.data_ptr, tensors))  # looks the method up only once
    return [tensor.data_ptr() for tensor in plain_tensors(tensors)]


def _versions(group: TensorGroup) -> list[int]:
    if group.may_be_written:
        return []
    try:
        return [tensor._version for tensor in group.tensors]
    except RuntimeError:  # tensors of `torch.inference_mode` have no counter
        return [0 if tensor.is_inference() else tensor._version for tensor in group.tensors]


def _samples(group: TensorGroup) -> Iterator[_Sample]:
    """Yield samples of evenly spaced tensors, from the last: the first is often an embedding."""
    if not (count := _SAMPLED_MAX.get(group.role)) or not group.tensors:
        return
    for tensor in plain_tensors(group.tensors[:: -len(group.tensors) // count]):
        address = tensor.data_ptr()
        size = min(tensor.nbytes, _SAMPLE_BYTES)
        if not (address and size and tensor.is_contiguous()):
            continue
        if not tensor.is_cpu:
            head = tensor.detach().as_strided((size // tensor.element_size(),), (1,))
            yield _Sample(group.role, address, head.clone())
        elif tensor.dim():  # counts of steps change on the host before the device has come to them
            yield _Sample(group.role, address, ctypes.string_at(address, size))


def _bytes(values: Any) -> bytes:
    return values if isinstance(values, bytes) else tensor_bytes(values.cpu())
