"""The kinds of input, and how a file's kind is guessed from its first 64 KiB.

Each kind but `train_log`, whose files are first split into jobs, has an analyzer. That has no
side effect but reading its sources. Its module is imported when a file of that kind is read.
"""

import re
from functools import lru_cache
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.input.result_lines import ends_with_results, has_series
from detectors.inspect.input.sources import Source
from detectors.inspect.input.unknown_lines import has_failure
from outrider.base.errors import InputError
from outrider.catalogue.message_book import MESSAGES
from outrider.parsers.kernel.kernel_log import BUG_REPORT, KernelLog, relevant_lines
from outrider.parsers.kernel.service_messages import read_host_report
from outrider.parsers.text.kernel_log_prefix import (
    has_unknown_writer,
    is_kernel_log,
    is_program_report,
    split_wrapped,
)
from outrider.parsers.text.parallel_shell import host_lines, text_of
from outrider.parsers.text.shell_reports import reports_bad_exit
from outrider.parsers.tools.report_fields import is_of_hosts, reader_of
from outrider.parsers.tools.tool_detection import tools_in
from outrider.parsers.training.job_messages import is_machine_state
from outrider.parsers.training.loss_history import is_history
from outrider.parsers.training.scanner import parse_line
from outrider.parsers.training.tensorboard_events import is_events

#: kind -> "module:function" that analyzes it.
ANALYZERS: Final = {
    "kmsg": "detectors.inspect.kernel.analysis:analyze_kernel_logs",
    "metrics": "detectors.inspect.scrapes.analysis:analyze_scrapes",
    "dump": "detectors.inspect.dump.analysis:analyze",
    "report": "detectors.inspect.reports.analysis:analyze",
    "trace": "detectors.inspect.trace:analyze",
    "loss_history": "detectors.inspect.train_log.loss_history:analyze",
    "query_range": "detectors.inspect.history.from_files:analyze",
}
KINDS: Final = tuple(dict.fromkeys(("kmsg", "train_log", *ANALYZERS)))


#: Lines of the kernel's drivers without any prefix (dmesg --notime), or within another's line.
_DRIVERS: Final = re.compile(r"^NVRM: |nvidia-nvswitch\d+: SXid|\[\d+\]: segfault at |^traps: ")
#: Journal or syslog text of any program: read as a kernel log, of which only the kernel's own lines
#: are used. A program's own logger has a level in place of the host or of the program.
_NO_LEVEL: Final = r"(?!\[?(?:INFO|DEBUG|WARNING|WARN|ERROR|CRITICAL)\b)"
_JOURNAL: Final = re.compile(
    r"^(?:\w{3} {1,2}\d{1,2} [\d:.]+|\d{4}-\d\d-\d\d[T ]\S+) "
    rf"{_NO_LEVEL}\S+ {_NO_LEVEL}[\w./@()-]{{1,64}}(?:\[\d+\])?: ",
    re.MULTILINE,
)
#: A longer journal is a whole machine's: the errors of its services are not those of a job.
_EXCERPT_LINES_MAX: Final = 200
#: A kernel line inside another program's line: `kubectl logs --timestamps`, a container's log in
#: JSON, CSV, quoted mail.
_WRAPPED: Final = re.compile(
    r"\[ *\d{1,9}\.\d{6}\](?:\[ *[TC]\d+\])? \S"
    r"|\[[A-Z][a-z]{2} [A-Z][a-z]{2} +\d+ [\d:]{8} \d{4}\] "
    r"|NVRM: |Kernel panic - not syncing"
)
#: Syslog's tag follows a host or a time. After two words it is prose: `launch CUDA kernel: `.
_KERNEL_TAG: Final = re.compile(r"[\w.-] kernel: ")
_KERNEL_IN_PROSE: Final = re.compile(
    r"(?:[a-z]{2} [A-Za-z_]+|(?:Error|Exception):.{0,300}) kernel: "
)
#: What a job prints and the kernel does not, whatever stamp is before it.
_JOB_OUTPUT_PATTERN: Final = re.compile(
    r"(?<=\w)(?<!Lustre)(?<!LNet)(?:Error|Exception): |CUDA error"
    r"|\b[Ll]oss[ :=]{1,3}(?:\d+\.\d|nan)"
)
#: `dmesg --json`, `journalctl -k -o export`: one record is many lines.
_RECORDS: Final = re.compile(r'\A\s*\{\s*"dmesg": *\[|^_TRANSPORT=kernel$', re.MULTILINE)
_METRICS: Final = re.compile(
    r"^# (?:t=[\d.e+]+|HELP \w+ |TYPE \w+ (?:gauge|counter|histogram|summary|untyped))"
    r"|^[a-zA-Z_:][\w:]*(?:\{[^\n]*\})? -?[\d.eE+]+(?: \d+)?[ \t\r]*$",
    re.MULTILINE,
)
_DUMP: Final = re.compile(
    r"^==> \S+ (?:rank \S+ pid|kernel)|^Process \d+: .*\nPython v"
    r"|^Thread (?:0x)?[0-9a-f]+ (?!.*received signal|\(Thread 0x|\(LWP )|^Current thread 0x"
    r"|\"pg_status\"|\"pg_config\"|\"pg_id\""
    r"|^Communicators\.\.\. \(|\"communicators_count\"",
    re.MULTILINE,
)
#: Logs that contain the stacks that Python prints when it crashes, but are not dumps.
_CRASHED: Final = re.compile(r"Fatal Python error: |Traceback \(most recent call last\)|NCCL WARN ")
_SECTIONS: Final = re.compile(
    r'^==> \S+ (?:rank \S+ pid|kernel)|^Process \d+: |"pg_|^Communicators|"communicators_count"',
    re.MULTILINE,
)
#: An answer of Prometheus's HTTP API, also with sorted keys. Loki's has the same frame, around
#: streams of lines.
_ANSWER: Final = re.compile(
    rb'\s*\{(?:\s*"status": *"(?:success|error)",[^{]{0,200}?)?\s*'
    rb'(?:"data": *\{\s*"result(?:Type)?":(?!\s*(?:"streams"|\[\s*\{\s*"stream"))|"errorType":)'
)
_TRACE: Final = re.compile(r'^\s*\{"kind": ?"fleet"|"t": ?[\d.]+.{0,40}"kind": ?"\w+"')
#: Rows of tables, and what `collect_env` and `lscpu` print on a healthy machine.
_TOOL_OUTPUT_PATTERN: Final = re.compile(
    r" \| |: Could not collect|^\s*Vulnerability | busbw +error|XGMI Error count"
)
#: What only a training job's log has; without it the guess is a weak one.
_TRAIN_LOG_PATTERN: Final = re.compile(
    r"\[rank ?\d+\]|NCCL (?:WARN|INFO)|ProcessGroupNCCL|torch|iteration +\d+|Traceback|srun:|"
    r"slurmstepd| UCX  "
)
_TRAIN: Final = re.compile(
    r"\[rank ?\d+\]|\brank[ =:]?\d+\b|NCCL (?:WARN|INFO)|ProcessGroupNCCL|torch|iteration "
    r"+\d+|\bloss\b|slurm|srun:"
    r"|Traceback|\bepoch\b|\bstep\b|RuntimeError|CUDA|gloo|kubelet|Error|WARN|INFO|\d%\|"
    r'|File "[^"\n]{1,400}", line \d{1,7}, in ',
    re.IGNORECASE,
)


def kind_of(source: Source, named: str | None) -> str | None:
    """Return the kind of a file, given the one that the user named; None: it has no known kind.

    The names of a structured file's fields are the words of faults, so it is never read as a log.
    """
    if reader_of(source.head_text) or is_of_hosts(source.head_text):
        return "report"
    if named == "train_log" and is_history(source.head):
        return "loss_history"
    if named is None and not source.is_longer_than_head and _is_of_tools(source.head_text):
        return "report"
    return named or guess_kind(source)


def kind_by_messages(source: Source, context: Context) -> str | None:
    """Return the kind of log in which the site's own entries expect a line of this file."""
    for name in context.overrides.message if context.overrides else ():
        entry = context.messages.named(name)
        if entry is not None and any(text in source.head_text for text in entry.literals):
            return "train_log" if entry.log == "job" else "kmsg"
    return None


def _is_of_tools(text: str) -> bool:
    """Return whether a text has the output of a machine's tools, and no line of any log."""
    if not tools_in(text) or _CRASHED.search(text) or _DUMP.search(text) or "NVSMI LOG" in text:
        return False
    lines = text.split("\n")
    prose = "\n".join(line for line in lines if not _TOOL_OUTPUT_PATTERN.search(line))
    if has_failure(prose) or "%|" in text or any(map(is_machine_report, lines)):
        return False
    kinds = {record.kind for record in map(parse_line, lines) if record}
    return kinds <= {"address", "process_place", "connected"} and not _has_kernel_report(text)


def guess_kind(source: Source) -> str | None:
    """Return the kind of a file by its content; None: Outrider reads no such files."""
    head = source.head
    if head[:1] == b"\x80" and head[1:2] in b"\x02\x03\x04\x05":
        return "dump"
    if _ANSWER.match(head):
        return "query_range"
    if is_history(head):
        return "loss_history"
    text = source.head_text
    if BUG_REPORT in text[:1000]:
        return "kmsg"
    if _TRACE.search(text[:4096]):
        return "trace"
    if _DUMP.search(text) and (_SECTIONS.search(text) or not _CRASHED.search(text)):
        return "dump"
    lines = text.count("\n") + 1
    metrics = len(_METRICS.findall(text))
    is_all_metrics = metrics in (lines - 1, text.strip().count("\n") + 1) and '="' in text
    if metrics * 2 > lines or is_all_metrics or _is_scrape_of_hosts(text):
        return "metrics"
    filled = [line for line in text.split("\n") if line.strip()]
    others = [line for line in filled if not _is_kernel_line(line)]
    kernel = len(filled) - len(others)
    if kernel and _is_stamped_job(filled[-_EXCERPT_LINES_MAX:]) and not _has_kernel_report(text):
        return "train_log"
    if kernel * 2 > lines or _RECORDS.search(text):
        return "kmsg"
    if sum(map(_is_wrapped, filled)) * 2 > len(filled):
        return "kmsg"
    if _TRAIN_LOG_PATTERN.search("\n".join(others)):
        return "train_log"
    if kernel or _has_kernel_report(source.head_text):
        return "train_log" if not kernel and shows_training(filled) else "kmsg"
    is_journal = len(_JOURNAL.findall(text)) * 2 >= lines
    if _TRAIN.search(text) and not (is_journal and lines > _EXCERPT_LINES_MAX):
        return "train_log"
    if is_journal:
        has_exit = lines <= _EXCERPT_LINES_MAX and any(map(reports_bad_exit, filled[-1:]))
        return "train_log" if has_exit or shows_training(filled) else "kmsg"
    is_scrape = metrics and ("# " in text or '="' in text)  # `sum: 0` has the form of a sample too
    # The trouble of a long text is at its end, which is not read yet.
    if not is_scrape and (
        source.is_longer_than_head
        or any(map(parse_line, filled))
        or has_failure(text)
        or has_series([line[:_FORM_CHARS_MAX].lower() for line in filled])
    ):
        return "train_log"
    return "metrics" if metrics else None


def _is_scrape_of_hosts(text: str) -> bool:
    """Return whether most lines of named machines are from a scrape; `loss 0.3` is not enough."""
    if '="' not in text and "# TYPE " not in text:
        return False
    lines = [line for line in host_lines(text, text.split("\n")) if line.host and line.text]
    return len(_METRICS.findall(text_of(lines))) * 2 > len(lines)


def _is_wrapped(line: str) -> bool:
    is_tagged = _KERNEL_TAG.search(line) and not _KERNEL_IN_PROSE.search(line)
    return bool(is_tagged or _WRAPPED.search(line))


def _is_stamped_job(lines: list[str]) -> bool:
    """Return whether most lines are a job's, behind stamps that look like those of `dmesg`."""
    own = [line for line in lines if _JOB_OUTPUT_PATTERN.search(line) and has_unknown_writer(line)]
    return len(own) * 2 > len(lines)


def shows_training(lines: list[str]) -> bool:
    """Return whether one of the last lines is a step or an epoch."""
    records = map(parse_line, lines[-_EXCERPT_LINES_MAX:])
    return any(record is not None and record.kind in ("step", "progress") for record in records)


def _has_kernel_report(text: str) -> bool:
    """Return whether a line without a prefix reports something of the machine."""
    log = KernelLog(bare=True)
    lines = relevant_lines(text.encode(), 1)
    return any(
        log.feed(line) or read_host_report(line) or is_machine_state(line, MESSAGES)
        for _, line in lines
    )


#: Lines that differ in their digits alone have one form, of which the kind is remembered.
_SAME_DIGITS: Final = str.maketrans("023456789", "111111111")
_FORM_CHARS_MAX: Final = 400


def is_machine_report(line: str) -> bool:
    """Return whether a line is the kernel's, or a service's in a journal."""
    return _JOURNAL.match(line) is not None or _is_kernel_line(line)


def _is_kernel_line(line: str) -> bool:
    if line[:1] == "{" or len(line) > _FORM_CHARS_MAX:
        return is_kernel_log(line) or _DRIVERS.search(line) is not None
    return _is_kernel_format(line.translate(_SAME_DIGITS))


@lru_cache(maxsize=4096)
def _is_kernel_format(form: str) -> bool:
    return is_kernel_log(form) or _DRIVERS.search(form) is not None


def _hides_its_writer(line: str) -> bool:
    return has_unknown_writer(line) or (not is_kernel_log(line) and split_wrapped(line) is not None)


def program_report(source: Source) -> str | None:
    """Return a note about a GPU fault that a program reports in a kernel log; None: no such line.

    Any program can write such a line, so it is not evidence.
    """
    for number, line in enumerate(source.head_text.split("\n"), 1):
        if is_program_report(line):
            return (
                f"{source.name}: line {number} reports a fault, but was written by a program, not "
                f"by the kernel: inspect the kernel log of that machine (`dmesg -x`)"
            )
    return None


def reason_for_uncertainty(source: Source, kind: str, *, guessed: bool) -> str | None:
    """Return why the answer about a source may be wrong; None: there is no reason."""
    text = source.head_text
    is_weak = guessed and kind == "train_log" and not _TRAIN_LOG_PATTERN.search(text)
    if is_weak and not (shows_training(text.split("\n")) or ends_with_results(source)):
        return (
            f"{source.name}: taken for a training log, by few signs; if it is not, say --kind "
            f"({', '.join(KINDS)})"
        )
    if kind == "kmsg" and any(map(_hides_its_writer, text.split("\n"))):
        return (
            f"{source.name}: its lines do not say who wrote them, and a program can write "
            "such lines by /dev/kmsg;"
            " `dmesg -x` and `journalctl -k -o json` do say"
        )
    return None


#: Control characters that do not occur in text; their share decides.
_CONTROL: Final = bytes(set(range(32)) - {7, 8, 9, 10, 12, 13, 27})


def check_readable(source: Source, kind: str | None) -> None:
    """Refuse a file that cannot be text of any kind.

    Raises:
        InputError: the file is empty, binary, or text in an encoding that cannot be detected.
    """
    head = source.head
    if not head.strip():
        raise InputError("is empty", file=source.name)
    if source.is_tar or source.is_zip:
        raise InputError(
            "is an archive that is not opened here: name it by itself, or unpack it",
            file=source.name,
        )
    if head[:1] == b"\x80" and kind in (None, "dump"):
        return  # a pickle
    if is_events(head) and kind in (None, "loss_history", "train_log"):
        return
    if is_binary(head):
        raise InputError("is binary data, or text that is not UTF-8", file=source.name)


def is_binary(head: bytes) -> bool:
    """Return whether the beginning of a file has too many bytes that are no text."""
    head = re.sub(rb"\0{16,}", b"", head) or head  # a crash leaves a run of NUL bytes in a log
    strange = (
        len(head)
        - len(head.translate(None, _CONTROL))
        + head.decode("utf-8", "replace").count("\ufffd")
    )
    return strange > len(head) / 10
