"""The arithmetic by which copies of the state stay within one percent of the training's time."""

import pytest

from outrider.snapshots.copy_intervals import copy_cost_seconds, copy_interval, share_for_copies


@pytest.mark.parametrize(("free_seconds", "cost"), [(0.0, 3.25), (2.5, 0.75), (9.0, 0.25)])
def test_a_copy_costs_its_python_time_and_what_the_optimizer_waits(free_seconds, cost):
    assert copy_cost_seconds(3.0, free_seconds, 0.25) == cost


@pytest.mark.parametrize(("required", "share"), [(0.0, 0.01), (0.003, 0.007), (0.2, 0.005)])
def test_copies_get_what_required_work_leaves_and_at_least_half(required, share):
    assert share_for_copies(required) == pytest.approx(share)


@pytest.mark.parametrize(
    ("cost_seconds", "stay_seconds", "interval"),
    [
        (0.0, 0.0, 1),
        (0.019, 0.0, 1),
        (0.021, 0.0, 2),
        (0.09, 0.0, 8),
        (0.0, 8.0, 4),
        (0.021, 8.1, 8),
        (1e6, 0.0, 1024),
    ],
)
def test_the_interval_is_the_first_power_of_two_that_pays_for_a_copy_and_lets_it_stay(
    cost_seconds, stay_seconds, interval
):
    assert copy_interval(cost_seconds, stay_seconds, 2.0) == interval


def test_required_work_lengthens_the_interval():
    assert copy_interval(0.019, 0.0, 2.0, required_share=0.005) == 2
