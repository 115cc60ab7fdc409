"""Page for an incident that the controllers cannot deal with. A page touches no job and no node.

Of every other confirmed incident, operators get a notice
(`detectors.witness.leading.ledger_writes`).
"""

from enum import Enum, auto

from detectors.core.leader.incidents.causality import is_exit
from detectors.core.leader.incidents.incident_store import IncidentStore
from detectors.core.leader.modes import mode_of
from detectors.core.leader.orders.action_limits import ActionLimiter
from detectors.core.leader.orders.requests import OrderRequest, WantedOrder
from detectors.core.leader.scheduler_view import SchedulerViews
from outrider.incidents import OPEN, Incident, PageTarget, with_job_name
from outrider.model.refusals import OBSERVED


class Mute(Enum):
    """Why operators are not notified of an incident."""

    #: Only Prometheus's rules report it.
    OBSERVED = auto()
    #: A pause, a maintenance or a question to the scheduler holds it back, unless a job is down.
    HELD = auto()
    #: The same, and an alert that it has already is ended.
    SILENCED = auto()


def _is_schedulers_turn(
    incident: Incident, store: IncidentStore, schedulers: SchedulerViews, now: float
) -> bool:
    """Return whether an exit waits for the scheduler to say if it has ended the job itself.

    Launchers know that without asking. A sweep whose first job has left waits for another's word.
    """
    if (sweep := incident.details.sweep) and incident.subject.job not in incident.jobs:
        return not sweep.is_certain
    state = store.cluster.jobs.get(incident.subject.job or "") if is_exit(incident) else None
    if state is None or state.job.launcher or state.attempt != incident.jobs.get(state.key):
        return False
    if schedulers.has_stopped(state):
        return True  # the job controller closes the incident
    return schedulers.is_still_awaited(state, now - incident.opened_t)


def wanted_page(
    incident: Incident, store: IncidentStore, schedulers: SchedulerViews, now: float
) -> list[WantedOrder]:
    """Return the page that is due for an incident, if any."""
    orders = store.known.recovery.requests.get(incident.id)
    if orders is None or not orders.is_page_due or incident.state not in OPEN:
        return []
    if _is_schedulers_turn(incident, store, schedulers, now):
        return []
    target = PageTarget(fault=incident.fault, subject=with_job_name(incident.subject))
    return [WantedOrder(_request(incident, store), target, incident.explanation)]


def muted_by(
    incident: Incident,
    store: IncidentStore,
    limiter: ActionLimiter,
    schedulers: SchedulerViews,
    now: float,
) -> Mute | None:
    """Return what keeps an incident from operators now; None: nothing does."""
    if limiter.silences(incident.fault, incident.nodes):
        return Mute.SILENCED
    refusal = limiter.notice_refusal(_request(incident, store))
    orders = store.known.recovery.requests.get(incident.id)
    is_page_due = orders is not None and orders.is_page_due and incident.state in OPEN
    if refusal is OBSERVED and not (is_page_due and limiter.guard.paused):
        return Mute.OBSERVED
    is_held = refusal is not None or is_page_due
    return Mute.HELD if is_held or _is_schedulers_turn(incident, store, schedulers, now) else None


def _request(incident: Incident, store: IncidentStore) -> OrderRequest:
    jobs = list(filter(None, map(store.cluster.jobs.get, incident.jobs)))
    # A job that is only observed does not silence the page of one that is not.
    protected = [job for job in jobs if mode_of(store.policy, incident.fault, [job]) != "observe"]
    return OrderRequest(
        action="page",
        incident=incident.id,
        fault=incident.fault,
        jobs=protected or jobs,
        nodes=incident.nodes,
        is_reported_once=any(piece.kind in ("xid", "sxid") for piece in incident.evidence),
    )
