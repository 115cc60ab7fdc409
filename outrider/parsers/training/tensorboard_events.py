"""Read the scalars of a TensorBoard event file, without TensorBoard or protobuf.

A record is its length (8 bytes), a checksum (4), an `Event`, and a checksum (4). The checksums are
not verified. Sources: `record_writer.py`, `event.proto`, `summary.proto` and `tensor.proto` of
TensorBoard, and the page "Encoding" of Protocol Buffers.
"""

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

_HEADER: Final = struct.Struct("<QI")
_CHECKSUM_BYTES: Final = 4
#: Numbers of fields: of `Event`, of `Summary.Value`, and of `TensorProto`.
_STEP, _SUMMARY = 2, 5
_TAG, _SIMPLE_VALUE, _TENSOR = 1, 2, 8
_DTYPE, _CONTENT, _FLOATS, _DOUBLES = 1, 4, 5, 6
#: `DT_FLOAT` and `DT_DOUBLE`.
_FORMATS: Final[dict[object, struct.Struct]] = {1: struct.Struct("<f"), 2: struct.Struct("<d")}
#: Wire type -> size of its value.
_FIXED_BYTES: Final = {1: 8, 5: 4}


class Scalar(NamedTuple):
    """One logged number. `event`: number of its record, from 1."""

    tag: str
    step: int
    value: float
    event: int


def is_events(head: bytes) -> bool:
    """Return whether a file that begins so is an event file: its first event has the version."""
    return head[2:8] == bytes(6) and b"brain.Event:" in head[:64]


def read_scalars(content: bytes) -> Iterator[Scalar]:
    """Yield all scalars. A last record that is not complete is left out: it is being written.

    Raises:
        ValueError: a record is damaged.
    """
    view = memoryview(content)
    at = number = 0
    while at + _HEADER.size <= len(view):
        number += 1
        size = _HEADER.unpack_from(view, at)[0]
        start = at + _HEADER.size
        at = start + size + _CHECKSUM_BYTES
        if at > len(view) and size < 1 << 31:  # a message is smaller than 2 GiB
            return
        try:
            if at > len(view):
                raise ValueError
            yield from _scalars(view[start : start + size], number)
        except ValueError, IndexError:
            raise ValueError(f"event {number} is damaged") from None


def _scalars(record: memoryview, number: int) -> Iterator[Scalar]:
    event = dict(_fields(record))
    step = event.get(_STEP, 0)
    if not isinstance(step, int) or step >= 1 << 63:  # negative
        return
    for _, entry in _fields(_as_bytes(event.get(_SUMMARY))):
        value = dict(_fields(_as_bytes(entry)))
        data = _as_bytes(value.get(_SIMPLE_VALUE))
        layout: struct.Struct | None = _FORMATS[1]
        if _TENSOR in value:
            tensor = dict(_fields(_as_bytes(value[_TENSOR])))
            data = _as_bytes(tensor.get(_CONTENT) or tensor.get(_FLOATS) or tensor.get(_DOUBLES))
            layout = _FORMATS.get(tensor.get(_DTYPE))
        if layout is not None and len(data) == layout.size:
            tag = str(_as_bytes(value.get(_TAG)), "utf-8", "replace")
            yield Scalar(tag, step, layout.unpack(data)[0], number)


def _as_bytes(value: int | memoryview | None) -> memoryview:
    return value if isinstance(value, memoryview) else memoryview(b"")


def _fields(message: memoryview) -> Iterator[tuple[int, int | memoryview]]:
    """Yield number and value of each field: an integer, or its bytes."""
    at = 0
    while at < len(message):
        key, at = _varint(message, at)
        wire = key & 7
        if wire == 0:
            value, at = _varint(message, at)
            yield key >> 3, value
            continue
        size, at = _varint(message, at) if wire == 2 else (_FIXED_BYTES.get(wire, -1), at)
        if not 0 <= size <= len(message) - at:
            raise ValueError
        yield key >> 3, message[at : at + size]
        at += size


def _varint(message: memoryview, at: int) -> tuple[int, int]:
    value = 0
    for shift in range(0, 70, 7):
        byte = message[at]
        at += 1
        value |= (byte & 127) << shift
        if byte < 128:
            return value, at
    raise ValueError
