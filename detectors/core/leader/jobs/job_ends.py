"""Decide how a job has ended if the witnesses have not heard its ranks' exit codes.

The answer takes the place of their reports, so the rules of `job_states` see an ordinary stop.
"""

from detectors.core.leader.council_state import NewestRestart
from detectors.core.leader.scheduler_view import ScheduledJob
from outrider.incidents import JobStop, StopKind


def lacks_exits(stop: JobStop) -> bool:
    """Return whether a witness has not heard how a job's ranks have ended, if they have."""
    is_ending = stop.kind == "finished" and bool(stop.ranks_left)
    return stop.kind in ("quiet", "hang") or is_ending or stop.is_unseen


def unheard_end(
    job: ScheduledJob | None,
    restart: NewestRestart | None,
    *,
    is_attached: bool,
    has_lost_ranks: bool,
    is_training_over: bool,
) -> StopKind | None:
    """Return `finished` or `dead`; None: nothing shows an end, or the job only waits.

    Args:
        job: its scheduler's word; None: there is none.
        restart: the last decision on a restart of this attempt.
        is_attached: it uses the SDK or `outrider run`. Another job's own failure is no outage.
        has_lost_ranks: its agents have found all ranks gone, and no answer is awaited.
    """
    if job is None or job.state == "unknown":
        return "dead" if has_lost_ranks else None
    if job.state == "completed":
        return "finished"
    if job.has_failed:
        return "dead" if is_attached or restart else None
    if job.state == "gone":
        if job.is_purged and is_training_over and not restart:
            return "finished"
        is_missed = job.is_purged if is_attached else restart is not None
        return "dead" if has_lost_ranks or is_missed else None
    if job.state == "ending":
        return "dead" if restart and restart.refusal is None else None
    return "dead" if job.is_by_scheduler or (restart and job.has_no_ranks) else None
