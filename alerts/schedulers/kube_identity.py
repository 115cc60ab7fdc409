"""Distinguish the job that an order refers to from a later job of the same name. No I/O.

Orders are retried, and a user may delete a job and apply it again meanwhile. The example manifests
pass the job's uid on as `OUTRIDER_LAUNCH`. For other jobs only the time of their creation is left.
"""

import json
from collections.abc import Sequence
from datetime import datetime
from typing import Final

from alerts.schedulers.base import TimedOrder
from alerts.schedulers.kube_objects import FENCE, Owner
from alerts.webhook_schema import Data
from outrider.base.json_types import JsonObject
from outrider.model.job_keys import given_id, is_unguessable, job_id_of

#: Label of a JobSet's pods with its uid.
_JOBSET_UID: Final = "jobset.sigs.k8s.io/jobset-uid"
_VARIABLE: Final = "OUTRIDER_LAUNCH"


def is_uid(launch: str | None) -> bool:
    """Return whether a submission is named as Kubernetes names its objects."""
    return is_unguessable(given_id(launch or ""))


def has_launch(pod: JsonObject, launch: str | None) -> bool:
    """Return whether a pod names a submission: in a label, an owner reference or a variable."""
    given = given_id(launch or "")
    return bool(given) and json.dumps(given) in json.dumps([pod["metadata"], pod["spec"]])


def may_be_of_user(pods: Sequence[JsonObject], order: Data) -> bool:
    """Return False if all containers declare another `runAsUser` than an order, and none root.

    Ranks that were found outside any pod count only for pods that declare their user.
    """
    declared = {
        ((spec.get("securityContext") or {}) | (part.get("securityContext") or {})).get("runAsUser")
        for spec in (pod["spec"] for pod in pods)
        if spec.get("hostUsers", True)  # else the kernel has another id than the declared one
        for part in spec.get("containers") or [{}]
    }
    if order.outside_pods and pods:
        return order.user in declared
    return not order.user or not declared or not declared.isdisjoint((None, 0, order.user))


def are_of_another_launch(pods: Sequence[JsonObject], launch: str | None) -> bool:
    """Return whether there are pods, and all belong to another submission than this one."""
    if not pods or not launch or any(has_launch(pod, launch) for pod in pods):
        return False
    if not job_id_of(launch) or any(map(_hides_launch, pods)):
        return False
    is_jobset = all(_JOBSET_UID in (pod["metadata"].get("labels") or {}) for pod in pods)
    # Without the variable, `outrider run` names the submission after the time of its start.
    return is_uid(launch) or (is_jobset and not given_id(launch).isdecimal())


def _hides_launch(pod: JsonObject) -> bool:
    """Return whether a pod gets its submission's name from a command, a ConfigMap or a Secret."""
    containers = pod["spec"].get("containers") or ()
    return f"{_VARIABLE}=" in json.dumps(containers) or any(
        variable.get("name") == _VARIABLE and "fieldRef" not in variable["valueFrom"]
        for container in containers
        for variable in container.get("env") or ()
        if "valueFrom" in variable
    )


def is_later_job(owners: Sequence[Owner], order: Data, *, is_identified: bool) -> bool:
    """Return whether the owners, nearest first, are those of a job that the order cannot mean.

    Args:
        is_identified: they were found through the submission's pods, now or before.
    """
    if any(owner.uid == given_id(order.launch or "") for owner in owners):
        return False
    top = owners[-1]
    if not is_identified and is_uid(order.launch) and FENCE not in top.annotations:
        return True
    return is_newer(top.body, order)


def is_newer(item: JsonObject, order: Data) -> bool:
    """Return whether an object was created after the decision on an order."""
    created = item["metadata"].get("creationTimestamp")
    if not (created and isinstance(order, TimedOrder)):
        return False
    return datetime.fromisoformat(created) > order.decided
