"""Follow the pods of the cluster, to know which workloads run, of any kind and without a label."""

import asyncio
import math
import re
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Final, NamedTuple

import structlog
from msgspec.structs import replace

from alerts.schedulers.base import SchedulerError
from alerts.schedulers.kube_api import Expired, KubeApi
from alerts.schedulers.kube_nodes import is_workload
from alerts.schedulers.kube_objects import Owners, controller_of
from alerts.schedulers.kube_states import has_crashed, is_live, pod_phase, why_waiting
from detectors.core.leader.scheduler_view import JobObject, ListedJob, ListedState, ScheduledJob
from detectors.witness.api.pod_jobs import job_of
from outrider.base.json_types import JsonObject

log = structlog.get_logger()

#: How long a watch stays open to deliver what has happened since the last one, seconds.
WATCH_SECONDS: Final = 2.0
#: Least time between two watches, seconds.
FRESH_SECONDS: Final = 5.0
#: Interval of complete lists, in case a watch keeps breaking, seconds.
RELIST_SECONDS: Final = 1800.0
#: Workloads that are remembered after their last pod has gone.
SEEN_MAX: Final = 32768
#: How long a workload whose last pod has failed stays in the list, seconds.
FAILED_SECONDS: Final = 300.0
#: Chains of owners that are read at once. Each is read once, when its first pod is seen.
READS_MAX: Final = 16
#: A chain with an owner that could not be read is tried again after this time, seconds.
RETRY_SECONDS: Final = 60.0
_GPU: Final = re.compile(r"/(gpu|mig-)")
_NOT_ENDED: Final = "status.phase!=Succeeded,status.phase!=Failed"


class _Pod(NamedTuple):
    """What is kept of a pod.

    Attributes:
        phase: empty once it is being deleted.
        node: empty if a drain does not wait for it.
        owner: the reference to its nearest owner, if it has GPUs.
        has_crashed: a container with GPUs has failed, though the pod's phase may be `Running`.
        gpus: the whole ones that it requests by number.
    """

    job: ListedJob
    phase: str
    node: str
    has_gpus: bool
    why_waiting: str
    owner: JsonObject | None
    is_labelled: bool
    has_crashed: bool
    gpus: int


@dataclass(slots=True)
class _Collection:
    pods: dict[str, _Pod] = field(default_factory=dict)
    version: str = ""
    listed_t: float = -math.inf


class Workloads:
    """The workloads that have pods, by their top owner's uid and by the one that agents report.

    Args:
        paths: the collections of pods; `label`: of a pod, with the name of its job.
    """

    def __init__(self, api: KubeApi, owners: Owners, paths: Sequence[str], label: str) -> None:
        self._owners = owners
        self._label = label
        self._api = api
        self._collections = {path: _Collection() for path in paths}
        self._read_t = -math.inf
        self._pods: dict[str, list[_Pod]] = {}
        #: Uid that agents report -> the top owner, if that workload has GPUs.
        self.tops: dict[str, JobObject] = {}
        #: Uid that agents report -> when its owners may be read again, after an error.
        self._retry_t: dict[str, float] = {}
        #: Workload that has had pods -> its last phase, if it was a single pod that has ended.
        self._seen: dict[str, str] = {}
        #: Uid that agents report -> when its last pod with GPUs was seen to end, and that pod. Only
        #: after a failure: the next try may succeed before a list has shown it running.
        self._failed: dict[str, tuple[float, _Pod]] = {}

    def listed(self) -> list[ListedJob]:
        """Return the workloads with a pod that runs, waits for GPUs, ends, or has just failed."""
        jobs = {}
        for _, pod in self._failed.values():
            job = self._top_job(pod)
            parts = tuple({pod.job.id} - {job.id})
            state: ListedState = "failed" if pod.phase == "Failed" else "completed"
            jobs[job.id] = replace(job, nodes=(pod.node,), state=state, parts=parts)
        for uid, pods in self._pods.items():
            job = self._top_job(pods[0])
            if job.id == uid and uid not in jobs and (found := _with_state(job, pods)):
                jobs[uid] = found
        return list(jobs.values())

    def _top_job(self, pod: _Pod) -> ListedJob:
        top = self.tops.get(pod.job.id)
        # No owner above it could be read; the pod's labels or its owner's name may still show one.
        if top is None or top.uid == pod.job.id or (pod.owner and top.uid == pod.owner["uid"]):
            return pod.job
        return replace(pod.job, name=pod.job.name if pod.is_labelled else top.name, id=top.uid)

    def state_of(self, uid: str) -> ScheduledJob | None:
        """Return the state of a workload by its pods alone; None: they do not show it."""
        pods = self._pods.get(uid, ())
        phases = {pod.phase for pod in pods}
        if why := next(filter(None, (pod.why_waiting for pod in pods if pod.phase)), ""):
            return ScheduledJob(state="partial" if "Running" in phases else "pending", reason=why)
        if "Pending" in phases:
            return ScheduledJob(state="starting", reason="not all run yet")
        if "Running" in phases:
            return ScheduledJob(state="running")
        if phases or uid not in self._seen:
            return None
        if self._seen[uid] == "Failed":
            return ScheduledJob(state="gone", reason="its pod has failed")
        if self._seen[uid] == "Succeeded":
            return ScheduledJob(state="completed")
        return ScheduledJob(state="cancelled", reason="it has no pods left")

    def with_gpus_on(self, nodes: Collection[str]) -> set[JobObject]:
        """Return the workloads with a pod that has GPUs on these nodes, or has just failed."""
        failed = (pod for _, pod in self._failed.values())
        return {
            self.tops.get(pod.job.id)
            or JobObject("v1", "Pod", pod.job.namespace, pod.job.name, pod.job.id)
            for pod in chain(failed, *self._pods.values())
            if pod.has_gpus and pod.node in nodes and (pod.job.id in self.tops or not pod.owner)
        }

    def busy_nodes(self) -> set[str]:
        """Return the nodes with a pod that a drain waits for."""
        return {pod.node for pods in self._pods.values() for pod in pods}

    async def refresh(self, *, at_once: bool = False) -> None:
        """Catch up with the API server. A namespace that may not be read stays as it was."""
        if time.monotonic() < self._read_t + FRESH_SECONDS and not at_once:
            return
        reads = (self._catch_up(path, known) for path, known in self._collections.items())
        for error in await asyncio.gather(*reads, return_exceptions=True):
            if error and not (isinstance(error, SchedulerError) and error.code == "unauthorised"):
                raise error
        pods = [pod for known in self._collections.values() for pod in known.pods.values()]
        failed = [pod for _, pod in self._failed.values()]
        await self._find_tops({pod.job.id: pod for pod in (*failed, *pods) if pod.owner})
        self._read_t = time.monotonic()
        self._pods = {}
        for pod in pods:
            for uid in {pod.job.id, self._top_job(pod).id}:
                self._pods.setdefault(uid, []).append(pod)
        self._failed = {
            uid: (t, pod)
            for uid, (t, pod) in self._failed.items()
            if self._read_t < t + FAILED_SECONDS
            if not any(other.phase for other in self._pods.get(self._top_job(pod).id, ()))
        }
        gone = [uid for uid in self._seen if uid not in self._pods]
        self._seen = {uid: self._seen.get(uid, "") for uid in (*gone[-SEEN_MAX:], *self._pods)}

    async def _find_tops(self, pods: dict[str, _Pod]) -> None:
        """Follow the owners of those pods whose top owner is not known yet.

        A workload whose owners cannot be read is listed as its pods show it.
        """
        tops = self.tops = {uid: top for uid, top in self.tops.items() if uid in pods}
        self._retry_t = {uid: t for uid, t in self._retry_t.items() if time.monotonic() < t}
        new = iter([pods[uid] for uid in pods if uid not in tops and uid not in self._retry_t])

        async def follow() -> None:
            for pod in new:
                assert pod.owner is not None
                try:
                    top = await self._owners.topmost(pod.job.namespace, pod.owner)
                except SchedulerError as error:
                    log.warning("owner_unreadable", job=pod.job.name, error=str(error))
                    self._retry_t[pod.job.id] = time.monotonic() + RETRY_SECONDS
                    continue
                place = (top["apiVersion"], top["kind"], pod.job.namespace, top["name"])
                tops[pod.job.id] = JobObject(*place, top["uid"])

        await asyncio.gather(*(follow() for _ in range(READS_MAX)))

    async def _catch_up(self, path: str, known: _Collection) -> None:
        if time.monotonic() >= known.listed_t + RELIST_SECONDS:
            await self._list(path)
            return
        # With the list's selector, a pod that ends would be reported without its last phase.
        query = {"allowWatchBookmarks": "true"}
        try:
            async for kind, pod in self._api.watch(path, known.version, WATCH_SECONDS, **query):
                known.version = pod["metadata"]["resourceVersion"]
                uid = pod["metadata"].get("uid", "")
                if kind in ("ADDED", "MODIFIED") and is_live(pod):
                    known.pods[uid] = _summary(pod, self._label)
                elif last := known.pods.pop(uid, None):
                    self._note_end(uid, last, pod_phase(pod) if last.phase else "")
        except Expired:
            await self._list(path)

    def _note_end(self, uid: str, pod: _Pod, phase: str) -> None:
        """Note how a pod has ended. `phase` is empty if it was being deleted."""
        if pod.job.id == uid:
            self._seen[uid] = phase
        has_recovered = phase == "Succeeded" and pod.job.id in self._failed
        if (phase == "Failed" or has_recovered) and pod.has_gpus and pod.node:
            self._failed[pod.job.id] = (time.monotonic(), pod._replace(phase=phase))

    async def _list(self, path: str) -> None:
        listed = _Collection(listed_t=time.monotonic())
        async for pods, version in self._api.list_chunks(path, fieldSelector=_NOT_ENDED):
            listed.version = version
            listed.pods |= {pod["metadata"]["uid"]: _summary(pod, self._label) for pod in pods}
        self._collections[path] = listed


def _with_state(job: ListedJob, pods: list[_Pod]) -> ListedJob | None:
    """Return a workload as its pods show it; None: none of them runs or has GPUs."""
    live = [pod for pod in pods if pod.phase == "Running"]
    with_gpus = [pod for pod in pods if pod.has_gpus]
    placed = [pod for pod in with_gpus if pod.phase == "Running"]
    state: ListedState = "running"
    if placed:
        state = "failed" if all(pod.has_crashed for pod in placed) else "running"
    elif any(pod.phase == "Pending" for pod in with_gpus):
        state = "pending"
    elif not live:  # on a lost node, a pod's deletion never ends
        state = "ending"
        placed = [pod for pod in with_gpus if pod.node]
    if not (live or with_gpus):
        return None
    is_partial = state == "running" and any(pod.why_waiting for pod in with_gpus if pod.phase)
    return replace(
        job,
        reason="some of its pods wait" if is_partial else "",
        nodes=tuple(sorted({pod.node for pod in placed})),
        state=state,
        parts=tuple(sorted({pod.job.id for pod in live or pods} - {job.id})),
        gpus=min((pod.gpus for pod in placed), default=0),
    )


def _summary(pod: JsonObject, label: str) -> _Pod:
    """Return what is kept of a pod. One without an owner is a workload by itself."""
    meta, spec = pod["metadata"], pod.get("spec", {})
    job = job_of(meta, label)
    with_gpus = {each.get("name") for each in spec.get("containers", ()) if _has_gpus(each)}
    has_gpus = "resourceClaims" in spec or bool(with_gpus)
    statuses = (pod.get("status") or {}).get("containerStatuses") or ()
    return _Pod(
        ListedJob(job.name or meta["name"], job.launch or meta["uid"], namespace=job.namespace),
        "" if meta.get("deletionTimestamp") else pod_phase(pod),
        spec.get("nodeName", "") if is_workload(pod) else "",
        has_gpus,
        why_waiting(pod),
        controller_of(pod) if has_gpus else None,
        label in (meta.get("labels") or {}),
        any(has_crashed(status) for status in statuses if status["name"] in with_gpus),
        sum(map(_whole_gpus, spec.get("containers", ()))),
    )


def _whole_gpus(container: JsonObject) -> int:
    limits = container.get("resources", {}).get("limits", {})
    counts = (str(count) for name, count in limits.items() if name.endswith("/gpu"))
    return sum(int(count) for count in counts if count.isdecimal())


def _has_gpus(container: JsonObject) -> bool:
    resources = container.get("resources", {})
    return "claims" in resources or any(map(_GPU.search, resources.get("limits", ())))
