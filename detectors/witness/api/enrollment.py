"""`POST /v1/enroll`: an agent's pod exchanges its service-account token for its node's credential.

Kubernetes reports on which node the pod runs (TokenReview, from version 1.30 on). The credential's
generation is the time when that Node object was created, so a revoked node cannot enroll again
until an administrator has deleted the object.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from typing import Final

from aiohttp import web

from detectors.witness.api.server import HttpRoutes, Refusal, Role, answer
from outrider.base.errors import InputError
from outrider.base.system import pod_api
from outrider.protocol.credentials import NodeKeys

#: The agents' token is made for this audience, so it is worth nothing at the Kubernetes API.
AUDIENCE: Final = "outrider"
NODE_NAME: Final = "authentication.kubernetes.io/node-name"
#: Reviews at a time, one for each address: anyone can ask for one.
REVIEWS_MAX: Final = 8


def add_route(routes: HttpRoutes, keys: NodeKeys, account: str) -> None:
    """Add the route. `account`: the agents' service account, as `NAMESPACE/NAME`."""
    user = f"system:serviceaccount:{account.replace('/', ':')}"
    asking: set[str | None] = set()
    # Not the default threads: acknowledgements of signals wait for those.
    threads = ThreadPoolExecutor(REVIEWS_MAX, thread_name_prefix="enroll")

    async def enroll(request: web.Request) -> web.Response:
        token = request.headers.get("Authorization", "").removeprefix("Bearer ")
        if token.count(".") != 2 or not token.isascii():
            raise Refusal(401, "token", "this needs the token of a service account")
        if request.remote in asking or len(asking) >= REVIEWS_MAX:
            raise Refusal(503, "rate", "too many nodes enroll at once", {"Retry-After": "1"})
        asking.add(request.remote)
        try:
            loop = asyncio.get_running_loop()
            node, generation = await loop.run_in_executor(threads, _review, token, user)
        except (OSError, InputError) as error:
            raise Refusal(503, "kubernetes", f"the token cannot be reviewed: {error}") from None
        finally:
            asking.discard(request.remote)
        credential = keys.issue(node, generation)
        if credential is None:
            raise Refusal(403, "node", f"{node} is revoked: delete its Node and let it join again")
        return answer({"credential": credential.to_line()})

    routes.add("POST", "/v1/enroll", enroll, Role.ANYONE)


def _review(token: str, user: str) -> tuple[str, int]:
    """Return the node of a token's pod, and the generation of its credential. Raises Refusal."""
    review = {"spec": {"token": token, "audiences": [AUDIENCE]}}
    path = "/apis/authentication.k8s.io/v1/tokenreviews"
    status = pod_api.call(path, "`create` on tokenreviews", review).get("status", {})
    if not status.get("authenticated") or AUDIENCE not in status.get("audiences", ()):
        raise Refusal(401, "token", f"this is not a valid token for the audience {AUDIENCE}")
    if status["user"].get("username") != user:
        raise Refusal(403, "role", "this is not the agents' service account")
    nodes = status["user"].get("extra", {}).get(NODE_NAME)
    if not nodes:
        raise Refusal(403, "node", "the token names no node: that takes a pod, and Kubernetes 1.30")
    node = pod_api.call(f"/api/v1/nodes/{nodes[0]}", "`get` on nodes")["metadata"]
    return node["name"], int(datetime.fromisoformat(node["creationTimestamp"]).timestamp() * 1000)
