"""Tell agents which job a pod belongs to. They have no right to read pods themselves."""

import asyncio
import time
from collections.abc import Collection, Iterator
from typing import Any, Final

import msgspec
from aiohttp import web

from detectors.witness.api.server import HttpRoutes, Refusal, Role
from outrider.config.targets import KubernetesTarget
from outrider.errors import InputError
from outrider.protocol.pod_jobs import PATH, PODS_MAX, PodJob
from outrider.system import pod_api
from outrider.system.kubernetes import Listing

#: Least time between two lists of the pods, seconds. All nodes of a job ask at about the same time.
LIST_SECONDS: Final = 2.0
_JOBSET: Final = "jobset.sigs.k8s.io/jobset"


class PodJobs:
    """The pods of the namespaces in which Outrider restarts jobs. They are listed on demand."""

    def __init__(self, targets: tuple[KubernetesTarget, ...]) -> None:
        self._targets = targets
        #: Uid of a pod -> its node and its job.
        self._pods: dict[str, tuple[str, PodJob]] = {}
        self._listed_t = float("-inf")
        self._listing = asyncio.Lock()

    async def find(self, uids: Collection[str], node: str | None) -> dict[str, PodJob]:
        """Return the jobs of those pods that are on `node`; None: on any. Raises OSError."""
        asked_t = time.monotonic()
        if self._targets and not self._pods.keys() >= set(uids):
            async with self._listing:
                if self._listed_t < asked_t:
                    await asyncio.sleep(max(0.0, self._listed_t + LIST_SECONDS - time.monotonic()))
                    began_t = time.monotonic()
                    self._pods = await asyncio.to_thread(lambda: dict(self._list()))
                    self._listed_t = began_t
        found = {uid: self._pods[uid] for uid in uids if uid in self._pods}
        return {uid: job for uid, (place, job) in found.items() if node in (None, place)}

    def _list(self) -> Iterator[tuple[str, tuple[str, PodJob]]]:
        running = {"fieldSelector": "status.phase!=Succeeded,status.phase!=Failed"}
        for target in self._targets:
            for namespace in target.namespaces:
                path = f"/api/v1/namespaces/{namespace}/pods"
                try:
                    for pod in pod_api.read_list(path, "`list` on pods", Listing(running)):
                        job = job_of(pod["metadata"], target.job_label)
                        yield pod["metadata"]["uid"], (pod["spec"].get("nodeName", ""), job)
                except InputError:
                    continue  # this witness runs outside the cluster, or lacks the right


def job_of(metadata: dict[str, Any], label: str) -> PodJob:
    """Return the job of a pod with this metadata (pure)."""
    labels = metadata.get("labels") or {}
    references = metadata.get("ownerReferences") or ()
    owner: dict[str, str] = next((found for found in references if found.get("controller")), {})
    name, launch = owner.get("name", ""), owner.get("uid", "")
    if f"{_JOBSET}-name" in labels:  # it may have several Jobs, and makes new ones at a restart
        name, launch = labels[f"{_JOBSET}-name"], labels.get(f"{_JOBSET}-uid", "")
    return PodJob(name=labels.get(label) or name, launch=launch, namespace=metadata["namespace"])


def add_route(routes: HttpRoutes, targets: tuple[KubernetesTarget, ...]) -> None:
    """Add the route for agents."""
    pods = PodJobs(targets)

    async def get_pod_jobs(request: web.Request) -> web.Response:
        uids = request.query.getall("uid", [])
        if len(uids) > PODS_MAX:
            raise Refusal(400, "query", f"more than {PODS_MAX} pods")
        try:
            found = await pods.find(uids, routes.caller(request).node)
        except OSError as error:
            raise Refusal(503, "kubernetes", f"pods cannot be listed: {error}") from None
        return web.Response(body=msgspec.json.encode(found), content_type="application/json")

    routes.add("GET", PATH, get_pod_jobs, Role.AGENT)
