"""Find what a scheduler's list changes in the records of jobs without ranks."""

from collections import Counter
from collections.abc import Collection
from typing import Final

import structlog
from msgspec.structs import replace

from alerts.schedulers.base import JobReader, SchedulerError, concerns_all_jobs
from detectors.core.leader.scheduler_view import (
    ListedJob,
    ListedState,
    ScheduledJob,
    without_record,
)
from detectors.ledger.views import CouncilView
from outrider.base.errors import InputError

#: A job that does not run gets a record while its group has fewer. So a long queue hides neither
#: failed jobs nor those that need a warning.
GROUP_MAX: Final = 500
_GROUPS: Final = {
    "pending": "waiting",
    "held": "waiting",
    "suspended": "waiting",
    "failed": "failed",
    "failed_to_start": "failed_to_start",
}

log = structlog.get_logger()


class JobsWithoutRanks:
    """Those of one scheduler. Only one that has left its list is read by itself, once a list."""

    def __init__(self, scheduler: str, fleet: Collection[str]) -> None:
        self._scheduler = scheduler
        self._fleet = fleet
        #: By key, until their records show them; changed records come before new ones.
        self._changes: dict[str, ListedJob] = {}
        #: Those that are to be read, the next one last.
        self._left: list[ListedJob] = []

    def note_list(self, jobs: dict[str, ListedJob], council: CouncilView) -> None:
        """Take the answer of `JobLister.list_jobs`."""
        records = [record.listed for record in council.jobs.values() if record.listed]
        self._left = [
            job if job.has_left else replace(job, state="ending", has_left=True)
            for job in records
            if job.scheduler == self._scheduler and job.key not in jobs and not job.has_ended
        ]
        self._left.sort(key=lambda job: job.state == "ending")
        found = [*self._left, *(job for key, job in jobs.items() if key == job.key)]
        new = [job for key, job in jobs.items() if key == job.id and job.is_on(self._fleet)]
        found += (job for job in new if job.state == "running" and job.nodes)
        counts = Counter(_GROUPS.get(job.state) for job in records)
        for job in new:
            if (group := _GROUPS.get(job.state)) and counts[group] < GROUP_MAX:
                counts[group] += 1
                found.append(job)
        self._changes = {job.key: replace(job, scheduler=self._scheduler) for job in found}

    async def read(self, scheduler: JobReader, count: int) -> None:
        """Ask what has become of up to `count` jobs that have left the list."""
        for _ in range(min(count, len(self._left))):
            job = self._left.pop()
            try:
                state = _listed_state(await scheduler.job(job.name, job.id))
                self._changes[job.key] = replace(job, state=state)
            except (SchedulerError, InputError) as error:
                log.warning("scheduler_unreadable", target=self._scheduler, error=str(error))
                if concerns_all_jobs(error):
                    return

    def changes(self, council: CouncilView) -> list[ListedJob]:
        """Return the jobs whose records are missing or outdated."""
        jobs = without_record(self._changes.values(), council.jobs) if self._changes else []
        self._changes = {job.key: job for job in jobs}
        return jobs


def _listed_state(job: ScheduledJob | None) -> ListedState:
    """Return the state of a job that has left the list. `ending`: that is still unknown."""
    if job is None or (job.state in ("unknown", "gone") and not job.reason):
        return "cancelled"
    match job.state:
        case "gone":
            return "failed"
        case "starting" | "partial":
            return "pending"
        case "running" | "unknown":
            return "ending"
        case state:
            return state
