"""What a run that ended well has survived, and what no run survives."""

import pytest
from inspect_cases import steps
from test_abstaining import ask
from test_loss_rises import END, PAGE, found, noisy
from test_loss_rises import steps as loss_lines

EPOCHS = "".join(f"Epoch {n}/20, Train Loss: {2 / n:.4f}\n" for n in range(1, 21))
LOSSES = "".join(f"Train Loss: {2 / n:.4f}\n" for n in range(1, 21))
BAD_EVALUATION = "eval step 0 | val loss nan\n"


@pytest.mark.parametrize(
    "text",
    [
        EPOCHS + "No NaN values found in the features\n",
        EPOCHS + "Input contains NaN: False\n",
        EPOCHS + "Test error: 3.21%\n",
        "NaN loss detected, skipping batch\n" + EPOCHS,
        "a.pt exists, but its checksum does not match; downloading it again\n" + EPOCHS,
        "Failed to initialize NVML: Driver/library version mismatch\n" + EPOCHS,
        "OSError: [Errno 39] Directory not empty: '/tmp/a'\n" + LOSSES + "Finished Training\n",
        BAD_EVALUATION + EPOCHS + "eval step 9 | val loss 0.20\n",
        "iter 100:, hard_loss_mean=0.17385\n",
    ],
)
def test_noise_is_no_finding(text: str) -> None:
    assert ask(text)[:2] == (0, [])


@pytest.mark.parametrize(
    "text",
    [
        EPOCHS + "NaN loss detected at step: 0\n",
        EPOCHS + "Train Loss: nan\nTest accuracy: 0.10\nFinished Training\n",
        EPOCHS + "Failed to initialize NVML: Driver/library version mismatch\n",
        BAD_EVALUATION + EPOCHS,
        "KeyError: 'a'\n" + LOSSES,
        "RuntimeError: CUDA error: unknown error\n" + LOSSES,
        steps(1, 5) + "RuntimeError: CUDA error: unspecified launch failure\n" + steps(6, 5),
        "RuntimeError: CUDA error: uncorrectable ECC error encountered\n" + EPOCHS,
    ],
)
def test_fault_beside_progress_is_found(text: str) -> None:
    assert ask(text)[0] == 1


def rising_to(level: float) -> list[float]:
    return noisy([1 + 9 * 0.97**step for step in range(200)] + [level] * 80)


def test_small_setback_of_a_finished_run_is_shown_and_does_not_page() -> None:
    lines = loss_lines(rising_to(2))
    assert found([*lines, END]) == [("job.loss_spike", "watch")]
    assert ask("\n".join([*lines, END]))[0] == 1
    assert found(lines) == PAGE
    status, (far,), _ = ask("\n".join([*loss_lines(rising_to(6)), END]))
    assert (status, far["response"]) == (1, "watch")
    assert "may be of no use" in far["explanation"]
