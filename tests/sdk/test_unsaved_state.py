"""Objects that change during training and are not attached are named, and no others."""

import copy
import random
import weakref

import numpy as np
import pytest
import torch
from support.forked_attempts import attempt

import outrider

pytestmark = pytest.mark.real

GENERATORS = {
    "torch": (
        lambda: torch.Generator().manual_seed(1),
        lambda g: torch.rand(1, generator=g).item(),
    ),
    "python": (lambda: random.Random(1), lambda g: g.random()),
    "numpy": (lambda: np.random.default_rng(1), lambda g: g.random()),
    "numpy legacy": (lambda: np.random.RandomState(1), lambda g: g.rand()),
}


class Holder:
    """Reaches its value only through an attribute, and fails if a property is read."""

    def __init__(self, value):
        self.value = value

    @property
    def anything(self):
        raise SystemExit(3)


class Average:
    def __init__(self, model):
        self.shadow = [parameter.detach().clone() for parameter in model.parameters()]

    def state_dict(self):
        return {"shadow": self.shadow}

    def load_state_dict(self, state):
        self.shadow = state["shadow"]


class Wrapper:
    """Has a state of its own, and refers to the attached model and to another."""

    def __init__(self, model, inner):
        self.model = model
        self.inner = inner

    def state_dict(self):
        return self.inner.state_dict()

    def load_state_dict(self, state):
        self.inner.load_state_dict(state)


def follow(tensors, model):
    for tensor, parameter in zip(tensors, model.parameters(), strict=True):
        tensor.data.lerp_(parameter.data, 0.5)


def training(make, use, *, attached=False, steps=6):
    def train(record):
        torch.manual_seed(0)
        model = torch.nn.Linear(2, 3)
        optimizer = torch.optim.Adam(model.parameters(), 0.1)
        holder = Holder(make(model))
        extra = {"value": holder.value} if attached else None
        run = outrider.attach(model=model, optimizer=optimizer, extra=extra)
        run.restore()
        while run.next_step < steps:
            with run.step():
                model(torch.ones(2)).sum().backward()
                optimizer.step()
                result = use(holder.value, model)
                record(result if isinstance(result, float) else 0)
        run.close()

    return train


def named(lines):
    return [line for line in lines if "is not attached" in line]


CHANGING = {
    "module": (copy.deepcopy, lambda ema, model: follow(ema.parameters(), model)),
    "Average": (Average, lambda ema, model: follow(ema.shadow, model)),
    "copy of the weights": (lambda model: Average(model).shadow, follow),
    "the module `holder.value.inner`": (
        lambda model: Wrapper(model, copy.deepcopy(model)),
        lambda ema, model: follow(ema.inner.parameters(), model),
    ),
    "optimizer": (lambda model: torch.optim.Adam([model.bias]), lambda second, _: second.step()),
}


@pytest.mark.slow(quick=["module", "Average"])
@pytest.mark.parametrize("kind", CHANGING)
def test_an_object_that_changes_is_named_once_unless_it_is_attached(tmp_path, kind):
    status, _, lines = attempt(tmp_path / "a", training(*CHANGING[kind]))
    (line,) = named(lines)
    assert status == ("generator" not in line)
    assert kind in line and line.count("holder.value") == 2
    assert not named(attempt(tmp_path / "b", training(*CHANGING[kind], attached=True))[2])


@pytest.mark.slow(quick=["numpy"])
@pytest.mark.parametrize("kind", GENERATORS)
def test_a_generator_is_named_and_resumes_once_it_is_attached_as_advised(tmp_path, kind):
    new, draw = GENERATORS[kind]
    script = (lambda _: new(), lambda generator, _: draw(generator))
    _, expected, lines = attempt(tmp_path / "plain", training(*script))
    assert 'extra={"value": holder.value}' in named(lines)[0]
    _, first, lines = attempt(tmp_path, training(*script, attached=True, steps=3))
    _, rest, more = attempt(tmp_path, training(*script, attached=True), 2)
    assert (first + rest, named(lines + more)) == (expected, [])


def reseeded(generator, model):
    seed = int(1000 * abs(model.bias[0].item()))
    getattr(generator, "manual_seed", generator.seed)(seed)
    return GENERATORS["torch" if isinstance(generator, torch.Generator) else "python"][1](generator)


@pytest.mark.slow(quick=["aliases", "sum of losses"])
@pytest.mark.parametrize(
    ("make", "use"),
    [
        (copy.deepcopy, lambda teacher, _: teacher(torch.ones(2))),
        (lambda model: model.state_dict(), lambda *_: None),
        (torch.nn.Sequential, lambda *_: None),
        (lambda model: torch.optim.SGD(model.parameters()), lambda *_: None),
        (lambda _: torch.zeros(()), lambda total, _: total.add_(1)),
        (lambda _: torch.Generator(), reseeded),
        (lambda _: random.Random(), reseeded),
    ],
    ids=[
        "frozen teacher",
        "aliases",
        "wrapper",
        "view of an optimizer",
        "sum of losses",
        "seeded torch",
        "seeded python",
    ],
)
def test_what_a_restart_does_not_lose_is_not_named(tmp_path, make, use):
    assert attempt(tmp_path, training(make, use))[::2] == (0, [])


@pytest.mark.parametrize("grows", [False, True])
def test_a_buffer_that_is_not_persistent_is_named_unless_it_grows_like_a_cache(tmp_path, grows):
    def make(model):
        for name in ("balance", "table"):
            model.register_buffer(name, torch.zeros(2), persistent=False)

    def use(_, model):
        model.balance = torch.ones(len(model.balance) + 1) if grows else model.balance + 1

    status, _, lines = attempt(tmp_path, training(make, use))
    assert (status, [line.split("`")[1] for line in lines]) == (0, ["model.balance"] * (not grows))


def test_the_search_keeps_no_local_variable_alive(tmp_path):
    def train(record):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        run = outrider.attach(model=model, optimizer=optimizer)
        for _ in range(3):
            batch = torch.ones(1)
            with run.step():
                optimizer.step()
            reference = weakref.ref(batch)
            del batch
            record(reference() is None)

    assert attempt(tmp_path, train)[1] == [True] * 3


def test_an_object_that_is_attached_later_is_accepted_and_named(tmp_path):
    attempt(tmp_path, training(*CHANGING["Average"], steps=2))
    status, steps, lines = attempt(tmp_path, training(*CHANGING["Average"], attached=True), 2)
    assert (status, len(steps)) == (0, 4)
    assert any("`extra` (value), which was not saved" in line for line in lines), lines
