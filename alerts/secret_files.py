"""Tokens and addresses that are secret: read from files, never shown."""

from pathlib import Path

from outrider.base.errors import InputError
from outrider.base.user_text import decode


def read_token(path: str) -> str:
    """Return the token in `path`; empty for an empty path.

    Raises:
        InputError: the file cannot be read or is empty.
    """
    return read_lines(path)[0] if path else ""


def read_lines(path: str) -> tuple[str, ...]:
    """Return the lines of `path` without empty lines and comments.

    Raises:
        InputError: the file cannot be read, is world-readable, or holds nothing.
    """
    try:
        text = decode(Path(path).read_bytes())
        mode = Path(path).stat().st_mode
    except OSError as error:
        raise InputError(f"cannot be read: {error.strerror}", file=path) from None
    if "\ufffd" in text:  # `check_decoded` would show a part of the secret
        raise InputError("is not UTF-8 text", file=path)
    if mode & 0o004:
        message = f"is world-readable (mode {mode & 0o777:03o}): chmod 600"
        raise InputError(message, file=path)
    stripped = (line.strip() for line in text.splitlines() if not line.startswith("#"))
    lines = tuple(line for line in stripped if line)
    if not lines:
        raise InputError("is empty", file=path)
    return lines
