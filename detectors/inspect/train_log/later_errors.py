"""Find a later exception in a log that may be independent of the first one.

Programs print exceptions that they have caught, and `nohup` appends one run to another.
"""

import re
from collections.abc import Sequence
from typing import Final

from detectors.inspect.train_log.records import ErrorEpisode, LogRecord, TrainingLog

_FULL_BAR: Final = re.compile(r"\b100%\|")
_RAISED: Final = ("exception", "cuda_oom", "cuda_error")
_CHAIN_LINES_MAX: Final = 100


def later_error(chain: Sequence[LogRecord], episode: ErrorEpisode) -> LogRecord | None:
    """Return the last other known error below a chain of the program's exceptions, or None."""
    first = chain[0]
    if first.kind != "exception" or not all(map(_is_of_program, chain)):
        return None
    seen = {event.cause.name for event in chain if event.cause}
    later = [
        event
        for event in episode.records
        if event.kind in _RAISED
        and event.file == first.file
        and event.line > chain[-1].line
        and first.record.rank in (None, event.record.rank)
        and event.cause is not None
        and event.cause.name not in seen
        and not (event.cause.is_wrapper or event.cause.fault == "job.rank_exit")
    ]
    return max(later, key=lambda event: (event.names_hardware, event.line), default=None)


def uncaught_error(first: LogRecord, episode: ErrorEpisode, log: TrainingLog) -> LogRecord | None:
    """Return the error that counts in place of a program's first exception, or None.

    That is an error of a device, or the one that ended a rank if the job had worked on. PyTorch
    puts `[rankN]:` before an exception that nothing caught.
    """
    if broken := _later_device_error(first, episode):
        return broken
    if first.kind != "exception" or first.record.rank is not None or not _is_of_program(first):
        return None
    below = (
        event for event in episode.records if event.file == first.file and event.line > first.line
    )
    tagged = (
        event for event in below if event.kind in _RAISED and event.record.text.startswith("[rank")
    )
    last = next(tagged, None)
    if last is None or last.cause is None or last.cause == first.cause or last.cause.is_general:
        return None
    lines = (
        line for source in log.sources if source.file == first.file for line in source.last_lines()
    )
    has_worked = any(first.line < at < last.line and _FULL_BAR.search(text) for at, text in lines)
    return last if has_worked else None


def _later_device_error(first: LogRecord, episode: ErrorEpisode) -> LogRecord | None:
    """Return a later error of a disk or a GPU that a program's exception cannot have caused.

    Only the rank's own GPU counts: the kernels of other ranks fail when their peer's memory goes.
    """
    if first.kind != "exception" or first.cause is None or first.cause.is_general:
        return None
    for event in episode.records:
        if event.cause is None or event.order <= first.order:
            continue
        if not event.cause.outweighs(first.cause, event.record.text):
            continue
        is_own = (event.file, event.record.rank) == (first.file, first.record.rank)
        if event.cause.fault.startswith("storage.") or (
            is_own and _is_chained(first, event, episode)
        ):
            return event
    return None


def _is_chained(first: LogRecord, later: LogRecord, episode: ErrorEpisode) -> bool:
    """Return whether an exception was raised while an earlier one was handled."""
    is_near = later.line - first.line <= _CHAIN_LINES_MAX
    return is_near and any(
        first.line < event.line < later.line for event in episode.of("chained_frame")
    )


def _is_of_program(event: LogRecord) -> bool:
    return event.cause is not None and event.cause.fault == "job.app_error"
