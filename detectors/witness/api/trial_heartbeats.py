"""The route `GET /v1/heartbeat-trial`: whether a trial heartbeat of `outrider doctor` arrived."""

from collections.abc import Callable

from aiohttp import web

from detectors.witness.api.server import HttpRoutes, Role, answer


def add_route(routes: HttpRoutes, outcome_of: Callable[[str], str | None]) -> None:
    """Add the route. `outcome_of`: returns the outcome of a trial by its id; None: not arrived."""

    async def trial(request: web.Request) -> web.Response:
        return answer({"outcome": outcome_of(request.query.get("id", ""))})

    routes.add("GET", "/v1/heartbeat-trial", trial, Role.AGENT)
