"""The alerts of an incident, as its record stores them.

An incident has one alert for its fault. If a job then does not come back, it gets a second one:
in Alertmanager an alert is its labels, so a severity cannot rise within one alert.
"""

from typing import Final

import msgspec

from outrider.catalogue.faults import Severity
from outrider.signals import Subject

#: `OutboxRow.action` of a notice that an alert has begun or ended. Only pagers get it.
ALERT_CHANGED: Final = "alert"
#: That of a notice for a job's owner. Only the job's scheduler gets it, as an event.
FOR_OWNER: Final = "owner"


class IncidentAlert(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One alert. What identifies it stays as it was at its start, whatever is learnt later.

    Attributes:
        incident, fault, subject, job: its first diagnosis.
        standing: the `reason_code` of the job that is down; empty: it is the alert of the fault.
        tenant: the labels that say whose its jobs are.
        since: when it began, seconds since 1970.
    """

    incident: str
    fault: str
    severity: Severity
    subject: Subject = Subject()
    job: str = ""
    standing: str = ""
    tenant: dict[str, str] = {}
    since: float = 0.0
    is_over: bool = False
