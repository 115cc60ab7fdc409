"""The files of a journal, and how those of several witnesses become one trace.

`signals.jsonl.gz` is being written. Every few minutes it becomes `signals.<end>.jsonl.gz`, with the
time in milliseconds since 1970; earlier releases have only the number 1 there. When such a file
expires, what it has about incidents stays in `excerpt.<end>.jsonl.gz`.
"""

import gzip
import heapq
import math
import re
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from detectors.witness.local_state.journal_lines import (
    FORMAT,
    fleet_change_of,
    fleet_line,
    line_end,
    read_lines,
    trace_lines,
)
from outrider.base.errors import InputError
from outrider.model.fleet import Fleet
from outrider.model.fleet_change import FleetChange
from outrider.model.formats import check_format
from outrider.protocol.wire import UNREADABLE
from outrider.signals import Signal, encode_json

#: The file that is being written, in a witness's folder.
SIGNALS: Final = "signals.jsonl.gz"
#: Longest time that one file covers, seconds.
FILE_SECONDS: Final = 300.0
_CLOSED: Final = re.compile(r"(signals|excerpt)\.(\d+)\.jsonl\.gz")


class FileHeader(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a file's first line has under the key `journal`; the other keys are the fleet's.

    Attributes:
        began: seconds since 1970; None: unknown.
        jobs: the descriptions of the jobs that were known then.
        incidents: of an excerpt: those for which it is kept.
    """

    format: int = 1
    began: float | None = None
    jobs: tuple[Signal, ...] = ()
    incidents: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class JournalFile:
    """One file. `ended`: when it was last written, seconds since 1970."""

    path: Path
    ended: float
    size_bytes: int
    is_excerpt: bool = False

    def header(self) -> tuple[dict[str, msgspec.Raw], FileHeader]:
        """Return the fleet and the file's own header. Raises InputError."""
        try:
            fleet = msgspec.json.decode(next(self._all_lines(), b"{}"), type=dict[str, msgspec.Raw])
            header = msgspec.json.decode(fleet.pop("journal", b"{}"), type=FileHeader)
        except UNREADABLE:  # cut off by a crash
            return {}, FileHeader()
        check_format(header.format, FORMAT, str(self.path))
        return fleet, header

    def lines(self) -> Iterator[bytes]:
        """Yield the lines after the header. Raises InputError."""
        lines = self._all_lines()
        next(lines, None)
        yield from lines

    def first_time(self) -> float | None:
        """Return the time of the first signal on the witness's clock; None: there is none."""
        return next((head.t for head, _ in read_lines(self.lines())), None)

    def _all_lines(self) -> Iterator[bytes]:
        try:
            with gzip.open(self.path, "rb") as file:
                yield from file
        except EOFError, zlib.error:  # still being written, or cut off by a crash
            return
        except OSError as error:
            reason = f"cannot be read: {error.strerror or error}"
            raise InputError(reason, file=str(self.path)) from None


def header_line(fleet: dict[str, msgspec.Raw], header: FileHeader) -> bytes:
    """Return the first line of a file."""
    return msgspec.json.encode({**fleet, "journal": header}) + b"\n"


def closed_files(folder: Path) -> list[JournalFile]:
    """Return the files of one witness that are no longer written, oldest first."""
    numbered = []
    for path in folder.glob("*.jsonl.gz"):
        if name := _CLOSED.fullmatch(path.name):
            try:
                found = path.stat()
            except FileNotFoundError:  # it has just expired
                continue
            ended = found.st_mtime if name[2] == "1" else int(name[2]) / 1000
            numbered.append(
                (int(name[2]), JournalFile(path, ended, found.st_size, name[1] != "signals"))
            )
    return [file for _, file in sorted(numbered, key=lambda pair: pair[0])]


def closed_name(path: Path) -> Path:
    """Return the name that `SIGNALS` gets: later than all others, also if the clock went back."""
    newest = max((round(file.ended * 1000) for file in closed_files(path.parent)), default=1)
    return path.with_name(f"signals.{max(newest + 1, path.stat().st_mtime_ns // 10**6)}.jsonl.gz")


def merge(
    folder: Path, names: tuple[str, ...], since: float | None = None, until: float = math.inf
) -> Iterator[bytes]:
    """Yield the lines of one trace: the header, then all witnesses' signals in time order.

    Files before one whose times are earlier are of another boot, and are left out, because their
    clock is another one. The header has the newest fleet; where a witness had another, a change
    of its fleet records that.

    Args:
        since, until: only the files that cover a part of this time, seconds since 1970. Excerpts
            are read only with `since`.

    Raises:
        InputError: there is no journal, or one cannot be read.
    """
    chosen = {name: files for name in names if (files := _chosen(folder / name, since, until))}
    if not chosen:
        when = "" if since is None and until == math.inf else " for this time"
        raise InputError(f"holds no journal of a configured witness{when}", file=str(folder))
    fleets = (file.header()[0] for files in chosen.values() for file in reversed(files))
    header: dict[str, msgspec.Raw] = {}
    for fleet in fleets:
        header = fleet or header
        if "nodes" in header:
            break
    yield msgspec.json.encode(header) + b"\n"
    timed = (_timed_lines(name, files, _as_fleet(header)) for name, files in chosen.items())
    for _, line in heapq.merge(*timed, key=lambda pair: pair[0]):
        yield line


def _chosen(folder: Path, since: float | None, until: float) -> list[JournalFile]:
    files = [file for file in closed_files(folder) if since is not None or not file.is_excerpt]
    if (folder / SIGNALS).exists():
        files.append(JournalFile(folder / SIGNALS, math.inf, 0))
    chosen: list[JournalFile] = []
    later = math.inf
    for file in reversed(files):
        if since is not None and file.ended < since:
            break
        # Only files that were open around `until` need to be asked when they began.
        if file.ended > until and (file.header()[1].began or -math.inf) > until:
            continue
        first = file.first_time()
        if first is not None and first > later:
            break
        later = later if first is None else first
        chosen.append(file)
    return chosen[::-1]


def _as_fleet(header: dict[str, msgspec.Raw]) -> Fleet:
    return msgspec.json.decode(msgspec.json.encode(header), type=Fleet)


def _timed_lines(
    witness: str, files: list[JournalFile], fleet: Fleet
) -> Iterator[tuple[float, bytes]]:
    """Yield (time, line) with times that never decrease, first the jobs that were running.

    Args:
        fleet: that of the trace's header.
    """
    latest = files[0].first_time() or 0.0
    for file in files:
        own, header = file.header()
        # It differs at the first file, after a restart with another fleet, and after a gap.
        if own and (change := FleetChange.between(fleet, _as_fleet(own))):
            fleet = change.applied_to(fleet)
            latest = max(latest, file.first_time() or latest)
            yield latest, fleet_line(latest, change, witness)
        for job in header.jobs if file is files[0] else ():
            running = msgspec.structs.replace(job, t=latest)
            yield latest, encode_json(running)[:-1] + line_end(witness)
        for time, line in trace_lines(file.lines(), witness):
            latest = max(latest, time)
            if (recorded := fleet_change_of(line)) is not None:
                fleet = recorded.applied_to(fleet)
            yield latest, line
