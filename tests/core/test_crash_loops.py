"""A job without snapshots is in a crash loop only if it makes no progress between its failures."""

import pytest

from drills.harness.core_cluster import Cluster, small_fleet
from outrider.config.policy import Policy
from outrider.model.recovery.restart_budget import FailureCount


def resume_rules(attempts: list[tuple[int, float]], *, steps: bool = True) -> list[str]:
    """Return how each failure is restarted. An attempt: its first step, and how long it runs."""
    policy = Policy(mode="act", job_restarts_max=100, vote_seconds=60.0)
    cluster = Cluster(small_fleet(nodes=2), policy, step_s=5.0)
    for attempt, (first_step, seconds) in enumerate(attempts, 1):
        cluster.submit("17", attempt)
        cluster.step, cluster.stepping = first_step, steps
        cluster.run(seconds)
        cluster.kill(0)
        cluster.run(3.0)
    return [action.target.resume.rule for action in cluster.actions() if action.action == "restart"]


LOOP = ["newest", "newest", "newest", "previous"]


@pytest.mark.parametrize(
    "attempts",
    [
        pytest.param([(100 * number, 60.0) for number in range(6)], id="later steps"),
        pytest.param([(0, 620.0 + 40 * (number % 2)) for number in range(6)], id="counts from 0"),
    ],
)
def test_every_fault_of_a_job_that_makes_progress_is_restarted(attempts) -> None:
    assert resume_rules(attempts) == ["newest"] * 6


@pytest.mark.parametrize(
    "attempts",
    [
        pytest.param([(100, 60.0)] * 6, id="the same step"),
        pytest.param([(100, 620.0)] * 6, id="the same step after long"),
        pytest.param([(100, 60.0 - 30 * (number % 2)) for number in range(6)], id="no further"),
        pytest.param([(100, 60.0)] + [(100, 0.2)] * 5, id="at the start"),
    ],
)
def test_a_job_that_gets_nowhere_is_a_crash_loop(attempts) -> None:
    assert resume_rules(attempts) == LOOP


def test_the_time_in_which_a_job_is_down_does_not_count_as_training() -> None:
    cluster = Cluster(small_fleet(nodes=2), Policy(mode="observe"), step_s=5.0)
    cluster.submit("17", 1)
    cluster.run(60.0)
    cluster.kill(0)
    cluster.run(600.0)
    (state,) = cluster.council.cluster.jobs.values()
    assert 50.0 <= cluster.council.jobs.progress.steps(state, cluster.now).seconds <= 61.0


@pytest.mark.parametrize(("limit", "rules"), [(20.0, ["newest"] * 6), (60.0, LOOP)])
def test_a_job_that_reports_no_steps_is_judged_by_its_time(monkeypatch, limit, rules) -> None:
    monkeypatch.setattr("outrider.model.recovery.restart_budget.RUNNING_SECONDS", limit)
    assert resume_rules([(0, 30.0)] * 6, steps=False) == rules


@pytest.mark.parametrize(
    ("snapshots", "failures"),
    [
        pytest.param([[2000], [1010], [1020], [1030], [1040]], 1, id="set back, then on"),
        pytest.param([[2000]] + [[1010, 1013]] * 4, 5, id="set back, then the same steps"),
    ],
)
def test_snapshots_after_a_rollback_count_by_the_attempt_before(snapshots, failures) -> None:
    count = FailureCount()
    for attempt, steps in enumerate(snapshots, 1):
        for step in steps:
            count.note_snapshot(step)
        count.add_failure(attempt, None, steps[-1], 0.0)
    assert count.failures == failures
