"""Whole processes on the simulated device: what is committed after a signal or an abort."""

import math
import os
import signal
import threading
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from device_steps import DEVICE, eventually, in_thread
from own_process import fork, run_ranks, status_of

import outrider
from drills.accelerator import BACKEND, control
from outrider.sdk.settings import Limits, RankIdentity, RunOptions
from outrider.snapshots.shard import read_shard

pytestmark = pytest.mark.real


class Counting:
    """A job whose weight is the number of its steps, unless a collective was aborted."""

    def __init__(self, folder: Path, every: int | None = None, **objects) -> None:
        if not dist.is_initialized():
            dist.init_process_group(BACKEND, store=dist.HashStore(), rank=0, world_size=1)
        os.environ["OUTRIDER_LOCAL_DIR"] = str(folder)
        self.model = torch.nn.Linear(1, 1, bias=False, device=DEVICE)
        self.model.weight.data.zero_()
        self.model.weight.grad = -torch.ones_like(self.model.weight)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1)
        rank = dist.get_rank()
        limits = Limits(stall_seconds=3600, publish_seconds=100)
        self.run = outrider.attach(
            model=self.model,
            optimizer=self.optimizer,
            place=RankIdentity(
                job="j", root=folder, slot=rank, rank=rank, world=dist.get_world_size()
            ),
            plan=RunOptions(save_every_steps=every, saves_at_end=True, limits=limits),
            **objects,
        )
        self.restored = self.run.restore()

    def steps(self, count: int, read: str = "never") -> None:
        for _ in range(count):
            with self.run.step():
                dist.all_reduce(torch.ones(1, device=DEVICE))
                if read == "before":
                    self.model.weight.item()
                self.optimizer.step()
                if read == "after":
                    self.model.weight.item()

    def cut(self) -> None:
        torch.accelerator.synchronize()
        dist.group.WORLD.communicator.is_cut = True


def committed(folder: Path) -> dict[int, dict]:
    """Return the tree of each committed step."""
    folders = (manifest.parent for manifest in folder.glob("j/step-*/MANIFEST.json"))
    shards = (read_shard(next(step_folder.glob("*.safetensors"))) for step_folder in folders)
    return {shard.facts["step"]: shard.tree for shard in shards}


def weights(folder: Path) -> dict[int, float]:
    return {
        step: tree["model"]["main"]["weight"].item() for step, tree in committed(folder).items()
    }


@pytest.mark.parametrize("read", ["before", "after", "never"])
def test_sigterm_in_a_hang_saves_the_last_step_of_the_device(tmp_path: Path, read: str) -> None:
    def script() -> None:
        job = Counting(tmp_path)
        job.steps(5, read)
        job.cut()
        progress = job.run._progress
        has_stopped = {
            "before": lambda: progress.in_flight == 5,
            "after": lambda: progress.progress_page.is_updating,
            "never": lambda: progress.finished == 6,
        }[read]
        in_thread(lambda: (eventually(has_stopped), os.kill(os.getpid(), signal.SIGTERM)))
        job.steps(2, read)
        torch.accelerator.synchronize()

    assert status_of(fork(script)) == 143
    assert weights(tmp_path) == {4: 5}


def test_a_process_that_survives_an_abort_commits_no_step_from_it(tmp_path: Path) -> None:
    os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "2"
    job = Counting(tmp_path)
    job.steps(5)
    job.cut()
    job.steps(1)
    job.run.copier.copy("stall", seconds=100)
    dist.group.WORLD.watchdog.check(math.inf)
    torch.accelerator.synchronize()
    with pytest.raises(dist.DistBackendError), job.run:
        job.steps(1)
    assert weights(tmp_path) == {4: 5}


def test_replays_of_a_graph_are_saved_under_their_own_steps(tmp_path: Path) -> None:
    def script() -> None:
        job = Counting(tmp_path, every=8)
        job.steps(3)
        graph = torch.accelerator.Graph()
        with torch.Stream(), graph:
            job.optimizer.step()
        for _ in range(17):
            with job.run.step():
                graph.replay()
            job.run.writer.wait()
        torch.accelerator.synchronize()
        os.kill(os.getpid(), signal.SIGTERM)
        threading.Event().wait()

    assert status_of(fork(script)) == 143
    found = weights(tmp_path)
    assert found.keys() >= {15, 19}
    assert found == {step: step + 1 for step in found}


def test_a_scaler_is_read_when_the_device_has_updated_it(tmp_path: Path) -> None:
    scaler = torch.amp.GradScaler(DEVICE)
    job = Counting(tmp_path, every=5, scaler=scaler)
    for number in range(5):
        with job.run.step():
            job.optimizer.zero_grad()
            scaler.scale(-job.model.weight.sum()).backward()
            scaler.step(job.optimizer)
            if number == 4:
                threading.Timer(0.2, control.Hold().release).start()
            scaler.update()
    job.run.writer.wait()
    assert committed(tmp_path)[4]["scaler"]["main"]["_growth_tracker"] == 5


def test_ranks_restore_in_a_group_that_was_made_without_a_backend(tmp_path: Path) -> None:
    def start(expected: int | None) -> None:
        job = Counting(tmp_path)
        assert job.restored == expected
        if expected is None:
            job.steps(2)
            job.run.copier.copy("test", seconds=0)
            eventually(lambda: job.run._parts.saving.holders.found.step >= 1)
        job.run.close()
        dist.barrier(device_ids=[dist.get_rank()])

    assert run_ranks(tmp_path, 2, lambda _: start(None), backend=None) == [0, 0]
    assert run_ranks(tmp_path, 2, lambda _: start(1), backend=None) == [0, 0]
