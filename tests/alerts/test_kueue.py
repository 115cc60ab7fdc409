"""Jobs managed by Kueue: restart through the Workload, and reports of intended evictions."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import msgspec
import pytest
from aiohttp import web
from kube_fake import Kube

from alerts.schedulers.base import SchedulerError
from alerts.schedulers.kube_api import Expired
from alerts.schedulers.kueue import HELD, workload_state
from alerts.schedulers.kueue_watch import KueueWatch
from alerts.webhook_schema import Data
from detectors.ledger.views import CouncilView
from outrider.incidents import Replace
from outrider.signals import Signal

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


class ReceivedSignals:
    """Signals as the witnesses received them."""

    def __init__(self) -> None:
        self.signals: list[Signal] = []
        self.reachable = True

    async def __call__(self, signals: list[Signal]) -> bool:
        if self.reachable:
            self.signals += signals
        return self.reachable


@pytest.fixture
async def watch(start, leader, monkeypatch) -> AsyncIterator[Callable]:
    opened = []

    async def make(kind: str = "JobSet") -> tuple[Kube, KueueWatch, ReceivedSignals]:
        kube, target, scheduler = await start(kind)
        record = {"object": await scheduler.locate("j1", "", "default")}
        council = msgspec.convert(msgspec.to_builtins({"jobs": {"j1": record}}), CouncilView)
        monkeypatch.setattr("alerts.schedulers.kueue_watch.read_leader_state", lambda _: council)
        received = ReceivedSignals()
        made = KueueWatch(target, leader.ledger, received)
        await made._api.open()
        opened.append(made._api.close)
        return kube, made, received

    yield make
    for close in opened:
        await close()


@pytest.mark.parametrize(
    ("reason", "word"),
    [
        ("Preempted", "preempted"),
        ("ClusterQueueStopped", "requeued"),
        ("LocalQueueStopped", "requeued"),
        ("AdmissionCheck", "requeued"),
        ("Deactivated", "cancelled"),
        ("DeactivatedDueToMaximumExecutionTimeExceeded", "time_limit"),
        ("DeactivatedDueToRequeuingLimitExceeded", ""),
        ("PodsReadyTimeout", ""),
        ("NodeFailures", ""),
        ("Novelty", ""),
    ],
)
async def test_reports_intended_eviction_once_and_others_never(watch, reason, word) -> None:
    kube, made, received = await watch()
    await made.once("default", FOLDER, 1.0)
    assert received.signals == [], "nothing happened"
    kube.evict(reason)
    for _ in range(3):
        await made.once("default", FOLDER, 1.0)
    assert [(signal.kind, signal.job, signal.data) for signal in received.signals] == (
        [("process_exit", "j1", {"reason": word})] if word else []
    )


async def test_numbers_next_attempt_after_eviction(watch, start) -> None:
    kube, made, received = await watch()
    kube.evict("Preempted")
    await made.once("default", FOLDER, 1.0)
    assert kube.maps["outrider-ranks-j1"]["data"]["OUTRIDER_ATTEMPT"] == "2"
    assert kube.top["metadata"]["annotations"]["outrider.dev/attempt"] == "1"
    kube.kueue.set("Requeued", True, "BackoffFinished")
    kube.run_kueue()
    assert kube.placed() == ["n1", "n2", "n3"]
    kube.evict("Preempted")
    await made.once("default", FOLDER, 1.0)
    assert kube.maps["outrider-ranks-j1"]["data"]["OUTRIDER_ATTEMPT"] == "3"
    numbers = [int(signal.id.rpartition("/")[2]) for signal in received.signals]
    assert numbers == sorted(set(numbers)), (
        "a witness drops what it has seen, and takes what is new"
    )


async def test_numbers_next_attempt_after_that_of_replaced_pods(watch) -> None:
    kube, made, _ = await watch()
    kube.top["metadata"].setdefault("annotations", {})["outrider.dev/replaced-attempt"] = "2"
    kube.evict("Preempted")
    await made.once("default", FOLDER, 1.0)
    assert kube.maps["outrider-ranks-j1"]["data"]["OUTRIDER_ATTEMPT"] == "3"


async def test_repeats_report_with_same_id_until_witnesses_answer(watch) -> None:
    kube, made, received = await watch()
    kube.evict("Preempted")
    received.reachable = False
    with pytest.raises(SchedulerError) as caught:
        await made.once("default", FOLDER, 1.0)
    assert caught.value.again
    assert kube.maps == {}, "nothing is numbered before it is received"
    received.reachable = True
    await made.once("default", FOLDER, 1.0)
    assert len(received.signals) == 1


async def test_skips_job_that_does_not_use_rank_map(watch) -> None:
    kube, made, received = await watch()
    workload = json.loads(json.dumps(kube.kueue.workload).replace("outrider-ranks-j1", "elsewhere"))
    kube.kueue.workload.update(workload)
    kube.evict("Preempted")
    await made.once("default", FOLDER, 1.0)
    assert received.signals == []


async def test_does_not_report_own_deactivation(watch, start, monkeypatch) -> None:
    kube, made, received = await watch()
    kube.kueue.workload["metadata"].setdefault("annotations", {})[HELD] = "5"
    kube.evict("Deactivated")
    assert workload_state(kube.kueue.workload).evicted == "Deactivated"
    await made.once("default", FOLDER, 1.0)
    assert received.signals == []


@pytest.mark.parametrize("ending", ["410", "410 event", "half a line", ""])
async def test_restarts_broken_watch_without_missing_events(watch, ending: str) -> None:
    kube, made, received = await watch()
    kube.watch_ends = [ending]
    try:
        await made.once("default", FOLDER, 1.0)
    except Expired:
        assert ending.startswith("410")
    kube.evict("Preempted")
    await made.once("default", FOLDER, 1.0)
    assert len(received.signals) == 1


STRANGE: dict[str, Any] = {
    "conditions that are none": lambda item: item["status"].update(conditions=[7]),
    "an invalid status": lambda item: item.update(status="x"),
    "no metadata": lambda item: item.pop("metadata"),
    "owners that are none": lambda item: item["metadata"].update(ownerReferences=7),
    "an owner of an unknown kind": lambda item: item["metadata"].update(
        ownerReferences=[
            {
                "apiVersion": "batch/v1",
                "kind": "Novelty",
                "name": "x",
                "uid": "u",
                "controller": True,
            }
        ]
    ),
}


@pytest.mark.parametrize("strange", STRANGE.values(), ids=STRANGE)
async def test_invalid_workload_does_not_block_others(watch, strange: Callable[[Any], Any]) -> None:
    kube, made, received = await watch()
    kube.evict("Preempted")
    other = json.loads(json.dumps(kube.kueue.workload))
    strange(other)
    place = next(place for place in kube.owners if place[1].startswith("workloads/"))
    kube.owners = {(place[0], "workloads/a-strange-one"): other, **kube.owners}
    await made.once("default", FOLDER, 1.0)
    assert len(received.signals) == 1


async def test_watch_survives_invalid_answers(watch, monkeypatch) -> None:
    _, made, _ = await watch()
    naps: list[float] = []
    answers = iter(
        [KeyError("metadata"), TypeError("x"), SchedulerError("429", "busy", again=True, wait=40.0)]
    )

    async def once(*_: object) -> None:
        raise next(answers)

    async def sleep(seconds: float) -> None:
        naps.append(seconds)
        if len(naps) == 3:
            raise asyncio.CancelledError

    monkeypatch.setattr(made, "once", once)
    monkeypatch.setattr("alerts.schedulers.kueue_watch.asyncio.sleep", sleep)
    with pytest.raises(asyncio.CancelledError):
        await made._watch_forever("default")
    assert naps == [15.0, 15.0, 40.0], "as long as the server asks, where it does"


@pytest.mark.parametrize(
    "event", ["[]", "{}", '{"type": "ERROR", "object": "x"}', '{"type": "ERROR"}', "[" * 3000, "7"]
)
async def test_invalid_event_ends_watch_only(watch, monkeypatch, event: str) -> None:
    kube, made, received = await watch()

    async def answer(_: web.Request) -> web.Response:
        return web.Response(text=event + "\n")

    monkeypatch.setattr(kube, "_watch", answer)
    kube.evict("Preempted")
    await made.once("default", FOLDER, 1.0)
    assert len(received.signals) == 1
