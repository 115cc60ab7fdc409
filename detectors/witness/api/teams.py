"""What teams may see and do: their own jobs, by name or by Kubernetes namespace."""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Final

import msgspec
import structlog
from msgspec import UNSET

from detectors.core.leader.scheduler_view import ListedJob
from detectors.ledger.views import IncidentView, SiteStatus, TrainingTotals, read_view
from outrider.base.errors import InputError
from outrider.base.system import pod_api
from outrider.config.security import Team
from outrider.config.targets import KubernetesTarget
from outrider.model.coverage import Coverage, Gap
from outrider.model.job_keys import name_of

log = structlog.get_logger()

#: How often the pods of jobs are listed, seconds, and how many jobs are remembered.
LIST_SECONDS: Final = 30.0
JOBS_MAX: Final = 10_000


@dataclass(frozen=True, slots=True)
class JobScope:
    """The jobs for which a caller has a role.

    Attributes:
        teams: None: it has the role for the whole site.
        namespaces: job -> where its pods are.
    """

    teams: tuple[Team, ...] | None = None
    namespaces: Mapping[str, set[str]] = field(default_factory=dict)

    @property
    def is_site(self) -> bool:
        """Whether nothing is left out."""
        return self.teams is None

    def has_job(self, job: str) -> bool:
        """Return whether a job belongs to it.

        All of its pods must be in a team's namespaces: anyone can label a pod with another's job.
        """
        job_namespaces = self.namespaces.get(job)
        return self.teams is None or any(
            any(fnmatchcase(job, pattern) for pattern in team.jobs)
            or (job_namespaces and job_namespaces.issubset(team.namespaces))
            for team in self.teams
        )

    def is_touched_by(self, incident: msgspec.Raw) -> bool:
        """Return whether an incident, given as JSON, concerns one of its jobs."""
        return self.is_site or any(map(self.has_job, _jobs_of(read_view(IncidentView, incident))))

    def owns(self, incident: IncidentView) -> bool:
        """Return whether an incident is about its jobs alone; machines belong to the site."""
        jobs = _jobs_of(incident)
        of_jobs = incident.fault.startswith("job.") and incident.culprit in ("app", "data", "none")
        return self.is_site or (of_jobs and bool(jobs) and all(map(self.has_job, jobs)))

    def has_listed(self, job: ListedJob) -> bool:
        """Return whether it may see a job without ranks."""
        return self.is_site or any(job.namespace in team.namespaces for team in self.teams or ())

    def has_gap(self, gap: Gap) -> bool:
        """Return whether it may see a gap in the coverage."""
        return not gap.job or self.has_job(name_of(gap.job))

    def of_coverage(self, coverage: Coverage) -> Coverage:
        """Return the coverage without the gaps of other jobs."""
        return msgspec.structs.replace(coverage, gaps=tuple(filter(self.has_gap, coverage.gaps)))

    def of_status[S: SiteStatus](self, status: S) -> S:
        """Return the site's status without its entries on other jobs."""
        if self.is_site:
            return status
        jobs = {job: state for job, state in status.jobs.items() if self.has_job(state.name or job)}
        return msgspec.structs.replace(
            status,
            jobs=jobs,
            coverage=status.coverage and self.of_coverage(status.coverage),
            other_jobs=[*filter(self.has_listed, status.other_jobs)],
            training=TrainingTotals.of(jobs.values()),
            open=UNSET if status.open is UNSET else [*filter(self.is_touched_by, status.open)],
            maintenance=[name for name in status.maintenance if self.has_job(name_of(name))],
            planned_maintenance={
                name: start
                for name, start in status.planned_maintenance.items()
                if self.has_job(name_of(name))
            },
        )


WHOLE_SITE: Final = JobScope()


def _jobs_of(incident: IncidentView) -> list[str]:
    return [job for job in (incident.subject.job, *(incident.details.jobs or ())) if job]


async def follow_namespaces(
    known: dict[str, set[str]],
    targets: tuple[KubernetesTarget, ...],
    slurm_jobs: Callable[[], Iterable[str]],
) -> None:
    """Keep `known`, job -> namespaces of its pods, up to date until cancelled.

    A namespace is not forgotten with its pods, or a team could take a job between two attempts.
    The names in `slurm_jobs` also get the empty namespace, which is no team's.
    """
    while True:
        try:
            for job, namespace in await asyncio.to_thread(_list_jobs, targets):
                known[job] = known.pop(job, set()) | {namespace}
        except (OSError, InputError) as error:
            log.warning("namespaces_unknown", error=str(error))
        for job in known.keys() & slurm_jobs():
            known[job].add("")
        while len(known) > JOBS_MAX:
            del known[next(iter(known))]
        await asyncio.sleep(LIST_SECONDS)


def _list_jobs(targets: tuple[KubernetesTarget, ...]) -> set[tuple[str, str]]:
    return {
        (pod["metadata"]["labels"][target.job_label], namespace)
        for target in targets
        for namespace in target.namespaces
        for pod in pod_api.list_all(
            f"/api/v1/namespaces/{namespace}/pods",
            f"`list` on pods in {namespace}",
            {"labelSelector": target.job_label},
        )
    }
