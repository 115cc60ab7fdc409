"""Find an exception that need not follow from the first one of a log.

Programs print exceptions that they have caught, and `nohup` appends one run to another.
"""

import re
from collections.abc import Sequence
from typing import Final

from detectors.inspect.train_log.records import Episode, LogRecord, TrainingLog

_FULL_BAR: Final = re.compile(r"\b100%\|")
_RAISED: Final = ("exception", "cuda_oom", "cuda_error")
_CHAIN_LINES_MAX: Final = 100


def later_error(chain: Sequence[LogRecord], episode: Episode) -> LogRecord | None:
    """Return the last other known error below a chain of the program's exceptions, or None."""
    first = chain[0]
    if first.kind != "exception" or not all(map(_is_of_program, chain)):
        return None
    seen = {one.cause.name for one in chain if one.cause}
    later = [
        one
        for one in episode.records
        if one.kind in _RAISED
        and one.file == first.file
        and one.line > chain[-1].line
        and first.record.rank in (None, one.record.rank)
        and one.cause is not None
        and one.cause.name not in seen
        and not (one.cause.is_wrapper or one.cause.fault == "job.rank_exit")
    ]
    return max(later, key=lambda one: (one.is_of_a_part, one.line), default=None)


def uncaught_error(first: LogRecord, episode: Episode, log: TrainingLog) -> LogRecord | None:
    """Return the error that counts in place of a program's first exception, or None.

    That is an error of a device, or the one that ended a rank if the job had worked on. PyTorch
    puts `[rankN]:` before an exception that nothing caught.
    """
    if broken := _of_a_device(first, episode):
        return broken
    if first.kind != "exception" or first.record.rank is not None or not _is_of_program(first):
        return None
    below = (one for one in episode.records if one.file == first.file and one.line > first.line)
    tagged = (one for one in below if one.kind in _RAISED and one.record.text.startswith("[rank"))
    last = next(tagged, None)
    if last is None or last.cause is None or last.cause == first.cause or last.cause.is_general:
        return None
    lines = (line for one in log.sources if one.file == first.file for line in one.last_lines())
    has_worked = any(first.line < at < last.line and _FULL_BAR.search(text) for at, text in lines)
    return last if has_worked else None


def _of_a_device(first: LogRecord, episode: Episode) -> LogRecord | None:
    """Return a later error of a disk or a GPU that a program's exception cannot have caused.

    Only the rank's own GPU counts: the kernels of other ranks fail when their peer's memory goes.
    """
    if first.kind != "exception" or first.cause is None or first.cause.is_general:
        return None
    for one in episode.records:
        if one.cause is None or one.order <= first.order:
            continue
        if not one.cause.outweighs(first.cause, one.record.text):
            continue
        is_own = (one.file, one.record.rank) == (first.file, first.record.rank)
        if one.cause.fault.startswith("storage.") or (is_own and _is_chained(first, one, episode)):
            return one
    return None


def _is_chained(first: LogRecord, later: LogRecord, episode: Episode) -> bool:
    """Return whether an exception was raised while an earlier one was handled."""
    is_near = later.line - first.line <= _CHAIN_LINES_MAX
    return is_near and any(
        first.line < one.line < later.line for one in episode.of("chained_frame")
    )


def _is_of_program(one: LogRecord) -> bool:
    return one.cause is not None and one.cause.fault == "job.app_error"
