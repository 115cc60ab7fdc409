"""Slow jobs, slow ranks and slow loaders, by the times of steps."""

import random
from collections.abc import Callable

import msgspec
import pytest

from collectors.agent.jobs.ranks import ProgressReporter
from detectors.core.witness.engine import Engine
from drills.harness.core_cluster import Cluster, small_fleet
from outrider.config.policy import Policy
from outrider.protocol.cells import TrainerCell
from outrider.signals import Signal

STAGES = {"dp": ((0, 1), (2, 3), (4, 5), (6, 7))}


class Job:
    """Ranks on four nodes, judged by one witness."""

    def __init__(self, gpus: int = 1, groups: dict | None = None) -> None:
        fleet = small_fleet(gpus=gpus)
        job = msgspec.structs.replace(fleet.jobs[0], groups=groups or {})
        self.engine = Engine(msgspec.structs.replace(fleet, jobs=(job,)), Policy(), "w1", ("w1",))
        self.size, self.step, self.now, self.attempt = 4 * gpus, 0, 0.0, 1

    def run(self, steps: int, times: Callable[[int], dict]) -> set[tuple]:
        """Return what is suspected after more steps. `times`: the figures of a rank."""
        for self.step in range(self.step, self.step + steps):  # noqa: B020
            self.now += 1.0
            for rank in range(self.size):
                data = times(rank) | {"attempt": self.attempt}
                signal = Signal(
                    t=self.now, kind="step", job="j1", rank=rank, value=self.step, data=data
                )
                self.engine.observe(signal, self.now)
        self.step += 1
        found = self.engine.suspicions.by_key.values()
        return {
            (suspicion.fault, suspicion.subject.rank, suspicion.response)
            for suspicion in found
            if suspicion.verdict == "faulty"
        }


SLOW = {("job.straggler", None, "page")}


def test_rank_zero_that_has_always_waited_for_data_is_starved() -> None:
    waits, others = {"step_s": 0.6, "data_s": 0.4}, {"step_s": 0.998, "data_s": 0.002}
    assert Job().run(40, lambda rank: others if rank else waits) == {
        ("job.dataloader_stall", 0, "page")
    }


@pytest.mark.parametrize(
    "times",
    [
        lambda seconds: {"step_s": seconds, "data_s": 0.0},
        lambda seconds: {"step_s": 1.0, "data_s": 0.0, "pace_s": seconds},
    ],
    ids=["inside", "outside"],
)
def test_slower_gpus_show_wherever_the_host_waits_for_them(times) -> None:
    job = Job()
    assert job.run(40, lambda _: times(5.0)) == set()
    assert job.run(300, lambda _: times(8.0)) == SLOW, "it never becomes the usual pace"
    assert job.run(40, lambda _: times(5.0)) == set()


def test_a_job_that_waits_outside_its_steps_is_not_hung_within_one() -> None:
    cluster = Cluster()
    cluster.stepping = False
    for step in range(8):
        cluster.run(40)
        cluster.signal("step", job="j1", value=step, data={"step_s": 1.0, "data_s": 39.0})
    cluster.run(40)
    assert cluster.confirmed() == []


@pytest.mark.parametrize(("phase_ns", "pace_s"), [(1, 3.0), (12 * 10**9, None)])
def test_the_agent_sends_the_time_from_end_to_end(phase_ns: int, pace_s: float | None) -> None:
    reporter = ProgressReporter({"node": "n1", "job": "j1", "rank": 0}, {}, 0.0)
    for step, end, phase in ((1, 10, 1), (3, 16, phase_ns)):
        cell = TrainerCell(
            step=step, begin_ns=(end - 1) * 10**9, end_ns=end * 10**9, phase_ns=phase
        )
        data = reporter.update(cell, None, float(end))[0].data
    assert data.get("pace_s") == pace_s


def test_loaders_that_slow_down_on_all_ranks_are_a_loader_stall() -> None:
    cluster = Cluster()
    cluster.stepping = False
    for step in range(45):
        data = {"step_s": 2.0, "data_s": 0.01 if step < 25 else 3.0}
        cluster.run(2.0 + data["data_s"])
        for rank in range(4):
            cluster.signal("step", job="j1", rank=rank, value=step, data=data)
    assert [(change.fault, change.culprit) for change in cluster.changes("confirmed")] == [
        ("job.dataloader_stall", "data")
    ]


@pytest.mark.parametrize("other_seconds", [0.0, 3.0], ids=["only data", "half of it data"])
def test_loaders_of_half_of_the_ranks_are_one_fault_to_the_end(other_seconds: float) -> None:
    job, rng = Job(), random.Random(1)

    def times(rank: int) -> dict:
        pace = 4.0 + other_seconds * (0.8 if job.step % 2 else 1.1) + rng.uniform(-0.02, 0.02)
        return {"step_s": 1.0, "pace_s": pace, "data_s": 3.0 * (rank % 2)}

    usual = {"step_s": 1.0, "pace_s": 1.0, "data_s": 0.0}
    job.run(160, lambda _: usual)
    assert job.run(20, times) == {("job.dataloader_stall", None, "page")}
    for _ in range(200):
        assert job.run(1, times) == {("job.dataloader_stall", None, "page")}
    assert job.run(2, lambda _: usual) == set()


def test_a_lower_level_is_shown_and_a_slow_decay_pages_also_after_a_restart() -> None:
    job = Job()
    assert job.run(200, lambda _: {"step_s": 5.0}) == set()
    assert job.run(170, lambda _: {"step_s": 5.5}) == {("job.straggler", None, "watch")}
    job.attempt = 2
    assert job.run(600, lambda _: {"step_s": 5.5 + (job.step - 370) / 500}) == SLOW


def staged(slow: tuple[int, ...]) -> Callable[[int], dict]:
    return lambda rank: {
        "step_s": 2.0,
        "compute_s": (0.56 if rank >= 6 else 0.27) * (1.5 if rank in slow else 1.0),
    }


@pytest.mark.parametrize("slow", [(), (2,), (7,), (0, 5)])
def test_ranks_are_compared_with_those_of_their_stage(slow: tuple[int, ...]) -> None:
    job = Job(gpus=2, groups=STAGES)
    layout = {("job.straggler", None, "watch")}
    assert job.run(18, staged(slow)) == layout | {("job.straggler", rank, "page") for rank in slow}
    assert all(
        "GPU-hours a day" in suspicion.reason for suspicion in job.engine.suspicions.by_key.values()
    )
    assert job.run(8, staged(())) == layout


@pytest.mark.parametrize(("steps", "responses"), [(40, ["watch"]), (110, ["watch", "page"])])
@pytest.mark.parametrize("slow", [{"compute_s": 0.08}, {"data_s": 0.15}], ids=["work", "loader"])
def test_a_rank_of_short_steps_pages_only_once_it_has_been_slow_for_a_while(
    slow: dict, steps: int, responses: list[str]
) -> None:
    cluster = Cluster(small_fleet(gpus=1))
    cluster.stepping = False
    usual = {"attempt": 1, "step_s": 0.3, "pace_s": 0.3, "compute_s": 0.04, "data_s": 0.001}
    for step in range(steps + 30):
        for rank in range(4):
            data = usual | (slow if rank == 2 and 10 <= step < 10 + steps else {})
            cluster.signal("step", job="j1", rank=rank, value=step, data=data)
        cluster.run(0.3)
    changes = cluster.changes("confirmed")
    assert [(change.subject.rank, change.response) for change in changes] == [
        (2, x) for x in responses
    ]


def test_uneven_batches_blame_no_rank() -> None:
    job, rng = Job(gpus=2, groups=STAGES), random.Random(1)
    for _ in range(300):
        found = job.run(1, lambda _: {"step_s": 2.0, "compute_s": rng.uniform(0.5, 1.0)})
        assert all(response == "watch" for *_, response in found)


def reasons(job: Job) -> str:
    found = job.engine.suspicions.by_key.values()
    return " | ".join(suspicion.reason for suspicion in found if suspicion.verdict == "faulty")


def test_ranks_that_report_their_stage_are_compared_within_it() -> None:
    def times(slow: int | None) -> Callable[[int], dict]:
        return lambda rank: {
            "step_s": 1.0,
            "stage": 1 + rank // 2,
            "compute_s": (0.5 if rank >= 6 else 0.25) * (1.5 if rank == slow else 1.0),
        }

    job = Job(gpus=2)
    assert job.run(20, times(None)) == {("job.straggler", None, "watch")}
    assert "the layout is uneven: the stage of rank 6" in reasons(job)
    assert ("job.straggler", 2, "page") in job.run(36, times(2))
    assert "the likely cause is its GPU; that costs about 24 GPU-hours a day" in reasons(job)


@pytest.mark.parametrize(("work", "cause"), [(0.5, "a link"), (1.0, "more work, or all GPUs")])
def test_a_slow_job_is_told_its_likely_cause_and_its_cost(work: float, cause: str) -> None:
    job = Job()
    job.run(30, lambda _: {"step_s": 1.0, "compute_s": 0.5})
    assert job.run(30, lambda _: {"step_s": 2.0, "compute_s": work}) == SLOW
    assert f"the likely cause is {cause}" in reasons(job) and "48 GPU-hours" in reasons(job)


def test_the_best_pace_survives_a_restart_of_the_witness() -> None:
    before = Job()
    before.run(200, lambda _: {"step_s": 1.0})
    job = Job()
    job.step = before.step
    job.engine.recall(before.engine.memory(), 0.0)
    assert job.run(200, lambda _: {"step_s": 1.4}) == SLOW
