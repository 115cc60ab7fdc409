"""Direct evidence that nothing is learnt, from a real training through the agent to a witness."""

import math

import pytest
import torch

import outrider
from collectors.agent.jobs.ranks import ProgressReporter
from detectors.core.witness.engine import Engine
from outrider.config.policy import Policy
from outrider.incidents import Vote
from outrider.model.fleet import Fleet, Job, Node
from outrider.protocol import progress_page
from outrider.sdk.settings import RankIdentity


class Training:
    def __init__(self, *, scaler=None, fused=None, saved=True) -> None:
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(torch.nn.Linear(80, 80), torch.nn.Linear(80, 1))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01, fused=fused)
        self.scaler = scaler
        self.run = outrider.attach(
            model=self.model if saved else None,
            optimizer=self.optimizer,
            scaler=scaler,
            place=RankIdentity(),
        )
        assert bool(self.run.not_saved) != saved
        self.reporter = ProgressReporter({"node": "n1", "job": "j1", "rank": 0}, {}, 0.0)
        fleet = Fleet(nodes=(Node(node="n1"),), jobs=(Job(job="j1", slots=(("n1", 0),)),))
        self.engine = Engine(fleet, Policy(), "w1", ("w1",))

    def backward(self) -> None:
        self.optimizer.zero_grad()
        loss = (self.model(torch.randn(64, 80)) - torch.randn(64, 1)).square().mean()
        self.run.report(loss=loss.item())
        (self.scaler.scale(loss) if self.scaler else loss).backward()

    def update(self) -> None:
        if self.scaler:
            self.scaler.step(self.optimizer)
            self.scaler.update()
        else:
            self.optimizer.step()

    def train(self, steps: int, update=None) -> list[Vote]:
        """Return the votes about the loss after more steps."""
        votes = []
        for _ in range(steps):
            with self.run.step():
                self.backward()
                (update or Training.update)(self)
            now = float(self.run.next_step)
            cell = progress_page.ProgressReader(self.run._progress.memory).trainer()
            for signal in self.reporter.update(cell, None, now):
                votes += self.engine.observe(signal, now)
        return [
            decision
            for decision in votes
            if isinstance(decision, Vote) and "loss" in decision.fault
        ]


def no_gradients(training: Training) -> None:
    training.optimizer.zero_grad()
    training.update()


def no_optimizer(training: Training) -> None:
    pass


def zero_rate(training: Training) -> None:
    training.optimizer.param_groups[0]["lr"] = 0.0
    training.update()


def zero_norm(training: Training) -> None:
    training.optimizer.zero_grad(set_to_none=False)
    training.run.report(grad_norm=0.0)
    training.update()


def finite_norm(training: Training) -> None:
    training.run.report(grad_norm=1.0)
    training.update()


def overflow(training: Training) -> None:
    next(training.model.parameters()).grad.fill_(math.inf)
    training.run.report(grad_norm=math.inf)
    training.update()


@pytest.mark.parametrize("healthy_steps", [8, 9, 10, 11])
@pytest.mark.parametrize(
    ("fault", "words"),
    [
        (no_gradients, "no parameter has changed"),
        (no_optimizer, "no parameter has changed"),
        (zero_rate, "learning rate is 0"),
        (zero_norm, "gradient norm is 0"),
    ],
)
def test_frozen_weights_page_within_twenty_steps_until_they_move(fault, words, healthy_steps):
    training = Training()
    with training.run:
        assert training.train(healthy_steps) == []
        last = training.train(20, fault)[-1]
        assert (last.fault, last.verdict, last.response) == ("job.loss_stagnant", "faulty", "page")
        assert words in last.reason and "direct evidence" in last.reason
        training.optimizer.param_groups[0]["lr"] = 0.01
        assert [vote.verdict for vote in training.train(5)] == ["clear"]


@pytest.mark.parametrize("saved", [True, False])
def test_weights_that_never_move_page_within_twenty_steps(saved):
    training = Training(saved=saved)
    with training.run:
        assert [vote.response for vote in training.train(20, zero_rate)] == ["page"]


@pytest.mark.parametrize("fused", [None, True])
def test_a_scaler_may_search_for_its_scale_but_not_skip_every_step(fused):
    training = Training(scaler=torch.amp.GradScaler("cpu", init_scale=2.0**40), fused=fused)
    with training.run:
        assert training.train(30, overflow) + training.train(10, finite_norm) == []
        (vote,) = training.train(20, overflow)
        assert vote.response == "page" and "loss scaler skips" in vote.reason


def test_accumulated_gradients_are_not_frozen_weights():
    def seldom(training: Training) -> None:
        if training.run.next_step % 24 == 23:
            training.update()

    training = Training()
    with training.run:
        assert training.train(300, seldom) == []


def test_one_value_that_changes_anywhere_is_enough():
    def one_value(training: Training) -> None:
        no_gradients(training)
        training.model[0].weight.data[79, 79] += 1e-4

    training = Training()
    with training.run:
        assert training.train(40, one_value) == []
        assert training.run.changes.unchanged == 0


def test_an_ordinary_step_sums_a_few_values_and_changes_none(monkeypatch):
    summed = []
    plain = torch.Tensor.sum
    monkeypatch.setattr(
        torch.Tensor,
        "sum",
        lambda tensor, **named: summed.append(tensor.numel()) or plain(tensor, **named),
    )
    weights = []
    for is_checked in (True, False):
        training = Training()
        if not is_checked:
            training.run.changes.close()
        with training.run:
            training.train(40)
        weights.append(training.model[0].weight)
    assert summed == [4096] * 10 and torch.equal(*weights)
