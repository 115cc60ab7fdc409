"""A copy holds the step that the device has finished, wherever the host is."""

import math
import os
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from device_steps import DEVICE, any_pause_is_a_stall, causes, eventually, in_thread, log_lines

import outrider
from drills.accelerator import BACKEND, control
from drills.accelerator.runtime import RUNTIME
from drills.accelerator.watchdog import ErrorHandling
from outrider.protocol.area import EACH_STEP
from outrider.sdk import overhead
from outrider.sdk.save import device_steps
from outrider.sdk.save.device_steps import DeviceSteps
from outrider.sdk.settings import Limits, RankIdentity, RunOptions
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.replicas import Holders
from outrider.snapshots.shard import read_shard
from testbed.sdk_schedules import plain, play_seeds

pytestmark = pytest.mark.real


class Job:
    """One rank with collectives, batch statistics, a scheduler and counts of steps on the host."""

    def __init__(self, folder: Path, save_every=None, **options) -> None:
        if not dist.is_initialized():
            dist.init_process_group(BACKEND, store=dist.HashStore(), rank=0, world_size=1)
        control.limit_launch_queue(10**6)
        os.environ["OUTRIDER_LOCAL_DIR"] = str(folder)
        torch.manual_seed(1)
        layers = (torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
        self.model = torch.nn.Sequential(*layers).to(DEVICE)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.1, **options)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        self.batch = torch.randn(4, 2).to(DEVICE)
        self.run = outrider.attach(
            model=self.model,
            optimizer=self.optimizer,
            scheduler=self.scheduler,
            place=RankIdentity(job="j", root=folder),
            plan=RunOptions(save_every_steps=save_every, limits=Limits(stall_seconds=3600)),
        )
        self.run.restore()

    def gradients(self) -> None:
        self.optimizer.zero_grad()
        (self.model(self.batch) - self.batch).square().sum().backward()
        dist.all_reduce(self.model[0].weight.grad)

    def step(self, in_the_end=lambda: None) -> None:
        with self.run.step():
            self.gradients()
            self.optimizer.step()
            self.scheduler.step()
            in_the_end()

    def copy_each_step(self) -> None:
        """Begin copies after each step, which the host's passes leave ample time for."""
        overhead.FIRST_SECONDS = 600.0
        self.run.copier.steps.free_seconds = lambda: 3600.0
        self.run._parts.redundancy._copies_survive_rank = lambda: True
        self.run._parts.redundancy._on_compared(
            Holders(step=0, first=(0,), copied=frozenset({0}), every=1)
        )

    def calm_steps(self, count: int) -> None:
        """Make steps, and wait for the copy of each."""
        for _ in range(count):
            self.step()
            eventually(lambda: self.run.copier.newest(self.run.finished))

    def halves(self) -> list:
        area = self.run.copier.area
        return [self.read(label) for label in reversed(area.whole())]

    def copy(self):
        """Return step and state of a copy that is made as the side thread makes it."""
        return self.read(self.run.copier.copy("test", seconds=120))

    def read(self, label):
        tree = read_shard(self.run.copier.area.view(label)).tree
        return label.step, plain({key: tree[key] for key in ("model", "optimizer", "scheduler")})


def undisturbed(folder: Path, steps: int):
    job = Job(folder / "undisturbed")
    states = []
    with job.run:
        for _ in range(steps):
            job.step()
            torch.accelerator.synchronize()
            states.append(job.copy())
    return states


@pytest.mark.slow(quick=["2"])
@pytest.mark.parametrize("ahead", [0, 1, 2, 3])
def test_the_step_before_a_hang_is_copied_wherever_the_host_is(tmp_path: Path, ahead: int) -> None:
    expected = undisturbed(tmp_path, 4)[3]
    job = Job(tmp_path)
    for _ in range(4):
        job.step()
    torch.accelerator.synchronize()
    dist.group.WORLD.communicator.is_cut = True
    for _ in range(ahead):
        job.step()
    copies = []
    job.step(lambda: copies.append(job.copy()))  # where a script reads its loss
    assert copies == [expected]


def test_no_schedule_of_host_device_copier_abort_and_kill_leaves_a_wrong_copy(tmp_path) -> None:
    counts, wrong = play_seeds(range(60), tmp_path)
    assert wrong == []
    assert not counts["hangs without their last step"]
    assert all(counts[name] >= 5 for name in ("copies behind the host", "aborts", "kills", "hangs"))


@pytest.mark.slow
def test_the_schedules_find_a_step_that_is_trusted_wrongly(tmp_path: Path) -> None:
    DeviceSteps.trusts = lambda *_: True
    assert play_seeds(range(20), tmp_path)[1]


@pytest.mark.slow(quick=["3"])
@pytest.mark.parametrize("ahead", [1, 3])
def test_a_hang_costs_no_copy_of_an_earlier_step_and_no_wait(tmp_path: Path, ahead: int) -> None:
    expected = undisturbed(tmp_path, 9)
    job = Job(tmp_path)
    job.copy_each_step()
    job.calm_steps(9)
    dist.group.WORLD.communicator.is_cut = True
    with control.counting_waits() as waits:
        for _ in range(ahead):
            job.step()
    assert job.copy() == expected[8]
    assert job.halves() == expected[7:]
    assert causes(waits) == {}


@pytest.mark.slow
def test_each_step_is_copied_when_a_device_catches_up(tmp_path: Path) -> None:
    expected = undisturbed(tmp_path, 12)
    job = Job(tmp_path)
    job.copy_each_step()
    job.calm_steps(9)
    holds = []
    for _ in range(3):
        holds.append(control.Hold())
        job.step()
    for step, hold in enumerate(holds, 9):
        hold.release()
        eventually(lambda step=step: job.run.copier.newest(step))
        assert job.halves() == expected[step - 1 : step + 1]


@pytest.mark.slow
def test_a_host_whose_device_has_overtaken_a_copy_waits_for_the_next(tmp_path: Path) -> None:
    expected = undisturbed(tmp_path, 14)
    job = Job(tmp_path)
    job.copy_each_step()
    job.calm_steps(9)
    with job.run.copier._lock:
        with control.Hold():
            job.step()
            job.step()
        torch.accelerator.synchronize()
    eventually(lambda: job.run.copier.newest(10))
    assert job.halves() == [expected[8], expected[10]]
    hold = control.Hold()
    job.step()
    waiting = in_thread(lambda: eventually(lambda: "polling" in causes(RUNTIME.waits.copy())))
    waiting.add_done_callback(lambda _: hold.release())
    job.step()
    assert waiting.done()
    job.calm_steps(1)
    assert job.halves() == expected[12:]


def test_the_optimizer_follows_a_copy_that_the_host_has_not_waited_for(tmp_path: Path) -> None:
    """The wait ends just after the copier has found the state unchanged."""
    expected = undisturbed(tmp_path, 3)
    job = Job(tmp_path)
    job.copy_each_step()
    job.calm_steps(2)
    (stream,) = job.run._device._streams.values()
    checked, moved = threading.Event(), threading.Event()
    copy = job.run.copier.copy_after_step
    job.run.copier.copy_after_step = lambda step, cause, launched: copy(
        step, cause, lambda: (checked.set(), moved.wait(), launched())
    )
    with control.Hold(stream._stream):
        job.step()
        checked.wait()
        job.run._parts.training.budget.credit_seconds = 0.0
        job.run._step_copier._copy_seconds = 10**6  # so the next step is not copied
        job.step()
        moved.set()
        control.settle()
    eventually(lambda: job.run.copier.newest(2))
    assert job.halves()[-1] == expected[2]


def test_a_copy_on_order_also_serves_as_the_copy_of_its_step(tmp_path: Path) -> None:
    job = Job(tmp_path)
    job.step()
    job.copy()
    job.run.copier.copy_after_step(0, EACH_STEP, lambda: None)
    job.run.copier.drop()
    assert job.run.copier.newest().step == 0


@pytest.mark.slow
def test_the_step_before_is_copied_while_a_periodic_snapshot_waits_for_a_hang(tmp_path) -> None:
    expected = undisturbed(tmp_path, 6)
    job = Job(tmp_path, save_every=6)
    for _ in range(5):
        job.step()

    def copy_in_hang():
        eventually(lambda: "polling" in causes(RUNTIME.waits.copy()))
        try:
            return job.copy()
        finally:
            hold.release()

    torch.accelerator.synchronize()
    hold = control.Hold()
    copied = in_thread(copy_in_hang)
    job.step()
    assert copied.result() == expected[4]
    assert job.halves() == expected[4:]


def test_a_step_that_the_watchdog_has_let_end_without_a_stall_is_not_copied(tmp_path) -> None:
    expected = undisturbed(tmp_path, 3)
    job = Job(tmp_path)
    job.copy_each_step()
    job.calm_steps(3)
    group = dist.group.WORLD
    group.communicator.is_cut = True
    job.step()
    group.watchdog._handling = ErrorHandling.ABORT
    group.watchdog.check(math.inf)
    torch.accelerator.synchronize()
    with pytest.raises(SnapshotError, match="ended after a stall or an error"):
        job.copy()
    job.run.end()
    assert job.halves() == expected[1:]


@pytest.mark.slow(quick=["1"])
@pytest.mark.parametrize("ahead", [1, 3])
def test_a_step_that_an_abort_has_let_end_is_not_copied(tmp_path: Path, ahead: int) -> None:
    job = Job(tmp_path)
    for _ in range(6):
        job.step()
    torch.accelerator.synchronize()
    dist.group.WORLD.communicator.is_cut = True
    for _ in range(ahead):
        job.step()
    steps = job.run._parts.training.device_steps
    with any_pause_is_a_stall(job.run):
        eventually(lambda: job.run.copier.newest(5) and not steps.trusts(6))
    dist.group.WORLD.abort()
    torch.accelerator.synchronize()
    with pytest.raises(SnapshotError, match="ended after a stall"):
        job.copy()
    with pytest.raises(dist.DistBackendError):
        job.step()
    assert job.run.copier.newest().step == 5


def test_later_steps_vouch_for_one_that_only_took_long(tmp_path: Path) -> None:
    expected = undisturbed(tmp_path, 6)[5]
    job = Job(tmp_path)
    for _ in range(3):
        job.step()
    with control.Hold():
        job.step()
        control.settle()
        job.run.copier.note_stall()
    torch.accelerator.synchronize()
    job.step()
    torch.accelerator.synchronize()
    with pytest.raises(SnapshotError, match="ended after a stall"):
        job.copy()
    job.step()
    torch.accelerator.synchronize()
    assert job.copy() == expected


def stalled_step(job: Job) -> None:
    """Make a step that the side thread takes for a stall, and that ends before the host's does."""
    hold = control.Hold()

    def stall() -> None:
        job.run.copier.note_stall()
        hold.release()
        torch.accelerator.synchronize()

    job.step(stall)
    eventually(
        lambda: job.run.copier._unverified and job.run.copier._unverified.step == job.run.finished
    )


def test_slow_steps_in_a_row_leave_a_copy_that_ranks_without_a_stall_have(tmp_path: Path) -> None:
    expected = undisturbed(tmp_path, 7)
    job = Job(tmp_path)
    job.copy_each_step()
    job.calm_steps(3)
    for step in (3, 4, 5):
        stalled_step(job)
        assert job.halves() == [expected[step - 1]]
    job.calm_steps(1)
    assert job.halves() == expected[5:]


def test_a_step_that_hangs_vouches_for_none(tmp_path: Path) -> None:
    """The group of this rank takes new collectives also after that of a peer was aborted."""
    expected = undisturbed(tmp_path, 3)
    job = Job(tmp_path)
    job.copy_each_step()
    job.calm_steps(3)
    stalled_step(job)
    dist.group.WORLD.communicator.is_cut = True
    job.step()
    control.settle()
    with pytest.raises(SnapshotError, match="ended after a stall"):
        job.copy()
    assert job.halves() == expected[2:]


def test_after_a_stall_the_host_lets_the_device_catch_up(tmp_path: Path, monkeypatch) -> None:
    expected = undisturbed(tmp_path, 5)[4]
    job = Job(tmp_path)
    for _ in range(3):
        job.step()
    torch.accelerator.synchronize()
    hold = control.Hold()
    clock = SimpleNamespace(sleep=lambda _: (hold.release(), torch.accelerator.synchronize()))
    monkeypatch.setattr(device_steps, "time", clock)
    job.step(job.run.copier.note_stall)
    job.step()
    hold.release()
    torch.accelerator.synchronize()
    assert job.copy() == expected


def test_a_slow_step_is_no_failed_snapshot(tmp_path: Path) -> None:
    lines = log_lines()
    job = Job(tmp_path, save_every=5)
    states = []
    job.run._side.notify_snapshot = lambda state, *_, **__: states.append(state)
    for _ in range(3):
        job.step()
    torch.accelerator.synchronize()
    with control.Hold():
        job.step()
        job.run.copier.note_stall()
    torch.accelerator.synchronize()
    job.step()
    assert job.run._parts.saving.snapshotter.copy("stall") is None
    assert set(states) <= {"protection"}
    (line,) = lines
    assert "snapshot of step 4 is left out: the last step ended after a stall" in line


def test_replays_of_a_captured_optimizer_count_as_steps(tmp_path: Path) -> None:
    job = Job(tmp_path, capturable=True)
    job.optimizer._warned_capturable_if_run_uncaptured = True
    for _ in range(3):
        job.step()
    graph = torch.accelerator.Graph()
    with torch.Stream(), graph:
        job.optimizer.step()
    for _ in range(4):
        with job.run.step():
            graph.replay()
    torch.accelerator.synchronize()
    step, state = job.copy()
    assert (step, state["optimizer"]["main"]["state"][0]["step"]) == (6, 7)
