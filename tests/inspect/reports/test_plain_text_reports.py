"""The table of nvidia-smi, losses in words, and errors above a traceback that is cut off."""

import pytest
from test_trailing_errors import answer, messages

BORDER = "+-----------------------------------------+------------------------+------------------+"
TABLE = f"""$ nvidia-smi
Tue Jan  2 03:04:05 2024
{BORDER}
| NVIDIA-SMI 550.54.15     Driver Version: 550.54.15      CUDA Version: 12.4          |
| GPU  Name                 Persistence-M | Bus-Id          Disp.A | Volatile Uncorr. ECC |
| Fan  Temp   Perf          Pwr:Usage/Cap |           Memory-Usage | GPU-Util  Compute M. |
|=========================================+========================+==================|
|   0  NVIDIA H100 80GB HBM3          On  |   00000000:1B:00.0 Off |                0 |
| N/A   31C    P0             70W /  700W |       0MiB /  81559MiB |   0%     Default |
|                                         |                        |         Disabled |
{BORDER}

| Processes:                                                                          |
|    0   N/A  N/A      4711      C   python                                    900MiB |
{BORDER}
"""
CUT = "Traceback (most recent call last):\n" + "".join(
    f'  File "{name}.py", line 1, in run\n    {name}()\n' for name in "abcdefgh"
)


@pytest.mark.parametrize("ecc", ["  0 |", "N/A |", "Off |"])
def test_table_of_healthy_gpus_is_understood(ecc: str) -> None:
    assert answer(TABLE.replace("  0 |", ecc)) == (0, [])


def test_table_names_the_gpu_with_uncorrectable_errors() -> None:
    status, [found] = answer(TABLE.replace("  0 |", " 12 |"))
    assert (status, found["fault"]) == (1, "gpu.ecc_contained")
    assert "0000:1b:00" in repr(found)


@pytest.mark.parametrize(
    "text",
    [
        TABLE.replace("| N/A   31C", "|ERR!  ERR!"),
        TABLE.replace("| N/A   31C", "| ERR!  31C"),
        TABLE.replace("  0 |", "ERR! |"),
        TABLE.partition("| N/A   31C")[0],
        TABLE + "The frame is odd.\n",
    ],
    ids=["lost", "fan", "count", "cut off", "other line"],
)
def test_table_with_anything_else_is_not_called_healthy(text: str) -> None:
    assert answer(text)[0] != 0


@pytest.mark.parametrize(
    "line",
    [
        "avg loss so far: {}",
        "batch 20, avg loss so far {}",
        "Average loss at step 100: {}",
        "Loss after 200 batches = {}",
        "Training loss for this epoch is {}",
        "loss (avg): {}",
    ],
)
def test_loss_in_words_shows_a_training(line: str) -> None:
    assert answer(line.format("2.314")) == (0, [])
    _, [found] = answer(f"{line.format('2.314')}\n{line.format('nan')}\n")
    assert found["fault"] == "job.loss_nan"


@pytest.mark.parametrize("line", ["loss weight: 0.50", "the loss scale is 1024.00"])
def test_setting_of_the_loss_shows_none(line: str) -> None:
    assert answer(line)[0] == 2


@pytest.mark.parametrize(
    "error",
    [
        "The frame could not be turned.",
        "run.sh: line 3: module: command not found",
        f"{CUT}frames.Odd: could not turn\nDuring handling of the above exception, another:",
    ],
    ids=["unknown", "general", "chained"],
)
def test_other_error_above_a_cut_traceback_is_quoted(error: str) -> None:
    status, [found] = answer(f"{error}\n{CUT}")
    assert (status, found["fault"]) == (1, "monitor.blind")
    assert f'{found["evidence"][0]["text"]}"' in found["explanation"]
    assert "not" in found["evidence"][0]["text"]


@pytest.mark.parametrize(
    ("line", "entry"),
    [
        (
            "n1: Test NCCL failure nccl-tests/common.cu:1 'unhandled cuda error / '",
            "nccl_met_cuda_error",
        ),
        (
            "n1: Test NCCL failure rccl-tests/common.cu:1 'unhandled cuda error / '",
            "rccl_met_hip_error",
        ),
        ("RuntimeError: CUDA error: device kernel image is invalid", "kernel_newer_than_driver"),
        (
            "RuntimeError: CUDA error: device kernel image is invalid; see hipErrorInvalidImage",
            "rocm_wrong_architecture",
        ),
    ],
)
def test_cuda_in_the_words_of_rocm_gets_advice_for_amd(line: str, entry: str) -> None:
    assert messages(line + "\n") == [entry]
