"""Read past jobs from Slurm's accounting (`sacct`). Source: sacct(1)."""

import os
import re
import subprocess
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final

from outrider.base.errors import InputError
from outrider.base.hostlist import expand
from outrider.base.time_spans import is_day_first, read_date
from outrider.parsers.text.tables import read_table

#: The name comes last: it may contain the delimiter.
FIELDS: Final = "JobID,User,State,Start,End,NodeList,AllocTRES,JobName"
#: `--duplicates` lists each run of a job that was requeued.
COMMAND: Final = ("sacct", "--allusers", "--allocations", "--duplicates", "--parsable2")
COMMAND_SECONDS: Final = 300.0
#: One call covers a week: the database daemon refuses answers that are too large.
CALL_SECONDS: Final = 7 * 86_400
_NEEDED: Final = ("JobID", "State", "Start", "End", "NodeList")
_GPUS: Final = re.compile(r"gres/gpu(:[^=,]+)?=(\d{1,9})")
#: A job, a task of an array, or a component of a heterogeneous job.
_JOB_ID: Final = re.compile(r"\d+(?:[_+].+)?")
_NO_TIME: Final = ("Unknown", "None", "")


@dataclass(frozen=True, slots=True, kw_only=True)
class JobRun:
    """One run of a job, from `start` to `end` (Unix times; None: it runs).

    `gpus` is None if the accounting does not count them.
    """

    job: str
    name: str
    user: str
    state: str
    start: float
    end: float | None
    nodelist: str
    gpus: int | None

    @property
    def nodes(self) -> list[str]:
        """The names of its nodes."""
        return expand(self.nodelist)


@dataclass(slots=True)
class Accounting:
    """All runs, and the rows that could not be read."""

    runs: dict[tuple[str, float], JobRun] = field(default_factory=dict)
    unread: list[str] = field(default_factory=list)

    def add(self, text: str, source: str) -> None:
        """Add what `sacct --parsable2` printed. Steps and jobs that never started are left out.

        Raises:
            InputError: it is not such a table, or lacks a column.
        """
        table = read_table(text, lambda cells: "JOBID" in _columns(cells), source)
        columns = _columns(table[0].cells) if table else []
        missing = [name for name in _NEEDED if name.upper() not in columns]
        if table is None or missing:
            why = f"lacks the column {missing[0]}: save `{' '.join(COMMAND)} --format {FIELDS}`"
            raise InputError(why, file=source)
        rows = list(table[1])
        dates = (row.cell(columns.index(name)) for row in rows for name in ("START", "END"))
        day_first = is_day_first(dates)
        bad = []
        for number, cells in rows:
            try:
                run = _run(_by_column(columns, cells), day_first)
            except (ValueError, OverflowError, OSError) as error:
                bad.append(f"line {number} ({str(error)[:150]})")
                continue
            if run is not None:
                self.runs[run.job, run.start] = run
        if bad:
            self.unread.append(f"{len(bad)} of the rows of {source}, first {bad[0]}")


def _columns(header: list[str]) -> list[str]:
    return [name.upper().replace("JOBIDRAW", "JOBID") for name in header]


def _by_column(columns: list[str], cells: list[str]) -> dict[str, str]:
    if "JOBNAME" in columns and (extra := len(cells) - len(columns)) > 0:
        at = columns.index("JOBNAME")
        cells[at : at + extra + 1] = ["|".join(cells[at : at + extra + 1])]
    if len(cells) != len(columns):
        raise ValueError(f"it has {len(cells)} of {len(columns)} columns")
    return dict(zip(columns, cells, strict=True))


def _run(row: dict[str, str], day_first: bool | None) -> JobRun | None:
    if "." in row["JOBID"] or row["START"] in _NO_TIME or row["NODELIST"] == "None assigned":
        return None
    if not _JOB_ID.fullmatch(row["JOBID"]):
        raise ValueError(f"{row['JOBID']!r} is not the ID of a job")
    expand(row["NODELIST"])
    counts = _GPUS.findall(row.get("ALLOCTRES", ""))
    total = next((int(count) for kind, count in counts if not kind), None)
    return JobRun(
        job=row["JOBID"],
        name=row.get("JOBNAME", ""),
        user=row.get("USER", ""),
        state=row["STATE"].partition(" ")[0],
        start=_time(row["START"], day_first),
        end=None if row["END"] in _NO_TIME else _time(row["END"], day_first),
        nodelist=row["NODELIST"],
        gpus=total or sum(int(count) for _, count in counts) or None,
    )


def _time(text: str, day_first: bool | None) -> float:
    """Read a Unix time, or a date in this machine's zone."""
    if text.isdecimal():
        return datetime.fromtimestamp(int(text)).timestamp()
    return read_date(text, day_first)


def ask_sacct(start: float, end: float) -> Accounting:
    """Return the jobs that ran between two Unix times.

    Raises:
        InputError: sacct is not there, fails or does not end.
    """
    found = Accounting()
    for since in range(int(start), int(end) + 1, CALL_SECONDS):
        span = (since, min(since + CALL_SECONDS, end + 1))
        first, last = (f"{datetime.fromtimestamp(t):%Y-%m-%dT%H:%M:%S}" for t in span)
        try:
            done = subprocess.run(
                [*COMMAND, "--starttime", first, "--endtime", last, "--format", FIELDS],
                env=os.environ | {"SLURM_TIME_FORMAT": "%s"},
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                errors="replace",
                timeout=COMMAND_SECONDS,
                check=False,
            )
        except OSError as error:
            raise InputError(f"cannot be run: {error.strerror}", file="sacct") from None
        except subprocess.TimeoutExpired:
            raise InputError(f"did not end within {COMMAND_SECONDS:g} s", file="sacct") from None
        if done.returncode:
            last_error = done.stderr.strip().rpartition("\n")[2][:200]
            raise InputError(f"exit status {done.returncode}: {last_error}", file="sacct")
        found.add(done.stdout, "sacct")
    return found
