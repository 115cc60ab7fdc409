"""The last lines of a log: which of them show a failure, and which do healthy runs print too."""

import json

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect

STEPS = "".join(
    f"{{'loss': {2.5 - at / 100:.2f}, 'grad_norm': 1.{at}, "
    f"'learning_rate': 1e-05, 'epoch': 0.{at}}}\n"
    for at in range(10, 30)
)
COUNTED = "".join(f"step {at}/100 loss {2.5 - at / 100:.2f}\n" for at in range(1, 101))
SUMMARY = "{'train_runtime': 60.5, 'train_loss': 0.9, 'epoch': 1.0}\n"
OVERFLOW = "{'loss': 0.0, 'grad_norm': nan, 'learning_rate': 1e-05, 'epoch': 0.3}\n"
MISMATCH = "WARNING: tokenization mismatch: 12 vs. 13. (ignored)\n"
LEAK = (
    "/lib/multiprocessing/resource_tracker.py:9: UserWarning: resource_tracker: There appear to "
    "be 6 leaked semaphore objects to clean up at shutdown\n"
    "  warnings.warn('resource_tracker: There appear to be %d '\n"
)
KILLING = "[2024-01-01 10:00:00,000] [INFO] [launch.py:9:sigkill_handler] Killing subprocess 12\n"
TRACEBACK = 'Traceback (most recent call last):\n  File "train.py", line 9, in <module>\n    f()\n'
HANDLING = "\nDuring handling of the above exception, another exception occurred:\n\n"
OF_PROGRAM = TRACEBACK + "_pickle.UnpicklingError: Weights only load failed.\n"
OF_PARTS = {
    "cuda_launch_failure": "RuntimeError: CUDA error: unspecified launch failure\n",
    "cuda_peer_access": "RuntimeError: CUDA error: Invalid access of peer GPU memory over nvlink\n",
    "file_io_failed": "OSError: [Errno 5] Input/output error: '/data/a.bin'\n",
}


def answer(text: str) -> tuple[int | str, list[str]]:
    """Return the exit status or the refusal, and the entry or else the fault of each finding."""
    done = CliRunner().invoke(inspect, ["--json", "-"], input=text, standalone_mode=False)
    found = [json.loads(line) for line in done.stdout.splitlines()]
    names = [finding.get("data", {}).get("message") or finding["fault"] for finding in found]
    return str(done.exception) if done.exception else done.return_value, names


def of_rank(rank: int, text: str) -> str:
    return "".join(f"[rank{rank}]: {line}" for line in text.splitlines(keepends=True))


@pytest.mark.parametrize(
    "text",
    [
        STEPS + "Loss is not finite. Skip this training step.\n" * 3,
        STEPS + "{'loss': 2.2, 'grad_norm': nan, 'learning_rate': 1e-05, 'epoch': 0.3}\n",
        "{'loss': 0.0, 'grad_norm': nan, 'reward': 0.4, 'epoch': 0.01}\n",
        STEPS + MISMATCH,
        STEPS + MISMATCH + "{'loss': 0.0, 'learning_rate': 1e-05, 'epoch': 0.3}\n",
        STEPS + SUMMARY + LEAK,
        STEPS + LEAK + SUMMARY,
        COUNTED + LEAK,
    ],
    ids=lambda text: text[-40:],
)
def test_harmless_end_is_healthy(text: str) -> None:
    assert answer(text) == (0, [])


def test_losses_that_stay_hidden_are_a_finding() -> None:
    assert answer(OVERFLOW + OVERFLOW.replace("0.3", "0.31")) == (1, ["job.loss_nan"])


@pytest.mark.parametrize("steps", [STEPS, COUNTED[: COUNTED.index("step 50")]], ids=["hf", "count"])
def test_steps_that_break_off_with_leaked_semaphores_are_an_exit(steps: str) -> None:
    assert answer(steps + LEAK) == (1, ["job.rank_exit"])


@pytest.mark.parametrize("end", [KILLING, "Engine run is terminating due to exception: 'a'\n"])
def test_lone_report_of_an_end_by_force_is_quoted(end: str) -> None:
    assert end.strip() in str(answer(STEPS + end)[0])


@pytest.mark.parametrize("entry", OF_PARTS)
def test_error_of_a_part_counts_while_a_programs_error_is_handled(entry: str) -> None:
    assert answer(STEPS + OF_PROGRAM + HANDLING + TRACEBACK + OF_PARTS[entry]) == (1, [entry])


def test_failed_read_of_another_rank_counts_before_a_programs_error() -> None:
    text = of_rank(0, OF_PROGRAM) + of_rank(3, TRACEBACK + OF_PARTS["file_io_failed"])
    assert answer(STEPS + text) == (1, ["file_io_failed"])


@pytest.mark.parametrize("entry", OF_PARTS)
def test_summary_of_another_rank_does_not_excuse_an_uncaught_error(entry: str) -> None:
    assert answer(STEPS + of_rank(1, TRACEBACK + OF_PARTS[entry]) + SUMMARY) == (1, [entry])


@pytest.mark.parametrize("entry", OF_PARTS)
def test_training_time_of_detectron2_does_not_excuse_an_error(entry: str) -> None:
    time = "[01/01 10:00:00 d2.engine.hooks]: Total training time: 0:00:10 (0:00:00 on hooks)\n"
    step = "[01/01 10:00:00 d2.utils.events]:  eta: 0:01:00  iter: 30  total_loss: 2.2\n"
    assert answer(STEPS + TRACEBACK + OF_PARTS[entry] + time + step) == (1, [entry])


def test_launcher_that_stops_ranks_is_an_exit_only_before_the_end() -> None:
    stop = "W0101 10:00:00.000 1 api.py:9] Sending process 77 closing signal SIGTERM\n"
    assert answer(STEPS + stop) == (1, ["job.rank_exit"])
    assert answer(STEPS + SUMMARY + stop)[0] == 0


@pytest.mark.parametrize(
    ("error", "entry"),
    [
        ("pynvml.NVMLError_ResetRequired: GPU requires restart\n", "nvml_reset_required"),
        ("pynvml.NVMLError_DriverNotLoaded: Driver Not Loaded\n", "nvml_driver_not_loaded"),
    ],
)
def test_raised_state_of_a_gpu_ends_a_run_unless_steps_follow(error: str, entry: str) -> None:
    assert answer(STEPS + TRACEBACK + error) == (1, [entry])
    assert answer(TRACEBACK + error + STEPS + SUMMARY) == (0, [])
