"""A training without the SDK: `own_checkpoints_train.py FOLDER [WORD..]`.

It resumes exactly, unless a word is one of `FAULTS`. Other words choose variants. Only
`complete` also keeps the printed sum and the loader's unused generator.
"""

import hashlib
import itertools
import os
import sys
import time
from pathlib import Path

import numpy as np
import torch
from torch import nn

#: Fault -> the report on GitHub that it imitates, and a pattern for the object that is wrong.
FAULTS = {
    "no-scheduler": ("lightly-ai/lightly-train#301", "scheduler"),
    "rebuilt-cosine": ("pytorch/pytorch#60265", "scheduler|'lr'"),
    "optimizer-first": ("torch-points3d/torch-points3d#630", "'lr'"),
    "no-optimizer": ("IntelLabs/distiller#145", "optimizer"),
    "no-scaler": ("huggingface/transformers#11663", "scaler"),
    "no-ema": ("ai2cm/ace#349", "ema.shadow"),
    "no-ema-updates": ("lightly-ai/lightly-train#892", "ema.updates"),
    "ema-as-model": ("atomistic-machine-learning/schnetpack#785", "model.*weight"),
    "no-sampler-epoch": ("modelscope/ms-swift#10050", "sampler|batch"),
    "reshuffle": ("wyim-pgl/transgenic#59", "batch"),
    "stale-position": ("KempnerInstitute/KempnerForge#57", "loader|batch"),
    "skipped-epoch": ("verl-project/verl#7401", "epoch|loader|batch"),
    "no-torch-rng": ("vllm-project/speculators#1027", "torch.get_rng_state"),
    "no-own-generator": ("ai2cm/ace#690", "config.rng"),
    "no-base-optimizer": ("davda54/sam#39", "optimizer.base"),
    "shifted-masks": ("wochenlong/lora-scripts-next#320", "lr_mask"),
    "in-place": ("Lightning-AI/pytorch-lightning#688", "last.pt"),
    "partial-folder": ("NVIDIA-NeMo/Automodel#3261", r"step-\d+"),
    "no-global-step": ("PaddlePaddle/PaddleOCR#18108", "global_step"),
    "repeated-step": ("lucidrains/recurrent-interface-network-pytorch#4", r"\bstep\b"),
}
BATCHES = 6


class Average:
    def __init__(self, model):
        self.shadow = {name: value.detach().clone() for name, value in model.named_parameters()}
        self.updates = 0

    def update(self, model):
        self.updates += 1
        for name, value in model.named_parameters():
            self.shadow[name].lerp_(value.detach(), 9 / (10 + self.updates))


class Config:
    def __init__(self):
        self.rng = np.random.default_rng(0)


class Wrapper(torch.optim.Optimizer):
    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})
        self.base = torch.optim.Adam(self.param_groups)

    def step(self):
        self.base.step()


class Masked(torch.optim.Optimizer):
    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    def step(self):
        for weight in self.param_groups[0]["params"]:
            mask = self.state[weight].setdefault("lr_mask", torch.ones_like(weight))
            mask += 0.01 * weight.grad.sign()
            weight.data -= self.param_groups[0]["lr"] * mask * weight.grad


def noise(step):
    """Return four numbers below 1 that differ between starts, and come from no saved generator."""
    seed = f"{os.environ.get('NOISE_SEED', os.getpid())} {step}"
    return torch.tensor(list(hashlib.sha256(seed.encode()).digest()[:4])) / 256


def save(state, folder, words):
    if "in-place" in words:
        torch.save(state, folder / "last.pt")
        return
    if "partial-folder" in words:
        folder /= f"step-{state['step']:03}"
        folder.mkdir()
    torch.save(state, folder / "new")
    os.replace(folder / "new", folder / "last.pt")


def load(folder):
    newest = max(folder.glob("step-*"), default=folder)
    if newest == folder and not (folder / "last.pt").exists():
        return None
    return torch.load(newest / "last.pt")


def make_scheduler(optimizer, words, last_epoch=-1):
    if "optimizer-first" in words:
        return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step)
    return torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 100, last_epoch=last_epoch)


def train(folder, *words):
    folder = Path(folder)
    folder.mkdir(exist_ok=True)
    rows = torch.randn(4 * BATCHES, 4, generator=torch.Generator().manual_seed(0))
    torch.seed() if "unseeded" in words else torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout(0.2), nn.Linear(4, 4))
    kind = Wrapper if "no-base-optimizer" in words else torch.optim.AdamW
    optimizer = (Masked if "shifted-masks" in words else kind)(model.parameters(), 0.01)
    scheduler = make_scheduler(optimizer, words)
    scaler = torch.amp.GradScaler("cpu")
    ema = Average(model)
    config = Config()
    sampler = torch.utils.data.DistributedSampler(rows, 1, 0)
    loader = torch.utils.data.DataLoader(rows, 4, sampler=sampler, generator=torch.Generator())
    if "reshuffle" in words:
        loader = torch.utils.data.DataLoader(rows, 4, shuffle=True)
    objects = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "scaler": scaler}
    if "dry-run" in words:
        model(torch.ones(2, 4)).sum().backward()
        optimizer.zero_grad()

    step = global_step = first_epoch = skip = 0
    if saved := "no-load" not in words and load(folder):
        if "no-buffers" in words:
            saved["model"] |= dict(model.named_buffers())
        for name, stateful in objects.items():
            if f"no-{name}" not in words:
                stateful.load_state_dict(saved[name])
        step = saved["step"] - ("repeated-step" in words)
        global_step = 0 if "no-global-step" in words else saved["global_step"]
        first_epoch = step // BATCHES if "skipped-epoch" in words else saved["epoch"]
        skip = saved["position"]
        ema.shadow = Average(model).shadow if "no-ema" in words else saved["ema"]
        ema.updates = 0 if "no-ema-updates" in words else saved["updates"]
        if "ema-as-model" in words:
            model.load_state_dict(saved["ema"], strict=False)
        if "rebuilt-cosine" in words:
            scheduler = objects["scheduler"] = make_scheduler(optimizer, words, step)
        if "optimizer-first" in words:
            scheduler = objects["scheduler"] = make_scheduler(optimizer, words)
            scheduler.load_state_dict(saved["scheduler"])
        if "shifted-masks" in words:
            optimizer.state[model[1].bias]["lr_mask"].copy_(
                saved["optimizer"]["state"][2]["lr_mask"]
            )
        if "no-torch-rng" not in words:
            torch.set_rng_state(saved["rng"])
        if "no-own-generator" not in words:
            config.rng.bit_generator.state = saved["config"]

    loss_sum = saved["loss_sum"] if saved and "complete" in words else 0.0
    for epoch in range(first_epoch, 100):
        if not (skip and "no-sampler-epoch" in words):
            sampler.set_epoch(epoch)
        if "complete" in words:
            loader.generator.manual_seed(epoch)
        position = 0 if "stale-position" in words else skip
        for batch in itertools.islice(loader, skip, None):
            began = time.monotonic()
            weight = config.rng.uniform(0.5, 1) * min(1, (1 + global_step) / 50) / (1 + step / 99)
            for part in batch.chunk(2 if "accumulate" in words else 1):
                loss = (model(part) - part).square().mean() * weight
                scaler.scale(loss).backward()
            if "noise" in words:
                model[0].weight.grad *= 1 + 1e-4 * noise(global_step)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            scheduler.step()
            ema.update(model)
            step += 1
            global_step += 1
            position += 1
            loss_sum += loss.item()
            print(step, loss_sum, time.monotonic() - began)
            if step % 2 == 0 and "no-save" not in words:
                state = {name: stateful.state_dict() for name, stateful in objects.items()}
                state |= {"step": step, "global_step": global_step, "epoch": epoch}
                state |= {"position": position, "ema": ema.shadow, "updates": ema.updates}
                state |= {"rng": torch.get_rng_state(), "config": config.rng.bit_generator.state}
                save(state | {"loss_sum": loss_sum}, folder, words)
        skip = 0


if __name__ == "__main__":
    train(*sys.argv[1:])
