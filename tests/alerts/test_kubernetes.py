"""The Kubernetes scheduler against a fake API server with published schemas.

Conflicts, broken watches, disruption budgets and bad tokens. Kueue: see `test_kueue`.
"""

import asyncio
import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock

import kube_cluster
import msgspec
import pytest
from aiohttp import web
from kube_cluster import CHAINS, KINDS
from kube_crds import misfit_of_custom, misfit_of_custom_patch
from kube_fake import Kube
from kube_openapi import misfit, misfit_of_eviction, misfit_of_patch

from alerts.schedulers.base import SchedulerError, SchedulerSender, carry_out, take_steps
from alerts.schedulers.kube_api import Expired
from alerts.schedulers.kube_objects import Owner
from alerts.schedulers.kubernetes import KubernetesScheduler
from alerts.sender import AnswerTooLargeError
from alerts.webhook_schema import Data, Message
from outrider.config.alerts import SpareCheck
from outrider.config.targets import KubernetesTarget
from outrider.incidents import Replace
from testbed.deliveries import row

NODES = ["n1", "n2", "n3", "n9"]


def order(fence: int = 5, **more: object) -> Data:
    return Data(fence=fence, incident="i1", fault="node.lost", explanation="n2 is silent", **more)


RESTART = order(
    job="j1", attempt=1, slots=("n1", "n9", "n3"), replace=(Replace(slot=1, from_="n2", to="n9"),)
)


@pytest.fixture
def start(start_kube: Callable) -> Callable:
    async def make(kind: str = "JobSet") -> tuple[Kube, KubernetesScheduler]:
        kube, _, scheduler = await start_kube(kind)
        return kube, scheduler

    return make


async def test_obeys_retry_after_of_api_server(start, monkeypatch) -> None:
    kube, scheduler = await start()
    monkeypatch.setattr(
        kube,
        "_serve",
        lambda request, body: web.Response(
            status=429, headers={"Retry-After": "17"}, text="too many requests"
        ),
    )
    attempt = await SchedulerSender(scheduler, (), 3, SpareCheck()).send(
        row("a", "node.drain.requested", node="n2"), 0.0
    )
    assert (attempt.outcome, attempt.reason_code, attempt.retry_seconds) == ("retry", "busy", 17.0)


@pytest.mark.parametrize("job", ["j1,app!=x", "j1=j1", "", "!j1", "j1 ", "j1\n", "x" * 64])
async def test_rejects_job_name_that_is_not_a_label_value(start, job: str) -> None:
    kube, scheduler = await start()
    with pytest.raises(SchedulerError) as caught:
        await scheduler.restart(msgspec.structs.replace(RESTART, job=job))
    assert (caught.value.code, len(kube.pods)) == ("no_such_job", 3)


@pytest.mark.parametrize("key", ["outrider.dev/fence", "outrider.dev/attempt"])
async def test_reports_overwritten_annotation(start, key: str) -> None:
    kube, scheduler = await start()
    kube.top["metadata"].setdefault("annotations", {})[key] = "two"
    with pytest.raises(SchedulerError, match=f"{key} is not a number: 'two'"):
        await scheduler.restart(RESTART)
    assert len(kube.pods) == 3


@pytest.mark.parametrize("body", ["[]", "7", "null", '"x"', "[" * 3000, "<html>"])
async def test_reports_answer_that_is_not_an_object(start, monkeypatch, body: str) -> None:
    kube, scheduler = await start()
    monkeypatch.setattr(kube, "_serve", lambda request, _: web.Response(text=body))
    with pytest.raises(SchedulerError) as caught:
        await scheduler.drain(order(node="n2"))
    assert (caught.value.code, caught.value.again) == ("strange_answer", True)


@pytest.mark.parametrize("moves", [(), (Replace(slot=0, from_="n2", to=None),)])
@pytest.mark.parametrize("mode", ["Indexed", "NonIndexed"])
async def test_the_restart_of_one_trial_of_a_sweep_spares_the_others(start, moves, mode) -> None:
    kube, scheduler = await start("Job")
    kube.top["spec"].update(completionMode=mode, parallelism=3, completions=9)
    before = {pod["metadata"]["uid"]: pod["spec"]["nodeName"] for pod in kube.pods.values()}
    await scheduler.restart(order(job="j1", attempt=1, slots=("n2",), replace=moves))
    ended = before.keys() - {pod["metadata"]["uid"] for pod in kube.pods.values()}
    assert [before[uid] for uid in ended] == ["n2"]


async def test_no_trial_is_ended_on_a_guess_among_those_of_its_node(start) -> None:
    kube, scheduler = await start("Job")
    kube.top["spec"].update(completionMode="Indexed", parallelism=3, completions=9)
    for pod in kube.pods.values():
        pod["spec"]["nodeName"] = "n2"
    before = set(kube.pods)
    with pytest.raises(SchedulerError, match="not known which was hit"):
        await scheduler.restart(order(job="j1", attempt=1, slots=("n2",), only_if_running=True))
    assert set(kube.pods) == before


async def test_stops_reading_endless_list(start, monkeypatch) -> None:
    kube, scheduler = await start()
    monkeypatch.setattr("outrider.base.system.kubernetes.LIST_CHUNKS_MAX", 5)
    monkeypatch.setattr(
        kube,
        "_serve",
        lambda request, _: web.json_response({"items": [], "metadata": {"continue": "on"}}),
    )
    with pytest.raises(SchedulerError, match="no end"):
        await scheduler.nodes()
    assert len(kube.requests) == 5


@pytest.fixture
async def both(start) -> tuple[Kube, KubernetesScheduler]:
    return await start()


async def test_release_reverts_quarantine(
    both,
) -> None:
    kube, scheduler = both
    other = {"key": "site/own", "effect": "NoSchedule"}
    kube.nodes["n2"]["spec"]["taints"] = [other]
    await scheduler.quarantine(order(node="n2"))
    node = kube.nodes["n2"]
    assert node["spec"]["taints"] == [
        other,
        {"key": "outrider.dev/quarantined", "value": "node.lost", "effect": "NoSchedule"},
    ]
    assert node["metadata"]["annotations"]["outrider.dev/fence"] == "5"
    (condition,) = [
        condition
        for condition in node["status"]["conditions"]
        if condition["type"] == "OutriderHealthy"
    ]
    assert (condition["status"], condition["reason"]) == ("False", "NodeLost")
    await scheduler.release(order(6, node="n2"))
    node = kube.nodes["n2"]
    assert node["spec"] == {"taints": [other]}
    assert node["metadata"]["annotations"] == {}


async def test_uninstalling_leaves_a_quarantined_node_cordoned_without_the_taint(both) -> None:
    kube, scheduler = both
    other = {"key": "site/own", "effect": "NoSchedule"}
    kube.nodes["n2"]["spec"]["taints"] = [other]
    await scheduler.quarantine(Data(fence=5, incident="i1", fault="gpu.nvlink", node="n2"))
    await scheduler.quarantine(order(node="n3"))
    assert await scheduler.remove_taints() == ["n2"]
    assert kube.takes_work("n3")
    assert kube.nodes["n2"]["spec"] == {"unschedulable": True, "taints": [other]}


@pytest.mark.parametrize("is_cordoned", [False, True])
async def test_a_node_that_may_open_by_itself_keeps_a_later_cordon(both, is_cordoned) -> None:
    kube, scheduler = both
    await scheduler.drain(order(node="n2"))
    assert not kube.takes_work("n2") and not (await scheduler.nodes())["n2"].in_service
    if is_cordoned:
        kube.nodes["n2"]["spec"]["unschedulable"] = True
    await scheduler.quarantine(order(6, node="n2"))
    await scheduler.release(order(7, node="n2"))
    assert kube.takes_work("n2") != is_cordoned


async def test_a_lasting_fault_adds_a_cordon_that_a_release_lifts(both) -> None:
    kube, scheduler = both
    await scheduler.drain(order(node="n2"))
    await scheduler.drain(Data(fence=6, incident="i2", fault="gpu.nvlink", node="n2"))
    await scheduler.drain(order(7, node="n2"))
    assert kube.nodes["n2"]["spec"]["unschedulable"]
    await scheduler.release(order(8, node="n2"))
    assert kube.takes_work("n2")


async def test_release_keeps_earlier_cordon(both) -> None:
    kube, scheduler = both
    kube.nodes["n2"]["spec"]["unschedulable"] = True
    await scheduler.drain(order(node="n2"))
    await scheduler.quarantine(order(6, node="n2"))
    assert "cordon stays" in (await scheduler.release(order(7, node="n2"))).note
    assert kube.nodes["n2"]["spec"] == {"unschedulable": True}
    assert kube.nodes["n2"]["metadata"]["annotations"] == {}
    kube.nodes["n2"]["spec"] = {}
    await scheduler.quarantine(order(8, node="n2"))
    await scheduler.release(order(9, node="n2"))
    assert kube.nodes["n2"]["spec"] == {}


async def test_volcano_commands_have_unique_names(start) -> None:
    _, scheduler = await start("VolcanoJob")
    made: list[str] = []

    async def create(path: str, body: dict) -> None:
        made.append(body["metadata"]["name"])

    scheduler._api.create = create
    top = Owner(
        "batch.volcano.sh",
        "v1alpha1",
        "Job",
        "/x",
        {"metadata": {"name": "a" * 62, "namespace": "x", "uid": "u"}},
    )
    for fence in (5, 6):
        await scheduler._restart_volcano(top, order(fence, job="j1", attempt=1))
    assert len(set(made)) == 2
    assert all(len(name) <= 63 for name in made)


async def test_the_job_of_a_cron_job_is_restarted_as_any_other(start) -> None:
    kube, scheduler = await start("Job")
    owner = {"apiVersion": "batch/v1", "kind": "CronJob", "name": "nightly", "uid": "c"}
    kube.top["metadata"]["ownerReferences"] = [owner | {"controller": True}]
    await scheduler.quarantine(order(node="n2"))
    assert (await scheduler.restart(RESTART)).status == "done"
    assert kube.placed() == ["n1", "n9", "n3"]
    assert not any("cronjobs" in path for _, path, _ in kube.requests)


@pytest.mark.parametrize("kind", ["Job", "JobSet", "TrainJob", "PyTorchJob", "VolcanoJob"])
async def test_restart_keeps_indexes_and_leaves_lost_node(start, kind: str) -> None:
    kube, scheduler = await start(kind)
    before = {pod["metadata"]["uid"] for pod in kube.pods.values()}
    await scheduler.quarantine(order(node="n2"))
    assert (await scheduler.restart(RESTART)).status == "done"
    assert not before & {pod["metadata"]["uid"] for pod in kube.pods.values()}
    assert kube.placed() == ["n1", "n9", "n3"]
    assert (await scheduler.restart(RESTART)).status == "already"
    assert (len(kube.commands) == 1) == (kind == "VolcanoJob")


@pytest.mark.parametrize(
    ("launch", "status"), [("u1", "done"), (None, "done"), ("another", "job_over")]
)
async def test_restarts_the_jobset_that_is_meant(start, launch: str | None, status: str) -> None:
    """Another JobSet of the same name is another job, which may be healthy."""
    kube, scheduler = await start()
    for pod in kube.pods.values():
        pod["metadata"]["labels"]["jobset.sigs.k8s.io/jobset-uid"] = "u1"
    done = await scheduler.restart(msgspec.structs.replace(RESTART, launch=launch))
    assert done.status == status


OLD_UID = "0b9d4c1e-52a7-4f0e-9a41-7c3de1f2a6b8"
NEW_UID = "7d3f0a52-9c1b-4e86-b2d4-5f6a7b8c9d0e"


@pytest.mark.parametrize("kind", ["Job", "JobSet", "TrainJob", "PyTorchJob", "VolcanoJob"])
@pytest.mark.parametrize(
    ("launch", "status"), [(NEW_UID, "done"), (f"{NEW_UID}.user-7", "done"), (OLD_UID, "job_over")]
)
async def test_an_order_names_its_job_by_the_uid(start, kind: str, launch: str, status: str):
    kube, scheduler = await start(kind)
    for pod in kube.pods.values():
        pod["metadata"]["labels"]["batch.kubernetes.io/controller-uid"] = NEW_UID
    done = await scheduler.restart(msgspec.structs.replace(RESTART, launch=launch))
    assert done.status == status
    has_changed = any(method != "GET" for method, _, _ in kube.requests)
    assert has_changed == (status == "done")


async def test_a_launch_from_a_config_map_is_not_taken_for_another_jobs_uid(start) -> None:
    kube, scheduler = await start("Job")
    source = {"configMapKeyRef": {"name": "run", "key": "id"}}
    for pod in kube.pods.values():
        variables = [{"name": "OUTRIDER_LAUNCH", "valueFrom": source}]
        pod["spec"]["containers"] = [{"name": "train", "env": variables}]
    done = await scheduler.restart(msgspec.structs.replace(RESTART, launch=OLD_UID))
    assert done.status == "done"


@pytest.mark.parametrize("kind", ["Job", "JobSet", "VolcanoJob"])
@pytest.mark.parametrize("launch", [None, "1767225600"])
@pytest.mark.parametrize(
    ("created", "status"), [("2026-05-17T09:00:00Z", "done"), ("2026-05-17T09:08:09Z", "job_over")]
)
async def test_an_order_leaves_a_job_alone_that_was_created_after_it(
    start, kind: str, launch: str | None, created: str, status: str
) -> None:
    kube, scheduler = await start(kind)
    kube.top["metadata"]["creationTimestamp"] = created
    data = msgspec.structs.replace(RESTART, launch=launch)
    message = Message(type="job.restart.requested", timestamp="2026-05-17T09:08:07.5Z", data=data)
    assert (await carry_out(scheduler, message)).status == status


@pytest.mark.parametrize(
    ("new", "status"),
    [
        ({"n1": "n1", "n2": "n9", "n3": "n3"}, "old_attempt"),
        ({"n1": "n1", "n2": "n2", "n3": "n3"}, "done"),
        ({"n2": "n9", "n3": "n3"}, "done"),
    ],
    ids=["all", "again on the broken node", "one old pod is left"],
)
async def test_an_order_spares_pods_that_have_replaced_all_of_its_attempt(start, new, status):
    kube, scheduler = await start("Job")
    for pod in kube.pods.values():
        if node := new.get(pod["spec"]["nodeName"]):
            pod["spec"]["nodeName"] = node
            pod["metadata"]["creationTimestamp"] = "2026-01-01T00:00:09Z"
    message = Message(type="job.restart.requested", timestamp="2026-01-01T00:00:08Z", data=RESTART)
    assert (await carry_out(scheduler, message)).status == status


async def test_a_job_of_another_namespace_is_not_taken_for_deleted(both) -> None:
    launch = "11111111-2222-3333-4444-555555555555"
    with pytest.raises(SchedulerError, match="namespace vision: add it"):
        await both[1].restart(Data(fence=5, job="vit", launch=launch, namespace="vision"))


async def test_a_namespace_without_the_role_hinders_no_job_of_another(start) -> None:
    kube, scheduler = await start("Job")
    (own,) = scheduler._target.namespaces
    scheduler._target = msgspec.structs.replace(scheduler._target, namespaces=("deleted", own))
    permitted_list = scheduler._api.list

    async def list_or_refuse(path, **selectors):
        if "/namespaces/deleted/" in path:
            raise SchedulerError("403", "unauthorised", again=True)
        return await permitted_list(path, **selectors)

    scheduler._api.list = list_or_refuse
    assert (await scheduler.job("j1", "")).state == "running"
    assert await scheduler.bound_jobs("n9") == {}
    assert (await scheduler.job("gone", OLD_UID)).state == "unknown"
    await scheduler.quarantine(order(node="n2"))
    restart = msgspec.structs.replace(RESTART, namespace=own)
    assert (await scheduler.restart(restart)).status == "done"
    assert kube.placed() == ["n1", "n9", "n3"]
    with pytest.raises(SchedulerError, match="403"):
        await scheduler.restart(msgspec.structs.replace(restart, namespace="deleted"))


class Namespaces:
    """Twenty namespaces without pods. Records the lists, and refuses those in `without_role`."""

    def __init__(self) -> None:
        self.names = tuple(f"team{number}" for number in range(20))
        self.without_role: set[str] = set()
        self.asked: list[str] = []
        self.scheduler = KubernetesScheduler(
            KubernetesTarget(name="k", namespaces=self.names), self
        )

    async def list(self, path, **selectors):
        namespace = path.split("/")[4]
        self.asked.append(namespace)
        await asyncio.sleep(0)
        if namespace in self.without_role:
            raise SchedulerError("403", "unauthorised", again=True)
        return [], "1"


@pytest.fixture
def namespaces(monkeypatch) -> Namespaces:
    monkeypatch.setattr("alerts.schedulers.kubernetes.ROLES_SECONDS", 1e9)
    return Namespaces()


async def test_questions_share_one_probe_for_a_missing_role(namespaces) -> None:
    namespaces.without_role = {"team0"}
    answers = await asyncio.gather(*(namespaces.scheduler.bound_jobs("n1") for _ in range(3)))
    assert answers == [{}] * 3
    assert namespaces.asked.count("team1") == 3 + 1
    namespaces.asked.clear()
    await namespaces.scheduler.bound_jobs("n1")
    assert namespaces.asked == list(namespaces.names[1:])


async def test_a_namespace_is_read_again_when_its_role_is_back(namespaces, monkeypatch) -> None:
    namespaces.without_role = {"team0"}
    await namespaces.scheduler.bound_jobs("n1")
    namespaces.without_role.clear()
    namespaces.asked.clear()
    monkeypatch.setattr("alerts.schedulers.kubernetes.ROLES_SECONDS", 0.0)
    await namespaces.scheduler.bound_jobs("n1")
    assert namespaces.asked == list(namespaces.names)


async def test_a_token_that_is_refused_everywhere_costs_one_request_a_question(namespaces) -> None:
    namespaces.without_role = set(namespaces.names)
    for _ in range(5):
        with pytest.raises(SchedulerError, match="403"):
            await namespaces.scheduler.bound_jobs("n1")
    assert len(namespaces.asked) == 5 + len(namespaces.names)
    namespaces.without_role.clear()
    assert await namespaces.scheduler.bound_jobs("n1") == {}


async def test_a_restart_reads_no_pods_of_other_jobs(start) -> None:
    requests = []
    for others in (0, 40):
        kube, scheduler = await start("Job")
        for number in range(others):
            name = f"other-{number}"
            kube.pods[name] = kube_cluster.pod(name, 0, name, 0, "elsewhere", None)
        kube._delete_all = partial(remove_pods, kube, [*kube.pods][:3])
        await scheduler.quarantine(order(node="n2"))
        assert (await scheduler.restart(RESTART)).status == "done"
        requests.append(len(kube.requests))
    assert requests[0] == requests[1]


def remove_pods(kube: Kube, names: list[str]) -> None:
    for name in kube.pods.keys() & names:
        kube._remove(name)


async def test_a_job_without_pods_is_found_by_its_name(start) -> None:
    kube, scheduler = await start("Job")
    kube.top["spec"]["suspend"] = True
    assert (await scheduler.job("j1", "")).state == "suspended"


@pytest.mark.parametrize("kind", ["Job", "JobSet", "TrainJob"])
async def test_the_next_deliverer_reads_a_job_of_another_name_that_has_no_pods(start, kind) -> None:
    kube, first = await start(kind)
    for pod in kube.pods.values():
        pod["metadata"]["labels"] |= {"outrider.dev/job": "llm", "launch": OLD_UID}
    found = await first.locate("llm", OLD_UID, "default")
    assert (found.kind, found.name) == (kind, "j1")
    kube.top["spec"]["suspend"] = True
    second = KubernetesScheduler(first._target, first._api)
    assert (await second.job("llm", OLD_UID)).state == "unknown"
    second.remember("llm", OLD_UID, found)
    assert (await second.job("llm", OLD_UID)).state == "suspended"
    kube.top["metadata"]["uid"] = "submitted-again"
    assert (await second.job("llm", OLD_UID)).state == "cancelled"


@pytest.mark.parametrize("is_applied_again", [False, True])
async def test_a_pod_that_outlives_its_job_shows_that_it_was_deleted(start, is_applied_again):
    kube, scheduler = await start("Job")
    for pod in kube.pods.values():
        pod["metadata"]["ownerReferences"][0]["uid"] = OLD_UID
    if not is_applied_again:
        kube.owners.clear()
    assert (await scheduler.job("j1", OLD_UID)).state == "cancelled"
    done = await scheduler.restart(msgspec.structs.replace(RESTART, launch=OLD_UID))
    assert done.status == "job_over"
    assert {method for method, _, _ in kube.requests} == {"GET"}


async def test_a_name_that_no_job_has_is_read_at_intervals(start, monkeypatch) -> None:
    monkeypatch.setattr("alerts.schedulers.kube_jobs.MISSED_SECONDS", 1e9)
    kube, scheduler = await start("Job")
    kube.top["spec"]["suspend"] = True
    assert (await scheduler.job("j1", "")).state == "suspended"
    owners, kube.owners = kube.owners, {}
    for _ in range(3):
        assert (await scheduler.job("j1", "")).state == "cancelled"
    assert sum(path.endswith("/jobsets/j1") for _, path, _ in kube.requests) == 1
    kube.owners = owners
    kube.top["metadata"]["uid"] = "submitted-again"
    monkeypatch.setattr("alerts.schedulers.kube_jobs.MISSED_SECONDS", 0.0)
    assert (await scheduler.job("j1", "")).state == "suspended"


async def test_refuses_to_restart_pods_without_owner(start) -> None:
    kube, scheduler = await start("Pod")
    with pytest.raises(SchedulerError) as caught:
        await scheduler.restart(RESTART)
    assert (caught.value.code, caught.value.again) == ("not_supported", False)
    assert len(kube.pods) == 3


async def test_force_deletes_pods_on_lost_nodes_only(both) -> None:
    kube, scheduler = both
    await scheduler.restart(RESTART)
    deleted = [body for method, path, body in kube.requests if method == "DELETE"]
    assert [body["gracePeriodSeconds"] for body in deleted] == [0]
    assert sum(path.endswith("/eviction") for _, path, _ in kube.requests) == 2


async def test_repeats_change_after_conflict(both) -> None:
    kube, scheduler = both
    kube.conflicts = 3
    assert (await scheduler.quarantine(order(node="n2"))).status == "done"
    kube.conflicts = 3
    assert (await scheduler.restart(RESTART)).status == "done"


async def test_gives_up_after_repeated_conflicts(both) -> None:
    kube, scheduler = both
    kube.conflicts = 1000
    with pytest.raises(SchedulerError) as caught:
        await scheduler.quarantine(order(node="n2"))
    assert (caught.value.code, caught.value.again) == ("busy", True)


async def test_repeat_after_crash_ends_only_old_pods(both) -> None:
    kube, scheduler = both
    kube.budget_refusals = 1
    with pytest.raises(SchedulerError) as caught:
        await scheduler.restart(RESTART)
    assert (caught.value.code, caught.value.again) == ("busy", True)
    born = {
        pod["metadata"]["uid"]
        for pod in kube.pods.values()
        if pod["metadata"]["uid"] not in ("pod-1", "pod-2", "pod-3")
    }
    assert born, "some of the old attempt were ended already"
    assert (await scheduler.restart(RESTART)).status == "done"
    assert born <= {pod["metadata"]["uid"] for pod in kube.pods.values()}


@pytest.mark.parametrize("ending", ["410", "410 event", "half a line", ""])
async def test_a_broken_watch_loses_no_workload(start, monkeypatch, ending: str) -> None:
    monkeypatch.setattr("alerts.schedulers.kube_workloads.FRESH_SECONDS", 0.0)
    kube, scheduler = await start("Job")
    keys = {f"j1@{kube.top['metadata']['uid']}"}
    kube.watch_ends = [ending]
    assert [set(await scheduler.list_jobs(keys, ())) for _ in range(2)] == [keys, keys]


@pytest.mark.parametrize("event", ["[]", "{}", '{"type": "ERROR", "object": "x"}', "[" * 3000, "7"])
async def test_an_invalid_event_calls_for_a_new_list(start, monkeypatch, event: str) -> None:
    kube, scheduler = await start()
    monkeypatch.setattr(kube, "_watch", AsyncMock(return_value=web.Response(text=event + "\n")))
    watch = scheduler._api.watch("/api/v1/namespaces/default/pods", "1", 60.0)
    with pytest.raises(Expired):
        await anext(watch)


async def test_a_watch_reads_an_object_of_the_largest_size(start) -> None:
    kube, scheduler = await start()
    pod = {"metadata": {"name": "large", "annotations": {"a": "x" * (3 << 20)}}}
    kube.events = [(2, "pods", "ADDED", pod), (3, "pods", "DELETED", pod)]
    watch = scheduler._api.watch("/api/v1/namespaces/default/pods", "1", 60.0)
    assert [found async for found in watch] == [("ADDED", pod), ("DELETED", pod)]


async def test_a_list_of_large_objects_is_read_in_smaller_chunks(start, monkeypatch) -> None:
    _, scheduler = await start()
    limits = []

    async def read(answer):
        limits.append(answer.url.query["limit"])
        if len(limits) == 1:
            raise AnswerTooLargeError
        return await answer.text()

    monkeypatch.setattr("alerts.schedulers.kube_api.read_text", read)
    pods, _ = await scheduler._api.list("/api/v1/namespaces/default/pods")
    assert len(pods) == 3 and limits[:2] == ["500", "16"]


async def test_a_watch_that_cannot_connect_is_an_error(start, monkeypatch) -> None:
    monkeypatch.setattr("alerts.schedulers.kube_workloads.FRESH_SECONDS", 0.0)
    _, scheduler = await start("Job")
    await scheduler.list_jobs((), ())
    monkeypatch.setattr(scheduler._api._session, "get", AsyncMock(side_effect=ConnectionError))
    with pytest.raises(SchedulerError, match="cannot be reached"):
        await scheduler.list_jobs((), ())


async def test_an_owner_that_cannot_be_read_hides_no_workload(start, monkeypatch) -> None:
    kube, scheduler = await start("Job")
    for pod in kube.pods.values():
        pod["spec"]["containers"][0]["resources"] = {"limits": {"nvidia.com/gpu": "1"}}
    read = AsyncMock(side_effect=SchedulerError("500", "busy", again=True))
    monkeypatch.setattr("alerts.schedulers.kube_objects.Owners._read_owner", read)
    monkeypatch.setattr("alerts.schedulers.kube_workloads.FRESH_SECONDS", 0.0)
    for _ in range(2):
        assert {job.name for job in (await scheduler.list_jobs((), ())).values()} == {"j1"}
    assert read.await_count == 1, "it is not asked again with each list"


async def test_a_pause_can_stop_a_restart_before_the_job_is_resumed(start) -> None:
    kube, scheduler = await start("Job")
    kube.top["spec"].pop("podFailurePolicy", None)
    suspended = []

    async def wait(seconds):
        suspended.append(kube.top["spec"]["suspend"])

    assert (await take_steps(scheduler.restart_steps(RESTART), wait)).status == "done"
    assert suspended[:2] == [True, True] and not kube.top["spec"]["suspend"]


async def test_reports_wrong_token_and_reads_file_again(both, tmp_path: Path) -> None:
    kube, scheduler = both
    kube.token = "rotated"
    with pytest.raises(SchedulerError) as caught:
        await scheduler.nodes()
    assert (caught.value.code, caught.value.again) == ("unauthorised", True)
    (tmp_path / "token").write_text("rotated")
    assert set(await scheduler.nodes()) == set(NODES)


@pytest.mark.parametrize(
    ("patch", "body", "reason"),
    [
        ("merge", {"spec": {"unscheduleable": True}}, "unknown field .spec.unscheduleable"),
        ("merge", {"spec": {"unschedulable": "yes"}}, ".spec.unschedulable: must be bool"),
        ("merge", {"spec": {"taints": {"key": "a"}}}, ".spec.taints: must be a list"),
        (
            "merge",
            {"spec": {"taints": [{"key": "a", "effect": 1}]}},
            ".spec.taints[0].effect: must be str",
        ),
        ("merge", {"spec": {"taints": [{"key": "a"}]}}, ".spec.taints[0].effect: Required value"),
        (
            "merge",
            {"spec": {"taints": [{"key": "a", "effect": "NoWork"}]}},
            ".spec.taints[].effect: Unsupported value ['NoWork']",
        ),
        ("merge", {"metadata": {"annotations": {"a": 5}}}, ".metadata.annotations.a: must be str"),
        (
            "merge",
            {"metadata": {"annotations": {"a": None}}, "spec": {"unschedulable": None}},
            None,
        ),
        ("strategic", {"status": {"conditions": [{"type": "Ready", "reason": "Late"}]}}, None),
        (
            "strategic",
            {"status": {"conditions": [{"type": "New", "reason": "Late"}]}},
            ".status.conditions[1].status: Required value",
        ),
        (
            "strategic",
            {
                "status": {
                    "conditions": [{"type": "Ready", "lastHeartbeatTime": "2026-01-01 00:00"}]
                }
            },
            ".status.conditions[0].lastHeartbeatTime: must be a time as in RFC 3339",
        ),
    ],
)
def test_fake_reports_path_of_invalid_node_patch(patch, body, reason: str | None) -> None:
    node = {
        "metadata": {"name": "n1"},
        "spec": {},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]},
    }
    assert misfit_of_patch("V1Node", body, node, patch) == reason


def test_fake_reports_path_of_invalid_body() -> None:
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p"}}
    assert misfit_of_eviction("p", eviction) is None
    assert misfit_of_eviction("q", eviction) == ".metadata.name: must be q"
    assert (
        misfit_of_eviction("p", eviction | {"apiVersion": "policy/v1beta1"})
        == ".apiVersion, .kind: must be policy/v1 Eviction"
    )
    assert misfit_of_eviction("p", eviction | {"deleteOption": {}}) == "unknown field .deleteOption"
    assert (
        misfit("V1DeleteOptions", {"gracePeriodSeconds": "0"}) == ".gracePeriodSeconds: must be int"
    )
    assert (
        misfit("V1DeleteOptions", {"preconditions": {"uuid": "u"}})
        == "unknown field .preconditions.uuid"
    )
    assert misfit("V1Job", {"spec": {"parallelism": 2}}) == ".spec.template: Required value"


@pytest.mark.parametrize(
    ("send", "reason"),
    [
        (
            lambda api: api.patch_status(
                "/api/v1/nodes/n2", {"status": {"conditions": [{"type": "X", "state": "True"}]}}
            ),
            "unknown field .status.conditions[0].state",
        ),
        (
            lambda api: api.change("/api/v1/nodes/n2", lambda _: {"spec": {"unschedulable": 1}}),
            ".spec.unschedulable: must be bool",
        ),
        (
            lambda api: api.delete("/api/v1/namespaces/default/pods/j1-0-1", "pod-1", "0"),
            ".gracePeriodSeconds: must be int",
        ),
        (
            lambda api: api.create(
                "/api/v1/namespaces/default/pods/j1-0-1/eviction", {"metadata": {"name": "j1-0-1"}}
            ),
            "policy/v1",
        ),
    ],
)
async def test_invalid_request_fails_with_its_path(both, send: Callable, reason: str) -> None:
    kube, scheduler = both
    with pytest.raises(SchedulerError) as caught:
        await send(scheduler._api)
    assert reason in str(caught.value)
    (refused,) = kube.refused
    assert reason in refused
    kube.refused.clear()


@pytest.mark.parametrize(
    ("kind", "change", "reason"),
    [
        ("Workload", {"spec": {"activ": False}}, "unknown field .spec.activ"),
        ("Workload", {"spec": {"active": "false"}}, ".spec.active: must be boolean"),
        (
            "Workload",
            {"status": {"conditions": []}},
            "unknown field .status: it is changed by its own path",
        ),
        (
            "Workload",
            {"spec": {"podSets": [{"count": 3}]}},
            ".spec.podSets[0].template: Required value",
        ),
        ("Workload", {"metadata": {"annotations": {"a": None}}, "spec": {"active": False}}, None),
        ("JobSet", {"spec": {"suspended": True}}, "unknown field .spec.suspended"),
        (
            "JobSet",
            {"spec": {"failurePolicy": {"restartStrategy": "Again"}}},
            ".spec.failurePolicy.restartStrategy: enum is ['Recreate', 'BlockingRecreate', "
            "'InPlaceRestart']",
        ),
        ("TrainJob", {"spec": {"runtimeRef": None}}, ".spec.runtimeRef: Required value"),
        (
            "PyTorchJob",
            {"spec": {"runPolicy": {"suspend": "yes"}}},
            ".spec.runPolicy.suspend: must be boolean",
        ),
        ("VolcanoJob", {"spec": {"minAvailable": "3"}}, ".spec.minAvailable: must be integer"),
        (
            "VolcanoJob",
            {"metadata": {"annotations": {"a": 1}}},
            ".metadata.annotations.a: must be str",
        ),
    ],
)
def test_fake_reports_path_of_invalid_custom_patch(kind, change, reason: str | None) -> None:
    kube = Kube("JobSet" if kind == "Workload" else kind, NODES, ["n1", "n2", "n3"], queue="gpus")
    assert kube.kueue is not None
    found = kube.kueue.workload if kind == "Workload" else kube.top
    assert misfit_of_custom_patch(kind, change, found) == reason


def test_fake_reports_path_of_invalid_volcano_command() -> None:
    target = {"apiVersion": "batch.volcano.sh/v1alpha1", "kind": "Job", "name": "j", "uid": "u"}
    command = {
        "apiVersion": "bus.volcano.sh/v1alpha1",
        "kind": "Command",
        "metadata": {"name": "c"},
        "action": "RestartJob",
    }
    assert misfit_of_custom("Command", command | {"target": target}) is None
    assert (
        misfit_of_custom("Command", command | {"target": {**target, "uid": 1}})
        == ".target.uid: must be string"
    )
    assert (
        misfit_of_custom("Command", command | {"target": {"name": "j"}})
        == ".target.apiVersion: Required value"
    )
    assert misfit_of_custom(
        "Command", command | {"kind": "Order", "target": target}
    ) == ".apiVersion, .kind: must be " + ("bus.volcano.sh/v1alpha1 Command")


@pytest.mark.parametrize("kind", list(CHAINS))
def test_objects_of_fake_are_valid(kind: str) -> None:
    kube = Kube(kind, NODES, ["n1"], queue="gpus")
    assert [misfit("V1Node", node) for node in kube.nodes.values()] == [None] * len(NODES)
    assert [misfit("V1Pod", pod) for pod in kube.pods.values()] == [None]
    names = {place: name for name, place in KINDS.items()}
    for (version, place), owner in kube.owners.items():
        name = names[version, place.split("/")[0]]
        assert (misfit("V1Job", owner) if name == "Job" else misfit_of_custom(name, owner)) is None
    if kube.kueue is not None:
        for served in ("kueue.x-k8s.io/v1beta1", "kueue.x-k8s.io/v1beta2"):
            assert (
                misfit_of_custom("Workload", kube.kueue.workload | {"apiVersion": served}, served)
                is None
            )


async def test_writes_rank_map_before_pods_end(
    both,
) -> None:
    kube, scheduler = both
    await scheduler.restart(RESTART)
    (made,) = kube.maps.values()
    assert made["metadata"]["name"] == "outrider-ranks-j1"
    assert made["metadata"]["ownerReferences"][0]["uid"] == "JobSet-uid", "it goes with the job"
    data = made["data"]
    assert {key: data[key] for key in data if key != "ranks.json"} == {
        "OUTRIDER_JOB": "j1",
        "OUTRIDER_ATTEMPT": "2",
        "OUTRIDER_FENCE": "5",
        "WORLD_SIZE": "3",
    }
    assert [place["node"] for place in json.loads(data["ranks.json"])["ranks"]] == [
        "n1",
        "n9",
        "n3",
    ]
    paths = [path for method, path, _ in kube.requests if method in ("POST", "DELETE")]
    assert paths[0].endswith("/configmaps"), "pods that come back at once must find it"
    await scheduler.restart(
        order(
            7, job="j1", attempt=2, slots=("n1", None, "n3"), replace=(Replace(slot=1, from_="n9"),)
        )
    )
    data = kube.maps["outrider-ranks-j1"]["data"]
    assert (
        data["OUTRIDER_ATTEMPT"],
        data["OUTRIDER_FENCE"],
        json.loads(data["ranks.json"])["ranks"][1]["node"],
    ) == ("3", "7", "")


async def test_cordons_replaced_nodes_before_pods_end(both) -> None:
    kube, scheduler = both
    await scheduler.restart(RESTART)
    writes = [path for method, path, _ in kube.requests if method in ("POST", "DELETE", "PATCH")]
    ends = [place for place, path in enumerate(writes) if "/pods/" in path]
    assert writes.index("/api/v1/nodes/n2") < ends[0]
    assert not kube.takes_work("n2")
    assert kube.placed() == ["n1", "n9", "n3"]


@pytest.mark.parametrize("namespaces", [("other", "default"), ("default", "other")])
@pytest.mark.parametrize(
    ("nodes", "launch"),
    [(["n9"], None), ([""], None), (["n1"], None), (NODES, "u1"), (NODES, None)],
)
async def test_leaves_another_teams_pods_with_the_same_label_alone(
    start_kube, monkeypatch, namespaces, nodes, launch
) -> None:
    kube, _, scheduler = await start_kube(namespaces=namespaces)
    for pod in kube.pods.values():
        pod["metadata"]["labels"]["jobset.sigs.k8s.io/jobset-uid"] = "u1"
    others = [kube_cluster.pod(f"x{node}", 0, "j1", 0, node, kube.owner) for node in nodes]
    for pod in others:
        pod["metadata"]["namespace"] = "other"
    serve = kube._serve
    monkeypatch.setattr(
        kube,
        "_serve",
        lambda request, body: (
            kube._page(others, request)
            if request.path.endswith("/other/pods")
            else serve(request, body)
        ),
    )
    if (nodes, launch) == (NODES, None):
        with pytest.raises(SchedulerError, match="each have a job j1"):
            await scheduler.restart(RESTART)
    else:
        await scheduler.restart(msgspec.structs.replace(RESTART, launch=launch))
        assert kube.placed() == ["n1", "n9", "n3"]
    assert {method for method, path, _ in kube.requests if "/other/" in path} == {"GET"}


@pytest.mark.parametrize("launch", [NEW_UID, f"{NEW_UID}.user-1000"], ids=["first", "later"])
async def test_another_users_pods_with_a_copied_uid_do_not_prevent_a_restart(
    start_kube, monkeypatch, launch
) -> None:
    kube, _, scheduler = await start_kube(namespaces=("other", "default"))
    others = [kube_cluster.pod(f"x{node}", 0, "j1", 0, node, kube.owner) for node in NODES]
    for pods, user in ((kube.pods.values(), 1000), (others, 1001)):
        for pod in pods:
            pod["metadata"]["labels"]["jobset.sigs.k8s.io/jobset-uid"] = NEW_UID
            pod["spec"]["securityContext"] = {"runAsUser": user}
    for pod in others:
        pod["metadata"]["namespace"] = "other"
    serve = kube._serve
    monkeypatch.setattr(
        kube,
        "_serve",
        lambda request, body: (
            kube._page(others, request)
            if request.path.endswith("/other/pods")
            else serve(request, body)
        ),
    )
    assert (await scheduler.locate("j1", launch, "default")).namespace == "default"
    assert (await scheduler.job("j1", launch)).state == "running"
    assert not [path for _, path, _ in kube.requests if "/other/" in path]
    await scheduler.restart(msgspec.structs.replace(RESTART, launch=launch, user=1000))
    assert kube.placed() == ["n1", "n9", "n3"]


async def test_another_users_fault_restarts_no_pods(both) -> None:
    kube, scheduler = both
    for pod in kube.pods.values():
        pod["spec"]["securityContext"] = {"runAsUser": 1000}
    with pytest.raises(SchedulerError, match="runs as user 1001"):
        await scheduler.restart(msgspec.structs.replace(RESTART, user=1001))
    assert {method for method, _, _ in kube.requests} == {"GET"}
    for pod in kube.pods.values():
        pod["spec"]["hostUsers"] = False
    assert (await scheduler.restart(msgspec.structs.replace(RESTART, user=1001))).status == "done"


@pytest.mark.parametrize("spec", [{}, {"securityContext": {"runAsUser": 0}}, {"hostUsers": False}])
async def test_a_login_on_a_node_restarts_only_pods_that_declare_its_user(both, spec) -> None:
    kube, scheduler = both
    order = msgspec.structs.replace(RESTART, user=1001, outside_pods=True)
    for pod in kube.pods.values():
        pod["spec"] |= spec
    with pytest.raises(SchedulerError, match="runs as user 1001"):
        await scheduler.restart(order)
    assert {method for method, _, _ in kube.requests} == {"GET"}
    for pod in kube.pods.values():
        pod["spec"] |= {"securityContext": {"runAsUser": 1001}, "hostUsers": True}
    assert (await scheduler.restart(order)).status == "done"


async def test_a_restart_that_ends_does_not_mark_a_later_order_as_done(both, monkeypatch) -> None:
    """An Xid arrives while the job restarts in place, and the amended order fails once."""
    kube, scheduler = both
    amended = msgspec.structs.replace(RESTART, fence=8)

    async def amend_meanwhile(*arguments) -> None:
        monkeypatch.undo()
        assert kube.placed() == ["n1", "n2", "n3"]
        with monkeypatch.context() as patch, pytest.raises(SchedulerError):
            patch.setattr(scheduler._job_pods, "end", refuse)
            await scheduler.restart(amended)
        await scheduler._mark_ended(*arguments)

    async def refuse(*_: object) -> None:
        raise SchedulerError("too many requests", "busy", again=True)

    monkeypatch.setattr(scheduler, "_mark_ended", amend_meanwhile)
    await scheduler.restart(order(job="j1", attempt=1, slots=("n1", "n2", "n3")))
    assert (await scheduler.restart(amended)).status == "done"
    assert kube.placed() == ["n1", "n9", "n3"]


@pytest.mark.parametrize(
    ("limit", "used", "restarts"), [(None, 1, True), (None, 2, False), (9, 7, True), (9, 8, False)]
)
async def test_does_not_use_up_volcanos_last_retry(start, limit, used, restarts) -> None:
    kube, scheduler = await start("VolcanoJob")
    kube.top["spec"] |= {"maxRetry": limit} if limit else {}
    kube.top["status"] = {"retryCount": used}
    if restarts:
        await scheduler.restart(RESTART)
    else:
        with pytest.raises(SchedulerError, match="maxRetry"):
            await scheduler.restart(RESTART)
    assert len(kube.commands) == restarts


@pytest.mark.parametrize("kind", ["JobSet", "TrainJob", "PyTorchJob"])
async def test_resumes_a_suspended_job_after_a_crash(start, monkeypatch, kind) -> None:
    kube, scheduler = await start(kind)
    if kind != "PyTorchJob":
        del kube.owner["spec"]["podFailurePolicy"]

    async def crash(*_):
        raise SchedulerError("the deliverer ended", "unreachable", again=True)

    with monkeypatch.context() as patch, pytest.raises(SchedulerError, match="ended"):
        patch.setattr(scheduler._job_pods, "resume", crash)
        await scheduler.restart(RESTART)
    assert kube.suspended and not kube.pods
    assert (await scheduler.restart(RESTART)).status == "done"
    assert kube.placed() == ["n1", "n9", "n3"]
    assert not any(path.endswith("/eviction") for _, path, _ in kube.requests)


async def test_leaves_a_job_suspended_that_a_person_has_suspended(start) -> None:
    kube, scheduler = await start("PyTorchJob")
    kube.dead.add("n2")  # so one pod is still there
    kube.top["spec"]["runPolicy"]["suspend"] = True
    assert "stays suspended" in (await scheduler.restart(RESTART)).note
    assert kube.suspended and not kube.pods


@pytest.mark.parametrize("kind", ["Job", "JobSet"])
async def test_an_order_for_a_deleted_job_ends(start, kind: str) -> None:
    kube, scheduler = await start(kind)
    kube.top["metadata"]["uid"] = OLD_UID
    assert await scheduler.locate("j1", OLD_UID, "default")
    kube.pods.clear()
    kube.owners.clear()
    gone = msgspec.structs.replace(RESTART, launch=OLD_UID)
    assert (await scheduler.restart(gone)).status == "job_over"


async def test_a_job_that_was_never_found_is_not_taken_for_deleted(start) -> None:
    _, scheduler = await start("Job")
    unlabelled = msgspec.structs.replace(RESTART, job="llm", launch=OLD_UID)
    with pytest.raises(SchedulerError, match="no pod has the label"):
        await scheduler.restart(unlabelled)
