"""Split a log to which several starts of a job were appended.

An attempt ends with a launcher's report of an exit. The other nodes' errors follow that report too,
so a new attempt needs proof: a launcher starts again, the rank that died first dies again, or srun
reports the exit of one task again.
"""

import io
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice, pairwise
from typing import Final

from detectors.inspect.input.sources import Source
from detectors.inspect.input.spool import InputSpool
from outrider.parsers.text.prefixes import Stamp, seconds_between, stamp
from outrider.parsers.training.run_boundaries import RunBoundary, find_boundaries

#: torchrun's report may quote a whole traceback above the line that closes it.
_REPORT_LINES_MAX: Final = 200
#: A launcher reports the first exits; of later ones, no more are remembered.
_DEATHS_MAX: Final = 1000
#: Lines at each end of a file in which a time stamp is looked for.
_STAMP_LINES_MAX: Final = 50


@dataclass(slots=True)
class LogOutline:
    """What is known of a file before it is parsed.

    Attributes:
        parts: the lines of each attempt, the earliest first.
        job_id: the scheduler's number of the job, if the text names it.
        deaths: process -> what tells its end in the newest attempt from its end in another job.
        period: the first and the last time stamp.
    """

    source: Source
    parts: list[Source] = field(default_factory=list)
    job_id: str | None = None
    deaths: dict[str, str] = field(default_factory=dict)
    period: tuple[Stamp, Stamp] | None = None


def outline_log(source: Source, spool: InputSpool) -> LogOutline:
    """Read a file once, and return its outline. The parts of a split file go to the spool."""
    outline = LogOutline(source)
    if not source.can_read_again:
        source = source.part(spool.add(source.blocks()), source.first_line)
    finder = _BoundaryFinder(outline)
    for number, block in source.numbered_blocks():
        for marker in find_boundaries(block, number):
            finder.add(marker)
    outline.period = _period(source)
    outline.parts = list(_cut(source, finder.boundaries, spool)) if finder.boundaries else [source]
    return outline


class _BoundaryFinder:
    """Follows the markers of a file, and notes the first line of each later attempt."""

    def __init__(self, outline: LogOutline) -> None:
        self.boundaries: list[int] = []
        self._outline = outline
        self._begin_attempt()

    def _begin_attempt(self) -> None:
        self._first_dead_rank: str | None = None
        #: Whether that rank had died when the launcher reported an exit.
        self._is_death_reported = False
        self._exit: RunBoundary | None = None
        self._exit_stamp: Stamp | None = None
        self._last_task_line = 0
        self._outline.deaths.clear()

    def add(self, line: RunBoundary) -> None:
        if (boundary := self._boundary(line)) is not None:
            self.boundaries.append(boundary)
            self._begin_attempt()
        if line.kind == "job_id":
            self._outline.job_id = line.subject
        elif line.kind == "traceback":
            self._first_dead_rank = self._first_dead_rank or line.subject
        elif line.kind == "error":
            self._note_death(line, line.text.partition(f"[{line.subject}]")[2].strip())
        elif line.kind == "exit":
            self._exit = line
            if line.subject.startswith("task"):
                self._last_task_line = line.line
            self._exit_stamp = stamp(line.text) or self._exit_stamp
            self._is_death_reported = self._first_dead_rank in self._outline.deaths
            self._note_death(line, self._outline.source.name)  # no other file has a copy of it
        elif line.kind == "rule" and self._is_in_report(line):
            self._exit = line

    def _boundary(self, marker: RunBoundary) -> int | None:
        """Return the first line of a new attempt, if a marker proves that one has begun."""
        if self._exit is None or marker.line == self._exit.line:
            return None
        if marker.kind == "start":
            # An earlier start is another node's, in files that were joined.
            is_earlier = (seconds_between(self._exit_stamp, stamp(marker.text)) or 0.0) < 0
            return None if is_earlier else marker.line
        if marker.subject.startswith("task") and marker.subject in self._outline.deaths:
            return self._last_task_line + 1 if marker.line > self._last_task_line + 1 else None
        dies_again = marker.kind == "traceback" and marker.subject == self._first_dead_rank
        return self._exit.line + 1 if dies_again and self._is_death_reported else None

    def _is_in_report(self, marker: RunBoundary) -> bool:
        """Return whether a line is shortly below the last rank that torchrun's report lists."""
        last = self._exit
        is_near = last is not None and marker.line - last.line <= _REPORT_LINES_MAX
        return last is not None and is_near and last.subject.startswith("rank")

    def _note_death(self, marker: RunBoundary, identity: str) -> None:
        if marker.subject and len(self._outline.deaths) < _DEATHS_MAX:
            self._outline.deaths.setdefault(marker.subject, identity)


def _period(source: Source) -> tuple[Stamp, Stamp] | None:
    first_lines = source.head_text.split("\n", _STAMP_LINES_MAX)[:_STAMP_LINES_MAX]
    last_lines = (text for _, text in islice(source.last_lines(), _STAMP_LINES_MAX))
    first = next(filter(None, map(stamp, first_lines)), None)
    last = next(filter(None, map(stamp, last_lines)), None)
    return (first, last) if first and last else None


def _cut(source: Source, boundaries: list[int], spool: InputSpool) -> Iterator[Source]:
    """Yield the parts of a file that begin at its first line and at each boundary."""
    lines = (line for block in source.blocks() for line in io.BytesIO(block))
    for first, end in pairwise([source.first_line, *boundaries, None]):
        assert first is not None
        yield source.part(spool.add(islice(lines, end and end - first)), first)
