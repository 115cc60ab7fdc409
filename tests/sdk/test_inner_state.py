"""State inside attached objects is named, and an exact resume logs no warning."""

import collections
import types

import numpy as np
import pytest
import torch
from support.forked_attempts import attempt, kill_after_copy
from torchdata.stateful_dataloader import StatefulDataLoader

import outrider

pytestmark = pytest.mark.real


class Stateful(torch.nn.Linear):
    def __init__(self):
        super().__init__(2, 2)
        self.register_buffer("balance", torch.zeros(4), persistent=False)
        self.register_buffer("queue", torch.zeros(5000), persistent=False)
        self.average = torch.zeros(2)
        self.bank = torch.zeros(0)
        self.calls = 0
        self.previous = None
        self.counts = np.zeros(3)
        self.late = 0.0
        self.scale = 1.0
        self.first_mean = torch.zeros(2)
        self.schedule = types.SimpleNamespace(t=0)

    def forward(self, x):
        if not self.calls:
            self.first_mean = x + 1
        x = x - self.first_mean
        self.schedule.t += 1
        self.balance.data += torch.tensor([1.0, -1.0, 0.0, 0.0])
        self.queue[self.calls + 1] = 1
        self.average = 0.9 * self.average + x
        self.bank = torch.cat([self.bank, x])
        self.calls += 1
        self.counts[1] += 1
        if self.calls > 2:
            self.late = self.late + 1
        if self.calls % 3 == 0:
            self.scale = 1 / self.calls
        self.seen = getattr(self, "seen", 0) + 1
        output = super().forward(x if self.previous is None else x + self.previous) * self.scale
        self.previous = output.detach()
        return output


class Cached(torch.nn.Linear):
    def __init__(self):
        super().__init__(2, 2)
        self.register_buffer("table", torch.arange(9.0), persistent=False)
        self.register_buffer("cos", torch.zeros(0), persistent=False)
        self.seq_len_cached = 0
        self.by_length = {}
        self.norm = torch.nn.BatchNorm1d(2)
        self.aliases = [self.weight, self.weight.detach(), self.norm.running_mean]
        self.penalty = None
        self.teacher = torch.nn.utils.spectral_norm(torch.nn.Linear(2, 2)).requires_grad_(False)
        self.settings = types.SimpleNamespace(width=2)

    def forward(self, x):
        length = int(x[0]) + 1
        self.table = self.table.clone()
        if length > self.seq_len_cached:
            self.seq_len_cached = length
            self.cos = torch.arange(length).cos()
        self.by_length.setdefault(length, torch.ones(length))
        output = super().forward(self.teacher(x)) + self.norm(torch.rand(3, 2))[0]
        self.penalty = output.square().sum()
        return output


class Skipping(torch.optim.SGD):
    def __init__(self, parameters):
        super().__init__(parameters, 0.01)
        self._losses = []
        self.window = collections.deque([0.0], 1)

    def note(self, loss):
        self._losses.append(loss.detach())
        self.window.append(loss.item())


class SavingSkipping(Skipping):
    def state_dict(self):
        return super().state_dict() | {"losses": self._losses, "window": list(self.window)}


def lines_of(folder, make_model, make_optimizer):
    def train(_):
        model = make_model()
        optimizer = make_optimizer(model.parameters())
        model.norms = []
        with outrider.attach(model=model, optimizer=optimizer) as run:
            run.restore()
            for step in range(6):
                with run.step():
                    loss = model(torch.full((2,), float(step))).sum()
                    loss.backward()
                    getattr(optimizer, "note", id)(loss)
                    optimizer.step()
                    if make_model is Stateful:
                        model.norms.append(step)

    status, _, lines = attempt(folder, train)
    assert status == 0, lines
    return lines


def test_each_buffer_and_attribute_that_carries_state_is_named(tmp_path):
    names = [line.split("`")[1] for line in lines_of(tmp_path, Stateful, Skipping)]
    of_model = "average balance bank calls counts first_mean late norms previous queue scale"
    of_model += " schedule seen"
    assert sorted(names) == [
        *(f"model.{name}" for name in of_model.split()),
        *("optimizer._losses", "optimizer.window"),
    ]


def test_caches_outputs_settings_and_what_a_state_dict_has_are_not_named(tmp_path):
    assert lines_of(tmp_path, Cached, SavingSkipping) == []


class Lazy(torch.nn.Linear):
    def __init__(self, make):
        super().__init__(2, 1)
        self.make = make
        self.offset = None

    def forward(self, x):
        if self.offset is None:
            self.offset = self.make(x)
        return super().forward(x - self.offset)


@pytest.mark.slow(quick=["clone"])
@pytest.mark.parametrize("make", [torch.ones_like, torch.clone])
def test_a_tensor_from_the_first_step_is_named_if_a_restart_makes_another(tmp_path, make):
    def loop(attach, _, learn, pause):
        run = attach()
        for _ in range(run.next_step, 9):
            pause(run)
            with run.step():
                learn(run, torch.rand(2))

    is_exact, lines = resumed(tmp_path, loop, lambda: Lazy(make))
    assert is_exact == (make is torch.ones_like)
    assert [line.split("`")[1] for line in lines] == ([] if is_exact else ["model.offset"])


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
