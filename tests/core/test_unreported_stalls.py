"""A job that reports no steps is judged by what its agents see."""

import msgspec
import pytest

from drills.harness.core_cluster import Cluster
from outrider.base.rank_environment import WORLD_MAX
from outrider.config.policy import FaultRule, JobSelector, Policy, ScopeRule
from outrider.parsers.dumps.job_stacks import JobStacks
from outrider.signals import ActivityPayload
from testbed.hangs.plain_job import UPLOAD, WAIT, Place, PlainJob

SELECTED = (JobSelector(mode="act", names=("j1",)),)


def job_of(**policy):
    cluster = Cluster(policy=Policy(mode="act", **policy))
    cluster.run(2)
    return PlainJob(cluster)


def restarts(job):
    return [action for action in job.cluster.actions() if action.action == "restart"]


def test_a_stall_is_named_for_the_owner_alone_and_is_not_ended():
    job = job_of(train_seconds=120.0)
    job.stall(110, {1: UPLOAD})
    (incident,) = job.cluster.changes("confirmed")
    assert "wait for rank 1 on n2, in upload (train.py:7)" in incident.explanation
    assert incident.response == "watch"
    job.stall(600, {1: UPLOAD._replace(use="stopped")})
    assert not job.cluster.actions()
    assert len({request.decision_id for request in job.cluster.copies()}) < 7


def test_a_stopped_rank_is_reported_after_the_first_answer():
    job = job_of()
    job.stall(65, {1: UPLOAD._replace(use="stopped")})
    assert "rank 1 on n2, stopped by a signal" in job.cluster.changes("confirmed")[0].explanation


def test_a_pause_that_has_ended_is_not_reported_again():
    job = job_of()
    for _ in range(2):
        job.stall(150, {1: UPLOAD})
        job.move()
    (resolved,) = job.cluster.changes("resolved")
    assert resolved.details.paused_s == pytest.approx(150, abs=2)
    assert len(job.cluster.confirmed()) == 1
    job.stall(600, {1: UPLOAD})
    assert len(job.cluster.confirmed()) == 2


@pytest.mark.parametrize(
    ("places", "worked", "motion"),
    [
        pytest.param({0: Place("requests", "select (selectors.py:4)")}, ["power"], {}, id="server"),
        pytest.param({0: UPLOAD._replace(use="cpu")}, ["log"], {}, id="preparing data"),
        pytest.param(dict.fromkeys(range(4), UPLOAD), ["sockets"], {}, id="no rank waits"),
        pytest.param(
            dict.fromkeys(range(4), WAIT._replace(use="stopped")), ["power"], {}, id="suspended"
        ),
        pytest.param({1: UPLOAD}, ["power"], {3: "moving"}, id="one node moves"),
        pytest.param({1: UPLOAD}, [], dict.fromkeys(range(4), "unknown"), id="nothing is readable"),
    ],
)
def test_what_is_no_stalled_training_is_neither_reported_nor_ended(places, worked, motion):
    job = job_of()
    job.stall(200, places, motion, worked=worked, hang_s=60)
    assert not job.cluster.changes()


def test_stacks_that_change_are_no_stall():
    job = job_of()
    for line in range(20):
        job.stall(14, {1: UPLOAD, 2: Place("collective", f"barrier (c10d.py:{line})")}, hang_s=60)
    assert not job.cluster.changes()


@pytest.mark.parametrize(
    ("policy", "answer", "use", "seconds"),
    [
        ({}, {"hang_s": 160}, "idle", 160),
        ({"jobs": {"j1": ScopeRule(hang_seconds=160.0)}}, {}, "idle", 160),
        ({"selected_jobs": SELECTED}, {}, "stopped", 100),
        ({"selected_jobs": SELECTED}, {}, "idle", None),
        ({"selected_jobs": SELECTED}, {"hang_s": 0}, "stopped", None),
    ],
)
def test_a_stall_is_ended_only_on_request(policy, answer, use, seconds):
    job = job_of(**policy)
    places = {1: UPLOAD._replace(use=use)}
    job.stall((seconds or 200) - 5, places, **answer)
    assert not restarts(job)
    job.stall(25, places, **answer)
    assert len(restarts(job)) == (seconds is not None)


@pytest.mark.parametrize("use", ["stopped", "traced"])
def test_the_time_in_which_a_job_is_held_counts_towards_no_limit(use):
    job = job_of()
    held = dict.fromkeys(range(4), WAIT._replace(use=use)) | {1: UPLOAD._replace(use=use)}
    job.stall(110, {1: UPLOAD}, hang_s=300)
    job.stall(300, held, hang_s=300)
    job.stall(200, {1: UPLOAD}, hang_s=300)
    assert not restarts(job)
    job.stall(120, {1: UPLOAD}, hang_s=300)
    assert len(restarts(job)) == 1


def test_a_job_is_not_ended_while_a_node_gives_no_answer():
    job = job_of()
    job.stall(200, {1: UPLOAD}, {3: None}, hang_s=60)
    assert job.cluster.confirmed() == ["job.gpus_idle"] and not restarts(job)


def test_operators_hear_of_a_stall_in_the_kernel():
    job = job_of()
    job.stall(110, {1: UPLOAD._replace(use="blocked")})
    assert [change.response for change in job.cluster.changes("confirmed")] == ["page"]


@pytest.mark.parametrize("response", ["drain", "restart"])
def test_no_policy_acts_on_a_stall_alone(response):
    with pytest.raises(ValueError, match="only notifies"):
        Policy(faults={"job.gpus_idle": FaultRule(response=response)})


def answer(*places):
    found = [
        {"ranks": ranks, "activity": at.activity, "frames": [at.frame]} for ranks, at in places
    ]
    return msgspec.convert({"places": found}, ActivityPayload)


def test_the_stacks_of_ten_thousand_ranks_fit_a_screen():
    answers = {f"n{n}": answer((list(range(8 * n, 8 * n + 8)), WAIT)) for n in range(1250)}
    answers["n7"] = answer((list(range(57, 64)), WAIT), ([56], UPLOAD))
    lines = JobStacks(answers, 10_000).lines()
    assert lines[:3] == [
        "The others wait for rank 56 on n7.",
        "rank 56 on n7:",
        "    upload (train.py:7)",
    ]
    assert len(lines) == 5 and max(map(len, lines)) < 80


def test_each_worker_on_a_node_of_ray_counts():
    answers = {
        "n1": answer(([0, WORLD_MAX], WAIT)),
        "n2": answer(([1], WAIT), ([1 + WORLD_MAX], UPLOAD)),
    }
    assert JobStacks(answers, 2).sentence().startswith("the others wait for worker 3 on n2")
