"""Failed fans and power supplies are warnings, and do not disturb the handling of other faults."""

from detectors.witness.history.node_log import NodeLog
from drills.harness.core_cluster import Cluster
from outrider.signals import Signal


def report(cluster: Cluster, value: str, name: str, part: str = "power_supply") -> None:
    data = {"part": part, "name": name}
    cluster.signal("sensor", node="n2", source="redfish", value=value, data=data)
    cluster.run(3)


def test_lost_redundancy_pages_once_and_ends_with_the_last_failed_sensor() -> None:
    cluster = Cluster()
    cluster.run(10)
    for value, name in (("failed", "PSU1"), ("failed", "redundancy"), ("ok", "PSU1")):
        report(cluster, value, name)
    assert cluster.confirmed() == ["node.power_supply"] and not cluster.changes("resolved")
    report(cluster, "ok", "redundancy")
    assert len(cluster.changes("resolved")) == 1
    assert [action.action for action in cluster.actions()] == ["page"]


def test_a_rank_that_dies_beside_a_failed_fan_restarts_in_place() -> None:
    cluster = Cluster()
    cluster.run(10)
    report(cluster, "failed", "Fan3", "fan")
    cluster.kill(1)
    cluster.run(20)
    assert cluster.confirmed() == ["node.fan", "job.rank_exit"]
    (restart,) = (action for action in cluster.actions() if action.action == "restart")
    assert restart.replace == ()


def test_a_failed_fan_does_not_hide_what_another_tool_reports() -> None:
    cluster = Cluster()
    cluster.run(10)
    report(cluster, "failed", "Fan3", "fan")
    cluster.signal("node_report", node="n2", value="failed", text="condition GpuMemWatch")
    cluster.run(3)
    assert "node.reported" in cluster.confirmed()


def test_an_unknown_part_or_value_opens_nothing() -> None:
    cluster = Cluster()
    cluster.run(10)
    report(cluster, "failed", "Pump1", "pump")
    report(cluster, "unknown", "PSU1")
    assert cluster.changes() == []


def test_the_log_of_a_node_has_each_change_of_a_sensor_once() -> None:
    log = NodeLog(frozenset({"n2"}))
    for wall, value in enumerate(("failed", "failed", "ok")):
        data = {"part": "fan", "name": "Fan3"}
        log.add(Signal(t=0, kind="sensor", node="n2", value=value, data=data), wall)
    assert [(entry.wall, entry.values["state"]) for entry in log.new] == [(0, "failed"), (2, "ok")]
