"""What a node's alert says of its pods, and what Kubernetes is told."""

import asyncio
import random

import pytest
from msgspec.structs import replace

from alerts.deliverer import Deliverer
from alerts.node_work import NodeWork
from alerts.page_text import incident_pages
from alerts.redact import Redactor
from alerts.schedulers.base import SchedulerEvent, SchedulerSender
from detectors.core.leader.scheduler_view import JobObject
from detectors.ledger.views import IncidentView
from outrider.config.alerts import AlertsConfig
from testbed.deliveries import row, until


@pytest.mark.parametrize(
    ("metadata", "words"),
    [
        ({}, "Still on n2, not evicted: pod default/server."),
        ({"deletionTimestamp": "2030-01-01T00:00:00Z"}, "being evicted or ending: pod default/"),
        ({"ownerReferences": [{"kind": "DaemonSet"}]}, "No job waits"),
        (None, "What still runs on n2 is not known"),
    ],
)
async def test_an_alert_names_the_pods_that_keep_a_node_busy(start_kube, metadata, words):
    kube, _, scheduler = await start_kube()
    names = {"name": "server", "namespace": "default", "uid": "1", "labels": {}}
    kube.pods = {"server": {"metadata": names | (metadata or {}), "spec": {"nodeName": "n2"}}}
    is_empty = "n2" in await scheduler.empty((await scheduler.nodes()).values())
    if metadata is None:
        kube.token = "another"
    incident = IncidentView(fault="node.lost", state="resolved", out_of_service=("n2",))
    work = await NodeWork([scheduler]).of(incident)
    (page,) = incident_pages(incident, AlertsConfig(), "site", Redactor(()), work)
    assert words in page.body and ("No job waits" in page.body) == is_empty


@pytest.mark.parametrize(
    "others", [["Drain a", "Drain n2", "FaultConfirmed n2", "ReleaseFailed gone"], []]
)
async def test_a_stall_is_always_an_event_and_the_rest_on_request(start_kube, leader, others):
    kube, _, scheduler = await start_kube(events=bool(others))
    scheduler.remember("a", "u", JobObject("batch/v1", "Job", "default", "a", "u"))
    await scheduler.close()
    settings = AlertsConfig(poll_seconds=0.01)
    sender = SchedulerSender(scheduler, (), 1, settings.spare_check)
    task = asyncio.create_task(
        Deliverer(leader.ledger, settings, [sender], "d", random.Random(1)).run()
    )
    rows = {
        "page": row("a", "incident.confirmed", subject={"node": "n2"}),
        "drain": row("b", "node.drain.requested", node="n2", job_keys=["a@u"]),
        "release": row("c", "node.release.requested", node="gone"),
        "owner": row("d", "incident.confirmed", job_keys=["a@u"]),
    }
    await leader.put(*(replace(each, action=action) for action, each in rows.items()))

    def events():
        bodies = (body for _, path, body in kube.requests if path.endswith("/events") and body)
        return sorted(f"{body['reason']} {body['involvedObject']['name']}" for body in bodies)

    await until(lambda: len(events()) > len(others))
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert events() == sorted([*others, "JobStalled a"])


@pytest.mark.parametrize(("node", "is_told"), [("n2", True), ("n9", False)])
async def test_a_drain_is_told_to_the_owners_of_pods_without_ranks(start_kube, node, is_told):
    kube, _, scheduler = await start_kube("Job", events=True)
    kube.become_deployment("1")
    words = {"text": "for operators", "owner_text": "not your fault"}
    await scheduler.record(
        SchedulerEvent(id="a", reason="Drain", is_warning=False, nodes=[node], jobs=[], **words)
    )
    bodies = (body for _, path, body in kube.requests if path.endswith("/events") and body)
    told = {body["involvedObject"]["name"]: body["message"] for body in bodies}
    assert told == {node: "for operators"} | ({"web": "not your fault"} if is_told else {})
