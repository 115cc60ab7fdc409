"""Write Events of Kubernetes. Source: its API reference, core/v1 Event."""

import contextlib
import time
from typing import Final

from alerts.schedulers.base import SchedulerEvent
from alerts.schedulers.kube_api import Conflict, KubeApi
from detectors.core.leader.scheduler_view import JobObject
from outrider.base.units import rfc3339_text
from outrider.incidents import short_hash

COMPONENT: Final = "outrider"
_MESSAGE_MAX: Final = 1024


def node_object(name: str) -> JobObject:
    """Return a node as the kubelet's events name it, which is how `kubectl describe` finds them."""
    return JobObject("v1", "Node", "", name, uid=name)


async def write_event(api: KubeApi, about: JobObject, event: SchedulerEvent) -> None:
    """Create an event on one object, unless it exists."""
    now = rfc3339_text(time.time())
    body = {
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": f"{COMPONENT}.{short_hash(event.id, event.reason, about.uid)}"},
        "involvedObject": {
            "apiVersion": about.api_version,
            "kind": about.kind,
            "namespace": about.namespace,
            "name": about.name,
            "uid": about.uid,
        },
        "type": "Warning" if event.is_warning else "Normal",
        "reason": event.reason,
        "message": event.text[:_MESSAGE_MAX],
        "source": {"component": COMPONENT},
        "reportingComponent": COMPONENT,
        "firstTimestamp": now,
        "lastTimestamp": now,
        "count": 1,
    }
    with contextlib.suppress(Conflict):
        await api.create(f"/api/v1/namespaces/{about.namespace or 'default'}/events", body)
