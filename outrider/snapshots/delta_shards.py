"""Shards without the tensors that another rank writes. Needs no torch.

Replicas may differ in their data position, random state, batch statistics and small objects, so
that each needs a shard. One of them writes all of its state: the base. The others write a delta,
which is a shard without parameters, optimizer state and other large tensors. They do so only if
those have the same bits as the base's. `outrider.snapshots.shard.read_shard` joins the two.
"""

import json
from collections.abc import Collection, Mapping
from typing import Final

from outrider.snapshots.digest import digest
from outrider.snapshots.manifest import BUFFERS, FOR_EXPORT
from outrider.snapshots.shard import head_of, read_header

#: Keys of a shard's tree that a delta lacks.
_TRAINED: Final = ("model", "masters", "optimizer")
#: Those that it has whole, however large they are.
_OWN: Final = ("loop", "data")
#: A buffer or a tensor in `extra` of this size is expected to be equal: a mask, an average.
_LARGE_BYTES: Final = 1 << 16


def base_digest(data: memoryview, checksums: Mapping[str, str], kind: str) -> str:
    """Return a digest of all that a delta leaves out of a shard.

    Args:
        checksums: as `shard_digests` has returned them; those tensors are not read again.
    """
    tensors, metadata, start = read_header(data, "copy")
    table = json.loads(metadata)
    buffers = frozenset(table["facts"].get("buffers", ()))
    large = {}
    for name, entry in tensors.items():
        low, high = entry["data_offsets"]
        if _is_in_base(name, high - low, buffers) and not _is_trained(name, buffers):
            large[name] = [entry["dtype"], entry["shape"], digest(data[start:][low:high], kind)]
    trained = {group: value for group, value in checksums.items() if group != BUFFERS}
    text = json.dumps([[table["tree"].get(key) for key in _TRAINED], trained, large])
    return digest(memoryview(text.encode()), kind)


def delta_of(data: memoryview) -> memoryview:
    """Return the delta of a shard."""
    tensors, metadata, start = read_header(data, "copy")
    table = json.loads(metadata)
    buffers = frozenset(table["facts"].get("buffers", ()))
    table["tree"] = {key: value for key, value in table["tree"].items() if key not in _TRAINED}
    table["facts"] = {key: value for key, value in table["facts"].items() if key not in FOR_EXPORT}
    header: dict[str, object] = {"__metadata__": {"outrider": json.dumps(table)}}
    body = bytearray()
    # In their order, widest element first, the tensors stay aligned.
    for name, entry in sorted(tensors.items(), key=lambda item: item[1]["data_offsets"]):
        low, high = entry["data_offsets"]
        if not _is_in_base(name, high - low, buffers):
            header[name] = {**entry, "data_offsets": [len(body), len(body) + high - low]}
            body += data[start + low : start + high]
    return memoryview(head_of(json.dumps(header).encode(), len(body)) + body)


def _is_trained(name: str, buffers: Collection[str]) -> bool:
    return name.partition("/")[0] in _TRAINED and name not in buffers


def _is_in_base(name: str, size_bytes: int, buffers: Collection[str]) -> bool:
    is_large = size_bytes >= _LARGE_BYTES and name.partition("/")[0] not in _OWN
    return is_large or _is_trained(name, buffers)
