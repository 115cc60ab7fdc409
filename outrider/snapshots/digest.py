"""Digests of snapshot bytes.

xxh3 (16 GB/s), or BLAKE2b (about 1 GB/s) where Outrider was installed without its dependencies.
"""

import hashlib
import re
from typing import Final, Protocol, cast

from outrider.snapshots.errors import RestoreError

try:
    import xxhash

    _FAST = True
except ImportError:
    _FAST = False

#: A large shard is hashed in pieces, so that the interpreter's lock is released in between.
_PIECE_BYTES = 4 << 20


#: First key of a sealed JSON object: the digest of the object without this key.
_SEAL: Final = re.compile(rb'\{"digest":"(blake2b_128:[0-9a-f]{32})",')
SEAL_BYTES: Final = 57
#: The kind that every installation can compute.
SLOW_KIND: Final = "blake2b_128"


class _Hash(Protocol):
    def update(self, data: bytes | memoryview, /) -> object: ...
    def hexdigest(self) -> str: ...


def digest_kind() -> str:
    """Return the fastest kind of digest that this process can compute."""
    return "xxh3_128" if _FAST else SLOW_KIND


class Digest:
    """A digest of bytes that come in pieces; `str` returns it. See `digest` for the kinds."""

    def __init__(self, kind: str | None = None) -> None:
        self._kind = kind or digest_kind()
        self._state = _new(self._kind)

    def update(self, data: bytes | memoryview) -> None:
        """Add the next bytes."""
        for start in range(0, len(data), _PIECE_BYTES):
            self._state.update(data[start : start + _PIECE_BYTES])

    def __str__(self) -> str:
        return f"{self._kind}:{self._state.hexdigest()}"


def digest(data: memoryview, kind: str | None = None) -> str:
    """Return `kind:hex`: 128 bits, against damage and not against an attacker.

    Args:
        data: the bytes.
        kind: `xxh3_128` or `blake2b_128`; None: the fastest one available.

    Raises:
        RestoreError: a kind that cannot be computed here.
        ValueError: an unknown kind.
    """
    found = Digest(kind)
    found.update(data)
    return str(found)


def matches(data: memoryview, expected: str) -> bool:
    """Return whether the bytes have this digest."""
    return digest(data, expected.partition(":")[0]) == expected


def seal(body: bytes) -> bytes:
    """Return a JSON object with its own digest as first key. `unseal` finds any damage."""
    own = digest(memoryview(body), "blake2b_128")
    return b'{"digest":"' + own.encode() + b'",' + body[1:]


def seal_of(text: bytes) -> str:
    """Return the digits of the digest in the first `SEAL_BYTES`. Raises ValueError without one."""
    if (found := _SEAL.match(text)) is None:
        raise ValueError("has no digest")
    return found[1].decode().partition(":")[2]


def unseal(text: bytes) -> tuple[bytes, bool]:
    """Return a JSON object without its digest, and whether it had one (older files have none).

    Raises:
        ValueError: the digest does not match.
    """
    if (found := _SEAL.match(text)) is None:
        return text, False
    body = b"{" + text[found.end() :]
    if not matches(memoryview(body), found[1].decode()):
        raise ValueError("damaged: its digest does not match")
    return body, True


def _new(kind: str) -> _Hash:
    if kind == "blake2b_128":
        return hashlib.blake2b(digest_size=16)
    if kind == "xxh3_128" and _FAST:
        return cast(_Hash, xxhash.xxh3_128())
    if kind == "xxh3_128":
        raise RestoreError("the snapshot has xxh3 digests: install xxhash")
    raise ValueError(f"digest of an unknown kind: {kind}")
