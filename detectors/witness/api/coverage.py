"""The route `GET /v1/coverage`: what this witness watches of the fleet, or of one node."""

from aiohttp import web

from detectors.ledger.views import read_leader_state
from detectors.witness.api.server import HttpRoutes, Refusal, Role, answer


def add_route(routes: HttpRoutes) -> None:
    """Add the route."""

    async def coverage(request: web.Request) -> web.Response:
        node = request.query.get("node")
        council = read_leader_state((await routes.ledger.leader_state()).council)
        found = routes.coverage.summary(council, node)
        if node is not None and not found.nodes:
            raise Refusal(404, "unknown", "the configuration has no such node")
        return answer(found)

    routes.add("GET", "/v1/coverage", coverage, Role.VIEWER)
