"""A loss that stops falling, stays higher or heals, and a gradient norm of 0."""

import math
import random
from collections.abc import Callable

import msgspec

from detectors.core.cluster.engine_memory import EngineMemory
from detectors.core.witness.engine import Engine
from drills.harness.core_cluster import small_fleet
from outrider.config.policy import Policy
from outrider.incidents import Vote
from outrider.signals import Signal


class Run:
    def __init__(self) -> None:
        self.engine = Engine(small_fleet(), Policy(), "w1", ("w1",))
        self.rng = random.Random(1)
        self.step, self.attempt = 0, 1

    def train(
        self, steps: int, loss: Callable[[int], float], every: int = 1, **figures
    ) -> list[tuple]:
        """Return the votes of more steps, whose losses have 1 % of noise."""
        votes = []
        for step in range(self.step, self.step + steps, every):
            data = {"loss": loss(step) * self.rng.gauss(1, 0.01), "attempt": self.attempt} | figures
            signal = Signal(t=step, kind="step", job="j1", value=step, data=data)
            votes += [
                decision
                for decision in self.engine.observe(signal, step)
                if isinstance(decision, Vote)
            ]
        self.step += steps
        return [
            (vote.fault, vote.response if vote.verdict == "faulty" else "clear") for vote in votes
        ]


def healthy(step: int) -> float:
    return 1.7 + 30 * (step + 20) ** -0.4


def test_a_loss_that_keeps_falling_raises_nothing() -> None:
    assert Run().train(50_000, healthy, every=50) == []


def test_a_noisy_loss_that_has_stopped_falling_is_shown_until_it_falls() -> None:
    run = Run()
    assert run.train(5_000, lambda step: healthy(min(step, 100)), every=10) == [
        ("job.loss_stagnant", "watch")
    ]
    assert run.train(5_000, healthy, every=10) == [("job.loss_stagnant", "clear")]


def test_a_gradient_norm_of_zero_pages_within_twenty_steps() -> None:
    run = Run()
    run.train(30, healthy, grad_norm=1.0)
    assert run.train(20, healthy, grad_norm=0.0) == [("job.loss_stagnant", "page")]
    assert run.train(1, healthy, grad_norm=1.0) == [("job.loss_stagnant", "clear")]


def test_a_gradient_norm_that_is_never_computed_is_no_evidence() -> None:
    assert Run().train(50, healthy, grad_norm=0.0) == []


def test_a_slow_doubling_pages_also_across_a_restart() -> None:
    run = Run()
    run.train(300, lambda _: 3.0)
    assert run.train(100, lambda step: 3.0 + (step - 300) * 0.006) == []
    run.attempt = 2
    assert run.train(150, lambda step: 3.0 + (step - 300) * 0.006) == [("job.loss_spike", "page")]


def test_a_spike_that_heals_wakes_nobody() -> None:
    run = Run()
    run.train(300, lambda _: 3.0)
    votes = run.train(300, lambda step: 3.0 + 4 * math.exp((300 - step) / 40))
    assert {response for _, response in votes} == {"watch", "clear"}


def test_a_spike_is_not_healing_while_its_gradients_explode() -> None:
    def responses(norm: float) -> set[str]:
        run = Run()
        run.train(300, lambda _: 3.0, grad_norm=1.0)
        votes = run.train(300, lambda step: 3.0 + 4 * math.exp((300 - step) / 40), grad_norm=norm)
        return {response for _, response in votes}

    assert responses(3.0) == {"watch", "clear"}
    assert responses(50.0) == {"watch", "page", "clear"}


def test_a_spike_that_stays_ends_only_when_the_loss_is_back() -> None:
    run = Run()
    run.train(300, lambda _: 3.0)
    votes = run.train(500, lambda _: 4.8)
    assert votes == [("job.loss_spike", "watch"), ("job.loss_spike", "page")]
    assert run.train(20, lambda _: 3.0) == [("job.loss_spike", "clear")]


def test_a_frozen_stage_is_no_fault_while_another_one_learns() -> None:
    engine = Run().engine

    def pages(first: int, unchanged: list[int]) -> bool:
        for step in range(first, first + 3):
            for rank, count in enumerate(unchanged):
                data = {"unchanged": count}
                signal = Signal(t=step, kind="step", job="j1", rank=rank, value=step, data=data)
                engine.observe(signal, step)
        return any(suspicion.verdict == "faulty" for suspicion in engine.suspicions.by_key.values())

    assert not pages(100, [96, 96, 96, 0])
    assert pages(103, [100, 100, 100, 8])


def restarted(engine: Engine) -> Engine:
    """Return a new engine with the memory of this one, as it is read from a file."""
    memory = msgspec.msgpack.decode(msgspec.msgpack.encode(engine.memory()), type=EngineMemory)
    new = Engine(small_fleet(), Policy(), "w1", ("w1",))
    new.recall(memory, 0.0)
    return new


def test_the_best_level_and_the_trend_survive_a_restart_of_the_witness() -> None:
    run = Run()
    run.train(300, lambda _: 3.0)
    run.engine = restarted(run.engine)
    assert run.train(60, lambda _: 4.5) == [("job.loss_spike", "page")]
    run = Run()
    assert run.train(2_000, lambda _: 3.0, every=10) == []
    run.engine = restarted(run.engine)
    assert run.train(100, lambda _: 3.0, every=10) == [("job.loss_stagnant", "watch")]


def test_a_loss_far_above_its_reference_is_shown_and_pages_once_it_is_flat_too() -> None:
    run = Run()
    assert run.train(100, lambda _: 3.0, reference_loss=2.9) == []
    assert run.train(80, lambda _: 3.0, reference_loss=2.0) == []
    assert run.train(60, lambda _: 3.0, reference_loss=2.0) == [("job.loss_stagnant", "watch")]
    assert run.train(8, lambda _: 3.0, reference_loss=2.9) == [("job.loss_stagnant", "clear")]
    votes = run.train(2_000, lambda _: 3.0, every=10, reference_loss=2.0)
    assert votes == [("job.loss_stagnant", "watch"), ("job.loss_stagnant", "page")]
    votes = run.train(100, lambda _: 3.0, every=10, reference_loss=3.0)
    assert votes == [("job.loss_stagnant", "watch")]


def test_a_policys_loss_may_grow_out_of_zero_but_not_explode() -> None:
    run = Run()
    assert run.train(3_000, lambda step: min(step / 5_000, 0.03), every=10) == []
    assert ("job.loss_spike", "page") in run.train(1_000, lambda _: 40.0, every=10)


def test_a_small_loss_that_has_a_level_of_its_own_can_diverge() -> None:
    run = Run()
    run.train(100, lambda _: 0.001)
    assert ("job.loss_spike", "page") in run.train(100, lambda _: 0.03)


def test_a_loss_with_a_moving_target_may_rise_and_must_be_finite() -> None:
    run = Run()
    run.train(300, healthy, moving_target=True)
    assert run.train(300, lambda _: 90.0, moving_target=True) == []
    assert run.train(60, lambda _: 0.0, moving_target=True) == []
    assert run.train(1, lambda _: math.nan, moving_target=True)[0][0] == "job.loss_nan"
