"""The arithmetic by which the site counts a job's failures without progress."""

import pytest

from outrider.model.recovery.restart_budget import AttemptSteps, FailureCount, FirstStep


def until(step, seconds=100.0):
    """Return an attempt of one step in five seconds, so its last step is known to within two."""
    return AttemptSteps(step - round(seconds / 5), 50.0, step, 50.0 + seconds)


def counts(*attempts):
    """Return the count after each failure of a job without snapshots."""
    count = FailureCount()
    found = []
    for attempt, steps in enumerate(attempts, 1):
        count.add_failure(attempt, steps, -1, 0.0)
        found.append(count.failures)
    return found


@pytest.mark.parametrize(
    ("steps", "seconds", "uncertainty"),
    [(AttemptSteps(10, 50.0, 50, 70.0), 20, 11), (AttemptSteps(10, 50.0, 12, 50.5), 0.5, 11)],
)
def test_a_failures_step_is_known_to_within_one_step_and_five_seconds(steps, seconds, uncertainty):
    assert (steps.seconds, steps.uncertainty) == (seconds, uncertainty)


@pytest.mark.parametrize(
    ("attempts", "expected"),
    [
        pytest.param([until(200), until(202)], [1, 2], id="barely further"),
        pytest.param([until(200), until(203)], [1, 1], id="further"),
        pytest.param([until(200), until(100), until(202)], [1, 2, 3], id="not past the furthest"),
        pytest.param([until(200), until(100), until(203)], [1, 2, 1], id="past the furthest"),
        pytest.param([until(200), until(150, 595)], [1, 2], id="short"),
        pytest.param([until(200), until(150, 600)], [1, 1], id="ten minutes"),
        pytest.param([until(200), until(198, 600)], [1, 2], id="ten minutes, same step"),
        pytest.param([until(200), until(197, 600)], [1, 1], id="ten minutes, another step"),
        pytest.param([until(900), until(150, 600), until(160)], [1, 1, 1], id="a new series"),
        pytest.param([None, until(200)], [1, 2], id="nothing to compare with"),
        pytest.param([until(200), None, until(200, 600)], [1, 2, 3], id="no steps in between"),
        pytest.param([until(0, 0), until(2, 0.0)], [1, 1], id="from step 0"),
    ],
)
def test_progress_is_a_further_step_or_ten_minutes_that_end_elsewhere(attempts, expected):
    assert counts(*attempts) == expected


def test_an_attempt_counts_once():
    count = FailureCount()
    for attempt in (1, 1, 2, 2):
        count.add_failure(attempt, None, -1, 0.0)
    assert count.failures == 2


@pytest.mark.parametrize(
    ("seconds", "has_had_steps", "failures"), [(3599, False, 3), (3600, False, 1), (3600, True, 3)]
)
def test_an_hour_is_progress_only_for_a_job_that_has_never_reported_a_step(
    seconds, has_had_steps, failures
):
    count = FailureCount(failures=2)
    if has_had_steps:
        count.note_step(1, 10, 0.0)
    count.add_failure(2, None, -1, seconds)
    assert count.failures == failures


@pytest.mark.parametrize(
    ("committed", "step", "failures"), [(100, 100, 2), (100, 101, 0), (0, 0, 2)]
)
def test_only_a_snapshot_after_that_of_the_last_failure_resets_the_count(committed, step, failures):
    count = FailureCount()
    count.add_failure(1, None, committed, 0.0)
    count.add_failure(2, None, -1, 0.0)  # an unknown snapshot does not replace the known one
    count.note_snapshot(step)
    assert count.failures == failures


def test_the_first_step_of_the_newest_attempt_is_kept():
    count = FailureCount()
    for attempt, step, now in [(1, 5, 1.0), (2, 7, 2.0), (2, 8, 3.0)]:
        count.note_step(attempt, step, now)
    assert count.first_step == FirstStep(2, 7, 2.0)
