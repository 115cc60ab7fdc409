"""Ignore errors from exit handlers, destructors and loggers if the run continued or finished."""

from bisect import bisect_left
from collections import Counter
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.input.sources import Source
from detectors.inspect.train_log.records import FRAMES, ErrorEpisode, LogRecord, TrainingLog

_TRACEBACK_KINDS: Final = FRAMES | {"exception", "cause", "teardown", "peer_reset", "peer_connect"}


def drop_stray_errors(log: TrainingLog, context: Context) -> None:
    """Remove such tracebacks from the episodes, unless they show a failed save or part."""
    if not any(log.strays.values()):
        return
    excused = {source.file: source.unread.excused for source in log.sources}

    def kept(records: list[LogRecord]) -> list[LogRecord]:
        return [event for event in records if event.line not in excused[event.file]]

    for episode in (episode for episode in log.episodes if _is_survived(episode, log)):
        for source in log.sources:
            _excuse(episode, source, log.strays.get(source.file, []))
        dropped = [event for event in episode.records if event.line in excused[event.file]]
        if dropped:
            location = dropped[0].evidence().location
            context.explain(f"the traceback at {location} is dropped: it did not end its process")
        episode.counts -= Counter(event.kind for event in dropped)
        episode.records = kept(episode.records)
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


def _excuse(episode: ErrorEpisode, source: Source, strays: list[range]) -> None:
    own = [event for event in episode.records if event.file == source.file] if strays else []
    own.sort(key=lambda event: event.line)
    numbers = [event.line for event in own]
    for lines in strays if own else ():
        inside = own[bisect_left(numbers, lines.start) : bisect_left(numbers, lines.stop)]
        is_harmless = all(
            event.kind in _TRACEBACK_KINDS and not event.names_hardware for event in inside
        )
        if is_harmless and (inside or not episode.recovered):
            source.unread.excused.update(lines)
