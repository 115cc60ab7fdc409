"""Report unknown keys of user-written files, so that a misspelt key is not ignored silently. Pure.

The configuration refuses unknown keys (`outrider.config.loader`). Formats that may grow (traces,
the context of `inspect`) are read nevertheless, and each key is reported once:
`FILE:LINE: KEY: unknown key, ignored ..; did you mean ..?`
"""

import re
import typing
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import msgspec

from outrider.base.errors import InputError

#: Receives a warning: one line without a newline.
Note = Callable[[str], None]
#: What is allowed somewhere: a table's keys, a list's elements (`[shape]`), or None: anything.
type Shape = "dict[str, Shape] | list[Shape] | None"
_INDEX = re.compile(r"\[\d+\]")
#: Different unknown keys reported of one file: a file of another kind has a thousand.
KEYS_MAX = 20


def quiet(_text: str) -> None:
    """Discard a warning. A `Note` for callers without a user."""


def hint(name: str, known: Iterable[str]) -> str:
    """Return the nearest known name, or all of them."""
    names = sorted(known)
    import difflib  # every agent reads a configuration, and would keep it in memory

    near = difflib.get_close_matches(name, names, 1)
    return f"did you mean {near[0]!r}?" if near else f"known: {', '.join(names)}"


def shape_of(kind: Any) -> Shape:
    """Return the keys that a type allows: those of a struct, also inside a list."""
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return {field.encode_name: shape_of(field.type) for field in msgspec.structs.fields(kind)}
    element = next(iter(typing.get_args(kind)), None)
    inside = shape_of(element) if typing.get_origin(kind) in (tuple, list) else None
    return [inside] if inside is not None else None


def unknown_keys(raw: Any, shape: Shape, path: str = "") -> Iterator[tuple[str, str]]:
    """Yield (path, hint) of all keys that a shape does not have, in file order."""
    if isinstance(shape, list) and isinstance(raw, list):
        for index, item in enumerate(raw):
            yield from unknown_keys(item, shape[0], f"{path}[{index}]")
    elif isinstance(shape, dict) and isinstance(raw, dict):
        for name, value in raw.items():
            here = f"{path}.{name}" if path else str(name)
            if name in shape:
                yield from unknown_keys(value, shape[name], here)
            else:
                yield here, hint(str(name), shape)


class UnknownKeys:
    """Reports each unknown key of one file once, where it occurs first."""

    def __init__(self, file: str, note: Note) -> None:
        self._file = file
        self._note = note
        self._reported = set[str]()

    def report(self, found: Iterable[tuple[str, str]], line: int | None) -> None:
        """Report keys as `unknown_keys` yields them."""
        for key, near in found:
            name = _INDEX.sub("[]", key)  # the same key in each of a thousand nodes is one mistake
            if name in self._reported or len(self._reported) > KEYS_MAX:
                continue
            self._reported.add(name)
            message = f"unknown key, ignored here and in all other places; {near}"
            if len(self._reported) > KEYS_MAX:
                message = "unknown key, and more that are not reported: is this the right file?"
            self._note(str(InputError(message, file=self._file, line=line, key=key)))
