"""`POST /v1/job-state`: a receiver of webhooks reports a job's state, as a scheduler would.

It signs the request with the secret of its webhooks. The report is stored as a `SchedulerView`.
"""

import time
from collections.abc import Sequence
from typing import Annotated, Final, Literal

import msgspec
from aiohttp import web
from standardwebhooks.webhooks import WebhookVerificationError

from detectors.core.leader.scheduler_view import ScheduledJob, SchedulerView
from detectors.ledger.incident_record import iso
from detectors.ledger.protocol import SCHEDULER_VIEW, AuditRecord, Control
from detectors.ledger.views import CouncilView, read_leader_state, read_view
from detectors.witness.api.server import HttpRoutes, Refusal, Role, answer, read_body
from detectors.witness.webhook_bodies import TYPES
from detectors.witness.webhook_signatures import read_secrets, verify
from outrider.base.errors import InputError
from outrider.config.targets import Target
from outrider.model.job_keys import addresses, id_of, job_id_of, job_key, name_of
from outrider.protocol.wire import UNREADABLE

PATH: Final = "/v1/job-state"
BODY_BYTES_MAX: Final = 4096
#: How long a report of a job that waits holds, and any other, seconds.
WAITING_SECONDS: Final = 7 * 86_400.0
KEPT_SECONDS: Final = 3600.0
#: How long `pending` still holds after `running`, unless new ranks start sooner, seconds.
START_SECONDS: Final = 300.0
#: A report that changes nothing is stored again after this long, seconds.
REPEAT_SECONDS: Final = 5.0
_WAITING: Final = ("pending", "suspended")


class ReportedState(msgspec.Struct, frozen=True, kw_only=True):
    """The body of the request. `job` and `launch` are those of the job's webhooks."""

    job: str
    state: Literal["pending", "running", "suspended", "cancelled", "completed", "failed"]
    launch: str | None = None
    reason: Annotated[str, msgspec.Meta(max_length=300)] = ""


def report_to_store(
    report: ReportedState, council: CouncilView, stored: Control | None, now: float
) -> Control:
    """Return the ledger's entry for a report on a job that the council has a record of.

    A receiver may report a state again and again, which must not renew any of its limits.

    Args:
        stored: the job's entry so far.
    """
    key = job_key(report.job, report.launch)
    last = _last_report(council, key, stored)
    reason = " ".join(report.reason.split())
    seconds = WAITING_SECONDS if report.state in _WAITING else KEPT_SECONDS
    if stored and last and (last.state, report.state) == ("pending", "running"):
        job = msgspec.structs.replace(last, reason="it is starting")
        seconds = min(START_SECONDS, stored.seconds_left or START_SECONDS)
    elif last and last.state == report.state != "running":
        job = msgspec.structs.replace(last, reason=reason)
    else:
        record = council.jobs[key]
        has_restart = record.restart is not None and record.restart.attempt == record.attempt
        is_hit = has_restart or key in council.standstills
        job = ScheduledJob(
            state=report.state,
            reason=reason,
            launch=report.launch or "",
            reported_t=now,
            is_evicted=report.state == "pending" and not is_hit,
        )
    view = msgspec.Raw(msgspec.json.encode(SchedulerView(jobs={key: job})))
    return Control(kind=SCHEDULER_VIEW, key=f"job/{key}", body=view, seconds_left=seconds)


def is_repeat(entry: Control, stored: Control | None) -> bool:
    """Return whether an entry differs from a recent one only in the time of its report."""
    if stored is None:
        return False
    new, old = (
        [
            msgspec.structs.replace(job, reported_t=None)
            for job in read_view(SchedulerView, control.body).jobs.values()
        ]
        for control in (entry, stored)
    )
    renewed_seconds = (entry.seconds_left or 0.0) - (stored.seconds_left or 0.0)
    return new == old and abs(renewed_seconds) < REPEAT_SECONDS


def _last_report(council: CouncilView, key: str, stored: Control | None) -> ScheduledJob | None:
    """Return the report that holds for a job's present attempt."""
    jobs = read_view(SchedulerView, stored.body).jobs.values() if stored else ()
    return next((job for job in jobs if job.is_reported_since(council.jobs[key].began_t)), None)


def add_route(routes: HttpRoutes, targets: Sequence[Target]) -> None:
    """Add the route. Only a target that gets restart orders may use it."""
    schedulers = [
        target for target in targets if not target.types or TYPES["restart"] in target.types
    ]

    async def store(report: ReportedState, council: CouncilView, signer: str) -> None:
        ledger, key = routes.ledger, job_key(report.job, report.launch)
        stored = await ledger.control(SCHEDULER_VIEW, f"job/{key}")
        entry = report_to_store(report, council, stored, ledger.clock.monotonic())
        last = _last_report(council, key, stored)
        if last is None or not is_repeat(entry, stored):
            await ledger.put_control(entry)
        if last is None or last.state != report.state:  # repeats would push out other entries
            why = f"{key} is {report.state}"
            record = AuditRecord(who=signer, what="job_state", wall=iso(time.time()), why=why)
            await ledger.put_audit([record])

    async def report_state(request: web.Request) -> web.Response:
        body = await read_body(request, BODY_BYTES_MAX)
        signer = _signer(schedulers, body, request)
        try:
            report = msgspec.json.decode(body, type=ReportedState)
        except UNREADABLE as error:
            raise Refusal(400, "body", str(error)) from None
        council = read_leader_state((await routes.ledger.leader_state()).council)
        if not report.launch:  # it means the one job of that name to which no one has given an id
            ids = [id_of(key) for key in council.jobs if name_of(key) == report.job]
            if len(own := [launch for launch in ids if not job_id_of(launch)]) == 1:
                report = msgspec.structs.replace(report, launch=own[0])
        key = job_key(report.job, report.launch)
        # A job whose name and id another user has taken first has a longer id.
        keys = [
            known
            for known in council.jobs
            if known == key or (report.launch and id_of(known) and addresses(key, known))
        ]
        if not keys:
            raise Refusal(404, "job", f"no job {key!r} is known")
        for known in keys:
            await store(msgspec.structs.replace(report, launch=id_of(known)), council, signer)
        return answer({"job": key, "state": report.state})

    routes.add("POST", PATH, report_state, Role.ANYONE)


def _signer(targets: Sequence[Target], body: bytes, request: web.Request) -> str:
    """Return the name of the target whose secret has signed a request. Raises Refusal."""
    why = "this needs the signature of a target that gets restart orders"
    for target in targets:
        try:
            verify(read_secrets(target.secret_files), body, request.headers)
        except WebhookVerificationError:
            continue
        except InputError:
            why = f"this witness cannot read the `secret_files` of the target {target.name}"
        else:
            return target.name
    raise Refusal(401, "token", why)
