"""Reach the overall verdict on the files of one incident, even if no rule has found a fault."""

from collections.abc import Sequence
from dataclasses import replace

from detectors.inspect.answer import FileBatch, FilesVerdict, is_unhealthy
from detectors.inspect.context import Context
from detectors.inspect.findings import EvidenceLine, Finding, finding
from detectors.inspect.input.result_lines import continues_after, is_only_a_result
from detectors.inspect.input.sources import Source
from detectors.inspect.input.unknown_lines import failures_before, is_fatal, unknown_of_job
from detectors.inspect.input.unread import last_cut_traceback, unread_finding
from detectors.inspect.joining import join_findings
from detectors.inspect.kernel.unknown_lines import fatal_lines_of_tools, unknown_of_kernel
from outrider.errors import InputError
from outrider.parsers.text.shell_reports import reports_bad_exit
from outrider.parsers.training.trailing_errors import is_only_a_notice
from outrider.signals import Subject


def judge(batches: Sequence[FileBatch], context: Context, *, is_kind_guessed: bool) -> FilesVerdict:
    """Join the findings of files of one time, and account for the lines that none explains."""
    sources = [source for batch in batches for source in batch.sources]
    has_failures = any(batch.failures for batch in batches)
    is_understood = _is_understood(batches, is_kind_guessed=is_kind_guessed)
    if is_understood and not has_failures:
        for source in _sources_of("metrics", batches):
            if not source.is_understood:
                source.note_gap("has no series that Outrider knows, and was not judged")
    findings = join_findings({batch.kind: batch.findings for batch in batches}, context)
    is_explained = any(found.severity or found.fault == "job.planned_stop" for found in findings)
    unknown = [] if is_explained or has_failures else _unknown_failures_of_job(batches, context)
    if unread := unread_finding([source.unread for source in sources], findings):
        findings.append(unread)
    if not any(map(is_unhealthy, findings)):
        findings += _failed_commands(_sources_of("kmsg", batches), context)
    if has_failures or any(map(is_unhealthy, findings)):
        return FilesVerdict(findings, None)
    for source in _sources_of("kmsg", batches):
        unknown += [(source, line) for line in unknown_of_kernel(source, context.messages)]
    if unknown:
        source, line = unknown[0]
        why = f"line {line.line} reports a failure that Outrider does not know: {line.text[:200]!r}"
        return FilesVerdict(findings, InputError(why, file=source.name))
    has_only_notes = all(found.data.message and not found.severity for found in findings)
    if is_understood or not has_only_notes or any(source.is_cut_off for source in sources):
        return FilesVerdict(findings, None)
    why = "has no line that Outrider knows, so nothing can be said about it"
    why = "does not show whether its job ran or failed" if findings else why
    return FilesVerdict(findings, InputError(why, file=sources[0].name))


def _failed_commands(kernel_logs: Sequence[Source], context: Context) -> list[Finding]:
    """Return a finding about the commands that have given up beside the kernel's lines."""
    lines = [line for source in kernel_logs for line in fatal_lines_of_tools(source)]
    if not lines:
        return []
    headline = "A command has failed with an error that Outrider does not know"
    unknown = finding(
        "monitor.blind",
        Subject(node=context.node),
        f"{headline}. The kernel's lines beside it show no fault.",
        evidence=lines,
        culprit="none",
        decisive=False,
        next_steps=("Look that message up, and check the driver of the device that it names.",),
    )
    return [replace(unknown, headline=headline)]


def _sources_of(kind: str, batches: Sequence[FileBatch]) -> list[Source]:
    return [source for batch in batches if batch.kind == kind for source in batch.sources]


def _is_understood(batches: Sequence[FileBatch], *, is_kind_guessed: bool) -> bool:
    """Return whether any line has a known form. The guess of most kinds rests on such lines."""
    uncertain_kinds = (
        {"train_log", "metrics"} if is_kind_guessed else {"train_log", "metrics", "kmsg"}
    )
    return any(
        batch.kind not in uncertain_kinds or any(source.is_understood for source in batch.sources)
        for batch in batches
    )


def _unknown_failures_of_job(
    batches: Sequence[FileBatch], context: Context
) -> list[tuple[Source, EvidenceLine]]:
    """Return failures that nothing explains. Those that end a job are added to its unread lines."""
    failures = []
    sources = _sources_of("train_log", batches)
    for source in sources:
        lines = unknown_of_job(source, context.messages)
        lines = [line for line in lines if not is_only_a_result(line.text)]
        lines = [line for line in lines if not _is_notice_after_the_end(line, source)]
        if lines and not any(map(is_fatal, lines)) and continues_after(source, lines[-1].line):
            lines = []
        failures += [(source, line) for line in lines]
        is_quoted = source.unread.job.count or source.unread.machine.count
        unread = [line for line in sources[0].unread.job.first if line.file == source.file]
        if (cut := last_cut_traceback(unread)) is not None:
            above = failures_before(source, cut.line, context.messages, or_complaint=True)
            source.unread.before_traceback = next(above, None)
        for line in () if is_quoted else filter(is_fatal, lines):
            source.unread.job.add(line)
    return failures


def _is_notice_after_the_end(line: EvidenceLine, source: Source) -> bool:
    """Return whether a finished run has printed a mild complaint, and then continued."""
    if not source.has_finished or reports_bad_exit(line.text) or not is_only_a_notice(line.text):
        return False
    return any(number > line.line and text.strip() for number, text in source.last_lines())
