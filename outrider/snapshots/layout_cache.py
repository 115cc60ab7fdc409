"""Cache a shard's layout, so that its thousands of tensors are not encoded again for each copy.

From step to step only a few values of a tree change: learning rates, the data position, the facts.
Each large dict is described by its keys, types and shapes, and its encoding is used again while
that description stays equal. The result is that of `shard.lay_out`, byte for byte.

No tensor of the job is kept between two calls: one that the job replaces must be freed.
"""

import json
import mmap
import sys
from collections import OrderedDict
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from outrider.snapshots import shard
from outrider.snapshots.manifest import ShardFacts
from outrider.snapshots.shard import ShardLayout, StateDict, TensorOffsets, TensorSpec

#: A dict with fewer items is encoded each time.
_TABLE_ITEMS_MIN: Final = 16
_SCALARS: Final = frozenset({type(None), bool, int, float, str})


class _Table(NamedTuple):
    """The encoding of a large dict, whose tensors have `names` in the order of `_describe`."""

    description: list[Any]
    text: str
    names: list[str]
    specs: dict[int, list[TensorSpec]]


class _Encoding:
    """What one call collects. `specs`: of the tensors, by the bytes of one element."""

    def __init__(self) -> None:
        self.tables: dict[str, _Table] = {}
        self.tensors: StateDict = {}
        self.specs: dict[int, list[TensorSpec]] = {}

    def add_specs(self, specs: dict[int, list[TensorSpec]]) -> None:
        for width, of_width in specs.items():
            self.specs.setdefault(width, []).extend(of_width)


class LayoutCache:
    """Remembers the last layout of one tree. Several threads may call it."""

    def __init__(self) -> None:
        self._tables: dict[str, _Table] = {}
        self._sections: Sequence[shard.ShardSection] = ()

    def lay_out(self, tree: StateDict, facts: ShardFacts | None = None) -> ShardLayout:
        """Return what `shard.lay_out` does, and raise what it raises."""
        encoding = _Encoding()
        text = self._encode(tree, "", encoding)
        if sum(map(len, encoding.specs.values())) != len(encoding.tensors):  # equal names
            return shard.lay_out(tree, facts)
        self._tables = encoding.tables
        self._sections = sections = shard.assign_sections(encoding.specs, self._sections)
        return shard.assemble(sections, encoding.tensors, shard.metadata_of(text, facts))

    def _encode(self, value: Any, name: str, encoding: _Encoding) -> str:
        """Return a value as JSON, and add its tensors to `encoding`."""
        if type(value) in (dict, OrderedDict) and len(value) >= _TABLE_ITEMS_MIN:
            if (text := self._encode_table(value, name, encoding)) is not None:
                return text
        elif type(value) is dict and shard.has_plain_keys(value):
            items = (
                f"{json.dumps(key)}: {self._encode(inner, shard.join_name(name, key), encoding)}"
                for key, inner in value.items()
            )
            return "{" + ", ".join(items) + "}"
        tensors: StateDict = {}
        text = json.dumps(shard.encode(value, name, tensors))
        encoding.tensors.update(tensors)
        encoding.add_specs(shard.specs_by_width(tensors))
        return text

    def _encode_table(self, value: dict[Any, Any], name: str, encoding: _Encoding) -> str | None:
        """Do as `_encode` for a large dict; None: it cannot be described."""
        if (described := _describe(value)) is None:
            return None
        description, leaves = described
        table = self._tables.get(name)
        if table is None or table.description != description:
            tensors: StateDict = {}
            text = json.dumps(shard.encode(value, name, tensors))
            again = _describe(value)  # the training continues meanwhile
            if again is None or again[0] != description or len(tensors) != len(leaves):
                return None
            table = _Table(description, text, list(tensors), shard.specs_by_width(tensors))
        encoding.tables[name] = table
        encoding.tensors.update(zip(table.names, leaves, strict=True))
        encoding.add_specs(table.specs)
        return table.text


def _describe(table: dict[Any, Any]) -> tuple[list[Any], list[Any]] | None:
    """Return all that decides a dict's encoding, and its tensors.

    None: it holds more than tensors, DTensors, scalars and dicts of such.
    """
    import torch

    plain = (torch.Tensor, torch.nn.Parameter)
    sharded = getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", None)
    description: list[Any] = [type(table)]
    leaves: list[Any] = []
    return (description, leaves) if _add_items(table, description, leaves, plain, sharded) else None


def _add_items(
    table: dict[Any, Any],
    description: list[Any],
    leaves: list[Any],
    plain: tuple[type, ...],
    sharded: Any,
) -> bool:
    description.append(len(table))
    description.extend(table)
    description.extend(map(type, table))  # a key may be equal to one of another type
    for value in table.values():
        local = value
        if type(value) is sharded:
            description.append(value._spec)  # its whole shape, mesh and placements
            local = value._local_tensor
        if type(local) in plain:
            # Like `detach`, it keeps this memory if the job replaces the tensor's `data`.
            leaves.append(leaf := local.data)
            description.append(leaf.dtype)
            description.append(leaf.shape)
        elif type(local) in _SCALARS:
            description.append(repr(local))
        elif type(local) is not dict or not _add_items(local, description, leaves, plain, sharded):
            return False
    return True


class TargetCache:
    """The tensors in one part of a mapping that the tensors of a layout are copied to."""

    def __init__(self, memory: mmap.mmap, start: int) -> None:
        self._memory = memory
        self._start = start
        self._head_bytes = 0
        self._targets: dict[TensorOffsets, Any] = {}

    def prepare(self, layout: ShardLayout) -> list[Any]:
        """Write the head; return a target for each of the layout's placements."""
        data_start = self._start + len(layout.head)
        self._memory[self._start : data_start] = layout.head
        known = self._targets
        if len(layout.head) != self._head_bytes or len(known) > 2 * len(layout.placements):
            self._head_bytes = len(layout.head)
            known.clear()
        targets = list(map(known.get, layout.placements))
        for index in [index for index, target in enumerate(targets) if target is None]:
            placement = layout.placements[index]
            targets[index] = known[placement] = shard.target_of(placement, self._memory, data_start)
        return targets
