"""A copy holds the step that the device has finished, wherever the host is."""

import os
import random
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from device_steps import DEVICE, eventually

import outrider
from drills.accelerator import BACKEND, control
from drills.accelerator.schedule import Schedule
from outrider.sdk.copier import StateChangingError
from outrider.sdk.settings import Limits, RankIdentity, RunOptions
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.shard import read_shard

pytestmark = pytest.mark.real


class Job:
    """One rank with collectives, batch statistics, a scheduler and counts of steps on the host."""

    def __init__(self, folder: Path, stall_seconds: float = 3600.0, **options) -> None:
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
            plan=RunOptions(limits=Limits(stall_seconds=stall_seconds)),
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

    def copy(self, seconds: float = 5.0):
        """Return step and state of a copy that is made as the side thread makes it."""
        label = self.run.copier.copy("test", seconds=seconds)
        tree = read_shard(self.run.copier.area.view(label)).tree
        return label.step, _plain({key: tree[key] for key in ("model", "optimizer", "scheduler")})


def _plain(tree):
    if isinstance(tree, dict):
        return {key: _plain(one) for key, one in tree.items()}
    return tree.tolist() if isinstance(tree, torch.Tensor) else tree


def undisturbed(folder: Path, steps: int):
    job = Job(folder / "undisturbed")
    states = []
    with job.run:
        for _ in range(steps):
            job.step()
            torch.accelerator.synchronize()
            states.append(job.copy())
    return states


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


def test_no_schedule_of_host_and_device_gives_a_wrong_copy(tmp_path: Path) -> None:
    expected = undisturbed(tmp_path, 9)
    behind = 0
    for seed in range(40):
        chance = random.Random(seed)
        job = Job(tmp_path / str(seed))
        copies = []

        def perhaps_copy(job=job, chance=chance, copies=copies) -> None:
            if chance.random() < 0.4:
                try:
                    copies.append((job.copy(seconds=0.02), job.run.finished))
                except StateChangingError:
                    return

        with job.run:
            job.step()
            with Schedule(seed, steps_ahead=seed % 4) as schedule:
                for _ in range(8):
                    job.step(perhaps_copy)
                    schedule.step_ended()
                    perhaps_copy()
        for copy, finished in copies:
            assert copy == expected[copy[0]], f"seed {seed}"
            behind += copy[0] < finished
    assert behind >= 20


@pytest.mark.parametrize("ahead", [1, 3])
def test_a_step_that_an_abort_has_let_end_is_not_copied(tmp_path: Path, ahead: int) -> None:
    job = Job(tmp_path, stall_seconds=0.2)
    for _ in range(6):
        job.step()
    torch.accelerator.synchronize()
    dist.group.WORLD.communicator.is_cut = True
    for _ in range(ahead):
        job.step()
    eventually(lambda: job.run.copier.newest(5) and not job.run._device_steps.trusts(6))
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
