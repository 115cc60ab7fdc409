"""Logs of successful runs and reports of healthy machines, and faults that look like them."""

import json
import random
from collections.abc import Iterable

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect
from outrider.base.errors import InputError
from outrider.parsers.training.scanner import parse_line, to_signal


def faults(lines: Iterable[str]) -> list[str]:
    text = "\n".join(lines) + "\n"
    done = CliRunner().invoke(
        inspect, ["--json", "-"], input=text, standalone_mode=False, catch_exceptions=False
    )
    return [json.loads(line)["fault"] for line in done.stdout.splitlines()]


def steps(losses: Iterable[float]) -> list[str]:
    return [f"step {step} loss {loss:.6f}" for step, loss in enumerate(losses, 1)]


def falling(count: int) -> list[float]:
    chance = random.Random(1)
    return [1 + 4 / (step + 2) ** 0.5 + chance.gauss(0, 0.03) for step in range(count)]


def test_steep_fall_of_the_first_epochs_is_no_noise_that_the_loss_has_lost() -> None:
    chance = random.Random(1)
    means = [2.9 + 5 * 0.8**n - n / 400 + chance.gauss(0, 0.005) for n in range(300)]
    assert faults(steps(means)) == []


def test_loss_that_loses_the_noise_of_its_batches_is_still_found() -> None:
    chance = random.Random(1)
    noisy = [3 + chance.gauss(0, 0.3) for _ in range(100)]
    collapsed = [3 + chance.gauss(0, 0.002) for _ in range(100)]
    assert faults(steps(noisy + collapsed)) == ["job.loss_stagnant"]


def test_zeros_of_a_policys_loss_are_no_filtered_nan() -> None:
    assert faults(steps([0, 0.0002, 0.0001, 0.9, 0.0003, 0.0001, 0, 0, 0, 0.0002])) == []


def test_mean_loss_of_the_trainers_summary_is_no_step() -> None:
    lines = [f"{{'loss': {loss:.4f}, 'epoch': 0.5}}" for loss in falling(60)]
    assert faults([*lines, "{'train_runtime': 9.5, 'train_loss': 4.5, 'epoch': 1.0}"]) == []


@pytest.mark.parametrize(
    ("noise", "end"),
    [
        ("lib/hub.py:7: UserWarning: no lookup: Temporary failure in name resolution", ""),
        ("lib/tune.py:7: UserWarning: CUDA out of memory, trying a smaller tile", ""),
        ("socket.gaierror: [Errno -2] Name or service not known", "***** train metrics *****"),
    ],
)
def test_survived_warning_or_error_of_a_finished_run_is_no_finding(noise: str, end: str) -> None:
    lines = steps(falling(8))
    assert faults([*lines[:4], noise, *lines[4:], end]) == []


@pytest.mark.parametrize(
    "form",
    ["Epoch:[1/2]({}/90), loss: {}", "Epoch: [4][{:3}/90]  Loss {}", "{}/90 train_loss: {}"],
)
def test_steps_that_are_counted_without_a_word_are_judged_in_files_only(form: str) -> None:
    lines = [form.format(step, f"{loss:.4f}") for step, loss in enumerate(falling(40), 1)]
    assert faults(lines + lines) == []
    assert faults(lines + [form.format(step, "80.5") for step in (41, 42, 43)]) == [
        "job.loss_spike"
    ]
    assert to_signal(parse_line(lines[0]), 0.0) is None


@pytest.mark.parametrize("line", ["Test: [3/50] Loss 1.5", "12/03/2025 best loss 1.5"])
def test_evaluations_and_dates_count_no_steps(line: str) -> None:
    assert parse_line(line) is None


def test_rate_that_drops_to_zero_is_a_fault() -> None:
    rates = ["0.00010000"] * 20 + ["0.00000000"] * 20
    lines = [f"{line} lr {rate}" for line, rate in zip(steps(falling(40)), rates, strict=True)]
    assert faults(lines)


@pytest.mark.parametrize(("epochs", "found"), [(1, []), (2, ["job.loss_stagnant"])])
def test_flat_trend_is_a_note_once_the_last_epoch_has_ended(epochs: int, found: list[str]) -> None:
    chance = random.Random(1)
    counts = range(20, 6001, 20)
    lines = [f"Epoch 1/{epochs} ({n}/6000) loss {chance.gauss(2, 0.05):.4f}" for n in counts]
    assert faults(lines) == found


def test_losses_of_build_nanogpt_are_judged_without_their_name() -> None:
    lines = [f"{step} train {loss:.6f}" for step, loss in enumerate(falling(40))]
    assert faults(["0 val 3.9000", "0 hella 0.2500", *lines]) == []
    assert faults([*lines, *(f"{step} train 80.500000" for step in (40, 41, 42))]) == [
        "job.loss_spike"
    ]
    assert faults([*lines, "40 val nan"]) == ["job.loss_nan"]
    assert to_signal(parse_line(lines[0]), 0.0) is None


HALF_BAR = " 50%|##  | 4/8 [00:36<00:36,  9.10s/it]"
FULL_BAR = "100%|####| 8/8 [01:12<00:00,  9.10s/it]"


@pytest.mark.parametrize(
    "lines",
    [
        [HALF_BAR],
        [FULL_BAR, "waiting for the others"],
        [f"Loading shards: {FULL_BAR}"],
        ["1 train 0.512000", "2 train 0.934000"],
        ["1 0.51 0.87", "2 0.43 0.91"],
        ["Fold 2/5"],
    ],
)
def test_progress_that_shows_no_training_and_no_end_is_not_understood(lines: list[str]) -> None:
    with pytest.raises(InputError):
        faults(lines)


IBSTAT = ["CA 'mlx5_0'", "\tPort 1:", "\t\tState: Active", "\t\tPhysical state: LinkUp"]
RULER = "+------------+------------+"
TABLE = [RULER, "| Diagnostic | Result     |", "| PCIe       | Pass - All |"]


@pytest.mark.parametrize(
    ("lines", "found"),
    [
        (["$ ibstat", *IBSTAT], []),
        ([*IBSTAT, "\tPort 2:", "\t\tState: Down", "\t\tPhysical state: Polling"], ["nic.down"]),
        ([*TABLE, "| EUD Test   | Skip - All |", RULER], []),
        ([*TABLE, "| GPU Memory  | Fail - GPU: 3 |", RULER], ["gpu.other"]),
        ([*IBSTAT, "\tPort 2:", "\t\tState: Initializing"], ["nic.down"]),
        (["NODELIST;STATE", "n[1,3];idle"], []),
        (["NODELIST;STATE;REASON", "n2;drained;fan; ticket 7"], ["node.reported"]),
        (["NODELIST,STATE", "n[1,3],idle", "n2,down*"], ["node.lost"]),
    ],
)
def test_output_of_tools_is_understood(lines: list[str], found: list[str]) -> None:
    assert faults(lines) == found


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        (["HOSTNAMES;CPUS", "n1;64"], "without the column STATE"),
        (TABLE, "cut off"),
        ([*IBSTAT, "\tPort 2:", "\t\tState: Armed"], "no sign of health"),
    ],
)
def test_output_that_does_not_show_health_is_refused(lines: list[str], reason: str) -> None:
    with pytest.raises(InputError) as refused:
        faults(lines)
    assert reason in str(refused.value)
