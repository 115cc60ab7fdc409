"""Losses that rise because the training has become harder, and divergences that look like them."""

import json
import random
from collections.abc import Callable, Iterable
from pathlib import Path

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


def evaluated(
    losses: list[float], form: str, result: Callable[[float], float], every: int = 20
) -> list[str]:
    lines = []
    for step, loss in enumerate(losses, 1):
        lines += steps([loss], step)
        if step % every == 0:
            lines.append(form.format(result(loss)))
    return lines


RISING = falling(1) + noisy(1.1 + step / 50 for step in range(200))
EVALUATIONS = [
    "INFO - Validation loss: {:.4f}",
    "Epoch 3/9, Train Loss: 1.20, Val Loss: {:.4f}",
    "{{'eval_loss': {:.4f}, 'epoch': 1.0}}",
    "eval step 7 | loss {:.4f}",
]


@pytest.mark.parametrize("form", EVALUATIONS)
def test_rise_that_evaluations_do_not_follow_is_no_finding(form: str) -> None:
    assert found([*evaluated(RISING, form, lambda _: 1.5), END]) == []


@pytest.mark.parametrize("form", EVALUATIONS)
def test_rise_that_evaluations_follow_pages_after_the_regular_end(form: str) -> None:
    assert found([*evaluated(RISING, form, lambda loss: loss + 0.3), END]) == PAGE


def test_harmless_rise_is_watched_while_steps_are_left() -> None:
    lines = evaluated(RISING, EVALUATIONS[0], lambda _: 1.5)
    assert found([*lines, "step 261/900 loss 5.1"]) == [("job.loss_spike", "watch")]


@pytest.mark.parametrize(
    "form", ["Best val loss: {:.4f}", "Epoch 2: 100%|##| 9/9 [00:01<00:00, val_loss={:.4f}]"]
)
def test_evaluation_of_earlier_weights_excuses_no_rise(form: str) -> None:
    assert found(evaluated(RISING, form, lambda _: 1.5)) == PAGE


def test_evaluations_on_one_side_of_a_divergence_do_not_excuse_it() -> None:
    lines = steps([10.0] * 2 + falling(2) + noisy([7.0] * 60))
    before, after = "Validation loss: 2.20", "Validation loss: 7.10"
    assert found([*lines[:50], before, *lines[50:60], before, *lines[60:]]) == PAGE
    assert found([*lines[:90], after, *lines[90:], after]) == PAGE
    assert found([lines[0], "Validation loss: 10.10", *lines[1:], after]) == PAGE


def test_divergence_after_the_last_evaluation_of_a_curriculum_pages() -> None:
    lines = evaluated(RISING, EVALUATIONS[0], lambda _: 1.5)
    assert found([*lines, *steps(noisy([40.0] * 15), 261)]) == PAGE


def test_one_evaluation_that_follows_a_rise_is_enough() -> None:
    form = "Test loss: 1.5000\nValidation loss: {:.4f}"
    assert found(evaluated(RISING, form, lambda loss: loss)) == PAGE


@pytest.mark.parametrize(
    "heading",
    [
        "===== Fold 2/5 =====",
        "2026-01-02 03:04:05,678 - trainer - INFO - Starting stage 2: all layers",
        "INFO:root:Training on task 2.",
        "[PHASE 2] longer sequences",
    ],
)
def test_jump_with_a_new_stage_is_no_finding_once_the_loss_falls(heading: str) -> None:
    assert found([*steps(falling(1)), heading, *steps(falling(4), 61), END]) == []


@pytest.mark.parametrize("line", ["", "Using ZeRO stage 2", "Stage 1"])
def test_jump_without_a_new_stage_pages(line: str) -> None:
    lines = ["Stage 1", *steps(falling(1)), line, *steps(falling(4), 61)]
    assert found(lines) == PAGE
    assert found([*lines, END]) == [("job.loss_spike", "watch")]


def test_step_lines_can_name_their_stage() -> None:
    first = steps(falling(1), form="step {} | stage 1 | loss {:.4f}")
    assert found(first + steps(falling(4), 61, "step {} | stage 2 | loss {:.4f}")) == []
    assert found(first + steps(falling(4), 61, "step {} | stage 1 | loss {:.4f}")) == PAGE


def test_stages_are_found_in_each_file_of_a_folder(tmp_path: Path) -> None:
    lines = [*steps(falling(1)), "Stage 2", *steps(falling(4), 61)]
    for name in ("a.log", "b.log"):
        (tmp_path / name).write_text("\n".join(lines) + "\n")
    assert found([], str(tmp_path)) == []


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


def test_epochs_that_count_again_begin_another_run() -> None:
    form = "{{'epoch': {}, 'loss': {:.4f}}}"
    assert found(steps(falling(1), 1, form) + steps(falling(4), 1, form)) == []
    assert found(steps(falling(1), 1, form) + steps(falling(4), 61, form)) == PAGE


@pytest.mark.parametrize(("heading", "faults"), [("Stage 2", 0), ("Stage 1", 1)])
def test_stage_that_loads_the_weights_of_the_last_is_no_resume(heading: str, faults: int) -> None:
    first = steps(falling(1), form="step {} loss {:.4f} lr 1e-3")
    second = steps(falling(4), form="step {} loss {:.4f} lr 1e-5")
    lines = ["Stage 1", *first, heading, "loaded checkpoint best.pt", *second]
    assert found(lines) == [("job.resume_mismatch", "page")] * faults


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
