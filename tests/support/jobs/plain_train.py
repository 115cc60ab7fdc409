"""A loop with `outrider.attach`, for each of PyTorch's own ways to split a model."""

import argparse

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torchdata.stateful_dataloader import StatefulDataLoader

import outrider
from drills.job import parallel

WIDTH = 32


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.feed_forward = nn.Sequential(nn.Linear(WIDTH, 512), nn.GELU(), nn.Linear(512, WIDTH))

    def forward(self, x):
        return x + nn.functional.dropout(self.feed_forward(x), 0.1)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.character_embedding = nn.Embedding(31, WIDTH)
        self.position_embedding = nn.Embedding(8, WIDTH)
        self.blocks = nn.ModuleList([Block(), Block()])
        self.norm = nn.LayerNorm(WIDTH)
        self.head = nn.Linear(WIDTH, 31)

    def forward(self, inputs, targets):
        x = self.character_embedding(inputs) + self.position_embedding(torch.arange(8))
        for block in self.blocks:
            x = block(x)
        return nn.functional.cross_entropy(self.head(self.norm(x)).flatten(0, 1), targets.flatten())


class SmallModel(nn.Sequential):
    """Few parameters make steps cheap. These are still large enough for moments of 8 bits."""

    def __init__(self):
        layers = nn.Linear(WIDTH, 512, bias=False), nn.Dropout(0.1), nn.Linear(512, 32, bias=False)
        super().__init__(nn.Embedding(31, WIDTH), *layers)

    def forward(self, inputs, targets):
        return nn.functional.cross_entropy(super().forward(inputs).mT, targets)


def sharded_stages():
    mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("stage", "data"))
    number, replica = mesh.get_coordinate()
    module = fully_shard(parallel._Stage(Model(), number), mesh=mesh["data"])
    stage = PipelineStage(module, number, 2, torch.device("cpu"), group=mesh.get_group("stage"))
    schedule = Schedule1F1B(
        stage, 2, lambda scores, targets: nn.functional.cross_entropy(scores.mT, targets)
    )

    def compute(inputs, targets):
        losses = []
        if number == 0:
            schedule.step(inputs)
        else:
            schedule.step(target=targets, losses=losses)
        return sum(losses, torch.zeros(()))

    return parallel.ParallelModel(module, compute, replica, 2)


def split(kind):
    if kind == "pp-fsdp2":
        return sharded_stages()
    if kind == "fsdp1":
        from torch.distributed.fsdp import FullyShardedDataParallel

        module = FullyShardedDataParallel(Model(), device_id=torch.device("cpu"))
    elif kind == "fsdp2-small":
        module = fully_shard(
            SmallModel(), mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),))
        )
    elif kind in ("ddp", "compiled"):
        module = nn.parallel.DistributedDataParallel(Model(), find_unused_parameters=True)
        if kind == "compiled":
            module = torch.compile(module, backend="aot_eager")
    else:
        return parallel.split(kind, Model())
    return parallel.ParallelModel(
        module, parallel._plain(module), dist.get_rank(), dist.get_world_size()
    )


def optimizer_of(kind, parameters):
    if kind == "torchao":
        from torchao.optim import AdamW8bit

        torch.compiler.set_stance("force_eager")
        return AdamW8bit(parameters)
    if kind == "bitsandbytes":
        from bitsandbytes.optim import AdamW8bit

        return AdamW8bit(parameters)
    return torch.optim.AdamW(parameters, fused=kind == "fused")


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("kind")
    parser.add_argument("optimizer", nargs="?")
    parser.add_argument("--steps", type=int)
    arguments = parser.parse_args()
    dist.init_process_group("gloo")
    torch.manual_seed(1)
    text = torch.randint(31, (4000, 9))
    model = split(arguments.kind)
    optimizer = optimizer_of(arguments.optimizer, model.module.parameters())
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, total_iters=100)
    loader = StatefulDataLoader(text[model.data_rank :: model.data_ranks], batch_size=4)
    if "pp" in arguments.kind:  # the first pass finds the shapes, and draws random numbers for it
        model.compute_gradients(text[:4, :-1].contiguous(), text[:4, 1:])
    if arguments.kind == "fsdp2":  # an evaluation leaves the root's parameters gathered
        with torch.no_grad():
            model.module(text[:4, :-1], text[:4, 1:])
    run = outrider.attach(
        model=model.module,
        optimizer=optimizer,
        scheduler=scheduler,
        data=loader,
        save_every_steps=5,
    )
    run.continue_from(0) if run.not_saved else run.restore()
    for number, batch in zip(range(run.next_step, arguments.steps), loader, strict=False):
        with run.step() as step:
            optimizer.zero_grad()
            loss = model.compute_gradients(batch[:, :-1].contiguous(), batch[:, 1:]).item()
            optimizer.step()
            scheduler.step()
            step.report(loss=loss)
        print(f"step {number} loss {loss}")
