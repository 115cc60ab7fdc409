"""What `run.resume` can and cannot do for a loop over a loader without a position."""

import random

import pytest
import torch
from support.forked_attempts import attempt, kill_after_copy

import outrider

pytestmark = pytest.mark.real


def training(folder, words, fault=None):
    """Return three epochs of four steps. Its checkpoints lack the random state."""

    def train(record):
        torch.manual_seed(0)
        dropout = torch.nn.Dropout(0 if "replays" in words else 0.2)
        model = torch.nn.Sequential(dropout, torch.nn.Linear(3, 1))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        indices = list(range(16 if "leaves" in words else 8))
        order = {"shuffle": True} if "shuffled" in words else {"sampler": indices}
        rows = torch.randn(len(indices), 3)
        loader = torch.utils.data.DataLoader(rows, 2, num_workers=int("worker" in words), **order)
        done = 0
        if (folder / "own.pt").exists():
            done, weights = torch.load(folder / "own.pt")
            model.load_state_dict(weights)
        run = outrider.attach(model=model, optimizer=optimizer, data=loader, skips_batches=True)
        (run.continue_from if "continues" in words else run.resume)(done)
        first = 0 if "replays" in words else run.next_step if "leaves" in words else done
        for epoch in range(first // 4, 3):
            offset = run.next_step % 4 if "offsets" in words else 0
            indices[:] = range(2 * offset, 8)
            batches = map(sum, zip(loader, loader, strict=True)) if "zips" in words else loader
            for step, batch in zip(range(4 * epoch + offset, 4 * epoch + 4), batches, strict=False):
                if "skips" in words and step < run.next_step:
                    continue
                with run.step():
                    if fault == step:
                        kill_after_copy(run)
                    optimizer.zero_grad()
                    (loss := model(batch).square().mean()).backward()
                    optimizer.step()
                record([step, loss.item()])
                if step == 3 or ("often" in words and step % 2):
                    torch.save((step + 1, model.state_dict()), folder / "own.pt")
                if fault == f"after {step}":
                    kill_after_copy(run)
        run.close()

    return train


def run_job(folder, words, *faults):
    folder.mkdir()
    (copies := folder / "copies").touch()
    records = []
    for number, fault in enumerate([*faults, None], 1):
        status, more, lines = attempt(folder, training(folder, words, fault), number, str(copies))
        assert status == (-9 if fault else 0), lines
        records += more
    return records, "\n".join(lines)


@pytest.mark.slow(quick=["skips-faults0"])
@pytest.mark.parametrize(
    ("words", "faults"),
    [
        ("skips", [5, 7, 8, 10]),
        ("skips worker", [6]),
        ("skips replays often", [2, "after 5", "after 7", 10]),
        ("leaves", [8]),
        ("leaves", ["after 7"]),
        ("leaves zips", [8]),
    ],
)
def test_a_shuffled_loader_keeps_its_order(tmp_path, words, faults):
    expected, _ = run_job(tmp_path / "whole", f"shuffled {words}")
    assert run_job(tmp_path / "killed", f"shuffled {words}", *faults)[0] == expected


@pytest.mark.slow
def test_only_the_script_knows_whether_its_loop_can_begin_within_an_epoch(tmp_path):
    """These loops call the SDK alike up to the resume, and no one treatment suits them all.

    Keeping the script's checkpoint spoils `skips` and `offsets`, and so would leaving out batches.
    Refusing a step on a pass's first batch would stop `offsets`.
    """
    expected, _ = run_job(tmp_path / "whole", "")
    for loop in ("skips", "offsets"):
        assert run_job(tmp_path / loop, loop, 6)[0] == expected
    kept, _ = run_job(tmp_path / "kept", "skips continues", 6)
    assert kept[-1] != expected[-1]
    records, log = run_job(tmp_path / "begins", "", 6)
    assert [step for step, _ in records] == [*range(6), *range(4, 12)]
    assert "restored step 5" in log and "runs 2 steps twice (`run.continue_from`" in log
    assert "saved epoch must skip batches" in run_job(tmp_path / "early", "", 2)[1]


@pytest.mark.slow
@pytest.mark.parametrize(("replays", "call"), [(False, "resume"), (True, "continue_from")])
def test_a_loop_that_replays_its_draws_needs_the_generator_that_another_needs_restored(
    tmp_path, replays, call
):
    def train(record):
        random.seed(0)
        torch.manual_seed(0)
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        run = outrider.attach(model=model, optimizer=optimizer)
        getattr(run, call)(done)
        for step in range(0 if replays else done, 4):
            sample = random.random()  # noqa: TID251 - the generator that the SDK restores
            if step >= done:
                with run.step():
                    if (step, done) == (2, 0):
                        kill_after_copy(run)
                    optimizer.step()
                record(sample)
        run.close()

    (copies := tmp_path / "copies").touch()
    samples = []
    for number in (1, 2):
        done = len(samples)
        samples += attempt(tmp_path, train, number, str(copies))[1]
    expected = random.Random(0)
    assert samples == [expected.random() for _ in range(4)]
