"""The files of a witness's history, in `<state_dir>/<witness>/history/`.

`jobs-DAY.jsonl` has the job time intervals that ended on a day (UTC), `nodes-DAY.jsonl` the entries
of nodes, `coverage-DAY.jsonl` the spans of coverage, and `accounts.json` the time that is not
divided yet. `FORMAT` has the number of this format. In format 1, intervals and accounts have only
the name of their job. Format 3 adds the folder of `curves`.
"""

import contextlib
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import msgspec

from detectors.witness.history.coverage_log import CoverageSpan
from detectors.witness.history.job_time import Account, UsageInterval
from detectors.witness.history.node_log import NodeLogEntry
from outrider.base.system.atomic_files import replace_file
from outrider.model.formats import check_format
from outrider.protocol.wire import UNREADABLE

FORMAT: Final = 3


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
            if path.stem.partition("-")[2] < day_of(wall):
                path.unlink(missing_ok=True)

    def intervals(self, since: float, job: str = "") -> Iterator[UsageInterval]:
        """Yield the intervals that ended on the day of a time or later, in the order of writing."""
        wanted = b'"job":' + msgspec.json.encode(job) if job else b""
        return self._rows("jobs", since, UsageInterval, wanted)

    def coverage_spans(self, since: float) -> Iterator[CoverageSpan]:
        """Yield the spans that ended on the day of a time or later."""
        return self._rows("coverage", since, CoverageSpan, b"")

    def entries(self, node: str) -> Iterator[NodeLogEntry]:
        """Yield all entries of a node, oldest first."""
        return self._rows("nodes", 0.0, NodeLogEntry, b'"node":' + msgspec.json.encode(node))

    def _rows[Row: (UsageInterval, NodeLogEntry, CoverageSpan)](
        self, name: str, since: float, kind: type[Row], wanted: bytes
    ) -> Iterator[Row]:
        decoder = msgspec.json.Decoder(kind)
        for path in sorted(self.folder.glob(f"{name}-*.jsonl")):
            if path.stem.partition("-")[2] < day_of(since):
                continue
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                for line in file:
                    if wanted in line:
                        with contextlib.suppress(*UNREADABLE):
                            yield decoder.decode(line)


def day_of(wall: float) -> str:
    """Return the date of a time in UTC."""
    return datetime.fromtimestamp(max(0.0, wall), UTC).date().isoformat()
