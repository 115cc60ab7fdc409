"""Show the jobs of an array or a sweep as one, with counts."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import chain
from typing import Final

import msgspec
from msgspec.structs import replace

from detectors.core.cluster.sweep_names import SWEEP_JOBS_MIN, SweepJob, sweep_job, sweep_names
from detectors.core.leader.scheduler_view import ListedJob
from detectors.ledger.protocol import StoredIncident
from detectors.ledger.views import JobStatus, read_view
from outrider.incidents import OPEN, PROGRAM_FAILED
from outrider.signals import JobOwner

#: In a smaller sweep, jobs that report steps are shown one by one, because each has its charts.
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
    def first_down(self) -> JobStatus | None:
        """A job that is down and expected back; one that needs a person if there is any."""
        down = (job for job in self.jobs if isinstance(job, JobStatus) and _is_awaited(job))
        return max(
            down, key=lambda job: bool(job.condition and job.condition.needs_person), default=None
        )

    @property
    def text(self) -> str:
        """Such as `4,000 jobs: 3,990 failed, 10 running`."""
        counts = ", ".join(f"{count:,} {state}" for state, count in self.states)
        return f"{len(self.jobs):,} jobs: {counts}"


def split_sweeps(
    jobs: Mapping[str, JobStatus], listed: Iterable[ListedJob] = ()
) -> tuple[dict[str, JobStatus], list[ListedJob], list[Sweep]]:
    """Return the jobs with and without ranks that have rows of their own, and the sweeps.

    A job that is down and expected back has its own, unless many of its sweep are.
    """
    listed = list(listed)
    everyone = [
        (job, _sweep_job(job)) for job in chain[JobStatus | ListedJob](jobs.values(), listed)
    ]
    names = sweep_names(alike for _, alike in everyone)
    groups: defaultdict[tuple[str, str], list[JobStatus | ListedJob]] = defaultdict(list)
    for job, alike in everyone:
        if name := names.get(alike):
            groups[name, alike.owner].append(job)
    sweeps = []
    for (name, owner), group in sorted(groups.items()):
        few_are_down = sum(map(_is_awaited, group)) < SWEEP_JOBS_MIN
        members = [
            job
            for job in group
            if isinstance(job, ListedJob)
            or (
                not few_are_down
                if _is_awaited(job)
                else job.goodput is None or len(group) >= LARGE_SWEEP_JOBS
            )
        ]
        if len(members) >= SWEEP_JOBS_MIN:
            sweeps.append(Sweep(name, owner, members))
    counted = {id(job) for sweep in sweeps for job in sweep.jobs}
    single = {label: job for label, job in jobs.items() if id(job) not in counted}
    return single, [other for other in listed if id(other) not in counted], sweeps


class _Counted(msgspec.Struct):
    counted_in: str | None = None


class _Record(msgspec.Struct):
    extra: _Counted = msgspec.field(default_factory=_Counted)


def fold_incidents(incidents: Iterable[StoredIncident]) -> list[StoredIncident]:
    """Return one incident for those that share its notice, with their states as `others`.

    Open ones are never hidden in the row of one that has ended: the first of them has their row.
    """
    by_id = {incident.incident: incident for incident in incidents}
    groups: defaultdict[str, Counter[str]] = defaultdict(Counter)
    still_open: dict[str, str] = {}
    for name, incident in by_id.items():
        first = read_view(_Record, incident.json).extra.counted_in or ""
        if first in by_id and incident.state in OPEN and by_id[first].state not in OPEN:
            first = still_open.setdefault(first, name)
        if first in by_id and first != name:
            groups[first][incident.state] += 1
        else:
            groups.setdefault(name, Counter())
    for name, others in groups.items():
        if others:
            record = msgspec.json.decode(by_id[name].json) | {"others": others}
            by_id[name] = replace(by_id[name], json=msgspec.Raw(msgspec.json.encode(record)))
    return [by_id[name] for name in groups]


def _is_awaited(job: JobStatus | ListedJob) -> bool:
    outage = isinstance(job, JobStatus) and job.standstill
    return bool(outage and outage.reason_code != PROGRAM_FAILED)


def _sweep_job(job: JobStatus | ListedJob) -> SweepJob:
    if isinstance(job, JobStatus):
        return sweep_job(job.name, job.id, job.owner, job.user, job.ranks or 0)
    return sweep_job(job.name, "", JobOwner(user=job.user, namespace=job.namespace), None, 0)
