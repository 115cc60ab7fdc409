"""A report from the sums of the history is that of its single intervals."""

import random

import pytest
from witness_doubles import FLEET

from detectors.ledger.protocol import LedgerClock
from detectors.witness.history import files
from detectors.witness.history.job_time import UsageInterval
from detectors.witness.history.recorder import HistoryRecorder
from detectors.witness.history.report import JOB_ROWS_MAX, Period, site_report
from detectors.witness.history.sums import OTHER_JOBS
from detectors.witness.status.recent_state import RecentState

DAY = 86_400.0
FIRST = 20_000 * DAY


def team_of(job):
    return "vision" if job.endswith("7") else None


def jobs(seed, count, name):
    """Yield ten days of jobs: some train, some last for days, and some fail."""
    rng = random.Random(seed)
    for number in range(count):
        end = FIRST + rng.uniform(4, 9.9) * DAY
        seconds = rng.choice([600, 7000, 80_000, 3 * DAY]) * rng.random()
        job = {"job": f"{name}-{number}", "run": str(number), "id": str(number), "owner": "ada"}
        job["gpus"] = rng.randint(1, 8)
        yield UsageInterval(
            begin=end - seconds, end=end, use=rng.choice(["train", "unknown"]), **job
        )
        if rng.random() < 0.2:
            yield UsageInterval(begin=end, end=end + 1, use="restart", **job)


@pytest.fixture
def history(tmp_path):
    made = HistoryRecorder(RecentState(FLEET, LedgerClock()), LedgerClock(), tmp_path, 1e5)
    made.team_of = team_of
    return made


def sum_all(history):
    for _ in range(10):
        history.files.sum_a_day(FIRST + 11 * DAY, team_of)


async def reports(history, since, until):
    period = Period(site="s", nodes=1, since=since, until=until, records=[])
    rows = (await history.usage(since, until), await history.intervals(0))
    return [site_report(period, intervals, team_of) for intervals in rows]


def figures(report):
    shares = (report.total, *report.teams)
    names = ("gpu_hours", "lost_gpu_hours", "unknown_gpu_hours", "job_hours")
    return [
        *(getattr(share, name) for share in shares for name in names),
        *(column.trained_gpu_hours for column in report.columns),
    ]


@pytest.mark.parametrize("is_summed", [True, False], ids=["summed", "of an earlier release"])
@pytest.mark.parametrize(("since", "until"), [(0, 10), (3, 5.5), (5.01, 5.05)])
async def test_sums_give_the_figures_of_the_intervals(history, is_summed, since, until):
    intervals = list(jobs(1, 2500, "job"))
    history.files.write([*intervals[:-50], *intervals[:20]], [], b"[]")
    if is_summed:
        sum_all(history)
    history.files.write(intervals[-50:], [], b"[]")
    summed, single = await reports(history, FIRST + since * DAY, FIRST + until * DAY)
    assert figures(summed) == pytest.approx(figures(single), rel=1e-5)
    assert len(summed.jobs) == JOB_ROWS_MAX + 1 and summed.jobs[-1].name == OTHER_JOBS


async def test_the_tasks_of_an_array_are_one_row(history):
    for interval in (intervals := list(jobs(1, 6, "slurm"))):
        interval.sweep = "scan" if interval.run < "3" else ""
    history.files.write(intervals, [], b"[]")
    sum_all(history)
    for report in await reports(history, FIRST, FIRST + 10 * DAY):
        assert {row.name for row in report.jobs} == {"scan", "slurm-*"}


async def test_a_report_reads_no_single_interval_of_a_day_that_is_summed(history, monkeypatch):
    history.files.write(jobs(1, 300, "slurm"), [], b"[]")
    sum_all(history)
    rows, read = files._rows, []
    monkeypatch.setattr(
        files,
        "_rows",
        lambda path, *more: (read.append(path.name) or row for row in rows(path, *more)),
    )
    await history.usage(FIRST, FIRST + 10 * DAY)
    assert read and all(name.startswith("sums-") for name in read)
    read.clear()
    await history.usage(FIRST + 5 * DAY, FIRST + 5.1 * DAY)
    assert len({name for name in read if name.startswith("jobs-")}) == 2
