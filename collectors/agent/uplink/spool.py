"""Signals that are waiting for the witnesses, kept until every witness has acknowledged them.

Memory holds the newest signals, so a disk that hangs blocks nothing. Every second a thread
writes to disk what some witness has not acknowledged; while all witnesses answer, that is
hardly ever necessary. When memory and disk are full the oldest signals are dropped and counted.

A witness that is far behind gets only the newest step of each rank and reading of each GPU, so that
a fault does not wait behind them, and what is sent again does not add to an overload.
"""

import os
import struct
import threading
import time
from collections import deque
from collections.abc import Hashable
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import msgspec

from collectors.runtime.files import replace_file
from outrider.protocol.step_summaries import is_routine, topics
from outrider.protocol.wire import UNREADABLE, signal_id
from outrider.signals import Signal, SignalData

#: Signals kept in memory: minutes at tens per second, about 2 MB at 400 bytes each.
MEMORY_SIGNALS_MAX = 5_000
#: Longest signal, bytes; a longer one loses its data and most of its text. A witness accepts
#: batches of megabytes.
SIGNAL_BYTES_MAX = 256 << 10
#: The same for the description of a job, which names all its nodes.
JOB_BYTES_MAX = 2 * SIGNAL_BYTES_MAX
SEGMENT_BYTES = 1 << 20
#: Time between checks for signals to write while memory is less than half full. Waking for each
#: signal would cost more than writing it.
CHECK_SECONDS = 1.0
#: A signal is written only after this time: a healthy witness acknowledges within about 10 ms.
SETTLE_SECONDS = 0.1
#: A witness is far behind if more signals wait for it.
BACKLOG_SIGNALS = 200
#: Ranks and GPUs whose newest routine signal is known.
TOPICS_MAX = 4096

_ENTRY = struct.Struct("<QI")
_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Signal)


class SpoolEntry(NamedTuple):
    """One signal: its number (which grows across restarts) and its encoded form."""

    number: int
    body: bytes


class _Segment(NamedTuple):
    path: Path
    first: int
    last: int
    size: int


class Spool:
    """Thread-safe queue of signals, with a read position for each witness.

    `dropped` counts signals lost because memory and disk were full or unreadable. `shed` counts
    outdated routine signals that were not sent, once for each witness.

    Args:
        folder: for segments and positions.
        witnesses: names of those that must acknowledge.
        node, boot, start: parts of the signals' ids (see `outrider.protocol.wire.signal_id`).
        bytes_max: bound of the segments on disk.
    """

    def __init__(
        self,
        folder: Path,
        witnesses: tuple[str, ...],
        *,
        node: str,
        boot: str,
        start: int,
        bytes_max: int,
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder
        self._bytes_max = bytes_max
        self._name = (node, boot, start)
        self._changed = threading.Condition()
        self._memory: deque[SpoolEntry] = deque()
        self._segments = _find_segments(folder)
        self._acknowledged = _read_positions(folder / "positions.json", witnesses)
        self._stored = self._segments[-1].last if self._segments else 0
        # Numbers are unique within a boot even if the files of an earlier start are lost:
        # microseconds since boot grow faster than the number of signals.
        self._number = max(
            [self._stored, time.monotonic_ns() // 1000, *self._acknowledged.values()]
        )
        if not self._segments:
            self._acknowledged = dict.fromkeys(witnesses, self._number)
        #: The newest signal for which the senders were woken.
        self._announced = self._number
        #: Rank or GPU -> number of its newest routine signal.
        self._newest: dict[Hashable, int] = {}
        #: Witness -> number up to which `shed` has counted.
        self._shed_until = dict.fromkeys(witnesses, 0)
        self.shed = 0
        self._stopping = False
        self._write_now = threading.Event()
        #: False until this start has created a segment: an older one may end in a partial entry.
        self._appending = False
        self.dropped = 0
        self.disk_errors = 0
        self._writer = threading.Thread(target=self._write_forever, name="spool", daemon=True)

    def start(self) -> None:
        """Start the thread that writes to disk."""
        self._writer.start()

    def close(self) -> None:
        """Write what is left; give up after two seconds if the disk hangs."""
        with self._changed:
            self._stopping = True
            self._changed.notify_all()
        self._write_now.set()
        self._writer.join(timeout=2.0)

    def add(self, signal: Signal, *, wake: bool = True) -> str:
        """Add a signal and return its id. Never waits for a disk.

        Args:
            wake: False: more may follow, and the caller calls `wake_senders` after the last.

        Raises:
            OverflowError: an integer in the signal exceeds 64 bits.
        """
        with self._changed:
            number = self._number + 1
            name = signal_id(*self._name, number)
            body = _encode(msgspec.structs.replace(signal, id=name))
            self._number = number  # after encoding, so that a failure leaves no gap
            if is_routine(signal):
                for topic in topics(signal):
                    self._newest.pop(topic, None)
                    self._newest[topic] = number
                while len(self._newest) > TOPICS_MAX:
                    del self._newest[next(iter(self._newest))]
            self._memory.append(SpoolEntry(number, body))
            if len(self._memory) == MEMORY_SIGNALS_MAX // 2:
                self._write_now.set()
            if len(self._memory) > MEMORY_SIGNALS_MAX:
                oldest = self._memory.popleft()
                if oldest.number > self._stored:  # the disk hangs: the signal is lost
                    self.dropped += 1
        if wake:
            self.wake_senders()
        return name

    def wake_senders(self) -> None:
        """Have new signals sent. Called once for all that were added together: one request."""
        if self._announced != self._number:
            self._announced = self._number
            self.interrupt()

    @property
    def newest(self) -> int:
        """Number of the last signal that was added."""
        return self._number

    def position(self, witness: str) -> int:
        """Return the number of the last signal that a witness has acknowledged."""
        return self._acknowledged[witness]

    def wait(self, witness: str, seconds: float) -> None:
        """Wait up to `seconds` for a signal that a witness has not acknowledged."""
        with self._changed:
            if seconds and not self._stopping and self._number <= self._acknowledged[witness]:
                self._changed.wait(seconds)

    def interrupt(self) -> None:
        """End every `wait`."""
        with self._changed:
            self._changed.notify_all()

    def check(self) -> None:
        """Wake the thread that writes if a witness is behind; call it every `CHECK_SECONDS`."""
        if self._segments or self._announced > min(self._acknowledged.values(), default=0):
            self._write_now.set()

    def next_batch(
        self, witness: str, *, count_max: int, bytes_max: int, wait_seconds: float
    ) -> list[SpoolEntry]:
        """Return the next signals for a witness; wait up to `wait_seconds` for the first."""
        self.wait(witness, wait_seconds)
        while entries := self._entries_after(self._acknowledged[witness], witness):
            later = len(self._memory) if entries[-1].number < self._number else 0
            if len(entries) + later <= BACKLOG_SIGNALS:
                return _limit_bytes(entries[:count_max], bytes_max)
            if current := self._without_outdated(entries, witness):
                return _limit_bytes(current[:count_max], bytes_max)
            self.acknowledge(witness, entries[-1].number)
        return []

    def _entries_after(self, after: int, witness: str) -> list[SpoolEntry]:
        """Return what follows a number in memory, or in the segment that has it."""
        with self._changed:
            if self._memory and self._memory[0].number <= after + 1:
                # Numbers in memory have no gaps, which gives the index.
                return list(islice(self._memory, after + 1 - self._memory[0].number, None))
            segments = [segment for segment in self._segments if segment.last > after]
            before = self._memory[0].number if self._memory else self._number + 1
        for segment in segments:
            found = [entry for entry in read_segment(segment.path) if after < entry.number < before]
            if found:
                return found
        # Neither in memory nor on disk: dropped while this witness was away. Skip to what exists.
        self.acknowledge(witness, before - 1)
        return []

    def _without_outdated(self, entries: list[SpoolEntry], witness: str) -> list[SpoolEntry]:
        with self._changed:
            newest = dict(self._newest)
        current = []
        counted = self._shed_until[witness]
        for entry in reversed(entries):
            about = _routine_topics(entry)
            # Of an earlier start of the agent, the newest among these entries stays.
            if not about or entry.number in [
                newest.setdefault(subject, entry.number) for subject in about
            ]:
                current.append(entry)
            elif entry.number > counted:
                self._shed_until[witness] = max(self._shed_until[witness], entry.number)
                self.shed += 1
        return current[::-1]

    def acknowledge(self, witness: str, number: int) -> None:
        """Record that `witness` has all signals up to `number`."""
        with self._changed:
            self._acknowledged[witness] = max(self._acknowledged[witness], number)
            done = min(self._acknowledged.values())
            while self._memory and self._memory[0].number <= done:
                self._memory.popleft()

    def waiting(self) -> dict[str, int]:
        """Return how many signals each witness has yet to acknowledge.

        Segments are counted as a whole.
        """
        with self._changed:
            first = self._memory[0].number if self._memory else self._number + 1
            older = [segment for segment in self._segments if segment.first < first]
            return {
                witness: sum(entry.number > number for entry in self._memory)
                + sum(
                    segment.last - segment.first + 1 for segment in older if segment.last > number
                )
                for witness, number in self._acknowledged.items()
            }

    def disk_bytes(self) -> int:
        """Return the size of the segments."""
        with self._changed:
            return sum(segment.size for segment in self._segments)

    def _write_forever(self) -> None:
        written: dict[str, int] = {}
        while True:
            self._write_now.wait()
            self._write_now.clear()
            with self._changed:
                stopping = self._stopping
                done = min(self._acknowledged.values(), default=self._number)
                if not stopping and self._number > done:
                    self._changed.wait_for(lambda: self._stopping, SETTLE_SECONDS)
                done = min(self._acknowledged.values(), default=self._number)
                self._stored = max(self._stored, min(done, self._number))
                unsaved = [entry for entry in self._memory if entry.number > self._stored]
                positions = dict(self._acknowledged)
            try:
                self._write(unsaved)
                self._remove_segments(done)
                if positions != written and (self._segments or stopping):
                    replace_file(self._folder / "positions.json", msgspec.json.encode(positions))
                    written = positions
            except OSError:
                self.disk_errors += 1
            if stopping:
                return

    def _write(self, entries: list[SpoolEntry]) -> None:
        if not entries:
            return
        first = entries[0].number
        blob = b"".join(
            _ENTRY.pack(entry.number, len(entry.body)) + entry.body for entry in entries
        )
        last = self._segments[-1] if self._segments and self._appending else None
        if last is None or last.size >= SEGMENT_BYTES or last.last + 1 != first:
            last = _Segment(self._folder / f"{first:020d}.signals", first, 0, 0)
            self._appending = True
            with self._changed:
                self._segments.append(last)
        with open(last.path, "ab", buffering=0) as file:
            os.fchmod(file.fileno(), 0o600)
            file.write(blob)
        with self._changed:
            self._segments[-1] = last._replace(last=entries[-1].number, size=last.size + len(blob))
            self._stored = entries[-1].number

    def _remove_segments(self, done: int) -> None:
        """Remove segments that all witnesses have, and the oldest ones above the size bound."""
        while self._segments:
            oldest = self._segments[0]
            size = sum(segment.size for segment in self._segments)
            full = size > self._bytes_max and len(self._segments) > 1
            if oldest.last > done and not full:
                return
            oldest.path.unlink(missing_ok=True)
            with self._changed:
                self._segments.pop(0)
                if oldest.last > done:
                    self.dropped += oldest.last - max(done, oldest.first - 1)


def _encode(signal: Signal) -> bytes:
    body = _encoder.encode(signal)
    if len(body) > (JOB_BYTES_MAX if signal.kind == "job" else SIGNAL_BYTES_MAX):
        data: SignalData = {"cut_bytes": len(body)}
        if "attempt" in signal.data:
            data["attempt"] = signal.data["attempt"]
        text = signal.text[:2000] if signal.text else None
        body = _encoder.encode(msgspec.structs.replace(signal, data=data, text=text))
    return body


def _routine_topics(entry: SpoolEntry) -> list[Hashable]:
    try:
        signal = _decoder.decode(entry.body)
    except UNREADABLE:
        return []  # the witness refuses it, and it is counted there
    return topics(signal) if is_routine(signal) else []


def _limit_bytes(entries: list[SpoolEntry], bytes_max: int) -> list[SpoolEntry]:
    total = 0
    for index, entry in enumerate(entries):
        total += len(entry.body)
        if total > bytes_max and index:
            return entries[:index]
    return entries


def read_segment(path: Path) -> list[SpoolEntry]:
    """Return the complete entries of a segment; a crash may have cut off the last one."""
    try:
        blob = path.read_bytes()
    except OSError:
        return []
    entries = []
    offset = 0
    while offset + _ENTRY.size <= len(blob):
        number, size = _ENTRY.unpack_from(blob, offset)
        body = blob[offset + _ENTRY.size : offset + _ENTRY.size + size]
        if len(body) < size or size > JOB_BYTES_MAX:
            break
        entries.append(SpoolEntry(number, body))
        offset += _ENTRY.size + size
    return entries


def _find_segments(folder: Path) -> list[_Segment]:
    segments = []
    for path in sorted(folder.glob("*.signals")):
        entries = read_segment(path)
        if entries:
            size = path.stat().st_size
            segments.append(_Segment(path, entries[0].number, entries[-1].number, size))
        else:
            path.unlink(missing_ok=True)
    return segments


def _read_positions(path: Path, witnesses: tuple[str, ...]) -> dict[str, int]:
    try:
        known = msgspec.json.decode(path.read_bytes(), type=dict[str, int])
    except (OSError, *UNREADABLE):
        known = {}
    return {witness: known.get(witness, 0) for witness in witnesses}
