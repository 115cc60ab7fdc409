"""Jobs that share machines, spares and incidents: a refusal for one holds for that one only."""

import random
from typing import Any

import pytest
from support.councils import successor_of
from test_safety import CouncilDriver

from detectors.core.cluster.state import ClusterState
from detectors.core.leader.council_state import RecoveryRecord
from detectors.core.leader.nodes.spares import Spares
from drills.harness.core_cluster import WITNESSES
from outrider.config.policy import ScopeRule
from outrider.incidents import ActionResult, ResultDetail
from outrider.model.fleet import Fleet, Job, Node
from outrider.signals import Signal


def shared(spares: int = 2, **policy: Any) -> CouncilDriver:
    """Return ten nodes with two GPUs; the jobs A and B share n0, the last nodes are spares."""
    names = [f"n{index}" for index in range(10)]
    jobs = (Job(job="A", slots=(("n0", 0), ("n1", 0))), Job(job="B", slots=(("n0", 1), ("n2", 1))))
    nodes = tuple(Node(node=name, rack=f"r{index}", gpus=2) for index, name in enumerate(names))
    return CouncilDriver(
        Fleet(nodes=nodes, jobs=jobs, witnesses=WITNESSES, spares=tuple(names[10 - spares :])),
        **policy,
    )


def report_job(
    driver: CouncilDriver, job: str, attempt: int, *slots: tuple[str, int], **data: Any
) -> None:
    more = {"slots": [list(slot) for slot in slots]} if slots else {}
    reported = Signal(t=driver.now, kind="job", job=job, value=attempt, data={**more, **data})
    driver.out += driver.council.observe(reported, driver.now) + driver.council.advance(driver.now)


def next_leader(driver: CouncilDriver) -> None:
    driver.council = successor_of(driver.council)


def restarted(driver: CouncilDriver) -> list[str]:
    return [action.job for action in driver.executed("restart")]


@pytest.mark.parametrize("mode", ["observe", "advise", "maintenance"])
@pytest.mark.parametrize("response", ["restart", "drain"])
def test_machine_of_a_job_in_another_mode_is_not_taken_out(mode: Any, response: str) -> None:
    driver = shared(jobs={} if mode == "maintenance" else {"A": ScopeRule(mode=mode)})
    if mode == "maintenance":
        driver.command("maintenance_on", "A")
    driver.vote_faulty("n0", response=response)
    assert not driver.executed("quarantine", "drain"), "it would end the ranks of A, too"
    assert all(mode in str(action.refused) for action in driver.refused("quarantine", "drain"))
    assert restarted(driver) == (["B"] if response == "restart" else []), (
        "the other job is restarted"
    )


def test_refused_restart_does_not_count_against_the_limit() -> None:
    driver = shared(job_restarts_max=1)
    driver.vote_faulty("n1")
    report_job(driver, "A", 2, ("n0", 0), ("n8", 0))
    driver.vote_faulty("n0")
    assert restarted(driver) == ["A", "B"], "A has reached its limit"
    assert [len(driver.council.state.job(job).restart_times) for job in "AB"] == [1, 1]


def test_spare_of_a_refused_restart_stays_free() -> None:
    """This holds for a node that only the refused job used."""
    names = [f"n{index}" for index in range(6)]
    jobs = (Job(job="A", slots=(("n0", 0), ("n3", 0))), Job(job="B", slots=(("n1", 0),)))
    driver = CouncilDriver(
        Fleet(
            nodes=tuple(Node(node=name) for name in names),
            jobs=jobs,
            witnesses=WITNESSES,
            spares=("n4", "n5"),
        )
    )
    driver.policy.jobs["A"] = ScopeRule(mode="observe")
    driver.vote_faulty("n0", nodes=["n0", "n1"])
    assert restarted(driver) == ["B"]
    assert list(driver.council.state.recovery.claimed) == ["n5"], "n4 was for A"


def test_jobs_on_one_machine_get_the_same_spare() -> None:
    driver = shared()
    driver.vote_faulty("n0")
    assert [item.to for action in driver.executed("restart") for item in action.replace] == [
        "n8",
        "n8",
    ]
    driver.vote_faulty("n8", incarnation="b2")
    assert [item.to for action in driver.executed("restart")[2:] for item in action.replace] == [
        "n9",
        "n9",
    ]


@pytest.mark.parametrize("refills", [False, True])
def test_a_repaired_node_takes_the_place_of_its_spare(refills: bool) -> None:
    driver = shared(spares=1, refill_spares=refills, brake_nodes=100)
    driver.vote_faulty("n1")
    report_job(driver, "A", 2, ("n0", 0), ("n9", 0))
    driver.wait(120.0)  # the votes against it expire
    driver.command("false_alarm", driver.executed("restart")[0].incident)  # no steps end it here
    driver.command("release", "n1")
    next_leader(driver)
    report_job(driver, "A", 2, ("n0", 0), ("n9", 0))
    driver.vote_faulty("n2")
    spares = [item.to for action in driver.executed("restart") for item in action.replace]
    assert spares == ["n9", "n1" if refills else None]


@pytest.mark.parametrize("seed", range(20))
def test_the_pool_keeps_its_size_whichever_nodes_fail_and_come_back(seed: int) -> None:
    chance = random.Random(seed)
    spares, working, out = (
        Spares(RecoveryRecord(), ClusterState(Fleet(nodes=(), spares=("s1", "s2", "s3")))),
        ["a", "b"],
        [],
    )
    for number in range(60):
        free = [name for name in spares.names if name not in spares.claimed]
        assert len(free) + len(out) == 3 and not {*free} & {*working}
        if free and chance.random() < 0.5:
            place = chance.randrange(2)
            out.append((working[place], f"i{number}"))
            working[place] = free[0]
            spares.claimed[free[0]] = f"i{number}"
        elif out:
            node, incident = out.pop(chance.randrange(len(out)))
            spares.note_release(node, incident, lambda _: (), refills=True)


def test_the_pool_does_not_grow_when_the_spare_is_released_too() -> None:
    driver = shared(spares=1, refill_spares=True)
    driver.vote_faulty("n1")
    report_job(driver, "A", 2, ("n0", 0), ("n9", 0))
    driver.command("release", "n1")
    report_job(driver, "A", 2, over=True)
    driver.command("release", "n9")
    assert driver.council.nodes.table.spares.names == ("n9",)


@pytest.mark.parametrize("over", [False, True])
def test_spare_is_not_used_while_a_job_runs_on_it(over: bool) -> None:
    driver = shared(spares=1)
    report_job(driver, "C", 1, ("n9", 0))
    if over:
        report_job(driver, "C", 1, over=True)
    driver.vote_faulty("n0")
    assert {item.to for action in driver.executed("restart") for item in action.replace} == {
        "n9" if over else None
    }


def test_released_spare_stays_reserved_for_the_job_that_restarts_on_it() -> None:
    driver = shared()
    driver.vote_faulty("n0")
    driver.command("release", "n8")
    driver.vote_faulty("n1")
    (*_, last) = driver.executed("restart")
    assert {item.from_: item.to for item in last.replace} == {"n0": "n8", "n1": "n9"}


@pytest.mark.parametrize("began", [False, True])
@pytest.mark.parametrize("change_of_leader", [False, True])
def test_approval_for_one_job_does_not_restart_the_other_again(
    began: bool, change_of_leader: bool
) -> None:
    driver = shared(jobs={"A": ScopeRule(mode="advise")})
    driver.vote_faulty("n0")
    assert restarted(driver) == ["B"]
    if began:
        report_job(driver, "B", 2, ("n8", 1), ("n2", 1))
    if change_of_leader:
        next_leader(driver)
        driver.council.advance(driver.now)
        report_job(driver, "A", 1, ("n0", 0), ("n1", 0))
        report_job(driver, "B", 1 + began, ("n8" if began else "n0", 1), ("n2", 1))
    driver.command("approve", driver.incident("n0"))
    assert restarted(driver) == ["B", "A"]
    assert driver.executed("quarantine"), "the machine is taken out now"


@pytest.mark.parametrize("is_released", [False, True])
def test_a_job_may_return_to_a_released_node_while_the_other_still_stands(
    is_released: bool,
) -> None:
    driver = shared()
    driver.vote_faulty("n0")
    report_job(driver, "A", 2, ("n8", 0), ("n1", 0))
    if is_released:
        driver.command("release", "n0")
    next_leader(driver)
    report_job(driver, "A", 3, ("n8", 0), ("n0", 0))
    assert restarted(driver) == (["A", "B"] if is_released else ["A", "B", "A"])


def test_spare_shared_by_two_jobs_is_replaced_if_its_check_fails() -> None:
    driver = shared()
    driver.vote_faulty("n0")
    failed = ActionResult(
        decision_id=driver.executed("restart")[0].decision_id,
        outcome="failed",
        detail=ResultDetail(reason_code="spare_unfit"),
    )
    driver.out += driver.council.observe(failed, driver.now)
    assert [item.to for action in driver.executed("restart")[2:] for item in action.replace] == [
        "n9",
        "n9",
    ]


def test_refused_drains_follow_one_per_released_spare() -> None:
    driver = shared(spares=1, brake_nodes=100, drain_needs_spare=True)
    driver.council.state.recovery.claimed["n9"] = "before"
    for node in ("n1", "n2"):
        driver.vote_faulty(node, "gpu.thermal", "drain")
    assert [action.refused for action in driver.actions("drain")] == [
        f"limit: no spare is left, and {node} still works" for node in ("n1", "n2")
    ]
    driver.command("release", "n9")
    driver.wait(3.0)
    assert [action.node for action in driver.executed("drain")] == ["n1"]
    report_job(driver, "B", 1)
    driver.wait(3.0)
    assert [action.node for action in driver.executed("drain")] == ["n1"], "n9 is reserved for it"
    driver.command("release", "n1")  # its incident is over: n2 may be replaced by n9
    driver.wait(3.0)
    assert [action.node for action in driver.executed("drain")] == ["n1", "n2"]


@pytest.mark.parametrize("change_of_leader", [False, True])
def test_drain_follows_after_a_pause_in_which_a_spare_was_released(
    change_of_leader: bool,
) -> None:
    driver = shared(spares=1, drain_needs_spare=True)
    driver.council.state.recovery.claimed["n9"] = "before"
    driver.vote_faulty("n1", "gpu.thermal", "drain")
    driver.command("pause")
    driver.command("release", "n9")
    driver.wait(60.0)
    assert not driver.executed("drain")
    if change_of_leader:
        next_leader(driver)
    driver.command("resume")
    driver.out += driver.council.advance(driver.now)
    assert [action.node for action in driver.executed("drain")] == (["n1"])


def test_node_that_waits_in_the_jobs_allocation_comes_before_the_sites_spares() -> None:
    driver = shared(spares=2)
    report_job(driver, "A", 1, ("n0", 0), ("n1", 0), launcher=True, spares=["n5", "n6"])
    driver.vote_faulty("n1")
    (restart,) = driver.executed("restart")
    assert [(item.from_, item.to) for item in restart.replace] == [("n1", "n5")]
    assert driver.council.state.recovery.claimed == {}, "the site's spares stay free"
    driver.vote_faulty("n5")  # the replacement fails, too, before the job steps again
    assert {item.to for item in driver.executed("restart")[-1].replace} == {"n6"}


def test_orders_are_newer_than_attempts_that_launchers_started_themselves() -> None:
    driver = shared()
    report_job(driver, "A", 3, ("n0", 0), ("n1", 0), launcher=True, fence=7)
    report_job(driver, "B", 2, ("n0", 1), ("n2", 1), launcher=True, fence=2**60)
    driver.vote_faulty("n1")
    snapshot, restart = driver.executed("snapshot", "restart")
    assert 7 < snapshot.fence < restart.fence < 100, "an absurd fence uses up no numbers"


@pytest.mark.parametrize("fault", ["gpu.fallen_off_bus", "node.lost"])
@pytest.mark.parametrize("leader_changes", [False, True])
def test_a_released_node_that_fails_again_is_quarantined_while_its_first_incident_is_open(
    fault: str, leader_changes: bool
) -> None:
    """B never comes back, so the first incident stays open."""
    driver = shared()
    driver.vote_faulty("n0")
    report_job(driver, "A", 2, ("n8", 0), ("n1", 0))
    driver.wait(25.0)
    driver.command("release", "n0")
    report_job(driver, "A", 3, ("n8", 0), ("n0", 0))
    driver.wait(25.0)
    if leader_changes:
        next_leader(driver)
    driver.vote_faulty("n0", fault, kind="heartbeat" if fault == "node.lost" else "xid")
    first, second = driver.executed("quarantine")
    assert (first.node, second.node) == ("n0", "n0") and first.incident != second.incident
    assert first.incident in driver.council.open
    assert restarted(driver).count("A") == 2


def with_a_drain_that_waits_for_approval() -> CouncilDriver:
    """Return one incident that has drained n1; the job on its other node n2 is in mode advise."""
    driver = shared(jobs={"B": ScopeRule(mode="advise")})
    driver.vote_faulty("n1", fault="gpu.thermal", response="drain", nodes=["n1", "n2"])
    assert [action.node for action in driver.executed("drain")] == ["n1"]
    return driver


def test_an_approval_does_not_drain_a_node_that_was_released_meanwhile() -> None:
    driver = with_a_drain_that_waits_for_approval()
    driver.command("release", "n1")
    driver.command("approve", driver.incident("n1"))
    assert list(driver.council.state.recovery.drained) == ["n2"]


def test_a_drain_that_an_approval_repeats_counts_once_for_its_node() -> None:
    driver = with_a_drain_that_waits_for_approval()
    driver.command("approve", driver.incident("n1"))
    offenders = driver.council.state.recovery.safety.offenders
    assert [len(offenders[node]) for node in ("n1", "n2")] == [1, 1]
