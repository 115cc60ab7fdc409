"""Show the jobs of an array or a sweep as one, with counts. They have the same owner and name."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from detectors.core.leader.scheduler_view import ListedJob
from detectors.ledger.views import JobStatus
from outrider.incidents import PROGRAM_FAILED
from outrider.model.job_keys import sweep_name

#: Fewer jobs are shown one by one: many unrelated ones have default names.
SWEEP_JOBS_MIN: Final = 10
#: In a smaller sweep, those that report steps are too, because each has its charts.
LARGE_SWEEP_JOBS: Final = 100


@dataclass(slots=True)
class Sweep:
    """The jobs that one row stands for, and the number of them in each state."""

    name: str
    owner: str
    jobs: list[JobStatus | ListedJob]

    @property
    def states(self) -> list[tuple[str, int]]:
        """Each state with its count, the most common first."""
        return Counter(job.lifecycle or "unknown" for job in self.jobs).most_common()

    @property
    def text(self) -> str:
        """Such as `4,000 jobs: 3,990 failed, 10 running`."""
        counts = ", ".join(f"{count:,} {state}" for state, count in self.states)
        return f"{len(self.jobs):,} jobs: {counts}"


def split_sweeps(
    jobs: Mapping[str, JobStatus], listed: Iterable[ListedJob] = ()
) -> tuple[dict[str, JobStatus], list[ListedJob], list[Sweep]]:
    """Return the jobs with and without ranks that have rows of their own, and the sweeps.

    A job that is down and expected back always has its own.
    """
    listed = list(listed)
    groups: defaultdict[tuple[str, str], list[JobStatus | ListedJob]] = defaultdict(list)
    for job in jobs.values():
        if not job.standstill or job.standstill.reason_code == PROGRAM_FAILED:
            owner = job.owner.namespace or job.owner.user or str(job.user or "")
            groups[sweep_name(job.name, job.id, job.owner.job_name), owner].append(job)
    for other in listed:
        groups[other.name, other.namespace or other.user].append(other)
    sweeps = []
    for (name, owner), group in sorted(groups.items()):
        stepless = [job for job in group if isinstance(job, ListedJob) or job.goodput is None]
        members = stepless if len(group) < LARGE_SWEEP_JOBS else group
        if len(members) >= SWEEP_JOBS_MIN:
            sweeps.append(Sweep(name, owner, members))
    counted = {id(job) for sweep in sweeps for job in sweep.jobs}
    single = {label: job for label, job in jobs.items() if id(job) not in counted}
    return single, [other for other in listed if id(other) not in counted], sweeps
