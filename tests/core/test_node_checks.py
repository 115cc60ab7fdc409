"""Active tests of nodes: what their results lead to, and when the council asks for one."""

from typing import Any

from detectors.witness.history.node_log import NodeLog
from drills.harness.core_cluster import Cluster, small_fleet
from outrider.config.policy import Policy
from outrider.incidents import Action
from outrider.signals import Signal


def running(spares: int = 2, **policy: Any) -> Cluster:
    cluster = Cluster(small_fleet(4 + spares, spares), Policy(**{"mode": "act"} | policy))
    cluster.run(10)
    return cluster


def actions(cluster: Cluster, name: str) -> list[Action]:
    return [action for action in cluster.actions() if action.action == name and not action.refused]


def report(cluster: Cluster, node: str, result: str, source: str = "site", **data: str) -> None:
    cluster.signal("node_check", node=node, source=source, value=result, data=data, text="GPU 3")
    cluster.run(3)


def spare_after_a_lost_gpu(cluster: Cluster) -> str | None:
    cluster.signal("xid", node="n2", gpu=0, value=79)
    cluster.run(3)
    (move,) = actions(cluster, "restart")[-1].replace
    return move.to


def test_a_spare_that_fails_the_test_of_the_site_is_quarantined_and_gets_no_ranks() -> None:
    cluster = running()
    report(cluster, "n5", "failed", occasion="spare")
    report(cluster, "n5", "passed", source="launcher")
    (confirmed,) = cluster.changes("confirmed")
    assert confirmed.fault == "node.check_failed" and not cluster.changes("resolved")
    assert confirmed.explanation == "n5 failed its test (spare): GPU 3"
    assert [action.node for action in actions(cluster, "quarantine")] == ["n5"]
    assert spare_after_a_lost_gpu(cluster) == "n6"


def test_a_failed_preflight_only_pages_and_ends_with_a_pass() -> None:
    cluster = running()
    report(cluster, "n5", "failed", source="launcher")
    report(cluster, "n5", "unknown", source="launcher")
    assert cluster.confirmed() == ["node.check_failed"] and not cluster.changes("resolved")
    report(cluster, "n5", "passed", source="launcher")
    assert len(cluster.changes("resolved")) == 1
    assert [action.action for action in cluster.actions()] == ["page"]


def test_the_log_of_a_node_has_each_result_once() -> None:
    log = NodeLog(frozenset({"n5"}))
    for order, result in (("a", "passed"), ("a", "passed"), ("b", "failed")):
        data = {"order": order, "occasion": "spare"}
        log.add(Signal(t=0, kind="node_check", node="n5", value=result, data=data), 0)
    assert [entry.values["result"] for entry in log.new] == ["passed", "failed"]
