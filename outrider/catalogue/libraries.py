"""Facts about particular libraries, other than their messages; read from `libraries.toml`."""

import tomllib
from functools import cache
from pathlib import Path

import msgspec


class HandledTracebacks(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Texts by which a traceback is known not to have ended its process.

    Attributes:
        headings: in the line above it.
        exceptions: in its exception.
        side_threads: in one of its lines, if it has ended a thread.
        warnings: patterns for a single line that quotes an error.
    """

    headings: tuple[str, ...]
    exceptions: tuple[str, ...]
    side_threads: tuple[str, ...]
    warnings: tuple[str, ...]


class HiddenNan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How a trainer prints a step that is not finite, where no rule for step lines sees it.

    Attributes:
        step: a text in each of its step lines.
        pattern: matches a step that is not finite.
        steps_to_agree: how many of the newest steps must match.
    """

    step: str
    pattern: str
    steps_to_agree: int


class Libraries(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of `libraries.toml`, whose comments describe the fields."""

    handled_tracebacks: HandledTracebacks
    hidden_nans: tuple[HiddenNan, ...]


@cache
def libraries() -> Libraries:
    """Return the contents of the file, which is read at the first use."""
    text = Path(__file__).with_suffix(".toml").read_text("utf-8")
    return msgspec.convert(tomllib.loads(text), Libraries)
