"""Add details about the first process that died to a finding that reports only its exit.

Its last error-like lines and its stack are shown whether or not they match the catalogue, so that
the entry for a consequence never hides an unknown cause.
"""

from dataclasses import replace
from itertools import islice
from typing import Final

from detectors.inspect.findings import EvidenceLine, Finding
from detectors.inspect.input.sources import Source
from detectors.inspect.input.unknown_lines import failures_before
from detectors.inspect.train_log.records import TrainingLog
from outrider.parsers.text.prefixes import origin
from outrider.parsers.training.crash_stacks import first_crash_stack, reports_signal
from outrider.parsers.training.trailing_errors import LINE_CHARS_MAX, LINES_AFTER_FAILURE_MAX
from outrider.signals import Subject

_QUOTED_CHARS_MAX: Final = 200
#: Error-like lines of the process that become evidence.
_ERRORS_SHOWN: Final = 3
#: Lines above and below the report of a death in which its stack is looked for.
_STACK_LINES_MAX: Final = 300


def work_back(found: Finding, log: TrainingLog) -> Finding:
    """Add the stack and the last errors of the process whose death a finding reports."""
    if not _reports_only_a_death(found, log):
        return found
    death = found.evidence[0]
    source = next((source for source in log.sources if source.file == death.file), None)
    if source is None:
        return found
    found = _with_stack(found, death, source, log)
    return _with_last_errors(found, death, source, log)


def _reports_only_a_death(found: Finding, log: TrainingLog) -> bool:
    entry = log.messages.named(found.data.message) if found.data.message else None
    if entry is None or entry.is_catch_all or not found.evidence or found.state != "open":
        return False
    is_exit = entry.fault == "job.rank_exit" and (entry.is_general or entry.log == "outcome")
    return is_exit or entry.is_crash


def _with_stack(found: Finding, death: EvidenceLine, source: Source, log: TrainingLog) -> Finding:
    """Name the innermost frame outside the runtime, and the node that printed it."""
    first = max(death.line - _STACK_LINES_MAX, min(log.last_progress_in(source), death.line))
    near = range(first, death.line + _STACK_LINES_MAX)
    lines = [text[:LINE_CHARS_MAX] for number, text in source.last_lines() if number in near]
    stack = first_crash_stack(reversed(lines))
    if stack is None or not stack.location:
        return found
    subject = found.subject
    if stack.host and stack.host != subject.node:
        rank = None if subject.node else subject.rank  # a rank of another node is not this one
        subject = Subject(job=subject.job, node=stack.host, rank=rank)
    step = f"Begin with {stack.location}: check its build and its settings, and what it is given."
    return replace(
        found,
        subject=subject,
        explanation=f"{found.explanation} Its stack ends in {stack.location}.",
        next_steps=(step, *found.next_steps),
        failure=replace(found.failure, frames=tuple(stack.frames)),
    )


def _with_last_errors(
    found: Finding, death: EvidenceLine, source: Source, log: TrainingLog
) -> Finding:
    """Quote the unknown errors shortly before a death: native code prints its reason so."""
    nearby = [
        line
        for line in failures_before(source, death.line, log.messages)
        if death.line - line.line <= LINES_AFTER_FAILURE_MAX and not reports_signal(line.text)
    ]
    of_process = (line for line in nearby if _is_printed_by(line, found.subject))
    errors = list(islice(of_process, _ERRORS_SHOWN))[::-1] or nearby[:1]
    if not errors:
        return found
    is_own = _is_printed_by(errors[0], found.subject) and found.fault == "job.rank_exit"
    # The usual reason for such a death is less specific than what the process itself has printed.
    why = f"{found.headline}." if is_own and found.decisive else found.explanation
    return replace(
        found,
        explanation=f'{why} The error before it: "{errors[0].text[-_QUOTED_CHARS_MAX:]}".',
        evidence=tuple(dict.fromkeys((*errors, *found.evidence))),
        next_steps=(f"Begin with the error in line {errors[0].line}.", *found.next_steps),
        culprit="none" if is_own else found.culprit,
        decisive=found.decisive and not is_own,
    )


def _is_printed_by(line: EvidenceLine, process: Subject) -> bool:
    """Return whether a line's prefix names a process's rank, or else its node."""
    printer = origin(line.text)
    if printer.rank is not None and process.rank is not None:
        return printer.rank == process.rank
    return printer.node is not None and printer.node == process.node
