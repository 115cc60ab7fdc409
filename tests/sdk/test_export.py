"""A snapshot of sharded ranks, loaded by torch's own calls on other numbers of ranks.

The test runs this file as a program, which forks the ranks.
"""

import multiprocessing
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from drills.job import preload

SAVED_STEP = 2


@pytest.mark.real
@pytest.mark.parametrize("layout", ["fsdp2", "ddp"])
def test_torch_loads_an_exported_snapshot_on_one_two_and_three_ranks(tmp_path, layout):
    pytest.importorskip("torch")
    done = subprocess.run(
        [sys.executable, __file__, str(tmp_path), layout],
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    assert "1 ranks: 20 tensors equal" in done.stdout
    assert "3 ranks: 20 tensors equal" in done.stdout


def _start(rank, world, store):
    import torch
    import torch.distributed as dist

    torch.set_num_threads(1)
    torch.manual_seed(world)
    dist.init_process_group(
        "gloo", store=dist.FileStore(str(store), world), rank=rank, world_size=world
    )


def _model(layout, world):
    import torch
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from torch.nn.parallel import DistributedDataParallel

    model = torch.nn.Sequential(
        torch.nn.Linear(6, 5), torch.nn.LayerNorm(5), torch.nn.Linear(5, 1, bias=False)
    )
    if layout == "ddp":
        model = DistributedDataParallel(model)
    else:
        fully_shard(model, mesh=init_device_mesh("cpu", (world,)))
    # Two groups, in another order than the model's.
    groups = [
        {"params": list(model.parameters())[2:], "lr": 0.1},
        {"params": list(model.parameters())[:2]},
    ]
    return model, torch.optim.AdamW(groups)


def _whole(model, optimizer):
    """Return parameters and moments by name, gathered from all ranks."""
    from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict

    options = StateDictOptions(full_state_dict=True, cpu_offload=True)
    parameters, state = get_state_dict(model, optimizer, options=options)
    moments = {
        f"{name}.{key}": value
        for name, values in state.get("state", {}).items()  # empty except on rank 0
        for key, value in values.items()
    }
    return parameters | moments


def save(rank, world, folder, layout):
    """Train, and write a snapshot and, beside it, what it should contain."""
    import torch

    import outrider
    from outrider.sdk.settings import RankIdentity, RunOptions
    from outrider.snapshots.restore import newest_step

    _start(rank, world, folder / "store")
    model, optimizer = _model(layout, world)
    place = RankIdentity(job="j", root=folder / "snapshots", world=world, rank=rank, slot=rank)
    run = outrider.attach(
        model=model,
        optimizer=optimizer,
        place=place,
        plan=RunOptions(save_every_steps=SAVED_STEP + 1),
    )
    for _ in range(SAVED_STEP + 1):
        with run.step():
            model(torch.rand(4, 6)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    deadline = time.monotonic() + 60
    while newest_step(folder / "snapshots", "j") != SAVED_STEP:
        assert time.monotonic() < deadline
        time.sleep(0.01)
    run.close()
    whole = _whole(model, optimizer)
    if rank == 0:
        torch.save(whole, folder / "expected.pt")


def load(rank, world, folder, layout):
    """Load the exported snapshot as torch's documentation says, and compare."""
    import torch
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    _start(rank, world, folder / f"store-{world}")
    model, optimizer = _model("fsdp2", world)
    parameters, state = get_state_dict(model, optimizer)
    given = {"model": parameters, "optimizer": state}
    dcp.load(given, checkpoint_id=folder / "exported")
    set_state_dict(
        model,
        optimizer,
        model_state_dict=given["model"],
        optim_state_dict=given["optimizer"],
    )
    whole = _whole(model, optimizer)
    if rank == 0:
        expected = torch.load(folder / "expected.pt")
        assert whole.keys() == expected.keys()
        assert all(torch.equal(whole[name], expected[name]) for name in expected)
        assert [group["lr"] for group in optimizer.param_groups] == [0.1, 0.001]
        print(f"{world} ranks: {len(expected)} tensors equal", flush=True)


def _run(target, world, *arguments):
    context = multiprocessing.get_context("fork")
    ranks = [
        context.Process(target=target, args=(rank, world, *arguments)) for rank in range(world)
    ]
    for process in ranks:
        process.start()
    for child in ranks:
        child.join(120)
        child.kill()
    assert [process.exitcode for process in ranks] == [0] * world


def main():
    folder, layout = Path(sys.argv[1]), sys.argv[2]
    preload()
    _run(save, 2, folder, layout)
    command = [sys.executable, "-m", "outrider.cli.shell", "snapshots", "export", "--job", "j"]
    environment = os.environ | {"OUTRIDER_SNAPSHOTS": str(folder / "snapshots")}
    subprocess.run([*command, "--dcp", folder / "exported"], env=environment, check=True)
    for world in (1, 2, 3):
        _run(load, world, folder, layout)


if __name__ == "__main__":
    main()
