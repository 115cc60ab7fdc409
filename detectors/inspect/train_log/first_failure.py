"""The stage `work back`: give every failure the same evidence, whichever entry explains it.

That is the last exception of its chain or the signal, the innermost frames outside the runtime, and
the error lines just above. A process that died without a reason also gets its last lines.
"""

import re
from dataclasses import replace
from itertools import islice
from typing import Final

from detectors.inspect.findings import EVIDENCE_MAX, EvidenceLine, Finding
from detectors.inspect.input.sources import Source
from detectors.inspect.input.unknown_lines import different_lines, failures_before
from detectors.inspect.train_log.causes import exception_chain, innermost_frames, quoted_message
from detectors.inspect.train_log.frame_advice import where_raised
from detectors.inspect.train_log.records import EXITS, LogRecord, TrainingLog
from outrider.parsers.text.kernel_log_prefix import is_kernel_log
from outrider.parsers.text.prefixes import origin
from outrider.parsers.training.crash_stacks import first_crash_stack, reports_signal
from outrider.parsers.training.scanner import parse_line
from outrider.parsers.training.tracebacks import call_site
from outrider.parsers.training.trailing_errors import (
    LINE_CHARS_MAX,
    LINES_AFTER_FAILURE_MAX,
    LINES_AFTER_MAX,
    is_own_failure,
)
from outrider.signals import Subject

_QUOTED_CHARS_MAX: Final = 200
#: Error-like lines of the process that become evidence.
_ERRORS_SHOWN: Final = 3
#: Lines above and below the report of a death in which its stack is looked for.
_STACK_LINES_MAX: Final = 300
_PID: Final = re.compile(r"\bpid(?:\(s\))?[:= ]{1,2}(\d{1,9})", re.IGNORECASE)
#: Frames of a native or a Python stack.
_FRAME: Final = re.compile(r'@ +(?:0x|\.\.\.)|frame #|File "|Extension modules|most recent call')
#: Kinds of records that report how a process died, and not why.
_DEATHS: Final = frozenset({"segfault", "loader_killed", "loader_exited", "killed", *EXITS})


def work_back(found: Finding, log: TrainingLog) -> Finding:
    """Add the evidence about the first failed process that a finding quotes."""
    if not found.needs_operator or not found.evidence:
        return found
    chain = _quoted_chain(found, log)
    if not (chain or found.data.message or found.fault == "job.rank_exit"):
        return found  # it is about the metrics or the machine, and no process has failed
    death = chain[0].evidence() if chain else found.evidence[0]
    source = log.source_of(death)
    lacks_reason = _lacks_reason(found, chain, log)
    if chain:
        found = _with_traceback(found, chain)
    found = _with_stack(found, death, source, log, lacks_reason=lacks_reason)
    errors = _errors_above(death, found.subject, source, log)
    own = _lines_of_process(death, found.subject, source, log) if lacks_reason else []
    if not any(line in own for line in errors):
        errors = _unknown_errors(own, log) or errors
    if errors and lacks_reason:
        is_own = errors[0] in own or _is_printed_by(errors[0], found.subject)
        found = _led_by(errors, found, is_own=is_own and found.fault == "job.rank_exit")
    warning = _warning_above(death, source, log) if lacks_reason else []
    lines = (*errors, *warning, *own[-_ERRORS_SHOWN:], chain[-1].evidence() if chain else death)
    evidence = dict.fromkeys((*found.evidence[: EVIDENCE_MAX - len(lines)], *lines))
    return replace(found, evidence=tuple(evidence), failure=replace(found.failure, lines=lines))


def _quoted_chain(found: Finding, log: TrainingLog) -> list[LogRecord]:
    """Return the first record that a finding quotes, and the exceptions chained to it."""
    for line in found.evidence:
        for episode in log.episodes:
            for event in episode.records:
                if event.line == line.line and event.file == line.file:
                    return exception_chain(event, episode)
    return []


def _lacks_reason(found: Finding, chain: list[LogRecord], log: TrainingLog) -> bool:
    """Return whether a finding's entry only guesses why a process died: the evidence leads then."""
    entry = log.messages.named(found.data.message or "")
    if entry is None or entry.is_catch_all or not (entry.is_general or entry.log == "outcome"):
        return False
    if chain and chain[0].evidence() == found.evidence[0]:
        return chain[0].kind in _DEATHS or entry.fault == "job.rank_exit"
    return entry.log == "outcome" and not chain


def _with_traceback(found: Finding, chain: list[LogRecord]) -> Finding:
    """Add where an exception was raised, and with which ones its chain begins and ends."""
    frames = tuple(innermost_frames(chain[0], chain))
    last = quoted_message(chain[-1])
    end = "" if last == quoted_message(chain[0]) else f" Its traceback ends with {last}."
    where = where_raised(frames)
    why = found.explanation + (end + where if frames == tuple(chain[-1].frames) else where + end)
    if (root := chain[0].root) and root.message:
        place = f" in {call_site(root.frames[::-1])}" if root.frames else ""
        why += f' Its chain begins with "{root.type}: {root.message[:_QUOTED_CHARS_MAX]}"{place}.'
    return replace(found, explanation=why, failure=replace(found.failure, frames=frames))


def _with_stack(
    found: Finding, death: EvidenceLine, source: Source, log: TrainingLog, *, lacks_reason: bool
) -> Finding:
    """Name the innermost frame outside the runtime, and the node that printed it."""
    first = max(death.line - _STACK_LINES_MAX, min(log.last_progress_in(source), death.line))
    near = range(first, death.line + _STACK_LINES_MAX)
    lines = [text[:LINE_CHARS_MAX] for number, text in source.last_lines() if number in near]
    stack = first_crash_stack(reversed(lines))
    if stack is None or not stack.location:
        return found
    subject = found.subject
    is_lead = lacks_reason or (found.culprit == "app" and reports_signal(death.text))
    if (lacks_reason or not subject.node) and stack.host and stack.host != subject.node:
        rank = None if subject.node else subject.rank  # a rank of another node is not this one
        subject = Subject(job=subject.job, node=stack.host, rank=rank)
    step = f"Begin with {stack.location}: check its build and its settings, and what it is given."
    # The log has the stack already that faulthandler would print.
    rest = [text for text in found.next_steps if stack.is_native or "FAULTHANDLER" not in text]
    return replace(
        found,
        subject=subject,
        explanation=f"{found.explanation} Its stack ends in {stack.location}.",
        next_steps=(step, *rest) if is_lead or len(rest) < len(found.next_steps) else tuple(rest),
        failure=replace(found.failure, frames=found.failure.frames or tuple(stack.frames)),
    )


def _errors_above(
    death: EvidenceLine, process: Subject, source: Source, log: TrainingLog
) -> list[EvidenceLine]:
    """Return the unknown errors shortly before a death: native code prints its reason so."""
    nearby = [
        line
        for line in failures_before(source, death.line, log.messages)
        if death.line - line.line <= LINES_AFTER_FAILURE_MAX
        and not (reports_signal(line.text) or is_kernel_log(line.text))
        and not line.text.endswith("Last error:")
    ]
    of_process = (line for line in nearby if _is_printed_by(line, process))
    return list(islice(of_process, _ERRORS_SHOWN))[::-1] or nearby[:_ERRORS_SHOWN]


def _lines_of_process(
    death: EvidenceLine, process: Subject, source: Source, log: TrainingLog
) -> list[EvidenceLine]:
    """Return what a dead process printed after the last step; its launcher may copy that late."""
    pids = _PID.findall(death.text)
    progress = min(log.last_progress_in(source), death.line)
    lines: list[EvidenceLine] = []
    for number, text in source.last_lines():
        if number <= progress or len(lines) >= _STACK_LINES_MAX:
            break
        printer = origin(text)
        is_on_node = None in (printer.node, process.node) or printer.node == process.node
        has_pid = str(printer.pid) in pids[-1:] and is_on_node
        has_rank = printer.rank is not None and printer.rank == process.rank
        if (has_pid or has_rank) and number != death.line and not _FRAME.search(text):
            lines.append(
                EvidenceLine(line=number, text=text[:LINE_CHARS_MAX].strip(), file=source.file)
            )
    return lines[::-1]


def _unknown_errors(lines: list[EvidenceLine], log: TrainingLog) -> list[EvidenceLine]:
    """Return the errors among a process's last lines."""
    return [
        line
        for line in lines[-LINES_AFTER_MAX:]
        if is_own_failure(line.text)
        and not reports_signal(line.text)
        and parse_line(line.text, book=log.messages) is None
    ][:_ERRORS_SHOWN]


def _warning_above(death: EvidenceLine, source: Source, log: TrainingLog) -> list[EvidenceLine]:
    """Return the error directly above a death, if an entry calls it harmless.

    That entry assumes that the process continues. The line is shown, and takes no blame.
    """
    above = (line for line in different_lines(source) if line.line < death.line)
    for line in islice(above, LINES_AFTER_MAX):
        record = parse_line(line.text, book=log.messages)
        if record is None or record.kind in ("harmless", "step", "progress"):
            is_harmless = record is not None and record.kind == "harmless"
            return [line] if is_harmless and is_own_failure(line.text) else []
    return []


def _led_by(errors: list[EvidenceLine], found: Finding, *, is_own: bool) -> Finding:
    """Put the errors around a death before the usual reasons for it."""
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
