"""Read a TOML file into typed sections and report all errors, each with file, line and key."""

import functools
import re
import tomllib
import typing
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import msgspec

from outrider.base.errors import InputError, OutriderError
from outrider.base.json_types import JsonObject
from outrider.base.system.nesting import (
    TOO_DEEP,
    TooDeepError,
    decode_within_limit,
)
from outrider.base.unknown_keys import hint
from outrider.base.user_text import check_decoded, read_text

#: Position of a value: names of keys, and indexes in a list of tables.
KeyPath = tuple[str | int, ...]
#: Keys whose values are never shown.
_SECRET: Final = re.compile(r"secret|token|password|key", re.IGNORECASE)
#: One name in the header of a table, quoted (`policy.faults."node.lost"`) or not.
_NAME: Final = re.compile(r"""\"[^\"]*\"|'[^']*'|[\w-]+""")
#: Start of an error from a section's own checks that names a key: `port must be ..`,
#: `port is 0; allowed: ..`, `links[0].to: ..`, `faults."node.lost": ..`.
_NAMED_KEY: Final = re.compile(
    r"""(\w+(?:\.[\w-]+|\."[^"]+"|\[\d+\])*)(?:: | (?=must |is |needs ))"""
)


class ConfigError(OutriderError):
    """One or more errors in a configuration file, one line each."""

    def __init__(self, problems: list[InputError]) -> None:
        super().__init__("\n".join(str(problem) for problem in problems))
        self.problems = problems


def read_toml(path: Path) -> tuple[JsonObject, str]:
    """Return the content of a TOML file, and its text.

    Raises:
        InputError: the file cannot be read or is not TOML.
    """
    text = read_text(path)
    try:
        table = decode_within_limit(tomllib.loads, text)
    except tomllib.TOMLDecodeError as error:
        line = re.search(r"at line (\d+)", str(error))
        raise InputError(
            f"is not TOML: {error}", file=str(path), line=int(line[1]) if line else None
        ) from None
    except TooDeepError:
        raise InputError(TOO_DEEP, file=str(path)) from None
    except ValueError:
        raise InputError("has a huge number", file=str(path)) from None
    check_decoded(table, str(path))
    return table, text


def load_sections(
    path: Path | None, sections: dict[str, type[msgspec.Struct]]
) -> dict[str, msgspec.Struct]:
    """Read a TOML file into one struct for each section.

    Args:
        path: TOML file, or None for the defaults.
        sections: table name -> struct type. Other tables are errors.

    Returns:
        Section name -> struct. A section that is not in the file has its defaults.

    Raises:
        InputError: the file cannot be read.
        ConfigError: the file has errors; the exception lists all of them.
    """
    table, text = read_toml(path) if path else ({}, "")
    return build_sections(table, sections, str(path), text)


def build_sections(
    table: JsonObject, sections: dict[str, type[msgspec.Struct]], file: str, text: str
) -> dict[str, msgspec.Struct]:
    """Convert the content of a file as `load_sections` does; `file` and `text` are for errors."""
    loader = _Loader(file, text)
    for name in table.keys() - sections.keys():
        loader.report_unknown((name,), sections)
    loaded = {
        name: loader.build(struct, table.get(name, {}), (name,))
        for name, struct in sections.items()
    }
    loader.raise_problems()
    return loaded


def load_struct[S: msgspec.Struct](
    table: Any, struct: type[S], file: str, text: str = "", path: KeyPath = ()
) -> S:
    """Convert a table to a struct.

    Args:
        file, text: name and text of the file, for error messages.
        path: position of the table in the file.

    Raises:
        ConfigError: the table has errors; the exception lists all of them.
    """
    loader = _Loader(file, text)
    value = loader.build(struct, table, path)
    loader.raise_problems()
    return typing.cast(S, value)


class _Loader:
    """Converts the tables of one file and collects the errors."""

    def __init__(self, file: str, text: str) -> None:
        self._file = file
        self._text = text
        self._problems: list[InputError] = []

    def raise_problems(self) -> None:
        """Raise ConfigError if there were errors."""
        if self._problems:
            raise ConfigError(
                sorted(self._problems, key=lambda problem: (problem.line or 0, str(problem)))
            )

    def report(self, path: KeyPath, message: str, position: str = "") -> None:
        """Add an error; `position` is that of an element within the value."""
        line = line_of(self._text, path)
        key = (key_name(path) + position) or None
        self._problems.append(InputError(message, file=self._file, line=line, key=key))

    def report_unknown(self, path: KeyPath, known: Iterable[str]) -> None:
        """Add an error for a key that does not exist."""
        self.report(path, f"unknown key; {hint(str(path[-1]), list(known))}")

    def build(self, struct: type[msgspec.Struct], table: Any, path: KeyPath) -> Any:
        """Convert a table field by field, because msgspec reports only the first error."""
        if not isinstance(table, dict):
            self.report(path, "must be a table")
            return None
        before = len(self._problems)
        fields = {field.encode_name: field for field in _fields(struct)}
        values: dict[str, Any] = {}
        for name, raw in table.items():
            if name in fields:
                values[fields[name].name] = self._convert(fields[name].type, raw, (*path, name))
            else:
                self.report_unknown((*path, name), fields)
        for name, field in fields.items():
            if field.required and name not in table:
                self.report((*path, name), "is missing")
        if len(self._problems) > before:
            return None
        try:
            return struct(**values)
        except (ValueError, TypeError) as error:
            key, message = _split_key(str(error), fields)
            self.report((*path, *key), message)
            return None

    def _convert(self, kind: Any, raw: Any, path: KeyPath) -> Any:
        if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
            return self.build(kind, raw, path)
        if (struct := _element(kind)) is not None:
            if typing.get_origin(kind) is tuple and isinstance(raw, list):
                return tuple(self.build(struct, item, (*path, i)) for i, item in enumerate(raw))
            if typing.get_origin(kind) is dict and isinstance(raw, dict):
                return {name: self.build(struct, item, (*path, name)) for name, item in raw.items()}
        try:
            return msgspec.convert(raw, kind, strict=True)
        except msgspec.ValidationError as error:
            # msgspec ends its message with the position inside a list or table.
            message, _, position = str(error).partition(" - at `$")
            if not position:
                shown = "" if _SECRET.search(str(path[-1])) else f" (is {raw!r})"
                message += _choices(kind) or shown
            self.report(path, message, position.rstrip("`"))
            return None


def _split_key(message: str, fields: Iterable[str]) -> tuple[KeyPath, str]:
    """Return the key that an error of a section's own checks names, and the rest of the message."""
    if match := _NAMED_KEY.match(message):
        first, *rest = re.findall(r"""\[\d+\]|"[^"]+"|[\w-]+""", match[1])
        if first in fields:
            inner = (int(part[1:-1]) if part[0] == "[" else part.strip('"') for part in rest)
            return (first, *inner), message[match.end() :]
    return (), message


def _element(kind: Any) -> type[msgspec.Struct] | None:
    """Return the struct in a list of tables (`[[fleet.nodes]]`) or table of tables; else None."""
    if typing.get_origin(kind) not in (tuple, dict):
        return None
    element = typing.get_args(kind)[0 if typing.get_origin(kind) is tuple else 1]
    return element if isinstance(element, type) and issubclass(element, msgspec.Struct) else None


def key_name(path: KeyPath) -> str:
    """Return the name of a position, such as `fleet.nodes[3].rack`."""
    return "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in path).lstrip(
        "."
    )


def _choices(kind: Any) -> str:
    """Return the end of an error message that lists the possible values, if there is a list."""
    if typing.get_origin(kind) is not typing.Literal:
        return ""
    return f"; may be {', '.join(map(repr, typing.get_args(kind)))}"


def line_of(text: str, path: KeyPath) -> int | None:
    """Return the line of a key, or of the table around it; None if a text search finds neither."""
    lines = _lines_of_keys(text)
    found = (lines[path[:end]] for end in range(len(path), 0, -1) if path[:end] in lines)
    return next(found, None)


@functools.lru_cache(maxsize=1)
def _lines_of_keys(text: str) -> dict[KeyPath, int]:
    """Return the first line of each table and key; a large file is asked for thousands."""
    lines: dict[KeyPath, int] = {}
    section: KeyPath = ()
    counts: Counter[KeyPath] = Counter()
    for number, line in enumerate(text.splitlines(), 1):
        stripped = line.strip()
        if stripped.startswith("["):
            section = tuple(
                match[0].strip("\"'")
                for match in _NAME.finditer(stripped.strip("[").partition("]")[0])
            )
            if stripped.startswith("[["):
                counts[section] += 1
                section = (*section, counts[section] - 1)
            lines.setdefault(section, number)
        elif key := re.match(r"""(?:"([^"]*)"|([\w-]+))\s*[=.]""", stripped):
            lines.setdefault((*section, key[2] or key[1]), number)
    return lines


@functools.cache
def _fields(kind: type[msgspec.Struct]) -> tuple[msgspec.structs.FieldInfo, ...]:
    """Return the fields of a section; reading their types again for each node takes seconds."""
    return msgspec.structs.fields(kind)
