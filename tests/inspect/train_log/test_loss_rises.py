"""A lasting rise of the loss pages while a run may go on, and is watched once it has ended."""

import json
import random
from collections.abc import Iterable

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect

PAGE = [("job.loss_spike", "page")]
END = "Training completed in 2.5 hours"


def found(lines: Iterable[str], path: str = "-") -> list[tuple[str, str]]:
    text = "\n".join(lines) + "\n"
    done = CliRunner().invoke(
        inspect, ["--json", path], input=text, standalone_mode=False, catch_exceptions=False
    )
    return [
        (finding["fault"], finding["response"])
        for finding in map(json.loads, done.stdout.splitlines())
    ]


def noisy(losses: Iterable[float]) -> list[float]:
    chance = random.Random(1)
    return [loss * chance.gauss(1, 0.01) for loss in losses]


def falling(level: float, count: int = 60) -> list[float]:
    return noisy(level * (1 + 0.97**step / 2) for step in range(count))


def steps(losses: Iterable[float], first: int = 1, form: str = "step {} loss {:.4f}") -> list[str]:
    return [form.format(step, loss) for step, loss in enumerate(losses, first)]


@pytest.mark.parametrize("line", ["", "Stage 2", "Validation loss: 1.50"])
def test_lasting_jump_pages_until_the_run_has_ended(line: str) -> None:
    lines = ["Stage 1", *steps(falling(1)), line, *steps(falling(4), 61)]
    assert found(lines) == PAGE
    assert found([*lines, END]) == [("job.loss_spike", "watch")]


@pytest.mark.parametrize(
    "losses",
    [
        noisy([11.0] * 60),
        noisy(2 + step / 10 for step in range(60)),
        falling(4) + noisy([30.0] * 20),
    ],
    ids=["stays", "rises", "diverges later"],
)
def test_stage_that_diverges_pages(losses: list[float]) -> None:
    lines = [*steps(falling(1)), "Stage 2", *steps(losses, 61)]
    assert found(lines) == PAGE
    assert found([*lines, END]) == [("job.loss_spike", "watch")]


def test_stage_excuses_neither_an_earlier_divergence_nor_a_nan() -> None:
    later = ["Stage 2", *steps(falling(20), 71)]
    assert found([*steps(falling(1) + noisy([9.0] * 10)), *later]) == PAGE
    assert found([*steps(falling(1) + [float("nan")] * 10), *later]) == [("job.loss_nan", "page")]


def test_results_of_a_search_are_no_steps_of_one_run() -> None:
    form = "Config: {{'learning_rate': 0.01, 'epochs': 9}}, Epoch {}/9, Train Loss: {:.4f}"
    assert found(steps(falling(1, 30), 1, form) + steps(falling(40, 9), 1, form)) == []


@pytest.mark.parametrize(
    ("end", "faults"), [(END, 0), ("exiting program after 230.0 minutes", 1)], ids=["end", "pause"]
)
def test_healed_spike_is_a_note_after_a_scripts_own_last_words(end: str, faults: int) -> None:
    losses = falling(1)
    losses[40:42] = [9.0, 9.0]
    assert found([*steps(losses), end]).count(("job.loss_spike", "watch")) == faults
