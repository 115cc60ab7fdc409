"""Parse times as people type them: `7d`, `90m`, `2026-03-01T02:30`, `1 March 2026 2:30 pm`."""

import re
import warnings
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from typing import Final

lazy import dateutil.parser

from outrider.base.errors import InputError

_UNIT_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 604_800}
_PART: Final = r"(\d{1,9}(?:\.\d{1,9})?) ?([smhdw])"
#: Day and month in either order, and then the year.
_DAY_AND_MONTH: Final = re.compile(r"(?<![\d./:-])(\d\d?)([./-]) ?(\d\d?)\2 ?\d\d")
#: dateutil takes `UTC+2` as POSIX does, for two hours behind.
_BEFORE_OFFSET: Final = re.compile(r"(?:UTC|GMT)(?=[+-]\d)")


def moment(text: str, now: float) -> float:
    """Return the Unix time that a text names, never before 1970.

    Args:
        text: `now`, a time before now such as `30d` or `1h30m`, or what `read_date` takes.
        now: the Unix time from which a span counts back.

    Raises:
        InputError: the text is none of these.
    """
    typed = text.strip()
    if typed == "now":
        return now
    if re.fullmatch(f"(?:{_PART} ?){{1,5}}", typed):
        parts = re.findall(_PART, typed)
        return max(0.0, now - sum(float(count) * _UNIT_SECONDS[unit] for count, unit in parts))
    try:
        return max(0.0, read_date(typed, is_day_first([typed])))
    except ValueError:
        raise InputError(
            f"{typed[:40]!r} is not a time: write a span such as 12h or 7d, or a date such as "
            "2026-03-01 or 2026-03-01T02:30"
        ) from None


def is_day_first(dates: Iterable[str]) -> bool | None:
    """Return whether dates such as `01/02/2026` begin with the day; None: they do not agree on it.

    A number above 12 is a day, and with dots the day comes first.
    """
    orders = set()
    for found in filter(None, map(_DAY_AND_MONTH.search, dates)):
        if int(found[3]) > 12:
            orders.add(False)
        elif int(found[1]) > 12 or found[2] == ".":
            orders.add(True)
    return orders.pop() if len(orders) == 1 else None


def read_date(text: str, day_first: bool | None) -> float:
    """Return the Unix time of a date with or without a time of day; local time if it has no zone.

    Args:
        day_first: from `is_day_first`, for all dates of the same source.

    Raises:
        ValueError: it is no whole date, or has two readings.
    """
    with suppress(ValueError, OverflowError, OSError):
        return datetime.fromisoformat(text).timestamp()
    found = _DAY_AND_MONTH.search(text)
    if found and day_first is None and int(found[1]) != int(found[3]):
        raise ValueError(f"{text[:40]!r} may begin with the day or the month: write 2026-03-01")
    text = _BEFORE_OFFSET.sub("", text)
    with (
        suppress(ValueError, ArithmeticError, OSError, dateutil.parser.UnknownTimezoneWarning),
        warnings.catch_warnings(action="error", category=dateutil.parser.UnknownTimezoneWarning),
    ):
        # What the text lacks is taken from the default, so two defaults give two dates.
        first, second = (
            dateutil.parser.parse(text, default=default, dayfirst=bool(found and day_first))
            for default in (datetime(2000, 1, 1), datetime(2004, 3, 2))
        )
        if first == second:
            return first.timestamp()
    raise ValueError(f"{text[:40]!r} is not a date such as 2026-03-01 02:30+01:00")
