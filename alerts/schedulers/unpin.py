"""Free a queued job from the nodes of its last restart, when its record gives the site the turn.

The leader does that only if the gate would allow a restart: not in mode observe, a pause or a
maintenance.
"""

import structlog

from alerts.audit import audit_entry
from alerts.schedulers.base import PinnedJobs, Scheduler, SchedulerError
from detectors.ledger.protocol import Ledger
from detectors.ledger.views import CouncilView
from outrider.base.errors import InputError
from outrider.incidents import Lifecycle, Turn
from outrider.model.job_keys import id_of, name_of

log = structlog.get_logger()


def pinned_jobs(council: CouncilView) -> list[str]:
    """Return the keys of the jobs that are to be freed."""
    return [
        key
        for key, condition in council.conditions.items()
        if condition.state is Lifecycle.QUEUED and condition.turn is Turn.SITE
    ]


async def unpin(scheduler: Scheduler, job: str, ledger: Ledger) -> None:
    """Take that step for one job, and record it in the audit log."""
    try:
        if isinstance(scheduler, PinnedJobs) and await scheduler.unpin(name_of(job), id_of(job)):
            why = "it waits in the queue, and may take other nodes than at its last restart"
            await ledger.put_audit([audit_entry("deliverer", "unpin", why, target=job)])
    except (SchedulerError, InputError) as error:
        log.warning("unpin_failed", target=scheduler.name, job=job, error=str(error))
