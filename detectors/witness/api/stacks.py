"""`POST /v1/why`: take the stacks of a job now, for its team or an operator."""

import asyncio
import contextlib
import uuid
from typing import Final

import msgspec
from aiohttp import web

from detectors.witness.api.operators import find_job
from detectors.witness.api.server import HttpRoutes, Refusal, Role, answer, small_body
from detectors.witness.api.teams import JobScope
from detectors.witness.engine_runner import EngineRunner
from detectors.witness.webhook_bodies import copy_orders
from outrider.base.hostlist import compress
from outrider.incidents import CopyRequest
from outrider.model.fleet import Job
from outrider.parsers.dumps.job_stacks import NODES_CHARS_MAX, JobStacks
from outrider.signals import ActivityPayload, Signal, valid_part

PATH: Final = "/v1/why"
#: Time that the nodes have to answer, seconds.
ANSWER_SECONDS: Final = 8.0


def add_route(routes: HttpRoutes, engine: EngineRunner) -> None:
    """Add the route. Requests about one job share the answer that is under way."""
    asking: dict[str, asyncio.Task[list[str]]] = {}

    async def ask(job: Job) -> list[str]:
        nodes = {node for node, _ in job.slots}
        answers: dict[str, ActivityPayload] = {}
        is_whole = asyncio.Event()

        def on_signal(signal: Signal) -> None:
            is_answer = signal.kind == "stacks" or "is_answer" in signal.data
            if is_answer and signal.node in nodes and engine.key_of(signal) == job.key:
                data = valid_part(ActivityPayload, signal.data)
                answers[str(signal.node)] = msgspec.convert(data, ActivityPayload)
                if len(answers) == len(nodes):
                    is_whole.set()

        request = CopyRequest(decision_id=uuid.uuid4().hex, job=job.key, reason="why", stalled=True)
        engine.listeners.append(on_signal)
        try:
            await routes.ledger.put_orders(copy_orders(request, job))
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(is_whole.wait(), ANSWER_SECONDS)
        finally:
            engine.listeners.remove(on_signal)
            del asking[job.key]
        silent = compress(nodes - answers.keys())[:NODES_CHARS_MAX]
        lines = JobStacks(answers, len(job.slots)).lines()
        return [*lines, f"No answer from {silent}."] if silent else lines

    async def why(request: web.Request) -> web.Response:
        given = (await small_body(request)).get("job")
        if not isinstance(given, str) or not given:
            raise Refusal(400, "format", "job must be the id or the name of a job")
        caller = routes.caller(request)
        scope = routes.scope(request, Role.OPERATOR)
        if not scope.is_site:  # all members of a team own its jobs; the site's viewers own none
            if not (teams := caller.teams(Role.VIEWER)):
                raise Refusal(403, "role", "only a job's team and operators may see its stacks")
            scope = JobScope(teams, routes.namespaces)
        found = find_job(await routes.status(), given, scope)
        job = engine.jobs.get(found.key) if scope.has_job(found.name) else None
        if job is None or not job.slots or found.is_over:
            raise Refusal(404, "unknown", f"no running job {given!r} is known")
        if job.key not in asking:
            asking[job.key] = asyncio.create_task(ask(job))
        return answer({"job": job.job, "lines": await asyncio.shield(asking[job.key])})

    routes.add("POST", PATH, why, Role.VIEWER, teams=True)
