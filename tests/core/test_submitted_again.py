"""Jobs that come and go under one name: each submission is protected like the first."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from alerts.webhook_schema import read_message
from detectors.witness.webhook_bodies import action_row
from drills.harness.core_cluster import WITNESSES, Cluster
from outrider.config.policy import Policy
from outrider.incidents import OPEN
from outrider.signals import Signal


def is_restarted(cluster: Cluster, launch: str) -> bool:
    return any(
        action.action == "restart" and action.refused is None and action.target.launch == launch
        for action in cluster.actions()
    )


@settings(max_examples=40)
@given(
    starts=st.lists(st.integers(1, 7), min_size=2, max_size=4),
    rank=st.integers(0, 3),
    seconds=st.sampled_from([0.5, 3.0, 70.0]),
    rank_is_first=st.booleans(),
)
def test_each_submission_is_protected(
    starts: list[int], rank: int, seconds: float, rank_is_first: bool
) -> None:
    cluster = Cluster()
    for number, attempt in enumerate(starts, 17):
        if rank_is_first:  # the leader reads a job's description from the ledger, a moment later
            start = {"launch": f"{number}", "attempt": attempt}
            early = Signal(t=cluster.now, kind="phase", job="j1", rank=0, value="init", data=start)
            cluster.council.observe(early, cluster.now)
        cluster.submit(f"{number}", attempt)
        cluster.stepping = True
        cluster.run(seconds)
        before = len(cluster.changes("confirmed"))
        cluster.kill(rank)
        cluster.run(1.0)
        (change,) = cluster.changes("confirmed")[before:]
        assert (change.fault, change.subject.rank) == ("job.rank_exit", rank)
        assert is_restarted(cluster, f"{number}")
    cluster.submit("99")
    cluster.stepping = True
    cluster.run(3.0)
    assert not cluster.council.open


def test_late_signals_of_an_earlier_submission_are_ignored() -> None:
    cluster = Cluster()
    cluster.submit("17", 5)
    cluster.run(5.0)
    cluster.submit("18")
    cluster.run(5.0)
    late = {"attempt": 5, "launch": "17"}
    cluster.deliver(
        Signal(t=cluster.now, kind="process_exit", job="j1", rank=1, value=-9, data=late)
    )
    cluster.run(5.0)
    assert cluster.confirmed() == []
    assert cluster.engines["w1"].cluster.named("j1")[-1].launch == "18"


def test_a_new_submission_may_resume_from_the_snapshots_of_the_one_before() -> None:
    cluster = Cluster()
    for launch, state in (("17", "committed"), ("18", "restored")):
        cluster.submit(launch)
        cluster.run(2.0)
        data = {"state": state, "data_cursor": 4000, "attempt": 1, "launch": launch}
        cluster.signal("snapshot", job="j1", value=100, data=data)
    cluster.run(5.0)
    assert cluster.confirmed() == []


def test_a_job_that_ended_before_its_restart_closes_its_incident() -> None:
    cluster = Cluster()
    cluster.submit("17")
    cluster.run(5.0)
    cluster.kill(2)
    cluster.run(1.0)
    restart = next(action for action in cluster.actions() if action.action == "restart")
    cluster.result(restart, "done", result="job_over")
    assert not cluster.council.open


@pytest.mark.parametrize("code", [-9, 137, 1, -11])
def test_ranks_that_end_badly_after_sigterm_are_no_fault(code: int) -> None:
    cluster = Cluster()
    cluster.submit("17")
    cluster.run(5.0)
    for rank in range(4):
        cluster.kill(rank, code, asked_to_stop=True)
    cluster.run(20.0)
    assert cluster.confirmed() == []


@pytest.mark.parametrize("code", [-9, 1, -11])
def test_ranks_that_a_restart_ends_are_no_new_fault(code: int) -> None:
    cluster = Cluster(policy=Policy(mode="act", train_seconds=12.0, hang_seconds_min=5.0))
    cluster.submit("17")
    cluster.run(8.0)
    cluster.stepping = False
    cluster.run(20.0)
    (hang,) = cluster.council.open.values()
    assert hang.fault == "job.hang" and hang.restarted
    for rank in range(4):
        cluster.kill(rank, code)
    cluster.run(5.0)
    assert [incident for incident in cluster.council.open.values() if incident.state in OPEN] == [
        hang
    ]
    assert "job.rank_exit" not in cluster.confirmed()


def test_a_job_that_starts_on_a_machine_that_it_should_leave_is_restarted_again() -> None:
    """The fault is found while the scheduler restarts the job, and drops the amended order."""
    cluster = Cluster()
    cluster.submit("17")
    cluster.run(8.0)
    cluster.kill(1)
    cluster.run(2.0)
    cluster.signal("xid", node="n2", gpu=0, value=79)
    cluster.run(1.0)
    cluster.submit("17", 2)
    cluster.run(1.0)
    last = [action for action in cluster.actions() if action.action == "restart"][-1]
    assert last.target.attempt == 2
    assert [(item.from_, item.to) for item in last.replace] == [("n2", "n5")]
    count = len(cluster.actions())
    cluster.submit("17", 2)
    cluster.run(1.0)
    assert len(cluster.actions()) == count, "a repeated report orders nothing"


@pytest.mark.parametrize("hung", [False, True])
def test_a_cancelled_job_does_not_hang(hung: bool) -> None:
    cluster = Cluster()
    cluster.run(8.0)
    cluster.stepping = False
    cluster.run(40.0 if hung else 0.0)
    for rank in range(4):
        cluster.kill(rank, -15)
    cluster.run(700.0)
    assert cluster.confirmed() == (["job.hang"] if hung else [])
    assert not cluster.council.open
    assert "restart" not in {action.action for action in cluster.actions()}


def test_a_node_that_an_administrator_gave_back_is_protected_again() -> None:
    """Back in service through the scheduler alone, without `outrider release`."""
    cluster = Cluster()
    cluster.submit("17")
    cluster.run(8.0)
    cluster.answers["n2"] = "none"
    cluster.silence("n2")
    cluster.stepping = False
    cluster.run(40.0)
    assert "n2" in cluster.council.state.recovery.quarantined
    cluster.result(next(each for each in cluster.actions() if each.action == "quarantine"), "done")
    cluster.beat_to["n2"] = set(WITNESSES)
    cluster.run(200.0)
    cluster.submit("18")
    cluster.stepping = True
    cluster.run(10.0)
    assert not cluster.council.state.recovery.quarantined
    before = len(cluster.changes("confirmed"))
    cluster.silence("n2")
    cluster.stepping = False
    cluster.run(40.0)
    assert [change.subject.node for change in cluster.changes("confirmed")[before:]] == ["n2"]


def test_a_restart_order_names_the_user_of_the_job() -> None:
    cluster = Cluster()
    cluster.submit("17", 1)
    data = {"launch": "17", "user": 1000}
    cluster.council.observe(
        Signal(t=cluster.now, kind="job", job="j1", value=1, data=data), cluster.now
    )
    cluster.stepping = True
    cluster.run(3.0)
    cluster.kill(0)
    cluster.run(1.0)
    (restart,) = [action for action in cluster.actions() if action.action == "restart"]
    assert read_message(action_row(restart, None, 0.0).body).data.user == 1000
