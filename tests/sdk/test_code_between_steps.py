"""A fault in the code between two steps is warned of only if that code changes something."""

import pytest
import torch
import training_loops as loops
from training_loops import run_job

from outrider.sdk.state.change_history import ChangeWatch


def is_warned_of(unseen, changes):
    warnings = []
    watch = ChangeWatch(warnings.append)
    for step in range(max(unseen, *changes, 0) + 1):
        if step == unseen:
            watch.report_on_evidence("x", lambda history, now: history.fits(unseen, now), step)
        elif step in changes:
            watch.note_change(step, has_drawn=True)
    assert len(warnings) <= 1
    return bool(warnings)


@pytest.mark.parametrize("period", [1, 2, 3, 10, 25])
@pytest.mark.parametrize("turns", [2, 3, 5])
@pytest.mark.parametrize("first", ["0", "period - 1", "period"])
def test_each_turn_of_periodic_code_is_warned_of(period, turns, first):
    start = {"0": 0, "period - 1": period - 1, "period": period}[first]
    changes = range(start, start + turns * period, period)
    assert all(is_warned_of(unseen, changes) for unseen in changes)


@pytest.mark.parametrize("offset", [0, 9])
def test_steps_between_the_turns_are_not_warned_of(offset):
    changes = range(offset, 100, 10)
    assert all(is_warned_of(step, changes) == (step in changes) for step in range(20, 100))


def test_two_periods_and_a_late_beginning_are_warned_of():
    both = {*range(0, 600, 100), *range(0, 600, 150)}
    for changes in (both, range(1003, 1400, 100)):
        assert all(is_warned_of(unseen, changes) for unseen in changes)


def test_code_that_never_changes_anything_is_not_warned_of():
    assert not is_warned_of(7, [])


def only_logs(s):
    for epoch in range(s.run.next_step // loops.BATCHES, loops.EPOCHS):
        for batch in s.loader:
            s.step(batch)
        print(epoch)


def evaluates(period, draw=lambda: torch.rand(1)):
    def loop(s):
        for _ in s.run.epochs(loops.EPOCHS):
            for batch in s.loader:
                s.step(batch)
                if s.run.next_step % period == 0:
                    draw()

    return loop


@pytest.mark.slow(quick=["loop-5-False"])
@pytest.mark.real
@pytest.mark.parametrize(
    ("loop", "step", "is_exact"),
    [
        (only_logs, 6, True),
        (only_logs, 4, True),
        (evaluates(5, lambda: torch.ones(1)), 5, True),
        (evaluates(5), 2, True),
        (evaluates(5), 7, True),
        (evaluates(5), 5, False),
        (evaluates(5), 10, False),
        (evaluates(1), 3, False),
        (loops.by_division, 4, False),
    ],
)
def test_a_kill_between_steps_warns_only_if_the_training_differs(tmp_path, loop, step, is_exact):
    expected, _ = run_job(tmp_path / "plain", loop, "shuffled", attached=False)
    losses, lines = run_job(tmp_path / "job", loop, "shuffled", fault=("between steps", step))
    warnings = [line for line in lines if "restored step" not in line]
    assert (losses == expected, not warnings) == (is_exact, is_exact), warnings
