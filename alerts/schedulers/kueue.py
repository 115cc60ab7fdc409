"""Kueue: the state of a Workload, and a restart of its job through `spec.active`.

Setting `spec.active` to false evicts a running Workload and keeps it out of the queue; true queues
it again. Kueue suspends the job in between, so no pod restarts before Kueue admits the job, and
then not on a cordoned node.
Source: Kueue documentation, "Workload" (Active) and "Preemption"; API reference
kueue.x-k8s.io/v1beta2 (conditions and reasons).
"""

from dataclasses import dataclass
from typing import Final

from alerts.schedulers.base import SchedulerError, not_yet
from alerts.schedulers.kube_api import KubeApi, Missing
from alerts.schedulers.kube_objects import Owner, Owners
from outrider.base.json_types import JsonObject

GROUP: Final = "kueue.x-k8s.io"
#: Label of a job that Kueue manages.
QUEUE: Final = "kueue.x-k8s.io/queue-name"
#: Label of a Workload with the uid of its job.
JOB_UID: Final = "kueue.x-k8s.io/job-uid"
#: Annotation of a Workload that Outrider deactivated: the order's fence.
HELD: Final = "outrider.dev/held"
#: How long Kueue may take to free the quota after the pods ended, seconds; usually one or two.
QUOTA_SECONDS: Final = 30.0
#: Reasons of intended evictions. Others may be due to a fault: pods that did not become ready
#: (`PodsReadyTimeout`), failed nodes (`NodeFailures`).
INTENDED: Final = (
    "Preempted",
    "FlavorMigration",
    "AdmissionCheck",
    "ClusterQueueStopped",
    "LocalQueueStopped",
    "EvictedOnManagerCluster",
    "Deactivated",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkloadState:
    """The conditions of a Workload.

    Attributes:
        reserved: it holds quota.
        evicted: why Kueue evicted it; empty if it did not.
        held: Outrider deactivated it.
    """

    active: bool
    reserved: bool
    finished: bool
    evicted: str
    held: bool

    @property
    def is_stopped_on_purpose(self) -> bool:
        """Whether it was evicted, and neither by Outrider nor because of a fault."""
        has_failed = self.evicted.endswith("RequeuingLimitExceeded")
        return self.evicted.startswith(INTENDED) and not (self.held or has_failed)


def workload_state(workload: JsonObject) -> WorkloadState:
    """Return the state of a Workload from its conditions (pure)."""
    listed = (workload.get("status") or {}).get("conditions") or ()
    conditions = {condition["type"]: condition for condition in listed}

    def is_true(name: str) -> bool:
        return bool(conditions.get(name, {}).get("status") == "True")

    evicted = conditions["Evicted"] if is_true("Evicted") else None
    return WorkloadState(
        active=(workload.get("spec") or {}).get("active") is not False,
        reserved=is_true("QuotaReserved"),
        finished=is_true("Finished"),
        evicted=str(evicted.get("reason") or "Unknown") if evicted else "",
        held=HELD in (workload["metadata"].get("annotations") or {}),
    )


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

    async def is_quota_free(self, workload: Owner, waited: float) -> bool:
        """Return whether Kueue has freed the Workload's quota, because its pods have ended."""
        is_reserved = workload_state(await self._api.get(workload.path)).reserved
        reason = f"Kueue has not freed the quota of {workload.name}"
        return not is_reserved or not_yet(waited, QUOTA_SECONDS, reason)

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
