"""How long a stall may last follows from what its ranks do, and from the job's earlier pauses."""

import itertools

import pytest

from drills.harness.core_cluster import Cluster
from outrider.config.policy import Policy, ScopeRule
from outrider.incidents import Verdict
from outrider.signals import PendingCall
from testbed.hangs.pausing_job import (
    HANGS,
    PAUSES,
    WAITING,
    PauseKind,
    PausingJob,
    play_healthy_job,
)


def training(policy=None):
    job = PausingJob(policy)
    job.train(20)
    return job


@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        ("stopped", "rank 1 is stopped"),
        ("mismatch", "its ranks wait for each other: rank 1 in recv"),
    ],
)
@pytest.mark.parametrize("step_seconds", [1.0, 90.0])
def test_proof_ends_a_job_within_a_minute_also_in_the_first_step_after_a_restart(
    kind, reason, step_seconds
):
    job = PausingJob(step_seconds=step_seconds)
    job.train(20)
    for _ in range(3):
        assert 29 < job.pause(HANGS[kind], 700) < 40
        assert f"it is restarted, because {reason}" in job.votes[-1].reason


@pytest.mark.parametrize("kind", ["deadlock", "loader", "loop", "sleep"])
@pytest.mark.parametrize("timeout", [600, 1800])
def test_without_proof_a_job_is_ended_just_before_its_process_group_times_out(kind, timeout):
    job = training()
    job.timeout_seconds = timeout
    assert timeout - 10 < job.pause(HANGS[kind], 4000) < timeout
    assert job.votes[0].response == "page" and job.votes[0].subject.rank == 1
    assert f"restarted after {timeout - 8} s at the latest, because" in job.votes[0].reason


@pytest.mark.parametrize(
    ("kind", "busy"), [("debugger", [1]), ("stopped", range(4)), ("loop", range(4))]
)
def test_a_job_without_a_limit_or_that_a_person_has_stopped_is_left_running(kind, busy):
    job = training()
    assert job.pause(HANGS[kind], 4000, busy) is None
    assert "it is left running" in job.votes[0].reason


@pytest.mark.parametrize("kind", ["stopped", "mismatch", "loop"])
def test_a_script_that_does_not_resume_is_left_running(kind):
    job = training()
    job.resumes = False
    assert job.pause(HANGS[kind], 2000) is None
    assert "left running, because its script shows no sign of resuming" in job.votes[0].reason


@pytest.mark.parametrize("bystander", [HANGS["sleep"].samples[0], WAITING])
def test_a_circle_of_some_ranks_is_proof_and_names_a_member(bystander, monkeypatch):
    job = training()
    plain = job._waits

    def waits(kind, frames, t, *, is_busy):
        rank = next(ranks)
        found = plain(kind, frames, t, is_busy=False)
        if rank in (1, 3):
            call = PendingCall(f"gloo {rank} 1", 1, 2, "barrier", (1, 3))
            return found | {"joined": {call.group: 1}, "pending": [call]}
        return found if bystander is WAITING or rank else {"calls": 0}

    ranks = itertools.cycle(range(4))
    monkeypatch.setattr(job, "_waits", waits)
    assert 29 < job.pause(PauseKind((bystander,)), 700, [0]) < 40
    assert {vote.subject.rank for vote in job.votes} == {1}
    assert "each other: rank 1 in barrier of group 1, rank 3 in barrier" in job.votes[-1].reason


@pytest.mark.parametrize("steps", [0, 2])
@pytest.mark.parametrize(
    ("kind", "is_named"),
    [(HANGS["loop"], True), (HANGS["sleep"], False), (PAUSES["recompilation"], False)],
    ids=["in the step", "before it", "it compiles"],
)
def test_a_hang_in_a_first_step_is_named(steps, kind, is_named):
    job = PausingJob()
    job.send("job", 1)
    job.train(steps)
    assert job.pause(kind, 31) is None
    assert {vote.subject.rank for vote in job.votes} == ({1} if is_named else set())


def without_sdk(policy=None):
    job = PausingJob(policy)
    job.has_sdk = False
    job.send("job", 1, launcher=True, slots=[(f"n{rank + 1}", 0) for rank in range(4)])
    return job


@pytest.mark.parametrize("start_seconds", [0, 200, 207, 1000])
def test_a_hang_in_the_first_step_of_a_script_without_the_sdk_is_named(start_seconds):
    job = without_sdk()
    imports = PauseKind((("io", "train.py:1:import_module"),))
    assert job.pause(imports, start_seconds, range(4)) is None and not job.votes
    assert job.pause(HANGS["loop"], 31) is None
    assert {(vote.subject.rank, vote.response) for vote in job.votes} == {(1, "page")}
    job.pause(HANGS["sleep"], 45, range(4))
    assert job.verdicts[-1] is not Verdict.FAULTY


@pytest.mark.parametrize("kind", ["stopped", "mismatch"])
def test_proof_holds_in_the_first_step_of_a_script_without_the_sdk(kind):
    job = without_sdk()
    job.pause(HANGS["sleep"], 200, range(4))
    assert job.pause(HANGS[kind], 700) < 45


def test_a_rank_that_reads_while_the_others_wait_in_the_first_step_is_not_reported():
    job = without_sdk()
    assert job.pause(PauseKind(PAUSES["storage"].samples[:1], is_in_step=True), 300) is None
    assert not job.votes


def test_a_launchers_job_that_makes_no_steps_is_left_alone():
    job = without_sdk(Policy(init_seconds=100.0, compile_seconds=200.0))
    assert job.pause(HANGS["sleep"], 8000, range(4)) is None and not job.votes


def test_ranks_that_are_all_in_one_collective_may_only_transfer_slowly():
    assert training().pause(HANGS["loop"], 1500, busy=[]) is None


@pytest.mark.parametrize(
    ("seconds", "kind", "ended"),
    [(90, "loop", 90), (900, "stopped", 30), (0, "stopped", None), (0, "loop", None)],
)
def test_the_owners_limit_replaces_the_sites_for_all_jobs(seconds, kind, ended):
    job = training(Policy(train_seconds=60.0))
    job.owner_seconds = seconds
    assert job.pause(HANGS[kind], 2000) == (ended and pytest.approx(ended, abs=3))


def test_the_owners_limit_spares_a_compilation():
    job = training()
    job.owner_seconds = 60
    assert job.pause(PAUSES["recompilation"], 900, range(4)) is None


@pytest.mark.parametrize(
    ("policy", "limit"),
    [
        (Policy(written_keys=frozenset({"train_seconds"})), 600),
        (Policy(train_seconds=300.0), 300),
        (Policy(jobs={"j1": ScopeRule(hang_seconds=600.0)}), 600),
    ],
)
@pytest.mark.parametrize("kind", [HANGS["loader"], PAUSES["recompilation"]])
def test_a_sites_limit_holds_as_it_is(policy, limit, kind):
    assert training(policy).pause(kind, 700) == limit


def test_a_jobs_own_limit_holds_also_if_it_equals_the_default():
    job = PausingJob()
    job.attempt = 2
    job.send("job", 2, limits={"train_s": 600})
    job.train(20)
    assert job.pause(HANGS["loop"], 700) == 600


def test_a_pause_like_one_that_ended_is_no_news_also_after_restarts():
    job = training()
    job.pause(HANGS["loader"], 40)
    assert job.votes
    job.train(10)
    job.pause(HANGS["stopped"], 700)
    job.restart_witness()
    job.train(13)
    assert job.pause(HANGS["loader"], 500) is None and not job.votes


def test_a_stopped_rank_is_ended_in_a_regular_pause_too():
    job = training()
    for _ in range(3):
        job.pause(HANGS["sleep"], 40)
        job.train(10)
    assert job.pause(HANGS["loader"], 400) is None and not job.votes
    job.train(10)
    assert job.pause(HANGS["stopped"], 700) < 40


@pytest.mark.parametrize(
    ("kind", "is_reported"),
    [
        (PauseKind(PAUSES["save"].samples[:1]), False),
        (PAUSES["recompilation"], False),
        (PauseKind((("cpu", "m.py:8:forward", "torch/_dynamo/eval_frame.py:9:_fn"),)), True),
    ],
    ids=["writes", "compiles", "spins under activation checkpointing"],
)
def test_work_needs_no_alert_and_a_spinning_host_is_no_work(kind, is_reported):
    job = training()
    assert job.pause(kind, 200) is None and bool(job.votes) == is_reported


def test_old_answers_are_no_proof(monkeypatch):
    job = training()
    job.pause(HANGS["stopped"], 26)
    monkeypatch.setattr(job, "_answer", lambda *_: None)
    assert job.pause(HANGS["stopped"], 2000) is None


@pytest.mark.parametrize("seed", range(8))
def test_a_healthy_job_gets_no_restart(seed):
    counts = play_healthy_job(seed)
    assert not any(counts[name, "restarts"] for name in PAUSES)


def test_an_incident_records_that_its_job_has_continued():
    cluster = Cluster()
    for cluster.stepping, seconds in ((True, 10), (False, 40), (True, 3)):
        cluster.run(seconds)
    (resolved,) = cluster.changes("resolved")
    assert resolved.details.paused_s == pytest.approx(40, abs=1)
