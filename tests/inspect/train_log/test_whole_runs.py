"""Whole logs of runs that went well have no finding, and their failed twins keep theirs."""

import json
import random

import pytest
from test_abstaining import ask
from test_kinds_of_training import FALLING, RISING, faults, steps

from collectors.logs import parse_json_step
from outrider.parsers.training.scanner import parse_line, to_signal

TRACEBACK = "Traceback (most recent call last):"
FINALIZER = [
    TRACEBACK,
    '  File "/lib/python3/multiprocessing/util.py", line 3, in _run_finalizers',
    "    finalizer()",
    "OSError: [Errno 16] Device or resource busy: '.nfs01'",
]
DESTRUCTOR = [
    "Exception ignored in: <function Loader.__del__ at 0x1>",
    TRACEBACK,
    '  File "/lib/python3/multiprocessing/process.py", line 1, in is_alive',
    "AssertionError: can only test a child process",
]
CRASH = [TRACEBACK, '  File "train.py", line 9, in <module>', "    main()", "KeyError: 'label'"]
LOSSES = list(enumerate(f"{loss:.4f}" for loss in FALLING))
RUNS = {
    "steps": steps(FALLING),
    "steps of epochs": [f"Epoch {n // 20} step {n % 20} loss {loss}" for n, loss in LOSSES],
    "headings": [f"Epoch {n + 1}/30\ntrain Loss: {loss}" for n, loss in LOSSES[:30]],
    "bars": [f"Epoch {n}: 100%|#| 5/5 [00:01<00:00, 5.0it/s, loss={loss}]" for n, loss in LOSSES],
}


def judged(lines: list[str]) -> tuple[int, list[str]]:
    status, found, _ = ask("\n".join(lines) + "\n")
    return status, [finding["response"] for finding in found if finding["response"] != "ignore"]


def mixed(first: list[str], other: list[str]) -> list[str]:
    return [line for pair in zip(first, other, strict=True) for line in pair]


@pytest.mark.parametrize("run", RUNS.values(), ids=list(RUNS))
@pytest.mark.parametrize("stray", [FINALIZER, DESTRUCTOR])
def test_interleaved_tracebacks_count_only_with_a_crash(run: list[str], stray: list[str]) -> None:
    assert judged([*run, *mixed(stray, stray)]) == (1, ["watch"])
    assert judged([*run[:20], *mixed(stray, stray), *run[20:]]) == (0, [])
    assert judged([*run, *mixed(stray, CRASH)])[0] == 1
    assert judged([*run, *mixed(stray, stray), CRASH[-1]])[0] == 1


@pytest.mark.parametrize("run", RUNS.values(), ids=list(RUNS))
@pytest.mark.parametrize("noise", [CRASH, ["plugin: could not open the display"]])
def test_error_that_epochs_follow_was_survived(run: list[str], noise: list[str]) -> None:
    assert judged([*run[:20], *noise, *run[20:]]) == (0, [])
    assert judged([*run, *noise])[0] != 0


def test_headings_without_losses_show_no_survival() -> None:
    assert judged([*CRASH, *(f"Epoch {n}" for n in range(9))]) == (1, ["page"])


def test_error_of_an_earlier_run_is_said_and_does_not_page() -> None:
    lines = [*steps(FALLING), *CRASH, *steps(FALLING)]
    assert judged(lines) == (1, ["page"])
    assert judged([*lines, "Training finished"]) == (1, ["watch"])


@pytest.mark.parametrize("end", ["Early stopping", "Final test loss: 3.25", "Done.", "训练完成"])
def test_divergence_of_a_finished_run_is_said_and_does_not_page(end: str) -> None:
    assert judged([*steps(RISING), end]) == (1, ["watch"])
    assert judged([end, *steps(RISING)]) == (1, ["page"])
    assert judged([*steps(FALLING), *CRASH, end]) == (1, ["page"])


@pytest.mark.parametrize(("total", "response"), [(1995, "watch"), (3000, "page")])
def test_last_printed_step_may_be_short_of_the_total(total: int, response: str) -> None:
    lines = [f"step {n * 10}/{total} loss {loss:.4f}" for n, loss in enumerate(RISING)]
    assert judged(lines) == (1, [response])


@pytest.mark.parametrize(("total", "response"), [(200, "watch"), (300, "page")])
def test_trainer_state_says_whether_it_has_finished(total: int, response: str) -> None:
    history = [{"step": n, "loss": loss} for n, loss in enumerate(RISING, 1)]
    state = {"global_step": 200, "log_history": history, "max_steps": total}
    assert judged([json.dumps(state, indent=1)]) == (1, [response])


def test_zeros_are_a_nan_only_if_they_are_sudden_and_stay() -> None:
    chance = random.Random(1)
    assert faults(steps([0.7**n * (1 + chance.random()) for n in range(200)])) == []
    assert faults(steps(FALLING[:60] + [0] * 3 + FALLING[60:])) == []
    assert faults(steps(FALLING + [0] * 9)) == ["job.loss_nan"]


def test_sum_that_rises_in_each_epoch_is_no_divergence() -> None:
    lines = [f"Epoch {n // 99} step {n % 99} loss {n % 99 + 1.5}" for n in range(297)]
    assert faults(lines) == []
    worse = [f"Epoch 3 step {n} loss {n * 9 + 1.5}" for n in range(99)]
    assert faults(lines + worse) == ["job.loss_spike"]


@pytest.mark.parametrize("form", ["best loss 1.23456 loss {}", "kl loss: 0.0 ce loss: {}"])
def test_the_whole_loss_is_judged(form: str) -> None:
    assert faults(steps(FALLING, form)) == []
    assert faults(steps(RISING, form)) == ["job.loss_spike"]


@pytest.mark.parametrize(
    "form",
    ["Testing step {} loss 9.5", "step {} dev loss 9.5"],
)
def test_other_loops_are_no_steps_of_the_training(form: str) -> None:
    assert faults([*steps(FALLING), *map(form.format, range(101, 120))]) == []


@pytest.mark.parametrize(
    ("head", "form"),
    [
        ("", "round {} * Acc@1 {}"),
        ("", "{}: {} avg loss"),
        ("", "第{}轮 损失 {}"),
        ("", "pass {}: Training loss {}"),
        ("Epoch  Loss", "{}  {}"),
        ("epoch,train_loss", "{},{}"),
    ],
)
def test_series_of_results_is_understood_unless_it_has_a_nan(head: str, form: str) -> None:
    lines = [head, *(form.format(*values) for values in LOSSES)]
    assert judged(lines) == (0, [])
    assert judged([*lines, form.format(100, "nan")])[0] != 0


@pytest.mark.parametrize("row", ["  ", "---,---", "```", "epoch,loss", "50,n/a"])
def test_rows_without_a_loss_do_not_hide_a_tables_divergence(row: str) -> None:
    rows = [f"{n},{loss}" for n, loss in enumerate(RISING)]
    assert faults(["epoch,loss", *rows[:50], row, *rows[50:]]) == ["job.loss_spike"]


def test_error_as_a_measure_is_no_failure() -> None:
    assert judged([*steps(FALLING), "Reconstruction error: 3.25%"]) == (0, [])
    assert judged([*steps(FALLING), "check failed, error: 3.25"])[0] == 2


@pytest.mark.parametrize(
    ("names", "moves"), [(["value_loss"], True), (["episode", "reward"], True), (["reward"], None)]
)
def test_collector_marks_a_loss_that_need_not_fall(names: list[str], moves: bool | None) -> None:
    figures = {"step": 3, "loss": 1.5} | dict.fromkeys(names, 2)
    record = parse_line(" ".join(f"{name}={value}" for name, value in figures.items()))
    signal = record and to_signal(record, 0.0)
    of_json = parse_json_step(json.dumps(figures))
    assert signal
    assert of_json
    assert signal.data.get("moving_target") is of_json[1].get("moving_target") is moves


@pytest.mark.parametrize(("heat", "status"), [("41.0", 0), ("108.0", 1), ("511.0", 2), ("N/A", 2)])
@pytest.mark.parametrize(
    "form",
    [
        '{"card0": {"Temperature (Sensor edge) (C)": "HEAT"}}',
        "device,Temperature (Sensor edge) (C)\ncard0,HEAT",
        "== ROCm System Management Interface ==\nGPU  Temp  GPU%\n0  30.0c  0%\n1  HEATc  0%",
        "== ROCm System Management Interface ==\nGPU[0] : Temperature (Sensor edge) (C): HEAT",
    ],
)
def test_rocm_smi_is_judged_by_its_temperatures(form: str, heat: str, status: int) -> None:
    assert judged([form.replace("HEAT", heat)])[0] == status


def test_errors_of_rocm_smi_are_no_sign_of_health() -> None:
    card = {"Temperature (Sensor edge) (C)": "41.0", "XGMI Error count": "2"}
    assert judged([json.dumps({"card0": card})])[0] == 2


@pytest.mark.parametrize(("result", "status"), [("Pass - All", 0), ("Fail - GPU: 0", 1)])
def test_verbose_diagnostic_is_read(result: str, status: int) -> None:
    border = "+------------+--------+"
    rows = [f"| PCIe       | {result} |", "| Info       | GPU 0 bandw |", "|            | idth 9 |"]
    lines = [border, "| Diagnostic | Result |", *rows]
    assert judged([*lines, border])[0] == status
    assert judged(lines)[0] != 0


@pytest.mark.parametrize("place", [450, 1500])
def test_many_survived_errors_do_not_hide_a_broken_gpu(place: int) -> None:
    lines = [f"step {n} loss {2 + n % 7 / 99}" if n % 3 else "KeyError: 1" for n in range(1500)]
    lines[place : place + 1] = ["RuntimeError: CUDA error: uncorrectable ECC error encountered"]
    assert any(fault.startswith("gpu.ecc") for fault in faults(lines))


def test_loss_that_leaves_a_level_it_has_held_is_a_spike() -> None:
    chance = random.Random(1)
    losses = [3 + 9 / (n + 9) ** 0.5 + chance.gauss(0, 0.02) for n in range(900)]
    lasting = [loss - 2 * (500 <= n < 700) for n, loss in enumerate(losses)]
    assert faults(steps(lasting)) == ["job.loss_spike"]


def test_error_above_results_of_any_form_is_said_and_does_not_page() -> None:
    results = [f"report (epoch {n}, all data)\nmAP: {loss}" for n, loss in LOSSES]
    assert judged([*CRASH, *results]) == (1, ["watch"])
    assert judged([*results, *CRASH]) == (1, ["page"])


def test_a_run_that_gives_up_because_it_diverged_is_not_called_healthy():
    text = "Epoch 1 loss 2.0\nEpoch 2 loss 1.9\nTraining diverged, stopping early\n"
    status, _, refusal = ask(text)
    assert status == 2 and "Training diverged" in refusal
