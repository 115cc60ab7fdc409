"""Extract kernel lines embedded in other logs and dumps, for the kernel log analysis."""

from dataclasses import replace
from typing import Final

from detectors.inspect.findings import EvidenceLine, Finding
from outrider.base.unknown_keys import Note, quiet

#: Put before a kernel message that was inside another line, to read as `dmesg -xt` prints it.
AS_KERNEL: Final = "kern  :warn  : "


class KernelLines:
    """Lines in memory, read like a source.

    Evidence gets the number that each line has in its log.
    """

    def __init__(self, lines: list[tuple[int, str | None, str]]) -> None:
        self.name = "kernel lines"
        self.file = None
        self._lines = lines
        self.head_text = self._text()[: 1 << 16].decode("utf-8", "replace")
        self.note: Note = quiet

    def _text(self) -> bytes:
        return "".join(f"{text}\n" for _, _, text in self._lines).encode()

    def numbered_blocks(self) -> list[tuple[int, bytes]]:
        """Return all lines as one block."""
        return [(1, self._text())]

    def moved(self, found: Finding) -> Finding:
        """Return the finding with the evidence's true line numbers."""
        return replace(found, evidence=tuple(self.moved_line(line) for line in found.evidence))

    def moved_line(self, line: EvidenceLine) -> EvidenceLine:
        """Return a line of evidence with its true number and file."""
        known = 0 < line.line <= len(self._lines)
        number, file, _ = self._lines[line.line - 1] if known else (line.line, None, "")
        return replace(line, line=number, file=file, text=line.text.removeprefix(AS_KERNEL))
