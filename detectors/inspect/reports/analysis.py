"""Analyze tool output (kind `report`): `nvidia-smi -q`, `dcgmi diag -j`, `sinfo` and others."""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.file_batch import FileBatch
from detectors.inspect.findings import EVIDENCE_MAX, EvidenceLine, Finding, message_finding, soften
from detectors.inspect.input.machine_labels import listed
from detectors.inspect.input.sources import HEAD_BYTES, Source
from detectors.inspect.reports.gpu_readings import gpu_findings
from detectors.inspect.reports.machines import ToolReport, by_files, by_prompts, reports_of
from outrider.base.errors import InputError
from outrider.catalogue import RESPONSES
from outrider.catalogue.message_book import KnownMessage
from outrider.parsers.text.kernel_log_prefix import begins_as_kernel_message, is_kernel_log
from outrider.parsers.text.parallel_shell import HostLine, outputs_by_host, text_of
from outrider.parsers.tools.report_fields import (
    ATTACHED_GPUS,
    Field,
    Reader,
    ReportError,
    is_of_hosts,
    reader_of,
)
from outrider.parsers.tools.smi_signals import attached_gpus, smi_gpus
from outrider.parsers.tools.tool_detection import read_tools, tools_in
from outrider.signals import Subject

#: A report of eight GPUs has 250 kB, and the accounting of 100,000 steps 10 MB.
REPORT_BYTES_MAX: Final = 32 << 20
#: An accounting with more failed jobs gets a summary.
JOBS_LISTED: Final = 10
#: No reader passes over more lines before its report.
_LINES_ABOVE_MAX: Final = 6
#: A prompt, the command that ran on all machines, or a fence of Markdown.
_AROUND_OUTPUT: Final = re.compile(
    r"|`{3}\w*|.{0,200}[$#%]|(?:.{0,200}[$#%] )?(?:pdsh|clush|ansible) .*"
)

#: The entry of a field that is not healthy, what the field is about, and its line.
Reported = tuple[KnownMessage, Subject, EvidenceLine]


def analyze(sources: Sequence[Source], context: Context) -> FileBatch:
    """Return one finding for each GPU, node or job that a report shows as not healthy.

    Raises:
        InputError: a file is not such a report, is too large, or has no result.
    """
    reports = [report for source in sources for report in _reports(source, context)]
    return FileBatch("report", sources, judge(reports, context))


def judge(reports: Sequence[ToolReport], context: Context) -> list[Finding]:
    """Return the findings of reports; those of one file and one subject are joined."""
    for source, fields in reports:
        _note_unlisted_gpus(source, fields, context)
        for field in (field for gpu in smi_gpus(fields).values() for field in gpu.unknown):
            source.note_gap(
                f"line {field.line} has a value that is not known: {field.text[:200]!r}"
            )
    if not any(_findings({source: fields}, context) for source, fields in reports):
        return []
    by_source: dict[Source, list[Field]] = {}
    for source, fields in by_files(reports, context):
        by_source.setdefault(source, []).extend(fields)
    return _findings(by_source, context)


def _findings(files: Mapping[Source, Sequence[Field]], context: Context) -> list[Finding]:
    known = (_of_messages(fields, source, context) for source, fields in files.items())
    return gpu_findings(files, context) + [found for own in known for found in own]


def _of_messages(fields: Sequence[Field], source: Source, context: Context) -> list[Finding]:
    reported = (
        (
            match.message,
            _subject(field, context),
            EvidenceLine(line=field.line, text=field.text, file=source.file),
        )
        for field in fields
        if (match := context.messages.find("report", field.text)) and match.message.role == "cause"
    )
    return _summarized(by_subject(reported, context))


def _summarized(findings: list[Finding]) -> list[Finding]:
    """Return one finding for each way in which the jobs of a long accounting have ended."""
    of_jobs = [found for found in findings if found.subject.job]
    if len(of_jobs) <= JOBS_LISTED:
        return findings
    groups: dict[str | None, list[Finding]] = {}
    for found in of_jobs:
        groups.setdefault(found.data.message, []).append(found)
    kept = [found for found in findings if not found.subject.job]
    for first, *others in groups.values():
        ids = listed({str(found.subject.job): None for found in (first, *others)})
        text = f"{first.explanation} {len(others) + 1:,} jobs have ended so: {ids}."
        node, count = Counter(found.subject.node for found in (first, *others)).most_common(1)[0]
        is_of_one = count > len(others)
        text += f" {count:,} of them ran on {node}." if node and count > 1 else ""
        summary = replace(
            first,
            subject=Subject(node=node if is_of_one else None),
            explanation=text,
            evidence=tuple(found.evidence[0] for found in (first, *others))[:EVIDENCE_MAX],
        )
        kept.append(summary if others else first)
    return kept


def by_subject(reported: Iterable[Reported], context: Context) -> list[Finding]:
    """Return one finding for each subject: that of its gravest entry, with all its lines."""
    order = {entry.name: index for index, entry in enumerate(context.messages.of("report"))}
    subjects: dict[Subject, list[Reported]] = {}
    for item in reported:
        subjects.setdefault(item[1], []).append(item)
    found = []
    for subject, group in subjects.items():
        group.sort(key=lambda entry: (-RESPONSES.index(entry[0].asks_for), order[entry[0].name]))
        most_severe = message_finding(group[0][0], subject, [line for _, _, line in group])
        found.append(replace(most_severe, response=soften(most_severe.response, context)))
    return found


def _reports(source: Source, context: Context) -> list[ToolReport]:
    if is_of_hosts(source.head_text):
        outputs = outputs_by_host(_text(source))
        return [report for lines in outputs.values() for report in _reports_of_host(lines, source)]
    text = source.head_text
    read = reader_of(text) or (read_tools if tools_in(text) else None)
    if read is None:
        raise InputError("is not a report of nvidia-smi, dcgmi, sinfo or sacct", file=source.name)
    text = _text(source)
    fields, damage = _fields(read, text)
    if not fields or (damage and read is read_tools and not _findings({source: fields}, context)):
        raise InputError(damage or "is a report without any result", file=source.name)
    if (damage := damage or _kernel_line_above(text)) and read is not read_tools:
        source.note_gap(damage)
    return with_prompts(fields, text, source, context)


def _fields(read: Reader, text: str) -> tuple[list[Field], str | None]:
    """Return the fields of a text up to its damage, and what that is."""
    fields: list[Field] = []
    try:
        for field in read(text):
            fields.append(field)
    except ReportError as error:
        return fields, str(error)
    return fields, None


def _reports_of_host(lines: list[HostLine], source: Source) -> list[ToolReport]:
    """Return the reports in one machine's part of a file; warn of what else it has."""
    host = lines[0].host
    text = text_of(lines)
    read = reader_of(text[:HEAD_BYTES]) if host else None
    fields, damage = _fields(read, text) if read else ([], None)
    if damage := damage or _kernel_line_above(text):
        source.note_gap(f"the output of {host or 'no machine'}: {damage}")
    others = [line for line in lines if not _AROUND_OUTPUT.fullmatch(line.text.strip())]
    if not fields and (host or others):
        _, number, quote = (others or lines)[0]
        whose = f" of {host}" if host else ""
        source.note_gap(f"line {number}{whose} is no report, and was not read: {quote[:200]!r}")
    fields = [field._replace(line=lines[field.line - 1].number) for field in fields]
    return [report.on(host) for report in reports_of(fields, source)]


def _note_unlisted_gpus(source: Source, fields: list[Field], context: Context) -> None:
    """Compare the GPUs that a report lists with those of the driver and of the site."""
    expected = context.expected_gpus or 0
    count = next((field for field in fields if field.text.startswith(ATTACHED_GPUS)), None)
    attached = attached_gpus(count) if count else None
    shown = max(
        len({field.pci for field in fields} - {None}), len({field.gpu for field in fields} - {None})
    )
    wanted = expected if attached is None else attached
    if shown < wanted and (shown or count):
        is_chosen = shown == 1 and expected <= 1  # by `nvidia-smi -i`
        (source.note if is_chosen else source.note_gap)(
            f"the report at line {fields[0].line} lists {shown} of {wanted} GPUs, and says "
            "nothing about the others: give a report of all GPUs"
        )


def _kernel_line_above(text: str) -> str | None:
    """Return a warning if a line of the kernel is where a report's command may be."""
    for number, line in enumerate(text.split("\n", _LINES_ABOVE_MAX)[:_LINES_ABOVE_MAX], 1):
        if is_kernel_log(line) or begins_as_kernel_message(line):
            return f"line {number} is the kernel's, and was not read: save the log apart"
    return None


def with_prompts(
    fields: list[Field], text: str, source: Source, context: Context
) -> list[ToolReport]:
    """Return the reports of a text, with the machines that its prompts name."""
    faulty = {
        line.line for found in _findings({source: fields}, context) for line in found.evidence
    }
    return reports_of(by_prompts(fields, faulty, text, source, context), source)


def _text(source: Source) -> str:
    whole = bytearray()
    for block in source.blocks():
        whole += block
        if len(whole) > REPORT_BYTES_MAX:
            raise InputError(f"is a report of over {REPORT_BYTES_MAX >> 20} MiB", file=source.name)
    return whole.decode("utf-8", "replace")


def _subject(field: Field, context: Context) -> Subject:
    if field.job:
        return Subject(node=field.node, job=field.job)
    node = field.node or context.node
    if field.pci is None and field.gpu is None:
        return Subject(node=node)
    return context.gpu_subject(node=node, pci=field.pci, index=field.gpu)
