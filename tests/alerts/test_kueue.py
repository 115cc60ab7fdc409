"""Jobs managed by Kueue: restart through the Workload, and reports of intended evictions."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from alerts.schedulers.base import SchedulerError
from alerts.schedulers.kueue import HELD
from alerts.webhook_schema import Data
from outrider.incidents import Replace

NODES = ["n1", "n2", "n3", "n9"]
FOLDER = "/apis/kueue.x-k8s.io/v1beta2/namespaces/default/workloads"


def order(fence: int = 5, attempt: int = 1, **more: Any) -> Data:
    replace = (Replace(slot=1, from_="n2", to="n9"),)
    return Data(
        fence=fence,
        incident="i1",
        fault="node.lost",
        job="j1",
        attempt=attempt,
        **({"replace": replace} | more),
    )


@pytest.fixture
def start(start_kube: Callable) -> Callable:
    return partial(start_kube, queue="gpus")


@pytest.mark.parametrize("kind", ["Job", "JobSet", "TrainJob", "PyTorchJob"])
async def test_restart_deactivates_workload_until_pods_ended(start, kind: str) -> None:
    kube, _, scheduler = await start(kind)
    kube.dead = {"n2"}  # its kubelet cannot confirm the end of a pod
    done = await scheduler.restart(order())
    assert done.status == "done"
    assert "Kueue places it again" in done.note
    assert kube.kueue.story == [(False, 3), (True, 0)], (
        "inactive with its pods, active when none was left"
    )
    assert kube.placed() == ["n1", "n9", "n3"]
    assert HELD not in kube.kueue.workload["metadata"]["annotations"]
    assert not kube.takes_work("n2"), "cordoned before Kueue places the job again"
    assert not [path for _, path, _ in kube.requests if path.endswith("/eviction")], (
        "Kueue ends the pods, not we"
    )
    assert (await scheduler.restart(order())).status == "already"
    assert len(kube.kueue.story) == 2


async def test_cordons_node_before_workload_is_deactivated(start) -> None:
    kube, _, scheduler = await start()
    await scheduler.restart(order())
    changes = [path for method, path, _ in kube.requests if method == "PATCH"]
    assert changes.index("/api/v1/nodes/n2") < next(
        place for place, path in enumerate(changes) if "/workloads/" in path
    )


async def test_repeat_after_crash_activates_held_workload(start, monkeypatch) -> None:
    kube, _, scheduler = await start()
    kube.kueue.slow = 10_000
    monkeypatch.setattr("alerts.schedulers.kueue.QUOTA_SECONDS", 0.05)
    with pytest.raises(SchedulerError) as caught:
        await scheduler.restart(order())
    assert (caught.value.code, caught.value.again) == ("busy", True)
    assert kube.pods == {}
    assert kube.kueue.workload["spec"]["active"] is False
    kube.kueue.slow = 0
    assert (await scheduler.restart(order())).status == "done"
    assert kube.placed() == ["n1", "n9", "n3"]


async def test_newer_order_activates_workload_held_by_older_one(start, monkeypatch) -> None:
    kube, _, scheduler = await start()
    kube.kueue.slow = 10_000
    monkeypatch.setattr("alerts.schedulers.kueue.QUOTA_SECONDS", 0.05)
    with pytest.raises(SchedulerError):
        await scheduler.restart(order())
    kube.kueue.slow = 0
    both = (Replace(slot=1, from_="n2", to="n9"), Replace(slot=2, from_="n3", to=None))
    assert (await scheduler.restart(order(7, attempt=2, replace=both))).status == "done"
    assert not {"n2", "n3"} & set(kube.placed())
    assert (await scheduler.restart(order())).status == "old_fence"


async def test_repeats_change_after_conflict(start) -> None:
    kube, _, scheduler = await start()
    kube.conflicts = 3
    assert (await scheduler.restart(order())).status == "done"
    assert kube.kueue.story == [(False, 3), (True, 0)]


async def test_keeps_workload_that_operator_deactivated(start) -> None:
    kube, _, scheduler = await start()
    kube.kueue.workload["spec"]["active"] = False
    done = await scheduler.restart(order())
    assert "an operator" in done.note
    assert kube.kueue.workload["spec"]["active"] is False
    assert kube.kueue.story == []


async def test_leaves_preempted_job_to_kueue(start) -> None:
    kube, _, scheduler = await start()
    kube.evict("Preempted")
    done = await scheduler.restart(order())
    assert done.status == "done"
    assert "Kueue evicted it (Preempted)" in done.note
    assert kube.kueue.story == []


async def test_retries_job_without_workload(start) -> None:
    kube, _, scheduler = await start()
    for place in [place for place in kube.owners if place[1].startswith("workloads/")]:
        del kube.owners[place]
    with pytest.raises(SchedulerError) as caught:
        await scheduler.restart(order())
    assert (caught.value.code, caught.value.again) == ("busy", True)
    assert len(kube.pods) == 3


async def test_setting_pods_keeps_quota(start) -> None:
    kube, _, scheduler = await start(kueue="pods")
    assert (await scheduler.restart(order())).status == "done"
    assert kube.kueue.story == []
    assert kube.placed() == ["n1", "n9", "n3"]


# Evictions by Kueue


@pytest.mark.parametrize(
    ("reason", "is_intended"),
    [
        ("Preempted", True),
        ("ClusterQueueStopped", True),
        ("AdmissionCheck", True),
        ("Deactivated", True),
        ("DeactivatedDueToMaximumExecutionTimeExceeded", True),
        ("DeactivatedDueToRequeuingLimitExceeded", False),
        ("PodsReadyTimeout", False),
        ("NodeFailures", False),
        ("Novelty", False),
    ],
)
async def test_reads_whether_an_eviction_is_intended_and_writes_nothing(start, reason, is_intended):
    kube, _, scheduler = await start("JobSet")
    assert not (await scheduler.job("j1", "")).is_evicted
    kube.evict(reason)
    assert (await scheduler.job("j1", "")).is_evicted is is_intended
    assert {method for method, *_ in kube.requests} == {"GET"}


async def test_outriders_own_deactivation_is_no_intended_eviction(start):
    kube, _, scheduler = await start("JobSet")
    await scheduler.job("j1", "")
    kube.kueue.workload["metadata"].setdefault("annotations", {})[HELD] = "5"
    kube.evict("Deactivated")
    job = await scheduler.job("j1", "")
    assert not job.is_evicted
