"""Compare how the ranks failed: all in the same way, one differently, or one without output."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.findings import Finding, list_ranks
from detectors.inspect.train_log.causes import cause_strength, exit_code, has_crashed
from detectors.inspect.train_log.records import EXITS, ErrorEpisode, LogRecord, TrainingLog
from detectors.inspect.train_log.trouble import is_trouble

#: With fewer ranks that agree, one that differs or is silent does not stand out.
_MAJORITY_MIN: Final = 3
_RANKS_NAMED: Final = 8
#: Faults whose findings may lack a cause. A collective's time-out has a comparison of its own.
_COMPARED: Final = ("job.rank_exit", "job.start_failed", "job.app_error")
_NO_DIGITS: Final = str.maketrans("", "", "0123456789")


def compare_ranks(
    found: Finding, episode: ErrorEpisode, log: TrainingLog, context: Context
) -> Finding:
    """Add what the comparison shows to a finding that names no specific cause."""
    firsts: dict[int, LogRecord] = {}
    for record in episode.records:
        if record.record.rank is not None and record.kind not in EXITS and is_trouble(record):
            firsts.setdefault(record.record.rank, record)
    found = replace(found, failure=replace(found.failure, ranks=tuple(sorted(firsts))))
    if found.fault not in _COMPARED or found.state != "open":
        return found
    if named := episode.of("absent_rank"):
        ranks = sorted({rank for record in named for rank in record.details.ranks})
        lines = tuple(record.evidence() for record in named[:_RANKS_NAMED])
        found = replace(
            found, evidence=tuple(dict.fromkeys(found.evidence[:1] + lines + found.evidence))
        )
        return _with_suspects(found, ranks, "never arrived", context)
    if nodes := _crashed_alike(episode):
        return _with_all_alike(found, f"{nodes} nodes")
    if not found.is_vague:
        return found
    groups: dict[tuple[str, ...], list[int]] = defaultdict(list)
    for rank, record in firsts.items():
        groups[signature(record)].append(rank)
    by_size = sorted(groups.values(), key=len, reverse=True)
    if not by_size or len(by_size[0]) < _MAJORITY_MIN:
        return found
    if len(by_size) == 2 and len(by_size[1]) == 1:
        return _with_suspects(found, by_size[1], "failed in another way than the others", context)
    silent = log.silent_ranks(firsts.keys(), context)
    has_own_errors = any(cause_strength(record) for record in firsts.values())
    if not has_own_errors and 0 < len(silent) <= len(firsts) // _MAJORITY_MIN:
        return _with_suspects(found, silent, "reported no error, unlike the others", context)
    is_alike = len(by_size) == 1 and has_own_errors and not silent
    return _with_all_alike(found, f"{len(firsts)} ranks") if is_alike else found


def signature(record: LogRecord) -> tuple[str, ...]:
    """Return what is equal in the same error of two ranks."""
    message = (record.details.message or "").translate(_NO_DIGITS)
    return record.kind, record.details.type or "", message


def _crashed_alike(episode: ErrorEpisode) -> int:
    """Return the number of nodes if there are several, and all report the same crash; else 0."""
    exits = [record for record in episode.of(*EXITS) if record.record.node]
    nodes = {record.record.node for record in exits}
    is_alike = len(set(map(exit_code, exits))) == 1 and has_crashed(exits[0])
    return len(nodes) if is_alike and len(nodes) > 1 else 0


def _with_all_alike(found: Finding, count: str) -> Finding:
    sentence = f"All {count} failed alike, which points to the software or its settings."
    return replace(found, explanation=f"{found.explanation} {sentence}")


def _with_suspects(found: Finding, ranks: Sequence[int], how: str, context: Context) -> Finding:
    names = list_ranks(ranks)
    is_new = len(ranks) == 1 and found.subject.rank != ranks[0]
    has_no_suspect = found.subject.rank is None or found.fault == "job.start_failed"
    return replace(
        found,
        subject=context.rank_subject(ranks[0]) if is_new and has_no_suspect else found.subject,
        explanation=f"{found.explanation} {names.capitalize()} {how}.",
        next_steps=(f"Read the log of {names} first.", *found.next_steps),
    )
