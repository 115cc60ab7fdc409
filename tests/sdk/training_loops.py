"""Ordinary training loops, written once for runs with and without Outrider, and killed for real.

Each attempt is a forked process. A fault is a SIGKILL at a named moment of the loop.
"""

import random
import signal
from pathlib import Path

import numpy as np
import torch
from support.forked_attempts import attempt, kill_after_copy
from torchdata.stateful_dataloader import StatefulDataLoader

import outrider

EPOCHS = 3
BATCHES = 4
STEPS = EPOCHS * BATCHES


class Augmented(torch.utils.data.Dataset):
    """Draws from all three global generators for each sample."""

    def __len__(self):
        return 2 * BATCHES

    def __getitem__(self, index):
        return torch.tensor([index, random.uniform(0, 1), np.random.rand()]).float() + torch.rand(3)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(torch.randperm(2 * BATCHES).float()[:, None].expand(-1, 3))


class Eager(torch.utils.data.Sampler):
    def __len__(self):
        return 2 * BATCHES

    def __iter__(self):
        return iter(random.sample(range(len(self)), len(self)))


class Buckets(Eager):
    def __len__(self):
        return BATCHES

    def __iter__(self):
        yield from np.random.permutation(2 * BATCHES).reshape(-1, 2).tolist()


def _loader(dataset=None, **options):
    return StatefulDataLoader(Augmented() if dataset is None else dataset, 2, **options)


def _plain(dataset=None, **options):
    return torch.utils.data.DataLoader(Augmented() if dataset is None else dataset, 2, **options)


LOADERS = {
    "in order": _loader,
    "shuffled": lambda: _loader(shuffle=True),
    "own generator": lambda: _loader(shuffle=True, generator=torch.Generator().manual_seed(5)),
    "distributed": lambda: _loader(sampler=torch.utils.data.DistributedSampler(Augmented(), 1, 0)),
    "weighted": lambda: _loader(sampler=torch.utils.data.WeightedRandomSampler([1] * 8, 8)),
    "eager": lambda: _loader(sampler=Eager()),
    "buckets": lambda: StatefulDataLoader(Augmented(), batch_sampler=Buckets()),
    "stream": lambda: _loader(Stream()),
    "worker": lambda: _loader(torch.rand(8, 3), sampler=Eager(), num_workers=1),
    "plain": lambda: _plain(shuffle=True),
    "plain, own generator": lambda: _plain(
        shuffle=True, generator=torch.Generator().manual_seed(5)
    ),
    "plain, buckets": lambda: torch.utils.data.DataLoader(Augmented(), batch_sampler=Buckets()),
    "plain, stream": lambda: _plain(Stream()),
    "plain, kept worker": lambda: _plain(
        torch.rand(8, 3), shuffle=True, num_workers=1, persistent_workers=True
    ),
}


class Plain:
    """Stands where the run would, in a script without Outrider."""

    next_step = 0

    def __init__(self, loader):
        self._loader = loader

    def step(self):
        return self

    def __enter__(self):
        pass

    def __exit__(self, *_):
        self.next_step += 1

    def epochs(self, count):
        for epoch in range(count):
            getattr(self._loader.sampler, "set_epoch", int)(epoch)
            yield epoch


class Script:
    """A model with dropout, a scheduler for each epoch, and a validation that draws numbers."""

    def __init__(self, loader, *, attached, fault, log, **options):
        torch.manual_seed(1)
        random.seed(2)
        np.random.seed(3)
        self.model = torch.nn.Sequential(
            torch.nn.Linear(3, 8), torch.nn.Dropout(0.3), torch.nn.Linear(8, 1)
        )
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=0.05)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        self.loader = LOADERS[loader]()
        self.sampler = self.loader.sampler if loader == "distributed" else None
        self._fault = fault
        self._log = log
        self.run = Plain(self.loader)
        if attached:
            self.run = outrider.attach(
                model=self.model,
                optimizer=self.optimizer,
                scheduler=self.scheduler,
                data=self.loader,
                **options,
            )
            self.run.restore()

    def at(self, moment):
        if self._fault == (moment, self.run.next_step):
            kill_after_copy(self.run)

    def set_epoch(self, epoch):
        if self.sampler is not None:
            self.sampler.set_epoch(epoch)

    def backward(self, batch):
        loss = self.model(batch).square().mean()
        loss.backward()
        return loss.item()

    def update(self, *losses):
        self.at("in a step")
        self.optimizer.step()
        self.optimizer.zero_grad()
        self._log({"step": int(self.run.next_step), "losses": losses})

    def step(self, batch):
        with self.run.step():
            self.update(self.backward(batch))
        self.at("between steps")

    def validate(self):
        for batch in torch.utils.data.DataLoader(torch.ones(2, 3)):
            self.at("between epochs")
            self.model(batch)
        self.scheduler.step()

    def epoch(self, epoch):
        self.set_epoch(epoch)
        for batch in self.loader:
            self.step(batch)
        self.validate()

    def endless(self):
        epoch = getattr(self.sampler, "epoch", 0)
        while True:
            self.set_epoch(epoch)
            yield from self.loader
            epoch += 1


def by_run(s):
    for _ in s.run.epochs(EPOCHS):
        for batch in s.loader:
            s.step(batch)
        s.validate()


def by_division(s):
    for epoch in range(s.run.next_step // BATCHES, EPOCHS):
        s.epoch(epoch)


def by_sampler(s):
    for epoch in range(s.sampler.epoch, EPOCHS):
        s.epoch(epoch)


def from_zero(s):
    for epoch in range(EPOCHS):
        s.epoch(epoch)


def by_steps(s):
    while s.run.next_step < STEPS:
        for batch in s.loader:
            s.step(batch)
        s.validate()


def evaluates_within(s):
    for _ in s.run.epochs(EPOCHS):
        for batch in s.loader:
            s.step(batch)
            if s.run.next_step % 3 == 0:
                s.validate()


def seeds_each_epoch(s):
    for epoch in s.run.epochs(EPOCHS):
        torch.manual_seed(epoch)
        s.scheduler.step()
        for batch in s.loader:
            s.step(batch)


def halves_the_rate(s, epochs=None):
    for epoch in epochs or s.run.epochs(EPOCHS):
        s.optimizer.param_groups[0]["lr"] *= 0.5
        s.epoch(epoch)


def peeks(s):
    next(iter(s.loader))
    by_run(s)


def accumulates_inside(s):
    batches = s.endless()
    while s.run.next_step < STEPS:
        with s.run.step():
            s.update(*[s.backward(next(batches)) for _ in range(3)])
        s.at("between steps")


def fetches_ahead_inside(s):
    batches = s.endless()
    batch = next(batches)
    while s.run.next_step < STEPS:
        with s.run.step():
            loss = s.backward(batch)
            batch = next(batches)
            s.update(loss)
        s.at("between steps")


def next_or_new_pass(s, epoch=None):
    epoch = getattr(s.sampler, "epoch", 0) if epoch is None else epoch
    batches = iter(s.loader)
    for _ in range(s.run.next_step, STEPS):
        try:
            batch = next(batches)
        except StopIteration:
            epoch += 1
            s.set_epoch(epoch)
            batches = iter(s.loader)
            batch = next(batches)
        s.step(batch)


def prefetches(s):
    def ahead(loader):
        batches = iter(loader)
        batch = next(batches, None)
        while batch is not None:
            current, batch = batch, next(batches, None)
            yield current

    for _ in s.run.epochs(EPOCHS):
        for batch in ahead(s.loader):
            s.step(batch)
        s.validate()


def run_job(folder: Path, loop, loader, *, attached=True, fault=None, **options):
    """Run a job as under `outrider run`; return the losses by step, and the SDK's lines."""

    def training(fault):
        def train(log):
            script = Script(loader, attached=attached, fault=fault, log=log, **options)
            loop(script)
            if attached:
                script.run.close()

        return train

    folder.mkdir(parents=True)
    copies = folder / "copies"
    copies.touch()
    status, records, lines = attempt(folder, training(fault), 1, str(copies))
    assert status == (-signal.SIGKILL if fault else 0), lines
    if fault:
        status, rest, lines = attempt(folder, training(None), 2, str(copies))
        assert status == 0, lines
        records += rest
    steps = [record["step"] for record in records]
    assert steps == list(range(len(steps))), "a finished step was repeated or left out"
    return [record["losses"] for record in records], lines
