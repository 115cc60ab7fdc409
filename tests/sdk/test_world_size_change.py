"""A snapshot of DDP, FSDP2 or HSDP continues on another number of ranks."""

import pytest
import torch
import torch.distributed as dist
from support.forked_attempts import start
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torchdata.stateful_dataloader import StatefulDataLoader

import outrider
from outrider.cli.shell import main

pytestmark = pytest.mark.real

SAMPLES = 96


def network():
    nn = torch.nn
    return nn.Sequential(nn.Linear(1, 7), nn.LayerNorm(7), nn.Dropout(), nn.Linear(7, 1))


def whole(tensor):
    return (tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor).tolist()


def training(layout, rank, world, store, steps):
    def train(record):
        dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=world)
        torch.manual_seed(world)
        model = module = network()
        if layout == "ddp":
            model = torch.nn.parallel.DistributedDataParallel(model)
        elif layout == "hsdp":
            names = ("replicate", "shard")
            fully_shard(model, mesh=init_device_mesh("cpu", (2, world // 2), mesh_dim_names=names))
        elif layout == "fsdp2":
            fully_shard(model, mesh=init_device_mesh("cpu", (world,)))
        optimizer = torch.optim.AdamW(model.parameters(), 0.1)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        data = torch.arange(SAMPLES)
        sampler = torch.utils.data.DistributedSampler(data, world, rank)
        loader = StatefulDataLoader(data, 2, sampler=sampler)
        run = outrider.attach(model=model, optimizer=optimizer, scheduler=scheduler, data=loader)

        def state():
            moments = [optimizer.state.get(parameter, {}) for parameter in model.parameters()]
            return {
                "step": run.finished,
                "weights": {
                    name: whole(parameter) for name, parameter in module.named_parameters()
                },
                "moments": [{key: whole(value) for key, value in each.items()} for each in moments],
                "rate": scheduler.get_last_lr(),
            }

        run.restore()
        record(state())
        samples = []
        for _ in run.epochs(1):
            for batch in loader:
                with run.step():
                    optimizer.zero_grad()
                    model(batch[:, None] / SAMPLES).square().mean().backward()
                    optimizer.step()
                    scheduler.step()
                samples += batch.tolist()
                if run.next_step == steps:
                    break
            record(state())
            record(samples)
            run.end()
        dist.barrier()

    return train


def job(folder, number, layout, world, steps):
    """Run one attempt; return rank 0's first and last state, all samples, and its lines."""
    store = folder / f"store-{number}"
    waits = [
        start(
            folder,
            training(layout, rank, world, store, steps),
            number,
            RANK=str(rank),
            WORLD_SIZE=str(world),
        )
        for rank in range(world)
    ]
    results = [wait() for wait in waits]
    if any(status for status, _, _ in results):
        return None, None, [], [line for _, _, lines in results for line in lines]
    samples = [sample for _, records, _ in results for sample in records[2]]
    return *results[0][1][:2], samples, results[0][2]


@pytest.mark.slow(quick=["fsdp2"])
@pytest.mark.parametrize(
    "layouts",
    [
        [("ddp", 4), ("ddp", 2), ("ddp", 3)],
        [("fsdp2", 2), ("fsdp2", 3)],
        [("hsdp", 4), ("fsdp2", 3), ("single", 1), ("fsdp2", 2)],
    ],
    ids=["ddp", "fsdp2", "hsdp"],
)
def test_state_step_and_place_in_the_data_are_kept(tmp_path, layouts):
    last = None
    seen = []
    for number, (layout, world) in enumerate(layouts, 1):
        # Each attempt ends where all later numbers of ranks divide the samples so far.
        steps = (last["step"] + 1 if last else 0) + 12 // world
        first, end, samples, lines = job(tmp_path, number, layout, world, steps)
        assert end is not None, lines
        if last is not None:
            assert first == last
            assert any(f"continues on {world}" in line for line in lines), lines
            assert not any(" lost: " in line or "does not continue" in line for line in lines), (
                lines
            )
        last = end
        seen += samples
    assert len(seen) == len(set(seen)) == 24 * len(layouts)


@pytest.mark.slow
def test_a_damaged_shard_of_another_rank_is_found(tmp_path):
    job(tmp_path, 1, "fsdp2", 3, 2)
    (shard,) = tmp_path.glob("snapshots/job/step-*/slot-00002.*.safetensors")
    shard.write_bytes(shard.read_bytes()[:-1] + b"\x55")
    lines = job(tmp_path, 3, "fsdp2", 2, 4)[3]
    assert sum("all snapshots are damaged" in line for line in lines) == 2, lines


def test_all_ranks_refuse_a_rollback_that_rank_0_cannot_read(tmp_path):
    (tmp_path / "snapshots/job").mkdir(parents=True)
    (tmp_path / "snapshots/job/ROLLBACK.json").write_text("{")
    lines = job(tmp_path, 1, "ddp", 2, 1)[3]
    assert sum("RestoreError: " in line for line in lines) == 2, lines


@pytest.mark.slow
def test_the_weights_of_a_sharded_job_are_exported_as_plain_safetensors(tmp_path, capsys):
    safetensors = pytest.importorskip("safetensors.torch")
    _, last, _, _ = job(tmp_path, 1, "fsdp2", 3, 2)
    file = tmp_path / "model.safetensors"
    command = ["snapshots", "export", "--root", f"{tmp_path}/snapshots", "--job", "job"]
    for status in (0, 2):
        with pytest.raises(SystemExit, match=f"^{status}$"):
            main([*command, "--safetensors", str(file)])
    assert "exists already" in capsys.readouterr().err
    model = network()
    model.load_state_dict(safetensors.load_file(file))
    assert {name: parameter.tolist() for name, parameter in model.named_parameters()} == last[
        "weights"
    ]
