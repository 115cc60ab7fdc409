"""A rank that was lost with its node gets its state from a replica, without any snapshot."""

import os
import signal
import time

import pytest
import torch
import torch.distributed as dist
from support.forked_attempts import start
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import outrider
from outrider.sdk.restore import from_replicas

WORLD = 4
FAULT_STEP = 8


def training(layout, rank, store, fails):
    def train(record):
        from_replicas.PIECE_BYTES = 1000
        dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=WORLD)
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(4, 16), torch.nn.Linear(16, 2))
        if layout == "ddp":
            # With this option DDP keeps its buckets, and so the order of its sums.
            model = torch.nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
        else:
            mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
            fully_shard(model, mesh=mesh)
        optimizer = torch.optim.AdamW(model.parameters(), 0.1)
        run = outrider.attach(model=model, optimizer=optimizer, seed=7, save_every_steps=1000)
        run.restore()
        record([run.restored_from, run.next_step])
        while run.next_step < (FAULT_STEP if fails else FAULT_STEP + 3):
            with run.step():
                optimizer.zero_grad()
                model(torch.randn(3, 4)).square().mean().backward()
                optimizer.step()
        if fails:  # as after a fault whose snapshot could not be written
            while run._parts.saving.holders.found.step < FAULT_STEP - 1:
                time.sleep(0.01)
            run.copier.copy("alone", seconds=60, queue_seconds=60)
            dist.barrier()
            os.kill(os.getpid(), signal.SIGKILL)
        local = (
            getattr(parameter, "to_local", parameter.detach)() for parameter in model.parameters()
        )
        record([tensor.tolist() for tensor in local])
        dist.barrier()

    return train


def job(folder, number, layout, *, fails=False, lost=()):
    folder.mkdir(exist_ok=True)
    waits = []
    for rank in range(WORLD):
        copies = folder / f"copies-{rank}"
        if rank in lost or not copies.exists():
            copies.write_bytes(b"")
        train = training(layout, rank, folder / f"store-{number}", fails)
        waits.append(start(folder, train, number, copies, RANK=str(rank), WORLD_SIZE=str(WORLD)))
    results = [wait() for wait in waits]
    assert {status for status, _, _ in results} == {-signal.SIGKILL if fails else 0}, results
    return [records for _, records, _ in results]


@pytest.mark.slow(quick=["ddp-lost0"])
@pytest.mark.real
@pytest.mark.parametrize(("layout", "lost"), [("ddp", (0, 1, 3)), ("hsdp", (0, 3))])
def test_no_step_is_lost_and_the_weights_are_those_of_an_undisturbed_run(tmp_path, layout, lost):
    undisturbed = job(tmp_path / "undisturbed", 1, layout)
    job(tmp_path, 1, layout, fails=True)
    resumed = job(tmp_path, 2, layout, lost=lost)
    assert [records[0] for records in resumed] == [
        ["replica" if rank in lost else "memory", FAULT_STEP] for rank in range(WORLD)
    ]
    assert [records[1] for records in resumed] == [records[1] for records in undisturbed]


@pytest.mark.slow
@pytest.mark.real
def test_a_state_whose_replicas_are_all_lost_is_taken_from_no_other(tmp_path):
    job(tmp_path, 1, "hsdp", fails=True)
    assert all(records[0][1] < FAULT_STEP for records in job(tmp_path, 2, "hsdp", lost=(0, 2)))


def test_replicas_send_in_turns():
    has_copy = [False, False, True, True, False, True]
    assert from_replicas.choose_senders([5, 5, 5, 5, 9, 9], has_copy) == {0: 2, 1: 3, 4: 5}
    assert from_replicas.choose_senders([5, 5, 5, 5, 9, 8], has_copy) is None
