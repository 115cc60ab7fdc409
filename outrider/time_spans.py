"""Parse the times given to `--since` and `--until`: `7d`, `90m`, `2026-03-01T02:30`."""

import re
from datetime import datetime
from typing import Final

from outrider.errors import InputError

_UNIT_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 604_800}
_PART: Final = r"(\d{1,9}(?:\.\d{1,9})?) ?([smhdw])"


def moment(text: str, now: float) -> float:
    """Return the Unix time that a text names, never before 1970.

    Args:
        text: `now`, a time before now such as `30d` or `1h30m`, or an ISO 8601 date with or
            without a time of day. It is local time unless it ends with a zone, such as `Z`.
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
        return max(0.0, datetime.fromisoformat(typed).timestamp())
    except ValueError, OverflowError, OSError:
        raise InputError(
            f"{typed[:40]!r} is not a time: write a span such as 12h or 7d, or a date such as "
            "2026-03-01 or 2026-03-01T02:30"
        ) from None
