"""Version numbers of stored formats; data that a later release has written is refused.

Data without a version has format 1. A reader never skips a later format as if it were damaged: it
would continue with an older state, and then write over the newer one.
"""

from outrider import __version__
from outrider.base.errors import InputError

#: How a line or a value without fields begins in any format but the first; its number follows.
MARK = "format="


class LaterFormatError(InputError):
    """Something was stored by a later release."""


def refusal(found: object, known: int) -> str:
    """Return why format `found` cannot be read by a reader of formats up to `known`, or empty."""
    if isinstance(found, int) and found <= known:
        return ""
    return (
        f"has format {str(found)[:20]}, and Outrider {__version__} reads formats up to {known}: "
        "use the release that wrote it, or a backup from before the upgrade"
    )


def check_format(found: object, known: int, what: str) -> None:
    """Raise LaterFormatError if `what` has a format above `known`."""
    if reason := refusal(found, known):
        raise LaterFormatError(reason, file=what)


def marked_format(start: str) -> int:
    """Return the format of a line or value, from its first characters."""
    if not start.startswith(MARK):
        return 1
    rest = start.removeprefix(MARK)[:9]
    return int(rest[: len(rest) - len(rest.lstrip("0123456789"))] or 1)
