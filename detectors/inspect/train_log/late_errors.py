"""Account for the errors below a run's last step that no finding explains."""

from collections.abc import Iterator
from dataclasses import replace
from math import inf
from typing import Final

from detectors.inspect.answer import FilesVerdict, is_unhealthy
from detectors.inspect.context import Context
from detectors.inspect.findings import EvidenceLine, undecided
from detectors.inspect.input.result_lines import continues_after
from detectors.inspect.input.unknown_lines import unknown_of_job
from detectors.inspect.train_log.logged_errors import has_error_level
from detectors.inspect.train_log.planned_stops import PLANS
from detectors.inspect.train_log.records import TrainingLog
from outrider.errors import InputError
from outrider.parsers.text.shell_reports import reports_bad_exit
from outrider.parsers.training.scanner import parse_line
from outrider.parsers.training.trailing_errors import is_only_a_notice

_LATE_QUOTED: Final = 3
_RECURRING: Final = "The log ends with an error that the run has survived several times"


def with_late_errors(verdict: FilesVerdict, log: TrainingLog, context: Context) -> FilesVerdict:
    """Keep a run with an error after its last step from being called healthy."""
    if any(map(is_unhealthy, verdict.findings)) or not (late := list(_late_errors(log))):
        return verdict
    last = (event for episode in log.episodes[-1:] for event in episode.records)
    recurring = {(event.file, event.line) for event in last if event.is_recurring}
    has_exit = any(
        reports_bad_exit(line.text)
        for source in log.sources
        for line in unknown_of_job(source, log.messages)
    )
    if all((line.file, line.line) in recurring for line in late) and not has_exit:
        step = "Check that the job still runs, and whether it may skip what raises this error."
        found = undecided("job.app_error", context.job_subject, f"{_RECURRING}.", late, step)
        found = replace(found, response="watch", headline=_RECURRING, prevents_healthy_verdict=True)
        others = [other for other in verdict.findings if other.fault != found.fault]
        return FilesVerdict([found, *others], None)
    if verdict.abstention is not None:
        return verdict
    lines = [line for line in late if line.file == late[0].file][:_LATE_QUOTED]
    why = f"line {lines[0].line} reports an error after the last step: {lines[0].text[:200]!r}"
    why += "".join(f"; so does line {line.line}: {line.text[:200]!r}" for line in lines[1:])
    why += f"; and {len(late) - len(lines)} more" * (len(late) > len(lines))
    # That note says that nothing has failed.
    findings = [found for found in verdict.findings if found.fault != "job.planned_stop"]
    return FilesVerdict(findings, InputError(why, file=log.source_of(lines[0]).name))


def _late_errors(log: TrainingLog) -> Iterator[EvidenceLine]:
    """Yield the errors below each file's last progress, without the echo of its end.

    Processes that are stopped or torn down report their lost peers. So below the end or the order
    to stop, only what the program itself logs as an error counts.
    """
    records = [event for episode in log.episodes[-1:] for event in episode.records]
    ends = [event for event in records if event.kind in PLANS or event.kind == "finished"]
    ends[:0] = filter(None, [log.success])
    end_lines = {event.file: event.line for event in reversed(ends)}
    is_ordered = any(event.kind not in ("finished", "done") for event in ends)
    explained = {(event.file, event.line) for event in records if is_ordered}
    has_finished = log.has_ended_well()
    for source in log.sources:
        for line in log.errors.late.get(source.file, {}).values():
            if line.line in source.excused or (line.file, line.line) in explained:
                continue
            is_echo = line.line >= end_lines.get(line.file, 0 if is_ordered else inf)
            is_known = parse_line(line.text, book=log.messages) is not None
            is_notice = not is_known and is_only_a_notice(line.text, has_finished=has_finished)
            counts = has_error_level(line.text) or not (is_echo or is_notice)
            if counts and not continues_after(source, line.line):
                yield line
