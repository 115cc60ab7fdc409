"""An attempt's first steps may compile, so they have the limit of the phase `compile`."""

import pytest

from detectors.core.cluster.job_state import FIRST_STEPS
from drills.harness.core_cluster import WITNESSES, Cluster, small_fleet
from outrider.config.policy import Policy, ScopeRule
from outrider.incidents import Lifecycle

LIMITS = {"train_seconds": 40.0, "init_seconds": 60.0, "compile_seconds": 120.0}


def started(attempt, *phases, steps=0, **policy):
    """Return a cluster whose job has reported these phases and steps, and then nothing."""
    cluster = Cluster(small_fleet(nodes=6, spares=2), Policy(mode="act", **LIMITS | policy))
    if attempt > 1:  # on a spare, after an attempt that has given the job its step time
        cluster.run(10)
        cluster.attempt = attempt
        slots = [[node, 0] for node in ("n1", "n5", "n3", "n4")]
        data = cluster.start() | {"slots": slots, "launcher": True}
        cluster.signal("job", job="j1", value=attempt, data=data)
    cluster.stepping = False
    for phase in phases:
        cluster.signal("phase", job="j1", value=phase, data=cluster.start())
    for step in range(steps):
        finish_step(cluster, cluster.step + step)
    return cluster


def finish_step(cluster, step):
    cluster.run(1)
    cluster.signal("step", job="j1", value=step, data=cluster.start() | {"step_s": 0.5})


def is_restarted(cluster):
    return any(action.action == "restart" for action in cluster.actions())


def assert_restarted_after(cluster, seconds):
    cluster.run(seconds - 3)
    assert not is_restarted(cluster)
    condition = cluster.council.state.conditions[cluster.council.cluster.find_key("j1")]
    assert condition.state in (Lifecycle.STARTING, Lifecycle.STALLED)
    cluster.run(6)
    assert is_restarted(cluster)


@pytest.mark.parametrize("attempt", [1, 2])
@pytest.mark.parametrize(
    ("steps", "seconds"), [(0, 120), (1, 120), (FIRST_STEPS - 1, 120), (FIRST_STEPS, 40)]
)
def test_only_the_first_steps_have_the_limit_of_a_compilation(attempt, steps, seconds):
    assert_restarted_after(started(attempt, "init", "train", steps=steps), seconds)


@pytest.mark.parametrize("steps", [0, 1])
def test_a_job_that_reports_no_phases_may_compile_too(steps):
    assert_restarted_after(started(2, steps=steps), 120)


def test_a_job_with_the_sdk_that_hangs_before_it_attaches_has_the_limit_of_its_set_up():
    cluster = started(2)
    cluster.signal("snapshot", job="j1", value=5, data={"attempt": 1, "state": "committed"})
    assert_restarted_after(cluster, 60)


def test_a_reported_set_up_keeps_its_own_limit():
    assert_restarted_after(started(2, "init"), 60)


@pytest.mark.parametrize(("hang_seconds", "seconds"), [(35.0, 120), (150.0, 150)])
def test_the_jobs_own_limit_counts_only_if_it_is_longer(hang_seconds, seconds):
    cluster = started(2, "train", jobs={"j1": ScopeRule(hang_seconds=hang_seconds)})
    assert_restarted_after(cluster, seconds)


def test_steps_that_were_too_fast_to_be_reported_count():
    cluster = started(1, "train", steps=1)
    finish_step(cluster, 100)
    assert_restarted_after(cluster, 40)


@pytest.mark.parametrize(("steps", "seconds"), [(1, 120), (FIRST_STEPS, 40)])
def test_restarted_witnesses_know_whether_the_first_steps_are_over(steps, seconds):
    cluster = started(1, "train", steps=steps)
    cluster.restart(*WITNESSES)
    assert_restarted_after(cluster, seconds)


def test_a_collective_that_times_out_in_the_first_step_still_restarts_the_job():
    cluster = started(2, "train")
    cluster.run(35)
    for rank in range(4):
        cluster.signal("collective_timeout", job="j1", rank=rank, data=cluster.start())
    cluster.run(15)
    assert is_restarted(cluster)
