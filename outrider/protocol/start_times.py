"""When a rank passed each point of its start. It writes that into its launcher's notes.

They follow the other notes (`launcher_notes`) at `OFFSET`: for each `Mark` the time, and how much
of the time until then was spent in imports, in nanoseconds of CLOCK_MONOTONIC. 0: not reached.
Then come 1 + the number of the first and of the newest step that the SDK has finished. The launcher
clears them all before each start. Standard library only.
"""

import contextlib
import mmap
import os
import struct
import time
from collections.abc import Callable, Iterator
from enum import IntEnum
from typing import Final, NamedTuple

from outrider.protocol.launcher_notes import NOTES_VARIABLE

OFFSET: Final = 256
_ENTRY: Final = struct.Struct("<qq")


class Mark(IntEnum):
    """A point of a rank's start. `OPTIMIZER`: the newest one was created."""

    PROCESS = 0
    OPTIMIZER = 1
    RESTORE_BEGIN = 2
    RESTORE_END = 3
    FIRST_STEP = 4
    LAST_STEP = 5


class Moment(NamedTuple):
    """The time of a mark, and the time in imports until then. Nanoseconds."""

    ns: int = 0
    imports_ns: int = 0


_STEPS_OFFSET: Final = OFFSET + len(Mark) * _ENTRY.size
_SIZE: Final = (len(Mark) + 1) * _ENTRY.size
_writers: list[tuple[mmap.mmap, Callable[[], int]]] = []


def clear_marks(descriptor: int) -> None:
    """Prepare the notes for a rank that starts. For the launcher."""
    os.pwrite(descriptor, bytes(_SIZE), OFFSET)


def read_marks(descriptor: int) -> dict[Mark, Moment]:
    """Return the marks that a rank has reached. For the launcher."""
    entries = _ENTRY.iter_unpack(os.pread(descriptor, _SIZE, OFFSET))
    return {mark: Moment(*entry) for mark, entry in zip(Mark, entries, strict=False) if entry[0]}


def read_steps(descriptor: int) -> tuple[int, int] | None:
    """Return a rank's first and newest step; None: it has reported none. For the launcher."""
    entry = os.pread(descriptor, _ENTRY.size, _STEPS_OFFSET)
    first, newest = _ENTRY.unpack(entry.ljust(_ENTRY.size, b"\0"))
    return (first - 1, newest - 1) if first and newest else None


def begin_marks(imports_ns: Callable[[], int]) -> None:
    """Let `set_mark` write from now on. For a new rank, before its script runs."""
    with (
        contextlib.suppress(KeyError, OSError, ValueError),
        open(os.environ[NOTES_VARIABLE], "r+b") as file,
    ):
        _writers.append((mmap.mmap(file.fileno(), OFFSET + _SIZE), imports_ns))


def set_mark(mark: Mark) -> None:
    """Note that this rank has reached a mark, if `outrider run` has started it."""
    for memory, imports_ns in _writers:
        _ENTRY.pack_into(memory, OFFSET + mark * _ENTRY.size, time.monotonic_ns(), imports_ns())


def note_step(step: int) -> None:
    """Note that this rank has finished a step, if `outrider run` has started it."""
    for memory, _ in _writers:
        first, _newest = _ENTRY.unpack_from(memory, _STEPS_OFFSET)
        _ENTRY.pack_into(memory, _STEPS_OFFSET, first or step + 1, step + 1)


@contextlib.contextmanager
def marked_restore() -> Iterator[None]:
    """Mark the beginning and the end of the SDK's restore."""
    set_mark(Mark.RESTORE_BEGIN)
    try:
        yield
    finally:
        set_mark(Mark.RESTORE_END)
