"""Figures and failures of a drill, from records and incidents."""

from typing import Any

import msgspec
import pytest

from detectors.ledger.protocol import StoredIncident
from drills.drill.report import CommittedSnapshot, DrillResult, Observations, measure
from drills.drill.single_faults import EXPECTATIONS
from drills.harness.training.records import RankAttempt, RunRecords, StepRecord
from testbed.stored_incidents import encoded

STEPS = 60


def run_of(
    attempts: dict[int, range], restored: int | None = None, changed_step: int | None = None
) -> RunRecords:
    """Return the records of two ranks; `attempts`: steps finished in each."""
    ranks = []
    for rank in range(2):
        held = {}
        for attempt, steps in attempts.items():
            written = RankAttempt(digest="d" if attempt == max(attempts) else None)
            for step in steps:
                loss = 1.0 / (step + 1) + rank + (0.5 if step == changed_step else 0.0)
                written.steps[step] = StepRecord(
                    step=step,
                    loss=loss.hex(),
                    samples=[step, rank],
                    end=100 + step * 0.1 + attempt,
                )
            if attempt > 1:
                written.restored_step = restored
                written.restored_t = 104.5
            held[attempt] = written
        ranks.append(held)
    return RunRecords(ranks=ranks)


def facts(
    confirmed: float | None = 103.1,
    fault: str = "job.rank_exit",
    response: str = "restart",
    *more: dict[str, Any],
) -> Observations:
    history = [{"t": 103.05, "event": "suspected"}]
    if confirmed is not None:
        history.append({"t": confirmed, "event": "confirmed"})
    incident = {
        "incident": "i",
        "fault": fault,
        "response": response,
        "subject": {"job": "drill"},
        "history": [*history, *more],
    }
    stored = StoredIncident(incident="i", state="confirmed", json=encoded(incident))
    snapshot = CommittedSnapshot(t=103.2, step=29, cause="emergency")
    return Observations(103.0, [], [stored], [snapshot], [])


def outcome_of(
    run: RunRecords, seen: Observations, fault: str = "kill", strict: bool = False
) -> DrillResult:
    return measure(
        DrillResult(fault=fault, description=""),
        EXPECTATIONS[fault],
        run,
        run_of({1: range(STEPS)}),
        seen,
        strict,
    )


GOOD = {1: range(30), 2: range(30, STEPS)}


def test_computes_figures_in_seconds_after_the_fault() -> None:
    result = outcome_of(run_of(GOOD, restored=29), facts())
    assert result.failures == [] and result.ok
    assert (result.detect_s, result.confirm_s, result.snapshot_s, result.load_s) == (
        0.05,
        0.1,
        0.2,
        1.5,
    )
    assert (
        result.lost_steps,
        result.steps_compared,
        result.loss_equal,
        result.digest_equal,
    ) == (0, 30, True, True)


@pytest.mark.parametrize(
    ("run", "seen", "strict", "complaint"),
    [
        (
            run_of(GOOD, restored=29),
            facts(confirmed=None),
            False,
            "job.rank_exit was not confirmed",
        ),
        (
            run_of(GOOD, restored=29),
            facts(fault="node.lost"),
            False,
            "job.rank_exit was not confirmed",
        ),
        (run_of(GOOD, restored=29), facts(confirmed=106.5), False, "confirmed after 3.50 s"),
        (run_of(GOOD, restored=29), facts(confirmed=105.0), True, "confirmed after 2.00 s"),
        (
            run_of({1: range(30), 2: range(27, STEPS)}, restored=26),
            facts(),
            False,
            "3 finished steps had to be run again",
        ),
        (run_of(GOOD, restored=29, changed_step=40), facts(), False, "losses or samples differ"),
        (
            run_of({1: range(50), 2: range(50, STEPS)}, restored=49),
            facts(),
            False,
            "only 10 steps could be compared",
        ),
        (run_of({1: range(STEPS)}), facts(), False, "restarted 0 times, not 1"),
    ],
    ids=[
        "not confirmed",
        "other fault",
        "far too late",
        "late and strict",
        "steps lost",
        "loss differs",
        "too few",
        "no restart",
    ],
)
def test_reports_each_unmet_expectation(
    run: RunRecords, seen: Observations, strict: bool, complaint: str
) -> None:
    result = outcome_of(run, seen, strict=strict)
    assert not result.ok
    assert any(complaint in failure for failure in result.failures), result.failures


def test_jitter_may_cause_a_suspicion_but_no_page() -> None:
    quiet = outcome_of(
        run_of({1: range(STEPS)}),
        facts(confirmed=None, fault="node.lost", response="watch"),
        "jitter",
    )
    assert quiet.ok, quiet.failures
    loud = outcome_of(
        run_of({1: range(STEPS)}), facts(fault="path.broken", response="page"), "jitter"
    )
    assert not loud.ok


@pytest.mark.parametrize(
    ("pace", "strict", "right"),
    [(1.1, True, True), (1.5, True, False), (1.5, False, True), (4.0, False, False)],
)
def test_allows_slower_steps_on_a_busy_machine_unless_strict(
    pace: float, strict: bool, right: bool
) -> None:
    run = run_of({1: range(STEPS)})
    for attempts in run.ranks:
        for number, step in attempts[1].steps.items():
            slower = msgspec.structs.replace(step, end=100 + (step.end - 100) * pace)
            attempts[1].steps[number] = slower
    result = outcome_of(
        run, facts(confirmed=None, fault="node.lost", response="watch"), "jitter", strict
    )
    assert result.ok is right, result.failures


def test_the_timeline_shows_actions_and_their_outcome() -> None:
    seen = facts(
        103.1,
        "job.rank_exit",
        "restart",
        {"t": 103.2, "event": "action", "action": "restart", "reason": "rank 3 ended"},
        {
            "t": 103.3,
            "event": "action_result",
            "action": "restart",
            "outcome": "done",
            "detail": {},
        },
        {"t": 103.4, "event": "first_step"},
    )
    texts = [text for _, text in outcome_of(run_of(GOOD, restored=29), seen).timeline]
    assert "job.rank_exit orders restart" in texts
    assert "job.rank_exit restart done" in texts
    assert "job.rank_exit a rank finished its first step" in texts
