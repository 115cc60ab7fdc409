"""A job of a rack without power is restarted elsewhere; an unreachable rack causes no restart."""

import pytest

from drills.harness.core_cluster import Cluster, small_fleet
from outrider.config.policy import Policy
from outrider.model.fleet import Fleet, Job, Node
from outrider.signals import Subject

DEAD = tuple(f"n{index}" for index in range(1, 5))


def racks(spares: int = 4, switch: bool = False) -> Fleet:
    """Return ten racks of four nodes, the last nodes as spares; `switch`: with one switch each."""
    fleet = small_fleet(nodes=60, spares=spares, rack=lambda index: f"r{index // 4}")
    nodes = tuple(
        Node(
            node=node.node,
            rack=node.rack,
            gpus=1,
            address=node.address,
            switch=f"s{node.rack}" if switch else None,
        )
        for node in fleet.nodes
    )
    return Fleet(nodes=nodes, jobs=fleet.jobs, witnesses=fleet.witnesses, spares=fleet.spares)


def lose_power(cluster: Cluster, *, answer: str | None = "none", errors: int = 2) -> None:
    """Silence the first rack; other ranks lose their transport to `errors` of its nodes."""
    for node in DEAD:
        cluster.silence(node)
        if answer is not None:
            cluster.answers[node] = answer
    cluster.stepping = False
    cluster.run(1.0)
    for rank, node in enumerate(DEAD[:errors], start=10):
        address = f"10.0.0.{DEAD.index(node) + 1}"
        cluster.signal(
            "collective_error",
            job="j1",
            rank=rank,
            node=f"n{rank + 1}",
            data={"attempt": 1, "peer": address},
        )


def test_restarts_a_job_once_after_the_loss_of_a_rack() -> None:
    cluster = Cluster(fleet=racks())
    cluster.run(10.4)
    start = cluster.now
    lose_power(cluster)
    cluster.run(9)
    reported = cluster.changes("confirmed")
    assert {change.fault for change in reported} == {"domain.lost"} and reported[
        -1
    ].subject == Subject(rack="r0")
    assert reported[-1].response == "restart" and reported[-1].t - start <= 8.0
    orders = [action for action in cluster.actions() if action.refused is None]
    assert [action.node for action in orders if action.action == "quarantine"] == list(DEAD)
    [restart] = [action for action in orders if action.action == "restart"]
    assert [item.from_ for item in restart.replace] == list(DEAD)
    assert [item.to for item in restart.replace] == ["n57", "n58", "n59", "n60"]
    saved = next(
        action
        for action in orders
        if action.action == "snapshot" and action.after == () and action.fence < restart.fence
    )
    assert saved.target.ranks
    assert (
        len(cluster.council.state.job("j1").restart_times)
        == len(cluster.council.state.recovery.guard.removal_times)
        == 1
    ), "one token"


def test_incident_ends_when_the_job_makes_steps_again_and_is_not_reopened() -> None:
    cluster = Cluster(fleet=racks())
    cluster.run(10.4)
    lose_power(cluster)
    cluster.run(9)
    slots = [[f"n{index}", 0] for index in (57, 58, 59, 60, *range(5, 57))]
    cluster.signal("job", job="j1", value=2, data={"slots": slots})
    cluster.attempt, cluster.step, cluster.stepping, cluster.next_step = (
        2,
        0,
        True,
        cluster.now + 0.5,
    )
    cluster.run(90)
    assert len({change.incident for change in cluster.changes("confirmed")}) == 1
    assert [change.event for change in cluster.changes() if change.fault == "domain.lost"][
        -1
    ] == "resolved"
    assert sum(action.action == "restart" for action in cluster.actions()) == 1


def test_waits_for_the_hard_limit_without_a_second_layer_of_evidence() -> None:
    cluster = Cluster(fleet=racks())
    cluster.run(10.4)
    start = cluster.now
    lose_power(cluster, errors=0)
    cluster.run(60)
    [restart] = [action for action in cluster.actions() if action.action == "restart"]
    assert 34.0 <= restart.t - start <= 38.0


@pytest.mark.slow(quick=["0"])
@pytest.mark.parametrize("errors", [0, 1, 2])
def test_silent_rack_causes_no_restart_while_the_job_makes_steps(errors: int) -> None:
    cluster = Cluster(fleet=racks())
    cluster.run(10.4)
    lose_power(cluster, errors=errors)
    cluster.stepping, cluster.next_step = True, cluster.now + 0.5
    cluster.run(90)
    assert {change.response for change in cluster.changes("confirmed")} <= {"page"}
    assert not {"restart", "quarantine", "drain"} & {action.action for action in cluster.actions()}


@pytest.mark.parametrize("answer", ["mute", "refused"])
def test_rack_whose_kernels_answer_is_not_lost(answer: str) -> None:
    cluster = Cluster(fleet=racks(), policy=Policy(mode="act", hung_after_seconds=500.0))
    cluster.run(10.4)
    lose_power(cluster, answer=answer)
    cluster.run(25)
    assert "quarantine" not in {action.action for action in cluster.actions()}


@pytest.mark.parametrize("witnesses_restart", [False, True])
@pytest.mark.parametrize(
    ("nodes", "answer", "fault"), [(DEAD, "none", "domain.lost"), (DEAD[:1], "mute", "agent.lost")]
)
def test_a_job_that_has_ended_is_no_evidence_against_silent_nodes(
    nodes, answer, fault, witnesses_restart
) -> None:
    cluster = Cluster(fleet=small_fleet(nodes=12, spares=4, rack=lambda index: f"r{index // 4}"))
    cluster.run(10.4)
    cluster.stepping = False
    for rank in range(8):
        cluster.kill(rank, -15)
    cluster.run(2)
    if witnesses_restart:
        cluster.restart("w1", "w2", "w3")
        cluster.run(2)
    for node in nodes:
        cluster.silence(node)
        cluster.answers[node] = answer
    cluster.run(70)
    assert {change.fault for change in cluster.changes("confirmed")} == {fault}
    assert not {"restart", "quarantine"} & {action.action for action in cluster.actions()}
    assert not cluster.copies()


def test_pages_and_records_the_refusal_if_there_are_too_few_spares() -> None:
    cluster = Cluster(fleet=racks(spares=3))
    cluster.run(10.4)
    lose_power(cluster)
    cluster.run(60)
    reported = cluster.changes("confirmed")
    assert {change.fault for change in reported} == {"domain.lost"} and reported[
        -1
    ].response == "page"
    assert {action.action for action in cluster.actions() if action.refused is None} == {
        "page",
        "snapshot",
    }
    assert {action.refused for action in cluster.actions() if action.action == "restart"} == {
        "limit: 4 nodes to replace, 3 spares"
    }
    assert (
        not cluster.council.state.recovery.claimed
        and not cluster.council.state.recovery.quarantined
    )


def test_names_the_rack_if_its_nodes_are_lost_and_the_switch_if_they_are_unreachable() -> None:
    dead = Cluster(fleet=racks(switch=True))
    dead.run(10.4)
    lose_power(dead)
    dead.run(9)
    assert [change.subject for change in dead.changes("confirmed")][-1] == Subject(rack="r0")
    unseen = Cluster(fleet=racks(switch=True))
    unseen.run(10.4)
    for node in DEAD:
        unseen.silence(node)
    unseen.run(60)
    assert [(change.fault, change.subject) for change in unseen.changes("confirmed")] == [
        ("path.broken", Subject(switch="sr0"))
    ]


def test_restarts_both_jobs_of_a_lost_rack_once() -> None:
    base = racks(spares=8)
    nodes = [node.node for node in base.nodes]
    jobs = tuple(
        Job(job=name, slots=tuple((node, 0) for node in members))
        for name, members in (("j1", nodes[:2] + nodes[4:20]), ("j2", nodes[2:4] + nodes[20:40]))
    )
    cluster = Cluster(
        fleet=Fleet(nodes=base.nodes, jobs=jobs, witnesses=base.witnesses, spares=base.spares)
    )
    cluster.run(10.4)
    for job in ("j1", "j2"):
        for step in range(8):
            cluster.signal(
                "step", job=job, value=step, data={"attempt": 1, "step_s": 0.5, "age_s": 0.0}
            )
    lose_power(cluster, errors=0)
    for rank, node, job in ((5, "n1", "j1"), (6, "n2", "j1"), (5, "n3", "j2"), (6, "n4", "j2")):
        cluster.signal(
            "collective_error",
            job=job,
            rank=rank,
            data={"attempt": 1, "peer": f"10.0.0.{node[1:]}"},
        )
    cluster.run(12)
    restarts = [action for action in cluster.actions() if action.action == "restart"]
    assert sorted(action.job for action in restarts) == ["j1", "j2"]
    assert len(cluster.council.state.recovery.guard.removal_times) == 1


def test_refused_restart_follows_when_enough_spares_are_released() -> None:
    """It follows once, and not for a job that an operator has restarted meanwhile."""
    cluster = Cluster(fleet=racks(spares=5))
    cluster.run(10.4)
    cluster.council.state.recovery.claimed |= {"n57": "before", "n58": "before"}
    lose_power(cluster)
    cluster.run(30)
    assert not [
        action
        for action in cluster.actions()
        if action.action == "restart" and action.refused is None
    ]
    cluster.release("n57")
    cluster.run(3)
    done = [
        action
        for action in cluster.actions()
        if action.refused is None and action.action in ("quarantine", "restart")
    ]
    assert [action.action for action in done] == (["quarantine"] * 4 + ["restart"])
    assert "spares are free again" in cluster.changes("confirmed")[-1].explanation
    cluster.release("n58")
    cluster.run(3)
    assert [
        action
        for action in cluster.actions()
        if action.refused is None and action.action in ("quarantine", "restart")
    ] == done


def test_refused_restart_does_not_follow_if_the_job_runs_or_spares_are_missing() -> None:
    cluster = Cluster(fleet=racks(spares=5))
    cluster.run(10.4)
    cluster.council.state.recovery.claimed |= dict.fromkeys(("n57", "n58", "n59"), "before")
    lose_power(cluster)
    cluster.run(30)
    before = len(cluster.actions())
    cluster.release("n57")
    cluster.run(3)
    assert [action.action for action in cluster.actions()[before:]] == ["release"], (
        "no further page for each spare"
    )
    cluster.signal(
        "job", job="j1", value=2, data={"slots": [[f"n{index}", 0] for index in range(5, 56)]}
    )
    cluster.release("n58")
    cluster.run(3)
    assert [action.action for action in cluster.actions()[before:]] == ["release", "release"]
