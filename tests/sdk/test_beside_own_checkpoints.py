"""A script that also loads a checkpoint of its own resumes at least as well as without the SDK."""

import itertools
import shutil

import pytest
import torch
from support.forked_attempts import attempt, kill_after_copy
from torchdata.stateful_dataloader import StatefulDataLoader

import outrider

pytestmark = pytest.mark.real


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, rows):
        self.rows = rows
        self.position = 0

    def __iter__(self):
        while self.position < len(self.rows):
            self.position += 1
            yield self.rows[self.position - 1]
        self.position = 0

    def __len__(self):
        raise NotImplementedError

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class Cursor(Stream):
    """Is its own iterator, and begins a new pass if it is asked at the end of one."""

    def __iter__(self):
        self.position %= len(self)
        return self

    def __next__(self):
        if self.position == len(self):
            raise StopIteration
        self.position += 1
        return self.rows[self.position - 1]

    def __len__(self):
        return len(self.rows)


class Mapped(Stream):
    def __iter__(self):
        return map(torch.clone, super().__iter__())


def training(folder, words, fault=None):
    """Return three epochs of four steps, with a trained temperature outside the model."""

    def train(record):
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(3, 1))
        temperature = torch.ones((), requires_grad=True)
        optimizer = torch.optim.Adam([*model.parameters(), temperature], 0.1)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
        rows = torch.randn(8, 3)
        loader = StatefulDataLoader(rows, 1 if "pairs" in words else 2)
        if "plain" in words:
            own = torch.Generator() if "ordered" in words else None
            loader = torch.utils.data.DataLoader(rows, 2, own is None, generator=own)
        if "stream" in words:
            loader = StatefulDataLoader(Stream(rows), 2)
        for word, kind in {"custom": Stream, "cursor": Cursor, "mapped": Mapped}.items():
            loader = kind(rows.chunk(4)) if word in words else loader
        objects = [model, optimizer, scheduler] + [loader] * ("position" in words)
        first = 0
        if (folder / "own.pt").exists():
            first, random, temperature.data, states = torch.load(folder / "own.pt")
            for stateful, state in zip(objects, states, strict=True):
                if stateful is not optimizer or "no-moments" not in words:
                    stateful.load_state_dict(state)
            if "resets" in words:
                optimizer.param_groups[0]["lr"] = scheduler.get_last_lr()[0]
            if "random" in words:
                torch.set_rng_state(random)
        extra = {"seen": 0}
        run = outrider.attach(
            model=model,
            optimizer=optimizer,
            scheduler=scheduler,
            data=loader,
            skips_batches="plain" in words and "counted" not in words,
            extra=extra if "extra" in words else None,
        )
        (run.continue_from if "continues" in words else run.resume)(4 * first)
        for epoch in range(first, 3) if "range" in words else run.epochs(3):
            batches = iter(loader)
            if "skips" in words:
                batches = itertools.islice(batches, run.next_step % 4, None)
            for batch in batches:
                if "pairs" in words:
                    next(batches)
                with run.step():
                    if fault == run.next_step:
                        kill_after_copy(run)
                    extra["seen"] += "extra" in words
                    loss = (model(batch) * temperature - extra["seen"]).square().mean()
                    optimizer.zero_grad()
                    loss.backward()
                    optimizer.step()
                record([epoch, loss.item()])
            if "prunes" in words:
                run.phase("eval")
                model[1].weight.data[0, epoch] = 0
            if "damps" in words:
                run.phase("eval")
                optimizer.state[temperature]["exp_avg"].zero_()
            if "later" in words and epoch:
                run.phase("eval")
            if "resets" in words and (epoch or "later" not in words):
                optimizer.state.clear()
            model(rows)
            scheduler.step()
            states = [stateful.state_dict() for stateful in objects]
            if "older" not in words or epoch < ("none" not in words):
                saved = (epoch + 1, torch.get_rng_state(), temperature.data, states)
                torch.save(saved, folder / "own.pt")
            if fault == "saved" and epoch == 1:
                kill_after_copy(run)
        run.close()

    return train


def killed_and_resumed(folder, words, fault):
    (copies := folder / "copies").touch()
    status, first, lines = attempt(folder / "job", training(folder, words, fault), 1, str(copies))
    assert status == -9, lines
    if "newer" in words:
        copies.write_bytes(b"")
        shutil.rmtree(folder / "job")
    status, rest, lines = attempt(folder / "job", training(folder, words), 2, str(copies))
    return status, first + rest, lines


@pytest.mark.slow(quick=["extra-8", "newer random-8"])
@pytest.mark.parametrize(
    ("words", "fault"),
    [
        ("extra", 6),
        ("extra", 8),
        ("extra", "saved"),
        ("extra pairs", 8),
        ("extra plain", 8),
        ("extra range", 8),
        ("extra range random", "saved"),
        ("plain random", "saved"),
        ("plain range random", 8),
        ("position range", 8),
        ("extra plain counted", 6),
        ("extra plain counted older range", 10),
        ("plain counted range random", "saved"),
        ("prunes random", 8),
        ("damps random", 8),
        ("resets random", 8),
        ("resets later random", "saved"),
        ("no-moments", 8),
        ("stream range random", "saved"),
        ("custom range random", "saved"),
        ("custom random", "saved"),
        ("extra older range", 10),
        ("newer random", 8),
        ("plain ordered skips", 6),
        ("extra custom older range", 10),
        ("cursor older range", 10),
        ("cursor older range", "saved"),
        ("cursor random", "saved"),
        ("mapped older range", 10),
        ("mapped random", "saved"),
        ("no-moments resets range random", "saved"),
        ("no-moments resets later range random", 8),
    ],
)
def test_the_training_continues_as_without_a_kill(tmp_path, words, fault):
    (whole := tmp_path / "whole").mkdir()
    expected = attempt(whole, training(whole, words))[1]
    status, records, lines = killed_and_resumed(tmp_path, words, fault)
    assert (status, len(records), records) == (0, 12, expected), lines


@pytest.mark.slow
def test_without_a_position_the_script_can_keep_its_checkpoint_and_the_loss_is_logged(tmp_path):
    words = "plain continues range random"
    (whole := tmp_path / "whole").mkdir()
    expected = attempt(whole, training(whole, words))[1]
    status, records, lines = killed_and_resumed(tmp_path, words, 6)
    assert (status, records) == (0, expected[:6] + expected[4:]), lines
    assert any("lost" in line for line in lines), lines


@pytest.mark.slow
@pytest.mark.parametrize("words", ["newer pairs", "newer plain"])
def test_an_epoch_that_does_not_follow_from_the_steps_is_refused(tmp_path, words):
    status, records, lines = killed_and_resumed(tmp_path, words, 8)
    assert status and len(records) == 8
    assert any("run.epochs() cannot continue" in line for line in lines), lines
