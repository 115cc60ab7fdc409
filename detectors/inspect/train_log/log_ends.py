"""Evaluate the last lines of a log in which no rank or launcher reports why the job ended."""

import re
from itertools import islice
from signal import Signals
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.findings import EvidenceLine, Finding, undecided
from detectors.inspect.input.sources import Source
from detectors.inspect.input.unknown_lines import unknown_of_job
from detectors.inspect.train_log.causes import signal_finding
from detectors.inspect.train_log.loss_regressions import RunEnding
from detectors.inspect.train_log.planned_stops import PLANS, hangup_finding
from detectors.inspect.train_log.records import TrainingLog
from outrider.parsers.text.prefixes import origin
from outrider.parsers.text.shell_reports import fatal_signal
from outrider.parsers.training.scanner import parse_line
from outrider.parsers.training.trailing_errors import LINE_CHARS_MAX

#: Lines with text that may follow the shell's report: a prompt, or the rest of the job script.
_LINES_AFTER_MAX: Final = 5
#: Python's resource tracker prints this when all processes that it served have gone.
_LEAKED: Final = re.compile(r"_tracker: There appear to be \d{1,9} leaked (?:semaphore|shared_mem)")
#: A step of the Trainer of transformers, which prints a summary at every regular end.
_HF_TRAINER_STEP_PATTERN: Final = re.compile(
    r"\{'loss': .{1,900}'learning_rate': .{1,900}'epoch': "
)
_LAUNCHER_STOP_KINDS: Final = frozenset({"elastic_closing", "launcher_end"})
_AFTER_TRAINING_TEXT: Final = (
    " The training had ended before that: check that its outputs are complete."
)


def with_fatal_signal(found: list[Finding], log: TrainingLog, context: Context) -> list[Finding]:
    """Add the signal that ends a log, unless the job was asked to stop or reached its goal."""
    last = log.episodes[-1] if log.episodes else None
    is_ordered = (
        last and not last.recovered and any(event.kind != "done" for event in last.of(*PLANS))
    )
    if is_ordered or log.success is not None:
        return found
    for source in log.sources:
        if (end := _last_signal(source, log)) is None:
            continue
        signal, line = end
        more = _AFTER_TRAINING_TEXT if log.has_ended_well() else ""
        subject = context.rank_subject(origin(line.text).rank)
        if signal == Signals.SIGHUP:
            ended = hangup_finding(line, context)
        else:
            ended = signal_finding(signal, subject, [line], context, more)
        return [ended, *(candidate for candidate in found if candidate.fault != "job.planned_stop")]
    return found


def _last_signal(source: Source, log: TrainingLog) -> tuple[Signals, EvidenceLine] | None:
    filled = ((number, text) for number, text in source.last_lines() if text.strip())
    for number, text in islice(filled, _LINES_AFTER_MAX + 1):
        if signal := fatal_signal(text):
            return signal, EvidenceLine(line=number, text=text.strip(), file=source.file)
        record = parse_line(text, book=log.messages)
        if record is not None and record.kind in ("step", "progress", "finished", "done"):
            break
    return None


def find_silent_exit(log: TrainingLog, context: Context) -> list[Finding]:
    """Return the finding of a log that shows only the clean-up after an early end."""
    if log.end() is RunEnding.REACHED or log.unread:
        return []
    if line := _stop_by_launcher(log):
        why = "The launcher has stopped the ranks, and this log does not say why."
        step = "Read the launcher's later lines, the other nodes' logs and the job's state."
    elif line := _leak_after_steps(log):
        why = (
            "The training has ended before its last step, without an error of its own. The leak "
            "follows from that: mostly a signal has killed the process."
        )
        step = (
            "Look for oom-kill or a segfault in the kernel log (dmesg -T), and at the job's state."
        )
    else:
        return []
    if any(unknown_of_job(source, log.messages) for source in log.sources):
        return []  # those lines are quoted, and show more
    return [undecided("job.rank_exit", context.job_subject, why, [line], step)]


def _stop_by_launcher(log: TrainingLog) -> EvidenceLine | None:
    """Return the line in which torchrun or srun stops ranks, if a log ends with nothing else."""
    last = log.episodes[-1] if log.episodes else None
    if last is None or last.recovered or not last.counts.keys() <= _LAUNCHER_STOP_KINDS:
        return None
    return last.records[0].evidence()


def _leak_after_steps(log: TrainingLog) -> EvidenceLine | None:
    """Return Python's warning of leaks, if the steps break off with it.

    Runs that end well print it too, so the log must show that their end is missing.
    """
    source = log.sources[0]
    last = list(islice((line for line in source.last_lines() if line[1].strip()), _LINES_AFTER_MAX))
    leak = next(
        (numbered for numbered in last if _LEAKED.search(numbered[1][-LINE_CHARS_MAX:])), None
    )
    if (
        leak is None
        or len(log.sources) > 1
        or not all(episode.recovered for episode in log.episodes)
    ):
        return None
    number, text = leak
    step = log.last_progress_in(source)
    above = next((line for at, line in last if at < number), "")
    is_of_trainer = _HF_TRAINER_STEP_PATTERN.search(above[:LINE_CHARS_MAX]) is not None
    if step > number or not (is_of_trainer or (last[-1][0] <= step and log.has_work_left())):
        return None
    return EvidenceLine(line=number, text=text[-LINE_CHARS_MAX:].strip(), file=source.file)
