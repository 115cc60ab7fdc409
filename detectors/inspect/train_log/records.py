"""Parse training logs into records, grouped into failure episodes.

Between two episodes the job made progress.

Several files are merged by their timestamps; the kernel's own lines are kept apart. Memory is
bounded: an episode keeps a limited number of records of each kind, a log a limited number of
episodes; the rest is counted.
"""

import re
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence, Set
from dataclasses import dataclass, field
from itertools import islice
from math import inf
from typing import Final

import msgspec

from detectors.inspect.context import Context
from detectors.inspect.findings import EvidenceLine
from detectors.inspect.input.result_lines import (
    BUFFER_CHARS,
    script_reports_end,
    wrapper_reports_end,
)
from detectors.inspect.input.sources import Source
from detectors.inspect.input.unread import LineSample
from detectors.inspect.kernel.embedded_lines import AS_KERNEL
from detectors.inspect.train_log.epochs import is_next_epoch, with_epoch_headings
from detectors.inspect.train_log.logged_errors import LoggedErrors
from detectors.inspect.train_log.loss_regressions import RunEnding
from detectors.inspect.train_log.machines import Machines
from detectors.inspect.train_log.step_metrics import FILES_MAX, LogStepMetrics, is_of_last_epoch
from outrider.catalogue.message_book import MESSAGES, KnownMessage, MessageBook
from outrider.parsers.kernel.kernel_log import new_filter, relevant_lines
from outrider.parsers.kernel.service_messages import read_host_report
from outrider.parsers.text.kernel_log_prefix import (
    is_unread_report,
    split_record,
    split_wrapped,
)
from outrider.parsers.text.line_filter import LineFilter
from outrider.parsers.text.mentions import without_mentions
from outrider.parsers.text.prefixes import YEAR_UNKNOWN, last_message, origin, stamp, with_year
from outrider.parsers.text.rules import LINE_CHARS_MAX, Details, Record, StepLine, make_record
from outrider.parsers.training.job_messages import is_machine_state
from outrider.parsers.training.multiline_errors import with_multiline_reasons
from outrider.parsers.training.scanner import Scanner, parse_line
from outrider.parsers.training.tracebacks import (
    RaisedException,
    Traceback,
    TracebackFrame,
    parse_tracebacks,
)

#: Records of one kind that an episode keeps: causes are early, and floods repeat.
KEPT_PER_KIND: Final = 2000
#: Episodes kept; of a log with more, the first, the last and those about a part are analyzed.
EPISODES_MAX: Final = 200
#: Ranks, and nodes with their addresses, that are remembered.
RANKS_MAX = 200_000
NODES_MAX = 50_000
#: Step lines with growing step after the last sign of trouble that prove that the job continues.
#: One alone may be a line that was printed late.
STEPS_TO_RECOVER: Final = 2
#: An error that a step has followed so often is one that the program catches.
ROUNDS_TO_RECOVER: Final = 3
#: Losses without a growing step that prove the same. One step or epoch may print several.
LOSSES_TO_RECOVER: Final = 10
#: Step lines that a launcher may print after a line that came after them.
LATE_STEPS_MAX: Final = 200
#: Step lines kept after each other record when several files are merged.
STEPS_KEPT: Final = 3
#: Lines of the odd rank that are searched for a reason.
LAST_LINES: Final = 6
KERNEL_LINES_MAX: Final = 20_000

#: Kinds that report ordinary progress: they open no episode of trouble.
PROGRESS: Final = frozenset(
    {
        "step",
        "saved",
        "resumed",
        "fresh_start",
        "attempt",
        "address",
        "connected",
        "phase_eval",
        "phase_compile",
        "phase_checkpoint",
    }
)
#: Kinds after which the job starts from a snapshot, or from nothing.
STARTS: Final = frozenset({"resumed", "fresh_start", "attempt"})
#: Kinds about wrong results and loss scaling; they open no episode either.
RESULTS: Final = frozenset(
    {
        "rerun",
        "rerun_unexpected",
        "rerun_same_gpu",
        "scale_minimum",
        "nan_text",
        "replica_mismatch",
    }
)
#: Kinds that show where in the program an error below them occurred.
FRAMES: Final = frozenset(
    {"saving_frame", "starting_frame", "connecting_frame", "waiting_frame", "chained_frame"}
)
#: Kinds in which a launcher reports an exit.
EXITS: Final = ("elastic_exit", "task_exit")
#: Kinds that a rank prints which has waited for the others in vain.
WAITS: Final = frozenset(
    {
        "watchdog_timeout",
        "watchdog_status",
        "watchdog_blocking_wait",
        "desync_timeout",
        "gloo_timeout",
        "barrier_timeout",
    }
)
#: Kinds after which a rank is dead: one late step line does not prove that the job lives.
FATAL: Final = frozenset(
    {
        "teardown",
        "elastic_exit",
        "task_exit",
        "exception",
        "cause",
        "segfault",
        "nccl_error",
        "cuda_error",
        "elastic_closing",
        "cancelled",
        "slurm_oom",
        "node_failure",
        "stepd_terminated",
    }
)

#: Kinds that do not show whether a job is well.
_NEUTRAL_KINDS: Final = FRAMES | {
    "address",
    "process_place",
    "absent_rank",
    "harmless",
    "script_end",
    "epoch",
}

#: Kinds that are found by the text of an errno, which libraries also log when they try something.
_ERRNO_KINDS: Final = ("storage_error", "host_oom", "port_in_use", "peer_connect", "cause")
#: Messages that are the driver's whatever is before them; others have rules as ranks' lines.
_DRIVER_MESSAGES: Final = ("NVRM: ", "nvidia-nvswitch", "amdgpu ", "infiniband ")
#: What always matters in a job's log, also where no rule matches the rest of the line.
_SERIOUS_WORDS: Final = (
    b"Traceback (most recent call last)",
    b"NCCL ERROR",
    b"NCCL error",
    b"CUDA error",
    b"CUDA ERROR",
)
_SERIOUS: Final = re.compile(
    rb"Traceback \(most recent call last\)|NCCL (?:ERROR|error)\b"
    rb"|CUDA (?:ERROR|error)(?: ?[:=(\[]| \d| code| at | in )"
)
#: A collector's host tag before a kernel record: `[gn-7] [123.4] ..`, `gn-7: [123.4] ..`.
_HOST_BEFORE: Final = re.compile(r"\[?([A-Za-z][\w.-]{0,62})\]?:? +(?=[\[<\d])")
#: A collector that records who wrote the line: `[gn-7] kernel: NVRM: ..`, `2026-06-11 03:12:40 gn-7
#: kernel: [123.4] ..`.
_KERNEL_TAG: Final = re.compile(
    r"(?:\[?\d{4}-\d\d-\d\d[T ][\d:.,]{8,15}(?:Z|[+-]\d\d:?\d\d)?\]? +)?"
    r"(?:\[?([A-Za-z][\w.-]{0,62})\]?:? ?)?\[?kernel\]?:? +"
)
_SYSLOG_HOST: Final = re.compile(
    r"(?:[A-Z][a-z]{2} [ \d]\d [\d:.]{8,15}|\d{4}-\d\d-\d\dT\S{8,30}) ([\w.-]{1,63}) kernel: "
)
#: `rank_5.log`, `rank-5.err`, `attempt_0/5/stderr.log` (torchrun's folders).
_RANK_IN_NAME: Final = re.compile(
    r"rank[_.-]?(\d{1,7})(?!\d)[^/]*$|/attempt_\d+/(\d{1,7})/std(?:err|out)[^/]*$"
)
#: Keras ends each epoch with the same count. It flushes its output, so no such line comes late.
_KERAS_EPOCH_END_PATTERN: Final = re.compile(r" \d{1,6}s(?: \d{1,6}[mu]?s/(?:step|sample))? - ")
_EPOCH_OF: Final = re.compile(r"(?i)\bepoch\W{0,4}(\d{1,9}) ?/ ?(\d{1,9})")
#: detectron2 reports its training time after an exception too.
_AFTER_ANY_END: Final = " on hooks)"
#: PyTorch's hook prints an exception that nothing caught; other ranks may still reach their end.
_UNCAUGHT: Final = re.compile(r"\[rank\d{1,7}\]: [\w.]{1,200}(?:Error|Exception)\b")
_WORLD_SIZE: Final = re.compile(
    rb"(?:n[rR]anks|world[_ ]size|WORLD_SIZE)[ =:.'\"]{1,60}(\d{1,6})\b"
)
_STRAYS_MAX: Final = 20_000
_EPOCH_LINES_MAX: Final = 2000
#: Classes of faults that matter wherever in a program they are met.
_INFRASTRUCTURE_FAULTS: Final = (
    "gpu.",
    "node.",
    "nic.",
    "link.",
    "storage.",
    "job.snapshot_failed",
)


class LogRecord(msgspec.Struct, gc=False):
    """One record with its location in a log.

    `at`: seconds of its own stamp, or of the last stamp before it in the same file, or None.
    `root_at`: torchrun lists this exit as `Root Cause`, with that time; infinite without one.
    `is_later_failure`: it lists this exit among the other failures.
    `frames`: those of the traceback that it ends, the innermost first.
    `root`: the exception with which the chain of that traceback begins, if it is another one.
    `is_ignored`: it is in a traceback that Python reports as ignored.
    `is_recurring`: the run has continued after this error several times before.
    """

    line: int
    file: str | None
    record: Record
    at: float | None
    order: int = 0
    root_at: float | None = None
    is_later_failure: bool = False
    frames: Sequence[TracebackFrame] = ()
    root: RaisedException | None = None
    is_ignored: bool = False
    is_recurring: bool = False

    @property
    def kind(self) -> str:
        """The kind of record."""
        return self.record.kind

    @property
    def details(self) -> Details:
        """The message of the line."""
        return self.record.details

    @property
    def stamp(self) -> float | None:
        """Its own time stamp; None if it has none."""
        return self.record.wall

    @property
    def cause(self) -> KnownMessage | None:
        """The entry by which the line names a cause, whatever else the log shows."""
        entry = self.record.entry
        return entry if entry and entry.role == "cause" and not entry.before_steps else None

    @property
    def names_hardware(self) -> bool:
        """Whether it names a fault of hardware or storage, or a failed save."""
        return self.cause is not None and (self.cause.fault or "").startswith(
            _INFRASTRUCTURE_FAULTS
        )

    @property
    def is_program_error(self) -> bool:
        """Whether it names an error of the program, and does not only pass on another."""
        entry = self.cause
        return bool(entry and entry.fault in ("job.app_error", "job.oom") and not entry.is_wrapper)

    def evidence(self) -> EvidenceLine:
        """Return the line as evidence."""
        return EvidenceLine(line=self.line, text=self.record.text.strip(), file=self.file)


@dataclass(slots=True)
class ErrorEpisode:
    """Trouble without progress in between.

    `recovered`: the job stepped on afterwards. `progress`: what ranks reported of their phases.
    `is_at_start`: no progress came before it. `names_hardware`: a record may be about hardware or
    storage.
    """

    records: list[LogRecord] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    recovered: bool = False
    is_at_start: bool = False
    names_hardware: bool = False
    progress: list[LogRecord] = field(default_factory=list)

    def add(self, event: LogRecord) -> None:
        """Keep a record, up to a limit for each kind."""
        self.counts[event.kind] += 1
        self.names_hardware |= event.names_hardware or event.kind == "cuda_error"
        if self.counts[event.kind] <= KEPT_PER_KIND:
            self.records.append(event)

    def of(self, *kinds: str) -> list[LogRecord]:
        """Return the records of these kinds, in order."""
        return [event for event in self.records if event.kind in kinds]


@dataclass(slots=True)
class TrainingLog:
    """All that was read of one job's logs."""

    metrics: LogStepMetrics
    sources: Sequence[Source] = ()
    messages: MessageBook = MESSAGES
    episodes: list[ErrorEpisode] = field(default_factory=list)
    progress: list[LogRecord] = field(default_factory=list)
    results: list[LogRecord] = field(default_factory=list)
    #: IP address -> node, as the log itself names them.
    addresses: dict[str, str] = field(default_factory=dict)
    #: Kernel lines: (number, file, node, text).
    kernel: list[tuple[int, str | None, str | None, str]] = field(default_factory=list)
    machines: Machines = field(default_factory=Machines)
    ranks: set[int] = field(default_factory=set)
    #: The largest number of ranks that a line names; 0: none does.
    world_size: int = 0
    nodes: set[str] = field(default_factory=set)
    #: Serious lines that no rule reads, since the job last made progress.
    unread: list[LogRecord] = field(default_factory=list)
    #: Reports of a driver that no rule reads.
    unread_reports: LineSample = field(default_factory=LineSample)
    #: The names of the files in which a line shows how the job is doing.
    understood: set[str] = field(default_factory=set)
    #: The first line of each harmless message that is worth a note.
    notes: dict[str, LogRecord] = field(default_factory=dict)
    #: The line by which the run has reached its goal.
    success: LogRecord | None = None
    #: Lines with a step or a finite loss since the last report of a NaN.
    losses_since_nan: int = 0
    #: The newest overflows that name their loss scale, and the reports of progress since the last.
    overflows: deque[LogRecord] = field(default_factory=lambda: deque(maxlen=KEPT_PER_KIND))
    losses_since_overflow: int = 0
    #: The newest result of an epoch, or the script's final message, unless a step has followed it.
    last_epoch: LogRecord | None = None
    #: How many records it has.
    records: int = 0
    #: The lines of each file's tracebacks that do not end their process.
    strays: dict[str | None, list[range]] = field(default_factory=dict)
    #: Whether the script reports its regular end in its own words, below its last progress.
    has_own_end: bool = False
    errors: LoggedErrors = field(default_factory=LoggedErrors)

    def members(self, printed: Set[int], context: Context) -> set[int]:
        """Return the job's ranks, given some that have printed; empty: they are not known."""
        if context.ranks:
            return set(context.ranks)
        filed = {rank for source in self.sources if (rank := rank_of_file(source.name)) is not None}
        # Files may be named after local ranks, and a size may be that of one group.
        for ranks in (filed, set(range(self.world_size))):
            if ranks and printed <= ranks:
                return ranks
        return set()

    def silent_ranks(self, reporting: Set[int], context: Context) -> list[int]:
        """Return the ranks that are known to exist, and are not among the `reporting` ones."""
        below = range(min(max(reporting, default=0), 2 * len(reporting)))
        return sorted({*self.members(reporting, context), *self.ranks, *below} - reporting)

    def has_ended_well(self) -> bool:
        """Return whether the run has made its last step, or has printed its regular end."""
        has_finish_line = bool(self.episodes) and bool(self.episodes[-1].of("finished"))
        if has_finish_line or self._only_done_follows():
            return True
        if self.metrics.has_made_last_step() and not any(map(_has_keras_epochs_left, self.sources)):
            return True
        last = self.last_epoch
        is_last = last is not None and (
            last.kind == "script_end" or is_of_last_epoch(last.record.text)
        )
        return (is_last or self.has_own_end) and all(episode.recovered for episode in self.episodes)

    def end(self) -> RunEnding:
        """Return how far the run has come. That judges its metrics, and excuses no error."""
        if self.has_ended_well():
            return RunEnding.REACHED
        if not all(episode.recovered for episode in self.episodes):
            return RunEnding.NOT_REACHED
        if self.metrics.has_printed_all_steps():
            return RunEnding.REACHED
        if self.metrics.has_steps_left():
            return RunEnding.NOT_REACHED
        is_over = any(
            wrapper_reports_end(source, self.last_progress_in(source)) for source in self.sources
        )
        return RunEnding.REACHED if is_over and not self.has_work_left() else RunEnding.UNKNOWN

    def source_of(self, line: EvidenceLine | LogRecord) -> Source:
        """Return the file that has a line."""
        return next(source for source in self.sources if source.file == line.file)

    def last_progress_in(self, source: Source) -> int:
        """Return the number of a file's last line with a step or an epoch; 0 if it has none."""
        last = self.last_epoch
        epoch = last.line if last is not None and last.file == source.file else 0
        return max(epoch, self.metrics.last_line(source.file))

    def has_work_left(self) -> bool:
        """Return whether the log names steps or epochs that the run has not made."""
        if self.has_own_end or (self.last_epoch and self.last_epoch.kind == "script_end"):
            return False
        epochs = filter(None, map(_newest_epoch, self.sources))
        return self.metrics.has_steps_left() or any(
            int(match[1]) < int(match[2]) for match in epochs
        )

    def trains_after(self, line: EvidenceLine) -> bool:
        """Return whether a step or an epoch follows a line; never, among several files."""
        last = self.last_epoch
        has_epoch = last is not None and last.kind == "progress" and last.line > line.line
        return len(self.sources) == 1 and (has_epoch or self.metrics.healthy_after(line.line))

    def ends_soon_after(self, episode: ErrorEpisode) -> bool:
        """Return whether the log stops within as many steps after trouble as a buffer holds."""
        is_near = self.records - episode.records[-1].order <= LATE_STEPS_MAX
        is_last = episode is self.episodes[-1] and not episode.is_at_start
        return is_near and is_last and len(self.sources) == 1 and not self.has_ended_well()

    def _only_done_follows(self) -> bool:
        """Return whether a script's own `Training finished` is all that follows the last step."""
        last = self.episodes[-1] if self.episodes else None
        if last is None or last.recovered or set(last.counts) != {"done"}:
            return False
        # Megatron is "exiting program" when its time is up, and continues in the next job.
        return not any("exiting program" in event.record.text for event in last.records)

    def node_at(self, address: str, context: Context) -> str | None:
        """Return the node behind an address that the context or the log itself names."""
        ip = address.partition("<")[0].removeprefix("::ffff:").strip("[]")
        return (
            context.node_at(address)
            or context.node_at(ip)
            or self.addresses.get(ip)
            or (ip if ip in self.nodes else None)
        )


def _newest_epoch(source: Source) -> re.Match[str] | None:
    lines = (text for _, text in islice(source.last_lines(), _EPOCH_LINES_MAX))
    return next(filter(None, (_EPOCH_OF.search(text) for text in lines if "poch" in text)), None)


def _has_keras_epochs_left(source: Source) -> bool:
    """Return whether a full count of steps is only that of an epoch, under `Epoch 2/5`."""
    epoch = _newest_epoch(source)
    return epoch is not None and epoch.string.strip() == epoch[0] and int(epoch[1]) < int(epoch[2])


def read_log(
    sources: Sequence[Source], context: Context, earlier: LogStepMetrics | None = None
) -> TrainingLog:
    """Read all sources: each in its own order, several merged by their stamps.

    Args:
        earlier: the metrics of the attempt before, from which this one may resume.
    """
    log = TrainingLog(LogStepMetrics(context, earlier=earlier), sources, context.messages)
    years = [_year_in(source) for source in sources]
    first_year = next((year for year in years if year != YEAR_UNKNOWN), YEAR_UNKNOWN)
    years = [first_year if year == YEAR_UNKNOWN else year for year in years]
    scanner = Scanner(book=log.messages)
    known = new_filter(log.messages)
    if len(sources) == 1:
        records: Iterable[LogRecord] = _read(sources[0], years[0], log, scanner, known)
    else:
        streams = [
            list(_thinned(_read(source, year, log, scanner, known)))
            for source, year in zip(sources, years, strict=True)
        ]
        records = _merged(streams)
    builder = _Builder(log)
    for event in records:
        builder.add(event)
    builder.close()
    ends = ((source, log.last_progress_in(source)) for source in sources[:FILES_MAX])
    log.has_own_end = any(line and script_reports_end(source, line) for source, line in ends)
    return log


class _Builder:
    """Sort records in order into episodes."""

    def __init__(self, log: TrainingLog) -> None:
        self._log = log
        self._open: ErrorEpisode | None = None
        self._steps_since = 0
        self._losses_since = 0
        self._chars_since = 0
        self._last_step = -1
        #: The last heading or full bar of an epoch.
        self._epoch_text = ""
        #: Node and rank of an item of a ChildFailedError block.
        self._item: tuple[str | None, int | None] = (None, None)
        #: The time of that item, if it is below `Root Cause`.
        self._root_at: float | None = None
        self._order = 0
        self._steps_unread = 0
        self._has_advanced = False
        self._last_progress = ""
        #: How often a step has followed the open episode's trouble, and each error of the program.
        self._rounds = 0
        self._outlived: Counter[str] = Counter()
        self._since_step: set[str] = set()

    def add(self, event: LogRecord) -> None:
        """Sort in the next record."""
        self._order += 1
        event.order = self._order
        record = event.record
        log = self._log
        if record.rank is not None and len(log.ranks) < RANKS_MAX:
            log.ranks.add(record.rank)
        if record.step is not None:
            self._step(record.step, record.text)
            return
        if record.node is not None and len(log.nodes) < NODES_MAX:
            log.nodes.add(record.node)
        kind = record.kind
        if kind in ("loss_line", "script_end", "epoch"):
            self._result(event)
            return
        if self._is_ignored(event):
            return
        if kind == "unread":
            if len(log.unread) < KEPT_PER_KIND:
                log.unread.append(event)
            self._steps_unread = 0
            self._chars_since = 0
        elif kind == "address":
            if record.node and len(log.addresses) < NODES_MAX:
                log.addresses[event.details.address or ""] = record.node
        elif kind == "connected":
            if self._open is not None and set(self._open.counts) == {"nccl_warn"}:
                self._open = None  # NCCL has found a way around what it warned of
        elif kind == "harmless":
            if record.entry is not None and record.entry.fault:
                log.notes.setdefault(record.entry.name, event)
        elif kind == "progress":
            if record.text != self._last_progress:  # several ranks may print one line
                self._advanced()
                log.losses_since_nan += "loss" in record.text.lower()
            log.last_epoch = event
            self._last_progress = record.text
        elif kind == "finished":
            self._finished(event)
        elif kind in ("reason", "absent_rank"):
            if self._open is not None:
                self._open.add(event)
        elif kind == "elastic_field":
            self._elastic(event)
        elif kind == "overflow":
            if event.details.scale is not None:
                log.overflows.append(event)
                log.losses_since_overflow = 0
        elif kind in RESULTS:
            if kind == "nan_text":
                log.losses_since_nan = 0
            if len(log.results) < KEPT_PER_KIND:
                log.results.append(event)
        elif kind in PROGRESS:
            self._progress(event)
        else:
            if kind == "elastic_root":
                self._root_at = inf
            self._trouble(event)

    def _is_ignored(self, event: LogRecord) -> bool:
        """Return whether a record reports an error that did not end its process."""
        if event.kind == "ignored_traceback":
            return True
        if event.kind in _ERRNO_KINDS and " DEBUG " in event.record.text:
            return True
        if event.kind == "ignored_exception":
            self._log.unread.clear()  # the first line of its traceback
            return True
        is_of_traceback = event.kind in ("unread", "exception", "cause")
        return event.is_ignored and is_of_traceback and not event.names_hardware

    def _step(self, found: StepLine, text: str) -> None:
        step = found.number
        if found.is_evaluation:
            return
        if step == self._last_step:
            if found.is_bare_count and step == found.metrics.total:  # each epoch's last batch
                self._further_loss()
                if text != self._last_progress and _KERAS_EPOCH_END_PATTERN.search(text):
                    self._last_progress = text
                    self._advanced()
            return
        self._log.losses_since_nan += 1
        self._log.last_epoch = None
        if step is not None:
            self._last_step = step
        self._advanced()

    def _result(self, event: LogRecord) -> None:
        """Handle a loss without a step, the heading of an epoch, or a script's final message."""
        if event.kind == "script_end":
            if self._has_trained_on():
                self._recover()
            if self._has_advanced or self._losses_since:
                self._log.last_epoch = event
        elif event.kind == "epoch" or "%|" in event.record.text:
            self._epoch(event)
        elif "loss" in event.record.text.lower():
            self._further_loss()
            self._chars_since += len(event.record.text)
            if self._chars_since > BUFFER_CHARS:
                self._advanced()

    def _epoch(self, event: LogRecord) -> None:
        """Handle a heading or a full bar. A loop that only catches errors prints no losses."""
        text = event.record.text
        if is_next_epoch(self._epoch_text, text):
            is_bar = event.kind != "epoch"
            self._log.losses_since_nan += is_bar
            if is_bar or self._losses_since:
                self._advanced()
        if "poch" in text:
            self._epoch_text = text

    def _has_trained_on(self) -> bool:
        """Return whether there is trouble that a step or several losses have followed."""
        has_losses = self._losses_since >= STEPS_TO_RECOVER
        return self._open is not None and (self._steps_since > 0 or has_losses)

    def _further_loss(self) -> None:
        """Count a loss without a growing step. A buffer may give many of them after a crash."""
        self._log.losses_since_nan += 1
        self._losses_since += 1
        if self._open is None or self._losses_since != LOSSES_TO_RECOVER:
            return
        # Libraries log that they find no GPU, and use the CPU.
        is_survivable = all(
            event.kind not in FATAL
            or (event.cause is not None and event.cause.fault == "gpu.missing")
            for event in self._open.records
        )
        if self._open.is_at_start and is_survivable:
            self._recover()

    def _advanced(self) -> None:
        self._has_advanced = True
        self._log.losses_since_overflow += 1
        if self._log.unread:
            self._steps_unread += 1
            if self._steps_unread >= STEPS_TO_RECOVER:
                self._log.unread.clear()  # whatever it was, the job continued
        if self._open is not None:
            if len(self._outlived) < KEPT_PER_KIND:
                self._outlived.update(self._since_step)
            self._rounds += bool(self._since_step)
            self._since_step.clear()
            self._steps_since += 1
            if self._steps_since >= STEPS_TO_RECOVER or self._rounds >= ROUNDS_TO_RECOVER:
                self._recover()

    def _finished(self, event: LogRecord) -> None:
        """Handle the regular end of a run: it has survived what came before."""
        if self._follows_failure(event):
            if _AFTER_ANY_END in event.record.text:
                self._steps_since = -1  # detectron2 then prints the step that has failed
            return
        self._log.unread.clear()
        if self._open is not None and not self._open.counts.keys() <= {"finished"}:
            self._recover()
        if event.record.entry is not None and event.record.entry.role == "success":
            self._log.success = event
        self._trouble(event)

    def _follows_failure(self, end: LogRecord) -> bool:
        """Return whether the words of a regular end directly follow an error that ended a rank."""
        if self._open is None or self._steps_since or self._losses_since:
            return False
        errors = [event for event in self._open.records if event.cause is not None]
        if _AFTER_ANY_END in end.record.text:
            return bool(errors) and not self._open.is_at_start
        return any(_UNCAUGHT.match(event.record.text) for event in errors)

    def _recover(self) -> None:
        assert self._open is not None
        self._open.recovered = True
        self._finish()

    def _progress(self, event: LogRecord) -> None:
        keep = self._open.progress if self._open else self._log.progress
        if len(keep) < KEPT_PER_KIND:
            keep.append(event)
        if event.kind in STARTS:
            self._log.metrics.started(event.kind, event.details.step, event.file)

    def _trouble(self, event: LogRecord) -> None:
        log = self._log
        port_is_back = event.kind == "ib_async" and "active" in (event.details.event or "")
        if port_is_back and self._open is None and log.episodes:
            log.episodes[-1].add(event)
            return
        if log.unread and event.kind not in ("nccl_warn", *FRAMES):
            log.unread.clear()  # what comes below a traceback's first line shows what it is
        if self._open is None:
            self._open = ErrorEpisode(is_at_start=not self._has_advanced)
            log.metrics.trouble_began()
        if (error := _catchable_error(event)) and len(self._since_step) < KEPT_PER_KIND:
            self._since_step.add(error)
            event.is_recurring = self._outlived[error] >= ROUNDS_TO_RECOVER
        if not event.is_recurring:
            self._steps_since = 0
        self._losses_since = 0
        self._chars_since = 0
        self._open.add(event)

    def _elastic(self, event: LogRecord) -> None:
        """Join the fields of one item of a ChildFailedError block; the exit code comes last."""
        record = event.record
        node = self._item[0] if record.node is None else record.node
        rank = self._item[1] if record.rank is None else record.rank
        self._item = (node, rank)
        if self._root_at is not None and record.wall is not None:
            self._root_at = min(self._root_at, record.wall)
        if record.details.exitcode is not None:
            self._item = (None, None)
            record = msgspec.structs.replace(record, kind="elastic_exit", rank=rank, node=node)
            end = LogRecord(
                event.line, event.file, record, event.at, event.order, root_at=self._root_at
            )
            end.is_later_failure = self._root_at is None
            self._root_at = None
            self._trouble(end)

    def _finish(self) -> None:
        assert self._open is not None
        episodes = self._log.episodes
        episodes.append(self._open)
        if len(episodes) > EPISODES_MAX:
            middle = range(EPISODES_MAX // 2, EPISODES_MAX - 1)
            del episodes[next((at for at in middle if not episodes[at].names_hardware), middle[0])]
        self._open = None
        self._steps_since = 0
        self._rounds = 0

    def close(self) -> None:
        """End the last episode with the log."""
        self._log.records = self._order
        if self._open is not None:
            fatal = bool(FATAL & set(self._open.counts))
            self._open.recovered = self._steps_since > 0 and not fatal
            self._finish()


def _catchable_error(event: LogRecord) -> str:
    """Return what the repetitions of a program's exception share; empty: it is none."""
    if event.kind != "exception" and not event.is_program_error:
        return ""
    if event.names_hardware or _UNCAUGHT.match(event.record.text):
        return ""
    # An exception that nothing catches has more frames.
    return f"{event.details.type} {event.cause and event.cause.name} {len(event.frames)}"


def last_lines(log: TrainingLog, rank: int, first_wait: LogRecord) -> list[EvidenceLine]:
    """Return the last lines that a rank printed before others waited for it.

    This reads the files a second time.
    """
    tag = re.compile(rf"\b[Rr]ank[ =]?{rank}[\]:]")
    found: deque[EvidenceLine] = deque(maxlen=LAST_LINES)
    for source in log.sources:
        if source.file and rank_of_file(source.name) not in (None, rank):
            continue
        for number, line in enumerate(source.lines(), source.first_line):
            if source.file == first_wait.file and number >= first_wait.line:
                break
            if "ank" in line and tag.search(line, 0, 200):
                found.append(EvidenceLine(line=number, text=line[:400].strip(), file=source.file))
    return list(found)


def _thinned(stream: Iterable[LogRecord]) -> Iterator[LogRecord]:
    """Yield one file of several without most of its step lines, so that a folder fits into memory.

    A few step lines after each other record are kept: they show that the job continued.
    """
    left = STEPS_KEPT
    kept: Counter[str] = Counter()
    for event in stream:
        if event.kind == "step":
            if left > 0:
                left -= 1
                yield event
            continue
        left = STEPS_KEPT
        kept[event.kind] += 1
        if kept[event.kind] <= KEPT_PER_KIND:
            yield event


def _merged(streams: list[list[LogRecord]]) -> list[LogRecord]:
    """Return the records of several files in one order.

    Stamps decide; a record without one stays beside its neighbour. Among records of one time, and
    before any stamp, steps come first: they do not show that the job survived what another file
    reports.
    """
    keyed: list[tuple[tuple[float, bool], LogRecord]] = []
    for stream in streams:
        last_steps = {event.at: n for n, event in enumerate(stream) if event.kind == "step"}
        for n, event in enumerate(stream):
            is_after_steps = n > last_steps.get(event.at, -1)
            without_time = inf if is_after_steps else -inf
            keyed.append(((without_time if event.at is None else event.at, is_after_steps), event))
    return [event for _, event in sorted(keyed, key=lambda pair: pair[0])]


def _year_in(source: Source) -> int:
    """Return the year of the first full stamp in a file's head.

    Stamps without a year (glog's, syslog's) are of the same.
    """
    for line in source.head_text.splitlines():
        found = stamp(line)
        if found is not None and not found.yearless:
            return _year(found.seconds)
    return YEAR_UNKNOWN


def _read(
    source: Source, year: int, log: TrainingLog, scanner: Scanner, known: LineFilter
) -> Iterator[LogRecord]:
    """Yield the records of a file; its metrics are analyzed at once, in the file's own order."""
    metrics = log.metrics
    last = None
    before = b""
    file = source.file
    hint = rank_of_file(source.name) if file else None
    log.machines.labels.begin_file(source.name)
    log.errors.begin_file()
    for number, block in source.numbered_blocks():
        log.machines.begin_block(number, block, before)
        records = scanner.feed(block, before)
        outline = scanner.outline()
        tracebacks = parse_tracebacks(block, outline, before)
        records = with_multiline_reasons(block, outline, records, year, log.messages, tracebacks)
        if any(word in outline for word in _SERIOUS_WORDS):
            records = _with_serious(block, records, year)
        _keep_tracebacks(tracebacks, number, file, log)
        exceptions = {
            offset: raised
            for traceback in tracebacks
            for raised in traceback.exceptions
            for offset in raised.lines
        }
        ignored = {offset for traceback in tracebacks for offset in traceback.ignored_lines}
        start = EvidenceLine(line=number, text="", file=file)
        inside = {offset for traceback in tracebacks for offset in traceback.lines}
        log.errors.add_block(block, outline, start, dict(records), inside)
        if not before or b"nranks" in outline:
            sizes = [size for size in map(int, _WORLD_SIZE.findall(block)) if size <= RANKS_MAX]
            log.world_size = max([log.world_size, *sizes])
        before = block
        for offset, record in with_epoch_headings(block, outline, records):
            wall = record.wall
            if wall is not None:
                if record.yearless:
                    wall = with_year(wall, year)
                elif year == YEAR_UNKNOWN:
                    year = _year(wall)
                last = wall
            if wall != record.wall or (hint is not None and record.rank is None):
                rank = hint if record.rank is None else record.rank
                record = msgspec.structs.replace(record, wall=wall, rank=rank)  # noqa: PLW2901
            line = number + offset
            if record.step is not None:
                log.understood.add(source.name)
                metrics.step(record, line, file)
            elif record.kind not in _NEUTRAL_KINDS:
                log.understood.add(source.name)
            placed = LogRecord(line, file, record, last)
            placed.is_ignored = offset in ignored
            if raised := exceptions.get(offset):
                placed.frames = raised.frames[::-1]
                placed.root = raised.root
            yield placed
        if known.lines(outline):
            _keep_kernel(block, number, file, log, known)


def _keep_tracebacks(
    tracebacks: list[Traceback], first_line: int, file: str | None, log: TrainingLog
) -> None:
    """Remember the lines of a block's tracebacks that did no harm."""
    if not tracebacks:
        return
    strays = log.strays.setdefault(file, [])
    harmless = (found for found in tracebacks if found.is_handled and not found.mentions_save)
    strays += (
        range(first_line + found.lines[0], first_line + found.lines[-1] + 1)
        for found in islice(harmless, _STRAYS_MAX - len(strays))
    )


def _with_serious(
    block: bytes, records: list[tuple[int, Record]], year: int
) -> list[tuple[int, Record]]:
    """Add a record `unread` for each serious line that no rule reads."""
    known = {offset for offset, _ in records}
    offset = 0
    counted = 0
    added = []
    for match in _SERIOUS.finditer(block):
        offset += block.count(b"\n", counted, match.start())
        counted = match.start()
        if offset in known:
            continue
        known.add(offset)
        start = block.rfind(b"\n", 0, counted) + 1
        end = block.find(b"\n", counted)
        line = block[start : end if end >= 0 else len(block)].decode("utf-8", "replace")
        line = last_message(line)
        if _SERIOUS.search(without_mentions(line).encode()):
            added.append((offset, make_record("unread", line[:LINE_CHARS_MAX], {}, year)))
    return sorted(records + added, key=lambda item: item[0]) if added else records


def _only_describes_machine(line: str, log: TrainingLog) -> bool:
    """Return whether a line is a tool's report of a fault, and not an error of the job."""
    if not is_machine_state(line, log.messages):
        return False
    record = parse_line(line, book=log.messages)
    return record is None or record.kind != "exception"


def _keep_kernel(
    block: bytes, first: int, file: str | None, log: TrainingLog, known: LineFilter
) -> None:
    """Keep the kernel's own lines.

    A process that prints the text of one has no kernel prefix and is not believed.
    """
    if len(log.kernel) >= KERNEL_LINES_MAX:
        return
    kept = len(log.kernel)
    for number, line in relevant_lines(block, first, known):
        report = read_host_report(line)
        if report is not None or _only_describes_machine(line, log):
            log.kernel.append((number, file, (report and report.node) or origin(line).node, line))
            continue
        match = _HOST_BEFORE.match(line)
        for node, rest in ((None, line), (match[1], line[match.end() :]) if match else (None, "")):
            if rest and split_record(rest) is not None:
                syslog = _SYSLOG_HOST.match(rest)
                log.kernel.append((number, file, node or (syslog[1] if syslog else None), rest))
                break
        else:
            _keep_wrapped(number, line, file, log)
    lines = block.split(b"\n") if len(log.kernel) > kept else []
    for at, (number, _, node, text) in enumerate(log.kernel[kept:], kept):
        whole = lines[number - first][:LINE_CHARS_MAX].decode("utf-8", "replace")
        log.kernel[at] = (number, file, node or log.machines.host_of(number, whole), text)


def _keep_wrapped(number: int, line: str, file: str | None, log: TrainingLog) -> None:
    """Keep a kernel line inside another program's line, unless that program is a rank."""
    if origin(line).rank is not None:
        return
    tag = _KERNEL_TAG.match(line)
    if tag and split_record(line[tag.end() :], bare=True) is not None:
        log.kernel.append((number, file, tag[1], line[tag.end() :]))
        return
    inside = split_wrapped(line)
    if inside and inside.message.startswith(_DRIVER_MESSAGES):
        log.kernel.append((number, file, inside.host, AS_KERNEL + inside.message))
    elif is_unread_report(line) and parse_line(line) is None:
        unread = EvidenceLine(line=number, text=line.strip(), file=file)
        log.unread_reports.add(unread)


def _year(wall: float) -> int:
    """Return the year of a stamp, near enough for stamps that lack it (a log of one night)."""
    return 1970 + int(wall // 31_556_952)


def rank_of_file(name: str) -> int | None:
    """Return the rank whose output a file of a folder holds, by its name.

    None: the name does not show it.
    """
    match = _RANK_IN_NAME.search(name)
    return int(match[1] or match[2]) if match else None
