"""The limit on levels of lists and tables in decoded input.

Python's own limit is the size of a thread's stack. What one thread decodes within that, another may
fail to compare, print or encode.
"""

import gc
import json
from collections.abc import Callable
from typing import Any, Final

#: Levels of lists, tables or elements that every reader takes. Real files have fewer than 20.
NESTING_MAX: Final = 100
TOO_DEEP: Final = f"is too deeply nested: the limit is {NESTING_MAX} levels"


class TooDeepError(ValueError):
    """Input has more than `NESTING_MAX` levels."""

    def __init__(self) -> None:
        super().__init__(TOO_DEEP)


def check_depth(*values: object) -> None:
    """Raise `TooDeepError` unless decoded lists, dictionaries and scalars are within the limit."""
    level = list(values)
    for _ in range(NESTING_MAX):
        if not (level := gc.get_referents(*level)):  # the members of all containers, in one call
            return
    if any(isinstance(value, dict | list) for value in level):
        raise TooDeepError


def decode_within_limit[Text](decode: Callable[[Text], Any], text: Text) -> Any:
    """Return `decode(text)`. Raises `TooDeepError`, and what `decode` raises."""
    try:
        value = decode(text)
    except RecursionError:
        raise TooDeepError from None
    check_depth(value)
    return value


def load_json(text: str | bytes) -> Any:
    """Return a JSON document. Raises `TooDeepError` or another ValueError."""
    return decode_within_limit(json.loads, text)


def load_json_at(text: str, start: int) -> tuple[Any, int]:
    """Return the JSON value at an offset, and the offset of its end. Raises as `load_json`."""
    try:
        value, end = json.JSONDecoder().raw_decode(text, start)
    except RecursionError:
        raise TooDeepError from None
    check_depth(value)
    return value, end
