"""Ask for the restart of a job, and follow the order until it is carried out or has failed."""

import time
from collections.abc import Callable
from typing import Any, Final, Protocol

from detectors.ledger.views import IncidentView, read_view, read_views
from detectors.witness.operator_input import RESTART_SECONDS
from outrider.errors import OutriderError
from outrider.shell_commands import outrider_command

POLL_SECONDS: Final = 0.5
#: Longest wait for the outcome of the order, seconds. It follows a snapshot, which may be large.
OUTCOME_SECONDS: Final = 1800.0


class WitnessClient(Protocol):
    """What is needed of the witnesses' client."""

    def get(self, path: str) -> Any: ...

    def post(self, path: str, body: Any) -> Any: ...


def request_restart(
    client: WitnessClient,
    job: str,
    who: str,
    reason: str,
    sleep: Callable[[float], None] = time.sleep,
) -> str:
    """Restart a job, and return a line that says so.

    Raises:
        OutriderError: the restart was refused, or no one has carried it out.
    """
    before = _commanded(client, job)
    client.post("/v1/restart", {"job": job, "who": who, "reason": reason})
    # The command expires after `RESTART_SECONDS`, so it cannot be carried out after this loop.
    for _ in range(round(RESTART_SECONDS / POLL_SECONDS) + 4):
        if new := _commanded(client, job) - before:
            break
        sleep(POLL_SECONDS)
    else:
        raise OutriderError(
            f"job {job} is not restarted: no leader has ordered it; see `outrider status`"
        )
    name = min(new)
    show = outrider_command("incidents", name[:8])
    for _ in range(round(OUTCOME_SECONDS / POLL_SECONDS)):
        incident = read_view(IncidentView, client.get(f"/v1/incidents/{name}"))
        if _is_carried_out(incident, job):
            return f"the restart of job {job} was accepted; `{show}` shows how it goes"
        sleep(POLL_SECONDS)
    raise OutriderError(f"the restart of job {job} was not delivered; see `{show}`")


def _commanded(client: WitnessClient, job: str) -> set[str]:
    """Return the recent incidents by which operators restarted a job."""
    return {
        one.incident
        for one in read_views(IncidentView, client.get("/v1/incidents"))
        if one.fault == "job.planned_stop" and one.subject.job == job
    }


def _is_carried_out(incident: IncidentView, job: str) -> bool:
    """Return whether the restart was accepted; False: not yet. Raise OutriderError if it failed."""
    line = next((one for one in reversed(incident.history) if one.action == "restart"), None)
    if line is None:
        why = incident.explanation
    elif line.refused:
        why = line.refused
    elif line.outcome is None:
        return "first_step" in incident.times
    elif line.detail is not None and line.detail.result == "job_over":
        why = "its scheduler says that it has ended"
    elif line.outcome == "done":
        return True
    else:
        error = line.detail and (line.detail.error or line.detail.reason_code)
        why = error or f"the order {line.outcome.replace('_', ' ')}"
    raise OutriderError(f"job {job} is not restarted: {why}")
