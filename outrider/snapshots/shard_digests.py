"""All digests of a shard from one pass over its bytes.

Each tensor belongs to one group, and each group has a digest. That of the whole shard is the digest
of those and of the header, and its kind begins with `groups+`. Shards of formats 1 and 2 have a
plain digest of their bytes instead.
"""

import json
import struct
from typing import Final, NamedTuple

from outrider.snapshots.digest import Digest, digest, matches
from outrider.snapshots.errors import RestoreError
from outrider.snapshots.manifest import BUFFERS
from outrider.snapshots.shard import read_header

_KIND: Final = "groups+"
_TRAINED: Final = ("model/", "masters/", "optimizer/")
#: Keys of a shard's tree in which replicas differ. The rank's RNG and loader state has them too.
_OWN: Final = ("loop", "data")


class ShardDigests(NamedTuple):
    """The digests of a shard.

    Attributes:
        whole: of all its bytes.
        checksums: of the groups `model/`, `masters/`, `optimizer/` and `buffers`, if it has them.
        state: of all that replicas have in common, with the buffers.
    """

    whole: str
    checksums: dict[str, str]
    state: str


def shard_digests(data: memoryview, kind: str | None = None) -> ShardDigests:
    """Return the digests of a shard.

    Args:
        data: the shard.
        kind: as for `outrider.snapshots.digest.digest`.

    Raises:
        RestoreError: the tensors do not fill the shard, or the kind cannot be computed here.
    """
    tensors, metadata, start = read_header(data, "copy")
    table = json.loads(metadata)
    buffers = frozenset(table["facts"].get("buffers", ()))
    groups: dict[str, Digest] = {}
    at = 0
    for name, entry in sorted(tensors.items(), key=lambda item: item[1]["data_offsets"]):
        low, high = entry["data_offsets"]
        if low != at:
            break
        at = high
        key = name.partition("/")[0]
        group = f"{key}/" if name.startswith(_TRAINED) else "own" if key in _OWN else "other"
        group = BUFFERS if name in buffers else group
        if group not in groups:
            groups[group] = Digest(kind)
        groups[group].update(f"{name} {entry['dtype']} {entry['shape']}".encode())
        groups[group].update(data[start + low : start + high])
    if start + at != len(data):
        raise RestoreError("not a complete shard: its tensors do not fill it")
    found = {name: str(digest) for name, digest in sorted(groups.items())}
    whole = _json_digest([digest(data[:start], kind), found], kind)
    found.pop("own", None)
    state = _json_digest(
        [{key: value for key, value in table["tree"].items() if key not in _OWN}, found], kind
    )
    found.pop("other", None)
    return ShardDigests(_KIND + whole, found, state)


def shard_matches(data: memoryview, expected: str) -> bool:
    """Return whether a shard has the digest that its entry names.

    Raises:
        RestoreError: the digest needs a package that is not installed.
    """
    if not expected.startswith(_KIND):
        return matches(data, expected)
    kind = expected.removeprefix(_KIND).partition(":")[0]
    Digest(kind)  # a missing package must not be taken for damage
    try:
        return shard_digests(data, kind).whole == expected
    except RestoreError, ValueError, LookupError, TypeError, AttributeError, struct.error:
        return False


def _json_digest(value: object, kind: str | None) -> str:
    return digest(memoryview(json.dumps(value).encode()), kind)
