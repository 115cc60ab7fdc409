"""The last step of parsing: settle which of a log's errors have ended their process."""

import re
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.input.sources import Source
from detectors.inspect.train_log.causes import (
    CauseStrength,
    cause_strength,
    exit_code,
)
from detectors.inspect.train_log.records import (
    EXITS,
    FRAMES,
    LATE_STEPS_MAX,
    ErrorEpisode,
    LogRecord,
    TrainingLog,
)

_TRACEBACK_KINDS: Final = FRAMES | {"exception", "cause", "teardown", "peer_reset", "peer_connect"}
#: How C++ and PyTorch's hook print an exception that ends the process; a CUDA error does, too.
_UNCAUGHT: Final = re.compile(
    r"what\(\): |\[rank\d+\]: [\w.]+(?:Error|Exception)\b|Error: CUDA error: (?!out of)"
)


def settle_episodes(log: TrainingLog, context: Context) -> None:
    """Complete the episodes of a log that has been read to its end."""
    _drop_stray_errors(log, context)
    if log.episodes and not log.episodes[-1].recovered:
        _settle_recurring_errors(log.episodes[-1])
    _join_across_late_steps(log.episodes)


def _settle_recurring_errors(last: ErrorEpisode) -> None:
    """Blame an error that the run has often survived only for a plain exit that follows it."""
    others = [event for event in last.records if not event.is_recurring]
    if len(others) == len(last.records):
        return
    if all(event.kind in FRAMES for event in others):
        last.recovered = True
    elif not any(exit_code(event) == 1 for event in others) or any(
        cause_strength(event) == CauseStrength.NAMES_CAUSE for event in others
    ):
        last.counts -= Counter(event.kind for event in last.records if event.is_recurring)
        last.records = others


def _drop_stray_errors(log: TrainingLog, context: Context) -> None:
    """Remove the tracebacks of exit handlers, destructors and loggers, if the run survived them."""
    if not any(log.strays.values()):
        return
    excused: dict[str | None, set[int]] = {source.file: set() for source in log.sources}

    def kept(records: list[LogRecord]) -> list[LogRecord]:
        return [event for event in records if event.line not in excused[event.file]]

    for episode in (episode for episode in log.episodes if _is_survived(episode, log)):
        for source in log.sources:
            excused[source.file].update(_harmless_lines(episode, source, log))
        dropped = [event for event in episode.records if event.line in excused[event.file]]
        if dropped:
            location = dropped[0].evidence().location
            context.explain(f"the traceback at {location} is dropped: it did not end its process")
        episode.counts -= Counter(event.kind for event in dropped)
        episode.records = kept(episode.records)
    log.sources = [source.excusing(excused[source.file]) for source in log.sources]
    log.unread = kept(log.unread)
    log.episodes = [episode for episode in log.episodes if episode.records]


def _is_survived(episode: ErrorEpisode, log: TrainingLog) -> bool:
    """Return whether a run continued after an episode, or had nothing left to do."""
    if episode.of("elastic_exit", "task_exit", "pod_exit"):
        return False
    if episode.recovered or episode.of("finished", "done"):
        return True
    has_trained = not episode.is_at_start or log.losses_since_nan > 1
    return has_trained and (log.metrics.has_printed_all_steps() or not log.has_work_left())


def _harmless_lines(episode: ErrorEpisode, source: Source, log: TrainingLog) -> Iterator[int]:
    strays = log.strays.get(source.file, [])
    own = [event for event in episode.records if event.file == source.file] if strays else []
    own.sort(key=lambda event: event.line)
    numbers = [event.line for event in own]
    for lines in strays if own else ():
        inside = own[bisect_left(numbers, lines.start) : bisect_left(numbers, lines.stop)]
        is_harmless = all(
            event.kind in _TRACEBACK_KINDS and not event.names_hardware for event in inside
        )
        if is_harmless and (inside or not episode.recovered):
            yield from lines


def _join_across_late_steps(episodes: list[ErrorEpisode]) -> None:
    """Join a job's end to the uncaught error before it, if it has no cause of its own.

    Launchers copy standard output and standard error separately, so steps may follow the error.
    """
    if len(episodes) < 2:
        return
    before, end = episodes[-2:]
    is_unexplained = bool(end.of(*EXITS)) and all(
        cause_strength(event) < CauseStrength.NAMES_CAUSE for event in end.records
    )
    is_near = end.records[0].order - before.records[-1].order <= LATE_STEPS_MAX
    is_uncaught = any(_UNCAUGHT.search(event.record.text) for event in before.records)
    if is_unexplained and is_near and is_uncaught and not before.of(*EXITS):
        end.records[:0] = before.records
        end.counts += before.counts
        del episodes[-2]
