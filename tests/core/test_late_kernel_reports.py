"""The kernel's report arrives just after a rank's exit, in a job that its launchers restart."""

import pytest

from drills.harness.core_cluster import Cluster, small_fleet
from outrider.config.policy import Policy


def launched(**settings: float) -> Cluster:
    """Return a cluster whose job has trained for 8 s under `outrider run`."""
    cluster = Cluster(policy=Policy(mode="act", **settings))
    cluster.signal("job", job="j1", value=1, data={"launcher": True})
    cluster.run(8.0)
    return cluster


def restarts(cluster: Cluster) -> list[list[tuple[str, str | None]]]:
    """Return the nodes that each ordered restart replaces."""
    return [
        [(item.from_, item.to) for item in action.replace]
        for action in cluster.actions()
        if action.action == "restart"
    ]


@pytest.mark.parametrize("code", [48, 79, 95])
@pytest.mark.parametrize("seconds", [0.05, 0.15])
def test_xid_just_after_the_exit_costs_one_restart(code: int, seconds: float) -> None:
    cluster = launched()
    cluster.kill(1)
    cluster.run(seconds)
    cluster.signal("xid", node="n2", gpu=0, value=code)
    cluster.run(2.0)
    assert restarts(cluster) == [[("n2", "n5")]]
    [incident] = cluster.council.open.values()
    assert cluster.confirmed() == [incident.fault] and incident.fault.startswith("gpu.")


@pytest.mark.parametrize("code", [None, 13, 63])
def test_exit_that_no_fault_of_the_gpu_explains_restarts_after_the_wait(code: int | None) -> None:
    cluster = launched()
    cluster.kill(1)
    cluster.run(0.1)
    if code is not None:
        cluster.signal("xid", node="n2", gpu=0, value=code)
    cluster.kill(1)  # agent and launcher both report it
    assert restarts(cluster) == []
    cluster.run(0.15)
    assert restarts(cluster) == [[]]
    cluster.kill(1)
    cluster.run(2.0)
    assert restarts(cluster) == [[]] and cluster.confirmed().count("job.rank_exit") == 1


def test_exit_after_its_xid_does_not_wait() -> None:
    cluster = launched()
    cluster.signal("xid", node="n2", gpu=0, value=48)
    cluster.kill(1)
    assert restarts(cluster) == [[("n2", "n5")]]


def test_exit_is_confirmed_although_the_launcher_ends_the_other_ranks_meanwhile() -> None:
    cluster = launched()
    cluster.kill(1)
    for rank in (0, 2, 3):
        cluster.kill(rank, -15, reason="cancelled")
    cluster.run(0.25)
    assert restarts(cluster) == [[]] and "job.rank_exit" in cluster.confirmed()


def test_attempt_that_begins_during_the_wait_is_not_restarted() -> None:
    cluster = launched()
    cluster.kill(1)
    cluster.run(0.1)
    cluster.attempt = 2
    cluster.signal("job", job="j1", value=2, data={"launcher": True})
    cluster.run(1.0)
    cluster.stepping = True
    cluster.run(15.0)
    assert restarts(cluster) == [] and not cluster.council.open


def test_site_may_turn_the_wait_off() -> None:
    cluster = launched(exit_wait_seconds=0.0)
    cluster.kill(1)
    assert restarts(cluster) == [[]]


@pytest.mark.parametrize(("third", "second_restart"), [("n3", [[("n3", "n6")]]), ("n7", [])])
def test_attempt_that_begins_on_a_gpu_that_failed_during_the_restart_leaves_it(
    third: str, second_restart: list
) -> None:
    cluster = Cluster(fleet=small_fleet(7, 3))
    cluster.signal("job", job="j1", value=1, data={"launcher": True})
    cluster.run(8.0)
    cluster.stepping = False
    cluster.signal("xid", node="n2", gpu=0, value=79)
    cluster.run(1.0)
    for rank in range(4):
        cluster.kill(rank, -15, reason="cancelled")
    cluster.run(1.0)
    cluster.signal("xid", node="n3", gpu=0, value=79)
    cluster.run(1.0)
    cluster.attempt = 2
    slots = [[node, 0] for node in ("n1", "n5", third, "n4")]
    for _ in range(2):  # several launchers describe it
        cluster.signal("job", job="j1", value=2, data={"launcher": True, "slots": slots})
        cluster.run(2.0)
    of_second = [
        action
        for action in cluster.actions()
        if action.action == "restart" and action.target.attempt == 2
    ]
    assert [
        [(item.from_, item.to) for item in action.replace] for action in of_second
    ] == second_restart
