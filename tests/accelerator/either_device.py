"""The device of this run, the simulated one or CUDA's stub, and a job that trains on both."""

import os
from pathlib import Path

import stub_control
import torch
import torch.distributed as dist

import outrider
from drills.accelerator import BACKEND, DEVICE_TYPE, control
from outrider.sdk.settings import Limits, RankIdentity, RunOptions
from outrider.snapshots.shard import read_shard

KIND = "cuda" if stub_control.IS_LOADED else DEVICE_TYPE
Hold = stub_control.Hold if stub_control.IS_LOADED else control.Hold
fail = stub_control.fail if stub_control.IS_LOADED else control.fail


def join_group() -> None:
    backend = "nccl" if stub_control.IS_LOADED else BACKEND
    dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1)


def hang_collectives() -> None:
    if stub_control.IS_LOADED:
        stub_control.hang_collectives()
    else:
        dist.group.WORLD.communicator.is_cut = True


class CountingJob:
    """One rank whose weights are the number of its last step. They are copied, not computed."""

    def __init__(self, folder: Path, *, each_step: bool = False) -> None:
        os.environ["OUTRIDER_LOCAL_DIR"] = str(folder)
        self.model = torch.nn.Linear(256, 256, bias=False).to(KIND)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.0)
        self.model.weight.grad = torch.zeros_like(self.model.weight)
        self._values = [torch.full((256, 256), float(n)).pin_memory() for n in range(64)]
        (area := folder / "area").touch()
        self.run = outrider.attach(
            model=self.model,
            optimizer=self.optimizer,
            place=RankIdentity(job="j", root=folder, copies=str(area) if each_step else ""),
            plan=RunOptions(limits=Limits(stall_seconds=3600)),
        )
        self._count = 0

    def step(self, passes=lambda: None) -> None:
        with self.run.step():
            passes()
            if dist.is_initialized():
                dist.all_reduce(self.model.weight.grad)
            self.optimizer.step()
            with torch.no_grad():
                self.model.weight.copy_(
                    self._values[self._count % len(self._values)], non_blocking=True
                )
        self._count += 1

    def copy(self) -> tuple[int, set[float]]:
        """Return the step and the weights of a copy that is made as the side thread makes it."""
        label = self.run.copier.copy("test", seconds=60.0)
        tree = read_shard(self.run.copier.area.view(label)).tree
        return label.step, set(tree["model"]["main"]["weight"].flatten().tolist())
