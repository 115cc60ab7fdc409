"""Active tests of nodes: what their results lead to, and when the council asks for one."""

from typing import Any

import pytest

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


def under_test(cluster: Cluster) -> list[str]:
    return sorted(node for node, check in cluster.council.state.node_checks.items() if check.order)


def answer(cluster: Cluster, **results: str) -> None:
    """End the tests under way; nodes that are not named pass."""
    for node, check in list(cluster.council.state.node_checks.items()):
        if check.order:
            data = {"order": check.order, "occasion": check.occasion}
            result = results.get(node, "passed")
            cluster.signal("node_check", node=node, source="site", value=result, data=data)
    cluster.run(3)


def test_half_of_the_spares_are_tested_at_a_time_and_again_after_the_interval() -> None:
    cluster = running(4, node_check_seconds=60)
    assert under_test(cluster) == ["n5", "n6"]
    answer(cluster)
    assert under_test(cluster) == ["n7", "n8"]
    answer(cluster)
    cluster.run(50)
    assert under_test(cluster) == []
    cluster.run(6)
    assert under_test(cluster) == ["n5", "n6"]


def test_a_restart_prefers_a_spare_that_has_passed_and_needs_no_check_of_it() -> None:
    cluster = running(3, node_check_seconds=600)
    answer(cluster, n5="unknown")
    answer(cluster)
    assert spare_after_a_lost_gpu(cluster) == "n6"
    assert actions(cluster, "restart")[0].target.checked == ("n6",)
    assert cluster.confirmed() == ["gpu.fallen_off_bus"]


def test_the_only_spare_is_taken_out_of_its_test_whose_result_then_does_not_count() -> None:
    cluster = running(1, node_check_seconds=600)
    order = cluster.council.state.node_checks["n5"].order
    assert order and spare_after_a_lost_gpu(cluster) == "n5"
    assert actions(cluster, "restart")[0].target.checked == ("n5",)
    report(cluster, "n5", "passed", order=order)
    assert under_test(cluster) == []
    assert not cluster.council.state.node_checks["n5"].result


@pytest.mark.parametrize(
    "policy", [{"mode": "observe"}, {"mode": "advise"}, {"node_check_seconds": 0}]
)
def test_nothing_is_tested_unless_the_site_acts_and_asks_for_it(policy: dict[str, Any]) -> None:
    cluster = running(**{"node_check_seconds": 600} | policy)
    assert cluster.council.state.node_checks == {}


@pytest.mark.parametrize(
    "why", ["pause", "maintenance", "a job", "an allocation that is maintained"]
)
def test_a_test_is_withdrawn(why: str) -> None:
    cluster = running(1, node_check_seconds=600)
    assert under_test(cluster) == ["n5"]
    if why == "a job":
        cluster.signal("job", job="j2", value=1, data={"slots": [["n5", 0]]})
    elif why == "an allocation that is maintained":
        cluster.signal("job", job="j1", value=1, data={"spares": ["n5"]})
        cluster.command("maintenance_on", "j1")
    else:
        cluster.command(*(["pause"] if why == "pause" else ["maintenance_on", "n5"]))
    cluster.run(2)
    assert under_test(cluster) == []


def test_the_next_leader_continues_with_the_same_test_and_a_released_node_is_due() -> None:
    cluster = running(1, node_check_seconds=600)
    before = dict(cluster.council.state.node_checks)
    cluster.change_leader()
    cluster.run(3)
    assert cluster.council.state.node_checks == before
    answer(cluster, n5="failed")
    assert under_test(cluster) == []
    cluster.release("n5")
    cluster.run(2)
    assert under_test(cluster) == ["n5"]


def in_crash_loop() -> Cluster:
    """Return a job whose ranks all fail at once, until it is not restarted again."""
    cluster = running(1, node_check_seconds=6000, node_failure_seconds=0)
    answer(cluster)
    for attempt in range(2, 7):
        assert under_test(cluster) == []
        for rank in range(4):
            cluster.kill(rank, 1)
        cluster.run(15)
        if attempt < 6:
            cluster.result(actions(cluster, "restart")[-1], "done")
            cluster.submit("", attempt)
            cluster.run(2)
    assert len(actions(cluster, "restart")) == 4
    assert under_test(cluster) == ["n1", "n2", "n3", "n4"]
    return cluster


def test_a_job_in_a_crash_loop_restarts_without_the_node_that_fails_the_test() -> None:
    cluster = in_crash_loop()
    answer(cluster, n3="failed")
    cluster.run(5)
    *_, restart = restarts = actions(cluster, "restart")
    assert len(restarts) == 5
    assert [(move.from_, move.to) for move in restart.replace] == [("n3", "n5")]
    assert under_test(cluster) == []


def test_an_operators_restart_ends_the_test_of_a_job_in_a_crash_loop() -> None:
    cluster = in_crash_loop()
    cluster.command("restart", "j1")
    cluster.run(2)
    assert len(actions(cluster, "restart")) == 5 and under_test(cluster) == []


def test_a_job_whose_nodes_all_pass_stays_down_and_they_are_not_tested_again() -> None:
    cluster = in_crash_loop()
    answer(cluster)
    cluster.run(60)
    assert len(actions(cluster, "restart")) == 4 and under_test(cluster) == []
