"""Ranks that make steps are alive, and a job that is resumed under its old numbers is watched."""

import pytest

from drills.harness.core_cluster import Cluster, small_fleet
from outrider.config.policy import Policy
from outrider.signals import Signal

RANKS = range(4)


def describe(cluster: Cluster, attempt: int, fence: int = 0, second_node: str = "n2") -> None:
    """Start an attempt under `outrider run`."""
    cluster.launch, cluster.attempt = "uid", attempt
    slots = [[node, 0] for node in ("n1", second_node, "n3", "n4")[: len(cluster.fleet.nodes) - 1]]
    data = cluster.start() | {"slots": slots, "launcher": True, "fence": fence}
    cluster.signal("job", job="j1", value=attempt, source="launcher", data=data)
    cluster.stepping = True


def stop(cluster: Cluster) -> None:
    for rank in RANKS:
        cluster.kill(rank, 143, reason="cancelled")
    cluster.run(20.0)


def rank_step(cluster: Cluster, rank: int, source: str = "page") -> None:
    data = cluster.start() | {"step_s": cluster.step_s}
    cluster.signal("step", job="j1", rank=rank, value=cluster.step, source=source, data=data)


def lose_gpu(cluster: Cluster, node: str) -> None:
    cluster.signal("xid", node=node, gpu=0, value=79)
    cluster.run(2.0)


def targets(cluster: Cluster, action: str) -> list:
    return [
        order.target for order in cluster.actions() if order.action == action and not order.refused
    ]


def test_a_rank_that_steps_after_its_reported_exit_is_asked_for_the_snapshot() -> None:
    cluster = Cluster()
    describe(cluster, 1)
    cluster.signal("process_exit", job="j1", rank=0, value=0, data=cluster.start())
    cluster.run(5.0)
    rank_step(cluster, 0)
    lose_gpu(cluster, "n2")
    assert 0 in targets(cluster, "snapshot")[0].ranks


@pytest.mark.parametrize(("source", "seconds"), [("logs", 5.0), ("page", 0.2)])
def test_a_late_report_of_a_step_does_not_revive_a_rank(source: str, seconds: float) -> None:
    cluster = Cluster()
    describe(cluster, 1)
    cluster.run(5.0)
    for rank in RANKS:
        cluster.kill(rank, 0)
    cluster.run(seconds)
    rank_step(cluster, 0, source)
    cluster.run(120.0)
    assert cluster.confirmed() == []


def test_a_job_whose_only_rank_seemed_to_end_is_watched_when_it_steps() -> None:
    cluster = Cluster(small_fleet(nodes=2))
    describe(cluster, 1)
    cluster.signal("process_exit", job="j1", rank=0, value=0, data=cluster.start())
    cluster.run(5.0)
    rank_step(cluster, 0)
    cluster.run(10.0)
    cluster.stepping = False
    cluster.run(40.0)
    assert cluster.confirmed() == ["job.hang"]


@pytest.mark.parametrize("attempts_before", [1, 3])
@pytest.mark.parametrize("exits_are_seen", [True, False])
def test_a_resumed_job_is_restarted_after_a_fault(attempts_before: int, exits_are_seen: bool):
    cluster = Cluster()
    for attempt in range(1, attempts_before + 1):
        describe(cluster, attempt, fence=attempt)
        cluster.run(5.0)
    if exits_are_seen:
        stop(cluster)
    describe(cluster, 1, fence=attempts_before + 1)
    cluster.run(10.0)
    lose_gpu(cluster, "n2")
    assert [(action.attempt, action.launch) for action in targets(cluster, "restart")] == [
        (1, "uid")
    ]
    describe(cluster, 2, fence=10**6, second_node="n5")
    cluster.run(5.0)
    assert not cluster.council.open


@pytest.mark.parametrize("fences", [(1, 2), (0, 0)])
def test_a_hang_of_a_resumed_job_is_found(fences: tuple[int, int]) -> None:
    cluster = Cluster()
    describe(cluster, 1, fences[0])
    cluster.run(10.0)
    stop(cluster)
    cluster.step = 0
    describe(cluster, 1, fences[1])
    cluster.run(10.0)
    assert "job.hang" not in cluster.confirmed()
    cluster.stepping = False
    cluster.run(40.0)
    assert "job.hang" in cluster.confirmed()


@pytest.mark.parametrize("fence", [0, 7])
def test_a_repeated_description_does_not_hide_a_failure(fence: int) -> None:
    cluster = Cluster(policy=Policy(mode="observe"))
    describe(cluster, 1, fence)
    cluster.run(5.0)
    for rank in RANKS:
        cluster.kill(rank, 1)
    cluster.run(5.0)
    open_before = set(cluster.council.open)
    describe(cluster, 1, fence)
    cluster.stepping = False
    cluster.run(5.0)
    assert set(cluster.council.open) == open_before != set()
    assert cluster.engines["w1"].cluster.named("j1")[-1].outcome == "dead"


@pytest.mark.parametrize(("age_seconds", "attempt"), [(60.0, 4), (0.0, 2)])
def test_only_a_new_description_of_a_lower_attempt_is_a_new_start(age_seconds, attempt) -> None:
    cluster = Cluster(policy=Policy(mode="observe"))
    cluster.run(100.0)
    describe(cluster, 4, fence=4)
    for rank in RANKS:
        cluster.kill(rank, 1)
    cluster.run(5.0)
    slots = [[f"n{rank + 1}", 0] for rank in RANKS]
    data = {"launch": "uid", "attempt": 2, "slots": slots, "launcher": True, "fence": 2}
    cluster.deliver(
        Signal(
            t=cluster.now - age_seconds, kind="job", job="j1", value=2, source="launcher", data=data
        )
    )
    assert cluster.engines["w1"].cluster.named("j1")[-1].attempt == attempt


def test_a_late_signal_of_the_start_before_does_not_replace_the_resumed_one() -> None:
    cluster = Cluster()
    describe(cluster, 3, fence=3)
    cluster.run(5.0)
    late = cluster.start() | {"observed_s": cluster.now}
    stop(cluster)
    describe(cluster, 1, fence=4)
    cluster.run(5.0)
    cluster.signal("process_exit", job="j1", rank=0, value=143, data=late)
    assert cluster.engines["w1"].cluster.named("j1")[-1].attempt == 1
