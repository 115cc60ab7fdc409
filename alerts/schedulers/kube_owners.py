"""Determine how a job's controller treats terminated pods, and whether they restarted. No I/O.

Sources: Kubernetes, "Jobs" (pod failure policy, suspending a Job); JobSet 0.12,
`pkg/controllers/failure_policy.go`; Training Operator 1.9, `pkg/core/status.go`; Volcano 1.15,
`pkg/controllers/job/state/restarting.go`.
"""

from collections.abc import Sequence
from typing import Final, Literal

from alerts.schedulers.base import SchedulerError
from alerts.schedulers.kube_objects import JOB, JOBSET, PYTORCH_JOB, TRAIN_JOB, VOLCANO_JOB, Owner
from outrider.protocol.wire import JsonObject

#: The kinds that can be suspended, and their names in paths.
SUSPENDABLE: Final = {
    JOB: "jobs",
    JOBSET: "jobsets",
    TRAIN_JOB: "trainjobs",
    PYTORCH_JOB: "pytorchjobs",
}
_VOLCANO_RETRIES: Final = 3
#: A container that waits for one of these reasons is on its way.
_STARTING: Final = ("ContainerCreating", "PodInitializing")


def way_to_restart(
    chain: Sequence[Owner], *, keeps_quota: bool
) -> Literal["evict", "suspend", "volcano"]:
    """Return how the pods of these owners, nearest first, end without failing the job.

    A suspension is no failure to any owner. An eviction is one unless the Job ignores it, and even
    then the Job waits 10 s, doubled for each pod, before it makes new ones.

    Args:
        keeps_quota: the job is Kueue's, and is not to be queued again if that can be avoided.

    Raises:
        SchedulerError: there is no such way.
    """
    top = chain[-1]
    if top.group_kind == VOLCANO_JOB:
        used = int((top.body.get("status") or {}).get("retryCount") or 0)
        limit = int((top.body.get("spec") or {}).get("maxRetry") or _VOLCANO_RETRIES)
        if used + 1 >= limit:
            reason = (
                f"Volcano would fail {top.name} at this restart: it has had {used}, and its"
                f" maxRetry is {limit}. Submit it again with a higher maxRetry"
            )
            raise SchedulerError(reason, "not_supported", again=False)
        return "volcano"
    # A suspension begins a Job's deadline again.
    has_deadline = "activeDeadlineSeconds" in (chain[0].body.get("spec") or {})
    prefers_eviction = (keeps_quota or has_deadline) and _ignores_evictions(chain[0])
    if top.group_kind not in SUSPENDABLE or prefers_eviction:
        return "evict"
    return "suspend"


def _ignores_evictions(owner: Owner) -> bool:
    """Return whether a Job does not count an evicted pod. The first rule that matches decides."""
    policy = (owner.body.get("spec") or {}).get("podFailurePolicy") or {}
    for rule in policy.get("rules", ()) if owner.group_kind == JOB else ():
        if rule.get("action") != "Ignore":
            return False  # it may match the exit status of an evicted pod
        for pattern in rule.get("onPodConditions") or ():
            if (pattern.get("type"), pattern.get("status", "True")) == ("DisruptionTarget", "True"):
                return True
    return False


def suspend_patch(owner: Owner, suspended: bool) -> JsonObject:
    """Return the `spec` that suspends or resumes a job."""
    change = {"suspend": suspended}
    return {"runPolicy": change} if owner.group_kind == PYTORCH_JOB else change


def is_suspended(body: JsonObject) -> bool:
    """Return whether a job is suspended, by Outrider or by another."""
    spec = body.get("spec") or {}
    return bool(spec.get("suspend") or (spec.get("runPolicy") or {}).get("suspend"))


def why_ended(body: JsonObject) -> tuple[bool, str] | None:
    """Return whether a job has failed, and its controller's words; None: it has not ended."""
    status = body.get("status") or {}
    for condition in status.get("conditions") or ():
        kind = condition.get("type")
        ended = ("Failed", "FailureTarget", "Complete", "Completed", "Succeeded")
        if kind in ended and condition.get("status") == "True":
            return kind.startswith("Fail"), _condition_text(condition) or kind
    state = status.get("state") or {}  # Volcano's
    if state.get("phase") in ("Failed", "Aborted", "Terminated", "Completed"):
        return state["phase"] != "Completed", _condition_text(state) or state["phase"]
    return None


def why_waiting(pod: JsonObject) -> str:
    """Return what keeps a pod from running; empty: it runs, or is on its way."""
    status = pod.get("status") or {}
    if status.get("phase") in ("Running", "Succeeded"):
        return ""
    if not pod["spec"].get("nodeName"):
        conditions = status.get("conditions") or ()
        scheduled = (
            _condition_text(condition)
            for condition in conditions
            if condition.get("type") == "PodScheduled"
        )
        return next(scheduled, "") or "it has no node"
    for kind in ("initContainerStatuses", "containerStatuses"):
        for container in status.get(kind) or ():
            waiting = (container.get("state") or {}).get("waiting")
            if waiting and waiting.get("reason") not in _STARTING:
                return _condition_text(waiting)
    return ""


def why_not_admitted(workload: JsonObject) -> str:
    """Return why Kueue keeps a job in its queue; empty: it gives no reason."""
    conditions = (workload.get("status") or {}).get("conditions") or ()
    waiting = (condition for condition in conditions if condition.get("status") == "False")
    return next(
        (
            _condition_text(condition)
            for condition in waiting
            if condition.get("type") == "QuotaReserved"
        ),
        "",
    )


def _condition_text(condition: JsonObject) -> str:
    parts = filter(None, (condition.get("reason"), condition.get("message")))
    return " ".join(": ".join(map(str, parts)).split())[:300]
