"""The copy area: shared memory, owned by the agent, that holds two copies of a rank's state.

    0        header: magic, version, transfer time (below), capacity of one copy in bytes
    64, 320  one label for each half (below), 256 bytes, with its own CRC
    1024     copies to the partner (own format): magic, interval, time of a round, last sent step
    1280     a format of its own too: magic, and the name of a partner that refuses the copies
    2048     the rank's cells of its progress page when it ended, for an agent that starts later
    4096     first copy, padded to whole pages; then the second

A half is labelled `writing` before its first byte changes and `whole` after its last. So the newest
complete copy can be found by any process that maps the file, at whatever moment the rank dies. The
older copy stays until the newer one is complete.

If copies are also sent to another node, the agent writes into the header for how many milliseconds
it needs each, and into the terms how long it takes to send those of all its ranks. The rank writes
there the interval in steps at which they are to be sent. The last step that a partner has taken is
stored plus one, because older agents leave that word 0. Standard library only.
"""

import contextlib
import io
import mmap
import os
import struct
import zlib
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from outrider.base.system.atomic_files import replacing

MAGIC: Final = b"OUTRCOPY"
VERSION: Final = 1
HEAD_BYTES: Final = 4096

HalfState = Literal["empty", "writing", "whole"]
HALF_STATES: Final[tuple[HalfState, ...]] = ("empty", "writing", "whole")

_HEADER = struct.Struct("<8sIIQ")
_TRANSFER = struct.Struct("<I")
_TRANSFER_AT: Final = 12
# state, attempt | step, bytes, fence, taken (monotonic ns) | digest, cause | crc of all before
_LABEL = struct.Struct("<IIqQQq80s32sI")
_LABEL_OFFSETS: Final = (64, 320)
_TERMS_MAGIC: Final = b"OUTSEND1"
_TERMS = struct.Struct("<8sI")
_TERMS_AT: Final = 1024
_ROUND_AT: Final = _TERMS_AT + _TERMS.size
_SENT = struct.Struct("<Q")
_SENT_AT: Final = _ROUND_AT + _TRANSFER.size
_REFUSAL_MAGIC: Final = b"OUTFAIL1"
_REFUSAL: Final = struct.Struct("<8s248s")
_REFUSAL_AT: Final = 1280
LAST_CELLS: Final = slice(2048, 3072)

#: A file in memory: one that the agent has passed, or its path.
SharedFile = io.FileIO | Path | str

#: Why an agent no longer has the copies of a job's last attempt: the site has ordered that, another
#: job needed the memory, or the job was down for longer than it may wait.
WhyGone = Literal["discarded", "evicted", "expired"]

#: Cause in the labels of copies that are made after each step.
EACH_STEP: Final = "each step"


@dataclass(frozen=True, slots=True, kw_only=True)
class Label:
    """Description of the copy in one half.

    Attributes:
        length: bytes of the copy.
        taken_ns: CLOCK_MONOTONIC.
        digest: `kind:hex` of the copy's bytes.
    """

    half: int
    state: HalfState = "empty"
    attempt: int = 0
    step: int = -1
    length: int = 0
    fence: int = 0
    taken_ns: int = 0
    digest: str = ""
    cause: str = ""


def map_file(file: SharedFile, length: int = 0) -> mmap.mmap:
    """Map a file, for writing unless it is open for reading only. Raises OSError, ValueError."""
    with contextlib.ExitStack() as opened:
        if not isinstance(file, io.FileIO):
            file = opened.enter_context(io.FileIO(file, "r+"))
        access = mmap.ACCESS_WRITE if file.writable() else mmap.ACCESS_READ
        return mmap.mmap(file.fileno(), length, access=access)


def area_bytes(copy_bytes: int) -> int:
    """Return the size of a file that holds two copies of at most `copy_bytes` each."""
    return HEAD_BYTES + 2 * _padded(copy_bytes)


def create(path: Path | str, *, copy_bytes: int) -> None:
    """Create an empty, sparse area at `path` (mode 0600). Called by the agent.

    An existing file is replaced by a new inode.
    """
    with replacing(Path(path), private=True) as file:
        file.write(_HEADER.pack(MAGIC, VERSION, 0, copy_bytes))
        file.truncate(area_bytes(copy_bytes))


def initialize(descriptor: int, copy_bytes: int) -> None:
    """Write the header of an area into an open, empty file of `area_bytes`."""
    os.pwrite(descriptor, _HEADER.pack(MAGIC, VERSION, 0, copy_bytes), 0)


def read_labels(descriptor: int) -> list[Label]:
    """Return the labels of complete copies in an open file, newest first, without mapping it.

    For the agent: a hostile user could truncate the file, and end a process that has mapped it.
    """
    head = os.pread(descriptor, HEAD_BYTES, 0)
    if len(head) < HEAD_BYTES:
        return []
    magic, version, _, room = _HEADER.unpack_from(head)
    if (magic, version) != (MAGIC, VERSION):
        return []
    return _newest_first(_label(head, half, room) for half in (0, 1))


def write_transfer_time(descriptor: int, seconds: float, *, round_seconds: float = 0.0) -> None:
    """Record `CopyArea.transfer_seconds` and `CopyArea.round_seconds` in an open file."""
    for at, value in ((_TRANSFER_AT, seconds), (_ROUND_AT, round_seconds)):
        os.pwrite(descriptor, _TRANSFER.pack(min(int(value * 1e3), (1 << 32) - 1)), at)


def write_sent_step(descriptor: int, step: int) -> None:
    """Record `CopyArea.sent_step` in an open file."""
    os.pwrite(descriptor, _SENT.pack(step + 1), _SENT_AT)


def write_refusing_node(descriptor: int, node: str) -> None:
    """Record `CopyArea.refusing_node` in an open file."""
    os.pwrite(descriptor, _REFUSAL.pack(_REFUSAL_MAGIC, node.encode()), _REFUSAL_AT)


def read_send_every(descriptor: int) -> int | None:
    """Return what `CopyArea.set_send_every` was given; None: the rank has set no such terms."""
    magic, steps = _TERMS.unpack(os.pread(descriptor, _TERMS.size, _TERMS_AT).ljust(_TERMS.size))
    return int(steps) if magic == _TERMS_MAGIC else None


def _newest_first(labels: Iterable[Label]) -> list[Label]:
    """Return the labels of complete copies, newest step first."""
    return sorted(
        (label for label in labels if label.state == "whole"),
        key=lambda label: (label.attempt, label.step, label.taken_ns),
        reverse=True,
    )


def half_start(descriptor: int, half: int) -> int:
    """Return the offset at which the copy in this half begins, for an open file."""
    (_, _, _, room) = _HEADER.unpack(os.pread(descriptor, _HEADER.size, 0))
    return half_offset(room, half)


def half_offset(room: int, half: int) -> int:
    """Return the offset at which a half begins, in an area for copies of `room` bytes."""
    return HEAD_BYTES + half * _padded(room)


def _label(head: bytes, half: int, room: int) -> Label:
    offset = _LABEL_OFFSETS[half]
    raw = head[offset : offset + _LABEL.size]
    state, attempt, step, length, fence, taken, digest, cause, crc = _LABEL.unpack(raw)
    if zlib.crc32(raw[:-4]) != crc or state >= len(HALF_STATES) or length > room:
        return Label(half=half)
    return Label(
        half=half,
        state=HALF_STATES[state],
        attempt=attempt,
        step=step,
        length=length,
        fence=fence,
        taken_ns=taken,
        digest=_text(digest),
        cause=_text(cause),
    )


class CopyArea:
    """A mapped copy area. The rank writes copies; rank and agent read them. One writer at a time.

    Attributes:
        room: capacity of one copy, bytes.
        halves: how many may be written, from the first on.
    """

    def __init__(self, memory: mmap.mmap) -> None:
        magic, version, _, room = _HEADER.unpack_from(memory, 0)
        if (magic, version) != (MAGIC, VERSION) or len(memory) < area_bytes(room):
            raise ValueError(f"not a copy area of version {VERSION}")
        self.memory = memory
        self.room: int = room
        self.halves = 2

    @classmethod
    def open(cls, file: SharedFile) -> CopyArea:
        """Map an existing area.

        Raises:
            OSError: it cannot be opened.
            ValueError: it is not a copy area of this version.
        """
        return cls(map_file(file))

    @classmethod
    def private(cls, copy_bytes: int) -> CopyArea:
        """Create an area in this process's own memory, for a rank without an agent."""
        memory = mmap.mmap(-1, area_bytes(copy_bytes))
        _HEADER.pack_into(memory, 0, MAGIC, VERSION, 0, copy_bytes)
        return cls(memory)

    @property
    def usable_bytes(self) -> int:
        """The offset at which the halves end that may be written."""
        return half_offset(self.room, self.halves)

    def set_send_every(self, steps: int) -> None:
        """Have the agent hold and send the copies at this interval only; 0: send each."""
        _TERMS.pack_into(self.memory, _TERMS_AT, _TERMS_MAGIC, steps)

    @property
    def round_seconds(self) -> float:
        """How long it takes to send the copies of this node's ranks to another one; 0: not sent."""
        milliseconds: int = _TRANSFER.unpack_from(self.memory, _ROUND_AT)[0]
        return milliseconds / 1e3

    @property
    def sent_step(self) -> int:
        """The newest step whose copy another node has taken; -1: none."""
        return int(_SENT.unpack_from(self.memory, _SENT_AT)[0]) - 1

    @property
    def refusing_node(self) -> str:
        """A partner that did not take the last copy that was sent to it; empty: all did."""
        magic, node = _REFUSAL.unpack_from(self.memory, _REFUSAL_AT)
        return _text(node) if magic == _REFUSAL_MAGIC else ""

    @property
    def transfer_seconds(self) -> float:
        """How long the agent needs a copy to stay, to send it to another node; 0: not sent."""
        milliseconds: int = _TRANSFER.unpack_from(self.memory, _TRANSFER_AT)[0]
        return milliseconds / 1e3

    def label(self, half: int) -> Label:
        """Return the label of half 0 or 1; a damaged label reads as empty."""
        return _label(self.memory[:HEAD_BYTES], half, self.room)

    def whole(self) -> list[Label]:
        """Return the labels of complete copies, newest step first."""
        return _newest_first(map(self.label, (0, 1)))

    def steps(self) -> tuple[int, int]:
        """Return the steps of the complete copies in the two halves; -1: there is none."""
        first, second = (
            label.step if label.state == "whole" else -1 for label in map(self.label, (0, 1))
        )
        return first, second

    def view(self, label: Label) -> memoryview:
        """Return the bytes of a copy."""
        start = self.start(label.half)
        return memoryview(self.memory)[start : start + label.length]

    def start(self, half: int) -> int:
        """Return the offset in the file at which the copy in this half begins."""
        return half_offset(self.room, half)

    def spare(self) -> int:
        """Return the half to write next: the one without the newest complete copy."""
        whole = self.whole()
        return 1 - whole[0].half if whole else 0

    def set_label(self, label: Label) -> None:
        """Write a label: `writing` before the copy's bytes change, `whole` after the last."""
        body = _LABEL.pack(
            HALF_STATES.index(label.state),
            label.attempt,
            label.step,
            label.length,
            label.fence,
            label.taken_ns,
            label.digest.encode()[:80],
            label.cause.encode()[:32],
            0,
        )[:-4]
        offset = _LABEL_OFFSETS[label.half]
        self.memory[offset : offset + _LABEL.size] = body + struct.pack("<I", zlib.crc32(body))

    def drop(self) -> None:
        """Mark both halves as empty."""
        for half in (0, 1):
            self.set_label(Label(half=half))


def _padded(size: int) -> int:
    return -(-size // 4096) * 4096


def _text(raw: bytes) -> str:
    return raw.rstrip(b"\0").decode(errors="replace")
