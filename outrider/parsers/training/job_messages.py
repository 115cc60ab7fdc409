"""Match a parsed line of a training log with its entry in the catalogue of messages."""

from collections.abc import Callable
from typing import Final

import msgspec

from outrider.catalogue.message_book import KnownMessage, MessageBook, MessageMatch, MessageRole
from outrider.parsers.text.mentions import is_source_code, without_mentions
from outrider.parsers.text.prefixes import visible_text
from outrider.parsers.text.rules import TEXT_CHARS_MAX, Record, make_record
from outrider.parsers.training.error_rules import REPEATED_TYPE
from outrider.signals import Signal

#: Role of an entry -> kind of the record of its line.
_KINDS: Final[dict[MessageRole, str]] = {
    "cause": "cause",
    "consequence": "teardown",
    "progress": "progress",
    "end": "finished",
    "success": "finished",
    "harmless": "harmless",
}
#: Reports about the machine, which the rules for machines judge.
_MACHINE_REPORTS: Final = frozenset(
    {"gpu_report", "host_report", "switch_report", "xid_report", "carrier_report"}
)
#: Forms whose fields say more than that the line is a cause.
_KEPT: Final = frozenset({"exception", "cuda_error"})
#: Forums and editors make the quotes of a pasted exception typographic.
_PLAIN_QUOTES: Final = str.maketrans("\u2018\u2019\u201c\u201d", "''\"\"")


def with_entry(
    record: Record | None, line: str, book: MessageBook, year: int, above: Callable[[], str] = str
) -> Record | None:
    """Return the record of a line with its entry; None if no parser and no entry matches the line.

    Args:
        record: what a parser has read of the line.
        above: returns the lines shortly above it.
    """
    if record is not None and record.kind in _MACHINE_REPORTS:
        return record
    found = _find(record, line, book, above)
    if found is not None and (stripped := without_mentions(visible_text(line))) != line:
        found = _find(record, stripped, book, above)
    is_end = found.message.role == "end" if found else record is not None and record.kind == "done"
    if is_end and is_source_code(visible_text(line)):
        return None
    if found is None:
        return record
    entry, parts = found
    if record is not None and record.kind == "ib_completion" and _is_about_the_job(entry):
        return record  # a library passes on the fabric's error inside its own message
    if entry.is_state and entry.role == "cause":
        record = make_record("diagnosis", visible_text(line), dict(parts), year)
        return msgspec.structs.replace(record, entry=entry)
    keeps_form = record is not None and (entry.forms or entry.before_steps or record.kind in _KEPT)
    if record is None or not (keeps_form and entry.role == "cause"):
        kind = "setup" if entry.before_steps else _KINDS[entry.role]
        record = make_record(kind, visible_text(line), dict(parts), year)
    return msgspec.structs.replace(record, entry=entry)


def _is_about_the_job(entry: KnownMessage) -> bool:
    return entry.fault.startswith("job.") and "ib_completion" not in entry.forms


def _find(
    record: Record | None, line: str, book: MessageBook, above: Callable[[], str]
) -> MessageMatch | None:
    of_machine = book.find("service", line)
    state = of_machine if of_machine is not None and of_machine.message.is_state else None
    if record is None:
        return state or book.find("job", line, "", above) or of_machine
    if record.kind != "exception":
        return state or book.find("job", line, record.kind, above)
    line = REPEATED_TYPE.sub(r"\g<type>\g<colon>", line).translate(_PLAIN_QUOTES)
    raised = book.find("job", line, f"exception.{record.details.kind}", above)
    # A state ends no job, but an exception that reports it does.
    is_of_part = raised is not None and raised.message.fault.startswith("gpu.")
    return raised if is_of_part else state or raised


def is_machine_state(line: str, book: MessageBook) -> bool:
    """Return whether a tool describes a fault of its machine in this line."""
    found = book.find("service", without_mentions(visible_text(line)))
    return found is not None and found.message.is_state and found.message.role == "cause"


def error_signal(record: Record, t: float, *, node: str | None, job: str | None) -> Signal | None:
    """Return the signal `rank_error` of a line that may say why its rank ends, or None."""
    entry = record.entry
    if entry is None or entry.role != "cause" or entry.log != "job":
        return None
    return Signal(
        t=t,
        kind="rank_error",
        node=node,
        job=job,
        rank=record.rank,
        data={"message": entry.name},
        text=record.text[:TEXT_CHARS_MAX],
        source="log",
    )
