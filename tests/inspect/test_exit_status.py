"""A failed run never has the exit status 0, and stray errors do not make a good one fail."""

import pytest
from test_abstaining import ask

WHOLE = "".join(f"step {n}/20 | loss {2 / n:.3f}\n" for n in range(1, 21))
HALF = WHOLE.partition("step 11")[0]
KERAS = "".join(f"Epoch {n}/5\n9/9 [===] - 2s 9ms/step - loss: {1 / n:.4f}\n" for n in range(1, 6))
EPOCHS = "".join(f"Epoch {n}/5, Train Loss: {1 / n:.4f}\n" for n in range(1, 6))
CHAIN = "\nDuring handling of the above exception, another exception occurred:\n\n"
THREAD = "Exception in thread Thread-1:\n"
AT_EXIT = "Error in atexit._run_exitfuncs:\n"


def traceback(error: str, file: str = "t.py", function: str = "f", code: str = "g()") -> str:
    frames = f'  File "{file}", line 3, in {function}\n    {code}\n' * 10
    return f"Traceback (most recent call last):\n{frames}{error}\n"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("XlaRuntimeError: launch CUDA kernel: a: CUDA_ERROR_LAUNCH_FAILED", "cuda_launch_failure"),
        ("[12.345678] RuntimeError: CUDA out of memory.", "cuda_out_of_memory"),
        ("Command terminated by signal 11", "rank_crashed"),
        (HALF + "zsh: killed     python t.py", "rank_killed"),
        ("n1: Test NCCL failure common.cu:775 'internal error'", "nccl_failed_without_reason"),
        (traceback("StopIteration"), "loader_ran_out"),
        (HALF + "[rank0]: StopIteration", "loader_ran_out"),
        (traceback("Empty", code="raise Empty"), "exception_not_known"),
        (traceback("Exception"), "exception_not_known"),
    ],
)
def test_failure_is_named(text: str, message: str) -> None:
    status, found, _ = ask(text + "\n")
    assert (status, found[0]["data"]["message"]) == (1, message)


@pytest.mark.parametrize("line", ["api.SignalException: Process 7 got signal: 1", "Hangup"])
def test_closed_terminal_is_no_planned_stop(line: str) -> None:
    status, found, _ = ask(f"{HALF}{line}\n")
    assert status == 1
    assert "SIGHUP" in found[0]["explanation"]


@pytest.mark.parametrize(
    "line",
    [
        "Terminated",
        "srun: error: n1: task 0: Terminated",
        "Command exited with non-zero status 1",
        "Training finished with errors",
        "RuntimeError: training ended before the first step",
        "FileNotFoundError: [Errno 2] No such file or directory: 'scancel'",
        "api.exceptions.DeadlineExceeded: 504",
        "fatal: no input\nException ignored in: <f>\nOSError: closed",
        THREAD + traceback("EOFError", "/wandb/a.py"),
    ],
)
def test_broken_off_run_is_not_healthy(line: str) -> None:
    assert ask(f"{HALF}{line}\n")[0] != 0


RUNS = pytest.mark.parametrize(
    "run",
    [WHOLE, KERAS, EPOCHS, WHOLE + "***** train metrics *****\n"],
    ids=["steps", "keras", "epochs", "end"],
)


@RUNS
@pytest.mark.parametrize(
    "end",
    [
        AT_EXIT + traceback("KeyError: 'a'"),
        "Exception ignored in: <f>\n" + traceback("KeyError: 1") + CHAIN + traceback("OSError: a"),
        "--- Logging error ---\n" + traceback("ValueError: I/O operation on closed file."),
        THREAD + traceback("BrokenPipeError: [Errno 32] Broken pipe", "/wandb/a.py"),
        THREAD + traceback("ConnectionResetError: Connection reset by peer", "/wandb/a.py"),
        THREAD + traceback("RuntimeError: cannot schedule new futures after interpreter shutdown"),
        traceback("OSError: [Errno 39] Directory not empty: 'a'", "util.py", "_run_finalizers"),
    ],
    ids=range(7),
)
def test_stray_error_after_the_last_step_is_shown_without_an_alert(run: str, end: str) -> None:
    status, found, _ = ask(run + end)
    assert (status, [finding["response"] for finding in found]) == (1, ["watch"])


@RUNS
def test_a_good_exit_is_no_error(run: str) -> None:
    assert ask(run + "Process finished with exit code 0\n")[:2] == (0, [])


@RUNS
@pytest.mark.parametrize(
    "end",
    [
        THREAD + traceback("KeyError: 'a'"),
        AT_EXIT + traceback("KeyError: 'a'", function="save_model"),
        AT_EXIT + traceback("OSError: [Errno 28] No space left on device"),
        AT_EXIT + traceback("RuntimeError: CUDA error: uncorrectable ECC error encountered"),
        AT_EXIT + traceback("EOFError") + traceback("KeyError: 'a'"),
        traceback("KeyError: 'a'") + AT_EXIT + traceback("EOFError"),
        "Exception ignored in atexit callback: <function save_model>\nKeyError: 'a'\n",
    ],
    ids=range(7),
)
def test_failure_after_the_last_step_is_found(run: str, end: str) -> None:
    assert ask(run + end)[0] == 1


def test_epochs_of_keras_show_that_an_error_was_survived() -> None:
    error = traceback("KeyError: 'a'")
    assert ask(error + KERAS)[:2] == (0, [])
    assert ask(KERAS.replace("Epoch 3", error + "Epoch 3"))[:2] == (0, [])
    error = traceback("RuntimeError: CUDA out of memory.")
    assert ask(error + KERAS.partition("Epoch 4")[0])[1][0]["response"] == "watch"


def test_crash_in_a_log_that_looks_like_a_journal_is_not_healthy() -> None:
    assert ask("2026-01-02 03:04:05 train main: worker crashed\n")[0] == 2
