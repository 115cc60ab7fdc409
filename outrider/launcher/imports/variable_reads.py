"""Observe which environment variables Python code depends on.

Some libraries go through all variables for those with their prefix, as tqdm does. Such a scan
depends on the variables whose names begin with a string constant of the code that scans, or end
with one such as `_proxy`.
"""

import os
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any


@contextmanager
def variable_reads(
    on_read: Callable[[str], None], on_scan: Callable[[set[str]], None]
) -> Iterator[None]:
    """Call functions with each name that is looked up, and with the constants of each scan."""
    environment: Any = os.environ
    encode = environment.encodekey
    decode = environment.decodekey
    listed: dict[str, str] = {}

    def look_up(name: str) -> Any:
        if isinstance(name, str) and listed.get(name) is not name:
            on_read(name)
        return encode(name)

    def list_name(raw: bytes) -> str:
        name: str = decode(raw)
        if raw == next(iter(environment._data), raw):
            on_scan(_constants(sys._getframe(1)))
        listed[name] = name
        return name

    environment.encodekey = look_up
    environment.decodekey = list_name
    try:
        yield
    finally:
        environment.encodekey = encode
        environment.decodekey = decode


def is_scanned_for(name: str, constants: Collection[str]) -> bool:
    """Return whether a variable's first or last words are among the constants of a scan."""
    words = name.upper().split("_")
    parts = (
        part for count in range(len(words)) for part in (words[: count + 1], ["", *words[count:]])
    )
    return any("_".join(part) in constants for part in parts)


def _constants(frame: FrameType | None) -> set[str]:
    """Return the strings in the code of a frame and its callers, up to that of their module."""
    found = {"="}  # no name has it, and it shows a scan without constants
    while frame is not None:
        for constant in frame.f_code.co_consts:
            for text in constant if isinstance(constant, tuple | frozenset) else (constant,):
                if isinstance(text, str):
                    words = text.upper().strip("^$*.").rstrip("_")
                    found.update((words, words.lstrip("_")))
        frame = frame.f_back if frame.f_code.co_name != "<module>" else None
    return found - {""}
