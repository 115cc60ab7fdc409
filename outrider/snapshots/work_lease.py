"""A file-based lease: one rank does a task for all, and another takes over if it stops.

The lease (a `WorkLease`) is a file `<name>.<number>`; whoever creates it holds it, and writes a
note into it whenever it makes progress. The others read that one file. If the note stops changing,
or the lease was given up, they compete for the next number. Two ranks may do the task at once, so
it has to be safe to repeat: the lease saves work, and guards nothing.
"""

import contextlib
import os
from pathlib import Path
from typing import Final

#: How long the first rank's note may stay unchanged. It doubles for the next ones, or storage that
#: is merely slow would draw in one rank after another.
STALE_SECONDS: Final = 2.0
_DOUBLINGS_MAX: Final = 4
_GIVEN_UP: Final = b"given up"


class WorkLease:
    """One rank's view of a turn. Only its own clock is used: those of nodes differ.

    Attributes:
        is_mine: this rank has the turn.
    """

    def __init__(self, path: Path) -> None:
        self.is_mine = False
        self._stem = path
        self._number = 0
        self._notes = 0
        self._seen: bytes | None = None
        self._seen_at = 0.0

    @property
    def name(self) -> str:
        """What distinguishes this lease from the others in its folder."""
        return self._stem.name

    @property
    def note(self) -> bytes:
        """What the rank that has the turn wrote last; it may be empty or partially written."""
        return (self._seen or b"").partition(b"\n")[2]

    def take(self, now: float) -> bool:
        """Take the turn if it is free; return whether this rank has it. Raises OSError."""
        while not self.is_mine:
            try:
                text = self._path.read_bytes()
            except FileNotFoundError:
                self._path.parent.mkdir(parents=True, exist_ok=True)
                with contextlib.suppress(FileExistsError):
                    self._path.touch(exist_ok=False)
                    self.is_mine = True
                continue
            if text != self._seen:
                self._seen = text
                self._seen_at = now
            timeout_seconds = STALE_SECONDS * 2 ** min(self._number, _DOUBLINGS_MAX)
            if text != _GIVEN_UP and now - self._seen_at < timeout_seconds:
                break
            self._number += 1
            self._seen = None
        return self.is_mine

    def advance(self, note: bytes = b"") -> None:
        """Show the others that this rank is at work, if it has the turn."""
        self._notes += 1
        self._write(b"%d\n%s" % (self._notes, note))

    def give_up(self) -> None:
        """Let the next rank take over at once."""
        self._write(_GIVEN_UP)
        self.is_mine = False

    @property
    def _path(self) -> Path:
        return self._stem.with_name(f"{self._stem.name}.{self._number}")

    def _write(self, text: bytes) -> None:
        if self.is_mine:
            with contextlib.suppress(OSError):  # the others take over
                descriptor = os.open(self._path, os.O_WRONLY | os.O_TRUNC)
                with os.fdopen(descriptor, "wb") as file:
                    file.write(text)
