"""Parse a log line's prefix for the rank, host and time at which it was printed.

Called only for lines that match a rule, never for every line of a log. Sources: PyTorch's c10
logger (`[rank3]:[E1103 04:13:00.5 ProcessGroupNCCL.cpp:632]`), torchrun `--tee` (`[default3]:`),
Slurm `srun --label` (`12: `), `kubectl logs --prefix` (`[pod/name/container]`), NCCL's debug.cc
(`host:pid:tid [gpu] `), glog, dmesg -T and RFC 3164 headers.
"""

import re
from datetime import UTC, datetime
from functools import lru_cache
from math import remainder
from typing import Final, NamedTuple

#: Characters of a line in which a prefix is searched.
HEAD_CHARS: Final = 200
#: Year of a time stamp without one until a line with a year is read. A leap year, so that 29
#: February is valid.
YEAR_UNKNOWN: Final = 2000

#: Terminal colours, and the cursor movements of progress bars.
_ANSI: Final = re.compile(r"\x1b\[[0-9;?]{0,12}[A-Za-z]")
#: Coloured text in a paste, which has lost the escape characters.
_PASTED_COLOUR: Final = re.compile(r"\[(?:\d{1,2};){0,3}[39]\dm(.{0,600}?)\[0m")


class Stamp(NamedTuple):
    """When a line was printed: seconds since 1970 on the printer's wall clock.

    `yearless`: the line has no year, so the year is a guess.
    """

    seconds: float
    yearless: bool


class LineOrigin(NamedTuple):
    """Who printed a line, as far as its prefix says; None is unknown."""

    rank: int | None = None
    local_rank: int | None = None
    node: str | None = None
    pid: int | None = None
    gpu: int | None = None


def visible_text(line: str) -> str:
    """Return the line as a terminal shows it: without colours and overwritten text."""
    if "\x1b" in line:
        line = _ANSI.sub("", line)
    elif "[0m" in line:
        line = _PASTED_COLOUR.sub(r"\1", line)
    if "\r" in line:
        line = line.rstrip("\r").rpartition("\r")[2]
    return line


#: A progress bar of tqdm that a message follows in the same line, because a bar has no newline.
_BAR: Final = re.compile(r".{0,200}?\d%\|[^|]{0,400}\| [^\[]{1,40}\[[^\]]{1,400}\] *(?=[\w\[/])")


def last_message(line: str) -> str:
    """Return a line of any length without the progress bars that were drawn before its text."""
    if "\r" in line:
        line = line.rstrip("\r ").rpartition("\r")[2]
    if "%" in line and (bar := _BAR.match(line)):
        return line[bar.end() :]
    return line


_ISO: Final = re.compile(r"(\d{4})[-/](\d\d)[-/](\d\d)[T _](\d\d):(\d\d):(\d\d)(?:[.,](\d{1,9}))?")
_GLOG: Final = re.compile(
    r"(?:^|[\[\s:])[EWIFC](\d{1,2}?)(\d\d) (\d\d):(\d\d):(\d\d)(?:\.(\d{1,9}))?"
)
_NAMED: Final = re.compile(
    r"(?:\b[A-Z][a-z]{2} )?\b(Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec) {1,2}(\d{1,2}) "
    r"(\d\d):(\d\d):(\d\d)(?:\.(\d{1,9}))?(?: (\d{4})\b)?"
)
_MONTHS: Final = (
    "Jan",
    "Feb",
    "Mar",
    "Apr",
    "May",
    "Jun",
    "Jul",
    "Aug",
    "Sep",
    "Oct",
    "Nov",
    "Dec",
)


def stamp(line: str, year: int = YEAR_UNKNOWN) -> Stamp | None:
    """Return when the line was printed, or None if it does not say.

    Args:
        line: the line; the first time stamp in its head counts.
        year: the year of a time stamp without one.
    """
    head = line[:HEAD_CHARS]
    if match := _ISO.search(head):
        return _stamp(
            match[1], match[2], match[3], match[4], match[5], match[6], match[7], yearless=False
        )
    if match := _GLOG.search(head):
        return _stamp(
            year, match[1], match[2], match[3], match[4], match[5], match[6], yearless=True
        )
    if match := _NAMED.search(head):
        month = _MONTHS.index(match[1]) + 1
        return _stamp(
            match[7] or year,
            month,
            match[2],
            match[3],
            match[4],
            match[5],
            match[6],
            yearless=not match[7],
        )
    return None


def _stamp(
    year: str | int,
    month: str | int,
    day: str,
    hour: str,
    minute: str,
    second: str,
    part: str | None,
    *,
    yearless: bool,
) -> Stamp | None:
    hours, minutes = int(hour), int(minute)
    midnight = _midnight(int(year), int(month), int(day))
    if midnight is None or hours > 23 or minutes > 59:
        return None
    seconds = midnight + hours * 3600 + minutes * 60 + min(int(second), 59)
    return Stamp(seconds + (float(f"0.{part}") if part else 0.0), yearless)


@lru_cache(maxsize=64)
def _midnight(year: int, month: int, day: int) -> float | None:
    """Return when a day began; None: there is no such day."""
    try:
        return datetime(year, month, day, tzinfo=UTC).timestamp()
    except ValueError:
        return None


def with_year(seconds: float, year: int) -> float:
    """Move the seconds of a yearless time stamp from `YEAR_UNKNOWN` to `year`."""
    moment = datetime.fromtimestamp(seconds, UTC)
    try:
        return moment.replace(year=year).timestamp()
    except ValueError:  # 29 February
        return moment.replace(year=year, day=28).timestamp() + 86400


def seconds_between(first: Stamp | None, second: Stamp | None) -> float | None:
    """Return how much later the second stamp is; None: one is missing.

    If either lacks its year, they are taken to be less than half a year apart.
    """
    if first is None or second is None:
        return None
    if not (first.yearless or second.yearless):
        return second.seconds - first.seconds
    seconds = with_year(second.seconds, YEAR_UNKNOWN) - with_year(first.seconds, YEAR_UNKNOWN)
    return remainder(seconds, 366 * 86_400)


#: `[rank5]`, `[Rank 5]`, `[rank=5/64]`, `[n7 rank 5 INFO]`; not `[PG ID 0 PG GUID 0(default_pg)
#: Rank 5]`, which is a rank inside a process group.
RANK_TAG: Final = re.compile(
    r"\[(?!PG )(?:[^\]\[]{0,60}[ _,|:=])?rank[ _:=#]{0,2}(\d{1,7})\b[^\]\[]{0,60}\]", re.IGNORECASE
)
_RANK_BOTH: Final = re.compile(
    r"\[(?:node[=: ])?([A-Za-z][\w.-]{0,62})[ :,/|]{1,2}rank[ _:=]?\d{1,7}\b", re.IGNORECASE
)
_RANK_WORD: Final = re.compile(
    r"^(?:[\[(]?[\dTZ:.,+/ -]{8,35}[\])]? ?)?(?:\[?(?:INFO|WARNING|WARN|ERROR|DEBUG|CRITICAL)"
    r"\]?[ :]{0,2})?(?:global[ _])?rank[ _:=]{0,2}(\d{1,7})\b",
    re.IGNORECASE,
)
_LOCAL_TAG: Final = re.compile(r"^\[(?:default|trainer|worker|[a-z_]{1,20}?)(\d{1,4})\]:")
_SLURM_LABEL: Final = re.compile(r"^ {0,6}(\d{1,6}): ")
_NCCL: Final = re.compile(
    r"(?:^|[\s\]:])([A-Za-z][\w.-]{0,62}):(\d{1,9}):(\d{1,9}) \[(-?\d{1,3})\]"
)
_HOST_TAG: Final = re.compile(r"^\[([A-Za-z][\w.-]{0,62})\](?=[\[: ])")
_SYSLOG: Final = re.compile(
    r"^(?:(?:[^\W\d]{3,5}\.?| ?\d{1,2}[月월]) [ \d]\d [\d:.]{8,18}|\d{4}-\d\d-\d\dT\S{8,30}) "
    r"([A-Za-z0-9][\w.-]{0,62}) [\w./-]{1,48}(?:\[(\d+)\])?: "
)
_POD: Final = re.compile(
    r"^\[pod/([\w.-]{1,253})/[\w.-]{1,63}\]|^([a-z0-9][\w.-]{0,200}-\d{1,6}) [a-z][\w-]{0,62} "
)
_RAY: Final = re.compile(r"^\((?:[\w.:]{1,60}) pid=(\d{1,9})(?:, ip=([\d.]{7,15}))?\)")
_NOT_HOSTS: Final = frozenset(
    [
        "info",
        "warning",
        "warn",
        "error",
        "debug",
        "bug",
        "issue",
        "question",
        "critical",
        "fatal",
        "notice",
        "trace",
        "default",
        "trainer",
        "rank",
        "stdout",
        "stderr",
        "init",
        "train",
        "deepspeed",
        "root",
    ]
)


def origin(line: str) -> LineOrigin:
    """Return who printed the line.

    An explicit `[rankN]` has priority over Slurm's task label. A rank inside a process-group prefix
    does not count.
    """
    head = line[:HEAD_CHARS]
    rank = node = pid = gpu = local = None
    if match := _NCCL.search(head):
        node = match[1]
        pid = int(match[2])
        gpu = int(match[4])
    elif match := _SYSLOG.match(head):
        node = match[1]
        pid = int(match[2]) if match[2] else None
    elif (match := _HOST_TAG.match(head)) and not _is_word(match[1]):
        node = match[1]
    elif (match := _RAY.match(head)) or (match := _POD.match(head)):
        node, pid = (match[2], int(match[1])) if match.re is _RAY else (match[1] or match[2], None)
    if match := RANK_TAG.search(head):
        rank = int(match[1])
        if node is None and (both := _RANK_BOTH.search(head)) and not _is_word(both[1]):
            node = both[1]
    elif (match := _RANK_WORD.match(head)) or (match := _SLURM_LABEL.match(head)):
        rank = int(match[1])
    if match := _LOCAL_TAG.match(head):
        local = int(match[1]) if not match[0].startswith("[rank") else None
    return LineOrigin(rank, local, node, pid, gpu if gpu is None or gpu >= 0 else None)


def _is_word(text: str) -> bool:
    """Return whether a bracketed word is a log level, a role or a constant, not a host."""
    return text.lower() in _NOT_HOSTS or bool(
        re.fullmatch(r"(?i:default|trainer|rank|worker)\d*|[A-Z]+(?:_[A-Z\d]+)+", text)
    )
