"""The files of a witness's history, in `<state_dir>/<witness>/history/`.

`jobs-DAY.jsonl` has the job time intervals that ended on a day (UTC), `nodes-DAY.jsonl` the entries
of nodes, `coverage-DAY.jsonl` the spans of coverage, and `accounts.json` the time that is not
divided yet. `FORMAT` has the number of this format. In format 1, intervals and accounts have only
the name of their job. Format 3 adds the folder of `curves`. Format 4 adds `sums-DAY.jsonl`: the
`sums` of a day's intervals, after a line with the number of bytes that were summed. Format 5
adds to intervals and accounts what the record of an outage needs.
"""

import contextlib
import math
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from itertools import takewhile
from pathlib import Path
from typing import Final

import msgspec

from detectors.witness.history.coverage_log import CoverageSpan
from detectors.witness.history.job_time import Account, UsageInterval
from detectors.witness.history.node_log import NodeLogEntry
from detectors.witness.history.sums import LONG_SECONDS, TeamOf, is_long, once, summed
from outrider.base.system.atomic_files import replace_file
from outrider.model.formats import check_format
from outrider.protocol.wire import UNREADABLE

FORMAT: Final = 5
#: The present day is summed again when it has grown by so many bytes, and by this share.
UNSUMMED_BYTES: Final = 1 << 20
UNSUMMED_SHARE: Final = 0.1


class HistoryFiles:
    """Reads and writes one folder. Methods block, and raise OSError."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._has_format = False

    def read_accounts(self) -> list[Account]:
        """Return the accounts as last written. Raises LaterFormatError."""
        with contextlib.suppress(OSError, ValueError):
            check_format(int((self.folder / "FORMAT").read_bytes()), FORMAT, str(self.folder))
        try:
            body = (self.folder / "accounts.json").read_bytes()
            return msgspec.json.decode(body, type=list[Account])
        except (OSError, *UNREADABLE):
            return []

    def write(
        self,
        intervals: Iterable[UsageInterval],
        entries: Iterable[NodeLogEntry],
        accounts: bytes,
        spans: Iterable[CoverageSpan] = (),
    ) -> None:
        """Append rows, then replace the accounts; a crash between the two repeats rows."""
        self.folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        if not (self._has_format and (self.folder / "FORMAT").exists()):
            replace_file(self.folder / "FORMAT", b"%d\n" % FORMAT)
            self._has_format = True
        rows: dict[str, list[bytes]] = {}
        for interval in intervals:
            rows.setdefault(f"jobs-{day_of(interval.end)}", []).append(
                msgspec.json.encode(interval)
            )
        for entry in entries:
            rows.setdefault(f"nodes-{day_of(entry.wall)}", []).append(msgspec.json.encode(entry))
        for span in spans:
            rows.setdefault(f"coverage-{day_of(span.end)}", []).append(msgspec.json.encode(span))
        for name, lines in rows.items():
            with (self.folder / f"{name}.jsonl").open("ab") as file:
                file.write(b"\n" + b"\n".join(lines))  # a partial line corrupts no other
        replace_file(self.folder / "accounts.json", accounts)

    def delete_before(self, wall: float) -> None:
        """Delete the files of the days before that of a time."""
        for path in self.folder.glob("*-*.jsonl"):
            if _day(path) < day_of(wall):
                path.unlink(missing_ok=True)

    def intervals(self, since: float, job: str = "") -> Iterator[UsageInterval]:
        """Yield the intervals that ended on the day of a time or later, in the order of writing."""
        wanted = b'"job":' + msgspec.json.encode(job) if job else b""
        for path in self._paths("jobs", since, math.inf):
            yield from _rows(path, UsageInterval, wanted)

    def coverage_spans(self, since: float, until: float = math.inf) -> Iterator[CoverageSpan]:
        """Yield the spans that ended on the days of a period."""
        for path in self._paths("coverage", since, until):
            yield from _rows(path, CoverageSpan)

    def entries(self, node: str) -> Iterator[NodeLogEntry]:
        """Yield all entries of a node, oldest first."""
        for path in self._paths("nodes", 0.0, math.inf):
            yield from _rows(path, NodeLogEntry, b'"node":' + msgspec.json.encode(node))

    def sum_a_day(self, now: float, team_of: TeamOf) -> None:
        """Write the sums of the newest day whose sums are missing or outdated, if any is."""
        for path in reversed(self._paths("jobs", 0.0, math.inf)):
            size, done = path.stat().st_size, _summed_bytes(path)
            is_over = _day(path) < day_of(now)
            if size - done > (0 if is_over else max(UNSUMMED_BYTES, UNSUMMED_SHARE * done)):
                rows = summed(once(_rows(path, UsageInterval)), team_of)
                lines = [b"%d" % size, *map(msgspec.json.encode, rows)]
                replace_file(_sums_of(path), b"\n".join(lines))
                return

    def days(
        self, since: float, until: float, *, sums: bool
    ) -> Iterator[tuple[Iterable[UsageInterval], Iterable[UsageInterval]]]:
        """Yield what each day may have of a period: its sums, and the intervals not in them.

        Args:
            sums: whether sums may stand for intervals.
        """
        for path in self._paths("jobs", since, math.inf):
            is_later = _day(path) > day_of(until + LONG_SECONDS)
            done = _summed_bytes(path) if sums or is_later else 0
            rows = _rows(_sums_of(path), UsageInterval) if done else ()
            yield (
                takewhile(is_long, rows) if is_later else rows,
                _rows(path, UsageInterval, b"", done),
            )

    def _paths(self, name: str, since: float, until: float) -> list[Path]:
        paths = self.folder.glob(f"{name}-*.jsonl")
        return sorted(path for path in paths if day_of(since) <= _day(path) <= day_of(until))


def _rows[Row: (UsageInterval, NodeLogEntry, CoverageSpan)](
    path: Path, kind: type[Row], wanted: bytes = b"", start: int = 0
) -> Iterator[Row]:
    decode = msgspec.json.Decoder(kind).decode
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        file.seek(start)
        for line in file:
            try:
                if wanted in line:
                    yield decode(line)
            except UNREADABLE:
                continue


def _sums_of(jobs: Path) -> Path:
    return jobs.with_name(f"sums-{_day(jobs)}.jsonl")


def _summed_bytes(jobs: Path) -> int:
    """Return how much of a day's intervals its sums have; 0 if that file was cut since."""
    with contextlib.suppress(FileNotFoundError, ValueError), _sums_of(jobs).open("rb") as file:
        done = int(file.readline(32))
        return done if done <= jobs.stat().st_size else 0
    return 0


def _day(path: Path) -> str:
    return path.stem.partition("-")[2]


def day_of(wall: float) -> str:
    """Return the date of a time in UTC."""
    return datetime.fromtimestamp(min(max(0.0, wall), 1e11), UTC).date().isoformat()
