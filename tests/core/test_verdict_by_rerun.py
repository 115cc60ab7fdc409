"""A replay shows whether a GPU or the data spoiled a loss, and drains no healthy node."""

import math
from typing import Any

import msgspec
import pytest
from rerun_job import NODE, RANK, STEP, ReplayedJob

from detectors.core.rules.analysis.rerun_comparison import StepMetrics, compare
from detectors.witness.status.metrics import DecisionCounts
from detectors.witness.webhook_bodies import action_orders, action_row
from outrider.config.policy import FaultRule, Policy, ScopeRule
from outrider.incidents import Replace, RerunVerdict, State

FACTORS = pytest.mark.parametrize("factor", [math.nan, math.inf, 1e4])


def policy(**keys: Any) -> Policy:
    return Policy(**{"mode": "act", "verdict_by_replay": True, **keys})


def played(rules: Policy, *, by_gpu: bool, factor: float = math.nan, **job: Any) -> ReplayedJob:
    started = ReplayedJob(rules, **job)
    started.spoil(by_gpu=by_gpu, factor=factor)
    started.train(130 if math.isfinite(factor) else 90)
    return started


def still_open(job: ReplayedJob) -> list[str]:
    return [incident.fault for incident in job.cluster.council.open.values()]


@FACTORS
def test_another_result_drains_the_node_of_the_gpu_and_training_goes_on(factor: float) -> None:
    job = played(policy(), by_gpu=True, factor=factor)
    (verdict,) = job.verdicts()
    assert verdict.details.verdict == RerunVerdict(cause="hardware", sure=True, step=STEP)
    subject = verdict.subject
    assert (verdict.fault, subject.node, subject.gpu, subject.rank) == ("gpu.sdc", NODE, 0, RANK)
    (restart,) = job.restarts
    assert restart.replace == (Replace(slot=RANK, from_=NODE, to="n5"),)
    assert restart.resume.rule == "last_good" and not job.ordered("snapshot")
    assert job.taken_out() == [NODE] and not job.ordered("release") and not job.skipped
    assert still_open(job) == ["gpu.sdc"]
    loss = next(
        incident for incident in job.cluster.council.incidents.values() if incident.details.replay
    )
    assert (loss.state, loss.merged_into) == (State.RESOLVED, verdict.incident)


@FACTORS
def test_the_same_result_names_the_samples_and_skips_them(factor: float) -> None:
    job = played(policy(), by_gpu=False, factor=factor)
    (verdict,) = job.verdicts()
    assert verdict.fault == "job.bad_batch"
    assert verdict.details.verdict == RerunVerdict(cause="data", sure=True, step=STEP)
    assert f"rank {RANK} had the samples {STEP * 4 + RANK}" in verdict.explanation
    assert job.skipped == set(range(STEP, STEP + (4 if math.isfinite(factor) else 1)))
    assert len(job.restarts) == 2 and not job.taken_out() and not still_open(job)
    assert [action.node for action in job.ordered("release")] == [NODE]


def test_a_script_that_cannot_skip_gets_one_page_and_no_second_restart() -> None:
    job = played(policy(), by_gpu=False, can_skip=False)
    assert [action.incident for action in job.ordered("page")] == [job.verdicts()[0].incident]
    assert len(job.restarts) == 1 and still_open(job) == ["job.bad_batch"]


@FACTORS
@pytest.mark.parametrize("by_gpu", [True, False])
def test_a_job_that_is_not_deterministic_gets_a_doubt_and_no_drain(
    by_gpu: bool, factor: float
) -> None:
    job = played(policy(), by_gpu=by_gpu, factor=factor, noise=1e-4)
    (verdict,) = job.verdicts()
    cause = "hardware" if by_gpu else "data"
    assert verdict.details.verdict == RerunVerdict(cause=cause, sure=False, step=STEP)
    assert "not sure: the job is not deterministic" in verdict.explanation
    assert not job.taken_out() and [action.node for action in job.ordered("release")] == [NODE]


@pytest.mark.parametrize(
    "loss_of",
    [
        lambda rank, losses: sum(losses) / 4,
        lambda rank, losses: losses[rank] if rank >= 2 else None,
        lambda rank, losses: losses[rank] if rank >= 2 else 0.0,
    ],
    ids=["reduced", "pipeline", "pipeline that reports 0"],
)
def test_no_gpu_is_named_where_a_loss_depends_on_other_ranks(loss_of: Any) -> None:
    job = played(policy(), by_gpu=True, loss_of=loss_of)
    assert job.verdicts() and all(change.subject.node is None for change in job.verdicts())
    assert not job.taken_out()


def test_without_a_spare_the_replay_runs_in_place_and_is_not_sure() -> None:
    job = played(policy(), by_gpu=True, spares=0, can_skip=False)
    assert [restart.replace for restart in job.restarts] == [()]
    assert "not sure: no suspected slot ran on another node" in job.verdicts()[0].explanation
    assert not job.taken_out() and not job.ordered("release")


@pytest.mark.parametrize(
    "rules",
    [
        Policy(mode="act"),
        policy(jobs={"j1": ScopeRule(verdict_by_replay=False)}),
        policy(faults={"job.loss_nan": FaultRule(response="page")}),
    ],
)
def test_a_nan_only_pages_unless_the_policy_allows_a_replay(rules: Policy) -> None:
    job = played(rules, by_gpu=True)
    assert job.ordered("page") and not job.restarts and still_open(job) == ["job.loss_nan"]


def test_a_job_whose_ranks_report_no_figures_pages_as_without_replays() -> None:
    job = ReplayedJob(policy())
    job.reports_figures = False
    job.spoil(by_gpu=True)
    job.train(STEP + 20)
    assert len(job.ordered("page")) == 1 and not job.restarts


def test_a_replay_waits_for_its_approval() -> None:
    job = played(policy(mode="advise"), by_gpu=True)
    (refused,) = job.cluster.actions()
    assert refused.action == "restart" and refused.needs_approval
    job.cluster.command("approve", refused.incident)
    job.train(20)
    assert [change.fault for change in job.verdicts()] == ["gpu.sdc"]
    assert not job.taken_out() and job.cluster.actions()[-1].needs_approval


def test_the_limit_of_restarts_holds_for_the_skip() -> None:
    job = played(policy(job_restarts_max=1), by_gpu=False)
    refusals = [action.refused for action in job.cluster.actions() if action.refused]
    assert refusals == ["limit: j1 was restarted 1 times within 3600 s"]
    assert not job.skipped and "job.bad_batch" in still_open(job)


def test_a_job_that_does_not_go_back_gets_no_verdict() -> None:
    job = played(policy(), by_gpu=True, factor=1e4, goes_back=False)
    assert not job.verdicts() and not job.taken_out() and not still_open(job)
    assert [action.node for action in job.ordered("release")] == [NODE]


def test_the_next_leader_finishes_a_replay() -> None:
    job = ReplayedJob(policy())
    job.spoil(by_gpu=False)
    while not job.restarts:
        job.train(1)
    cluster = job.cluster
    cluster.change_leader()
    cluster.signal("job", job="j1", value=2, data={"slots": [[node, 0] for node in job.nodes]})
    job.train(40)
    assert job.skipped == {STEP} and [action.node for action in job.ordered("release")] == [NODE]


def test_the_order_reaches_the_spare_and_no_webhook_and_the_verdict_is_counted() -> None:
    job = played(policy(), by_gpu=True)
    (restart,) = job.ordered("restart")
    discard, *orders = action_orders(restart, {"j1": job.cluster.fleet.jobs[0]})
    assert discard.order.replay is None and discard.keep_seconds > orders[0].keep_seconds
    assert [order.nodes or order.to for order in orders] == [("n1", "n2", "n3", "n4"), "n5"]
    assert {(order.order.replay.first, order.order.fence) for order in orders} == {
        (STEP, restart.fence)
    }
    assert "replay" not in msgspec.json.decode(action_row(restart, None, 0.0).body)["data"]
    counts = DecisionCounts()
    for decision in job.cluster.out:
        counts.add_decision(decision, {})
    verdicts = [
        reading[1:]
        for reading in counts.readings()
        if reading[0] == "outrider_replay_verdicts_total"
    ]
    assert verdicts == [(("hardware", "true"), 1.0)]


@pytest.mark.parametrize(
    ("before", "after", "doubt"),
    [
        ({}, {}, "no valid metric"),
        ({1: {5: StepMetrics(2.0, None, "a")}}, {1: {5: StepMetrics(2.0, None, "b")}}, "samples"),
        ({1: {5: StepMetrics(2.0, None)}}, {1: {5: StepMetrics(math.nan, None)}}, "no valid"),
    ],
)
def test_another_result_needs_evidence_that_the_same_step_was_run(
    before: Any, after: Any, doubt: str
) -> None:
    before = {0: {5: StepMetrics(math.nan, None)}, **before}
    after = {0: {5: StepMetrics(2.0, None)}, **after}
    found = compare(before, after, onset=5, first_ranks={0}, size=len(after))
    assert found is not None and doubt in found.caveat and not found.ranks
