"""Follow the pods of the cluster, to know which workloads run, of any kind and without a label."""

import asyncio
import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from alerts.schedulers.base import SchedulerError
from alerts.schedulers.kube_api import Expired, KubeApi
from alerts.schedulers.kube_nodes import is_workload
from alerts.schedulers.kube_states import pod_phase
from detectors.witness.api.pod_jobs import job_of
from outrider.protocol.wire import JsonObject

#: How long a watch stays open to deliver what has happened since the last one, seconds.
WATCH_SECONDS: Final = 2.0
#: Least time between two watches, seconds.
FRESH_SECONDS: Final = 5.0
#: Interval of complete lists, in case a watch keeps breaking, seconds.
RELIST_SECONDS: Final = 1800.0
#: Workloads that are remembered after their last pod has gone.
SEEN_MAX: Final = 32768
_NOT_ENDED: Final = "status.phase!=Succeeded,status.phase!=Failed"


@dataclass(slots=True)
class _Collection:
    """`pods`: uid of a pod -> that of its workload, whether it runs, and the node that it uses."""

    pods: dict[str, tuple[str, bool, str]] = field(default_factory=dict)
    version: str = ""
    listed_t: float = -math.inf


class Workloads:
    """The workloads that have pods, by the uid that agents report as their job's id.

    Args:
        paths: the collections of pods.
    """

    def __init__(self, api: KubeApi, paths: Sequence[str]) -> None:
        self._api = api
        self._collections = {path: _Collection() for path in paths}
        self._read_t = -math.inf
        self._runs: dict[str, bool] = {}
        self._seen: dict[str, None] = {}

    def runs(self, uid: str) -> bool:
        """Return whether a workload has a pod that runs."""
        return self._runs.get(uid, False)

    def is_gone(self, uid: str) -> bool:
        """Return whether a workload was seen with pods, and has none left."""
        return uid in self._seen and uid not in self._runs

    def busy_nodes(self) -> set[str]:
        """Return the nodes with a pod that a drain waits for."""
        return {node for known in self._collections.values() for *_, node in known.pods.values()}

    async def refresh(self, *, at_once: bool = False) -> None:
        """Catch up with the API server. A namespace that may not be read stays as it was."""
        if time.monotonic() < self._read_t + FRESH_SECONDS and not at_once:
            return
        reads = (self._catch_up(path, known) for path, known in self._collections.items())
        for error in await asyncio.gather(*reads, return_exceptions=True):
            if error and not (isinstance(error, SchedulerError) and error.code == "unauthorised"):
                raise error
        self._read_t = time.monotonic()
        self._runs = {}
        for known in self._collections.values():
            for uid, is_running, _ in known.pods.values():
                self._runs[uid] = is_running or self.runs(uid)
        self._runs.pop("", None)  # pods without an owner
        gone = [uid for uid in self._seen if uid not in self._runs]
        self._seen = dict.fromkeys([*gone[-SEEN_MAX:], *self._runs])

    async def _catch_up(self, path: str, known: _Collection) -> None:
        if time.monotonic() >= known.listed_t + RELIST_SECONDS:
            await self._list(path)
            return
        query = {"fieldSelector": _NOT_ENDED, "allowWatchBookmarks": "true"}
        try:
            async for kind, pod in self._api.watch(path, known.version, WATCH_SECONDS, **query):
                known.version = pod["metadata"]["resourceVersion"]
                if kind == "DELETED":
                    known.pods.pop(pod["metadata"]["uid"], None)
                elif kind != "BOOKMARK":
                    known.pods[pod["metadata"]["uid"]] = _summary(pod)
        except Expired:
            await self._list(path)

    async def _list(self, path: str) -> None:
        listed = _Collection(listed_t=time.monotonic())
        async for pods, version in self._api.list_chunks(path, fieldSelector=_NOT_ENDED):
            listed.version = version
            listed.pods |= {pod["metadata"]["uid"]: _summary(pod) for pod in pods}
        self._collections[path] = listed


def _summary(pod: JsonObject) -> tuple[str, bool, str]:
    is_deleted = pod["metadata"].get("deletionTimestamp")
    node = pod.get("spec", {}).get("nodeName", "") if is_workload(pod) else ""
    return job_of(pod["metadata"], "").launch, pod_phase(pod) == "Running" and not is_deleted, node
