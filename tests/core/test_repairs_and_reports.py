"""Repairs of nodes, reports of other tools, and restarts that an operator asks for."""

from typing import Any

import pytest

from detectors.core.leader.scheduler_view import ScheduledJob, SchedulerView, SchedulerViews
from drills.harness.core_cluster import Cluster, small_fleet
from outrider.config.policy import Policy
from outrider.incidents import Action, OperatorEvent
from outrider.model.node_conditions import NodeChange, node_advice
from outrider.signals import Signal


def running(**policy: Any) -> Cluster:
    cluster = Cluster(small_fleet(6, 2), Policy(**{"mode": "act"} | policy))
    cluster.run(10)
    return cluster


def actions(cluster: Cluster, name: str) -> list[Action]:
    return [action for action in cluster.actions() if action.action == name]


def command(cluster: Cluster, kind: Any, target: str = "") -> None:
    event = OperatorEvent(kind=kind, target=target, who="ann")
    cluster.out += cluster.council.observe(event, cluster.now)


def with_lost_gpu(**policy: Any) -> Cluster:
    cluster = running(**{"repairs": ("reboot_node",)} | policy)
    cluster.signal("xid", node="n2", gpu=0, value=79)
    cluster.run(3)
    return cluster


def take_out(cluster: Cluster, outcome: str = "done") -> None:
    cluster.result(actions(cluster, "quarantine")[0], outcome)
    cluster.run(3)


def leave(cluster: Cluster) -> None:
    cluster.attempt = 2
    slots = [[node, 0] for node in ("n1", "n5", "n3", "n4")]
    cluster.signal("job", job="j1", value=2, data={"slots": slots})
    cluster.run(5)


def test_a_node_that_runs_a_batch_script_is_neither_rebooted_nor_advised_to_be() -> None:
    cluster = with_lost_gpu()
    take_out(cluster)
    for attempt, host in ((2, "n2"), (3, "n1")):
        assert actions(cluster, "repair") == []
        cluster.attempt = attempt
        slots = [[node, 0] for node in ("n1", "n5", "n3", "n4")]
        data = {"slots": slots, "launcher": True, "batch_host": host}
        cluster.signal("job", job="j1", value=attempt, data=data)
        cluster.run(30)
        advice = node_advice("n2", cluster.council.nodes.table.of("n2"))
        assert advice.startswith("a reboot of n2 would kill job j1") is (host == "n2")
    changes = [change.batch_jobs for change in cluster.out if isinstance(change, NodeChange)]
    assert changes == [(), ("j1",), ()]
    assert len(actions(cluster, "repair")) == 1


def test_advice_and_repair_wait_for_each_batch_script_that_the_scheduler_still_runs() -> None:
    cluster = with_lost_gpu()
    data = {"slots": [["n5", 1]], "launcher": True, "batch_host": "n2"}
    for launch in ("7", "8"):
        cluster.signal("job", job=f"job{launch}", value=1, data=data | {"launch": launch})
    take_out(cluster)
    leave(cluster)
    requeued = {}
    for launch, command in (("8", "requeue 7,8`"), ("7", "requeue 7`")):
        assert command in node_advice("n2", cluster.council.nodes.table.of("n2"))
        assert actions(cluster, "repair") == []
        requeued[f"job{launch}"] = ScheduledJob(state="pending", launch=launch, attempt=1)
        cluster.council.observe(SchedulerViews([SchedulerView(jobs=requeued)]), cluster.now)
        cluster.run(5)
    assert "requeue" not in node_advice("n2", cluster.council.nodes.table.of("n2"))
    assert len(actions(cluster, "repair")) == 1


def test_a_node_is_repaired_once_after_its_job_has_left_also_by_the_next_leader() -> None:
    cluster = with_lost_gpu()
    take_out(cluster)
    assert actions(cluster, "repair") == []
    for _ in range(2):
        cluster.change_leader()
        leave(cluster)
    (repair,) = actions(cluster, "repair")
    assert (repair.node, repair.target.repair, repair.refused) == ("n2", "reboot_node", None)


@pytest.mark.parametrize("why", ["not allowed", "not out", "released", "released first", "false"])
def test_no_repair(why: str) -> None:
    cluster = with_lost_gpu(repairs=("reset_gpu" if why == "not allowed" else "reboot_node",))
    if why == "released first":
        cluster.release("n2")
    take_out(cluster, "failed" if why == "not out" else "done")
    if why == "released":
        cluster.release("n2")
    if why == "false":
        command(cluster, "false_alarm", cluster.actions()[0].incident)
    leave(cluster)
    assert actions(cluster, "repair") == []


@pytest.mark.parametrize(
    "limit", ["cluster_actions_per_hour", "rack_actions_per_hour", "lemon_count"]
)
def test_limits_refuse_a_repair_once(limit: str) -> None:
    cluster = with_lost_gpu(**{limit: 1})
    take_out(cluster)
    leave(cluster)
    (repair,) = actions(cluster, "repair")
    assert repair.refused.startswith("limit:")


def test_a_repair_follows_the_end_of_a_pause() -> None:
    cluster = with_lost_gpu()
    take_out(cluster)
    command(cluster, "pause")
    leave(cluster)
    command(cluster, "resume")
    cluster.run(3)
    assert [action.is_carried_out for action in actions(cluster, "repair")] == [False, True]


def test_the_reboot_of_a_repair_is_not_a_new_fault() -> None:
    cluster = with_lost_gpu()
    take_out(cluster)
    leave(cluster)
    cluster.silence("n2")
    cluster.run(60)
    for second in range(1, 90):
        beat = {"seq": second, "boot": "after", "start": 1}
        cluster.deliver(Signal(t=cluster.now, kind="heartbeat", node="n2", data=beat))
        cluster.run(1)
        if second == 20:
            cluster.release("n2")
            cluster.signal("maintenance", node="n2", value="off", source="operator")
    assert cluster.confirmed() == ["gpu.fallen_off_bus"]


def report(cluster: Cluster, node: str, value: str) -> None:
    cluster.signal("node_report", node=node, value=value, text="condition GpuMemWatch")
    cluster.run(3)


def test_a_report_alone_pages_and_ends_with_the_report() -> None:
    cluster = running()
    for value in ("failed", "failed", "ok"):
        report(cluster, "n2", value)
    assert [action.action for action in cluster.actions()] == ["page"]
    assert [change.fault for change in cluster.changes("resolved")] == ["node.reported"]


@pytest.mark.parametrize(("value", "moved"), [("failed", ["n2"]), ("warning", [])])
def test_a_rank_that_fails_on_a_failed_node_moves(value: str, moved: list[str]) -> None:
    cluster = running()
    report(cluster, "n2", value)
    cluster.kill(1)
    cluster.run(5)
    (restart,) = actions(cluster, "restart")
    assert [item.from_ for item in restart.replace] == moved


def test_a_dismissed_report_does_not_keep_a_job_from_its_restart() -> None:
    cluster = running()
    report(cluster, "n2", "failed")
    command(cluster, "false_alarm", cluster.actions()[0].incident)
    cluster.kill(1)
    cluster.run(5)
    assert len(actions(cluster, "restart")) == 1


def test_a_reported_node_is_not_a_spare_and_a_report_joins_our_own_incident() -> None:
    cluster = running()
    report(cluster, "n5", "warning")
    report(cluster, "n2", "failed")
    cluster.signal("xid", node="n2", gpu=0, value=79)
    cluster.run(3)
    assert [item.to for item in actions(cluster, "restart")[0].replace] == ["n6"]
    (incident,) = [
        incident for incident in cluster.council.open.values() if incident.nodes == ["n2"]
    ]
    assert {piece.kind for piece in incident.evidence} == {"xid", "node_report"}


@pytest.mark.parametrize("mode", ["advise", "act"])
def test_an_operators_restart_is_one_incident_that_ends_with_the_next_step(mode: str) -> None:
    cluster = running(mode=mode)
    command(cluster, "restart", "j1")
    command(cluster, "restart", "j1")
    cluster.kill(0)
    cluster.run(3)
    cluster.submit("", 2)
    cluster.stepping = True
    cluster.run(5)
    done = [(action.action, action.refused) for action in cluster.actions()]
    assert done == [("snapshot", None), ("restart", None)]
    assert cluster.confirmed() == ["job.planned_stop"] and not cluster.council.open


def test_a_refused_restart_does_not_follow_later() -> None:
    cluster = running()
    for kind in ("pause", "restart", "resume"):
        command(cluster, kind, "j1")
    cluster.run(5)
    assert not any(action.is_carried_out for action in cluster.actions())


def test_a_release_is_not_called_a_reboot() -> None:
    cluster = running()
    cluster.signal("xid", node="n6", gpu=0, value=79)
    cluster.run(3)
    cluster.signal("maintenance", node="n6", value="off", source="operator")
    cluster.run(3)
    assert "n6 was maintained or released" in cluster.changes("resolved")[0].explanation
