"""Copies after each step: when they are made, what they leave out, and the end of the run."""

import itertools
import threading
from unittest import mock

import pytest
import torch
from sdk_fakes import until

import outrider
from collectors.agent.jobs.ranks import ProgressReporter
from outrider.protocol import progress_page
from outrider.protocol.area import EACH_STEP
from outrider.sdk import overhead
from outrider.sdk.devices import device
from outrider.sdk.save import writer_threads
from outrider.sdk.save.copier import UnverifiedStepError
from outrider.sdk.settings import Limits, RankIdentity, RunOptions
from outrider.snapshots.replicas import Holders
from outrider.snapshots.shard import read_shard

MASK = 600_000


class Loader:
    """Hands out its live counters."""

    def __init__(self):
        self.position = {"files": [{"offset": 0}], "read": torch.zeros(())}

    def state_dict(self):
        return self.position

    def read(self):
        self.position["files"][0]["offset"] += 1
        self.position["read"] += 1


class Job:
    def __init__(self, folder, world=1, **options):
        self.model = torch.nn.Linear(2, 2)
        self.model.register_buffer("mask", torch.ones(MASK))
        self.optimizer = torch.optim.SGD(self.model.parameters())
        self.loader = Loader()
        self.run = outrider.attach(
            model=self.model,
            optimizer=self.optimizer,
            data=self.loader,
            place=RankIdentity(root=folder, world=world, agent=str(folder / "no agent")),
            plan=RunOptions(
                save_every_steps=20, limits=Limits(stall_seconds=600, publish_seconds=0), **options
            ),
        )

    def copy_every(self, steps):
        self.run._parts.redundancy._on_compared(
            Holders(step=0, first=(0,), copied=frozenset({0}), every=steps)
        )

    def train(self, steps, accumulate=1):
        for _ in range(steps):
            self.loader.read()
            with self.run.step() as step:
                self.model(torch.ones(2)).sum().backward()
                if (step.number + 1) % accumulate == 0:
                    self.optimizer.step()

    def copied(self):
        label = self.run.copier.copy("test", seconds=60)
        return read_shard(self.run.copier.area.view(label)).tree


@pytest.fixture
def job(tmp_path, monkeypatch):
    monkeypatch.setattr(overhead, "FIRST_SECONDS", 600.0)
    found = Job(tmp_path)
    with found.run:
        yield found


@pytest.mark.parametrize(
    ("every", "accumulate", "steps"), [(1, 1, {14, 15}), (4, 1, {8, 12}), (2, 4, {11, 15})]
)
def test_the_last_two_steps_that_are_due_are_kept(job, every, accumulate, steps):
    job.copy_every(every)
    job.train(16, accumulate)
    job.run.close()
    assert set(job.run.copier.area.steps()) == steps


@pytest.mark.parametrize("options", [{"shards": 2}, {"always_copy": True}])
def test_the_first_steps_are_copied_before_the_ranks_are_compared(tmp_path, monkeypatch, options):
    monkeypatch.setattr(overhead, "FIRST_SECONDS", 600.0)
    job = Job(tmp_path, world=2, **options)
    with job.run:
        job.train(2)
        labels = job.run.copier.area.whole
        assert (0, EACH_STEP) in [(label.step, label.cause) for label in labels()]
        job.run._parts.redundancy._on_compared(Holders(step=0, first=(0, 0)))
        assert EACH_STEP not in [label.cause for label in labels()], (
            "the state has a replica after all"
        )


def test_a_periodic_snapshot_that_another_rank_leaves_out_is_no_failure(tmp_path):
    job = Job(tmp_path, world=2, shards=2)
    states = []
    job.run._side.notify_snapshot = lambda state, *_, **__: states.append(state)
    with job.run:
        job.train(19)
        with mock.patch.object(job.run.copier, "copy", side_effect=UnverifiedStepError):
            job.run._parts.saving.periodic._begin(19, frozenset({0, 1}), common=True)
        job.train(1)
        job.run.writer.wait()
    assert states == ["begin"]


def test_no_long_interval_is_chosen_before_a_step_was_timed(job):
    job.copy_every(1)
    job.train(1)
    job.run.close()
    assert job.run._parts.redundancy._info().every == 1


def test_a_large_buffer_is_copied_only_when_it_has_changed(job, monkeypatch):
    sizes = []
    launch = device.CpuDevice.launch

    def counted(self, pairs):
        pairs = list(pairs)
        sizes.extend(source.numel() for source, _ in pairs)
        launch(self, pairs)

    monkeypatch.setattr(device.CpuDevice, "launch", counted)
    for step in range(10):
        if step == 5:
            job.model.mask[-1] = 2
        job.train(1)
        assert job.copied()["model"]["main"]["mask"].equal(job.model.mask)
    assert sizes.count(MASK) == 4, "each of its two values into both halves"


def test_the_data_position_is_that_of_the_end_of_the_step(job):
    job.train(3)
    job.loader.read()
    assert job.copied()["data"] == {"files": [{"offset": 3}], "read": 3}


@pytest.mark.parametrize("busy", ["copier", "writer"])
def test_a_run_ends_only_when_its_threads_have_left_torch(job, monkeypatch, busy):
    """Else the process aborts when the interpreter ends, and a finished job counts as failed."""
    go_on = threading.Event()
    slow = (device.CpuDevice, "launch") if busy == "copier" else (writer_threads, "check_finite")
    monkeypatch.setattr(*slow, lambda *_: go_on.wait(60))
    if busy == "copier":
        job.copy_every(1)
    job.train(1 if busy == "copier" else 20)
    threading.Timer(0.3, go_on.set).start()
    job.run.close()
    assert go_on.is_set()


def test_the_record_of_each_step_is_reported_as_overhead(tmp_path, monkeypatch):
    days = itertools.count(step=86400)
    monkeypatch.setattr(overhead.time, "thread_time", lambda: next(days))
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters())
    place = RankIdentity(job="j", root=tmp_path)
    with outrider.attach(model=model, optimizer=optimizer, place=place) as run:
        for _ in range(3):
            with run.step():
                optimizer.step()
        budget = run._parts.training.budget
        assert budget.share > 1 and budget.required_share == 0


def test_a_step_carries_the_overhead_and_what_a_fault_would_cost(tmp_path, monkeypatch):
    def python_seconds(_):
        # The copier reads this clock too, and would be charged for a jump during a copy.
        return side_thread_seconds if threading.current_thread().name == "outrider-side" else 0.0

    monkeypatch.setattr(overhead, "FIRST_SECONDS", 600.0)
    monkeypatch.setattr(overhead, "python_seconds", python_seconds)
    monkeypatch.setenv("OUTRIDER_LOCAL_DIR", str(tmp_path))
    side_thread_seconds = 0.0
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters())
    (area := tmp_path / "area").touch()
    place = RankIdentity(root=tmp_path, copies=str(area))
    plan = RunOptions(limits=Limits(stall_seconds=600, publish_seconds=0))

    def reported():
        page = progress_page.ProgressReader(run._progress.memory)
        reporter = ProgressReporter({"node": "n1", "job": "j1", "rank": 0}, {}, 0.0)
        return reporter.update(page.trainer(), page.side(), 0.0)[0].data

    with outrider.attach(model=model, optimizer=optimizer, place=place, plan=plan) as run:
        run.continue_from(10)
        for number in range(10, 13):
            with run.step():
                optimizer.step()
            until(lambda number=number: run.copier.newest(number))
            side_thread_seconds += 1e6
            until(lambda: run._parts.training.budget.side_thread_seconds == side_thread_seconds)  # noqa: B023
        until(
            lambda: (
                reported().get("rank_risk_steps") == 0 and reported().get("node_risk_steps") == 3
            )
        )
        until(lambda: reported().get("overhead", 0) > 1)
