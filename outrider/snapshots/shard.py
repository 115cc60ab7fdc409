"""Serialize a rank's state as one shard in the safetensors format. Reading executes nothing.

    8 bytes   length of the header
    header    {"name": {"dtype", "shape", "data_offsets"}, .., "__metadata__": {"outrider": JSON}}
    data      the tensors without gaps, widest element first, so that each is aligned

The metadata holds the tree that contains the tensors (dicts, lists, numbers, text) and the facts of
the entry. Any reader of safetensors can open a shard; this one needs torch only. A shard is written
directly into memory, with one `copy_` for each tensor.
Source of the format: the safetensors README, section "Format".

Of a sharded tensor (torch's DTensor) the shard has this rank's part. The tree records where the
part lies in the whole tensor, so that the parts can be put together again without the job's mesh.
"""

import contextlib
import functools
import json
import math
import mmap
import struct
import sys
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple, TypedDict

from outrider.base.system.host_memory import prefer_huge_pages
from outrider.snapshots.digest import SLOW_KIND, digest, digest_kind
from outrider.snapshots.errors import RestoreError, SnapshotError
from outrider.snapshots.manifest import ShardFacts
from outrider.snapshots.value_types import rebuild, take_apart

_LENGTH: Final = struct.Struct("<Q")
_ALIGN: Final = 64
#: In large shards, so that the tensors keep their offsets while the header changes a little.
_ALIGN_LARGE: Final = 4096
_LARGE_HEADER_BYTES: Final = 1 << 16
_DTYPES: Final = {
    "F64": "float64",
    "F32": "float32",
    "F16": "float16",
    "BF16": "bfloat16",
    "I64": "int64",
    "I32": "int32",
    "I16": "int16",
    "I8": "int8",
    "U8": "uint8",
    "BOOL": "bool",
    "C64": "complex64",
    "F8_E4M3": "float8_e4m3fn",
    "F8_E5M2": "float8_e5m2",
}
_CODES: Final = {name: code for code, name in _DTYPES.items()}
_SCALARS: Final = frozenset({type(None), bool, int, float, str})
#: Scanned at a time: torch's threads wait for each other after each piece.
_PIECE_BYTES: Final = 32 << 20
_LARGE_DATA_BYTES: Final = 1 << 20

#: Names, and tensors, numbers or dictionaries of such: what torch's `state_dict` returns, or a part
#: of it. Its objects decide what is in it, and the type checker has no types for torch.
StateDict = dict[str, Any]


class TensorPart(NamedTuple):
    """One rank's part of a sharded tensor, as read from a shard.

    Attributes:
        local: the part.
        shape: of the whole tensor.
        offset: of the part in the whole tensor, one number a dimension.
    """

    local: Any
    shape: tuple[int, ...]
    offset: tuple[int, ...]


class ShardContents(NamedTuple):
    """What `lay_out` was given, and the tree's tensors by their names in the shard."""

    tree: StateDict
    facts: ShardFacts
    tensors: StateDict


class _TensorEntry(TypedDict):
    """A tensor in a shard's header; the offsets count from the end of the header."""

    dtype: str
    shape: list[int]
    data_offsets: list[int]


class _Header(NamedTuple):
    """A shard's header.

    Attributes:
        metadata: JSON of the tree and the facts.
        start: where the tensors begin in the shard.
    """

    tensors: dict[str, _TensorEntry]
    metadata: str
    start: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PlacedTensor:
    """One tensor, its offset from the start of the shard and its size, both in bytes."""

    name: str
    tensor: Any
    at: int
    size: int


class TensorSpec(NamedTuple):
    """A tensor without its values."""

    name: str
    dtype: Any
    shape: tuple[int, ...]


class TensorOffsets(NamedTuple):
    """Where a tensor goes, in bytes from the end of the header."""

    name: str
    dtype: Any
    shape: tuple[int, ...]
    offset: int
    size: int


class ShardSection(NamedTuple):
    """The tensors whose elements have the same width.

    Attributes:
        specs: as they were given; `placements` is ordered by name.
        entries: their part of the header.
    """

    specs: list[TensorSpec]
    start: int
    end: int
    placements: list[TensorOffsets]
    entries: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardLayout:
    """A shard except the tensors' bytes: length and header, and where each tensor goes.

    Attributes:
        sources: the tensor of each placement.
    """

    head: bytes
    placements: Sequence[TensorOffsets]
    sources: Sequence[Any]
    total_bytes: int

    @property
    def tensors(self) -> tuple[PlacedTensor, ...]:
        """Each tensor with its offset in the shard."""
        start = len(self.head)
        return tuple(
            PlacedTensor(
                name=placement.name, tensor=tensor, at=start + placement.offset, size=placement.size
            )
            for placement, tensor in zip(self.placements, self.sources, strict=True)
        )


def lay_out(tree: StateDict, facts: ShardFacts | None = None) -> ShardLayout:
    """Lay out a tree of tensors and plain values.

    Args:
        tree: nested dicts, lists and tuples of tensors, numbers, text, bytes, None and the
            types of `outrider.snapshots.value_types`.
        facts: for `read_facts`.

    Raises:
        SnapshotError: a value that could not be read back without executing code.
    """
    tensors: StateDict = {}
    skeleton = encode(tree, "", tensors)
    return lay_out_plain(tensors, metadata_of(json.dumps(skeleton), facts))


def lay_out_plain(tensors: StateDict, metadata: dict[str, str]) -> ShardLayout:
    """Lay out a safetensors file of these tensors. Raises SnapshotError for an unknown type."""
    return assemble(assign_sections(specs_by_width(tensors)), tensors, metadata)


def metadata_of(tree_json: str, facts: ShardFacts | None) -> dict[str, str]:
    """Return the metadata of a shard whose encoded tree is given."""
    if facts and '{"$type": ' in tree_json:
        facts = {**facts, "has_types": True}
    about = json.dumps({"facts": facts, "digest": digest_kind()} if facts else {"facts": {}})
    return {"outrider": f'{{"tree": {tree_json}, {about[1:]}'}


def specs_by_width(tensors: StateDict) -> dict[int, list[TensorSpec]]:
    """Return the specs of tensors, by the bytes of one element."""
    specs: dict[int, list[TensorSpec]] = {}
    for name, tensor in tensors.items():
        spec = TensorSpec(name, tensor.dtype, tuple(tensor.shape))
        specs.setdefault(tensor.element_size(), []).append(spec)
    return specs


def assign_sections(
    specs: dict[int, list[TensorSpec]], earlier: Sequence[ShardSection] = ()
) -> list[ShardSection]:
    """Return the sections of a shard, widest first; those of `earlier` that fit are used again."""
    sections = []
    start = 0
    for width, of_width in sorted(specs.items(), reverse=True):
        fitting = (known for known in earlier if known.start == start and known.specs == of_width)
        sections.append(next(fitting, None) or _new_section(of_width, width, start))
        start = sections[-1].end
    return sections


def _new_section(specs: list[TensorSpec], width: int, start: int) -> ShardSection:
    placements = []
    entries = {}
    end = start
    for name, dtype, shape in sorted(specs, key=lambda spec: spec.name):
        size = math.prod(shape) * width
        placements.append(TensorOffsets(name, dtype, shape, end, size))
        entries[name] = {
            "dtype": _code(name, dtype),
            "shape": shape,
            "data_offsets": [end, end + size],
        }
        end += size
    return ShardSection(specs, start, end, placements, json.dumps(entries)[1:-1].encode())


def assemble(
    sections: Sequence[ShardSection], tensors: StateDict, metadata: dict[str, str]
) -> ShardLayout:
    """Return the layout of a file with these sections, whose tensors are given by name."""
    first = json.dumps({"__metadata__": metadata})[:-1].encode()
    text = b", ".join([first, *(section.entries for section in sections)])
    data_bytes = sections[-1].end if sections else 0
    head = head_of(text + b"}", data_bytes)
    placements = [placement for section in sections for placement in section.placements]
    return ShardLayout(
        head=head,
        placements=placements,
        sources=[tensors[placement.name] for placement in placements],
        total_bytes=len(head) + data_bytes,
    )


def head_of(header: bytes, data_bytes: int) -> bytes:
    """Return what comes before the tensors in a file: length, header and padding."""
    is_large = data_bytes >= _LARGE_DATA_BYTES or len(header) > _LARGE_HEADER_BYTES
    padding = -(_LENGTH.size + len(header)) % (_ALIGN_LARGE if is_large else _ALIGN)
    return b"".join([_LENGTH.pack(len(header) + padding), header, b" " * padding])


def target_of(placement: TensorOffsets, memory: mmap.mmap, data_start: int) -> Any:
    """Return the tensor at a placement, in a shard whose header ends at `data_start`."""
    import torch

    if not placement.size:
        return torch.empty(placement.shape, dtype=placement.dtype, device="cpu")
    offset = data_start + placement.offset
    raw = torch.frombuffer(memory, dtype=torch.uint8, count=placement.size, offset=offset)
    return raw.view(placement.dtype).view(placement.shape)


def copy_pairs(layout: ShardLayout, memory: mmap.mmap, start: int) -> Iterator[tuple[Any, Any]]:
    """Write the head, and yield (tensor in memory, tensor of the job) to copy."""
    data_start = start + len(layout.head)
    memory[start:data_start] = layout.head
    for placement, source in zip(layout.placements, layout.sources, strict=True):
        if placement.size:
            yield target_of(placement, memory, data_start), source


def checksums(
    data: memoryview, prefixes: tuple[str, ...], kind: str | None = None
) -> dict[str, str]:
    """Return the digest of each tensor whose name starts with one of `prefixes`."""
    tensors, _, start = read_header(data, "copy")
    found = {}
    for name, entry in tensors.items():
        if name.startswith(prefixes):
            low, high = entry["data_offsets"]
            found[name] = digest(data[start + low : start + high], kind)
    return found


def not_finite(
    data: memoryview, prefix: str, without: Collection[str] = (), *, infinite: bool = False
) -> str | None:
    """Return the name of a tensor that contains a NaN or an infinity, or None.

    Args:
        data: a shard.
        prefix: of the names of the tensors to scan.
        without: names to leave out: buffers may hold infinities (attention masks).
        infinite: accept infinities, and look for NaN only.
    """
    import torch

    is_valid = _is_number if infinite else math.isfinite
    tensors, _, start = read_header(data, "copy")
    for name, entry in tensors.items():
        kind = _DTYPES.get(entry["dtype"], "")
        if not name.startswith(prefix) or name in without:
            continue
        if not kind.startswith(("float", "bfloat", "complex")):
            continue
        low, high = entry["data_offsets"]
        dtype = getattr(torch, kind)
        for at in range(start + low, start + high, _PIECE_BYTES):
            count = min(_PIECE_BYTES, start + high - at) // dtype.itemsize
            piece = torch.frombuffer(data, dtype=dtype, count=count, offset=at)
            piece = torch.view_as_real(piece) if dtype.is_complex else piece
            piece = piece.float() if dtype.itemsize == 1 else piece
            # A finite sum has only finite terms. Else either end is NaN if any value is.
            if not math.isfinite(piece.sum()) and not all(map(is_valid, piece.aminmax())):
                return name
    return None


def _is_number(value: float) -> bool:
    return not math.isnan(value)


def readable_digest(data: memoryview) -> str:
    """Return the fastest kind of digest that both this process and the shard's job can compute."""
    other_digest = json.loads(read_header(data, "copy").metadata).get("digest")
    return digest_kind() if other_digest == digest_kind() else SLOW_KIND


def read_facts(data: memoryview) -> ShardFacts:
    """Return the facts that `lay_out` was given."""
    facts: ShardFacts = json.loads(read_header(data, "copy").metadata)["facts"]
    return facts


@contextlib.contextmanager
def mapped(path: Path) -> Iterator[memoryview]:
    """Map a file; changes stay in memory. Raises OSError, and ValueError if it is empty."""
    with (
        path.open("rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as memory,
        memoryview(memory) as data,
    ):
        yield data


def read_shard(
    source: Path | memoryview,
    without: Collection[str] = (),
    *,
    base: Path | None = None,
    borrowed: tuple[str, ...] = (),
) -> ShardContents:
    """Read a shard from a file or from memory. Its tensors are copies.

    Args:
        source: the shard.
        without: keys of the tree to leave out.
        base: has the rest, if `source` is a delta (`outrider.snapshots.delta_shards`).
        borrowed: tensors whose names begin so are views, if the shard is in memory.

    Raises:
        RestoreError: it is not a complete shard.
    """
    tree: StateDict = {}
    tensors: StateDict = {}
    try:
        for part in (source,) if base is None else (base, source):
            where = str(part) if isinstance(part, Path) else "copy"
            with mapped(part) if isinstance(part, Path) else part[:] as data:
                entries, metadata, start = read_header(data, where)
                for name, entry in entries.items():
                    if isinstance(part, memoryview) and name.startswith(borrowed):
                        tensors[name] = tensor_view(part, start, entry)
                    else:
                        tensors[name] = _copy_of(tensor_view(data, start, entry))
            table = json.loads(metadata)
            tree |= {key: value for key, value in table["tree"].items() if key not in without}
        return ShardContents(decode(tree, tensors), table["facts"], tensors)
    except (OSError, ValueError, KeyError, TypeError, struct.error) as error:
        raise RestoreError(f"{where}: not a complete shard: {error}") from None


def _copy_of(tensor: Any) -> Any:
    """Return a clone. With small pages, most of its time would go to page faults."""
    copy = tensor.new_empty(tensor.shape)
    prefer_huge_pages(copy.data_ptr(), copy.nbytes)
    return copy.copy_(tensor)


def tensor_view(memory: memoryview, start: int, entry: _TensorEntry) -> Any:
    """Return a tensor of a shard whose tensors begin at `start`. It shares the memory."""
    import torch

    dtype = getattr(torch, _DTYPES[entry["dtype"]])
    low, high = entry["data_offsets"]
    if low == high:
        return torch.empty(entry["shape"], dtype=dtype)
    raw = torch.frombuffer(memory, dtype=torch.uint8, count=high - low, offset=start + low)
    return raw.view(dtype).view(entry["shape"])


def read_header(data: memoryview, where: str) -> _Header:
    """Return a shard's header; `where` names the shard in an error."""
    (length,) = _LENGTH.unpack_from(data, 0)
    if length > len(data) - _LENGTH.size:
        raise RestoreError(f"{where}: not a complete shard: the header is longer than the file")
    table = json.loads(bytes(data[_LENGTH.size : _LENGTH.size + length]))
    metadata = table.pop("__metadata__")["outrider"]
    return _Header(table, metadata, _LENGTH.size + length)


def _code(name: str, dtype: Any) -> str:
    code = _CODES.get(str(dtype).removeprefix("torch."))
    if code is None:
        raise SnapshotError(f"{name}: tensors of {dtype} cannot be saved")
    return code


def encode(value: Any, name: str, tensors: StateDict) -> Any:
    """Return the value as JSON, with its tensors moved to `tensors`.

    What JSON cannot express becomes a dict whose key starts with '$'.
    """
    kind = type(value)
    if kind in _SCALARS:
        return value
    if kind is dict:
        return _encode_dict(value, name, tensors)
    if kind is list or kind is tuple:
        items = [encode(inner, f"{name}/{index}", tensors) for index, inner in enumerate(value)]
        return items if kind is list else {"$tuple": items}
    if kind is bytes:
        return {"$bytes": value.hex()}
    if not hasattr(kind, "data_ptr") and (typed := take_apart(value)):
        content = encode(typed.content, name, tensors)
        if typed.kind == "plain":
            return content
        # Releases that do not know `$type` refuse the `$subclass`.
        return {
            "$type": typed.kind,
            "$subclass": [typed.module, typed.name],
            "of": [content, typed.detail],
        }
    if hasattr(value, "to_local"):
        return _encode_part(value, name, tensors)
    if hasattr(value, "__tensor_flatten__"):
        return _encode_subclass(value, name, tensors)
    if type(value).__module__ == "torch" and type(value).__name__ == "dtype":
        return {"$dtype": _code(name, value)}
    if hasattr(value, "element_size") and hasattr(value, "detach"):
        tensors[name] = value.detach()
        return {"$tensor": name}
    if kind.__module__ == "numpy" and hasattr(value, "ndim") and value.ndim:
        return _encode_numpy(value, name, tensors)
    raise SnapshotError(f"{name}: a value of type {type(value).__qualname__} cannot be saved")


def _encode_part(value: Any, name: str, tensors: StateDict) -> Any:
    """Encode a DTensor. No operation of the DTensor itself is called: it could communicate."""
    try:
        offset = part_offset(value.shape, value.device_mesh, value.placements)
    except ValueError as error:
        raise SnapshotError(f"{name}: {error}") from None
    local = encode(value._local_tensor, name, tensors)
    return {
        "$part": local.get("$tensor", local),
        "shape": list(value.shape),
        "offset": list(offset),
    }


def _encode_subclass(value: Any, name: str, tensors: StateDict) -> Any:
    """Encode a tensor that consists of others, such as torchao's 8-bit moments."""
    keys, context = value.__tensor_flatten__()
    parts = {key: getattr(value, key) for key in keys}
    return {
        "$subclass": [type(value).__module__, type(value).__name__],
        "of": encode([parts, context, tuple(value.shape), value.stride()], name, tensors),
    }


def _decode_subclass(module: str, name: str, arguments: list[Any]) -> Any:
    """Put such a tensor together. Nothing is imported: a shard must not choose code to run."""
    kind: Any = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    if not hasattr(kind, "__tensor_unflatten__"):
        raise RestoreError(f"the snapshot has tensors of {module}.{name}, which is not loaded here")
    return kind.__tensor_unflatten__(*arguments)


@functools.lru_cache(maxsize=100_000)
def part_offset(shape: Any, mesh: Any, placements: Any) -> tuple[int, ...]:
    """Return where this rank's part of a DTensor begins in the whole tensor.

    Cached, because the same tensors are copied at every step.

    Raises:
        ValueError: the parts have to be added up first (placement `Partial`).
    """
    # The function by which torch's distributed checkpoint finds the same offsets.
    from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

    if any(placement.is_partial() for placement in placements):
        raise ValueError("a DTensor with partial sums cannot be saved")
    return tuple(compute_local_shape_and_global_offset(shape, mesh, placements)[1])


def has_plain_keys(value: dict[Any, Any]) -> bool:
    """Return whether a dict is encoded as a JSON object with the same keys."""
    return all(type(key) is str and not key.startswith("$") for key in value)


def join_name(name: str, key: str) -> str:
    """Return the name of an item of such a dict."""
    return f"{name}/{key}" if name else key


def _encode_dict(value: dict[Any, Any], name: str, tensors: StateDict) -> Any:
    if has_plain_keys(value):
        return {key: encode(inner, join_name(name, key), tensors) for key, inner in value.items()}
    pairs = [
        [encode(key, name, tensors), encode(inner, f"{name}/{key}", tensors)]
        for key, inner in value.items()
    ]
    return {"$map": pairs}


def _encode_numpy(value: Any, name: str, tensors: StateDict) -> Any:
    import torch

    # torch has few operations on wide unsigned numbers.
    if value.dtype.kind == "u" and value.dtype.itemsize > 1:
        return {"$array": [str(value.dtype), value.tolist()]}
    tensors[name] = torch.from_numpy(value)
    return {"$numpy": name}


def decode(value: Any, tensors: StateDict) -> Any:
    """Return what `encode` was given; a DTensor becomes a `TensorPart`."""
    if isinstance(value, list):
        return [decode(inner, tensors) for inner in value]
    if not isinstance(value, dict):
        return value
    match value:
        case {"$tensor": str(name)}:
            return tensors[name]
        case {"$part": part, "shape": list(shape), "offset": list(offset)}:
            local = tensors[part] if isinstance(part, str) else decode(part, tensors)
            return TensorPart(local, tuple(shape), tuple(offset))
        case {"$type": str(kind), "$subclass": [str(module), str(name)], "of": [content, detail]}:
            return rebuild(kind, module, name, decode(content, tensors), detail)
        case {"$subclass": [str(module), str(name)], "of": list(arguments)}:
            return _decode_subclass(module, name, decode(arguments, tensors))
        case {"$dtype": str(code)}:
            import torch

            return getattr(torch, _DTYPES[code])
        case {"$numpy": str(name)}:
            return tensors[name].numpy()
        case {"$array": [str(kind), list(items)]}:
            import numpy

            return numpy.array(items, dtype=kind)
        case {"$bytes": str(text)}:
            return bytes.fromhex(text)
        case {"$tuple": list(items)}:
            return tuple(decode(inner, tensors) for inner in items)
        case {"$map": list(pairs)}:
            return {decode(key, tensors): decode(inner, tensors) for key, inner in pairs}
    return {key: decode(inner, tensors) for key, inner in value.items()}
