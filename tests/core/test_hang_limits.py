"""How long a stall may last follows from what its ranks do, and from the job's earlier pauses."""

import os

import pytest

from detectors.core.witness.engine import Engine
from drills.harness.core_cluster import Cluster, small_fleet
from outrider.config.policy import FaultRule, Policy, ScopeRule
from outrider.signals import Signal
from testbed.hangs.pausing_job import (
    HANGS,
    PAUSES,
    PauseKind,
    PausingJob,
    play_healthy_job,
)


def training(policy=None):
    job = PausingJob(policy)
    job.train(20)
    return job


def test_a_stopped_rank_is_restarted_early_with_the_reason():
    job = training()
    assert job.pause(HANGS["stopped"], 700) == pytest.approx(75, abs=3)
    assert job.votes[0].response == "page"
    assert "the limit for a restart is 75 s, because a rank is stopped" in job.votes[0].reason


@pytest.mark.parametrize("kind", ["deadlock", "loader", "loop", "sleep"])
@pytest.mark.parametrize("busy", [[], [2], range(4)], ids=["none", "one", "all"])
@pytest.mark.parametrize("earlier", [(), ("save", "evaluation")], ids=["first", "later"])
def test_ranks_that_idle_or_loop_are_reported_and_get_the_full_limit(kind, busy, earlier):
    job = training()
    for name in earlier:
        job.pause(PAUSES[name], 100)
        job.train(7)
    assert job.pause(HANGS[kind], 700, busy) == 600
    assert job.votes[0].response == "page"


@pytest.mark.parametrize(("risk_steps", "limit"), [(300, 300), (3600, 600), (None, 600)])
def test_a_restart_that_would_lose_more_waits_longer(risk_steps, limit):
    job = training()
    job.risk_steps = risk_steps
    assert job.pause(HANGS["stopped"], 700) == pytest.approx(limit, abs=3)


@pytest.mark.parametrize(("kind", "busy"), [("debugger", [1]), ("stopped", range(4))])
def test_what_a_person_has_stopped_gets_the_full_limit(kind, busy):
    assert training().pause(HANGS[kind], 700, busy) == 600


@pytest.mark.parametrize(
    ("policy", "limit"),
    [
        (Policy(written_keys=frozenset({"train_seconds"})), 600),
        (Policy(train_seconds=300.0), 300),
        (Policy(jobs={"j1": ScopeRule(hang_seconds=600.0)}), 600),
    ],
)
@pytest.mark.parametrize("kind", [HANGS["stopped"], PAUSES["recompilation"]])
def test_a_chosen_limit_holds_as_it_is(policy, limit, kind):
    assert training(policy).pause(kind, 700) == limit


def test_a_jobs_own_limit_holds_also_if_it_equals_the_default():
    job = PausingJob()
    job.attempt = 2
    job.send("job", 2, limits={"train_s": 600})
    job.train(20)
    assert job.pause(HANGS["stopped"], 700) == 600


def test_a_pause_like_one_that_ended_is_no_news_also_after_restarts():
    job = training()
    job.pause(HANGS["loader"], 40)
    assert job.votes
    job.train(10)
    job.pause(HANGS["stopped"], 700)
    job.restart_witness()
    job.train(13)
    assert job.pause(HANGS["loader"], 700) == 600
    assert [vote.response for vote in job.votes] == ["restart"]


def test_a_stopped_rank_is_reported_in_a_regular_pause_too():
    job = training()
    for _ in range(3):
        job.pause(HANGS["sleep"], 40)
        job.train(10)
    assert job.pause(HANGS["loader"], 400) is None and not job.votes
    job.train(10)
    assert job.pause(HANGS["stopped"], 700) == pytest.approx(75, abs=3)


def test_work_needs_no_alert_and_the_limit_follows_its_end():
    job = training()
    assert job.pause(PauseKind(PAUSES["save"].samples[:1]), 200) is None and not job.votes
    assert 540 < job.pause(HANGS["deadlock"], 700) <= 600


def test_old_answers_cause_no_early_restart(monkeypatch):
    job = training()
    job.pause(HANGS["stopped"], 50)
    monkeypatch.setattr(job, "_answer", lambda *_: None)
    assert job.pause(HANGS["stopped"], 700) == 550


@pytest.mark.parametrize("seed", range(8))
def test_a_healthy_job_gets_no_restart_and_at_most_one_alert_for_a_kind(seed):
    counts = play_healthy_job(seed)
    assert all(counts[name, "alerts"] <= 1 and not counts[name, "restarts"] for name in PAUSES)


def test_an_incident_records_that_its_job_has_continued():
    cluster = Cluster()
    for cluster.stepping, seconds in ((True, 10), (False, 40), (True, 3)):
        cluster.run(seconds)
    (resolved,) = cluster.changes("resolved")
    assert resolved.details.paused_s == pytest.approx(40, abs=1)


@pytest.mark.parametrize(
    ("busy_seconds", "idle", "has_fault", "is_reported"),
    [
        pytest.param(60, [2], False, True, id="the others wait"),
        pytest.param(60, [0], False, False, id="a server's workers wait for requests"),
        pytest.param(660, [0], False, True, id="rank 0 after a long time of work"),
        pytest.param(660, range(4), False, False, id="a notebook"),
        pytest.param(60, range(4), True, True, id="since a fault"),
    ],
)
def test_a_job_without_steps_is_judged_by_its_gpus(busy_seconds, idle, has_fault, is_reported):
    engine = Engine(small_fleet(), Policy(mode="act"), "w1", ("w1",))
    found = engine.observe(Signal(t=0.0, kind="job", job="j1", value=1), 0.0)
    for t in range(0, busy_seconds + 240, 10):
        if has_fault and t == busy_seconds:
            engine.observe(Signal(t=t, kind="xid", node="n1", gpu=0, value=119), t)
        for rank in range(4):
            data = {"util": 0 if t >= busy_seconds and rank in idle else 100}
            found += engine.observe(
                Signal(t=t, kind="gpu_state", node=f"n{rank + 1}", gpu=0, data=data), t
            )
        found += engine.advance(t)
    responses = {vote.response for vote in found if getattr(vote, "fault", "") == "job.gpus_idle"}
    assert responses == ({"page"} if is_reported else set())


@pytest.mark.parametrize("response", ["drain", "restart"])
def test_no_policy_acts_on_idle_gpus(response):
    with pytest.raises(ValueError, match="only notifies"):
        Policy(faults={"job.gpus_idle": FaultRule(response=response)})


class InOrder(tuple):
    """Samples that are found one after the other; the last one lasts."""

    looks = 0

    def __getitem__(self, _index):
        self.looks += 1
        return super().__getitem__(min(self.looks, len(self)) - 1)


def test_a_long_save_may_wait_for_its_storage_when_the_limit_is_reached():
    writes, *_, waits = PAUSES["save"].samples
    assert training().pause(PauseKind(InOrder([writes] * 8 + [waits])), 800) is None


def test_a_pause_is_known_by_where_its_rank_has_waited_for_its_gpu_before_it_worked():
    computes, _, waits, *_ = PAUSES["evaluation"].samples
    job = training()
    job.pause(PauseKind(InOrder([waits, waits, computes])), 80)
    assert job.votes
    job.train(7)
    job.pause(PauseKind((waits,)), 40)
    assert not job.votes


@pytest.mark.parametrize(
    ("calls", "is_reported"),
    [
        ("threading.py:3:wait concurrent/futures/_base.py:4:result", (False, False)),
        ("selectors.py:3:poll asyncio/runners.py:4:run", (False, False)),
        ("subprocess.py:3:waitpid", (False, False)),
        ("site-packages/any/client.py:3:get", (False, False)),
        ("threading.py:3:acquire threading.py:4:join", (False, False)),
        ("threading.py:3:wait queue.py:4:get", (True, True)),
        ("/job/train.py:9:acquire", (True, True)),
        ("/job/train.py:9:flock", (False, True)),
    ],
)
@pytest.mark.parametrize("is_in_step", [False, True])
def test_a_wait_after_work_is_reported_only_if_it_awaits_no_more(calls, is_reported, is_in_step):
    frames = [os.path.join("/usr/lib/python3.15", call) for call in calls.split()]
    samples = [PAUSES["save"].samples[0]] * 3 + [("idle", *frames, "/job/train.py:9:main")]
    job = training()
    assert job.pause(PauseKind(InOrder(samples), is_in_step=is_in_step), 150) is None
    assert bool(job.votes) == is_reported[is_in_step]


def test_an_idle_wait_after_a_long_save_has_the_full_limit_from_the_last_write():
    samples = [PAUSES["save"].samples[0]] * 12 + [*HANGS["loader"].samples]
    assert 1000 < training().pause(PauseKind(InOrder(samples)), 1800) < 1200
