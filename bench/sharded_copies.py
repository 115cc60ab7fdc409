"""Measure what saving a sharded state costs the training thread, beside torch's checkpoint.

    python bench/sharded_copies.py [MIB] [STEPS]

One rank trains a model whose parameters and moments are DTensors of MIB in all (384), with a copy
after each step (`outrider.sdk.save.step_copier`). In the same process it then saves the same state
with `torch.distributed.checkpoint.async_save`. Printed are the times that each holds the training
thread. Exit status 1 if the SDK's median is above 0.05 of `async_save`'s, or if
a periodic snapshot holds it for more than half as long as `async_save`.
"""

import os
import platform
import shutil
import statistics
import sys
import tempfile
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.distributed.fsdp import fully_shard

import outrider
from outrider.sdk.save.step_copier import StepCopier
from outrider.sdk.settings import RankIdentity, RunOptions
from outrider.snapshots.restore import newest_step

LIMIT_SHARE = 0.05
LIMIT_PERIODIC = 0.5
WIDTH = 1024
SAVES = 7


def main() -> int:
    mib = int(sys.argv[1]) if len(sys.argv) > 1 else 384
    steps = int(sys.argv[2]) if len(sys.argv) > 2 else 60
    torch.set_num_threads(1)
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0", "RANK": "0", "WORLD_SIZE": "1"}
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    layers = max(1, mib * 2**20 // (3 * 4 * WIDTH * WIDTH))
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(layers)))
    fully_shard(model, mesh=dist.init_device_mesh("cpu", (1,)))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    folder = Path(tempfile.mkdtemp(dir="/dev/shm"))
    try:
        run = outrider.attach(
            model=model,
            optimizer=optimizer,
            place=RankIdentity(root=folder / "snapshots"),
            plan=RunOptions(),
        )
        copier = StepCopier(run.copier, run._parts.training.budget)
        copier.thread.start()
        run._parts.redundancy.step_copier = copier
        held, step_time = train(run, model, optimizer, steps)
        newest = run.copier.newest()
        assert newest is not None and newest.step >= run.finished - 1, "the copies are missing"
        run.close()
        stalls = periodic_stalls(model, optimizer, folder / "periodic")
        saves = [async_save(model, optimizer, folder / f"dcp-{number}") for number in range(SAVES)]
    finally:
        shutil.rmtree(folder)
    dist.destroy_process_group()
    print(f"{platform.machine()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
    print(f"{newest.length / 2**20:.0f} MiB, {layers} layers, steps of {step_time:.0f} ms")
    median = statistics.median(held)
    other = statistics.median(saves)
    worst = sorted(held)[int(0.95 * len(held))]
    print(f"with a copy after each step: median {median:.3f} ms, 95 % below {worst:.3f} ms a step")
    print(f"dcp.async_save: median {other:.0f} ms; ratio {median / other:.5f}")
    stall = statistics.median(stalls)
    print(
        f"periodic snapshot: median {stall:.0f} ms, longest {max(stalls):.0f} ms; "
        f"ratio {stall / other:.2f}"
    )
    return int(median > LIMIT_SHARE * other or stall > LIMIT_PERIODIC * other)


def periodic_stalls(model, optimizer, folder):
    """Return the milliseconds that periodic snapshots held the training thread."""
    stalls = []
    identity = RankIdentity(root=folder)
    with outrider.attach(
        model=model, optimizer=optimizer, place=identity, save_every_steps=1
    ) as run:
        for _ in range(SAVES):
            with run.step():
                optimizer.step()
                began = time.perf_counter()
            stalls.append(1e3 * (time.perf_counter() - began))
            run.writer.wait()
            assert newest_step(folder, identity.job) == run.finished
    return stalls


def train(run, model, optimizer, steps):
    """Return the milliseconds that the SDK held the training thread in each step, and a step's."""
    inputs = torch.randn(64, WIDTH)
    held, times = [], []
    moving = run._steps._begin_update

    def timed_moving():
        began = time.perf_counter()
        moving()
        waits.append(time.perf_counter() - began)

    run._steps._begin_update = timed_moving
    for _ in range(steps):
        waits: list[float] = []
        start = time.perf_counter()
        with run.step():
            begun = time.perf_counter()
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
            ending = time.perf_counter()
        end = time.perf_counter()
        held.append(1e3 * (begun - start + sum(waits) + end - ending))
        times.append(1e3 * (end - start))
    return held[5:], statistics.median(times)


def async_save(model, optimizer, folder):
    """Return the milliseconds until the training could continue."""
    began = time.perf_counter()
    weights, moments = get_state_dict(model, optimizer)
    future = dcp.async_save({"model": weights, "optimizer": moments}, checkpoint_id=str(folder))
    held = 1e3 * (time.perf_counter() - began)
    future.result()
    shutil.rmtree(folder)
    return held


if __name__ == "__main__":
    sys.exit(main())
