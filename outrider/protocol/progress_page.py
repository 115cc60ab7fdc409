"""The progress page: 4 KiB of memory for each slot, shared by a rank's two threads and the agent.

Three cells with one writer each, each under its own sequence lock (the number is odd while the cell
is being written):

| offset | cell | writer | reader |
| --- | --- | --- | --- |
| 0 | header: magic, version, attempt, slot | agent, once, before it sends the file | all |
| 64 | trainer: step, phase, times of the step, `motion`, loss .. | training thread | agent |
| 512 | side: beat, pid, labels of the copies, acknowledgement, farewell | side thread | agent |
| 1024 | command: number, command, step, fence, deadline, incident, ranks | agent | side thread |

Times are CLOCK_MONOTONIC nanoseconds. A step that does not exist is -1. A metric that was not
reported is NaN; one that was reported as NaN has its bit set in the trainer's word `nans` (bit i:
metric i). Older writers left that word 0, older readers skip it. The same holds for what the SDK
observes itself, after the metrics and after the side cell's text: there 0 is "not known", and a
count is stored plus one.

The ranks of a command are a bitmap at 2048. If that is too short for them, their count is 0, and
that offset holds the byte 2 (the format) and a longer bitmap that zlib has compressed. Older
readers take a count of 0 for "every rank", and older writers left only zeros with it.

A progress page belongs to one attempt, and each attempt gets a new inode: a frozen process of an
older attempt may still have the old one mapped, and may write. No reader or writer waits for
another. Standard library only. Python cannot order memory accesses: on weakly ordered processors a
reader may see a partially written cell that looks complete, so the command cell carries a CRC as
well.
"""

import functools
import math
import mmap
import struct
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from outrider.base.system.atomic_files import replace_file
from outrider.protocol import cells
from outrider.protocol.area import SharedFile, map_file

PAGE_BYTES: Final = 4096
MAGIC: Final = b"OUTRPAGE"
VERSION: Final = 1
TRAINER_AT: Final = 64
SIDE_AT: Final = 512
COMMAND_AT: Final = 1024
RANKS_AT: Final = 2048
#: The header, and what the rank writes.
RANK_CELLS: Final = slice(0, COMMAND_AT)
#: Ranks that the command's bitmap (2048 bytes) can name as it is, and when it is compressed.
RANKS_MAX: Final = (PAGE_BYTES - RANKS_AT) * 8
_COMPRESSED_RANKS_MAX: Final = 1 << 20
_COMPRESSED: Final = b"\x02"

_HEADER = struct.Struct("<8sIIIi")
_SEQ = struct.Struct("<Q")
# open step, its begin, motion | finished step, begin, end, progress, phase began, phase, nans
# | 7 metrics | unchanged, stage, reference loss
_TRAINER = struct.Struct("<qqQ qqqQqII 7d IId")
# After the text: overhead in units of `_OVERHEAD_UNITS`, and the two counts of steps at risk.
_SIDE = struct.Struct("<qQ IIii qq Q IIIi q 128s QQQ")
_OVERHEAD_UNITS: Final = 10_000
_COMMAND = struct.Struct("<QIIqQqII128s")
_MOTION_AT: Final = TRAINER_AT + 8 + 16
_NO_METRICS: Final = (math.nan,) * 7
_NOT_OBSERVED: Final = (0, 0, 0.0)
#: Attempts to read a cell that is being written.
_READ_ATTEMPTS: Final = 200
_NUMBERS: Final = 1 << 64


def new_progress_page(*, attempt: int, slot: int) -> bytearray:
    """Return the bytes of a progress page to which nothing was written yet."""
    body = bytearray(PAGE_BYTES)
    _HEADER.pack_into(body, 0, MAGIC, VERSION, PAGE_BYTES, attempt, slot)
    _pack_trainer(body, cells.TrainerCell())
    _pack_side(body, cells.SideCell())
    _COMMAND.pack_into(body, COMMAND_AT + 8, 0, 0, 0, -1, 0, 0, 0, 0, b"")
    return body


def create(path: Path | str, *, attempt: int, slot: int) -> None:
    """Create a progress page as a plain file (mode 0600), replacing an existing one."""
    replace_file(Path(path), bytes(new_progress_page(attempt=attempt, slot=slot)), private=True)


def open_progress_page(file: SharedFile) -> mmap.mmap:
    """Map an existing progress page for reading and writing.

    Raises:
        OSError: it cannot be opened.
        ValueError: it is not a progress page of this version.
    """
    memory = map_file(file, PAGE_BYTES)
    if _HEADER.unpack_from(memory)[:3] != (MAGIC, VERSION, PAGE_BYTES):
        memory.close()
        raise ValueError(f"{file}: is not a progress page of version {VERSION}")
    return memory


def private_progress_page() -> mmap.mmap:
    """Create a progress page in this process's own memory, for a rank without an agent."""
    memory = mmap.mmap(-1, PAGE_BYTES)
    _HEADER.pack_into(memory, 0, MAGIC, VERSION, PAGE_BYTES, 0, 0)
    return memory


def is_updating(motion: int) -> bool:
    """Return whether the state may be changing at this value of the `motion` counter.

    The counter grows when an optimizer begins and when its step ends. A reader of the state that
    finds the same even value before and after has therefore read one step's state.
    """
    return motion % 2 == 1


class ProgressWriter:
    """Writer of the trainer cell, for the training thread.

    Every method takes well under two microseconds and never waits.
    """

    def __init__(self, memory: mmap.mmap) -> None:
        self._memory = memory
        self._seq = 0
        self.step = -1
        self.begin_ns = 0
        self.end_ns = 0
        self.phase_ns = 0
        self.progress = 0
        self.motion = 0
        self.phase = 0
        self.metrics: tuple[float, ...] = _NO_METRICS
        self.nans = 0
        self._observed: tuple[int, int, float] = _NOT_OBSERVED

    @property
    def is_updating(self) -> bool:
        """Whether the optimizer has begun, and its step has not ended."""
        return is_updating(self.motion)

    def observe(self, unchanged: int | None, stage: int, reference_loss: float) -> None:
        """Set what the next write shows beside the metrics; see `cells.TrainerCell`."""
        self._observed = (0 if unchanged is None else unchanged + 1, stage, reference_loss)

    def move_to(self, memory: mmap.mmap) -> None:
        """Continue on another progress page, which shows at once what the old one showed.

        Safe from the side thread: a write that falls between the copy and the assignment appears
        with the next write.
        """
        memory[TRAINER_AT:SIDE_AT] = self._memory[TRAINER_AT:SIDE_AT]
        self._memory = memory

    def begin(self, step: int, now_ns: int) -> None:
        """Record that `step` begins."""
        self._write(step, now_ns)

    def begin_update(self) -> None:
        """Mark that the optimizer begins to change the state. Idempotent."""
        if not self.is_updating:
            self.motion += 1
            _SEQ.pack_into(self._memory, _MOTION_AT, self.motion)

    def end(
        self, step: int, begin_ns: int, now_ns: int, metrics: tuple[float, ...], nans: int = 0
    ) -> None:
        """Record that `step` is finished and that the state no longer changes.

        Args:
            step: number of the step.
            begin_ns: when it began.
            now_ns: when it ended.
            metrics: in the order of `cells.METRICS`; NaN where none was reported.
            nans: bits of the metrics that were reported as NaN.
        """
        self.step = step
        self.begin_ns = begin_ns
        self.end_ns = now_ns
        self.metrics = metrics
        self.nans = nans
        self.progress += 1
        if self.is_updating:
            self.motion += 1
        self._write(-1, 0)

    def set_phase(self, phase: cells.Phase, now_ns: int) -> None:
        """Record another phase, or progress within the same one."""
        code = cells.PHASE_CODES.index(phase)
        if code != self.phase or not self.phase_ns:
            self.phase = code
            self.phase_ns = now_ns
        self.progress += 1
        self._write(-1, 0)

    def _write(self, open_step: int, open_begin_ns: int) -> None:
        memory = self._memory
        _SEQ.pack_into(memory, TRAINER_AT, self._seq + 1)
        _TRAINER.pack_into(
            memory,
            TRAINER_AT + 8,
            open_step,
            open_begin_ns,
            self.motion,
            self.step,
            self.begin_ns,
            self.end_ns,
            self.progress,
            self.phase_ns,
            self.phase,
            self.nans,
            *self.metrics,
            *self._observed,
        )
        self._seq += 2
        _SEQ.pack_into(memory, TRAINER_AT, self._seq)


class SideWriter:
    """Writer of the side cell and reader of the command cell, for the side thread."""

    def __init__(self, memory: mmap.mmap) -> None:
        self._memory = memory

    def write(self, cell: cells.SideCell) -> None:
        """Replace the side cell."""
        _pack_side(self._memory, cell)

    def command(self, known: int) -> cells.CommandCell | None:
        """Return the command if its number is above `known` and the cell is complete."""
        return read_command(self._memory, known)


class CommandWriter:
    """Writer of the command cell, for the agent. A new agent continues the old one's numbers."""

    def __init__(self, memory: mmap.mmap) -> None:
        self._memory = memory
        self.number = _read_number(memory, COMMAND_AT + 8)

    def write(
        self,
        command: cells.Command,
        *,
        step: int | None = None,
        fence: int = 0,
        deadline_ns: int = 0,
        incident: str = "",
        ranks: Iterable[int] = (),
    ) -> int:
        """Write a command, which replaces the one before.

        Args:
            command: what to do.
            step: whose copy is meant; None: the newest.
            fence: under which anything shared is written.
            deadline_ns: CLOCK_MONOTONIC; 0: none.
            incident: at most 128 bytes of UTF-8; the rest is cut off.
            ranks: all ranks that receive this command together. A `publish` is complete when all of
                them have written. See `can_name` for the limit.

        Returns:
            The command's number, which comes back as `SideCell.ack`.
        """
        count, packed = _pack_ranks(tuple(ranks))
        bits = packed.ljust(PAGE_BYTES - RANKS_AT, b"\0")
        # The rank's user can write anything to the progress page, so the number found there may be
        # any.
        self.number = (self.number + 1) % _NUMBERS
        code = cells.COMMAND_CODES.index(command)
        text = incident.encode()[:128]
        fields = (self.number, code, count, -1 if step is None else step, fence, deadline_ns)
        crc = _command_crc(_COMMAND.pack(*fields, 0, 0, text), bits)
        memory = self._memory
        seq = _read_number(memory, COMMAND_AT) | 1
        memory[COMMAND_AT : COMMAND_AT + 8] = _SEQ.pack(seq)
        memory[RANKS_AT:PAGE_BYTES] = bits
        body = _COMMAND.pack(*fields, crc, 0, text)
        memory[COMMAND_AT + 8 : COMMAND_AT + 8 + len(body)] = body
        memory[COMMAND_AT : COMMAND_AT + 8] = _SEQ.pack((seq + 1) % _NUMBERS)
        return self.number


class ProgressReader:
    """Reader of the rank's cells, for the agent; works for a stuck or dead rank as well.

    A cell with impossible values reads as None.
    """

    def __init__(self, memory: mmap.mmap) -> None:
        self._memory = memory
        _, _, _, self.attempt, self.slot = _HEADER.unpack(memory[0 : _HEADER.size])

    def trainer(self) -> cells.TrainerCell | None:
        """Return the trainer cell; None if its writer ended while writing."""
        return _trainer_cell(_read_cell(self._memory, TRAINER_AT, _TRAINER))

    def side(self) -> cells.SideCell | None:
        """Return the side cell; None if its writer ended while writing."""
        return _side_cell(_read_cell(self._memory, SIDE_AT, _SIDE))


def read_still_cells(content: bytes) -> tuple[cells.TrainerCell | None, cells.SideCell | None]:
    """Return the rank's cells from a copy of its progress page, made while nothing was written."""
    return (
        None
        if content[TRAINER_AT] & 1
        else _trainer_cell(_TRAINER.unpack_from(content, TRAINER_AT + 8)),
        None if content[SIDE_AT] & 1 else _side_cell(_SIDE.unpack_from(content, SIDE_AT + 8)),
    )


def _trainer_cell(raw: tuple[Any, ...] | None) -> cells.TrainerCell | None:
    if raw is None or raw[8] >= len(cells.PHASE_CODES):
        return None
    open_step, open_ns, motion, step, begin, end, progress, phase_ns, phase, nans = raw[:10]
    *floats, unchanged, stage, reference_loss = raw[10:]
    metrics = {
        name: None if math.isnan(value) and not nans >> index & 1 else value
        for index, (name, value) in enumerate(zip(cells.METRICS, floats, strict=True))
    }
    return cells.TrainerCell(
        open=open_step,
        open_begin_ns=open_ns,
        motion=motion,
        step=step,
        begin_ns=begin,
        end_ns=end,
        progress=progress,
        phase_ns=phase_ns,
        phase=cells.PHASE_CODES[phase],
        unchanged=unchanged - 1 if unchanged else None,
        stage=stage or None,
        reference_loss=reference_loss if 0 < reference_loss < math.inf else None,
        **metrics,
    )


def _side_cell(raw: tuple[Any, ...] | None) -> cells.SideCell | None:
    if raw is None:
        return None
    beat, ack, pid, world, rank, _, first, second, _ = raw[:9]
    ack_state, situation, farewell, code, median, text = raw[9:15]
    overhead, rank_risk, node_risk = (stored - 1 if stored else None for stored in raw[15:])
    if (
        ack_state >= len(cells.ACK_CODES)
        or situation >= len(cells.SITUATION_CODES)
        or farewell >= len(cells.FAREWELL_CODES)
    ):
        return None
    return cells.SideCell(
        beat_ns=beat,
        ack=ack,
        ack_state=cells.ACK_CODES[ack_state],
        pid=pid,
        rank=rank,
        world=world,
        labels=(first, second),
        situation=cells.SITUATION_CODES[situation],
        farewell=cells.FAREWELL_CODES[farewell],
        exit_code=code,
        median_ns=median,
        text=text.rstrip(b"\0").decode(errors="replace"),
        overhead=None if overhead is None else overhead / _OVERHEAD_UNITS,
        rank_risk_steps=rank_risk,
        node_risk_steps=node_risk,
    )


def read_command(memory: mmap.mmap, known: int) -> cells.CommandCell | None:
    """Return the command if its number is above `known` and the cell is complete.

    None may also mean that the cell is being written: read it again later.
    """
    if _SEQ.unpack_from(memory, COMMAND_AT + 8)[0] <= known:
        return None
    raw = _read_cell(memory, COMMAND_AT, _COMMAND)
    if raw is None or raw[1] >= len(cells.COMMAND_CODES):
        return None
    number, code, count, step, fence, deadline, crc, _, text = raw
    bits = memory[RANKS_AT:PAGE_BYTES]
    body = _COMMAND.pack(number, code, count, step, fence, deadline, 0, 0, text)
    if _command_crc(body, bits) != crc:
        return None
    return cells.CommandCell(
        number=number,
        command=cells.COMMAND_CODES[code],
        step=None if step < 0 else step,
        fence=fence,
        deadline_ns=deadline,
        incident=text.rstrip(b"\0").decode(errors="replace"),
        ranks=_unpack_ranks(count, bits),
    )


def can_name(ranks: tuple[int, ...]) -> bool:
    """Return whether a command has room for these ranks. If not, it names every rank."""
    return not ranks or bool(_pack_ranks(ranks)[1])


@functools.lru_cache(maxsize=1)  # an order is written to the progress page of each rank of the node
def _pack_ranks(ranks: tuple[int, ...]) -> tuple[int, bytes]:
    """Return the count and the bytes that name ranks in a command; no bytes: every rank."""
    if not ranks or min(ranks) < 0 or (last := max(ranks)) >= _COMPRESSED_RANKS_MAX:
        return 0, b""
    bits = bytearray(last // 8 + 1)
    for rank in ranks:
        bits[rank >> 3] |= 1 << (rank & 7)
    if last < RANKS_MAX:
        return len(ranks), bytes(bits)
    packed = _COMPRESSED + zlib.compress(bits)
    return 0, packed if len(packed) <= PAGE_BYTES - RANKS_AT else b""


def _unpack_ranks(count: int, bits: bytes) -> tuple[int, ...]:
    if not count:
        if not bits.startswith(_COMPRESSED):
            return ()
        try:
            bits = zlib.decompressobj().decompress(bits[1:], _COMPRESSED_RANKS_MAX // 8)
        except zlib.error:
            return ()
    return tuple(rank for rank in range(len(bits) * 8) if bits[rank >> 3] >> (rank & 7) & 1)


def _command_crc(body: bytes, bits: bytes | bytearray) -> int:
    return int(zlib.crc32(bits, zlib.crc32(body)))


def _pack_trainer(memory: bytearray | mmap.mmap, cell: cells.TrainerCell) -> None:
    _TRAINER.pack_into(
        memory,
        TRAINER_AT + 8,
        cell.open,
        cell.open_begin_ns,
        cell.motion,
        cell.step,
        cell.begin_ns,
        cell.end_ns,
        cell.progress,
        cell.phase_ns,
        cells.PHASE_CODES.index(cell.phase),
        0,
        *_NO_METRICS,
        *_NOT_OBSERVED,
    )


def _pack_side(memory: bytearray | mmap.mmap, cell: cells.SideCell) -> None:
    (seq,) = _SEQ.unpack_from(memory, SIDE_AT)
    seq |= 1
    _SEQ.pack_into(memory, SIDE_AT, seq)
    _SIDE.pack_into(
        memory,
        SIDE_AT + 8,
        cell.beat_ns,
        cell.ack,
        cell.pid,
        cell.world,
        cell.rank,
        0,
        *cell.labels,
        0,
        cells.ACK_CODES.index(cell.ack_state),
        cells.SITUATION_CODES.index(cell.situation),
        cells.FAREWELL_CODES.index(cell.farewell),
        cell.exit_code,
        cell.median_ns,
        cell.text.encode()[:128],
        0 if cell.overhead is None else round(cell.overhead * _OVERHEAD_UNITS) + 1,
        0 if cell.rank_risk_steps is None else cell.rank_risk_steps + 1,
        0 if cell.node_risk_steps is None else cell.node_risk_steps + 1,
    )
    _SEQ.pack_into(memory, SIDE_AT, seq + 1)


def _read_number(memory: mmap.mmap, at: int) -> int:
    return int(_SEQ.unpack(memory[at : at + 8])[0])


def _read_cell(memory: mmap.mmap, at: int, layout: struct.Struct) -> tuple[Any, ...] | None:
    for _ in range(_READ_ATTEMPTS):
        before = _read_number(memory, at)
        raw = memory[at + 8 : at + 8 + layout.size]
        if not before & 1 and _read_number(memory, at) == before:
            return layout.unpack(raw)
    return None
