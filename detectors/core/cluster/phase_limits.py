"""How long a job may make no progress in a phase, by its own settings and the site's."""

from detectors.core.cluster.job_state import JobState
from outrider.config.policy import Policy

_DEFAULT_POLICY = Policy()


def _limit_key(phase: str) -> str:
    return f"{phase}_seconds" if hasattr(_DEFAULT_POLICY, f"{phase}_seconds") else "init_seconds"


def job_limit(state: JobState, phase: str, default: float) -> float:
    """Return the seconds without progress that the job allows in a phase."""
    return float(state.limits.get(f"{phase}_s", default))


def phase_limit(
    state: JobState, phase: str, policy: Policy, *, in_first_steps: bool = False
) -> float:
    """Return the seconds without progress in a phase after which a job counts as hung.

    Args:
        in_first_steps: the attempt has not finished its `FIRST_STEPS`. They may compile, and so
            may the start of a job that reports no phases, unless a rank has ended.
    """
    # Only the SDK writes snapshots, and it reports a phase before the first step.
    is_unannounced = state.phase is None and state.committed_step < 0
    may_compile = in_first_steps and (phase == "train" or is_unannounced) and not state.exits
    limit = job_limit(state, phase, getattr(policy, _limit_key(phase)))
    own = policy.jobs.get(state.name)
    if own is not None and own.hang_seconds is not None and phase in ("train", "data"):
        limit = own.hang_seconds
    if may_compile:
        return max(limit, phase_limit(state, "compile", policy))
    return limit


def chosen_limit(state: JobState, phase: str, policy: Policy, *, has_owners: bool) -> bool:
    """Return whether the limit of a phase ends a job: the site or the job has set it.

    Args:
        has_owners: the job's owner has set a limit, which replaces those for all jobs.
    """
    own = policy.jobs.get(state.name)
    if own is not None and own.hang_seconds is not None and phase in ("train", "data"):
        return True
    return f"{phase}_s" in state.limits or (policy.is_set(_limit_key(phase)) and not has_owners)
