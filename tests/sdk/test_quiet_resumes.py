"""An exact resume logs no warning."""

import types

import pytest
import torch
from support.forked_attempts import attempt, kill_after_copy
from torchdata.stateful_dataloader import StatefulDataLoader

import outrider

pytestmark = pytest.mark.real


def resumed(folder, loop, make_model=lambda: torch.nn.Linear(2, 1)):
    """Return whether a killed run equals an undisturbed one, and what its restart has logged."""

    def train(record, kill_at=None):
        torch.manual_seed(0)
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)

        def learn(run, x):
            optimizer.zero_grad()
            model(x).square().sum().backward()
            optimizer.step()
            record(model.bias.item())

        def pause(run):
            if run.next_step == kill_at:
                run.writer.wait()
                kill_after_copy(run)

        def attach(**objects):
            run = outrider.attach(model=model, optimizer=optimizer, save_every_steps=5, **objects)
            run.restore()
            return run

        loop(attach, optimizer, learn, pause)

    _, whole, _ = attempt(folder / "whole", train)
    killed, first, _ = attempt(folder, lambda record: train(record, 5))
    status, rest, lines = attempt(folder, train, 2)
    assert (killed, status, len(first + rest)) == (-9, 0, len(whole)), lines
    warnings = [line for line in lines if "restored step" not in line]
    return first + rest == whole, warnings


def rate_from_step(attach, optimizer, learn, pause):
    optimizer.param_groups[0]["initial_lr"] = 0.1
    run = attach()
    for step in range(run.next_step, 9):
        pause(run)
        with run.step():
            optimizer.param_groups[0]["lr"] = optimizer.param_groups[0]["initial_lr"] / (1 + step)
            learn(run, torch.rand(2))


def logs_after_its_step(attach, _, learn, pause):
    run = attach()
    logger = types.SimpleNamespace(info=pause)  # the kill comes while it logs
    for _ in range(run.next_step, 9):
        x = torch.rand(2)
        with run.step():
            learn(run, x)
        logger.info(run)


def scheduler_at_its_step(attach, optimizer, learn, pause):
    run = attach()
    optimizer.param_groups[0].setdefault("initial_lr", 0.1)
    last = run.next_step - 1
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: 1 / (1 + n), last)
    rows = torch.arange(18.0).view(9, 2) / 18
    while run.next_step < 9:
        pause(run)
        x = rows[run.next_step]
        with run.step():
            learn(run, x)
            scheduler.step()


def rows():
    return list(torch.arange(18.0).view(9, 2) / 18)


def large_average(attach, _, learn, pause):
    average = torch.nn.Linear(512, 512).requires_grad_(False)
    run = attach(extra={"average": average})
    for _ in range(run.next_step, 9):
        pause(run)
        with run.step():
            learn(run, torch.rand(2))
            average.weight.mul_(0.9)


@pytest.mark.slow
@pytest.mark.parametrize("draws", [False, True])
def test_more_steps_after_a_finished_run_say_if_its_last_code_is_not_restored(tmp_path, draws):
    def training(steps):
        def train(record):
            torch.manual_seed(0)
            model = torch.nn.Linear(2, 1)
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            with outrider.attach(model=model, optimizer=optimizer) as run:
                run.restore()
                for _ in range(run.next_step, steps):
                    with run.step():
                        optimizer.zero_grad()
                        model(torch.rand(2)).square().sum().backward()
                        optimizer.step()
                    record(model.bias.item() + (0 * torch.rand(1).item() if draws else 0))

        return train

    whole = attempt(tmp_path / "whole", training(6))[1]
    first = attempt(tmp_path, training(3))[1]
    _, rest, lines = attempt(tmp_path, training(6))
    assert (first + rest != whole) == any("did after step 2" in line for line in lines) == draws


@pytest.mark.slow(quick=["rate_from_step"])
@pytest.mark.parametrize(
    "loop", [rate_from_step, logs_after_its_step, scheduler_at_its_step, large_average]
)
def test_an_exact_resume_logs_no_warning(tmp_path, loop):
    assert resumed(tmp_path, loop) == (True, [])


@pytest.mark.xdist_group("frameworks")
@pytest.mark.slow
@pytest.mark.parametrize("epochs", ["run.epochs", "from zero", "from the sampler"])
def test_a_loader_in_fabrics_wrapper_continues(tmp_path, epochs):
    from lightning.fabric.wrappers import _FabricDataLoader

    def loop(attach, _, learn, pause):
        sampler = torch.utils.data.DistributedSampler(range(4), 1, 0)
        loader = _FabricDataLoader(StatefulDataLoader(rows(), sampler=sampler))
        run = attach(data=loader)

        def epoch():
            for index, x in run.enumerate(loader):
                with run.step():
                    learn(run, x / (1 + index))
                pause(run)

        if epochs == "from zero":
            for _ in range(3):
                epoch()
        else:
            for _ in run.epochs(3) if epochs == "run.epochs" else range(sampler.epoch, 3):
                epoch()

    is_exact, lines = resumed(tmp_path, loop)
    assert is_exact and not any("position" in line for line in lines), lines
