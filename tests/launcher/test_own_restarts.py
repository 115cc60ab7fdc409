"""When the launchers count an attempt as progress, and when another attempt is useless."""

import pytest

from outrider.launcher.job_plan import JobPlan
from outrider.launcher.membership import Membership
from outrider.launcher.messages import Layout
from outrider.launcher.own_restarts import Failure, OwnRestarts, why_restart_is_useless
from outrider.launcher.slot_placement import SlotPlacement

MISSING = "ModuleNotFoundError: No module named 'flash_attn'"


def failure(ran_seconds=5.0, code=1, **fields):
    return Failure(t=0.0, decide_t=0.0, ran_seconds=ran_seconds, text="", code=code, **fields)


@pytest.mark.parametrize(
    ("last", "before", "expected"),
    [
        (failure(599.0), None, False),
        (failure(600.0), None, True),
        (failure(6000.0, trained=False), None, False),
        (failure(1000.0), failure(900.0), False),
        (failure(1000.0), failure(899.0), True),
        (failure(1000.0), failure(1100.0), False),
        (failure(1000.0), failure(1101.0), True),
    ],
)
def test_progress_is_ten_minutes_of_steps_that_end_at_another_time(last, before, expected):
    plan, members = JobPlan(job="j"), Membership("j")
    restarts = OwnRestarts(plan, members, SlotPlacement(plan, members, print), print)
    if before is not None:
        restarts.decide(before, Layout(attempt=1), 0.0)
    verdict = restarts.decide(last, Layout(attempt=2, restarts=2), 0.0)
    assert verdict.restarts == (1 if expected else 3)


@pytest.mark.parametrize(
    ("last", "before", "why"),
    [
        (failure(trained=False), None, ""),
        (failure(trained=False), failure(trained=False), "twice before the first step"),
        (failure(trained=False), failure(), ""),
        (failure(), failure(trained=False), ""),
        (failure(trained=False), failure(code=2, trained=False), ""),
        (
            failure(error=MISSING),
            failure(error=MISSING),
            "twice with an error that no restart cures",
        ),
        (failure(error=MISSING), failure(), ""),
        (failure(86400.0, error=MISSING), failure(error=MISSING), ""),
    ],
)
def test_only_the_same_early_failure_twice_ends_the_restarts(last, before, why):
    assert why_restart_is_useless(last, before).partition(" (")[0] == why
