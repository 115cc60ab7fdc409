"""A training without the SDK whose words choose how it saves, and what a resume loses."""

import copy
import itertools
import os
import shutil
import signal
import subprocess
from pathlib import Path

import torch
from support.jobs.own_checkpoints_train import noise
from torch.nn.utils import parameters_to_vector


class NotingScheduler:
    def __init__(self, optimizer):
        self.optimizer = optimizer
        self.metric = None

    def step(self, metric):
        self.metric = metric


def save(state, folder, words):
    path = folder / f"step_{state['step']}"
    if "folders" in words:
        path.mkdir()
        path /= "state"
    torch.save(state, folder / "new")
    if "native" in words:
        subprocess.run([shutil.which("cp"), folder / "new", path], check=True)
    else:
        os.replace(folder / "new", path)


def load(folder, words):
    if "folders" in words:
        return torch.load(Path(words[-1], "state")) if "/" in words[-1] else None
    order = str if "by-text" in words else lambda path: int(path.name[5:])
    path = max(folder.glob("step_*"), key=order, default=None)
    return path and torch.load(path)


def train(folder, *words):
    folder = Path(folder)
    torch.manual_seed(0)
    rows = torch.randn(40, 4, 4)
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 1))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    scheduler = NotingScheduler(optimizer)
    first, average, penalty = 0, None, 0.5
    if saved := load(folder, words):
        buffers = dict(model.named_buffers()) if "no-buffers" in words else {}
        model.load_state_dict(saved["model"] | buffers)
        if "no-optimizer" not in words:
            optimizer.load_state_dict(saved["optimizer"])
        first = saved["step"]
        if "log" in words:
            (folder / "loss.txt").read_text()
    flat = parameters_to_vector(model.parameters()).detach()
    signals = []
    if any(word.startswith("sigterm") for word in words):
        signal.signal(signal.SIGTERM, lambda *_: signals.append(True))
    batches = rows[torch.randperm(40)] if "shuffled" in words else rows[first:]
    for step, batch in zip(itertools.count(first), batches):
        loss = (model(batch) - penalty).square().mean()
        loss.backward()
        if "noise" in words:
            model[1].weight.grad *= 1 + 1e-4 * noise(step)
        optimizer.step()
        optimizer.zero_grad()
        if "penalty" in words:
            penalty += 0.01 * loss.item()
        if "late-average" in words and step == 1:
            average = copy.deepcopy(model[1])
        if "flat" in words:
            flat.lerp_(parameters_to_vector(model.parameters()).detach(), 0.1)
        for word, holder in (("on-module", model), ("on-parameter", model[1].weight)):
            if word in words:
                weight = model[1].weight.detach()
                holder.ema = getattr(holder, "ema", weight).lerp(weight, 0.1)
        if "note" in words:
            scheduler.step(loss.item())
        if "best" in words:
            torch.save(model.state_dict(), folder / "best.pt")
        if "log" in words:
            (folder / "loss.txt").write_text(f"{loss}")
        if step % 3 == 2 or signals:
            done = step + (not (signals and "sigterm-early" in words))
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": done}
            save(state, folder, words)
        if signals:
            break
    return average
