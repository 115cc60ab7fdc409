"""Working back from the first process that died, and comparing the ranks."""

import json
from typing import Any

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect

STEPS = "step 1/9 loss 2.0\nstep 2/9 loss 1.9\n"
LOST_PEER = "RuntimeError: NCCL communicator was aborted"
CRASH = "srun: error: {}: task {}: Segmentation fault (core dumped)\n"


def answer(log: str) -> dict[str, Any]:
    arguments = ["--json", "--kind", "train_log", "-"]
    result = CliRunner().invoke(inspect, arguments, input=log, standalone_mode=False)
    return json.loads(result.stdout)


def test_entry_for_a_death_does_not_hide_the_errors_of_that_process() -> None:
    found = answer(
        f"{STEPS}(Actor pid=7, ip=10.0.0.4) frobnicator failed\n"
        "(Actor pid=7, ip=10.0.0.4) could not recover\n"
        "(Other pid=9, ip=10.0.0.5) cannot refresh the dashboard\n"
        "A worker died or was killed by an unexpected system error. Worker IP address: 10.0.0.4\n"
    )
    assert [line["line"] for line in found["evidence"]] == [3, 4, 6]
    assert (found["culprit"], found["decisive"]) == ("none", False)
    assert "memory" not in found["explanation"]


@pytest.mark.parametrize(
    ("stack", "place"),
    [
        (
            "[n2:44] *** Process received signal ***\n"
            "[n2:44] [ 0] /lib/libc.so.6(+0x4253)[0x7f01]\n"
            "[n2:44] [ 1] /opt/libmix.so(mix_rows+0x1f)[0x7f02]\n",
            "mix_rows (libmix.so)",
        ),
        (
            "frame #0: c10::Error::Error() + 0x57 (0x7f01 in /env/libc10.so)\n"
            "frame #1: mix::rows(int) + 0x1f (0x7f02 in /opt/libmix.so)\n",
            "mix::rows (libmix.so)",
        ),
        (
            'Thread 0x01 (most recent call first):\n  File "/py/queue.py", line 3 in get\n\n'
            'Current thread 0x02 (most recent call first):\n  File "/job/mix.py", line 8 in rows\n',
            "rows (job/mix.py:8)",
        ),
    ],
)
def test_innermost_frame_outside_the_runtime_is_named(stack: str, place: str) -> None:
    assert (
        f"Its stack ends in {place}."
        in answer(STEPS + stack + CRASH.format("n2", 0))["explanation"]
    )


def test_traceback_far_above_the_end_of_a_log_has_its_place() -> None:
    traceback = (
        'Traceback (most recent call last):\n  File "fit.py", line 4, in main\nKeyError: 1\n'
    )
    assert "main (fit.py:4)" in answer(traceback + "cleaning up\n" * 50_000)["explanation"]


def test_same_crash_on_all_nodes_points_to_software() -> None:
    assert "software" in answer(CRASH.format("n1", 0) + CRASH.format("n2", 1))["explanation"]
    assert "software" not in answer(CRASH.format("n1", 0))["explanation"]


def test_rank_that_reports_nothing_is_the_suspect() -> None:
    found = answer(STEPS + "".join(f"[rank{rank}]: {LOST_PEER}\n" for rank in (0, 1, 3, 4)))
    assert found["subject"] == {"rank": 2} and "reported no error" in found["explanation"]


def test_rank_that_fails_differently_is_named() -> None:
    errors = [LOST_PEER, LOST_PEER, "BrokenPipeError: [Errno 32] Broken pipe", LOST_PEER]
    found = answer(STEPS + "".join(f"[rank{n}]: {error}\n" for n, error in enumerate(errors)))
    assert "Rank 2 failed in another way" in found["explanation"]


def test_member_that_a_barrier_lists_as_absent_is_the_subject() -> None:
    barrier = "XlaRuntimeError: Barrier timed out. Barrier_id: PjRT_Client_Connect. Task names:\n"
    assert answer(f"{barrier}/job:jax_worker/replica:0/task:3\n")["subject"] == {"rank": 3}


@pytest.mark.parametrize(("hour", "follows"), [("08", True), ("20", False)])
def test_only_lines_close_in_time_follow_from_a_cause(hour: str, follows: bool) -> None:
    log = "2026-05-11 08:00:00 [rank0]: torch.OutOfMemoryError: CUDA out of memory.\n"
    found = answer(f"{log}2026-05-11 {hour}:10:00 [rank1]: {LOST_PEER}\n")
    assert ("follows from it" in found["explanation"]) == follows


def test_shell_error_after_the_regular_end_explains_the_exit() -> None:
    end = "step 9/9 loss 1.0\nTraining completed\nrun.sh: line 4: --seed: command not found\n"
    found = answer(f"{STEPS}{end}srun: error: n1: task 0: Exited with exit code 127\n")
    assert found["data"]["message"] == "script_line_not_continued"


def test_entry_hides_neither_the_message_nor_its_frame_nor_the_error_above() -> None:
    log = (
        "the frobnicator failed\n"
        'Traceback (most recent call last):\n  File "fit.py", line 4, in main\n'
        f"torch.OutOfMemoryError: CUDA out of memory. {'Some is free. ' * 20}Process 7 has more.\n"
    )
    text = CliRunner().invoke(inspect, ["-"], input=log).stdout
    assert "frobnicator" in text and "main (fit.py:4)" in text and "Process 7" in text


def test_handled_exception_without_a_message_is_not_the_cause() -> None:
    chained = "During handling of the above exception, another exception occurred:"
    assert answer(f"StopIteration\n\n{chained}\n\nOddError: no\n")["evidence"][0]["line"] == 5


@pytest.mark.parametrize("heading", ["Current thread 0x02", "Stack"])
def test_python_stack_of_a_crash_names_the_programs_frame_and_is_not_asked_for(
    heading: str,
) -> None:
    log = (
        f"{STEPS}Fatal Python error: Segmentation fault\n\n{heading} (most recent call first):\n"
        '  File "/env/site-packages/mix/io.py", line 8 in rows\n'
        '  File "/job/data.py", line 61 in load\n'
    )
    text = CliRunner().invoke(inspect, ["-"], input=log).stdout
    assert "rows (mix/io.py:8), called from load (job/data.py:61)" in text
    assert "PYTHONFAULTHANDLER" not in text


@pytest.mark.parametrize(("below", "is_shown"), [("", True), (STEPS, False), ("loading\n", False)])
def test_harmless_error_is_shown_only_directly_above_a_crash(below: str, is_shown: bool) -> None:
    warning = "[h264 @ 0x55d0] error while decoding MB 12 7, bytestream -5"
    found = answer(f"{warning}\n{below}Fatal Python error: Segmentation fault\n")
    assert (warning in [line["text"] for line in found["evidence"]]) == is_shown
    assert warning not in found["explanation"]


@pytest.mark.parametrize("first", ["store.StaleLease", "store.LeaseError"])
@pytest.mark.parametrize("last", ["data.Halted", "RuntimeError", "KeyError"])
def test_first_and_last_exception_of_a_chain_are_quoted_whatever_their_names(
    first: str, last: str
) -> None:
    link = "\nThe above exception was the direct cause of the following exception:\n\n"
    log = link.join(
        f'Traceback (most recent call last):\n  File "a.py", line 4, in f\n    g()\n{raised}\n'
        for raised in (f"{first}: shard 4", "pool.Drained: no worker", f"{last}: no shard")
    )
    why = answer(STEPS + log)["explanation"]
    assert why.count(": shard 4") == 1 and f"{last}: no shard" in why
