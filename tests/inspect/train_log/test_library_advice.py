"""Answers about a loss of 0, a hidden NaN, and the ways in which libraries report a bad end."""

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect

MISMATCH = "WARNING: tokenization mismatch: 12 vs. 13. (ignored)\n"


def answer(text: str) -> tuple[int, str]:
    done = CliRunner().invoke(inspect, ["-"], input=text, standalone_mode=False)
    return done.return_value, " ".join(done.stdout.split())


def step(loss: float) -> str:
    return f"{{'loss': {loss}, 'learning_rate': 1e-05, 'epoch': 0.1}}\n"


def test_loss_of_zero_is_explained_by_dropped_labels() -> None:
    status, said = answer(MISMATCH + step(0.0))
    assert status == 1 and "drops all labels" in said


def test_dropped_labels_of_one_sample_are_no_finding_while_losses_are_real() -> None:
    assert answer(step(2.1) + MISMATCH + step(2.0))[0] == 0


@pytest.mark.parametrize(
    ("text", "status"),
    [
        ("{'loss': 0.0, 'grad_norm': nan, 'epoch': 0.1}\n", 1),
        ("step:7 - actor/pg_loss:nan - actor/grad_norm:nan\n", 1),
        ("{'loss': 2.0, 'grad_norm': nan, 'epoch': 0.1}\n", 0),
    ],
)
def test_excerpt_that_ends_in_a_spoiled_step_is_not_healthy(text: str, status: int) -> None:
    assert answer(text)[0] == status


@pytest.mark.parametrize(
    "end",
    [
        "free(): invalid next size (fast)",
        "(Worker pid=7) *** SIGSEGV received at time=1 on cpu 2 ***",
        "(Worker pid=7) *** SIGABRT received at time=1 on cpu 2 ***",
        "wandb: Waiting for W&B process to finish... (failed 1).",
        "[rank3]: SystemExit: 2",
        "Trial tune_1 errored after 0 iterations",
    ],
)
def test_report_of_a_bad_end_is_not_healthy(end: str) -> None:
    text = f"{step(2.1)}{step(2.0)}{end}\n"
    done = CliRunner().invoke(inspect, ["-"], input=text, standalone_mode=False)
    assert done.return_value == 1 or "reports a failure" in str(done.exception)
