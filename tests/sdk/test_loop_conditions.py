"""A resume names what else the script's loop loses if its losses differ, and only then."""

import itertools

import pytest
import torch
from torch.utils.data import DataLoader
from training_loops import EPOCHS, STEPS, run_job

pytestmark = pytest.mark.real


def second_loader():
    return DataLoader(torch.arange(24.0).reshape(8, 3), 2)


def endless(loader):
    while True:
        yield from loader


def zips_two_loaders(s):
    second = second_loader()
    for _ in s.run.epochs(EPOCHS):
        for batch, other in zip(s.loader, second, strict=False):
            s.step(batch + other)


def reads_a_second_stream(s):
    others = endless(DataLoader(torch.arange(300.0).reshape(100, 3), 2))
    for _ in s.run.epochs(EPOCHS):
        for batch in s.loader:
            s.step(batch + next(others))


def validates_with_a_second_loader(s):
    second = second_loader()
    batches = endless(s.loader)
    for _ in range(s.run.next_step, STEPS):
        s.step(next(batches))
        for batch in itertools.islice(second, 1):
            s.model(batch)


def counts_for_its_rate(s):
    done = 0
    for _ in s.run.epochs(EPOCHS):
        for batch in s.loader:
            done += 1
            s.step(batch * done)


def counts_from_the_restored_step(s):
    done = int(s.run.next_step)
    for _ in s.run.epochs(EPOCHS):
        for batch in s.loader:
            done += 1
            s.step(batch * done)


def counts_for_its_log(s):
    done = 0
    for _ in s.run.epochs(EPOCHS):
        for batch in s.loader:
            done += 1
            s.step(batch)
            print(done)


def sets_dropout_by_epoch(s):
    for epoch in s.run.epochs(EPOCHS):
        s.model[1].p = 0.1 * (epoch + 1)
        for batch in s.loader:
            s.step(batch)


def evaluates_once(s):
    for _ in s.run.epochs(EPOCHS):
        for batch in s.loader:
            s.step(batch)
            if s.run.next_step == 6:
                if hasattr(s.run, "phase"):
                    s.run.phase("eval")
                s.validate()
    getattr(s.run, "close", int)()


@pytest.mark.slow(quick=["zips_two_loaders-fault0-`second`", "counts_for_its_rate-fault3-`done`"])
@pytest.mark.parametrize(
    ("loop", "fault", "named"),
    [
        (zips_two_loaders, ("in a step", 5), "`second`"),
        (reads_a_second_stream, ("in a step", 5), "`others`"),
        (validates_with_a_second_loader, ("in a step", 5), None),
        (counts_for_its_rate, ("in a step", 5), "`done`"),
        (counts_from_the_restored_step, ("in a step", 5), None),
        (counts_for_its_log, ("in a step", 5), None),
        (sets_dropout_by_epoch, ("in a step", 5), None),
        (evaluates_once, ("between epochs", 6), "an evaluation"),
        (evaluates_once, ("between steps", 9), None),
    ],
)
def test_a_loop_that_resumes_differently_is_named(tmp_path, loop, fault, named):
    expected, _ = run_job(tmp_path / "plain", loop, "shuffled", attached=False)
    losses, lines = run_job(tmp_path / "job", loop, "shuffled", fault=fault)
    warnings = [line for line in lines if "restored step" not in line]
    assert (losses == expected) == (named is None), warnings
    assert [named in line for line in warnings] == ([True] if named else []), warnings
