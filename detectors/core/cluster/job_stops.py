"""Classify a job as progressing, stalled or ended, for the view that a witness reports."""

from typing import Final

from detectors.core.cluster.job_state import JobState
from detectors.core.cluster.window import NEVER
from outrider.config.policy import Policy
from outrider.incidents import JobStop, StopKind

#: A job is quiet after this many seconds and usual steps without progress. That is before it counts
#: as hung, so that its scheduler has been asked by then whether a person has stopped it.
QUIET_SECONDS: Final = 10.0
QUIET_STEPS: Final = 2.5


def job_stop(
    state: JobState, *, hangs: bool, stuck_t: float | None, policy: Policy, now: float
) -> JobStop | None:
    """Return why a job makes no progress; None: it does, or nothing is known of it.

    Args:
        hangs: it is suspected of a hang.
        stuck_t: since when a plain job is stuck, by a broken part or past a limit that was set.
    """
    kind: StopKind
    has_ended_unseen = state.has_ended_unseen
    if state.outcome is not None:
        kind = state.outcome
        since = state.failed_t if kind == "dead" and state.failed_t is not None else state.ended_t
    elif has_ended_unseen:
        kind = "stopped"
        since = state.unseen_exit_t
    elif stuck_t is not None:
        kind = "hang"
        since = stuck_t
    elif state.failed_t is not None and (state.synchronous or not state.reported):
        kind = "failed"
        since = state.failed_t
    elif hangs or state.recalled_hang:
        kind = "hang"
        since = state.hang_clock_start_t
    elif state.phase == "end" and state.job.launcher:  # its allocation ends with its last rank
        kind = "finished"
        since = state.phase_t
    elif _is_quiet(state, policy, now):
        kind = "quiet"
        since = _quiet_since(state)
    else:
        return None
    ranks_left = state.size - len(state.exits) if state.knows_exits else None
    return JobStop(
        kind=kind,
        incarnation=state.incarnation,
        seconds=round(max(0.0, now - since), 3),
        step_seconds=state.steps.value or 0.0,
        has_seen_progress=state.last_progress_t != NEVER,
        ranks_left=0 if has_ended_unseen else ranks_left,
        is_unseen=has_ended_unseen,
        launchers_left=state.launchers_left,
    )


def pause_seconds(policy: Policy, step_seconds: float) -> float:
    """Return the longest time between two steps of a healthy job with this usual step."""
    return max(policy.hang_seconds_min, policy.hang_steps * step_seconds)


def _quiet_since(state: JobState) -> float:
    """Return when a job last made progress, or when this witness first heard of its attempt."""
    return state.attempt_start_t if state.last_progress_t == NEVER else state.last_progress_t


def _is_quiet(state: JobState, policy: Policy, now: float) -> bool:
    """Return whether a job that reports its progress has reported none for several steps."""
    since = _quiet_since(state)
    step_seconds = state.steps.value or 0.0
    early_seconds = max(QUIET_SECONDS, QUIET_STEPS * step_seconds)
    return state.is_busy and now >= since + min(early_seconds, pause_seconds(policy, step_seconds))
