"""Processor time of the SDK's threads beside a GPU, for the tensors of a 70B model with FSDP2.

    make env-cuda
    LD_PRELOAD=$PWD/.venv-cuda/stub/libcuda.so.1 .venv-cuda/bin/python bench/sdk_threads.py

The 723 parameters and their two moments are tiny, so the time is that of the calls alone. Over the
stub it does not include what a real driver takes for them.
"""

import statistics
import tempfile
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor, Shard

import outrider
from outrider.sdk.settings import Limits, RankIdentity, RunOptions

PARAMETERS = 723
COPIES = 12
IDLE_SECONDS = 10.0


def main(folder: Path) -> None:
    """Copy the state after some steps as one rank of two, then leave the side thread alone."""
    dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=2)
    mesh = dist.init_device_mesh("cuda", (2,))

    def part() -> DTensor:
        return DTensor.from_local(torch.empty(4, 8, device="cuda"), mesh, [Shard(0)])

    model = torch.nn.ParameterList(torch.nn.Parameter(part()) for _ in range(PARAMETERS))
    optimizer = torch.optim.AdamW(model.parameters())
    for parameter in model:
        moments = {"exp_avg": part(), "exp_avg_sq": part()}
        optimizer.state[parameter] = {"step": torch.tensor(1.0), **moments}
    (folder / "area").touch()
    identity = RankIdentity(job="bench", root=folder, copies=str(folder / "area"))
    plan = RunOptions(limits=Limits(stall_seconds=600))
    with outrider.attach(model=model, optimizer=optimizer, place=identity, plan=plan) as run:
        copier, side = (time.pthread_getcpuclockid(t.ident) for t in (run._step_copier, run._side))
        seconds = []
        for number in range(COPIES):
            began = time.clock_gettime(copier)
            with run.step():
                optimizer.step()
            while not run.copier.newest(number):
                time.sleep(0.05)
            seconds.append(time.clock_gettime(copier) - began)
        began = time.clock_gettime(side)
        time.sleep(IDLE_SECONDS)
        share = (time.clock_gettime(side) - began) / IDLE_SECONDS
    print(f"a copy of {3 * PARAMETERS} tensors: median {statistics.median(seconds) * 1e3:.0f} ms")
    print(f"side thread: {share:.2%} of the time")
    dist.destroy_process_group()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        main(Path(name))
