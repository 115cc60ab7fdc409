"""Classify a log record: whether it indicates a failure, and whether the job survived it."""

import re
from typing import Final

from detectors.inspect.train_log.causes import (
    CauseStrength,
    cause_strength,
)
from detectors.inspect.train_log.collectives import NETWORK_KINDS
from detectors.inspect.train_log.planned_stops import PLANS
from detectors.inspect.train_log.records import (
    FATAL,
    FRAMES,
    STARTS,
    WAITS,
    ErrorEpisode,
    LogRecord,
)

#: After these errors of CUDA, every further call of the process fails. ROCm
#: aborts it by itself.
CONTEXT_LOST: Final = re.compile(
    r"illegal (?:memory access|instruction) was|misaligned address|unspecified launch failure"
    r"|launch timed out and|device-side assert triggered|(?:Exception|access fault) by GPU node"
)
_ENDS: Final = FATAL.union(WAITS, NETWORK_KINDS, PLANS) - {"done"}


def is_trouble(event: LogRecord) -> bool:
    """Return whether a record is a sign of failure.

    Orders to stop, and ports that come back, are not.
    """
    if event.kind in PLANS:
        return event.details.kind in ("node_failure", "oom")
    if event.kind == "exception" and event.details.kind == "user":
        return False
    if event.kind == "ib_async":
        return "active" not in (event.details.event or "")
    return event.kind not in (
        "stepd_terminated",
        "launcher_end",
        "rendezvous_end",
        "elastic_restart",
        "elastic_membership",
        "elastic_root",
        "elastic_closing",
        "process_place",
        "absent_rank",
        *FRAMES,
        "diagnosis",
        "reason",
    )


def may_end_run(event: LogRecord) -> bool:
    """Return whether a record is a failure, an order to stop, or a trainer's regular end."""
    return event.kind in _ENDS or cause_strength(event) > CauseStrength.CONSEQUENCE


def is_failed_save(event: LogRecord) -> bool:
    """Return whether a snapshot could not be written.

    An order to stop excuses much, but not the loss of the last state.
    """
    full = any(word in (event.details.errno or "") for word in ("space left", "quota"))
    return event.kind == "checkpoint_failed" or (
        event.kind in ("storage_error", "exception") and full
    )


def ends_its_process(event: LogRecord) -> bool:
    """Return whether a record is a crash, or an error after which a GPU's context is lost."""
    return event.kind == "segfault" or CONTEXT_LOST.search(event.record.text) is not None


def has_continued(episode: ErrorEpisode) -> bool:
    """Return whether the job stepped on after the trouble.

    Steps after a launcher's report of a failure were only printed late: standard output is
    buffered, or two files were joined.
    """
    if not episode.recovered or episode.of("elastic_exit"):
        return False
    file = episode.records[0].file
    if any(event.kind in STARTS and event.file != file for event in episode.progress):
        return False  # what another file shows after loading a checkpoint is no survival
    return not (
        episode.of("task_exit")
        and any(cause_strength(event) == CauseStrength.NAMES_CAUSE for event in episode.records)
    )
