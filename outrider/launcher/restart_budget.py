"""Decide whether the launchers restart a failed job themselves when the site sends no order."""

from dataclasses import dataclass
from typing import Final

from outrider.base.shell_commands import outrider_command
from outrider.launcher.repeated_errors import HELPED_SECONDS, incurable_message
from outrider.model.recovery.progress import made_progress

#: Two attempts whose durations differ by less than this share may have failed at the same step.
SAME_DURATION_SHARE: Final = 0.1


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """The first failure of an attempt.

    Attributes:
        t: when it was reported; `decide_t`: when to act on it, unless the site's order is awaited.
        ran_seconds: how long the attempt had run.
        code: exit status for the shell.
        rank, node: where a rank has failed; -1 and empty: a launcher has.
        is_planned: a scheduler or a person has ended a launcher.
        error: the exception with which the rank's output ends.
    """

    t: float
    decide_t: float
    ran_seconds: float
    text: str
    code: int
    rank: int = -1
    node: str = ""
    trained: bool = True
    is_planned: bool = False
    awaits_order: bool = False
    error: str = ""


def has_progressed(failure: Failure, before: Failure | None) -> bool:
    """Return whether an attempt has trained long enough to start the count of restarts again."""
    difference = abs(failure.ran_seconds - before.ran_seconds) if before else failure.ran_seconds
    is_same_step = difference <= SAME_DURATION_SHARE * failure.ran_seconds
    return failure.trained and made_progress(failure.ran_seconds, failed_at_same_step=is_same_step)


def may_other_nodes_help(failure: Failure, before: Failure | None) -> bool:
    """Return whether the node on which the last two attempts failed first may be the cause."""
    return before is None or not incurable_message(failure.error, before.error, on_any_node=True)


def why_restart_is_useless(failure: Failure, before: Failure | None) -> str:
    """Return why another attempt on the same nodes would fail as the last two did, or nothing."""
    if before is None:
        return ""
    error_before = before.error if failure.ran_seconds < HELPED_SECONDS else ""
    if name := incurable_message(failure.error, error_before):
        return f"twice with an error that no restart cures ({outrider_command('explain', name)})"
    if not (failure.trained or before.trained) and failure.code == before.code:
        return "twice before the first step"
    return ""
