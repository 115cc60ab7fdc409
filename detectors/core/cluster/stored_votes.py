"""Read the jobs of votes and views in the ledger as keys.

Releases up to 0.5.0 write a job's name wherever that is unambiguous, and its key in `job_keys`.
"""

from collections.abc import Callable

from msgspec.structs import replace

from detectors.core.cluster.state import ClusterState
from outrider.incidents import FaultDetails, Vote, WitnessView


def with_keys(vote: Vote | WitnessView, cluster: ClusterState) -> Vote | WitnessView:
    """Return a vote or view of any release with the keys of its jobs."""
    given = vote.details.job_keys if isinstance(vote, Vote) else vote.job_keys
    keys = {form: given.get(form) or _find_key(form, vote, cluster) for form in _jobs_of(vote)}
    is_keyed = all(form == key for form, key in keys.items())
    return vote if is_keyed else _renamed(vote, keys.__getitem__)


def renamed_details[Details: FaultDetails](
    details: Details, rename: Callable[[str], str]
) -> Details:
    """Return the details of a fault with other names for its jobs."""
    jobs, dead = details.jobs, details.dead_ranks
    return replace(
        details,
        jobs=jobs and [*map(rename, jobs)],
        dead_ranks=dead and {rename(job): ranks for job, ranks in dead.items()},
    )


def _find_key(form: str, vote: Vote | WitnessView, cluster: ClusterState) -> str:
    if form in cluster.jobs or not cluster.named(form, 1):
        return form
    if isinstance(vote, WitnessView):
        return cluster.find_key(form)
    is_of_attempt = vote.details.attempt is not None
    job_id = vote.incarnation.rpartition("/")[0] if is_of_attempt else ""
    return cluster.find_key(form, job_id, vote.subject.node)


def _jobs_of(vote: Vote | WitnessView) -> list[str]:
    if isinstance(vote, WitnessView):
        return [*vote.jobs, *vote.moving, *vote.stops]
    details = vote.details
    return [*filter(None, [vote.subject.job]), *(details.jobs or ()), *(details.dead_ranks or ())]


def _renamed(vote: Vote | WitnessView, rename: Callable[[str], str]) -> Vote | WitnessView:
    if isinstance(vote, WitnessView):
        return replace(
            vote,
            jobs={rename(job): step for job, step in vote.jobs.items()},
            moving=tuple(map(rename, vote.moving)),
            stops={rename(job): stop for job, stop in vote.stops.items()},
            job_keys={},
        )
    job = vote.subject.job
    return replace(
        vote,
        subject=replace(vote.subject, job=job and rename(job)),
        details=replace(renamed_details(vote.details, rename), job_keys={}),
    )
