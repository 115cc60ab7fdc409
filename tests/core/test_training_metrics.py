"""Loss, learning rate and snapshots of a live job: what is a fault, and what is not."""

from typing import Any

import pytest

from drills.harness.core_cluster import Cluster


def confirmed(*events: tuple[str, int, dict[str, Any]]) -> list[tuple[str, str]]:
    """Return (fault, response) of all incidents after signals (kind, step, data) of one job."""
    cluster = Cluster()
    cluster.stepping = False
    cluster.run(1)
    for kind, step, data in events:
        cluster.signal(kind, job="j1", value=step, data=data)
        cluster.run(0.1)
    return [(change.fault, change.response) for change in cluster.changes("confirmed")]


def steps(first: int, losses: list[Any], **data: Any) -> list[tuple[str, int, dict[str, Any]]]:
    """Return a step for each loss; None: a step without one."""
    return [
        ("step", number, {"step_s": 0.1, **data, **({} if loss is None else {"loss": loss})})
        for number, loss in enumerate(losses, first)
    ]


def noisy(count: int, level: float = 2.5, digits: int = 6) -> list[float]:
    return [round(level + (number * 7 % 5) / 200, digits) for number in range(count)]


LOSSES = {
    "reported each tenth step": [2.5 - n / 100 if n % 10 == 0 else None for n in range(100)],
    "repeated until the next report": [2.5 - n // 10 / 100 for n in range(100)],
    "reported in one digit": [2.5] * 60,
    "of bfloat16, which has few values": [2.5 + (n // 9 % 2) / 64 for n in range(80)],
    "that falls fast in the beginning": [3 + 8 / (1 + n) for n in range(60)],
}


@pytest.mark.parametrize("losses", LOSSES.values(), ids=LOSSES.keys())
def test_ordinary_loss_opens_no_incident(losses: list[Any]) -> None:
    assert confirmed(*steps(0, losses)) == []


BAD_LOSSES = {
    "equal in all its digits": ([*noisy(20), *[2.481234] * 6], "job.loss_stagnant"),
    "missing after it was always there": ([*noisy(20), None, None], "job.loss_nan"),
    "of exactly 0 after real ones": ([*noisy(20), 0.0, 0.0, 0.0], "job.loss_nan"),
}


@pytest.mark.parametrize(("losses", "fault"), BAD_LOSSES.values(), ids=BAD_LOSSES.keys())
def test_bad_loss_is_paged(losses: list[Any], fault: str) -> None:
    assert confirmed(*steps(0, losses)) == [(fault, "page")]


def test_nan_at_the_same_step_in_two_attempts_is_blamed_on_the_data() -> None:
    cluster = Cluster()
    cluster.stepping = False
    cluster.run(1)
    for attempt in (1, 2):
        for _, step, data in steps(0, [*noisy(10), float("nan")]):
            cluster.signal("step", job="j1", value=step, data={**data, "attempt": attempt})
    found = cluster.changes("confirmed")
    assert [(change.fault, change.culprit) for change in found] == [
        ("job.loss_nan", "app"),
        ("job.loss_nan", "data"),
    ]


def snapshot(step: int, state: str, **data: Any) -> tuple[str, int, dict[str, Any]]:
    return ("snapshot", step, {"state": state, **data})


def schedule(first: int, last: int, rate: Any) -> list[tuple[str, int, dict[str, Any]]]:
    return [("step", n, {"step_s": 0.1, "lr": rate(n)}) for n in range(first, last)]


RATES = {
    "warm-up of ten steps": lambda n: min(n, 10) * 1e-5,
    "decay to 0 in thirty steps": lambda n: max(0, 30 - n) * 1e-6,
    "constant": lambda _n: 1e-4,
}


@pytest.mark.parametrize("rate", RATES.values(), ids=RATES.keys())
@pytest.mark.parametrize("restored", [2, 10, 24])
def test_resume_within_a_short_schedule_is_no_mismatch(rate: Any, restored: int) -> None:
    resume = [snapshot(restored, "restored"), *schedule(restored + 1, 40, rate)]
    assert confirmed(*schedule(0, 26, rate), *resume) == []


@pytest.mark.parametrize("rate", [0.0, 1e-7, 1e-3])
def test_learning_rate_of_another_schedule_is_a_mismatch(rate: float) -> None:
    resume = [snapshot(25, "restored"), *schedule(26, 30, lambda _n: rate)]
    assert confirmed(*schedule(0, 26, RATES["constant"]), *resume) == [
        ("job.resume_mismatch", "page")
    ]


def test_resume_from_an_early_snapshot_may_have_its_higher_loss() -> None:
    losses = [3 + 8 / (1 + n / 5) for n in range(60)]
    again = [snapshot(20, "restored"), *steps(21, losses[21:])]
    assert confirmed(*steps(0, losses), *again) == []


def test_older_snapshot_is_restored_where_the_newest_is_damaged() -> None:
    saved = [snapshot(100, "committed"), snapshot(200, "committed")]
    damaged = snapshot(200, "failed", cause="restore")
    assert confirmed(*saved, damaged, snapshot(100, "restored")) == [
        ("job.snapshot_failed", "page")
    ]


def test_new_run_under_the_name_of_a_finished_job_may_begin_at_step_0() -> None:
    cluster = Cluster()
    cluster.stepping = False
    cluster.run(1)
    for kind, step, data in (*steps(0, noisy(30)), snapshot(24, "committed")):
        cluster.signal(kind, job="j1", value=step, data=data)
    for rank in range(4):
        cluster.signal("process_exit", job="j1", rank=rank, value=0)
    cluster.signal("job", job="j1", value=1)
    for _, step, data in steps(0, noisy(10, level=9.0)):
        cluster.signal("step", job="j1", value=step, data=data)
    assert cluster.confirmed() == []


def test_a_nan_after_steps_without_a_report_names_the_last_finite_one() -> None:
    cluster = Cluster()
    cluster.stepping = False
    cluster.run(1)
    for step, loss in ((5, 2.0), (14, 1.9), (23, "NaN")):
        cluster.signal("step", job="j1", value=step, data={"loss": loss})
    (found,) = cluster.changes("confirmed")
    assert "step 23 or before (it was last seen finite at step 14)" in found.explanation
