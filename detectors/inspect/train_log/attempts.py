"""Split a log to which several runs were appended. No later stage asks whether a run followed.

The errors of other ranks follow the end of a run too, so a new attempt needs proof: another job id,
a launcher that starts again, a process that dies again, or a training that begins again.
"""

import io
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, islice, pairwise
from typing import Final, NamedTuple

from detectors.inspect.input.sources import Source
from detectors.inspect.input.spool import InputSpool
from detectors.inspect.train_log.restarts import STAMP_LINES_MAX, EndFilter, RestartFinder
from outrider.parsers.text.prefixes import Stamp, seconds_between, stamp
from outrider.parsers.training.run_boundaries import RunBoundary, find_boundaries

#: torchrun's report may quote a whole traceback above the line that closes it.
_REPORT_LINES_MAX: Final = 200
#: Lines between two notices of a scheduler about one end.
_NOTICE_LINES_MAX: Final = 2
#: A launcher reports the first exits; of later ones, no more are remembered.
_DEATHS_MAX: Final = 1000
#: The launchers of one attempt wait for each other, and sites set time-outs of up to two hours.
_RENDEZVOUS_SECONDS_MAX: Final = 2.5 * 3600


class LogPart(NamedTuple):
    """The lines of one attempt in a file, and the id of its job if they name one."""

    source: Source
    job_id: str | None
    #: Rotated files with the earlier lines of the attempt.
    rotated: tuple[Source, ...] = ()


@dataclass(frozen=True, slots=True)
class LogOutline:
    """What is known of a file before it is parsed.

    Attributes:
        parts: the earliest first.
        deaths: process -> what tells its end in the newest attempt from its end in another job.
        period: the first and the last time stamp.
    """

    source: Source
    parts: list[LogPart]
    deaths: dict[str, str]
    period: tuple[Stamp, Stamp] | None


def outline_log(source: Source, spool: InputSpool, ends: EndFilter) -> LogOutline:
    """Read a file once, and return its outline. The parts of a split file go to the spool."""
    if not source.can_read_again:
        source = source.part(spool.add(source.blocks()), source.first_line)
    finder = _BoundaryFinder(source)
    restarts = RestartFinder(ends)
    for (number, block), (_, below) in pairwise(chain(source.numbered_blocks(), [(0, b"")])):
        markers = [*find_boundaries(block, number), *restarts.feed(block, number, below)]
        for marker in sorted(markers, key=lambda marker: (marker.line, marker.kind == "exit")):
            finder.add(marker)
    for marker in restarts.close(source):
        finder.add(marker)
    parts = list(_cut(source, finder.close(), spool))
    return LogOutline(source, parts, finder.deaths, period_of(source))


class _BoundaryFinder:
    """Follows the markers of a file, and notes the first line of each attempt."""

    def __init__(self, source: Source) -> None:
        self._name = source.name
        #: The first line of each attempt -> the id of its job.
        self._starts: dict[int, str | None] = {}
        self._begin_attempt(source.first_line)

    def _begin_attempt(self, line: int) -> None:
        self.deaths: dict[str, str] = {}
        self._start = line
        self._job_id: str | None = None
        #: The last line of the scheduler's notices about the job's end.
        self._job_end = 0
        self._first_dead_rank: str | None = None
        #: Whether that rank had died when the launcher reported an exit.
        self._is_death_reported = False
        self._exit: RunBoundary | None = None
        self._exit_stamp: Stamp | None = None
        self._launch_stamp: Stamp | None = None
        self._last_task_line = 0
        self._has_launcher = False
        #: Where the program ran again, unless a launcher shows that it had several processes.
        self._reruns: list[int] = []

    def close(self, end: int | None = None) -> dict[int, str | None]:
        """End the present attempt above a line or with the file, and return all so far."""
        reruns = [] if self._has_launcher else self._reruns
        for line in (self._start, *reruns):
            if end is None or line < end:
                self._starts[line] = None if 0 < self._job_end < line else self._job_id
        return self._starts

    def add(self, line: RunBoundary) -> None:
        if (boundary := self._boundary(line)) is not None:
            self.close(boundary)
            self._begin_attempt(boundary)
        if line.kind in ("job_start", "job_end"):
            self._job_id = line.subject or self._job_id
            self._job_end = line.line if line.kind == "job_end" else 0
        elif line.kind == "rerun" and line.after >= self._start:
            self._reruns.append(max(line.after, self._job_end) + 1)
        elif line.kind == "start":
            self._launch_stamp = stamp(line.text) or self._launch_stamp
        elif line.kind == "traceback":
            self._first_dead_rank = self._first_dead_rank or line.subject
        elif line.kind == "error":
            self._note_death(line, line.text.partition(f"[{line.subject}]")[2].strip())
        elif line.kind == "exit":
            self._note_exit(line)
        elif line.kind == "rule" and self._is_in_report(line):
            self._exit = line
        self._has_launcher |= line.kind in ("start", "exit") and "*** JOB " not in line.text

    def _note_exit(self, line: RunBoundary) -> None:
        self._exit = line
        if line.subject.startswith("task"):
            self._last_task_line = line.line
            if self._job_end and line.line - self._job_end <= _NOTICE_LINES_MAX:
                self._job_end = line.line
        self._exit_stamp = stamp(line.text) or self._exit_stamp
        self._is_death_reported = self._first_dead_rank in self.deaths
        self._note_death(line, self._name)  # no other file has a copy of it

    def _boundary(self, marker: RunBoundary) -> int | None:
        """Return the first line of a new attempt, if a marker proves that one has begun."""
        if marker.kind == "restart" and marker.after >= self._start:
            ends = (self._job_end, self._exit.line if self._exit else 0)
            return max([marker.after, *(end for end in ends if end < marker.line)]) + 1
        if marker.kind in ("job_start", "job_end"):
            return self._start_of_other_job(marker)
        if marker.kind == "start" and self._exit is None:
            waited_seconds = seconds_between(self._launch_stamp, stamp(marker.text)) or 0.0
            return marker.line if waited_seconds > _RENDEZVOUS_SECONDS_MAX else None
        if self._exit is None or marker.line == self._exit.line:
            return None
        if marker.kind == "start":
            # An earlier start is another node's, in files that were joined.
            is_earlier = (seconds_between(self._exit_stamp, stamp(marker.text)) or 0.0) < 0
            return None if is_earlier else marker.line
        if marker.subject.startswith("task") and marker.subject in self.deaths:
            return self._last_task_line + 1 if marker.line > self._last_task_line + 1 else None
        dies_again = marker.kind == "traceback" and marker.subject == self._first_dead_rank
        return self._exit.line + 1 if dies_again and self._is_death_reported else None

    def _start_of_other_job(self, marker: RunBoundary) -> int | None:
        if not marker.subject or self._job_id in (None, marker.subject):
            return None
        if marker.kind == "job_start":
            return marker.line
        # The components of a heterogeneous job have ids of their own, and end together.
        return self._job_end + 1 if 0 < self._job_end < marker.line - 1 else None

    def _is_in_report(self, marker: RunBoundary) -> bool:
        """Return whether a line is shortly below the last rank that torchrun's report lists."""
        last = self._exit
        is_near = last is not None and marker.line - last.line <= _REPORT_LINES_MAX
        return last is not None and is_near and last.subject.startswith("rank")

    def _note_death(self, marker: RunBoundary, identity: str) -> None:
        if marker.subject and len(self.deaths) < _DEATHS_MAX:
            self.deaths.setdefault(marker.subject, identity)


def period_of(source: Source) -> tuple[Stamp, Stamp] | None:
    """Return the first and the last time stamp near the ends of a file that has been read."""
    first_lines = source.head_text.split("\n", STAMP_LINES_MAX)[:STAMP_LINES_MAX]
    last_lines = (text for _, text in islice(source.last_lines(), STAMP_LINES_MAX))
    first = next(filter(None, map(stamp, first_lines)), None)
    last = next(filter(None, map(stamp, last_lines)), None)
    return (first, last) if first and last else None


def _cut(source: Source, starts: dict[int, str | None], spool: InputSpool) -> Iterator[LogPart]:
    """Yield the parts of a file that begin at these lines."""
    if len(starts) == 1:
        yield LogPart(source, starts[source.first_line])
        return
    lines = (line for block in source.blocks() for line in io.BytesIO(block))
    for first, end in pairwise([*sorted(starts), None]):
        assert first is not None
        content = spool.add(islice(lines, end and end - first))
        yield LogPart(source.part(content, first), starts[first])
