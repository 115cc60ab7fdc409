"""Metrics of jobs from the signals of local ranks."""

import time
from collections.abc import Callable
from typing import Any

import pytest
from agent_site import Site
from support.launchers import until

from collectors.agent.jobs.job_metrics import ENDED_SECONDS, JOBS_MAX, JobMetrics
from outrider.protocol import progress_page
from outrider.signals import Signal
from testbed.fake_witness import AgentClient


class Bench:
    """Job metrics with a virtual clock."""

    def __init__(self) -> None:
        self.now = 0.0
        self.metrics = JobMetrics("n1", lambda: self.now)

    def observe(self, kind: str, value: Any, rank: int = 0, job: str = "j1", **data: Any) -> None:
        self.metrics.observe(
            Signal(
                t=self.now,
                kind=kind,
                value=value,
                job=job,
                rank=rank,
                node="n1",
                source="t",
                data={"attempt": 1, **data},
            )
        )

    def read(self, name: str, **labels: str) -> float | None:
        for family in self.metrics.families():
            for found, value in family.samples:
                if family.name == name.removesuffix("_total") and labels.items() <= found.items():
                    return value
        return None


def test_sums_time_by_phase_including_the_current_one() -> None:
    bench = Bench()
    for rank in (0, 1):
        bench.observe("phase", "init", rank)
    bench.now = 10.0
    bench.observe("phase", "train", 0)
    bench.now = 15.0
    assert bench.read("outrider_job_phase_seconds_total", phase="init") == 25.0
    assert bench.read("outrider_job_phase_seconds_total", phase="train") == 5.0
    assert bench.read("outrider_job_ranks", phase="init") == 1.0
    bench.observe("phase", "train", 0, situation="stalled")
    bench.now = 18.0
    bench.observe("process_exit", 0, 0)
    bench.now = 30.0
    assert bench.read("outrider_job_phase_seconds_total", phase="stalled") == 3.0
    assert bench.read("outrider_job_exits_total", outcome="good") == 1.0


def test_shows_lowest_step_and_slowest_times() -> None:
    bench = Bench()
    bench.observe("step", 7, 0, step_s=1.0, data_s=0.1, loss=2.0, tokens=100)
    bench.observe("step", 6, 1, step_s=2.0, data_s=1.5, loss=4.0, tokens=100)
    assert bench.read("outrider_job_step") == 6.0
    assert bench.read("outrider_job_step_seconds", part="step") == 2.0
    assert bench.read("outrider_job_step_seconds", part="data") == 1.5
    assert bench.read("outrider_job_loss") == 3.0
    assert bench.read("outrider_job_tokens_per_second") == 150.0
    assert bench.read("outrider_job_step_seconds", part="wait") is None


@pytest.mark.parametrize("bad", [float("nan"), float("inf"), "NaN"])
def test_non_finite_figure_does_not_affect_others(bad: Any) -> None:
    bench = Bench()
    bench.observe("step", 7, 0, step_s=1.0, data_s=0.5, loss=2.0, grad_norm=1.0, tokens=100)
    bench.observe("step", 7, 1, step_s=1.0, data_s=bad, loss=bad, grad_norm=1.0)
    assert repr(bench.read("outrider_job_loss")) == repr(float(bad))
    assert (
        bench.read("outrider_job_gradient_norm"),
        bench.read("outrider_job_step_seconds", part="data"),
    ) == (1.0, 0.5)
    assert bench.read("outrider_job_tokens_per_second") == 100.0


def test_new_attempt_resets_ranks_and_old_one_is_ignored() -> None:
    bench = Bench()
    bench.observe("step", 9, 0, step_s=1.0)
    bench.observe("step", 5, 0, step_s=1.0, attempt=2)
    bench.observe("step", 10, 1, step_s=1.0, attempt=1)
    assert bench.read("outrider_job_step") == 5.0
    assert bench.read("outrider_job_attempt") == 2.0


def test_counts_and_times_snapshots() -> None:
    bench = Bench()
    bench.observe("snapshot", 4, state="staged", cause="emergency", seconds=0.5)
    bench.observe("snapshot", 4, state="begin", cause="emergency")
    bench.now = 3.0
    bench.observe("snapshot", 4, state="committed", cause="emergency")
    bench.observe("snapshot", 4, state="begin", cause="unknown")
    assert bench.read("outrider_job_snapshots_total", state="committed", cause="emergency") == 1.0
    assert bench.read("outrider_job_snapshots_total", state="begin", cause="other") == 1.0
    assert bench.read("outrider_job_snapshot_step") == 4.0
    assert bench.read("outrider_job_snapshot_seconds", part="copy") == 0.5
    assert bench.read("outrider_job_snapshot_seconds", part="write") == 3.0


def test_bounds_number_of_jobs_and_removes_ended_ones() -> None:
    bench = Bench()
    for number in range(JOBS_MAX + 3):
        bench.now += 1.0
        bench.observe("process_exit", None, job=f"j{number}")
    (exits,) = (
        family for family in bench.metrics.families() if family.name == "outrider_job_exits"
    )
    assert len(exits.samples) == JOBS_MAX
    bench.now += ENDED_SECONDS + 1
    assert list(bench.metrics.families()) == []


@pytest.mark.real
def test_real_agent_serves_job_metrics(make_site: Callable[..., Site]) -> None:
    site = make_site()
    site.require_metrics_token()
    site.start()
    rank = AgentClient(site.socket)
    hello = {
        "hello": "rank",
        "job": "j1",
        "attempt": 3,
        "slot": 0,
        "rank": 0,
        "world": 2,
        "pid": 1,
        "copy_bytes": 10_000,
    }
    writer = progress_page.ProgressWriter(
        progress_page.open_progress_page(rank.request(hello)["progress"])
    )
    now = time.monotonic_ns()
    writer.set_phase("train", now)
    writer.end(7, now - 2_000_000_000, now, (2.5, *[float("nan")] * 6))
    site.witnesses[0].first("step")
    wanted = (
        'outrider_job_step{job="j1",node="n1"} 7.0',
        'outrider_job_attempt{job="j1",node="n1"} 3.0',
    )
    until(lambda: all(line in site.metrics() for line in wanted))
    text = site.metrics()
    assert 'outrider_job_ranks{job="j1",node="n1",phase="train"} 1.0' in text
    assert 'outrider_job_step_seconds{job="j1",node="n1",part="step"} 2.0' in text
    rank.close()


def test_overhead_and_steps_at_risk_are_those_of_the_worst_rank() -> None:
    bench = Bench()
    bench.observe("step", 1, 0)
    assert bench.read("outrider_job_overhead_ratio") is None
    assert bench.read("outrider_job_steps_at_risk") is None
    bench.observe("step", 2, 0, overhead=0.004, rank_risk_steps=2, node_risk_steps=0)
    bench.observe("step", 2, 1, overhead=0.009, rank_risk_steps=1, node_risk_steps=17)
    assert bench.read("outrider_job_overhead_ratio") == 0.009
    assert bench.read("outrider_job_steps_at_risk", lost="rank") == 2
    assert bench.read("outrider_job_steps_at_risk", lost="node") == 17


def test_the_many_jobs_of_one_user_do_not_displace_that_of_another() -> None:
    bench = Bench()
    bench.observe("step", 7, job="llm", step_s=1.0, user=1000)
    for number in range(2 * JOBS_MAX):
        bench.now += 1.0
        bench.observe("process_exit", 1, job=f"j{number}", user=1001)
    assert bench.read("outrider_job_step", job="llm") == 7


def test_two_users_jobs_of_one_name_have_their_own_series() -> None:
    bench = Bench()
    bench.observe("step", 3, job="llm", step_s=1.0, user=1001, attempt=9)
    bench.observe("step", 7, job="llm", step_s=1.0, user=1000)
    assert [bench.read("outrider_job_step", job=job) for job in ("llm", "llm@user-1000")] == [3, 7]


def test_an_agent_without_a_token_shows_no_job(make_site: Callable[..., Site]) -> None:
    site = make_site()
    site.start()
    rank = AgentClient(site.socket)
    rank.request({"hello": "rank", "job": "j1", "slot": 0, "rank": 0})
    rank.send({"event": {"kind": "step", "value": 7, "data": {"step_s": 1.0}}})
    site.witnesses[0].first("step")
    before = site.metrics()
    text = until(lambda: (text := site.metrics()) != before and text)
    rank.close()
    assert 'outrider_agent_slots{node="n1"} 1.0' in text and 'job="j1"' not in text
