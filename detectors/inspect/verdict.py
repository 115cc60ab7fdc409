"""Reach the overall verdict on the files of one incident, even if no rule has found a fault."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from detectors.inspect.answer import FilesVerdict, is_unhealthy
from detectors.inspect.context import Context
from detectors.inspect.file_batch import FileBatch
from detectors.inspect.findings import EvidenceLine, Finding, undecided
from detectors.inspect.input.result_lines import continues_after, is_only_a_result
from detectors.inspect.input.sources import Source
from detectors.inspect.input.unknown_lines import (
    early_stops,
    failures_before,
    unknown_of_job,
)
from detectors.inspect.input.unread import Unread, last_cut_traceback, unread_finding
from detectors.inspect.joining import join_findings
from detectors.inspect.kernel.unknown_lines import (
    errors_of_tools,
    is_about_device,
    unknown_of_kernel,
)
from outrider.base.errors import InputError
from outrider.parsers.training.trailing_errors import (
    is_diagnostic,
    is_only_a_notice,
    reports_failure,
    reports_fatal_end,
)
from outrider.signals import Subject

#: Unknown failures that are quoted after the first.
_MORE_QUOTED: Final = 2


def judge(batches: Sequence[FileBatch], context: Context, *, is_kind_guessed: bool) -> FilesVerdict:
    """Join the findings of files of one time, and account for the lines that none explains."""
    sources = [source for batch in batches for source in batch.sources]
    has_failures = any(batch.failures for batch in batches)
    is_understood = _is_understood(batches, is_kind_guessed=is_kind_guessed)
    findings = join_findings({batch.kind: batch.findings for batch in batches}, context)
    is_explained = any(found.severity or found.fault == "job.planned_stop" for found in findings)
    unknown: list[tuple[Source, EvidenceLine]] = []
    unread = [lines for batch in batches for lines in batch.unread]
    kernel_logs = [sampled for batch in batches for sampled in batch.forms.items()]
    for batch in () if is_explained or has_failures else batches:
        for source in _job_logs([batch]):
            lines = _unknown_failures(source, batch, context)
            unknown += [(source, line) for line in lines]
            unread.append(_fatal_among(lines, source, batch, context))
    if blind := unread_finding(unread, findings):
        findings.append(blind)
    if not any(map(is_unhealthy, findings)):
        of_tools = [
            (log, line)
            for log, forms in kernel_logs
            for line in errors_of_tools(log, forms, context.messages)
        ]
        findings += _failed_commands([line for _, line in of_tools], context)
        unknown += of_tools
    if has_failures or any(map(is_unhealthy, findings)):
        return FilesVerdict(findings, None)
    for source, forms in kernel_logs:
        unknown += [(source, line) for line in unknown_of_kernel(source, forms, context.messages)]
    if unknown:
        return FilesVerdict(
            findings, quoting_error(unknown, "a failure that Outrider does not know")
        )
    has_only_notes = all(found.data.message and not found.severity for found in findings)
    if is_understood or not has_only_notes or any(source.is_cut_off for source in sources):
        return FilesVerdict(findings, None)
    why = "has no line that Outrider knows, so nothing can be said about it"
    why = "does not show whether its job ran or failed" if findings else why
    return FilesVerdict(findings, InputError(why, file=sources[0].name))


def unjudged_scrapes(batches: Sequence[FileBatch], *, is_kind_guessed: bool) -> list[Source]:
    """Return the scrapes without a known series, beside files that were understood."""
    if not _is_understood(batches, is_kind_guessed=is_kind_guessed):
        return []
    scrapes = (batch for batch in batches if batch.kind == "metrics" and not batch.failures)
    return [
        page for batch in scrapes for page in batch.sources if page.name not in batch.understood
    ]


def quoting_error(unknown: list[tuple[Source, EvidenceLine]], what: str) -> InputError:
    """Return the error that quotes the first unknown lines of the first file that has some."""
    source = unknown[0][0]
    first, *rest = dict.fromkeys(line for other, line in unknown if other is source)
    why = f"line {first.line} reports {what}: {first.text[:200]!r}"
    why += "".join(
        f"; so does line {line.line}: {line.text[:200]!r}" for line in rest[:_MORE_QUOTED]
    )
    more = len(rest) - _MORE_QUOTED
    return InputError(why + (f"; and {more} more" if more > 0 else ""), file=source.name)


def _failed_commands(lines: list[EvidenceLine], context: Context) -> list[Finding]:
    """Return a finding about the commands beside the kernel's lines, if a device has failed."""
    if not any(reports_failure(line.text) and is_about_device(line) for line in lines):
        return []
    headline = "A command has failed with an error that Outrider does not know"
    why = f"{headline}. The kernel's lines beside it show no fault."
    step = "Look that message up, and check the driver of the device that it names."
    unknown = undecided("monitor.blind", Subject(node=context.node), why, lines, step)
    return [replace(unknown, headline=headline)]


def _job_logs(batches: Sequence[FileBatch]) -> list[Source]:
    return [source for batch in batches if batch.kind == "train_log" for source in batch.sources]


def _is_understood(batches: Sequence[FileBatch], *, is_kind_guessed: bool) -> bool:
    """Return whether any line has a known form. The guess of most kinds rests on such lines."""
    uncertain_kinds = (
        {"train_log", "metrics"} if is_kind_guessed else {"train_log", "metrics", "kmsg"}
    )
    return any(batch.kind not in uncertain_kinds or batch.understood for batch in batches)


def _unknown_failures(source: Source, batch: FileBatch, context: Context) -> list[EvidenceLine]:
    """Return the failures at the end of a job's log that nothing explains."""
    found = set(unknown_of_job(source, context.messages))
    if not batch.has_finished:
        found.update(early_stops(source, context.messages, has_work_left=batch.has_work_left))
    lines = [
        line
        for line in sorted(found, key=lambda line: line.line)
        if not is_only_a_result(line.text)
        and not is_only_a_notice(line.text, has_finished=batch.has_finished)
    ]
    is_fatal = any(reports_fatal_end(line.text) for line in lines)
    is_survived = lines and not is_fatal and continues_after(source, lines[-1].line)
    return [] if is_survived else lines


def _fatal_among(
    lines: list[EvidenceLine], source: Source, batch: FileBatch, context: Context
) -> Unread:
    """Return the error above a traceback that is cut off, or else the lines that end a job."""
    unread = Unread()
    quoted = [line for left in batch.unread for line in left.job.first if line.file == source.file]
    if (cut := last_cut_traceback(quoted)) is not None:
        above = failures_before(source, cut.line, context.messages, or_complaint=True)
        unread.before_traceback = next(above, None)
    if not (quoted or any(left.machine.count for left in batch.unread)):
        for line in lines:
            if reports_fatal_end(line.text) and not is_diagnostic(line.text):  # that ends the tool
                unread.job.add(line)
    return unread
