"""Take the output of `nvidia-smi -q` out of a job's log, and judge it as a report."""

import re
from dataclasses import dataclass, field
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.findings import Finding
from detectors.inspect.input.sources import Source
from detectors.inspect.reports.analysis import judge, with_prompts
from outrider.parsers.text.prefixes import origin
from outrider.parsers.tools.report_fields import Field, ReportError, read_query

#: A report of eight GPUs has under 3,000 lines.
_LINES_MAX: Final = 100_000
#: A report is over after so many lines in a row that are not its own.
_OTHERS_MAX: Final = 50
_TITLE: Final = re.compile(r"(?<!=)=+NVSMI LOG=")
#: A GPU's address, a field or a heading. A job's own indented lines are none of these.
_OWN_LINE: Final = re.compile(
    r"GPU [\dA-Fa-f]{4,8}:[\dA-Fa-f:.]+\s*|(?: {4})*[A-Z][\w ()/-]{0,60} {2,}: .*"
    r"|(?: {4})+[A-Z][\w ()/-]{0,60}(?: : .*)?\s*"
)


@dataclass(slots=True)
class _Report:
    """`indent`: the width of the label before each of its lines, as `srun --label` prints one."""

    node: str | None
    indent: int
    lines: list[tuple[int, str]] = field(default_factory=list)


class NvidiaSmiSections:
    """Collects the reports of a file while it is read as a log, which gets empty lines instead."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._reports: list[_Report] = []
        #: Node and rank -> the report that it is printing.
        self._open: dict[tuple[str | None, int | None], _Report] = {}
        self._count = 0
        self._last = 0
        #: The lines with the command, by their numbers.
        self._prompts: dict[int, str] = {}
        source.on_block = self._read

    def _read(self, first: int, block: bytes) -> bytes:
        if not (self._open or b"=NVSMI LOG=" in block):
            return block
        lines = block.split(b"\n")
        for at, raw in enumerate(lines):
            if self._takes(first + at, raw.decode("utf-8", "replace")):
                lines[at] = b""
        return b"\n".join(lines)

    def _takes(self, number: int, line: str) -> bool:
        if number > self._last + _OTHERS_MAX:
            self._open.clear()
        if number <= _LINES_MAX and "nvidia-smi -" in line:
            self._prompts[number] = line
        title = _TITLE.search(line) if "=NVSMI LOG=" in line else None
        if not (title or self._open) or self._count >= _LINES_MAX:
            return False  # the rest is judged line by line
        who = origin(line)
        if title:
            self._reports.append(_Report(who.node, title.start()))
            self._open[who.node, who.rank] = self._reports[-1]
        report = self._open.get((who.node, who.rank))
        if report is None or not (title or _OWN_LINE.fullmatch(line, report.indent)):
            return False
        report.lines.append((number, line[report.indent :]))
        self._count += 1
        self._last = number
        return True

    def findings(self, context: Context) -> list[Finding] | None:
        """Return one finding for each GPU that a report shows as not healthy; None: no report."""
        fields: list[Field] = []
        for report in self._reports:
            numbers, lines = zip(*report.lines, strict=True)
            try:
                for own in read_query("\n".join(lines)):
                    line = numbers[own.line - 1]
                    fields.append(own._replace(line=line, title_line=numbers[0], node=report.node))
            except ReportError as error:
                self._source.note_gap(str(error))
        if not fields:
            return None
        last = min(fields[-1].title_line, _LINES_MAX)
        text = "\n".join(self._prompts.get(at, "") for at in range(1, last + 1))
        return judge(with_prompts(fields, text, self._source, context), context)
