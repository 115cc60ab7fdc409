"""Account for the errors below a run's last step that no finding explains."""

import re
import sys
from collections.abc import Iterator
from dataclasses import replace
from itertools import islice
from math import inf
from typing import Final

from detectors.inspect.answer import FilesVerdict, is_unhealthy
from detectors.inspect.context import Context
from detectors.inspect.findings import EvidenceLine, undecided
from detectors.inspect.input.result_lines import continues_after, is_only_a_result
from detectors.inspect.input.sources import Source
from detectors.inspect.input.unknown_lines import JOB_LINES_MAX, different_lines, failures_before
from detectors.inspect.train_log.logged_errors import has_error_level
from detectors.inspect.train_log.planned_stops import PLANS
from detectors.inspect.train_log.records import FATAL, WAITS, LogRecord, TrainingLog
from detectors.inspect.verdict import quoting_error
from outrider.parsers.text.kernel_log_prefix import is_kernel_log
from outrider.parsers.text.shell_reports import reports_bad_exit
from outrider.parsers.training.scanner import parse_line
from outrider.parsers.training.tracebacks import HEADER
from outrider.parsers.training.trailing_errors import is_diagnostic, is_only_a_notice

#: A launcher also closes its ranks after a regular end.
_ERROR_KINDS: Final = (FATAL | WAITS) - {"elastic_closing"}
_STOP_SIGNAL: Final = re.compile(r"\b(?:SIGTERM|SIGINT|SIGKILL|Terminated|Killed)\b")
_RECURRING: Final = "The log ends with an error that the run has survived several times"
_AFTER_END: Final = (
    "The run has logged errors after its last step, which may be those of its teardown"
)


def with_late_errors(verdict: FilesVerdict, log: TrainingLog, context: Context) -> FilesVerdict:
    """Keep a run with an error after its last step from being called healthy."""
    records = [event for episode in log.episodes[-1:] for event in episode.records]
    if any(map(is_unhealthy, verdict.findings)) or not (late := list(_late_errors(log, records))):
        return verdict
    recurring = {(event.file, event.line) for event in records if event.is_recurring}
    ends = [*filter(None, [log.success]), *(event for event in records if event.kind in PLANS)]
    end_lines = {event.file: event.line for event in reversed(ends)}

    def may_be_of_teardown(line: EvidenceLine) -> bool:
        if any(line.line in stray for stray in log.strays.get(line.file, ())):
            return True
        is_below = line.line > end_lines.get(line.file, 0 if ends else inf)
        is_exit = log.success is None and reports_bad_exit(line.text)
        return is_below and not (is_exit or has_error_level(line.text) or is_diagnostic(line.text))

    if all((line.file, line.line) in recurring for line in late):
        headline = _RECURRING
        step = "Check that the job still runs, and whether it may skip what raises this error."
    elif verdict.abstention is None and all(map(may_be_of_teardown, late)):
        headline = _AFTER_END
        step = "Check that its outputs are complete."
    else:
        lines = [(log.source_of(line), line) for line in late if line.file == late[0].file]
        why = verdict.abstention or quoting_error(lines, "an error after the last step")
        # That note says that nothing has failed.
        findings = [found for found in verdict.findings if found.fault != "job.planned_stop"]
        return FilesVerdict(findings, why)
    found = undecided("job.app_error", context.job_subject, f"{headline}.", late, step)
    found = replace(found, response="watch", headline=headline, prevents_healthy_verdict=True)
    others = [other for other in verdict.findings if other.fault != found.fault]
    return FilesVerdict([found, *others], None)


def _late_errors(log: TrainingLog, records: list[LogRecord]) -> Iterator[EvidenceLine]:
    """Yield the errors below each file's last progress, but not the known reports of a stop."""
    is_ordered = any(event.kind in PLANS - {"finished", "done"} for event in records)
    explained = {(event.file, event.line) for event in records if is_ordered and _is_of_stop(event)}
    is_open = not is_ordered and any(not episode.recovered for episode in log.episodes[-1:])
    fatal = [event for event in records if is_open and event.kind in _ERROR_KINDS]
    has_finished = log.has_ended_well()
    for source in log.sources:
        lines = {line.line: line for line in _failures_at_end(source, log)}
        lines |= {line.line: line for line in log.errors.late.get(source.file, {}).values()}
        lines |= {event.line: event.evidence() for event in fatal if event.file == source.file}
        for number, line in sorted(lines.items()):
            if (line.file, number) in explained:
                continue
            if is_ordered and reports_bad_exit(line.text):
                continue
            is_error = has_error_level(line.text) or parse_line(line.text, book=log.messages)
            may_pass = has_finished and not is_diagnostic(line.text)
            is_notice = not is_error and is_only_a_notice(line.text, has_finished=may_pass)
            # Results stand in for steps only in a file that has none.
            is_after_steps = is_error and 0 < log.metrics.last_line(source.file) < number
            if is_after_steps or not (is_notice or continues_after(source, number)):
                yield line


def _is_of_stop(event: LogRecord) -> bool:
    """Return whether a record can be the report of a stop, or of a peer that it has ended."""
    return event.cause is None or _STOP_SIGNAL.search(event.record.text) is not None


def _failures_at_end(source: Source, log: TrainingLog) -> Iterator[EvidenceLine]:
    """Yield the failures and bad exits among a file's last lines; without steps, only commands'."""
    has_steps = source.file in log.errors.late
    for line in failures_before(source, sys.maxsize, log.messages):
        is_other = is_only_a_result(line.text) or is_kernel_log(line.text) or HEADER in line.text
        if (has_steps or is_diagnostic(line.text)) and not is_other:
            yield line
    for line in islice(different_lines(source), JOB_LINES_MAX if has_steps else 0):
        if line.line > log.last_progress_in(source) and reports_bad_exit(line.text):
            yield line
