"""Another rate, batch size or number of workers; loaders of other libraries; the run's name."""

import shutil

import pytest
import torch
from support.forked_attempts import attempt
from torch.optim import lr_scheduler
from torchdata.stateful_dataloader import StatefulDataLoader

import outrider

pytestmark = pytest.mark.real

SCHEDULERS = {
    "from the base rate": lambda optimizer: lr_scheduler.LambdaLR(
        optimizer, lambda at: 1 / (1 + at)
    ),
    "from the last rate": lambda optimizer: lr_scheduler.ExponentialLR(optimizer, 0.5),
    "from its own values": lambda optimizer: lr_scheduler.OneCycleLR(
        optimizer, 1.0, 10, cycle_momentum=False
    ),
}


def rates(kind, steps, new_rate=None, **options):
    """Return a training that records how far each step has moved a weight whose gradient is 1."""

    def train(record):
        model = torch.nn.Linear(1, 1, bias=False, dtype=torch.float64)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        scheduler = SCHEDULERS[kind](optimizer)
        run = outrider.attach(model=model, optimizer=optimizer, scheduler=scheduler, **options)
        run.restore()
        if new_rate:
            optimizer.param_groups[0]["lr"] = new_rate
        while run.next_step < steps:
            with run.step():
                before = model.weight.item()
                model.weight.grad = torch.ones_like(model.weight)
                optimizer.step()
                scheduler.step()
                record(before - model.weight.item())
        run.close()

    return train


@pytest.mark.slow(quick=["from the base rate"])
@pytest.mark.parametrize("kind", SCHEDULERS)
def test_lr_scale_lasts_under_any_scheduler_and_is_not_applied_twice(tmp_path, kind):
    _, plain, _ = attempt(tmp_path / "plain", rates(kind, 9))
    found = attempt(tmp_path, rates(kind, 3))[1]
    for number, steps in ((2, 6), (3, 9)):
        found += attempt(tmp_path, rates(kind, steps, lr_scale=0.1), number)[1]
    assert found == pytest.approx(plain[:3] + [rate / 10 for rate in plain[3:]])


@pytest.mark.slow
@pytest.mark.parametrize("new_rate", [None, 0.001])
def test_a_rate_that_is_set_under_a_scheduler_gets_the_way_to_do_it(tmp_path, new_rate):
    attempt(tmp_path, rates("from the base rate", 3))
    lines = attempt(tmp_path, rates("from the base rate", 6, new_rate), 2)[2]
    assert any("lr_scale" in line for line in lines) == bool(new_rate)


def batches(make, steps=None):
    """Return a training of two epochs that records each batch with its number."""

    def train(record):
        torch.manual_seed(0)
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader = make()
        run = outrider.attach(model=model, optimizer=optimizer, data=loader)
        run.restore()
        for _ in run.epochs(2):
            for index, batch in run.enumerate(loader):
                with run.step():
                    optimizer.step()
                record([index, batch.tolist()])
                if run.next_step == steps:
                    return run.end()
        return None

    return train


def shuffled(size, workers):
    generator = torch.Generator().manual_seed(3)
    return lambda: StatefulDataLoader(
        torch.arange(12), size, shuffle=True, num_workers=workers, generator=generator
    )


@pytest.mark.slow(quick=["before0-after0"])
@pytest.mark.parametrize(
    ("before", "after"), [((2, 0), (2, 2)), ((2, 2), (2, 0)), ((2, 2), (2, 1)), ((2, 1), (4, 1))]
)
def test_the_epoch_continues_with_other_workers_or_batches(tmp_path, before, after):
    order = attempt(tmp_path / "plain", batches(shuffled(*before), 6))[1]
    first = attempt(tmp_path, batches(shuffled(*before), 2))[1]
    status, rest, lines = attempt(tmp_path, batches(shuffled(*after)), 2)
    assert status == 0, lines
    size = after[0]
    assert [index for index, _ in rest] == [*range(4 // size, 12 // size), *range(12 // size)]
    samples = [sample for _, batch in first + rest for sample in batch]
    assert samples[:12] == [sample for _, batch in order for sample in batch]


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(torch.arange(12))


@pytest.mark.slow
def test_other_workers_for_a_stream_are_refused_with_the_way_out(tmp_path):
    attempt(tmp_path, batches(lambda: StatefulDataLoader(Stream(), 2), 2))
    changed = batches(lambda: StatefulDataLoader(Stream(), 2, num_workers=1))
    status, _, lines = attempt(tmp_path, changed, 2)
    assert status == 1 and "RestoreError" in lines[-1] and "set num_workers=0" in lines[-1]


class OwnLoader:
    """Has a position, of which `state_dict` must not be asked right after `load_state_dict`."""

    def __init__(self, wraps_around):
        self._wraps_around = wraps_around
        self._position = [0, 0]
        self._is_loaded = False

    def __len__(self):
        return 3

    def __iter__(self):
        self._is_loaded = False
        if self._wraps_around and self._position[1] == 3:
            self._position = [self._position[0] + 1, 0]
        while self._position[1] < 3:
            self._position[1] += 1
            yield torch.tensor(self._position)
        self._position = [self._position[0] + 1, 0]

    def state_dict(self):
        assert not self._is_loaded
        return {"position": self._position}

    def load_state_dict(self, state):
        self._position = list(state["position"])
        self._is_loaded = True


@pytest.mark.slow(quick=["3-True"])
@pytest.mark.parametrize("wraps_around", [False, True])
@pytest.mark.parametrize("steps", [2, 3, 4])
def test_a_loader_of_another_library_trains_each_epoch_once(tmp_path, wraps_around, steps):
    def make():
        return OwnLoader(wraps_around)

    first = attempt(tmp_path, batches(make, steps))[1]
    _, rest, lines = attempt(tmp_path, batches(make), 2)
    assert first + rest == [[at, [epoch, at + 1]] for epoch in (0, 1) for at in range(3)], lines
    assert not any("state_dict" in line for line in lines), lines


def test_a_loader_that_claims_another_class_leaves_that_class_alone(tmp_path):
    class Pretends(OwnLoader):
        __class__ = torch.utils.data.DataLoader

    def train(record):
        outrider.attach(model=torch.nn.Linear(1, 1), data=Pretends(False))
        record(len(iter(torch.utils.data.DataLoader(range(3)))))

    assert attempt(tmp_path, train)[:2] == (0, [3])


def test_the_id_of_a_run_lasts_as_long_as_its_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("OUTRIDER_JOB", "llm")
    monkeypatch.setenv("OUTRIDER_SNAPSHOTS", str(tmp_path))
    first = outrider.run_id()
    assert first.startswith("llm-") and outrider.run_id() == first
    shutil.rmtree(tmp_path / "llm")
    assert outrider.run_id() != first
    (tmp_path / "llm/RUN_ID").write_text("")
    assert outrider.run_id() == outrider.run_id() != first
