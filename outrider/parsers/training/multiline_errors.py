"""Parse error messages that span lines: after `Last error:`, or at the end of a traceback."""

import re
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

import msgspec

from outrider.catalogue.message_book import MessageBook
from outrider.parsers.text.prefixes import origin, visible_text
from outrider.parsers.text.rules import LINE_CHARS_MAX, Record, make_record
from outrider.parsers.training.error_rules import as_printed
from outrider.parsers.training.scanner import parse_line
from outrider.parsers.training.survived_errors import without_survived
from outrider.parsers.training.tracebacks import HEADER, LINES_MAX, Traceback, parse_tracebacks

#: Records of a block, each with its line number from 0.
Records = list[tuple[int, Record]]

#: What PyTorch and XLA print before NCCL's last warning.
_HEADINGS: Final = ("Last error:", "Last NCCL warning(error) log entry (may be unrelated)")
_REASON_CHARS_MAX: Final = 200
#: Types that the parsers have read or passed over on purpose, and those that are no failure.
_OTHER_TYPES: Final = ("Error", "Exception", "Interrupt", "Warning", "Exit")
#: Lines between an exception and the first words of its message.
_MESSAGE_LINES_MAX: Final = 6
#: Further lines of a message that a terminal has wrapped, and exceptions of a block to read on.
_WRAPPED_LINES_MAX: Final = 2
_CONTINUED_MAX: Final = 32
#: How a line ends whose reason follows below; the second is TensorFlow's.
_HEADING_ENDS: Final = (":", "root error(s) found.")
_GRAPH_HEADING: Final = "Graph execution error:"
_GRAPH_NODE: Final = re.compile(r"\[\[(?:\{\{)?node ")
#: The debugger of VS Code prints the type after this, and the message in the next line.
_DEBUGGER_HEADING: Final = "Exception has occurred: "
#: What other processes print in between: frames, warnings and lines with a time.
_NO_MESSAGE: Final = re.compile(r'File "|(?i:warn)|\bINFO\b|\d:\d\d:\d\d')
_RANK_TAGS: Final = re.compile(r"^(?:\[\w{1,20}\]:? ?|\(\w{1,60} pid=[^)]{1,60}\) ?){1,3}")


def with_multiline_reasons(
    block: bytes,
    outline: bytes,
    records: Records,
    year: int,
    book: MessageBook,
    tracebacks: Sequence[Traceback] | None = None,
) -> Records:
    """Add to the records of a block what only its position in the log identifies.

    Args:
        outline: the different lines of the block, without their digits.
        tracebacks: those of the block, if the caller has parsed them already.
    """
    if tracebacks is None:
        tracebacks = parse_tracebacks(block, outline)
    if any(heading.encode() in outline for heading in _HEADINGS):
        records = _with_reasons(block, records, year, book)
    if tracebacks:
        records = _with_last_exceptions(block, records, tracebacks, year, book)
    if any(marker in outline for marker in (b"Error:", b"Exception:", _DEBUGGER_HEADING.encode())):
        records = _with_whole_messages(block, records, year, book)
    return without_survived(block, records, tracebacks)


def _with_whole_messages(block: bytes, records: Records, year: int, book: MessageBook) -> Records:
    """Join exceptions to the lines below them that no rule reads, where that gives an entry."""
    indices = [
        at for at, (_, record) in enumerate(records) if _is_bare(record) or _is_vague(record)
    ]
    if not indices:
        return records
    known = {offset for offset, _ in records}
    lines = block.decode("utf-8", "replace").split("\n")
    joined = list(records)
    continued = 0
    for index in indices:
        offset, record = records[index]
        if _is_bare(record):
            at, message = _next_text_line(lines, offset, record.rank)
            heading = record.text.rstrip().removesuffix(":")
            whole = parse_line(f"{heading}: {message}", year, book) if message else None
            if at not in known and whole and whole.entry and whole.entry.role == "cause":
                record = whole
        if _is_vague(record) and continued < _CONTINUED_MAX:
            continued += 1
            record = _with_continuation(record, offset, lines, known, year, book)
        joined[index] = (offset, record)
    return joined


def _with_continuation(
    record: Record, offset: int, lines: list[str], known: set[int], year: int, book: MessageBook
) -> Record:
    """Return an exception with as many further lines as give it an entry of its own, or as it is.

    Terminals wrap long messages, and some libraries begin theirs with a heading.
    """
    at = offset
    text = record.text.rstrip()
    if text.endswith(_GRAPH_HEADING):
        return _with_reason_of_graph(record, lines[at : at + LINES_MAX], year, book)
    for _ in range(_MESSAGE_LINES_MAX if text.endswith(_HEADING_ENDS) else _WRAPPED_LINES_MAX):
        at, message = _next_text_line(lines, at, record.rank)
        if not message or at in known or _NO_MESSAGE.search(message):
            break
        text = f"{text} {as_printed(message)}"
        whole = parse_line(text, year, book)
        if whole is None or whole.entry is None or whole.entry == record.entry:
            continue
        is_passed_on = as_printed(message) != message
        if whole.entry.role == "cause" and (is_passed_on or not _is_vague(whole)):
            return whole
    return record


def _with_reason_of_graph(record: Record, lines: list[str], year: int, book: MessageBook) -> Record:
    """Return TensorFlow's exception with its reason, which comes between a stack and a node."""
    for above, line in pairwise(lines):
        if HEADER in line:
            break
        if _GRAPH_NODE.search(line):
            reason = above[:LINE_CHARS_MAX].strip()
            whole = parse_line(f"{record.text.rstrip()} {reason}", year, book)
            return whole if whole and whole.entry and whole.entry.role == "cause" else record
    return record


def _is_vague(record: Record) -> bool:
    entry = record.entry
    if record.kind != "exception" or entry is None or entry.is_wrapper:
        return False
    return entry.is_catch_all or (entry.is_general and record.text.rstrip().endswith(":"))


def _is_bare(record: Record) -> bool:
    """Return whether a record is an exception whose line ends at its colon."""
    if record.kind != "exception" or record.details.kind not in ("code", "secondary"):
        return False
    is_open = record.text.rstrip().endswith(":") or _DEBUGGER_HEADING in record.text
    return is_open and not (record.details.message or "").strip()


def _next_text_line(lines: list[str], offset: int, rank: int | None) -> tuple[int, str]:
    """Return the next line of a rank that has words, without its tag; empty: there is none."""
    for at in range(offset + 1, min(offset + 1 + _MESSAGE_LINES_MAX, len(lines))):
        line = visible_text(lines[at][:LINE_CHARS_MAX])
        if origin(line).rank not in (None, rank):
            continue
        message = _RANK_TAGS.sub("", line).strip()
        if HEADER in message or "above exception" in message:
            break
        if any(map(str.isalpha, message)):
            return at, message
    return offset, ""


def _with_reasons(block: bytes, records: Records, year: int, book: MessageBook) -> Records:
    """Add a record `reason` for NCCL's last warning, unless a rule reads it as a line."""
    known = dict(records)
    lines = block.decode("utf-8", "replace").split("\n")
    added = []
    for offset, line in enumerate(lines):
        heading = next((heading for heading in _HEADINGS if heading in line), _HEADINGS[0])
        before, found, message = line.partition(heading)
        at = offset
        if found and not message.strip() and offset + 1 < len(lines) and offset + 1 not in known:
            at = offset + 1
            message = lines[at].removeprefix(before)
        if message := message.strip(" \t\r'."):
            groups = {"message": message[:_REASON_CHARS_MAX]}
            reason = make_record("reason", lines[at][:LINE_CHARS_MAX], groups, year)
            added.append((at, _as_warning(reason, message, known.get(at), year, book)))
    return sorted(records + added, key=lambda entry: entry[0])


def _as_warning(
    reason: Record, message: str, of_line: Record | None, year: int, book: MessageBook
) -> Record:
    """Return a reason as the warning of NCCL that it repeats, if that names a cause or a peer.

    Args:
        of_line: what a rule has read of its line. A paste may have the whole exception in one.
    """
    warning = parse_line(f"NCCL WARN {message[:LINE_CHARS_MAX]}", year, book)
    if warning is None:
        return reason
    if warning.entry is not None and warning.entry.role == "cause":
        is_new = of_line is None or of_line.entry != warning.entry
    else:
        is_new = warning.details.peer is not None and (of_line is None or not of_line.details.peer)
    if not is_new:
        return reason
    return msgspec.structs.replace(
        reason, kind=warning.kind, details=warning.details, entry=warning.entry
    )


def _with_last_exceptions(
    block: bytes, records: Records, tracebacks: Sequence[Traceback], year: int, book: MessageBook
) -> Records:
    """Add a record for each exception that ends a traceback and is not named like one."""
    known = {offset for offset, _ in records}
    lines = block.split(b"\n")
    added = []
    for raised in (
        raised for found in tracebacks if found.has_header for raised in found.exceptions
    ):
        is_other = raised.type.endswith(_OTHER_TYPES) and raised.type != "Exception"
        if not raised.type or raised.is_passed_on or is_other:
            continue
        if (offset := raised.lines[-1]) < 0 or offset in known:
            continue
        text = visible_text(lines[offset].decode("utf-8", "replace")[:LINE_CHARS_MAX])
        match = book.find("job", text, "exception.code")
        if match is not None and match.message.role == "cause":
            groups = {"type": raised.type, "message": raised.message, "kind": "code"}
            record = make_record("exception", text, groups, year)
            added.append((offset, msgspec.structs.replace(record, entry=match.message)))
    return sorted(records + added, key=lambda item: item[0]) if added else records
