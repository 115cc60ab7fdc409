"""Ask for a restart or a snapshot of a job, and follow the order to its outcome."""

import time
from collections.abc import Callable, Iterator
from typing import Any, Final, Protocol

from detectors.ledger.views import IncidentView, read_view, read_views
from detectors.witness.operator_input import RESTART_SECONDS
from outrider.base.errors import OutriderError
from outrider.base.shell_commands import outrider_command
from outrider.model.job_keys import id_of

POLL_SECONDS: Final = 0.5
#: Longest wait for the outcome of the order, seconds. It follows a snapshot, which may be large.
OUTCOME_SECONDS: Final = 1800.0


class OperatorClient(Protocol):
    """What is needed of the witnesses' client."""

    def get(self, path: str) -> Any: ...

    def post(self, path: str, body: Any) -> Any: ...


def request_restart(
    client: OperatorClient,
    job: str,
    who: str,
    reason: str,
    sleep: Callable[[float], None] = time.sleep,
    without: str = "",
) -> str:
    """Restart a job, and return a line that confirms it. `without`: a node that its ranks leave.

    Raises:
        OutriderError: the restart was refused, or no one has carried it out.
    """
    body = {"job": job, "who": who, "reason": reason} | ({"node": without} if without else {})
    name = _order(client, "move" if without else "restart", body, "restarted", sleep)
    show = outrider_command("incidents", name[:8])
    for incident in _follow(client, name, sleep):
        if _is_carried_out(incident, job):
            return f"the restart of job {job} was accepted; `{show}` shows how it goes"
    raise OutriderError(f"the restart of job {job} was not delivered; see `{show}`")


def request_snapshot(
    client: OperatorClient,
    job: str,
    who: str,
    reason: str,
    sleep: Callable[[float], None] = time.sleep,
) -> str:
    """Have a job write a snapshot, and return a line with its step.

    Raises:
        OutriderError: the snapshot was refused, or was not committed in time.
    """
    name = _order(client, "save", {"job": job, "who": who, "reason": reason}, "saved", sleep)
    why = (
        "its ranks have not committed a snapshot in time. That needs the SDK, a step since the "
        "last snapshot, and a folder that they can write"
    )
    for incident in _follow(client, name, sleep):
        line = next((line for line in reversed(incident.history) if line.action), None)
        if line is None or not (line.refused or line.outcome):
            continue
        if line.detail is not None and line.detail.step is not None:
            return f"job {job} has saved step {line.detail.step:.0f}"
        why = line.refused or why
        break
    raise OutriderError(f"job {job} is not saved: {why}")


def _order(
    client: OperatorClient,
    command: str,
    body: dict[str, str],
    verb: str,
    sleep: Callable[[float], None],
) -> str:
    """Give a command about a job, and return the incident that the leader opens for it."""
    job = body["job"]
    before = _commanded(client).keys()
    accepted = client.post(f"/v1/{command}", body) or {}
    # The witness has found the job that is meant.
    meant = {accepted.get("id") or accepted.get("target") or job, job}
    # The command expires after `RESTART_SECONDS`, so it cannot be carried out after this loop.
    for _ in range(round(RESTART_SECONDS / POLL_SECONDS) + 4):
        found = _commanded(client)
        if new := [name for name in found.keys() - before if meant & found[name]]:
            return min(new)
        sleep(POLL_SECONDS)
    raise OutriderError(f"job {job} is not {verb}: no leader has ordered it; see `outrider status`")


def _follow(
    client: OperatorClient, incident: str, sleep: Callable[[float], None]
) -> Iterator[IncidentView]:
    """Yield an incident at intervals, for as long as the outcome of an order is awaited."""
    for _ in range(round(OUTCOME_SECONDS / POLL_SECONDS)):
        yield read_view(IncidentView, client.get(f"/v1/incidents/{incident}"))
        sleep(POLL_SECONDS)


def _commanded(client: OperatorClient) -> dict[str, set[str | None]]:
    """Return the recent incidents that record operators' commands, with their job's names."""
    return {
        incident.incident: _names_of_job(incident)
        for incident in read_views(IncidentView, client.get("/v1/incidents"))
        if incident.fault == "job.planned_stop"
    }


def _names_of_job(incident: IncidentView) -> set[str | None]:
    keys = incident.details.job_keys or ()
    return {incident.subject.job, *keys, *map(id_of, keys)}


def _is_carried_out(incident: IncidentView, job: str) -> bool:
    """Return whether the restart was accepted; False: not yet. Raise OutriderError if it failed."""
    line = next((entry for entry in reversed(incident.history) if entry.action == "restart"), None)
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
        if line.detail is not None and line.detail.reason_code == "no_target":
            error = "its launchers cannot carry out the order, and the site has no scheduler"
        why = error or f"the order {line.outcome.replace('_', ' ')}"
    raise OutriderError(f"job {job} is not restarted: {why}")
