"""The deliverer keeps what a scheduler says in the ledger, and reads only jobs in doubt singly."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest
from support.idle_program import machines, sleeping_job

from alerts.schedulers import kube_workloads, watch
from alerts.schedulers.base import SchedulerError, by_known_keys
from alerts.schedulers.kubernetes import KubernetesScheduler
from alerts.schedulers.slurm_api import parse_node
from alerts.webhook_schema import Data
from detectors.core.leader.scheduler_view import ListedJob, ScheduledJob, SchedulerView
from detectors.ledger.protocol import SCHEDULER_VIEW
from detectors.ledger.views import CouncilView
from detectors.witness.intake.scheduler_stops import SchedulerStops
from drills.chaos.models.slurm_model import SlurmModel
from outrider.incidents import JobCondition, Lifecycle


@pytest.fixture
def council(monkeypatch):
    known = msgspec.convert({"recovery": {}}, CouncilView)
    monkeypatch.setattr(watch, "read_leader_state", lambda stored: known)
    return known


async def view_after_a_turn(leader, slurm):
    await watch.SchedulerWatch(leader.ledger, slurm.adapter(), 60.0).once()
    (control,) = (
        control for control in await leader.ledger.controls() if control.kind == SCHEDULER_VIEW
    )
    return msgspec.json.decode(control.body, type=SchedulerView)


async def test_nodes_are_told_apart_by_who_has_drained_them(leader, council, tmp_path):
    slurm = SlurmModel(machines("n1", "n2", "n3"), tmp_path, print)
    slurm.drain("n1", is_on=True)
    await slurm.adapter().quarantine(Data(fence=1, node="n2"))
    council.recovery.confirmed_t.update(n2=0.0, n3=0.0)
    view = await view_after_a_turn(leader, slurm)
    assert (view.drained, list(view.returned)) == ({"n1": "maintenance"}, ["n3"])


async def test_a_silence_has_the_nodes_read_for_a_maintenance(
    leader, council, tmp_path, monkeypatch
):
    monkeypatch.setattr(watch, "SILENT_SECONDS", 0.0)
    slurm = SlurmModel(machines("n1", "n2"), tmp_path, print)
    reader, stops = watch.SchedulerWatch(leader.ledger, slurm.adapter(), 1e6), SchedulerStops()
    await reader.once()
    states = {"n1": ["IDLE", "DRAIN"], "n2": ["MIXED", "DRAIN"]}
    nodes = [parse_node({"name": name, "state": state}) for name, state in states.items()]
    slurm.nodes = AsyncMock(return_value=nodes)
    council.incidents["a"] = SimpleNamespace(fault="node.lost", state="suspected")
    for _ in range(2):
        await reader.once()
    (signal,) = stops.signals(await leader.ledger.controls(), 0.0, 0.0)
    assert (signal.data, slurm.nodes.call_count) == ({"nodes": ["n1"]}, 1)
    assert not list(stops.signals(await leader.ledger.controls(), 0.0, 0.0))
    (signal,) = stops.signals([], 0.0, 0.0)  # no deliverer has renewed the report
    assert (signal.data, stops.maintained) == ({"nodes": []}, set())


async def test_a_node_that_answers_and_stays_down_counts_as_drained(leader, council, tmp_path):
    slurm = SlurmModel(machines("n1", "n2"), tmp_path, print)
    await slurm.update("NodeName=n1", "State=DOWN", "Reason=Node unexpectedly rebooted")
    view = await view_after_a_turn(leader, slurm)
    assert view.drained == {"n1": "Node unexpectedly rebooted"}


@pytest.mark.parametrize(
    ("states", "drained"),
    [
        (["DOWN", "NOT_RESPONDING", "REBOOT_ISSUED"], {"n1": "new driver"}),
        (["DOWN", "NOT_RESPONDING"], {}),
        (["ALLOCATED", "REBOOT_REQUESTED"], {}),
    ],
)
async def test_a_silent_node_counts_as_drained_only_if_slurm_reboots_it(
    leader, council, tmp_path, states, drained
):
    async def nodes():
        return [parse_node({"name": "n1", "state": states, "reason": "new driver"})]

    slurm = SlurmModel(machines("n1"), tmp_path, print)
    slurm.nodes = nodes
    assert (await view_after_a_turn(leader, slurm)).drained == drained


async def test_only_a_job_that_does_not_train_is_asked_about(leader, council, tmp_path):
    slurm = SlurmModel(machines("n1"), tmp_path, print)
    slurm.submit(sleeping_job("llm"))
    assert (await view_after_a_turn(leader, slurm)).jobs == {}
    council.conditions["llm@1"] = JobCondition(
        state=Lifecycle.STALLED, launch="1", attempt=3, since=0
    )
    job = (await view_after_a_turn(leader, slurm)).jobs["llm@1"]
    assert (job.state, job.reason, job.attempt) == ("pending", "Resources", 3)
    slurm.is_down = True
    job = (await view_after_a_turn(leader, slurm)).jobs["llm@1"]
    assert job.state == "unknown" and "Unable to contact" in job.problem


async def test_a_drained_node_is_asked_for_its_jobs_until_it_has_none(leader, council):
    asked = []

    class BindingScheduler:
        name = "k"

        async def bound_jobs(self, node):
            asked.append(node)
            return {"team/llm": False} if node == "n1" else {}

    council.recovery.confirmed_t.update(n1=0.0, n2=0.0)
    reader = watch.SchedulerWatch(leader.ledger, BindingScheduler(), 0.0)
    for now in (1.0, 2.0, 1.0 + watch.BOUND_SECONDS):
        found = await reader._read_bound(council.recovery.confirmed_t, now)
        assert found == {"n1": {"team/llm": False}}
    assert asked == ["n1", "n2", "n1"]


async def test_a_job_is_located_once_and_the_next_deliverer_has_that_from_the_leader(
    leader, council, start_kube
):
    kube, target, scheduler = await start_kube("Job")
    for pod in kube.pods.values():
        pod["metadata"]["labels"]["outrider.dev/job"] = "llm"
    records = {"llm": {"namespace": "default"}, "of-slurm@7": {}}
    council.jobs = msgspec.convert({"jobs": records}, CouncilView).jobs
    reader = watch.SchedulerWatch(leader.ledger, scheduler, 0.0)
    await reader.once()
    requests = len(kube.requests)
    await reader.once()
    assert len(kube.requests) == requests
    (control,) = await leader.ledger.controls()
    found = msgspec.json.decode(control.body, type=SchedulerView).objects
    assert [(key, job.name) for key, job in found.items()] == [("llm", "j1")]

    council.jobs["llm"].object = found["llm"]
    council.conditions["llm"] = JobCondition(state=Lifecycle.STALLED)
    kube.pods.clear()
    kube.owners.clear()
    successor = SimpleNamespace(adapter=lambda: KubernetesScheduler(target, scheduler._api))
    view = await view_after_a_turn(leader, successor)
    assert (view.jobs["llm"].state, view.objects) == ("cancelled", {})


@pytest.mark.parametrize(
    ("jobset", "is_deleted", "state"),
    [("j1", True, "cancelled"), ("j1", False, "suspended"), ("", True, "unknown")],
)
async def test_a_jobset_whose_pods_no_deliverer_has_seen_is_read_by_the_name_that_its_ranks_gave(
    leader, council, start_kube, jobset, is_deleted, state
):
    kube, _, scheduler = await start_kube("JobSet")
    uid = kube.top["metadata"]["uid"] = "0b1e0b1e-0000-4000-8000-000000000001"
    kube.top["spec"]["suspend"] = True
    kube.pods.clear()
    if is_deleted:
        kube.owners.clear()
    records = {f"llm@{uid}": {"namespace": "default", "jobset": jobset}}
    council.jobs = msgspec.convert({"jobs": records}, CouncilView).jobs
    council.conditions[f"llm@{uid}"] = JobCondition(state=Lifecycle.STALLED, launch=uid)
    view = await view_after_a_turn(leader, SimpleNamespace(adapter=lambda: scheduler))
    assert view.jobs[f"llm@{uid}"].state == state


@pytest.mark.parametrize(
    "state", ["running", "gone", "failed", "completed", "cancelled", "pending", "held"]
)
async def test_of_a_job_that_starts_only_the_end_of_its_ranks_is_passed_on(leader, council, state):
    council.conditions["llm@1"] = JobCondition(state=Lifecycle.STARTING, launch="1")
    scheduler = ListingScheduler({"1": state})
    scheduler.nodes = AsyncMock(return_value={})
    view = await view_after_a_turn(leader, SimpleNamespace(adapter=lambda: scheduler))
    shown = [job.state for job in view.jobs.values()]
    assert shown == ([] if state in ("running", "gone") else [state])


class ListingScheduler:
    """Has the state of each job by its id, or an error."""

    name = "s"

    def __init__(self, states):
        self.states = states
        self.asked = []

    async def list_jobs(self, jobs, fleet):
        ids = [name for name, state in self.states.items() if state == "running"]
        listed = [ListedJob("j", name, (f"n{int(name) // 8}",), "ann") for name in ids]
        return by_known_keys(listed, {key: key.partition("@")[2] for key in jobs})

    async def job(self, name, launch):
        self.asked.append(launch)
        if isinstance(state := self.states.get(launch, "gone"), Exception):
            raise state
        return ScheduledJob(state=state)


def records(count, **condition):
    jobs = {f"j@{number}": {"condition": condition} for number in range(count)}
    return msgspec.convert({"jobs": jobs}, CouncilView)


async def test_of_many_jobs_only_one_that_has_left_the_list_is_read_and_reported():
    scheduler = ListingScheduler({str(number): "running" for number in range(1, 10_000)})
    reader = watch.SchedulerWatch(None, scheduler, 0.0)
    council = records(10_000, state="running")
    assert await reader._read_jobs(council, 0.0) == {}  # job 0 may be another scheduler's
    del scheduler.states["7"]
    assert await reader._read_jobs(council, 5.0) == {}
    (job,) = (await reader._read_jobs(council, watch.LIST_SECONDS)).values()
    assert (job.launch, job.state, scheduler.asked) == ("7", "gone", ["0", "0", "7"])


@pytest.mark.parametrize(
    ("code", "state"), [("unauthorised", "failed"), ("unreachable", "unknown")]
)
async def test_an_error_about_one_job_stays_with_that_job(code, state):
    scheduler = ListingScheduler({"0": SchedulerError("no", code, again=True), "1": "failed"})
    council = records(2, state="stalled", reason_code="quiet")
    found = await watch.SchedulerWatch(None, scheduler, 0.0)._read_jobs(council, 0.0)
    assert (found["j@0"].problem, found["j@1"].state) == ("no", state)


async def test_a_job_that_trains_is_not_ended_for_another_with_its_id():
    reader = watch.SchedulerWatch(None, ListingScheduler({"0": "cancelled"}), 0.0)
    assert await reader._read_jobs(records(1, state="training"), 0.0) == {}


async def test_every_job_in_trouble_gets_its_turn():
    scheduler = ListingScheduler({})
    reader = watch.SchedulerWatch(None, scheduler, 0.0)
    for turn in range(6):
        await reader._read_jobs(records(100, state="queued", reason_code="queued"), turn)
    assert len(set(scheduler.asked)) == 100


@pytest.mark.parametrize("ending", ["", "410", "410 event"])
async def test_a_workload_without_a_label_runs_for_as_long_as_it_has_pods(
    start_kube, monkeypatch, ending
):
    monkeypatch.setattr(kube_workloads, "FRESH_SECONDS", 0.0)
    monkeypatch.setattr(kube_workloads, "WATCH_SECONDS", 60.0)  # the fake ends a watch itself
    kube, _, scheduler = await start_kube("Job")
    (uid,) = kube.become_deployment("5d4f")
    keys = {f"web@{uid}", "web@other"}
    web = ListedJob(
        "web", "web-uid", tuple(sorted(kube.slots.values())), "", "default", parts=(uid,), gpus=1
    )
    assert await scheduler.list_jobs(keys, ()) == {f"web@{uid}": web}
    assert await scheduler.list_jobs((), ()) == {"web-uid": web}
    assert (await scheduler.job("web", uid)).state == "running"
    kube.events += [(10**6, "pods", "DELETED", pod) for pod in kube.pods.values()]
    kube.pods.clear()
    kube.watch_ends.append(ending)
    assert await scheduler.list_jobs(keys, ()) == {}
    assert (await scheduler.job("web", uid)).state == "cancelled"
    assert {method for method, _, _ in kube.requests} == {"GET", "WATCH"}


@pytest.mark.parametrize(("phase", "state"), [("Running", "running"), ("Pending", "pending")])
async def test_the_pods_of_a_rollout_are_one_workload_whose_owners_are_read_once(
    start_kube, monkeypatch, phase, state
):
    monkeypatch.setattr(kube_workloads, "FRESH_SECONDS", 0.0)
    kube, _, scheduler = await start_kube("Job")
    parts = kube.become_deployment("a1", "b2")
    for pod in kube.pods.values():
        pod["status"]["phase"] = phase
    for _ in range(2):
        kube.watch_ends.append("")
        (job,) = (await scheduler.list_jobs((), ())).values()
        assert (job.name, job.id, job.state, job.parts) == ("web", "web-uid", state, tuple(parts))
    assert sum("/replicasets/" in path for _, path, _ in kube.requests) == 2


FAILED = {"terminated": {"exitCode": 1}}


@pytest.mark.parametrize(
    ("status", "state"),
    [
        ({"state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": FAILED}, "failed"),
        ({"state": FAILED}, "failed"),
        ({"state": {"running": {}}, "lastState": FAILED}, "running"),
        ({"state": {"terminated": {"exitCode": 0}}}, "running"),
        ({"state": FAILED, "name": "logs"}, "running"),
    ],
    ids=["crash loop", "a sidecar lives on", "is back", "has completed", "a sidecar has failed"],
)
async def test_a_workload_whose_gpu_containers_have_crashed_does_not_run(start_kube, status, state):
    kube, _, scheduler = await start_kube("Job")
    kube.become_deployment("a1")
    for pod in kube.pods.values():
        pod["spec"]["containers"][0]["name"] = "main"
        pod["status"]["containerStatuses"] = [{"name": "main"} | status]
    assert (await scheduler.list_jobs((), ()))["web-uid"].state == state


@pytest.mark.parametrize(
    ("tries", "states"),
    [
        ([["Pending", "Failed"]], ["failed"]),
        ([["Running", "Failed"], ["Running"]], ["running"]),
        ([["Running", "Failed"], ["Running", "Succeeded"]], ["completed"]),
        ([["Running", "Succeeded"]], []),
        ([["Running", "Running deleted"]], ["ending"]),
        ([["Running", "Running deleted", "Failed deleted"]], []),
    ],
    ids=[
        "fails between two lists",
        "is tried again",
        "succeeds then",
        "succeeds",
        "is stuck",
        "is deleted",
    ],
)
async def test_the_list_shows_how_the_last_pod_of_a_workload_ends(
    start_kube, monkeypatch, tries, states
):
    monkeypatch.setattr(kube_workloads, "FRESH_SECONDS", 0.0)
    monkeypatch.setattr(kube_workloads, "WATCH_SECONDS", 60.0)
    kube, _, scheduler = await start_kube("Job")
    kube.become_deployment("a1")
    template = next(iter(kube.pods.values()))
    kube.pods.clear()
    assert await scheduler.list_jobs((), ()) == {}
    for number, changes in enumerate(tries):
        for phase, _, deleted in (change.partition(" ") for change in changes):
            meta = template["metadata"] | {"uid": f"pod{number}", "deletionTimestamp": deleted}
            pod = template | {"metadata": meta, "status": {"phase": phase}}
            kube.events.append((10**6 + len(kube.events), "pods", "MODIFIED", pod))
    kube.watch_ends.append("")
    jobs = (await scheduler.list_jobs((), ())).values()
    node = template["spec"]["nodeName"]
    assert [(job.id, job.state, job.nodes) for job in jobs] == [
        ("web-uid", state, (node,)) for state in states
    ]


async def test_each_revision_is_located_as_its_deployment_which_cannot_be_read(start_kube):
    kube, _, scheduler = await start_kube("Job")
    uids = kube.become_deployment("a1", "b2")
    for pod in kube.pods.values():
        pod["metadata"]["labels"]["outrider.dev/job"] = "web"
    assert {(await scheduler.locate("web", uid, "default")).uid for uid in uids} == {"web-uid"}


@pytest.mark.parametrize(
    ("changes", "state"),
    [
        ([("MODIFIED", "Pending", False)], "starting"),
        ([("MODIFIED", "Succeeded", False)], "completed"),
        ([("MODIFIED", "Failed", False)], "gone"),
        ([("MODIFIED", "Failed", False), ("DELETED", "Failed", True)], "gone"),
        ([("MODIFIED", "Running", True)], "unknown"),
        ([("MODIFIED", "Running", True), ("MODIFIED", "Failed", True)], "cancelled"),
    ],
)
async def test_a_pod_without_an_owner_has_failed_only_if_no_one_has_deleted_it(
    start_kube, monkeypatch, changes, state
):
    monkeypatch.setattr(kube_workloads, "FRESH_SECONDS", 0.0)
    monkeypatch.setattr(kube_workloads, "WATCH_SECONDS", 60.0)
    kube, _, scheduler = await start_kube("Job")
    pod = next(iter(kube.pods.values()))
    uid = "0b1e0b1e-0000-4000-8000-000000000002"
    pod["metadata"].update(uid=uid, labels={}, ownerReferences=[])
    assert uid in await scheduler.list_jobs((), ())
    for kind, phase, is_deleted in changes:
        meta = pod["metadata"] | {"deletionTimestamp": "2027-01-01T00:00:00Z" * is_deleted}
        changed = pod | {"metadata": meta, "status": {"phase": phase}}
        kube.events.append((10**6, "pods", kind, changed))
    kube.watch_ends.append("")
    assert (await scheduler.job("debug", uid)).state == state
