"""Witnesses restart at any moment, one or all: nothing is missed, and nothing stays open."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from drills.harness.core_cluster import WITNESSES, Cluster, small_fleet
from outrider.config.policy import Policy

#: Which witnesses restart, and when, seconds after the fault.
RESTARTS = st.lists(
    st.tuples(
        st.sets(st.sampled_from(WITNESSES), min_size=1).map(sorted),
        st.floats(-3.0, 25.0).map(lambda t: round(t * 20) / 20),
    ),
    min_size=1,
    max_size=4,
).map(lambda restarts: sorted(restarts, key=lambda restart: restart[1]))
Restarts = list[tuple[list[str], float]]


def run_with_restarts(cluster: Cluster, restarts: Restarts, fault_t: float, until: float) -> None:
    """Run until `until` seconds after the fault; restart witnesses on the way."""
    for witnesses, at in restarts:
        if fault_t + at > cluster.now:
            cluster.run(fault_t + at - cluster.now)
        cluster.restart(*witnesses)
    cluster.run(fault_t + until - cluster.now)


@pytest.mark.slow
@settings(max_examples=40)
@given(restarts=RESTARTS, has_job=st.booleans())
def test_a_lost_node_is_confirmed(restarts: Restarts, has_job: bool) -> None:
    cluster = Cluster()
    cluster.run(10.0)
    early = [restart for restart in restarts if restart[1] < 0]
    run_with_restarts(cluster, early, 13.0, 0.0)
    node = "n2" if has_job else "n5"
    cluster.silence(node)
    cluster.stepping = not has_job
    # A silence that no one saw the beginning of counts from the restart.
    late = [restart for restart in restarts if restart[1] >= 0]
    run_with_restarts(cluster, late, 13.0, max([0.0, *(at for _, at in late)]) + 38.0)
    assert cluster.confirmed().count("node.lost") == 1
    assert {change.subject.node for change in cluster.changes("confirmed")} == {node}


@pytest.mark.slow
@settings(max_examples=40)
@given(restarts=RESTARTS, back=st.floats(12.0, 60.0).map(round))
def test_a_lost_domain_is_over_when_its_nodes_return(restarts: Restarts, back: int) -> None:
    fleet = small_fleet(nodes=16, spares=8, rack=lambda index: f"r{index // 4}")
    cluster = Cluster(fleet, Policy(mode="act", blind_ratio=0.9))
    cluster.run(10.0)
    members = ["n13", "n14", "n15", "n16"]
    for node in members:
        cluster.silence(node)
    run_with_restarts(cluster, restarts, 10.0, max(back, restarts[-1][1]))
    for node in members:
        cluster.beat_to[node] = set(WITNESSES)
    cluster.run(20.0)
    assert not cluster.council.open
    cluster.silence("n14")
    cluster.run(40.0)
    last = cluster.changes("confirmed")[-1]
    assert (last.fault, last.subject.node) == ("node.lost", "n14"), "the next fault is seen"


@settings(max_examples=40)
@given(restarts=RESTARTS, rank=st.integers(0, 3))
def test_a_killed_rank_is_confirmed(restarts: Restarts, rank: int) -> None:
    cluster = Cluster()
    cluster.run(10.0)
    run_with_restarts(cluster, restarts, 13.0, restarts[-1][1])
    cluster.kill(rank)
    cluster.run(1.0)
    assert cluster.confirmed() == ["job.rank_exit"]


@pytest.mark.slow
@settings(max_examples=40)
@given(restarts=RESTARTS)
def test_a_hang_is_noticed_and_over_when_the_job_steps(restarts: Restarts) -> None:
    cluster = Cluster()
    cluster.run(20.0)
    cluster.stepping = False
    run_with_restarts(cluster, restarts, 20.0, max(0.0, restarts[-1][1]) + 32.0)
    assert cluster.confirmed() == ["job.hang"]
    cluster.restart(*WITNESSES)
    cluster.stepping = True
    cluster.run(15.0)
    assert not cluster.council.open


@pytest.mark.parametrize("witnesses", [("w1",), WITNESSES], ids=["one", "all"])
def test_a_restart_alone_changes_nothing(witnesses: tuple[str, ...]) -> None:
    cluster = Cluster()
    cluster.run(10.0)
    cluster.restart(*witnesses)
    cluster.run(60.0)
    assert cluster.changes() == [] and cluster.actions() == []


def test_a_restart_does_not_count_as_a_heartbeat_of_a_lost_node() -> None:
    cluster = Cluster(policy=Policy(mode="observe"))
    cluster.run(10.0)
    cluster.silence("n5")
    cluster.run(40.0)
    cluster.change_leader()
    cluster.restart(*WITNESSES)
    cluster.run(60.0)
    assert not [
        change for change in cluster.changes("resolved") if "heartbeats again" in change.explanation
    ]


def test_a_witness_without_memory_does_not_veto() -> None:
    cluster = Cluster()
    cluster.run(10.0)
    cluster.silence("n2")
    cluster.stepping = False
    cluster.engines["w3"] = type(cluster.engines["w3"])(
        cluster.fleet, cluster.policy, "w3", WITNESSES
    )
    cluster.run(40.0)
    assert cluster.confirmed() == ["node.lost"]
