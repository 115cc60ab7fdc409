"""A file format with a shared header and one row per rank, so that each reads only its own.

Each line is a CRC-32 in 8 hexadecimal digits, a space, and JSON. The first line is the head. The
rows are padded to one width, and their CRCs cover the head's and their own number too.
"""

import json
import zlib
from collections.abc import Iterable
from typing import Any, BinaryIO, Final

_CRC_BYTES: Final = 9
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"))


def dumps(head: object, rows: Iterable[object]) -> bytes:
    """Return the contents of such a file."""
    first = _line(_json(head), 0)
    bodies = [_json(row) for row in rows]
    width = max(map(len, bodies), default=0)
    seed = zlib.crc32(first)
    return first + b"".join(_line(body.ljust(width), seed ^ at) for at, body in enumerate(bodies))


class SlotTable:
    """Reads an open file. Raises OSError, and ValueError if what it reads is damaged."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        first = file.readline()
        self.head = _parse(first, 0)
        self._seed = zlib.crc32(first)
        self._start = len(first)
        self._width = len(file.readline())

    def row(self, slot: int) -> Any:
        """Return the row of a slot."""
        self._file.seek(self._start + slot * self._width)
        return _parse(self._file.read(self._width), self._seed ^ slot)


def _json(value: object) -> bytes:
    return _ENCODER.encode(value).encode()


def _line(body: bytes, seed: int) -> bytes:
    return b"%08x %s\n" % (zlib.crc32(body, seed), body)


def _parse(line: bytes, seed: int) -> Any:
    body = line[_CRC_BYTES:-1]
    if _line(body, seed) != line:
        raise ValueError("damaged: a checksum does not match")
    return json.loads(body)
