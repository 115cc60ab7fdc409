"""Runs that go well in their own words, and failures that such words must not hide."""

import random

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect
from outrider.base.errors import InputError

MISSING_HELPER = "python: can't open file 'helper.py': [Errno 2] No such file or directory\n"
EPOCHS = "".join(f"Epoch {n}/9, Train Loss: 0.{99 - n}\n" for n in range(1, 10))
STEPS = "".join(f"Iteration: {n} average_loss : 8.{9 - n}\n" for n in range(5))
BAR = "Epoch 3: {}%|###| 5/5 [00:0{}<00:00, 1.0it/s, loss=0.31]\n"
RUN_END = "{'train_runtime': 9.5, 'train_loss': 0.5, 'epoch': 9.0}\n"
EARLY_STOP = (
    "Monitored metric val_loss did not improve in the last 2 records. Best score: 0.4. "
    "Signaling Trainer to stop.\n"
)


def answer(text: str) -> tuple[int, str]:
    done = CliRunner().invoke(inspect, ["-"], input=text, standalone_mode=False)
    assert done.exception is None or isinstance(done.exception, InputError), done.exception
    return (2 if done.exception else done.return_value), done.stdout


def trainer_run(count: int, rate: float) -> str:
    figures = ({"loss": 2 * 0.9**n, "learning_rate": rate, "epoch": n / 4} for n in range(count))
    return "".join(f"{line}\n" for line in figures) + RUN_END


def numbered_run(count: int, rate: float) -> str:
    return "".join(f"step {n} loss {2 * 0.9**n:.4f} lr {rate}\n" for n in range(count)) + RUN_END


def noisy_steps(later: float) -> str:
    """Return noisy losses around 0.9, one lucky level of 0.6, and then the level `later`."""
    chance = random.Random(1)
    levels = [0.9] * 96 + [0.6] * 8 + [later] * 56
    losses = (
        level + (-1) ** n * 0.09 + chance.uniform(-0.01, 0.01) for n, level in enumerate(levels)
    )
    return "".join(f"step {n} loss {loss:.5f}\n" for n, loss in enumerate(losses))


HEALTHY = {
    "a line for each epoch": EPOCHS,
    "a finished bar": BAR.format(100, 5),
    "the end of Ultralytics": "12 epochs completed in 0.5 hours.\n",
    "an early stop of Lightning": EARLY_STOP,
    "epochs behind the prefix of MPI": "".join(
        f"[1,0]<stdout>:{line}" for line in EPOCHS.splitlines(keepends=True)
    ),
    "a missing helper before epochs": MISSING_HELPER + EPOCHS,
    "a second run without step numbers": trainer_run(40, 1e-5) + trainer_run(9, 4e-5),
    "a second run with step numbers": numbered_run(40, 1e-5) + numbered_run(9, 4e-5),
    "noise above a lucky level": noisy_steps(0.9),
    "a logger that resembles syslog": "".join(
        f"2026-01-02 03:04:05,6 seg INFO: Iters: {n} Loss: 1.{999 - n}\n" for n in range(300)
    ),
}


@pytest.mark.parametrize("between", ["", "Loaded checkpoint a.pt\n"])
def test_missing_helper_before_the_steps_leaves_a_run_healthy(between: str) -> None:
    assert answer(MISSING_HELPER + between + STEPS)[0] == 0


@pytest.mark.parametrize("text", HEALTHY.values(), ids=HEALTHY.keys())
def test_healthy_run_is_understood_and_has_no_finding(text: str) -> None:
    status, said = answer(text)
    assert status == 0
    assert "No incident that needs action in 1 file (train_log)" in said
    assert "The loss is" not in said


NOT_HEALTHY = {
    "an unfinished bar": (BAR.format(40, 2), 2),
    "settings": ("Namespace(epoch=3, loss=0.10)\n", 2),
    "a NaN in an epoch": (EPOCHS + "Epoch 10 loss nan\n", 1),
    "an unknown failure": (EPOCHS + "the gadget failed\n", 2),
    "a bar that is drawn again": (
        EPOCHS + "KeyError: 'a'\n" + BAR.format(100, 5) + BAR.format(100, 6),
        1,
    ),
    "the last words of a script": (EPOCHS + "the gadget failed\nFinished training\n", 2),
    "an exception after an early stop": (EPOCHS + EARLY_STOP + "KeyError: 'a'\n", 1),
    "a missing script": (MISSING_HELPER, 1),
    "a rise far above the noise": (noisy_steps(1.6), 1),
    "a spoiled second run": (numbered_run(9, 1e-5) + "step 0 loss nan\nstep 1 loss nan\n", 1),
    "a spoiled first run": (
        "".join(f"step {n} loss nan\n" for n in range(9)) + RUN_END + numbered_run(9, 1e-5),
        1,
    ),
}


@pytest.mark.parametrize(("text", "status"), NOT_HEALTHY.values(), ids=NOT_HEALTHY.keys())
def test_signs_of_progress_hide_no_failure(text: str, status: int) -> None:
    assert answer(text)[0] == status


@pytest.mark.parametrize(
    "text",
    [
        "Namespace(resume_from_checkpoint=False, seed=1)",
        "  'resume_from_checkpoint': None,",
        "  resume_from_checkpoint ........ None",
    ],
)
def test_setting_that_is_switched_off_is_no_restart(text: str) -> None:
    assert "went on" in answer(f"step 0 loss 9.0\nKeyError: 'a'\n{text}\n{STEPS}")[1]
