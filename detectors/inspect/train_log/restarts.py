"""Find the split's markers in a program's own output, for runs that no launcher announces."""

import re
from collections.abc import Iterator
from typing import Final

from detectors.inspect.input.result_lines import continues_after
from detectors.inspect.input.sources import Source
from detectors.inspect.train_log.epochs import is_next_epoch, with_epoch_headings
from detectors.inspect.train_log.rank_comparison import signature
from detectors.inspect.train_log.records import (
    EXITS,
    LATE_STEPS_MAX,
    STARTS,
    STEPS_TO_RECOVER,
    LogRecord,
)
from detectors.inspect.train_log.trouble import is_trouble, may_end_run
from outrider.catalogue.message_book import MessageBook
from outrider.parsers.text.line_filter import DECIMAL, FORMS_MAX
from outrider.parsers.text.prefixes import Stamp, seconds_between, stamp
from outrider.parsers.text.rules import Record
from outrider.parsers.training.run_boundaries import RunBoundary
from outrider.parsers.training.scanner import Scanner
from outrider.parsers.training.tracebacks import Traceback, parse_tracebacks

#: Output that is further apart is not of one run. Two machines' clocks may differ by time zones.
APART_SECONDS: Final = 27 * 3600.0
#: Lines that are searched for a time stamp.
STAMP_LINES_MAX: Final = 50

_BUFFERED_SECONDS_MAX: Final = 1500.0
_STEP_SIGN: Final = re.compile(rb"(?:loss|acc|iter|step|epoch)\w{0,8}\W{1,12}\d")
_DEATH_SIGN: Final = re.compile(rb"traceback \(|core dumped")
#: Reasons for a cancellation after which Slurm may start the job again, under the same id.
_REQUEUES: Final = ("requeued", "preempted", "node_failure")
_MAIN_FUNCTIONS: Final = ("<module>", "_run_module_as_main")


class EndFilter:
    """Finds lines that may end a run. It parses one line of each form, once for all files."""

    def __init__(self, book: MessageBook) -> None:
        self.scanner = Scanner(book=book)
        self._ends: dict[int, LogRecord | None] = {}

    def first_line_to_parse(self, block: bytes, *, is_whole: bool) -> int | None:
        """Return the index of the first line of a block that the split needs.

        None: no run ends in it; or it is all that is left of its file, and no other run follows.
        """
        forms = list(map(hash, block.translate(None, DECIMAL).split(b"\n")))
        lines = block.split(b"\n")
        samples = dict(zip(forms, lines, strict=True))
        if len(self._ends) > FORMS_MAX:
            self._ends.clear()
        if new := [form for form in samples if form not in self._ends]:
            self._ends |= dict.fromkeys(new)
            for at, record in self.scanner.feed(b"\n".join(samples[form] for form in new)):
                if may_end_run(event := LogRecord(at, None, record, None)):
                    self._ends[new[at]] = event
        ends = {form: end for form in samples if (end := self._ends[form])}
        if not ends or not is_whole or any(map(_is_failed_start, ends.values())):
            return 0 if ends else None
        first = forms.index(next(iter(ends)))
        rest = b"\n".join(lines[first + 1 :]).lower()
        if _STEP_SIGN.search(rest):
            return 0
        # The steps above the end are only compared with steps below it.
        return max(0, first - STAMP_LINES_MAX) if _DEATH_SIGN.search(rest) else None


class RestartFinder:
    """Follows one file for a training that begins again, and a program that dies again."""

    def __init__(self, ends: EndFilter) -> None:
        self._ends = ends
        self._before = b""
        self._is_before_read = True
        #: The newest record that may have ended a run, until training follows it.
        self._end: LogRecord | None = None
        #: The last time stamp at or shortly above it.
        self._end_stamp: Stamp | None = None
        self._steps_since = 0
        self._has_begun_again = False
        #: The number and the line of each rank's last step in the present epoch.
        self._steps: dict[int | None, tuple[int, str]] = {}
        self._epoch = ""
        self._is_end_in_epoch = False
        #: The last exception that has ended a program without a rank.
        self._death: LogRecord | None = None
        #: Whether the scheduler has ended the job to start it again, and no run has followed yet.
        self._is_requeued = False
        #: The line in which a launcher last reported an exit, and the steps since.
        self._exit_line = 0
        self._steps_since_exit = 0

    def feed(self, block: bytes, first_line: int, below: bytes) -> Iterator[RunBoundary]:
        """Yield the markers of a block; `below` is the next one."""
        # Parsing is slow, so a block is read only if another run may follow an end in it.
        is_whole = not (below or self._death)
        start = (
            0
            if self._end or self._exit_line
            else self._ends.first_line_to_parse(block, is_whole=is_whole)
        )
        if start == 0 and not self._is_before_read:  # it has the last steps
            yield from self._read(self._before, first_line - self._before.count(b"\n"), b"")
        if start is not None:
            rest = block.split(b"\n", start)[-1]
            above = block.removesuffix(rest) or self._before
            yield from self._read(rest, first_line + start, above)
        self._before = block
        self._is_before_read = start is not None

    def close(self, source: Source) -> Iterator[RunBoundary]:
        """Yield a marker if a first step, or results in a custom format, follow the last error."""
        end = self._end
        if end and self._has_begun_again and self._steps_since:
            yield RunBoundary(end.line, "restart", after=end.line)
        has_trained = self._steps or self._is_end_in_epoch
        if end and end.is_program_error and not has_trained and continues_after(source, end.line):
            yield RunBoundary(end.line, "rerun", after=end.line)

    def _read(self, block: bytes, first_line: int, before: bytes) -> Iterator[RunBoundary]:
        records = self._ends.scanner.feed(block, before)
        outline = self._ends.scanner.outline()
        tracebacks = parse_tracebacks(block, outline, before)
        handled = {line for found in tracebacks if found.is_handled for line in found.lines}
        uncaught = {found.lines[-1]: found for found in tracebacks if _ends_program(found)}
        lines = block.split(b"\n")
        searched = 0
        for offset, record in with_epoch_headings(block, outline, records):
            event = LogRecord(first_line + offset, None, record, None)
            if event.kind in ("finished", "done") and self._steps_since_exit >= STEPS_TO_RECOVER:
                yield from self._after_exit(event.line)
            if record.step is not None or record.kind == "progress":
                if not (self._exit_line and self._is_from_before_end(lines[offset])):
                    yield from self._progress(record, event.line)
            elif record.kind in STARTS:
                is_prepared = self._end and self._end.kind == "cause" and not self._steps
                self._has_begun_again |= not is_prepared
            elif may_end_run(event) and offset not in handled:
                # A task that ends without a step or an error may have only prepared the run.
                has_run = self._steps or (self._end and self._end.kind != "task_exit")
                if (
                    self._exit_line
                    or event.kind == "elastic_exit"
                    or (event.kind in EXITS and has_run)
                ):
                    self._exit_line, self._steps_since_exit = event.line, 0
                is_stopped = self._end is not None and not is_trouble(self._end)
                is_of_next_run = self._is_requeued and offset in uncaught and event.is_program_error
                above = lines[max(searched, offset - STAMP_LINES_MAX) : offset + 1]
                searched = offset + 1
                is_of_next_run |= self._seconds_since_end(above) > APART_SECONDS and bool(
                    event.cause
                )
                if self._end and (is_of_next_run or (is_stopped and _is_failed_start(event))):
                    self._is_requeued = False
                    yield RunBoundary(event.line, "restart", after=self._end.line)
                if offset in uncaught and uncaught[offset].rank is None:
                    yield from self._died(event)
                self._has_begun_again &= self._end is not None
                self._is_requeued |= event.details.kind in _REQUEUES
                self._end = event
                self._is_end_in_epoch = bool(self._epoch)
                self._steps_since = 0
            elif "poch" in record.text:
                if is_next_epoch(self._epoch, record.text):
                    self._steps.clear()
                self._epoch = record.text

    def _after_exit(self, line: int) -> Iterator[RunBoundary]:
        """Yield a new run: a dead one prints only a buffer of steps, and no regular end."""
        yield RunBoundary(line, "restart", after=self._exit_line)
        self._exit_line = self._steps_since_exit = 0

    def _is_from_before_end(self, line: bytes) -> bool:
        """Return whether a buffer has held a line back. A greater gap may be one of time zones."""
        when = stamp(line.decode("utf-8", "replace"))
        return 0 < (seconds_between(when, self._end_stamp) or 0.0) < _BUFFERED_SECONDS_MAX

    def _seconds_since_end(self, lines: list[bytes]) -> float:
        """Note the time of the lines up to an end, and return the time since the end before."""
        before = self._end_stamp if self._end else None
        stamps = (stamp(line.decode("utf-8", "replace")) for line in reversed(lines))
        self._end_stamp = next(filter(None, stamps), before)
        return seconds_between(before, self._end_stamp) or 0.0

    def _died(self, event: LogRecord) -> Iterator[RunBoundary]:
        """Handle the end of a program. The processes of one run die alike, or lose their peer."""
        before = self._death
        self._death = event
        is_own = event.is_program_error or (event.cause is not None and event.cause.is_catch_all)
        if (
            before
            and is_own
            and signature(before) != signature(event)
            and not before.names_hardware
        ):
            yield RunBoundary(event.line, "rerun", after=before.line)

    def _progress(self, record: Record, line: int) -> Iterator[RunBoundary]:
        has_finished = self._end is not None and self._end.kind == "finished"
        if (step := record.step) is not None:
            last, text = self._steps.get(record.rank, (-1, ""))
            if step.is_evaluation or step.number == last:
                return
            if step.number is None:
                self._has_begun_again |= has_finished
            else:
                self._has_begun_again |= step.number < last and not is_next_epoch(text, record.text)
                self._steps[record.rank] = (step.number, record.text)
        self._steps_since += 1
        self._steps_since_exit += bool(self._exit_line)
        if self._steps_since_exit >= LATE_STEPS_MAX:
            yield from self._after_exit(line)
        may_be_late = has_finished and not self._has_begun_again
        if self._end and self._steps_since >= (LATE_STEPS_MAX if may_be_late else STEPS_TO_RECOVER):
            if self._has_begun_again or has_finished or self._is_requeued:
                yield RunBoundary(line, "restart", after=self._end.line)
                self._exit_line = self._steps_since_exit = 0
            self._end = None
            self._is_requeued = False


def _ends_program(traceback: Traceback) -> bool:
    """Return whether an exception has left the main module of its process."""
    frames = traceback.exceptions[-1].frames if traceback.exceptions else []
    return bool(frames) and frames[0].function in _MAIN_FUNCTIONS


def _is_failed_start(event: LogRecord) -> bool:
    """Return whether a record is an error that a program can only meet when it starts."""
    names = ("wrong_arguments", "source_not_parsed", "program_not_found")
    return event.cause is not None and event.cause.name in names
