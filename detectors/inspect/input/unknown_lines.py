"""Find log lines that look like failures but match no rule and no catalogue entry.

They identify no fault. They prevent a healthy verdict, and are quoted for the reader.
"""

from collections.abc import Iterator
from itertools import islice, zip_longest
from typing import Final

from detectors.inspect.findings import EvidenceLine
from detectors.inspect.input.sources import Source
from outrider.catalogue.message_book import MESSAGES, MessageBook
from outrider.parsers.text.kernel_log_prefix import (
    is_kernel_log,
)
from outrider.parsers.text.shell_reports import fatal_signal, reports_bad_exit
from outrider.parsers.training.scanner import parse_line
from outrider.parsers.training.trailing_errors import (
    LINE_CHARS_MAX,
    LINES_AFTER_MAX,
    REGULAR_END_KINDS,
    entry_of_trailing_error,
    is_own_failure,
    reports_early_stop,
    reports_failure,
    reports_tool_error,
)

#: Different lines that are read at the end of a log.
JOB_LINES_MAX: Final = 120

_NO_DIGITS: Final = str.maketrans("", "", "0123456789")


def has_failure(text: str) -> bool:
    """Return whether one of the last lines of a text reports that something failed."""
    lines = text.split("\n")[-JOB_LINES_MAX:]
    return any(
        reports_failure(line)
        or fatal_signal(line)
        or reports_bad_exit(line)
        or entry_of_trailing_error(line, MESSAGES)
        for line in lines
    )


def unknown_before(
    source: Source, end: int, count: int, book: MessageBook, *, has_failed: bool = False
) -> list[EvidenceLine]:
    """Return those of `count` lines above line `end` that follow all progress, and are unknown.

    Args:
        has_failed: a launcher reports a failure, so lines below the run's regular end count too.
    """
    found = []
    above = (number for number, _ in source.last_lines() if number < end)
    first = min(islice(above, count), default=end)
    for line in (line for line in different_lines(source) if line.line < end):
        if line.line < first:
            break
        record = parse_line(line.text, book=book)
        if record is None:
            found += [] if is_kernel_log(line.text) else [line]
        elif record.kind in REGULAR_END_KINDS:
            return found if has_failed and record.kind in ("finished", "done") else []
        elif record.kind in ("step", "progress"):
            break
    return found


def early_stops(source: Source, book: MessageBook, *, has_work_left: bool) -> list[EvidenceLine]:
    """Return the unknown lines at the end of an unfinished run in which it says that it stops."""
    end, _ = next(source.last_lines(), (0, ""))
    lines = unknown_before(source, end + 1, LINES_AFTER_MAX + 1, book)
    return [
        line
        for line, above in zip_longest(lines, lines[1:])
        if reports_early_stop(line.text, above.text if above else "", has_work_left=has_work_left)
    ]


def unknown_of_job(source: Source, book: MessageBook) -> list[EvidenceLine]:
    """Return the unknown failures after the last line that a rule or entry recognizes as progress.

    A run that has reached its end has none.
    """
    found = []
    for line in islice(different_lines(source), JOB_LINES_MAX):
        record = parse_line(line.text, book=book)
        if (record is None or record.kind == "task_exit") and reports_bad_exit(line.text):
            found.append(line)
        elif record is None:
            if not is_kernel_log(line.text) and reports_tool_error(line.text):
                found.append(line)
        elif record.kind == "ignored_traceback":  # it excuses its own lines, not those above it
            found = [line for line in found if reports_bad_exit(line.text)]
        elif record.kind in REGULAR_END_KINDS:
            return []
        elif record.kind in ("step", "progress"):
            break
    return found[::-1]


def failures_before(
    source: Source, number: int, book: MessageBook, *, or_complaint: bool = False
) -> Iterator[EvidenceLine]:
    """Yield the unknown failures between a job's last progress and a line, the last first.

    Args:
        or_complaint: a line that has an entry as a trailing error counts too, whatever its words
            are.
    """
    earlier = (line for line in different_lines(source) if line.line < number)
    for line in islice(earlier, JOB_LINES_MAX):
        record = parse_line(line.text, book=book)
        if record is None and (
            is_own_failure(line.text) or (or_complaint and entry_of_trailing_error(line.text, book))
        ):
            yield line
        has_succeeded = record and record.entry and record.entry.role == "success"
        if has_succeeded or (record is not None and record.kind in ("step", "progress")):
            break


def different_lines(source: Source) -> Iterator[EvidenceLine]:
    """Yield the lines of a log from its end; of those that differ in their digits alone, one."""
    seen: set[str] = set()
    for number, whole in source.last_lines():
        text = whole[:LINE_CHARS_MAX].strip()
        shape = text.translate(_NO_DIGITS)
        if shape and shape not in seen and number not in source.excused:
            seen.add(shape)
            yield EvidenceLine(line=number, text=text, file=source.file)
