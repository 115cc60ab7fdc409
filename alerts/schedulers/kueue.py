"""Kueue: the state of a Workload, and a restart of its job through `spec.active`.

Setting `spec.active` to false evicts a running Workload and keeps it out of the queue; true queues
it again. Kueue suspends the job in between, so no pod restarts before Kueue admits the job, and
then not on a cordoned node.
Source: Kueue documentation, "Workload" (Active) and "Preemption"; API reference
kueue.x-k8s.io/v1beta2 (conditions and reasons).
"""

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from alerts.schedulers.base import SchedulerError
from alerts.schedulers.kube_api import KubeApi, Missing
from alerts.schedulers.kube_objects import Owner, Owners
from outrider.protocol.wire import JsonObject

GROUP: Final = "kueue.x-k8s.io"
#: Label of a job that Kueue manages.
QUEUE: Final = "kueue.x-k8s.io/queue-name"
#: Label of a Workload with the uid of its job.
JOB_UID: Final = "kueue.x-k8s.io/job-uid"
#: Annotation of a Workload that Outrider deactivated: the order's fence.
HELD: Final = "outrider.dev/held"
#: How long Kueue may take to free the quota after the pods ended, seconds; usually one or two.
QUOTA_SECONDS: Final = 30.0
POLL_SECONDS: Final = 0.2
#: Jobs in one selector, which is part of a URL.
UIDS_MAX: Final = 64

#: Reasons of intended evictions -> reason of the `process_exit` signal, for the rules in
#: `detectors.core.rules.jobs.exits`. Other reasons may be due to a fault: pods that did not become
#: ready (`PodsReadyTimeout`), failed nodes (`NodeFailures`).
INTENDED: Final = {
    "Preempted": "preempted",
    "FlavorMigration": "requeued",
    "AdmissionCheck": "requeued",
    "ClusterQueueStopped": "requeued",
    "LocalQueueStopped": "requeued",
    "EvictedOnManagerCluster": "requeued",
    "Deactivated": "cancelled",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkloadState:
    """The conditions of a Workload.

    Attributes:
        reserved: it holds quota.
        evicted: why Kueue evicted it; empty if it did not.
        evicted_at: when, as the server writes it.
        preempted: the kind of preemption.
        pods_ready: None if Kueue does not track it.
        held: Outrider deactivated it.
    """

    active: bool
    reserved: bool
    finished: bool
    evicted: str
    evicted_at: str
    preempted: str
    pods_ready: bool | None
    held: bool

    @property
    def intended_stop(self) -> str:
        """The exit reason of an intended eviction; empty if a fault may be the cause."""
        if self.held or not self.evicted:
            return ""
        if self.evicted.startswith("Deactivated"):
            cause = self.evicted.removeprefix("DeactivatedDueTo")
            reasons = {"MaximumExecutionTimeExceeded": "time_limit", "RequeuingLimitExceeded": ""}
            return reasons.get(cause, "cancelled")
        return INTENDED.get(self.evicted, "")


def workload_state(workload: JsonObject) -> WorkloadState:
    """Return the state of a Workload from its conditions (pure)."""
    listed = (workload.get("status") or {}).get("conditions") or ()
    conditions = {condition["type"]: condition for condition in listed}

    def is_true(name: str) -> bool:
        return bool(conditions.get(name, {}).get("status") == "True")

    evicted = conditions["Evicted"] if is_true("Evicted") else None
    preempted = conditions["Preempted"] if is_true("Preempted") else None
    ready = conditions.get("PodsReady", {}).get("status")
    return WorkloadState(
        active=(workload.get("spec") or {}).get("active") is not False,
        reserved=is_true("QuotaReserved"),
        finished=is_true("Finished"),
        evicted=str(evicted.get("reason") or "Unknown") if evicted else "",
        evicted_at=str(evicted.get("lastTransitionTime") or "") if evicted else "",
        preempted=str(preempted.get("reason") or "") if preempted else "",
        pods_ready=None if ready is None else ready == "True",
        held=HELD in (workload["metadata"].get("annotations") or {}),
    )


def job_name(workload: JsonObject, label: str) -> str | None:
    """Return the job's name by the label of its pods; None if Outrider does not watch the job."""
    for podset in (workload.get("spec") or {}).get("podSets") or ():
        labels = ((podset.get("template") or {}).get("metadata") or {}).get("labels") or {}
        if label in labels:
            return str(labels[label])
    return None


class Kueue:
    """The Workloads of one cluster."""

    def __init__(self, api: KubeApi, owners: Owners) -> None:
        self._api = api
        self._owners = owners

    async def folder(self, namespace: str) -> str | None:
        """Return the path of a namespace's Workloads; None if Kueue is not installed."""
        version = await self._owners.preferred(GROUP)
        return None if version is None else f"/apis/{version}/namespaces/{namespace}/workloads"

    async def find_by_owner(self, chain: list[Owner]) -> Owner | None:
        """Return the unfinished Workload of one of these owners; None without Kueue."""
        for owner in chain:
            folder = await self.folder(owner.namespace)
            if folder is None:
                return None
            items, _ = await self._api.list(folder, labelSelector=f"{JOB_UID}={owner.uid}")
            for item in items:
                references = item["metadata"].get("ownerReferences") or ()
                uids = {reference.get("uid") for reference in references}
                if owner.uid in uids and not workload_state(item).finished:
                    return Owner.in_folder(folder, "Workload", item)
        if any(QUEUE in (owner.body["metadata"].get("labels") or {}) for owner in chain):
            reason = f"{chain[-1].name} waits for Kueue and has no Workload yet"
            raise SchedulerError(reason, "busy", again=True)
        return None

    async def of_jobs(self, folder: str, uids: Sequence[str]) -> list[JsonObject]:
        """Return the Workloads of the jobs with these uids."""
        items: list[JsonObject] = []
        for first in range(0, len(uids), UIDS_MAX):
            selector = f"{JOB_UID} in ({','.join(uids[first : first + UIDS_MAX])})"
            items += (await self._api.list(folder, labelSelector=selector))[0]
        return items

    async def deactivate(self, workload: Owner, fence: int) -> str | None:
        """Deactivate a Workload.

        Returns:
            None, or why it was left as it is: it holds no quota, or an operator deactivated it.
        """
        reasons: list[str] = []

        def make_patch(current: JsonObject) -> JsonObject | None:
            state = workload_state(current)
            if state.held:
                return None
            if not state.active:
                reasons[:] = ["an operator deactivated its Workload"]
            elif not state.reserved and state.evicted:
                reasons[:] = [f"Kueue evicted it ({state.evicted}) and will start it again"]
            elif not state.reserved:
                reasons[:] = ["it waits in its queue, and Kueue will start it"]
            else:
                return {"metadata": {"annotations": {HELD: str(fence)}}, "spec": {"active": False}}
            return None

        await self._api.change(workload.path, make_patch)
        return reasons[0] if reasons else None

    async def wait_quota_free(self, workload: Owner) -> None:
        """Wait until Kueue has freed the Workload's quota, because its pods have ended.

        Raises:
            SchedulerError: it takes too long; the next attempt continues from here.
        """
        end = time.monotonic() + QUOTA_SECONDS
        while workload_state(await self._api.get(workload.path)).reserved:
            if time.monotonic() >= end:
                reason = f"Kueue has not freed the quota of {workload.name}"
                raise SchedulerError(reason, "busy", again=True)
            await asyncio.sleep(POLL_SECONDS)

    async def activate(self, workload: Owner) -> None:
        """Activate a Workload that Outrider deactivated."""

        def make_patch(current: JsonObject) -> JsonObject | None:
            if not workload_state(current).held:
                return None
            return {"metadata": {"annotations": {HELD: None}}, "spec": {"active": True}}

        try:
            await self._api.change(workload.path, make_patch)
        except Missing:
            reason = f"the Workload {workload.name} was deleted"
            raise SchedulerError(reason, "no_such_job", again=False) from None
