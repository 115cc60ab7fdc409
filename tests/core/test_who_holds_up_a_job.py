"""Hangs without any call in the script: which rank holds up the others, and for how long."""

import pytest

from drills.harness.core_cluster import Cluster, small_fleet
from outrider.config.policy import Policy, ScopeRule


def training(policy: Policy | None = None, nodes: int = 5) -> Cluster:
    cluster = Cluster(small_fleet(nodes=nodes), policy)
    cluster.run(20)
    cluster.stepping = False
    return cluster


def stall(cluster: Cluster, rank: int, open_step: int | None) -> None:
    """Report a rank as its agent does when it has finished no step for a while."""
    data = cluster.start() | {"situation": "stalled", "open_step": open_step, "progress": 99}
    cluster.signal("phase", job="j1", value="train", rank=rank, data=data)


@pytest.mark.parametrize("nodes", [3, 5, 9])
def test_the_rank_between_two_steps_is_loading(nodes: int) -> None:
    cluster = training(nodes=nodes)
    cluster.run(2)
    for rank in range(nodes - 1):
        stall(cluster, rank, None if rank == 1 else cluster.step)
    cluster.run(32)
    (change,) = cluster.changes("confirmed")
    assert (change.fault, change.culprit) == ("job.dataloader_stall", "data")
    assert (change.subject.rank, change.subject.node) == (1, "n2")


def test_a_job_between_steps_as_a_whole_names_no_rank() -> None:
    cluster = training()
    cluster.run(2)
    for rank in range(4):
        stall(cluster, rank, None if rank < 3 else cluster.step)
    cluster.run(32)
    (change,) = cluster.changes("confirmed")
    assert (change.fault, change.subject.rank) == ("job.hang", None)


def test_a_stopped_process_is_named() -> None:
    cluster = training()
    stopped = {"event": "process_stopped", "seconds": 1.0}
    cluster.signal("kernel", node="n3", job="j1", rank=2, data=stopped)
    cluster.run(32)
    (change,) = cluster.changes("confirmed")
    assert (change.fault, change.subject.rank, change.subject.node) == ("job.hang", 2, "n3")
    assert "rank 2 is stopped" in change.explanation
    (snapshot,) = (action for action in cluster.actions() if action.action == "snapshot")
    assert snapshot.target.ranks == (0, 1, 3), "the others do not wait for its shard"


def test_the_snapshot_for_a_second_lost_node_expects_no_rank_of_the_first() -> None:
    """It outdates the first snapshot, and a partner writes only ranks that are not expected."""
    cluster = Cluster(small_fleet(nodes=8, spares=2), Policy(mode="act"))
    cluster.run(10)
    cluster.stepping = False
    cluster.silence("n2")
    cluster.silence("n3")
    cluster.run(40)
    snapshots = [action.target.ranks for action in cluster.actions() if action.action == "snapshot"]
    assert len(snapshots) == 2
    assert snapshots[-1] == (0, 3, 4, 5)


def test_one_setting_limits_the_hang_of_a_job() -> None:
    jobs = {"j1": ScopeRule(hang_seconds=45.0)}
    cluster = training(Policy(mode="act", jobs=jobs))
    cluster.run(10)
    stall(cluster, 0, cluster.step)  # its report is not progress, nor is its copy
    cluster.signal("snapshot", job="j1", value=1, data={"state": "staged", "cause": "stall"})
    cluster.run(32)
    assert "restart" not in {action.action for action in cluster.actions()}
    cluster.run(6)
    assert "restart" in {action.action for action in cluster.actions()}


@pytest.mark.parametrize("hang_seconds", [5.0, 20.0, 34.0])
def test_a_silent_node_is_judged_before_the_hang_that_it_causes(hang_seconds: float) -> None:
    """A restart without a replacement would start the job on the dead node again."""
    jobs = {"j1": ScopeRule(hang_seconds=hang_seconds)}
    cluster = training(Policy(mode="act", jobs=jobs, hang_seconds_min=2.0))
    cluster.silence("n2")
    cluster.run(40)
    (restart,) = (action for action in cluster.actions() if action.action == "restart")
    assert [(item.from_, item.to) for item in restart.replace] == [("n2", "n5")]
