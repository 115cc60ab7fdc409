"""Read reasons that are known only by their place: after `Last error:`, or ending a traceback."""

import re
from typing import Final

import msgspec

from outrider.catalogue.message_book import MessageBook
from outrider.parsers.prefixes import visible_text
from outrider.parsers.train_log_rule import LINE_CHARS_MAX, Record, make_record

#: Records of a block, each with its line number from 0.
Records = list[tuple[int, Record]]

#: What PyTorch and XLA print before NCCL's last warning.
_HEADINGS: Final = ("Last error:", "Last NCCL warning(error) log entry (may be unrelated)")
_REASON_CHARS_MAX: Final = 200
_TRACEBACK: Final = "Traceback (most recent call last):"
#: Python prints at most 1,000 frames, but shortens recursions; real tracebacks have under 100.
_TRACEBACK_LINES_MAX: Final = 400
#: A class with its module or in camel case: another process may print `Note: ..` in between.
_EXCEPTION: Final = re.compile(
    r"(?P<type>(?:[A-Za-z_]\w{0,60}\.){1,6}\w{1,60}|(?:[A-Z][a-z]{1,20}){2,6})"
    r"(?:: (?P<message>.{0,500}).*)?"
)
#: Types that the parsers have read or passed over on purpose, and those that are no failure.
_OTHER_TYPES: Final = ("Error", "Exception", "Interrupt", "Warning", "Exit")
#: Lines below an exception in which Python says that another one follows.
_CHAIN_LINES: Final = 3


def with_reasons(block: bytes, records: Records, year: int) -> Records:
    """Add a record `reason` for NCCL's last warning, unless a rule reads it as a line."""
    if not any(heading.encode() in block for heading in _HEADINGS):
        return records
    known = {offset for offset, _ in records}
    lines = block.decode("utf-8", "replace").split("\n")
    added = []
    for offset, line in enumerate(lines):
        heading = next((one for one in _HEADINGS if one in line), _HEADINGS[0])
        before, found, said = line.partition(heading)
        at = offset
        if found and not said.strip() and offset + 1 < len(lines) and offset + 1 not in known:
            at = offset + 1
            said = lines[at].removeprefix(before)
        if said := said.strip(" \t\r'."):
            groups = {"message": said[:_REASON_CHARS_MAX]}
            added.append((at, make_record("reason", lines[at][:LINE_CHARS_MAX], groups, year)))
    return sorted(records + added, key=lambda one: one[0])


def with_last_exceptions(block: bytes, records: Records, year: int, book: MessageBook) -> Records:
    """Add a record for each exception that ends a traceback and is not named like one."""
    if _TRACEBACK.encode() not in block:
        return records
    known = {offset for offset, _ in records}
    lines = block.decode("utf-8", "replace").split("\n")
    added = []
    for offset, line in enumerate(lines):
        if _TRACEBACK not in line or (end := _traceback_end(lines, offset)) is None:
            continue
        at, groups = end
        is_chained = any("above exception" in one for one in lines[at : at + _CHAIN_LINES])
        if at in known or is_chained or groups["type"].endswith(_OTHER_TYPES):
            continue
        known.add(at)
        text = visible_text(lines[at][:LINE_CHARS_MAX])
        found = book.find("job", text, "exception.code")
        if found is not None and found.message.role == "cause":
            record = make_record("exception", text, groups | {"kind": "code"}, year)
            added.append((at, msgspec.structs.replace(record, entry=found.message)))
    return sorted(records + added, key=lambda one: one[0]) if added else records


def _traceback_end(lines: list[str], first: int) -> tuple[int, dict[str, str]] | None:
    """Return the line of a traceback's exception, with its type and message."""
    prefix = lines[first].partition(_TRACEBACK)[0]
    for at in range(first + 1, min(first + _TRACEBACK_LINES_MAX, len(lines))):
        if not lines[at].startswith(prefix):
            continue  # of another rank
        said = lines[at][len(prefix) : LINE_CHARS_MAX].rstrip()
        if not said.startswith(" "):
            match = _EXCEPTION.fullmatch(said) if at > first + 1 else None
            return (at, match.groupdict("")) if match else None
    return None
