"""Write a block of Prometheus's storage, for backfills that promtool would take days for.

Series with equal samples share their chunks. Prometheus decodes them for each series all the same.
Source: Prometheus, `tsdb/docs/format/` (index, chunks) and `tsdb/chunkenc/xor.go`.
"""

import json
import struct
from collections.abc import Iterable
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

Samples = NDArray[np.float64]

ULID = "01HZZZZZZZZZZZZZZZZZZZZZZZ"
CHUNK_SAMPLES = 120


def _table_entry(crc: int) -> int:
    for _ in range(8):
        crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return crc


_TABLE = [_table_entry(byte) for byte in range(256)]
#: For each length, what each bit of a checksum becomes after so many more bytes.
_SHIFTS = [[1 << bit for bit in range(32)]]


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc = _TABLE[(crc ^ byte) & 255] ^ crc >> 8
    return crc ^ 0xFFFFFFFF


def _joined_crc(first: int, second: int, second_length: int) -> int:
    while len(_SHIFTS) <= second_length:
        _SHIFTS.append([_TABLE[crc & 255] ^ crc >> 8 for crc in _SHIFTS[-1]])
    for bit, shifted in enumerate(_SHIFTS[second_length]):
        if first >> bit & 1:
            second ^= shifted
    return second


def _uvarint(number: int) -> bytes:
    out = bytearray()
    while number > 127:
        out.append(number & 127 | 128)
        number >>= 7
    return bytes([*out, number])


def _varint(number: int) -> bytes:
    return _uvarint(number << 1 ^ number >> 63)


def _section(body: bytes) -> bytes:
    return struct.pack(">I", len(body)) + body + struct.pack(">I", crc32c(body))


def _bits(data: bytes) -> str:
    return "".join(f"{byte:08b}" for byte in data)


def _xor_chunk(times: list[int], values: list[int]) -> bytes:
    """Encode samples; the values are the bits of their floats."""
    out = [_bits(_varint(times[0])), f"{values[0]:064b}"]
    window = None
    for at in range(1, len(times)):
        delta = times[at] - times[at - 1]
        if at == 1:
            out.append(_bits(_uvarint(delta)))
        else:
            change = delta - (times[at - 1] - times[at - 2])
            out.append(f"1111{change % 2**64:064b}" if change else "0")
        xor = values[at] ^ values[at - 1]
        if not xor:
            out.append("0")
            continue
        leading, trailing = min(64 - xor.bit_length(), 31), (xor & -xor).bit_length() - 1
        if window is not None and leading >= window[0] and trailing >= window[1]:
            out.append("10")
        else:
            window = leading, trailing
            out.append(f"11{leading:05b}{(64 - leading - trailing) % 64:06b}")
        out.append(f"{xor >> window[1]:0{64 - sum(window)}b}")
    bits = "".join(out)
    bits += "0" * (-len(bits) % 8)
    return struct.pack(">H", len(times)) + int(bits, 2).to_bytes(len(bits) // 8, "big")


class Block:
    """One block. All series are sampled at `times` (Unix times); NaN stands for no sample."""

    def __init__(self, times: Samples) -> None:
        self._times = (times * 1000).astype(np.int64)
        self._chunks = bytearray(b"\x85\xbd\x40\xdd\x01\0\0\0")
        self._stored_chunks: dict[tuple[int, bytes], tuple[int, int, int]] = {}
        #: For each course: its list of chunks in the index, the checksum of that, and its samples.
        self._sample_sets: list[tuple[bytes, int, int]] = []

    def add_course(self, values: Samples) -> int:
        """Store samples; return the number by which series refer to them."""
        listed = []
        before = None
        for at in range(0, len(values), CHUNK_SAMPLES):
            first, last, reference = self._chunk(at, values[at : at + CHUNK_SAMPLES])
            if not reference:
                continue
            if before is None:
                listed.append(_varint(first) + _uvarint(last - first) + _uvarint(reference))
            else:
                times = _uvarint(first - before[0]) + _uvarint(last - first)
                listed.append(times + _varint(reference - before[1]))
            before = last, reference
        body = _uvarint(len(listed)) + b"".join(listed)
        self._sample_sets.append((body, crc32c(body), int(np.isfinite(values).sum())))
        return len(self._sample_sets) - 1

    def _chunk(self, at: int, values: Samples) -> tuple[int, int, int]:
        key = (at, values.tobytes())
        if key not in self._stored_chunks:
            known = np.isfinite(values)
            times = self._times[at : at + CHUNK_SAMPLES][known].tolist()
            self._stored_chunks[key] = (
                (times[0], times[-1], len(self._chunks)) if times else (0, 0, 0)
            )
            if times:
                data = b"\x01" + _xor_chunk(times, values[known].view(np.uint64).tolist())
                self._chunks += _uvarint(len(data) - 1) + data + struct.pack(">I", crc32c(data))
        return self._stored_chunks[key]

    def write(self, folder: Path, series: Iterable[tuple[dict[str, str], int]]) -> int:
        """Write the series, each with the number of its course; return the number of samples."""
        rows = sorted(
            (sorted(labels.items()), n) for labels, n in series if self._sample_sets[n][2]
        )
        folder = folder / ULID
        (folder / "chunks").mkdir(parents=True)
        (folder / "chunks" / "000001").write_bytes(self._chunks)
        self._write_index(folder / "index", rows)
        samples = sum(self._sample_sets[series_index][2] for _, series_index in rows)
        meta = {
            "ulid": ULID,
            "minTime": int(self._times[0]),
            "maxTime": int(self._times[-1]) + 1,
            "stats": {"numSamples": samples, "numSeries": len(rows)},
            "compaction": {"level": 1, "sources": [ULID]},
            "version": 1,
        }
        (folder / "meta.json").write_text(json.dumps(meta))
        return samples

    def _write_index(self, path: Path, rows: list[tuple[list[tuple[str, str]], int]]) -> None:
        def text(word: str) -> bytes:
            return _uvarint(len(word.encode())) + word.encode()

        symbols = sorted({word for labels, _ in rows for pair in labels for word in pair})
        numbers = {word: _uvarint(number) for number, word in enumerate(symbols)}
        postings: dict[tuple[str, str], list[int]] = {}
        with path.open("wb") as file:
            file.write(b"\xba\xaa\xd7\x00\x02")
            file.write(_section(struct.pack(">I", len(symbols)) + b"".join(map(text, symbols))))
            series_at = file.tell()
            for labels, series_index in rows:
                file.write(bytes(-file.tell() % 16))
                for pair in [("", ""), *labels]:
                    postings.setdefault(pair, []).append(file.tell() // 16)
                head = _uvarint(len(labels)) + b"".join(numbers[a] + numbers[b] for a, b in labels)
                chunks, crc, _ = self._sample_sets[series_index]
                crc = _joined_crc(crc32c(head), crc, len(chunks))
                file.write(_uvarint(len(head) + len(chunks)) + head + chunks + crc.to_bytes(4))
            postings_at = file.tell()
            offsets = [struct.pack(">I", len(postings))]
            for (name, value), ids in sorted(postings.items()):
                file.write(bytes(-file.tell() % 4))
                offsets.append(b"\x02" + text(name) + text(value) + _uvarint(file.tell()))
                file.write(_section(struct.pack(f">{len(ids) + 1}I", len(ids), *ids)))
            labels_at = file.tell()
            file.write(_section(bytes(4)))
            offsets_at = file.tell()
            file.write(_section(b"".join(offsets)))
            section_offsets = (5, series_at, postings_at, labels_at, postings_at, offsets_at)
            file.write(_section(struct.pack(">6Q", *section_offsets))[4:])
