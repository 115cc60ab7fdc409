"""The words that are known to be public: those that Outrider itself is shipped with."""

import builtins
import errno
import json
import os
import re
import signal
import tomllib
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

import outrider.catalogue

_TERM: Final = re.compile(r"[\w./+-]*\w")
_ESCAPE: Final = re.compile(r"\\[A-Za-z]")
#: The catalogue's examples have made-up hosts, users and paths, which real ones may equal.
_EXAMPLE_TERM_PATTERN: Final = re.compile(r"[A-Za-z_]{4,}|[A-Za-z]+(?:-[A-Za-z]+)+")
SOURCE_FILE: Final = re.compile(r"\w{2,}\.(?:cc|cpp|cu|cuh|c|h|hpp)")


class Vocabulary(NamedTuple):
    """Public words in lower case. `public_words.toml` describes all fields but `words`."""

    words: frozenset[str]
    packages: frozenset[str]
    libraries: frozenset[str]
    code_names: frozenset[str]
    fields: frozenset[str]
    number_labels: frozenset[str]
    units: frozenset[str]
    secret_names: frozenset[str]


@cache
def vocabulary() -> Vocabulary:
    """Return the words of the catalogue, of Python and of the system. A site's are not public."""
    listed = tomllib.loads(Path(__file__).with_name("public_words.toml").read_text("utf-8"))
    lists = {name: frozenset(text.split()) for name, text in listed.items()}
    terms = {*dir(builtins), *signal.Signals.__members__, *errno.errorcode.values()}
    terms.update(term for code in errno.errorcode for term in _TERM.findall(os.strerror(code)))
    for key, text in _catalogue_texts():
        for term in _TERM.findall(_ESCAPE.sub(" ", text) if key == "pattern" else text):
            if SOURCE_FILE.fullmatch(name := term.rpartition("/")[2]):
                terms.add(name)
            if key not in ("examples", "not_examples") or _EXAMPLE_TERM_PATTERN.fullmatch(term):
                terms.add(term)
    words = {term.lower() for term in terms if re.search("[A-Za-z]", term)}
    lists["number_labels"] |= lists["fields"]
    words.update(*(lists[name] for name in ("words", "packages", "number_labels", "units")))
    return Vocabulary(**lists | {"words": frozenset(words)})


def _catalogue_texts() -> Iterator[tuple[str, str]]:
    folder = Path(outrider.catalogue.__file__).parent
    for file in folder.rglob("*.toml"):
        yield from _texts("", tomllib.loads(file.read_text("utf-8")))
    for file in folder.glob("*.jsonl"):
        yield from _texts("", list(map(json.loads, file.read_text("utf-8").splitlines())))


def _texts(key: str, value: Any) -> Iterator[tuple[str, str]]:
    """Yield each text in nested tables and lists, with the key that it is under."""
    if isinstance(value, str):
        yield key, value
    elif isinstance(value, list):
        for item in value:
            yield from _texts(key, item)
    elif isinstance(value, dict):
        for name, item in value.items():
            yield from _texts(name, item)
