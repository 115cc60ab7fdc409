"""The journal that a witness writes to its own disk.

The journal has all signals that the witness received, as a trace for `outrider replay`.
`journal_files` describes its files; `decisions.jsonl.gz` has all decisions, and one
predecessor. Writing is buffered, compressed to about a tenth, and done outside the event
loop: a disk that fails or hangs costs the journal, never a decision. After a crash the files are
readable up to the last second.
"""

import asyncio
import contextlib
import gzip
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any

import msgspec

from detectors.witness.local_state.journal_files import (
    FILE_SECONDS,
    SIGNALS,
    FileHeader,
    closed_name,
    header_line,
)
from detectors.witness.local_state.journal_files import merge as merge  # noqa: PLC0414 - its earlier module
from detectors.witness.local_state.journal_lines import FORMAT, LinePacker, fleet_line
from outrider.incidents import Action
from outrider.model.fleet import Fleet
from outrider.model.fleet_change import FLEET_CHANGE, FleetChange
from outrider.protocol.wire import Heartbeat
from outrider.signals import Signal

#: A file of signals ends at this part of `bytes_max`, so that the oldest can give way in parts.
FILES_MIN = 8
DECISIONS_BYTES_MAX = 256 << 20
#: Largest buffer while a disk hangs; further lines are dropped and counted.
WAITING_BYTES_MAX = 64 << 20

#: Classes of decisions that have another name in the format.
_STORED_TYPES = {"OutageChange": "StandstillChange"}
_encoder = msgspec.json.Encoder()


class Journal:
    """One witness's journal. `bytes_max` 0 disables it."""

    def __init__(self, folder: Path, fleet: Fleet, witness: str, bytes_max: int) -> None:
        self._fleet = fleet
        self._witness = witness
        self._is_on = bytes_max > 0
        #: Job -> its newest description, for the header of the next file.
        self._jobs: dict[str | None, Signal] = {}
        self._packer = LinePacker(witness, self._add_line)
        self.signals = SignalFiles(folder / SIGNALS, bytes_max, self._begin_file)
        decisions_max = min(bytes_max, DECISIONS_BYTES_MAX)
        self.decisions = Ring(folder / "decisions.jsonl.gz", decisions_max, b"")

    def _add_line(self, line: bytes) -> None:
        self.signals.add(line)

    def _begin_file(self) -> bytes:
        self._packer.begin_file()
        header = FileHeader(format=FORMAT, began=time.time(), jobs=tuple(self._jobs.values()))
        fleet = msgspec.json.decode(_encoder.encode(self._fleet), type=dict[str, msgspec.Raw])
        return header_line(fleet | {"kind": msgspec.Raw(b'"fleet"')}, header)

    def signal(self, signal: Signal) -> None:
        """Add a signal that the witness has received."""
        if self._is_on and signal.kind != FLEET_CHANGE:  # a replay would believe the sender
            self._packer.add(signal)

    def heartbeats(self, beats: list[Heartbeat], now: float) -> None:
        """Add heartbeats that the witness has received together."""
        if self._is_on:
            self._packer.add_heartbeats(beats, now)

    def steps(self, summary: Signal) -> None:
        """Add a summary of steps as it was received."""
        if self._is_on:
            self._packer.add(msgspec.structs.replace(summary, id=None))

    def fleet_changed(self, fleet: Fleet, change: FleetChange, now: float) -> None:
        """Add a change of the fleet; the next file begins with the whole of it."""
        self._fleet = fleet
        self._packer.flush()
        self._add_line(fleet_line(now, change, self._witness))

    def job_known(self, job: str, description: Signal | None) -> None:
        """Note where a job's ranks are, so that a trace can begin at any file; None: it is over."""
        if description is None:
            self._jobs.pop(job, None)
        else:
            self._jobs[job] = description

    def decision(self, now: float, decision: Any) -> None:
        """Add a decision; `type` names its class."""
        name = type(decision).__name__
        if isinstance(decision, Action):
            decision = msgspec.to_builtins(decision) | {"refused": decision.refused}
            del decision["times_removed"]  # the format has it in `reason`
        line = {"t": now, "type": _STORED_TYPES.get(name, name), "decision": decision}
        self.decisions.add(_encoder.encode(line) + b"\n")

    async def run(self) -> None:
        """Write what is buffered once a second, until cancelled."""
        while True:
            await asyncio.sleep(1.0)
            await self.flush()

    async def flush(self) -> None:
        """Write what is buffered."""
        self._packer.flush()
        for ring in (self.signals, self.decisions):
            await ring.flush()

    async def close(self) -> None:
        """Write what is buffered and close the files."""
        await self.flush()
        for ring in (self.signals, self.decisions):
            ring.close()


class Ring:
    """A file and its predecessor, each at most `bytes_max` and one write more.

    Attributes:
        dropped: number of lines that were lost.
        error: the last failure; empty: none.
    """

    def __init__(self, path: Path, bytes_max: int, header: bytes) -> None:
        self.dropped = 0
        self.error = ""
        self._path = path
        self._bytes_max = bytes_max
        self._header = header
        self._waiting: list[bytes] = []
        self._waiting_bytes = 0
        self._file: gzip.GzipFile | None = None
        self._raw: IO[bytes] | None = None
        self._busy = False

    def add(self, line: bytes) -> None:
        """Buffer a line."""
        if not self._bytes_max:
            return
        if self._waiting_bytes + len(line) > WAITING_BYTES_MAX:
            self.dropped += 1
            return
        self._waiting.append(line)
        self._waiting_bytes += len(line)

    async def flush(self) -> None:
        """Write what is buffered in another thread, unless an earlier write is still running."""
        if self._busy or not self._waiting:
            return
        lines = self._waiting
        self._waiting = []
        self._waiting_bytes = 0
        self._busy = True
        try:
            await asyncio.to_thread(self._write, b"".join(lines))
            self.error = ""
        except OSError as error:
            self.error = f"{self._path}: {error.strerror}"
            self.dropped += len(lines)
        finally:
            self._busy = False

    def close(self) -> None:
        """Close the file."""
        for file in (self._file, self._raw):
            if file is not None:
                with contextlib.suppress(OSError):
                    file.close()
        self._file = self._raw = None

    def _write(self, block: bytes) -> None:
        if self._raw is None or self._raw.tell() > self._bytes_max:
            self._open(predecessor)
        self._append(block)

    def _open(self, rename: Callable[[Path], Path]) -> None:
        self.close()
        self._path.parent.mkdir(parents=True, exist_ok=True)
        if self._path.exists():
            self._path.replace(rename(self._path))
        # Only for the owner: signals have texts of users' programs.
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
        raw = os.fdopen(os.open(self._path, flags, 0o600), "wb")
        self._file = gzip.GzipFile(fileobj=raw, mode="wb", compresslevel=2)
        self._raw = raw
        self._file.write(self._header)

    def _append(self, block: bytes) -> int:
        """Write lines, and return the size of the file."""
        assert self._file is not None and self._raw is not None
        self._file.write(block)
        self._file.flush()
        self._raw.flush()
        return self._raw.tell()


def predecessor(path: Path) -> Path:
    """Return the name that a full file gets: `x.jsonl.gz` becomes `x.1.jsonl.gz`."""
    name, _, kind = path.name.partition(".")
    return path.with_name(f"{name}.1.{kind}")


class SignalFiles(Ring):
    """The files of signals: a new one every `FILE_SECONDS`; `JournalRetention` deletes the old.

    Args:
        begin_file: returns the header of the next file; lines from then on belong to that file.
    """

    def __init__(self, path: Path, bytes_max: int, begin_file: Callable[[], bytes]) -> None:
        super().__init__(path, bytes_max, begin_file())
        self._begin_file = begin_file
        self._began_t = time.monotonic()
        self._size = 0

    async def flush(self) -> None:
        """Write what is buffered, and end the file if it is old or large."""
        if self._busy or not self._waiting:
            return
        now = time.monotonic()
        ends = now - self._began_t >= FILE_SECONDS or self._size > self._bytes_max // FILES_MIN
        header = self._begin_file() if ends else None
        await super().flush()
        if header is not None:
            self._busy = True
            try:
                await asyncio.to_thread(self.close)
            finally:
                self._busy = False
            self._header = header
            self._began_t = now
            self._size = 0

    def _write(self, block: bytes) -> None:
        if self._file is None:
            self._open(closed_name)
        self._size = self._append(block)
