"""Explain the end of a job by one of its last log lines that is not an error by itself."""

import re
from dataclasses import replace
from itertools import islice
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.findings import EvidenceLine, Finding, message_finding
from detectors.inspect.input.sources import Source
from detectors.inspect.input.unknown_lines import unknown_before
from detectors.inspect.train_log.records import TrainingLog
from outrider.parsers.text.prefixes import origin
from outrider.parsers.training.scanner import parse_line
from outrider.parsers.training.trailing_errors import (
    LINE_CHARS_MAX,
    LINES_AFTER_FAILURE_MAX,
    LINES_AFTER_MAX,
    TrailingError,
    entry_of_lost_worker,
    entry_of_trailing_error,
    most_informative,
)
from outrider.signals import Subject

_QUOTED_CHARS_MAX: Final = 200
#: Entries that describe only how a process ended; None: the finding has no entry.
_WITHOUT_CAUSE: Final = (None, "rank_aborted")
#: NCCL prints the way of a system error through its source files, the innermost first. The groups
#: name entries of the catalogue.
_TRACE: Final = re.compile(
    r"NCCL INFO \S{0,200}?(?:(?P<rdma>net_ib|ibvwrap)|(?P<shared_memory>shm)|(?P<socket>socket))"
    r"[\w/]{0,30}\.(?:cc|cu|h):\d{1,5} -> 2\b"
)


def with_known_trailing_errors(
    found: list[Finding], log: TrainingLog, context: Context
) -> list[Finding]:
    """Name the cause of an exit that has none, or of a log's end without any finding."""
    if found:
        return [_explained(candidate, log, context) for candidate in found]
    for source in () if log.has_ended_well() else log.sources:
        end, _ = next(source.last_lines(), (0, ""))
        if trailing := (
            _trailing_error_finding(source, end + 1, None, log, context)
            or _destructor_finding(source, log, context)
        ):
            return [trailing]
    return []


def _destructor_finding(source: Source, log: TrainingLog, context: Context) -> Finding | None:
    """Return the finding of a destructor's error which shows that its object was never built."""
    for number, text in islice(source.last_lines(), LINES_AFTER_MAX):
        if log.metrics.has_steps():
            continue
        record = parse_line(text, book=log.messages)
        if record and record.entry and any(map(text.__contains__, record.entry.even_if_ignored)):
            line = EvidenceLine(line=number, text=record.text, file=source.file)
            return message_finding(record.entry, context.rank_subject(record.rank), [line])
    return None


def _by_trace(found: Finding, log: TrainingLog) -> Finding:
    """Name the part of NCCL in which an error without a warning began."""
    failure = found.evidence[0]
    source = log.source_of(failure)
    first = None
    for number, text in (line for line in source.last_lines() if line[0] < failure.line):
        # Devices that NCCL passes over leave traces too, before it chooses its network.
        if failure.line - number > LINES_AFTER_FAILURE_MAX or "Using network" in text:
            break
        if trace := _TRACE.search(text[:LINE_CHARS_MAX]):
            first = (trace.lastgroup, number, text.strip()[:LINE_CHARS_MAX])
    if first is None:
        return found
    part, number, text = first
    evidence = (EvidenceLine(line=number, text=text, file=source.file), *found.evidence)
    return message_finding(log.messages.outcome(f"nccl_failed_in_{part}"), found.subject, evidence)


def _explained(found: Finding, log: TrainingLog, context: Context) -> Finding:
    if found.data.message == "nccl_failed_without_reason":
        return _by_trace(found, log)
    is_open = (
        found.fault == "job.rank_exit" and found.is_vague and found.data.message in _WITHOUT_CAUSE
    )
    if not (is_open and found.evidence and found.state == "open"):
        return found
    first, *rest = found.evidence
    # An error that is quoted before the exit counts only if it is near, as it does for an agent.
    is_far = (
        bool(rest)
        and rest[0].file == first.file
        and rest[0].line - first.line > LINES_AFTER_FAILURE_MAX
    )
    if is_far and parse_line(first.text, book=log.messages) is None:
        first = rest[0]
    trailing = _trailing_error_finding(log.source_of(first), first.line + 1, found, log, context)
    return trailing or _with_ended_worker(found, log)


def _with_ended_worker(candidate: Finding, log: TrainingLog) -> Finding:
    """Report which helper process has ended, if the first error is its owner's report of that."""
    first = candidate.evidence[0]
    above = (text for number, text in log.source_of(first).last_lines() if number < first.line)
    if (entry := entry_of_lost_worker(first.text, above, log.messages)) is None:
        return candidate
    found = message_finding(entry, candidate.subject, candidate.evidence)
    return replace(found, is_vague=True, culprit=candidate.culprit, response=candidate.response)


def _trailing_error_finding(
    source: Source, end: int, exit_found: Finding | None, log: TrainingLog, context: Context
) -> Finding | None:
    """Return the finding of the most specific, then the first error report shortly above a line."""
    # After the training's regular end, the job script is in control again, as it is before a step.
    is_training = log.metrics.has_steps() and not (exit_found and log.has_ended_well())
    complaint = most_informative(
        TrailingError(entry, line.line, line.text)
        for line in unknown_before(
            source, end, LINES_AFTER_MAX + 1, log.messages, has_failed=exit_found is not None
        )
        if (entry := entry_of_trailing_error(line.text, log.messages)) is not None
        and not (entry.before_steps and is_training)
    )
    if complaint is None:
        return None
    entry = complaint.entry
    line = EvidenceLine(line=complaint.line, text=complaint.text, file=source.file)
    subject = exit_found.subject if exit_found else Subject()
    subject |= context.rank_subject(origin(line.text).rank)
    evidence: tuple[EvidenceLine, ...] = (line, *(exit_found.evidence if exit_found else ()))
    more = f' Its own words: "{line.text[-_QUOTED_CHARS_MAX:]}".' if entry.is_general else ""
    more += " No progress follows this line."
    return message_finding(entry, subject, list(dict.fromkeys(evidence)), more)
