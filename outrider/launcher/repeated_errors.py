"""Recognize an error that recurs after a restart and that, by the catalogue, no restart fixes."""

import re
from typing import Final

#: Characters of an exception that are sent to the coordinator.
ERROR_CHARS_MAX: Final = 1000
#: An attempt that runs for this long shows that its restart has helped, seconds.
HELPED_SECONDS: Final = 3600.0

#: An exception as Python prints it, behind the tag that PyTorch adds.
_EXCEPTION: Final = re.compile(r"(?:\[rank\d+\]: ?)?((?:\w+\.)*\w*(?:Error|Exception): .+)")
_NO_DIGITS: Final = str.maketrans("", "", "0123456789")


def last_exception(lines: list[str]) -> str:
    """Return the last exception among a rank's last lines; empty if there is none."""
    matches = (_EXCEPTION.match(line[:ERROR_CHARS_MAX]) for line in reversed(lines))
    return next((match[1] for match in matches if match), "")


def incurable_message(error: str, before: str, *, on_any_node: bool = False) -> str | None:
    """Return the name of an error's entry, if the error has come back and no restart can help.

    Args:
        error, before: the exceptions that ended this attempt and the one before it.
        on_any_node: a restart on other nodes must be as useless.
    """
    if not error or error.translate(_NO_DIGITS) != before.translate(_NO_DIGITS):
        return None
    # Parsers and catalogue take tenths of a second to load; a first restart must not wait for that.
    from outrider.parsers.training.scanner import parse_line

    record = parse_line(error)
    entry = record.entry if record is not None else None
    if entry is None or entry.role != "cause" or entry.log != "job" or entry.is_restarted:
        return None
    return entry.name if entry.is_of_all_ranks or not on_any_node else None
