"""Keep control characters in logs and names from reaching a terminal. Standard library only."""

import contextlib
import re
import sys
from collections.abc import Iterator
from typing import Any, Final, TextIO

#: Colours are allowed, but not concealed text. All other control characters are written as escapes,
#: except tab and line feed, and so are marks that change the direction of text.
_HARMFUL: Final = re.compile(
    r"\x1b(?!\[(?:(?:[0-4]|[39][0-7])(?:;|(?=m)))+m)"
    r"|\r(?!\n)"
    r"|[\x00-\x08\x0b\x0c\x0e-\x1a\x1c-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]"
)


def plain(text: object) -> str:
    """Return text without control characters, which could change the terminal's state."""
    return "".join(letter if letter.isprintable() else " " for letter in str(text))


def make_visible(text: str) -> str:
    """Return a text whose control characters are written as escapes."""
    return _HARMFUL.sub(lambda found: ascii(found[0])[1:-1], text)


class VisibleOutput:
    """A text stream that writes control characters as escapes.

    A terminal obeys them: a line of a log could change its title, clear it, or hide other lines.
    """

    # With any other values click writes past this class, to the stream's buffer.
    encoding = "utf-8"
    errors = "replace"

    def __init__(self, stream: TextIO) -> None:
        self.unescaped = stream

    def write(self, text: str) -> int:
        """Write a text."""
        encoding = self.unescaped.encoding or self.encoding
        return self.unescaped.write(make_visible(text).encode(encoding, "replace").decode(encoding))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.unescaped, name)


@contextlib.contextmanager
def visible_output() -> Iterator[None]:
    """Write control characters on standard output and standard error as escapes."""
    with (
        contextlib.redirect_stdout(VisibleOutput(sys.stdout)),
        contextlib.redirect_stderr(VisibleOutput(sys.stderr)),
    ):
        yield
