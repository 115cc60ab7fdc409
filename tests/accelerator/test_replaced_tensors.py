"""A tensor that the host has replaced ahead of a hung device is never copied as an older step."""

from pathlib import Path

import pytest
import torch
from device_steps import DEVICE

import outrider
from drills.accelerator import control
from outrider.sdk.save import launcher_area
from outrider.sdk.settings import Limits, RankIdentity, RunOptions
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.shard import read_shard

pytestmark = pytest.mark.real


class Job:
    def __init__(self, size: int = 2) -> None:
        self.model, self.average = (torch.nn.Linear(size, size).to(DEVICE) for _ in range(2))
        self.average.register_buffer("count", torch.zeros(2, device=DEVICE))
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self.batch = torch.ones(size, device=DEVICE)
        self.run = outrider.attach(
            model=self.model,
            optimizer=self.optimizer,
            extra=self.average,
            place=RankIdentity(job="j"),
            plan=RunOptions(limits=Limits(stall_seconds=3600)),
        )
        for _ in range(4):
            self.step()
        torch.accelerator.synchronize()

    def step(self, change: str = "") -> None:
        with self.run.step():
            self.model(self.batch).sum().backward()
            self.optimizer.step()
            self.change(change)

    def change(self, kind: str) -> None:
        weight = self.model.weight
        state = self.optimizer.state[weight]
        match kind:
            case "parameter":
                weight.data = weight.data + 1
            case "moment":
                state["exp_avg"] = state["exp_avg"] + 1
            case "count":
                state["step"] = state["step"] + 0
            case "state":
                self.optimizer.state[weight] = dict(state)
            case "average":
                self.average.weight.data = self.average.weight.data + 1
            case "buffer":
                self.average.count = self.average.count + 1


@pytest.mark.parametrize("kind", ["parameter", "moment", "count", "state", "average", "buffer"])
def test_a_replacement_in_the_next_step_refuses_the_copy(kind: str) -> None:
    job = Job()
    with control.Hold():
        job.step(kind)
        with pytest.raises(SnapshotError, match=r"after step 3 .* was replaced"):
            job.run.copier.copy("stall", seconds=120)
    assert job.run.copier.newest() is None


@pytest.mark.parametrize("goes_on", [False, True])
@pytest.mark.parametrize("kind", ["parameter", "moment", "average"])
def test_a_replacement_between_two_steps_refuses_the_copy(kind: str, goes_on: bool) -> None:
    job = Job()
    with control.Hold():
        job.change(kind)
        if goes_on:
            job.step()
        with pytest.raises(SnapshotError):
            job.run.copier.copy("stall", seconds=0.1)
    assert job.run.copier.newest() is None


@pytest.mark.parametrize("goes_on", [False, True])
def test_a_write_that_no_counter_shows_refuses_the_copy(goes_on: bool) -> None:
    job = Job()
    job.model.weight.data.add_(1)
    torch.accelerator.synchronize()
    with control.Hold():
        if goes_on:
            job.step()
        with pytest.raises(SnapshotError, match="without a step of an attached optimizer"):
            job.run.copier.copy("stall", seconds=120)


@pytest.mark.parametrize("kind", ["count", "state"])
def test_counts_that_were_replaced_earlier_are_copied_as_of_the_devices_step(kind: str) -> None:
    job = Job()
    job.step(kind)
    torch.accelerator.synchronize()
    with control.Hold():
        job.step()
        label = job.run.copier.copy("stall", seconds=120)
    state = read_shard(job.run.copier.area.view(label)).tree["optimizer"]["main"]["state"]
    assert (label.step, [moments["step"].item() for moments in state.values()]) == (4, [5, 5])


@pytest.mark.slow
@pytest.mark.parametrize("free_bytes", [1e6, 1e12])
def test_a_pause_pins_one_copy_and_only_if_it_fits(tmp_path: Path, free_bytes: float) -> None:
    launcher_area.free_bytes = lambda: free_bytes
    job = Job(1024)
    before = control.pinned_bytes()
    try:
        size_bytes = job.run.copier.copy("stall", seconds=120).length
    except SnapshotError:
        size_bytes = 0
    assert bool(size_bytes) == (free_bytes > 1e6)
    assert size_bytes <= control.pinned_bytes() - before <= 1.2 * size_bytes
