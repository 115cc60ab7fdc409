"""The budget of a rank, and the steps that a fault would cost."""

import pytest

from outrider.sdk import overhead
from outrider.sdk.overhead import CheckInterval, OverheadBudget
from outrider.sdk.save.steps_at_risk import NewestSteps, steps_at_risk
from outrider.sdk.state.state_check import StateHolders
from outrider.snapshots.copy_intervals import copy_interval
from outrider.snapshots.holders import Holders


def train_with_copies(side_share: float, copy_seconds: float) -> tuple[OverheadBudget, int]:
    """Return the budget after 10,000 steps of 1 s, and the copies that it has paid for."""
    budget = OverheadBudget()
    copies = 0
    for second in range(10_000):
        budget.side_thread_seconds = side_share * second
        budget.settle(second)
        if copy_seconds <= budget.credit_seconds:
            budget.charge(copy_seconds)
            copies += 1
    return budget, copies


@pytest.mark.parametrize("side_share", [0.0, 0.002, 0.005])
def test_the_side_thread_and_the_copies_share_one_percent(side_share):
    budget, copies = train_with_copies(side_share, 0.1)
    assert copies == pytest.approx((overhead.FIRST_SECONDS + 100 - 1e4 * side_share) / 0.1, abs=1)
    assert budget.share == pytest.approx(0.01, rel=0.02)


def test_required_work_leaves_the_copies_half_of_the_budget_and_the_excess_is_shown():
    budget, copies = train_with_copies(0.03, 0.1)
    assert copies == pytest.approx((overhead.FIRST_SECONDS + 50) / 0.1, abs=1)
    assert budget.share == pytest.approx(0.035, rel=0.02)


def test_work_on_the_training_thread_is_reported_and_costs_no_copy(monkeypatch):
    clock = [0.0]
    monkeypatch.setattr(overhead.time, "thread_time", lambda: clock[0])

    def spend(seconds):
        clock[0] += seconds

    def end_of_step():
        spend(0.02)
        budget.exclude(lambda: spend(0.5))

    budget = OverheadBudget()
    idle = OverheadBudget()
    budget.reserve_seconds = idle.reserve_seconds = 100.0
    for second in range(1000):
        spend(0.4)  # the script's own
        budget.count(end_of_step)
        budget.settle(second)
        idle.settle(second)
    assert budget.share == pytest.approx(0.02, rel=0.01)
    assert (budget.credit_seconds, budget.required_share) == (idle.credit_seconds, 0.0)


def test_the_interval_of_several_ranks_allows_for_required_work():
    assert [copy_interval(0.03, 0.0, 1.0, share) for share in (0.0, 0.004, 1.0)] == [4, 8, 8]


def test_idle_time_earns_no_credit_beyond_the_reserve():
    budget = OverheadBudget()
    budget.reserve_seconds = 1.0
    for second in range(10_000):
        budget.settle(second)
    assert budget.credit_seconds == pytest.approx(overhead.FIRST_SECONDS + 1.0, abs=0.011)


def test_the_share_is_unknown_at_first_and_forgets_old_costs():
    budget = OverheadBudget()
    budget.settle(0.0)
    assert budget.share is None
    budget.charge_required(1.0)
    budget.settle(10.0)
    assert budget.share == pytest.approx(0.1)
    for second in range(11, 7200):
        budget.settle(second)
    assert budget.share < 1e-6


@pytest.mark.parametrize(("check_seconds", "pause"), [(0.0, 0.02), (0.0002, 0.05), (0.01, 0.1)])
def test_routine_checks_are_spaced_by_their_cost_within_bounds(check_seconds, pause):
    pace = CheckInterval(0.02)
    pauses = [pace.pause_seconds(number * check_seconds) for number in range(300)]
    assert pauses[-1] == pytest.approx(pause, rel=0.01)


SHARDED = Holders(step=0, first=(0, 1), copied=frozenset({0, 1}))
REPLICAS = Holders(step=0, first=(0, 0))


@pytest.mark.parametrize(
    ("found", "slot", "has_other_nodes", "newest", "expected"),
    [
        (SHARDED, 1, True, NewestSteps(50, 49, 32, 19), (1, 18)),
        (SHARDED, 1, True, NewestSteps(50, 49, -1, 19), (1, 31)),
        (SHARDED, 1, True, NewestSteps(50, -1, -1, -1), (51, 51)),
        (SHARDED, 1, True, NewestSteps(50, 48, 32, 50), (0, 0)),
        (Holders(), 0, True, NewestSteps(3, 3, -1, -1), (4, 4)),
        (REPLICAS, 0, True, NewestSteps(50, -1, -1, 19), (0, 0)),
        (REPLICAS, 0, False, NewestSteps(50, -1, -1, 19), (0, 31)),
        (REPLICAS, 1, False, NewestSteps(50, -1, -1, -1), (0, 0)),
    ],
    ids=[
        "with a partner",
        "the partner has taken nothing",
        "nothing is saved yet",
        "a snapshot is newest",
        "not compared yet",
        "replicas on other nodes",
        "replicas on one node",
        "another rank writes the snapshots",
    ],
)
def test_a_fault_costs_the_steps_since_the_newest_copy_that_survives_it(
    found, slot, has_other_nodes, newest, expected
):
    holders = StateHolders(slot, 2, differ=False)
    holders.found = found
    at_risk = steps_at_risk(newest, holders, slot=slot, world=2, has_other_nodes=has_other_nodes)
    assert at_risk == expected
