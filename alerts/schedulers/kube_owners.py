"""Determine how a job's controller treats terminated pods. No I/O.

Sources: Kubernetes, "Jobs" (pod failure policy, suspending a Job); JobSet 0.12,
`pkg/controllers/failure_policy.go`; Training Operator 1.9, `pkg/core/status.go`; Volcano 1.15,
`pkg/controllers/job/state/restarting.go`.
"""

from collections.abc import Sequence
from typing import Final, Literal

from alerts.schedulers.base import SchedulerError
from alerts.schedulers.kube_objects import JOB, JOBSET, PYTORCH_JOB, TRAIN_JOB, VOLCANO_JOB, Owner
from outrider.base.json_types import JsonObject

#: The kinds that can be suspended, and their names in paths.
SUSPENDABLE: Final = {
    JOB: "jobs",
    JOBSET: "jobsets",
    TRAIN_JOB: "trainjobs",
    PYTORCH_JOB: "pytorchjobs",
}
_VOLCANO_RETRIES: Final = 3
_TOPOLOGY_REQUESTS: Final = frozenset(
    f"kueue.x-k8s.io/podset-{kind}-topology" for kind in ("required", "preferred", "unconstrained")
)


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
    # A suspension begins a deadline again, that of a TrainJob too.
    has_deadline = any("activeDeadlineSeconds" in (link.body.get("spec") or {}) for link in chain)
    prefers_eviction = (keeps_quota or has_deadline) and _ignores_evictions(chain[0])
    if top.group_kind not in SUSPENDABLE or prefers_eviction:
        return "evict"
    return "suspend"


def can_replace_pods(chain: Sequence[Owner], pods: Sequence[JsonObject]) -> bool:
    """Return whether single pods of these owners come back with their index, on any node.

    Kueue's topology-aware scheduling gives a new pod the node or the rack of the one before.
    """
    spec = chain[0].body.get("spec") or {}
    is_tied = any(
        "kubernetes.io/hostname" in (pod["spec"].get("nodeSelector") or {})
        or not _TOPOLOGY_REQUESTS.isdisjoint(pod["metadata"].get("annotations") or ())
        for pod in pods
    )
    return chain[0].group_kind == JOB and spec.get("completionMode") == "Indexed" and not is_tied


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
