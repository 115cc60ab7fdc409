"""Spoil the newest checkpoint of Outrider, of torch's DCP and of DeepSpeed in the same ways.

    python bench/spoiled_side_by_side.py [--sets 1000]

One rank saves a small model after two steps with each tool. Then the second checkpoint is spoiled,
and the tool loads its newest. Counted is whether it took the older one, raised an error, loaded
the right state (the damage was harmless), or loaded a wrong one without a word. Exit status 1 if
Outrider did not take the older one every time. `spoiled_snapshots.py` has more kinds of damage.
"""

import argparse
import copy
import logging
import os
import random
import shutil
import sys
import tempfile
import warnings
from collections import Counter
from pathlib import Path

import deepspeed
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

import outrider
from outrider.sdk.settings import RankIdentity

KINDS = ("bit flipped", "file cut", "files of two steps", "old weights", "NaN")
OUTCOMES = ("older one", "error", "harmless", "silently wrong")


class Dcp:
    """A model, and a tool that saves it."""

    pattern = "{step}/*.distcp"

    def __init__(self):
        torch.manual_seed(1)
        self.model = torch.nn.Linear(64, 64)
        self.optimizer = torch.optim.AdamW(self.model.parameters())

    def train(self):
        self.model(torch.ones(64)).square().mean().backward()
        self.optimizer.step()

    def tensors(self):
        moments = (tensor for state in self.optimizer.state.values() for tensor in state.values())
        trained = self.optimizer.param_groups[0]["params"]
        return [tensor.data for tensor in (*self.model.parameters(), *trained, *moments)]

    def save(self, folder, step):
        writer = dcp.FileSystemWriter(folder / str(step), thread_count=2)
        dcp.save(self.state(), storage_writer=writer)

    def state(self):
        return {"model": self.model.state_dict(), "moments": self.optimizer.state_dict()["state"]}

    def load(self, folder):
        dcp.load(self.state(), checkpoint_id=folder / "1")


class DeepSpeed(Dcp):
    pattern = "{step}/*.pt"

    def __init__(self):
        super().__init__()
        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it would be compiled
        zero = {"stage": 1, "reduce_bucket_size": 10_000}
        config = {"train_batch_size": 1, "zero_optimization": zero}
        self.engine, *_ = deepspeed.initialize(
            model=self.model, optimizer=self.optimizer, config=config
        )

    def train(self):
        self.engine.backward(self.engine(torch.ones(64)).square().mean())
        self.engine.step()

    def save(self, folder, step):
        self.engine.save_checkpoint(folder, str(step))

    def load(self, folder):
        self.engine.load_checkpoint(folder)


class Outrider(Dcp):
    pattern = "job/step-{step:08d}/*.safetensors"

    def attach(self, folder):
        return outrider.attach(
            model=self.model,
            optimizer=self.optimizer,
            save_every_steps=1,
            place=RankIdentity(root=folder),
        )

    def save(self, folder, step):
        with self.attach(folder) as run:
            run.continue_from(step)
            with run.step():
                self.optimizer.zero_grad()
                self.optimizer.step()  # without gradients it changes nothing

    def load(self, folder):
        with self.attach(folder) as run:
            self.restored = run.restore()


def set_state(tool, values):
    for target, value in zip(tool.tensors(), values, strict=True):
        target.copy_(value)


def outcome(tool, states, folder, kind, chance):
    """Save the second state into a folder that has the first, corrupt it, and load."""
    set_state(tool, states[kind != "old weights"])
    if kind == "NaN":
        at = chance.randrange(64 * 64)
        for weights in tool.tensors()[0:3:2]:  # and DeepSpeed's masters
            weights.view(-1)[at] = torch.nan
    tool.save(folder, 1)
    if kind in KINDS[:3]:
        files = (sorted(folder.glob(tool.pattern.format(step=step))) for step in (0, 1))
        older, path = chance.choice(list(zip(*files, strict=True)))
        data = bytearray((older if kind == "files of two steps" else path).read_bytes())
        if kind == "bit flipped":
            data[chance.randrange(len(data))] ^= 1 << chance.randrange(8)
        path.write_bytes(data[: chance.randrange(len(data))] if kind == "file cut" else data)
    set_state(tool, [torch.zeros_like(tensor) for tensor in states[0]])
    try:
        tool.load(folder)
    except Exception, dcp.CheckpointException:
        return "error"
    if all(map(torch.equal, tool.tensors(), states[1], strict=False)):
        return "harmless"
    restarted_from_zero = isinstance(tool, Outrider) and tool.restored == 0
    return (
        "older one"
        if restarted_from_zero and all(map(torch.equal, tool.tensors(), states[0], strict=False))
        else "silently wrong"
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--sets", type=int, default=1000)
    sets = parser.parse_args().sets
    logging.disable(logging.ERROR)
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    os.environ |= {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1"}
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    found = Counter()
    print(f"{'':32}" + "".join(f"{outcome:>16}" for outcome in OUTCOMES))
    for make in (Outrider, Dcp, DeepSpeed):
        with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
            base = Path(name) / "base"
            tool = make()
            tool.train()
            tool.save(base, 0)
            states = [copy.deepcopy(tool.tensors())]
            tool.train()
            states.append(copy.deepcopy(tool.tensors()))
            groups = [dict(group) for group in tool.optimizer.param_groups]
            moments = dict(tool.optimizer.state)
            for case in range(-1, sets):
                kind = KINDS[case % len(KINDS)] if case >= 0 else "none"
                folder = shutil.copytree(base, base.with_name("case"))
                result = outcome(tool, states, folder, kind, random.Random(case))
                assert kind != "none" or result == "harmless", "a sound checkpoint is not loaded"
                found[make, kind, result] += 1
                shutil.rmtree(folder)
                # A damaged checkpoint may have left anything there.
                tool.optimizer.param_groups = [dict(group) for group in groups]
                tool.optimizer.state.clear()
                tool.optimizer.state.update(moments)
        for kind in KINDS:
            counts = "".join(f"{found[make, kind, outcome]:16}" for outcome in OUTCOMES)
            print(f"{make.__name__:12}{kind:20}{counts}", flush=True)
    return int(sum(found[Outrider, kind, "older one"] for kind in KINDS) < sets)


if __name__ == "__main__":
    sys.exit(main())
