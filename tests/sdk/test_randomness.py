"""Random state: derived from seed, slot and step, or saved."""

import random

import numpy
import pytest
import torch

from outrider.sdk.state.randomness import RandomGenerators, derive_seed
from outrider.sdk.state.rng_state import TorchState


def test_seeds_differ_by_slot_step_and_position_and_never_change():
    seeds = {
        derive_seed(1, slot, step, position)
        for slot in range(20)
        for step in range(50)
        for position in (0, 1)
    }
    assert len(seeds) == 2000
    assert derive_seed(1, 0, 0, 0) == 6396520470166291297
    assert all(0 <= seed < 2**63 for seed in seeds)


def _draw():
    numpy = pytest.importorskip("numpy")
    return random.getrandbits(64), float(torch.rand(1)), float(numpy.random.rand())


def test_a_reseeded_step_draws_the_same_numbers_again():
    generators = RandomGenerators(7, 3, "slot")
    two = RandomGenerators(7, 3, "slot")
    generators.seed_all(12)
    first = _draw()
    _draw()
    two.seed_all(12)
    assert _draw() == first
    two.seed_step(12)
    inside = float(torch.rand(1))
    torch.rand(5)
    two.seed_step(12)
    assert float(torch.rand(1)) == inside


def test_restores_saved_random_state():
    generators = RandomGenerators(7, 3, "saved")
    state = generators.capture()
    first = _draw()
    _draw()
    generators.apply(state)
    assert _draw() == first


def test_loads_the_random_state_of_format_1():
    states = {
        "torch": torch.get_rng_state(),
        "python": random.getstate(),
        "numpy": numpy.random.get_state(),
    }
    first = _draw()
    RandomGenerators(7, 3, "saved").load(states)
    assert _draw() == first


def test_a_captured_state_follows_every_draw():
    """Also a normal deviate that waited, which changes no word of the generator."""
    generators = RandomGenerators(0, 0, "recorded")
    draws = [numpy.random.randn, numpy.random.randn, numpy.random.rand, lambda: None]
    draws += [lambda: random.gauss(0, 1)] * 2 + [lambda: random.randrange(9)]
    for draw in draws:
        generators.capture()
        draw()
        state = generators.capture()
        first = [draw() for draw in draws]
        generators.apply(state)
        assert [draw() for draw in draws] == first


def test_a_torch_generators_state_follows_every_kind_of_change():
    generator = torch.Generator()
    state = TorchState(generator)
    earlier = generator.get_state()
    changes = [
        lambda: None,
        lambda: torch.rand(1, generator=generator),
        lambda: torch.rand(624, generator=generator),
        # Two deviates are made at a time, and the second waits outside the words.
        lambda: torch.randn(1, generator=generator),
        lambda: torch.randn(1, generator=generator, dtype=torch.float64),
        lambda: generator.manual_seed(5),
        lambda: generator.manual_seed(5 + 2**32),  # the same words
        lambda: generator.set_state(earlier),
    ]
    for change in random.Random(0).choices(changes, k=300):
        change()
        assert state.frozen() == bytes(generator.get_state().tolist())
