"""Derive which alerts an incident has, and their severities, from the controllers' states. No I/O.

Critical means that a person must act now. Pagers and Prometheus's rules only pass the result on.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from detectors.ledger.incident_record import IncidentRecord
from outrider.catalogue.faults import FAULTS, Severity, with_symptom
from outrider.incidents import CONFIRMED, OPEN, PROGRAM_FAILED, JobCondition, Lifecycle
from outrider.incidents.alerts import IncidentAlert
from outrider.model.job_keys import job_key

#: Responses of which operators are notified, also where the actions were refused.
NOTIFY: Final = ("page", "drain", "restart")
_STALLS: Final = with_symptom("stall")
#: Reasons of a job whose restart was ordered, and has not happened.
_OVERDUE: Final = ("restarting", "failed", "no_effect")


def is_notable(record: IncidentRecord) -> bool:
    """Return whether operators should know of an incident. The first of its kind has the alert."""
    is_own = record.response in NOTIFY and not (record.details.outage or record.details.counted_in)
    return bool(record.out_of_service) or (record.state in CONFIRMED and is_own)


def next_alerts(
    record: IncidentRecord,
    conditions: Mapping[str, JobCondition],
    wall: float,
    *,
    is_ongoing: bool,
) -> tuple[IncidentAlert, ...]:
    """Return an incident's alerts, with those that have ended.

    Args:
        conditions: the job controller's, by key.
        is_ongoing: it is open, or the incident that it is a consequence of.
    """
    jobs = [conditions.get(key) for key in job_keys(record)]
    has_job_down = any(map(_is_not_back, jobs))

    def lasts(alert: IncidentAlert) -> bool:
        if alert.standing:
            if alert.standing == PROGRAM_FAILED:
                return record.state in OPEN
            return is_ongoing and has_job_down and not alert.is_over
        is_ticket = alert.incident == record.incident and bool(record.out_of_service)
        return is_ongoing or is_ticket

    alerts = [replace(alert, is_over=not lasts(alert)) for alert in record.alerts or ()]
    for severity, standing in () if record.details.counted_in else escalations(record, conditions):
        alike = (
            at for at, alert in enumerate(alerts) if alert.standing and alert.severity == severity
        )
        if (at := next(alike, None)) is None:
            alerts.append(_new_alert(record, severity, standing, wall))
        elif alerts[at].is_over:
            alerts[at] = replace(alerts[at], is_over=False, since=wall)
    has_own = any(alert.incident == record.incident and not alert.standing for alert in alerts)
    severity = _severity_of_fault(record)
    is_more_urgent = severity == "critical" or (
        severity == "warning" and all(alert.severity == "info" for alert in alerts)
    )
    if not has_own and (not alerts or record.out_of_service or (is_ongoing and is_more_urgent)):
        alert = _new_alert(record, severity, "", wall)
        alerts.insert(0, replace(alert, is_over=not lasts(alert)))
    return tuple(alerts)


def has_open_alert(record: IncidentRecord) -> bool:
    """Return whether one of an incident's alerts fires."""
    return any(not alert.is_over for alert in record.alerts or ())


def without_overdue_restarts(conditions: Mapping[str, JobCondition]) -> dict[str, JobCondition]:
    """Return conditions in which a restart that a dead deliverer holds up wakes no second time."""
    return {
        key: replace(job, needs_person=False) if job.reason_code in _OVERDUE else job
        for key, job in conditions.items()
    }


def urgent_alerts(record: IncidentRecord) -> Iterator[IncidentAlert]:
    """Return the alerts that can make the site's health `failing`; a fault's class cannot."""
    is_urgent = _severity_of_fault(record) == "critical"
    return (alert for alert in record.alerts or () if alert.standing or is_urgent)


def concerns_site(record: IncidentRecord) -> bool:
    """Return whether an incident counts for the site's health; a program's own failure does not."""
    is_urgent = any(
        alert.severity == "critical" and not alert.is_over for alert in urgent_alerts(record)
    )
    return is_urgent or not _is_owners_matter(record)


def _is_owners_matter(record: IncidentRecord) -> bool:
    has_exited = record.culprit in ("app", "data") and record.details.exit_code is not None
    return has_exited or bool(record.details.left_to_owner)


def is_next_diagnosis(earlier: IncidentRecord, later: IncidentRecord) -> bool:
    """Return whether an incident about a job has ended only because another explains it better."""
    if earlier.state in OPEN or not earlier.fault.startswith("job.") or earlier.out_of_service:
        return False
    is_same_stall = {earlier.fault, later.fault} <= _STALLS and (
        (earlier.subject.job, earlier.details.incarnation)
        == (later.subject.job, later.details.incarnation)
    )
    return is_same_stall or earlier.details.merged_into == later.incident


def _severity_of_fault(record: IncidentRecord) -> Severity:
    """Return `critical` if Outrider is blind, or a job trains on with a corrupted state."""
    entry = FAULTS.get(record.fault)
    if entry is None:
        return "warning"
    is_blind = record.fault == "monitor.blind" and record.subject.witness is None
    is_wasted = entry.training_state == "corrupted" and not (
        record.restarts or record.out_of_service or record.details.left_to_owner
    )
    if is_blind or is_wasted:
        return "critical"
    return "info" if entry.severity == "info" or _is_owners_matter(record) else "warning"


def escalations(
    record: IncidentRecord, conditions: Mapping[str, JobCondition]
) -> Iterator[tuple[Severity, str]]:
    """Yield a severity and a reason for each of its jobs that Outrider does not bring back."""
    for outage in record.standstills.values() if record.state in OPEN else ():
        condition = conditions.get(job_key(outage.job, outage.launch))
        if condition is not None and condition.needs_person:
            yield "critical", condition.reason_code
        elif outage.reason_code == PROGRAM_FAILED and not record.details.left_to_owner:
            yield "info", PROGRAM_FAILED  # its owner expects it to be restarted


def job_keys(record: IncidentRecord) -> set[str]:
    """Return the jobs on whose conditions an incident's alerts depend."""
    down = {job_key(outage.job, outage.launch) for outage in record.standstills.values()}
    return down.union(record.details.job_keys or record.details.jobs or ())


def _is_not_back(condition: JobCondition | None) -> bool:
    return (
        condition is not None
        and condition.state_of_ranks
        not in (Lifecycle.TRAINING, Lifecycle.RUNNING, Lifecycle.FINISHED)
        and condition.reason_code != PROGRAM_FAILED
    )


def _new_alert(
    record: IncidentRecord, severity: Severity, standing: str, wall: float
) -> IncidentAlert:
    jobs = record.details.jobs or []
    return IncidentAlert(
        incident=record.incident,
        fault=record.fault,
        severity=severity,
        subject=record.subject,
        job=record.subject.job or (jobs[0] if len(jobs) == 1 else ""),
        standing=standing,
        tenant=record.details.tenant or {},
        since=wall,
    )
