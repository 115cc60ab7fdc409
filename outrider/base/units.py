"""Format sizes, durations and dates in the same way in all commands, reports and pages."""

from datetime import UTC, datetime
from typing import Final

_SIZE_UNITS: Final = (("PB", 1e15), ("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3))
_TIME_UNITS: Final = (("d", 86_400), ("h", 3600), ("min", 60))


def size_text(size_bytes: float) -> str:
    """Return a size with a decimal prefix, as `1.23 GB`."""
    for unit, unit_bytes in _SIZE_UNITS:
        if size_bytes >= unit_bytes:
            return f"{size_bytes / unit_bytes:.2f} {unit}"
    return f"{size_bytes:.0f} B"


def duration_text(seconds: float, *, decimals: int = 1) -> str:
    """Return a duration in the largest unit of which it has at least two, as `90.0 min`.

    Seconds always have one decimal.
    """
    for unit, unit_seconds in _TIME_UNITS:
        if seconds >= 2 * unit_seconds:
            return f"{seconds / unit_seconds:.{decimals}f} {unit}"
    return f"{seconds:.1f} s"


def date_text(wall: float, *, seconds: bool = True) -> str:
    """Return a Unix time in UTC as `2026-03-01 02:30:00`, for a text that names the zone itself."""
    return f"{datetime.fromtimestamp(wall, UTC):%Y-%m-%d %H:%M{':%S' if seconds else ''}}"


def utc_text(wall: float, *, seconds: bool = True) -> str:
    """Return a Unix time as `2026-03-01 02:30:00 UTC`."""
    return f"{date_text(wall, seconds=seconds)} UTC"


def rfc3339_text(wall: float) -> str:
    """Return a Unix time as `2026-03-01T02:30:00Z`, for programs."""
    return f"{datetime.fromtimestamp(wall, UTC):%Y-%m-%dT%H:%M:%SZ}"
