"""Read the output of `nvidia-smi -q` in a capture of several commands."""

import re
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.findings import Finding
from detectors.inspect.input.sources import Source
from detectors.inspect.reports.analysis import judge, with_prompts
from outrider.parsers.tools.report_fields import QUERY_LINE, Field, ReportError, read_query

#: A report of eight GPUs has under 3,000 lines.
_LINES_MAX: Final = 100_000
_COMMAND: Final = re.compile(rb"[$#] (?:sudo )?nvidia-smi (?:-q|--query|-a)(?![\w-])")
_TITLE: Final = "=NVSMI LOG="


class NvidiaSmiSections:
    """Collects the reports of a file while it is read as a log."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._has_command = False
        self._in_report = False
        self._lines: list[tuple[int, str]] = []
        #: The lines with the command, by their numbers.
        self._prompts: dict[int, str] = {}
        source.on_block = self._read

    def _read(self, first: int, block: bytes) -> None:
        self._has_command = self._has_command or _has_command(block)
        if not self._has_command or not (self._in_report or _TITLE.encode() in block):
            return
        for number, line in enumerate(block.decode("utf-8", "replace").split("\n"), first):
            self._in_report = _TITLE in line or (self._in_report and bool(QUERY_LINE.match(line)))
            if self._in_report and len(self._lines) <= _LINES_MAX:
                self._lines.append((number, line))
            elif number <= _LINES_MAX and "nvidia-smi -" in line:
                self._prompts[number] = line

    def findings(self, context: Context) -> list[Finding] | None:
        """Return one finding for each GPU that a report shows as not healthy; None: no report."""
        fields: list[Field] = []
        try:
            for field in read_query("\n".join(line for _, line in self._lines)):
                line, title = (self._lines[at - 1][0] for at in (field.line, field.title_line))
                fields.append(field._replace(line=line, title_line=title))
        except ReportError as error:
            self._source.note_gap(str(error))
        if len(self._lines) > _LINES_MAX:
            self._source.note_gap(f"has over {_LINES_MAX} lines of reports: split it")
        if not fields:
            return None
        numbers = range(1, max((field.title_line for field in fields), default=0) + 1)
        text = "\n".join(self._prompts.get(at, "") for at in numbers)
        return judge(with_prompts(fields, text, self._source, context), context)


def _has_command(block: bytes) -> bool:
    return b"nvidia-smi -" in block and _COMMAND.search(block) is not None
