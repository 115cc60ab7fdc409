"""Handle files that mix input kinds: a job's output after `dmesg`, a log after a scrape."""

import io
import re
from collections import deque
from collections.abc import Iterator
from typing import BinaryIO, Final

from detectors.inspect.input.kinds import guess_kind, is_machine_report
from detectors.inspect.input.sources import Source
from outrider.parsers.kernel.kernel_log import has_prefixes
from outrider.parsers.text.rules import LINE_CHARS_MAX
from outrider.parsers.training.scanner import parse_line

#: The last lines of another kind that are kept of one file.
LINES_MAX: Final = 20_000
#: What begins a job's output. A traceback behind a tag or an indent is that of a service.
_JOB: Final = re.compile(
    r"^(?:\d\S+ | *\d+: )?Traceback \(most|\[rank ?\d+\]|NCCL WARN |(?:step|iter).{1,200} loss\b"
    r"|^[\w.]+Error: "
)
#: A block without any of these has no such line.
_JOB_WORDS: Final = (b"Traceback (most", b"[rank", b"NCCL WARN ", b" loss", b"Error: ")
#: Classes that no missing driver, service or mount explains.
_HARDWARE_FAULTS: Final = (
    "gpu.ecc",
    "gpu.nvlink",
    "gpu.fallen",
    "gpu.driver_hang",
    "storage.errors",
)
#: A comment or a sample, also a damaged one, or one behind the name of its machine.
_METRICS_LINE: Final = re.compile(
    r"\s*(?:#|[\w:]*\w(?:\{|(?: \S+)?(?: \d+)?\s*$))"
    r"|[\w.-]+: (?:# |[A-Za-z]+_\w+(?:\{| \S+\s*$))"
)


class OtherLines:
    """Collects the lines of another kind while a kernel log, metrics or flight records are read."""

    def __init__(self, source: Source, kind: str) -> None:
        self._source = source
        self._lines: deque[tuple[int, str]] = deque(maxlen=LINES_MAX)
        self._in_job = False
        if kind == "metrics":
            source.on_block = self._read_scrape
        elif kind == "dump" and source.head_text.startswith("{"):
            source.on_block = self._read_records
        elif kind == "kmsg" and has_prefixes(source.head_text):
            source.on_block = self._read_kernel_log
        elif kind == "kmsg":
            source.on_block = self._read_output_of_tools

    def _read_scrape(self, first: int, block: bytes) -> None:
        self._lines.extend(
            numbered for numbered in _numbered(first, block) if not _METRICS_LINE.match(numbered[1])
        )

    def _read_records(self, first: int, block: bytes) -> None:
        self._lines.extend(
            numbered for numbered in _numbered(first, block) if is_machine_report(numbered[1])
        )

    def _read_output_of_tools(self, first: int, block: bytes) -> None:
        """Keep a job's hardware errors; its other errors may follow from what the tools report."""
        if any(map(_begins_job, _lines_with_words(block))):
            self._lines.extend(
                numbered for numbered in _numbered(first, block) if _blames_hardware(numbered[1])
            )

    def _read_kernel_log(self, first: int, block: bytes) -> None:
        # One pass rules out most blocks, of which all lines begin as the first does: `Mar`, `[12`.
        start = block[:3]
        is_year = b"20" in start  # a job's lines may begin with it too
        line = block[:LINE_CHARS_MAX].partition(b"\n")[0].decode("utf-8", "replace")
        if (
            not is_year
            and is_machine_report(line)
            and not re.search(rb"\n(?!%b|$)" % re.escape(start), block)
        ):
            self._in_job = False
            return
        if not self._in_job and not any(map(_begins_job, _lines_with_words(block))):
            return
        for number, line in _numbered(first, block):
            if is_machine_report(line):
                self._in_job = False
            elif self._in_job or _begins_job(line) or (self._lines and line[0].isalpha()):
                self._in_job = True
                self._lines.append((number, line))

    def excerpt(self) -> tuple[str, Source] | None:
        """Return the kind of the lines and an input of them; None if they are not a log."""
        if not self._lines:
            return None
        if len(self._lines) == LINES_MAX:
            self._source.note_gap(
                f"mixes two kinds, and only the last {LINES_MAX} lines of one were analyzed: "
                "split the file"
            )
        excerpt = _Excerpt(self._source, dict(self._lines))
        if guess_kind(excerpt) == "kmsg" and guess_kind(self._source) != "kmsg":
            return "kmsg", excerpt
        is_jobs = any(_JOB.search(line) for _, line in self._lines)
        return ("train_log", excerpt) if is_jobs or len(self._lines) == LINES_MAX else None


def _begins_job(line: str) -> bool:
    return _JOB.search(line) is not None and not is_machine_report(line)


def _blames_hardware(line: str) -> bool:
    record = parse_line(line) if _begins_job(line) else None
    entry = record.entry if record else None
    return entry is not None and entry.log == "job" and entry.fault.startswith(_HARDWARE_FAULTS)


def _lines_with_words(block: bytes) -> Iterator[str]:
    for word in _JOB_WORDS:
        end = 0
        while (at := block.find(word, end)) >= 0:
            start = block.rfind(b"\n", 0, at) + 1
            end = block.find(b"\n", at) + 1 or len(block)
            yield block[start:end][:LINE_CHARS_MAX].decode("utf-8", "replace").rstrip()


def _numbered(first: int, block: bytes) -> Iterator[tuple[int, str]]:
    lines = enumerate(block.decode("utf-8", "replace").split("\n"), first)
    return ((number, line[:LINE_CHARS_MAX]) for number, line in lines if line.strip())


class _Excerpt(Source):
    """Some lines of an input, with the numbers that they have there."""

    def __init__(self, whole: Source, lines: dict[int, str]) -> None:
        self._lines = sorted(lines.items())
        super().__init__(whole.path, file=whole.file)

    def _open(self) -> BinaryIO:
        return io.BytesIO("".join(f"{line}\n" for _, line in self._lines).encode())

    def blocks(self) -> Iterator[bytes]:
        """Yield the lines, with empty ones in place of all others."""
        parts = []
        before = 1
        for number, line in self._lines:
            parts.append("\n" * (number - before) + line)
            before = number
        yield "".join([*parts, "\n"]).encode()
