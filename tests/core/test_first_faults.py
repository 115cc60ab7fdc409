"""The faults of the drill in virtual time."""

import pytest
from msgspec.structs import replace

from drills.harness.core_cluster import Cluster, small_fleet
from outrider.config.policy import Policy
from outrider.incidents import Replace
from outrider.parsers.kernel.kernel_log import KernelLog
from outrider.signals import BY_WITNESS


def test_killed_rank_restarts_the_job_at_once_on_the_same_nodes() -> None:
    cluster = Cluster()
    cluster.run(10)
    cluster.stepping = False
    cluster.signal("process_exit", job="j1", rank=2, node="n3", value=-9, data={"attempt": 1})
    assert cluster.confirmed() == ["job.rank_exit"]
    snapshot, restart = cluster.actions()
    assert (snapshot.action, snapshot.target.ranks) == ("snapshot", (0, 1, 3))
    assert (
        restart.action == "restart"
        and restart.replace == ()
        and restart.after == (snapshot.decision_id,)
    )
    for rank in (1, 3):
        cluster.signal(
            "collective_error", job="j1", rank=rank, data={"attempt": 1, "peer": "10.0.0.3:1234"}
        )
        cluster.signal("process_exit", job="j1", rank=rank, value=-15, data={"attempt": 1})
    cluster.run(1)
    cluster.signal("job", job="j1", value=2, data={"slots": [[f"n{i}", 0] for i in (1, 2, 3, 4)]})
    cluster.attempt, cluster.stepping, cluster.next_step = 2, True, cluster.now + 0.5
    cluster.run(60)
    assert cluster.confirmed() == ["job.rank_exit"] and len(cluster.actions()) == 2
    assert [change.event for change in cluster.changes()] == ["suspected", "confirmed", "resolved"]


@pytest.mark.parametrize("answer", ["none", "refused"])
def test_a_lost_node_is_confirmed_within_six_seconds_and_replaced_by_the_spare(
    answer: str,
) -> None:
    cluster = Cluster()
    cluster.run(10.4)
    start = cluster.now
    cluster.silence("n3")
    cluster.answers["n3"] = answer
    cluster.stepping = False
    for rank in (1, 3):
        cluster.signal(
            "collective_error",
            job="j1",
            rank=rank,
            node=f"n{rank + 1}",
            data={"attempt": 1, "peer": "[10.0.0.3]:4711"},
        )
    cluster.run(30)
    assert cluster.confirmed() == ["node.lost"]
    confirmed = cluster.changes("confirmed")[0]
    assert confirmed.t - start <= 6.0 and confirmed.votes == {
        "w1": "faulty",
        "w2": "faulty",
        "w3": "faulty",
    }
    assert [action.action for action in cluster.actions()] == [
        "drain",
        "snapshot",
        "quarantine",
        "restart",
    ]
    assert cluster.actions()[3].replace == (Replace(slot=2, from_="n3", to="n5"),)
    assert cluster.copies()


def test_frozen_node_is_reported_as_hung_only_after_the_limit() -> None:
    cluster = Cluster(policy=Policy(mode="act", hung_after_seconds=12.0))
    cluster.run(10.4)
    start = cluster.now
    cluster.silence("n3")
    cluster.answers["n3"] = "mute"
    cluster.stepping = False
    cluster.run(30)
    assert cluster.changes("suspected")[0].t - start <= 4.6
    assert cluster.confirmed() == ["node.hung"]
    confirmed = cluster.changes("confirmed")[0]
    assert 12.0 <= confirmed.t - start + 1.0 <= 14.5
    assert [action.action for action in cluster.actions()] == [
        "drain",
        "snapshot",
        "quarantine",
        "restart",
    ]


def test_frozen_node_of_a_slow_job_warns_long_before_it_is_replaced() -> None:
    cluster = Cluster(policy=Policy(mode="act"), step_s=10.0)
    cluster.run(61)
    cluster.silence("n3")
    cluster.answers["n3"] = "mute"
    cluster.stepping = False
    cluster.run(37)
    assert [action.action for action in cluster.actions()] == ["page"]
    cluster.run(70)
    orders = [one.action for one in cluster.actions() if one.action not in ("page", "snapshot")]
    assert orders == ["drain", "quarantine", "restart"]
    changes = cluster.changes("confirmed")
    assert len({change.incident for change in changes if change.fault == "node.hung"}) == 1


def test_killed_agent_causes_a_page_and_no_restart() -> None:
    cluster = Cluster()
    cluster.run(10.4)
    cluster.silence("n3")
    cluster.answers["n3"] = "refused"
    cluster.run(20)
    assert cluster.confirmed() == ["agent.lost"]
    assert [action.action for action in cluster.actions()] == ["page", "agent_restart"]
    cluster.beat_to["n3"] = {"w1", "w2", "w3"}
    cluster.answers.clear()
    cluster.run(60)
    assert cluster.confirmed() == ["agent.lost"]
    assert cluster.changes()[-1].event == "resolved"


@pytest.mark.parametrize("unheard_by", [("w1", "w2"), ("w1", "w2", "w3")])
def test_lost_heartbeats_of_a_working_node_cause_no_action(unheard_by: tuple[str, ...]) -> None:
    cluster = Cluster()
    cluster.run(10.4)
    cluster.silence("n3", *unheard_by)
    cluster.run(8)
    cluster.beat_to["n3"] = {"w1", "w2", "w3"}
    cluster.run(60)
    assert cluster.confirmed() == [] and cluster.actions() == []
    assert all(change.response == "watch" for change in cluster.changes())


def test_fencing_numbers_increase_with_every_action_that_writes() -> None:
    """After a restart, a surviving rank cannot write with the fence of the last snapshot."""
    cluster = Cluster()
    cluster.run(10)
    cluster.stepping = False
    cluster.signal("process_exit", job="j1", rank=2, node="n3", value=-9, data={"attempt": 1})
    fences = [action.fence for action in cluster.actions()]
    assert fences == sorted(set(fences)) and len(fences) == 2


def test_lost_node_is_confirmed_as_soon_as_its_last_sign_of_life_expires() -> None:
    """A step that began after the last heartbeat is a sign of life for exactly one time-out."""
    cluster = Cluster()
    cluster.run(10.05)
    start = cluster.now
    cluster.silence("n3")
    cluster.answers["n3"] = "none"
    cluster.run(0.5)
    last_step = cluster.now
    cluster.stepping = False
    cluster.run(3.0)
    for rank in (1, 3):
        cluster.signal(
            "collective_error",
            job="j1",
            rank=rank,
            node=f"n{rank + 1}",
            data={"attempt": 1, "peer": "[10.0.0.3]:4711"},
        )
    cluster.run(10)
    (confirmed,) = [change for change in cluster.changes() if change.event == "confirmed"]
    assert confirmed.fault == "node.lost"
    assert (
        last_step < confirmed.t <= max(start, last_step) + 4.5
    )  # suspect at 4 s, probes answered 0.3 s later


@pytest.mark.parametrize("returns", [False, True])
def test_a_node_released_before_its_agent_runs_is_no_new_fault(returns: bool) -> None:
    cluster = Cluster()
    cluster.run(10.4)
    panic = KernelLog().feed("[900.0] Kernel panic - not syncing: Fatal exception")
    assert panic is not None
    cluster.stepping = False
    cluster.deliver(replace(panic, t=cluster.now, node="n3"))
    cluster.silence("n3")
    cluster.run(1)
    cluster.signal("job", job="j1", value=2, data={"slots": [[f"n{i}", 0] for i in (1, 2, 5, 4)]})
    cluster.attempt, cluster.stepping, cluster.next_step = 2, True, cluster.now + 0.5
    cluster.answers["n3"] = "refused"  # the kernel runs again, the agent does not yet
    cluster.run(10)
    cluster.release("n3")
    cluster.run(10)
    assert cluster.confirmed() == ["node.panic"]
    if returns:
        cluster.beat_to["n3"] = {"w1", "w2", "w3"}
    cluster.run(60)
    assert cluster.confirmed() == ["node.panic"] + ["agent.lost"] * (not returns)


def test_the_restart_of_one_job_does_not_wait_for_that_of_another() -> None:
    fleet = small_fleet()
    jobs = (*fleet.jobs, replace(fleet.jobs[0], job="j2"))
    cluster = Cluster(fleet=replace(fleet, jobs=jobs))
    cluster.run(10)
    cluster.signal("xid", node="n2", gpu=0, value=79)
    cluster.run(1)
    first, second = (action for action in cluster.actions() if action.action == "restart")
    assert first.after and second.after == first.after


@pytest.mark.parametrize(("answer", "fault"), [("refused", "agent.lost"), ("none", "node.lost")])
def test_witnesses_need_not_reach_the_ports_that_peers_probe(answer, fault):
    """A firewall may let only nodes probe each other."""
    cluster = Cluster(None, Policy(mode="act"))
    cluster.run(10)
    cluster.silence("n5")
    cluster.answers["n5"] = answer
    for _ in range(45):
        cluster.signal("probe", node="n5", data={"by": BY_WITNESS, "answer": "none"})
        cluster.run(1)
    assert {change.fault for change in cluster.changes("confirmed")} == {fault}
