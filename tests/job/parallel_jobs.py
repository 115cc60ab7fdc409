"""One of two ranks of a small job, as a `SCRIPT` of the stage. It writes its losses into a file.

Without `OUTRIDER_AGENT` it runs without the SDK. `KIND`: `ddp`, `files` (each rank reads files of
its own, of other lengths), `fsdp1`, `fsdp2`, `tensor` (parallelize_module), `pipeline` (two stages
of equal shape).
"""

import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from support.launchers import until
from torch import nn

import outrider
from outrider.sdk.settings import Limits, RunOptions

STEPS = 20
WIDTH = 32


def build(kind):
    """Return model, optimizer, and a function for one forward and backward pass."""
    torch.manual_seed(3)
    blocks = [nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(4)]
    if kind == "pipeline":
        return build_stage(blocks)
    model = nn.Sequential(*blocks)
    if kind in ("ddp", "files"):
        model = nn.parallel.DistributedDataParallel(model)
    elif kind == "fsdp1":
        from torch.distributed.fsdp import FullyShardedDataParallel

        model = FullyShardedDataParallel(model, device_id=torch.device("cpu"))
    elif kind == "fsdp2":
        from torch.distributed.fsdp import fully_shard

        mesh = dist.init_device_mesh("cpu", (2,))
        for block in blocks:
            fully_shard(block, mesh=mesh)
        fully_shard(model, mesh=mesh)
    elif kind == "tensor":
        from torch.distributed.tensor.parallel import (
            ColwiseParallel,
            RowwiseParallel,
            parallelize_module,
        )

        model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH))
        parallelize_module(
            model,
            dist.init_device_mesh("cpu", (2,)),
            {"0": ColwiseParallel(), "1": RowwiseParallel()},
        )
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

    def forward_backward(inputs):
        loss = model(inputs).square().mean()
        loss.backward()
        return loss.item()

    return model, optimizer, forward_backward


def build_stage(blocks):
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

    rank = dist.get_rank()
    model = nn.Sequential(*blocks[2 * rank : 2 * rank + 2])
    stage = PipelineStage(model, rank, 2, torch.device("cpu"))
    schedule = ScheduleGPipe(
        stage, 2, loss_fn=lambda output, target: (output - target).square().mean()
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

    def forward_backward(inputs):
        losses = []
        if rank == 0:
            schedule.step(inputs)
        else:
            schedule.step(target=torch.zeros_like(inputs), losses=losses)
        return float(sum(loss.item() for loss in losses))

    return model, optimizer, forward_backward


class Position:
    """Position of a data loader: file, batch in it, and seed of its worker processes."""

    def __init__(self, length):
        self.length = length
        self.file = self.at = self.seed = 0

    def advance(self):
        self.at += 1
        if self.at == self.length:
            self.file, self.at = self.file + 1, 0

    def state_dict(self):
        return {"snapshot": {"file": self.file, "at": self.at, "_base_seed": self.seed}}

    def load_state_dict(self, state):
        self.file, self.at, self.seed = state["snapshot"].values()


def train(kind, rank):
    """Train, and return the losses of this rank."""
    dist.init_process_group("gloo")
    model, optimizer, forward_backward = build(kind)
    run = None
    if os.environ["OUTRIDER_AGENT"]:
        limits = Limits(reconnect_seconds=0.02, hold_seconds=1.0)
        options = RunOptions(save_every_steps=10, limits=limits)
        position = Position(length=6 - 3 * rank if kind == "files" else 6)
        run = outrider.attach(model=model, optimizer=optimizer, data=position, plan=options)
        run.continue_from(0) if kind == "fsdp1" else run.restore()
        if kind == "ddp":
            position.seed = torch.randint(1 << 62, ()).item()  # each rank draws another one
    losses = []
    for step in range(STEPS):
        inputs = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(step))
        if run is None:
            optimizer.zero_grad()
            losses.append(forward_backward(inputs))
            optimizer.step()
            continue
        position.advance()
        with run.step() as current:
            optimizer.zero_grad()
            losses.append(forward_backward(inputs))
            optimizer.step()
            current.report(loss=losses[-1])
        time.sleep(0.01)
        if step == 12:
            until(Path("reconnected").exists)
        if step in (5, STEPS - 2) and not run.not_saved:
            until(lambda: not run.writer.busy() and run._parts.saving.holders.found.step >= 3)
    dist.barrier()
    if run is not None:
        run.close()
    dist.destroy_process_group()
    return losses


if __name__ == "__main__":
    own_rank = int(os.environ["RANK"])
    Path(f"rank-{own_rank}.json").write_text(json.dumps(train(os.environ["KIND"], own_rank)))
