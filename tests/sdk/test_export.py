"""A snapshot of sharded ranks, loaded by torch's own calls on other numbers of ranks."""

import functools

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from sdk_fakes import until
from support.forked_attempts import attempt, start
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import outrider
from outrider.cli.shell import main
from outrider.snapshots.restore import newest_step

pytestmark = [pytest.mark.real, pytest.mark.filterwarnings("ignore")]

SAVED_STEP = 2


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["fsdp2", "ddp"])
def test_torch_loads_an_exported_snapshot_on_one_two_and_three_ranks(tmp_path, layout):
    def export(_):
        with pytest.raises(SystemExit, match=r"^0$"):
            main(["snapshots", "export", "--job", "job", "--dcp", f"{tmp_path}/exported"])

    _run(save, 2, tmp_path, layout)
    status, _, lines = attempt(tmp_path, export)
    assert status == 0, lines
    for world in (1, 2, 3):
        _run(load, world, tmp_path)


def _start(rank, world, store):
    torch.manual_seed(world)
    dist.init_process_group(
        "gloo", store=dist.FileStore(str(store), world), rank=rank, world_size=world
    )


def _model(layout, world):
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
    options = StateDictOptions(full_state_dict=True, cpu_offload=True)
    parameters, state = get_state_dict(model, optimizer, options=options)
    moments = {
        f"{name}.{key}": value
        for name, values in state.get("state", {}).items()  # empty except on rank 0
        for key, value in values.items()
    }
    return parameters | moments


def save(rank, world, folder, layout, _):
    """Train, and write a snapshot and, beside it, what it should contain."""
    _start(rank, world, folder / "store")
    model, optimizer = _model(layout, world)
    run = outrider.attach(model=model, optimizer=optimizer, save_every_steps=SAVED_STEP + 1)
    for _ in range(SAVED_STEP + 1):
        with run.step():
            model(torch.rand(4, 6)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    until(lambda: newest_step(folder / "snapshots", "job") == SAVED_STEP)
    run.close()
    whole = _whole(model, optimizer)
    if rank == 0:
        torch.save(whole, folder / "expected.pt")
    dist.barrier()


def load(rank, world, folder, _):
    """Load the exported snapshot as torch's documentation says, and compare."""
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
        assert whole.keys() == expected.keys() and len(expected) == 20
        assert all(torch.equal(whole[name], expected[name]) for name in expected)
        assert [group["lr"] for group in optimizer.param_groups] == [0.1, 0.001]
    dist.barrier()


def _run(target, world, folder, *arguments):
    waits = []
    for rank in range(world):
        train = functools.partial(target, rank, world, folder, *arguments)
        waits.append(start(folder, train, RANK=str(rank), WORLD_SIZE=str(world)))
    results = [wait() for wait in waits]
    assert not any(status for status, _, _ in results), results
