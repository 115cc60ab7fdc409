"""Small jobs with each kind of parallelism, two ranks each, restarted from one parent process.

Each line of standard input is a JSON list: KIND, STARTS, FOLDER, AGENT. The answer is a JSON line
with an entry for each start: exit codes by rank (null: ended after 60 s), and the losses.
AGENT "none": without the SDK. Kinds: `ddp`, `files` (each rank reads files of its own, of other
lengths), `fsdp1`, `fsdp2`, `tensor` (parallelize_module), `pipeline` (two stages of equal shape).
"""

import json
import os
import sys
import time
import traceback
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import outrider
from drills.harness.ports import free_port
from drills.job import preload
from outrider.sdk.settings import Limits, RankIdentity, RunOptions

STEPS = 40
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


def train(kind, rank, port, folder, agent, attempt):
    """Train, and return the losses of this rank."""
    os.environ |= {
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "RANK": str(rank),
        "WORLD_SIZE": "2",
    }
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    model, optimizer, forward_backward = build(kind)
    run = None
    if agent != "none":
        identity = RankIdentity(
            job="j",
            slot=rank,
            rank=rank,
            world=2,
            attempt=attempt,
            agent=agent or None,
            root=folder / f"snapshots-{attempt}",
        )
        options = RunOptions(
            save_every_steps=10,
            limits=Limits(reconnect_seconds=0.02, hold_seconds=1.0, publish_seconds=2.0),
        )
        position = Position(length=6 - 3 * rank if kind == "files" else 6)
        run = outrider.attach(
            model=model, optimizer=optimizer, data=position, place=identity, plan=options
        )
        run.restore()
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
        if step in (5, STEPS - 2) and not run.not_saved:
            until_ready_to_save(run)
    dist.barrier()
    if run is not None:
        run.close()
    dist.destroy_process_group()
    return losses


def until_ready_to_save(run):
    """Wait until the ranks are compared and no snapshot is being written: steps take 10 ms."""
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline and (
        run.writer.busy() or run._parts.saving.holders.found.step < 3
    ):
        time.sleep(0.01)


def fork(kind, rank, port, folder, agent, attempt):
    pid = os.fork()
    if pid:
        return pid
    code = 1
    try:
        log = os.open(folder / f"rank-{rank}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.dup2(log, 1)
        os.dup2(log, 2)
        losses = train(kind, rank, port, folder, agent, attempt)
        (folder / f"rank-{rank}.json").write_text(json.dumps(losses))
        code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stderr.flush()
        os._exit(code)


def wait(pids, seconds=60.0):
    """Return the exit codes; None for a process that hung and was killed."""
    codes, deadline = {}, time.monotonic() + seconds
    while len(codes) < len(pids):
        for pid in pids:
            if pid not in codes:
                done, status = os.waitpid(pid, os.WNOHANG)
                if done:
                    codes[pid] = os.waitstatus_to_exitcode(status)
        if time.monotonic() > deadline:
            for pid in set(pids) - codes.keys():
                os.kill(pid, 9)
                os.waitpid(pid, 0)
                codes[pid] = None
        time.sleep(0.01)
    return [codes[pid] for pid in pids]


def run_starts(kind, starts, folder, agent):
    folder = Path(folder)
    for attempt in range(1, starts + 1):
        port = free_port()
        codes = wait([fork(kind, rank, port, folder, agent, attempt) for rank in (0, 1)])
        losses = [
            json.loads(path.read_text()) if (path := folder / f"rank-{rank}.json").exists() else []
            for rank in (0, 1)
        ]
        for rank in (0, 1):
            (folder / f"rank-{rank}.json").unlink(missing_ok=True)
        yield {"codes": codes, "losses": losses}


if __name__ == "__main__":
    preload()
    for line in sys.stdin:
        print(json.dumps(list(run_starts(*json.loads(line)))), flush=True)
