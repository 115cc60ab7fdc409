"""Losses that need not fall, and the ends, epochs and tables of other trainers."""

import json
import math
import random

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect
from outrider.base.errors import InputError

CHANCE = random.Random(1)
FALLING = [1 + 4 / (step + 2) ** 0.5 + CHANCE.gauss(0, 0.03) for step in range(100)]
RISING = FALLING + [50 + CHANCE.random() for _ in range(100)]


def answer(lines: list[str]) -> str:
    text = "\n".join(lines) + "\n"
    done = CliRunner().invoke(
        inspect, ["--json", "--all", "-"], input=text, standalone_mode=False, catch_exceptions=False
    )
    assert "Outrider knows" not in done.stderr
    assert "does not know" not in done.stderr
    return done.stdout


def faults(lines: list[str]) -> list[str]:
    found = map(json.loads, answer(lines).splitlines())
    return [finding["fault"] for finding in found if finding["response"] != "ignore"]


def steps(losses: list[float], form: str = "loss {}") -> list[str]:
    return [f"step {n} " + form.format(f"{loss:.6f}") for n, loss in enumerate(losses, 1)]


@pytest.mark.parametrize("losses", [RISING, FALLING + [0.0] * 60, FALLING + [0.0] * 60 + FALLING])
@pytest.mark.parametrize("form", ["loss={} value_loss=1.5", "Actor Loss: {}", "loss {} d_loss 0.6"])
def test_course_of_a_moving_target_is_no_evidence(form: str, losses: list[float]) -> None:
    assert faults(steps(losses, form)) == []
    lines = steps(losses + [math.nan] * 20, form)
    assert faults(lines) == ["job.loss_nan"]
    assert "not finite" in answer(lines)


@pytest.mark.parametrize(
    "form",
    [
        "loss value {}",
        "lm loss {} value_loss 0.5",
        "loss {} kd_loss 1.0",
        "loss {} factor_loss 1.0",
    ],
)
def test_rise_of_other_losses_is_found(form: str) -> None:
    assert faults(steps(RISING, form)) == ["job.loss_spike"]


def test_stuck_policy_loss_is_found() -> None:
    assert faults(steps(FALLING + [1.312345] * 60, "policy loss {}")) == ["job.loss_stagnant"]


def test_history_of_a_critic_may_rise() -> None:
    rows = [f"{n},{loss}" for n, loss in enumerate(RISING)]
    assert faults(["step,train/critic_loss", *rows]) == []
    assert faults(["step,train/mask_loss", *rows]) == ["job.loss_spike"]


@pytest.mark.parametrize("end", ["== Training Finished ==", "End of training."])
def test_plateau_of_a_finished_run_is_a_note(end: str) -> None:
    chance = random.Random(1)
    lines = [f"step {n * 100} loss {2 + chance.gauss(0, 0.02):.4f}" for n in range(1, 1600)]
    assert faults(lines) == ["job.loss_stagnant"]
    assert faults([*lines, end]) == []
    assert faults([*steps(RISING), end]) == ["job.loss_spike"]


@pytest.mark.parametrize(
    "form",
    [
        "INFO Test Overall Accuracy: 0.8{}",
        ":::MLPv0.5.0 net 1.5 (a.py:1) train_epoch: {}",
        ":::MLL 1.5 epoch_stop: {}",
    ],
)
def test_results_without_a_loss_are_understood(form: str) -> None:
    lines = [form.format(n) for n in range(5)]
    assert faults(lines) == []
    assert faults([*lines, "RuntimeError: CUDA out of memory."]) == ["job.oom"]


@pytest.mark.parametrize(
    ("losses", "expected"),
    [(FALLING, []), (RISING, ["job.loss_spike"]), (FALLING + [math.nan] * 9, ["job.loss_nan"])],
)
def test_each_part_of_a_detectors_loss_counts(losses: list[float], expected: list[str]) -> None:
    rows = [f"  {n},  0.5,  {loss:.5f},  0.01" for n, loss in enumerate(losses)]
    assert faults(["  epoch,  train/box_loss,  train/cls_loss,  lr/pg0", *rows]) == expected


def test_epoch_is_not_called_an_attempt() -> None:
    first, second = steps(RISING[:103]), steps(FALLING)
    assert "another epoch" in answer(first + second)
    assert "in attempt" not in answer(first + second)


@pytest.mark.parametrize(
    "text",
    [
        *(json.dumps({"card0": {"GPU use (%)": "3"}}, indent=indent) for indent in (None, 4)),
        "device,GPU use (%)\ncard0,3",
    ],
)
def test_exports_of_rocm_smi_are_named(text: str) -> None:
    with pytest.raises(InputError, match="output of rocm-smi"):
        answer([text])
