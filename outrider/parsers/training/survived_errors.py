"""Drop errors that a program survived, so that they do not hide the later, fatal one.

Only errors of the program are left out, and only if another failure follows.
"""

import re
from collections.abc import Sequence
from typing import Final

from outrider.catalogue.libraries import libraries
from outrider.parsers.text.rules import LINE_CHARS_MAX, Record
from outrider.parsers.training.tracebacks import Traceback

#: A warning that quotes an error.
_WARNING: Final = r"^.{0,80}?(?:\bWARNING\b|Warning: |\bW\d{4} \d\d:).{0,200}?(?:Error|Failed): "
#: Failures that have no entry of their own.
_OTHER_FAILURES: Final = ("watchdog_timeout", "killed")
#: Errors of a block that are looked at.
_ERRORS_MAX: Final = 256


def without_survived(
    block: bytes, records: list[tuple[int, Record]], tracebacks: Sequence[Traceback]
) -> list[tuple[int, Record]]:
    """Return the records of a block without handled errors above a failure."""
    failures = {
        at: record
        for at, record in records
        if record.kind in _OTHER_FAILURES or (record.entry and record.entry.role == "cause")
    }
    own = [
        at
        for at, record in failures.items()
        if record.entry and record.entry.fault == "job.app_error"
    ]
    if not own or len(failures) < 2:
        return records
    lines = block.decode("utf-8", "replace").split("\n")
    known = libraries().handled_tracebacks
    warning = re.compile("|".join((_WARNING, *known.warnings)))
    in_handled = {
        line
        for traceback in tracebacks
        if traceback.is_handled
        for raised in traceback.exceptions
        for line in raised.lines[-1:]
    }
    handled = {
        at for at in own if at in in_handled or any(map(lines[at].__contains__, known.exceptions))
    }
    warned = {at for at in own[:_ERRORS_MAX] if warning.search(lines[at][:LINE_CHARS_MAX])}
    rest = failures.keys() - handled - warned
    last = max(rest, default=0)
    last_with_cause = max((at for at in rest if _has_own_cause(failures[at])), default=0)
    survived = {at for at in handled if at < last} | {at for at in warned if at < last_with_cause}
    return [(at, record) for at, record in records if at not in survived]


def _has_own_cause(record: Record) -> bool:
    """Return whether a failure says more than a name that a failed import has left undefined."""
    entry = record.entry
    if entry is None or entry.fault == "job.rank_exit":
        return False
    return not (entry.is_catch_all or entry.is_wrapper or entry.name == "value_is_none")
