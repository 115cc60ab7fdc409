"""Complaints that count only at a job's end, messages of several lines, and Xids in a file."""

import json

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect

XID = "[900.0] NVRM: Xid (PCI:0000:3b:00): {}, pid=7, name=python, Ch 00000008\n"
COMPLAINT = "run.sh: line 3: module: command not found\n"
STEPS = "".join(f"step {step} loss {2 + step % 3 / 100}\n" for step in range(1, 200))


def answer(text: str) -> tuple[int, list[dict]]:
    done = CliRunner().invoke(inspect, ["--json", "-"], input=text, standalone_mode=False)
    status = 2 if done.exception else done.return_value
    return status, [json.loads(line) for line in done.stdout.splitlines()]


def messages(text: str) -> list[str | None]:
    return [finding.get("data", {}).get("message") for finding in answer(text)[1]]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (COMPLAINT, ["script_command_failed"]),
        (
            COMPLAINT + "srun: error: n1: task 0: Exited with exit code 127\n",
            ["script_command_failed"],
        ),
        (COMPLAINT + "KeyError: 'a'\n", ["key_missing"]),
        (COMPLAINT + STEPS, []),
        (STEPS + COMPLAINT, []),
        (COMPLAINT + "".join(f"loading {'x' * size}\n" for size in range(20)), []),
        ("a: op.cu:9: void f(): Assertion 'n > 0' failed.\nAborted\n", ["native_assertion_failed"]),
    ],
    ids=["alone", "exit", "exception", "steps below", "steps above", "went on", "abort"],
)
def test_complaint_is_the_cause_only_of_an_end_without_another(text: str, expected: list) -> None:
    assert messages(text) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            "RuntimeError: Expected all tensors to be on the\nsame device\n",
            "tensors_on_two_devices",
        ),
        (
            "RuntimeError: Failed to import a because of the following error (look up to see its "
            "traceback):\n/a/op.so: undefined symbol: _ZN3c105ErrorC2E\n",
            "extension_for_other_torch",
        ),
        ("RuntimeError: 0x17\nUserWarning: not to be on the same device\n", "exception_not_known"),
    ],
    ids=["wrapped", "heading", "warning"],
)
def test_message_is_read_beyond_its_first_line(text: str, expected: str) -> None:
    assert messages(text) == [expected]


@pytest.mark.parametrize(
    ("said", "is_quoted"), [("Please choose --size 8.", True), ("Please report this bug.", False)]
)
def test_instruction_of_an_unknown_message_comes_first(said: str, is_quoted: bool) -> None:
    [found] = answer(f"RuntimeError: The frame is odd. {said}\n")[1]
    assert (said in found["data"]["advice"][0]) == is_quoted


@pytest.mark.parametrize(
    "line",
    [
        "F0102 03:04:05.6 7 a.cu:1] Check failed: e == cudaSuccess (30 vs. 0)  unknown error",
        "n1: Test CUDA failure common.cu:1 'unknown error'",
        "RuntimeError: Triton Error [CUDA]: unknown error",
        "OSError: (External) CUDA error(999), unknown error.",
    ],
)
def test_cuda_error_is_known_in_the_words_of_other_libraries(line: str) -> None:
    assert messages(line) == ["cuda_unknown_error"]


@pytest.mark.parametrize(
    ("code", "response"),
    [(13, "watch"), (32, "page"), (43, "watch"), (45, "watch"), (92, "watch"), (999, "watch")],
)
def test_log_with_an_open_xid_is_not_healthy(code: int, response: str) -> None:
    status, [found] = answer(XID.format(code))
    assert (status, found["response"]) == (1, response)
    assert "no fault" not in found["explanation"]


def test_xid_that_the_vendor_says_to_ignore_is_no_finding() -> None:
    assert answer(XID.format(93)) == (0, [])


def test_healed_spike_is_no_finding_in_a_run_without_a_last_word() -> None:
    assert answer(STEPS.replace("step 120 loss 2.0", "step 120 loss 9.0")) == (0, [])


@pytest.mark.parametrize("line", ["Ep 04 | TrLoss 0.518 TrAcc 84.2%", "Test Accuracy: 81.29%"])
def test_short_forms_of_results_show_a_training(line: str) -> None:
    assert answer(line) == (0, [])


def cut_below(code: str) -> str:
    return (
        'Traceback (most recent call last):\n  File "/a/fit.py", line 3, in main\n    load()\n'
        f'  File "/a/site-packages/lib/io.py", line 9, in load\n    {code}\n'
    )


@pytest.mark.parametrize("code", ['assert size > 0, "no shards"', "return read(path)"])
def test_cut_traceback_is_reported_without_a_guess_at_its_exception(code: str) -> None:
    assert messages(cut_below(code)) == [None]


def test_statement_that_raised_is_no_cause_if_the_job_went_on() -> None:
    assert messages(cut_below("assert len(self.ckpt_list) > 0") + STEPS) == []


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Expected all tensors to be on the same device", ["tensors_on_two_devices"]),
        ("UserWarning: Expected all tensors to be on the same device", []),
        ("# Expected all tensors to be on the same device", []),
        ("Expected all tensors to be on the same device\n" + STEPS, []),
    ],
    ids=["alone", "warning", "comment", "steps below"],
)
def test_message_without_its_type_counts_only_at_the_end(text: str, expected: list) -> None:
    assert messages(text + "\n") == expected


@pytest.mark.parametrize(
    "tag", ["[rank3]:", "[default3]:", "[1,3]<stderr>:", "[36m(Worker pid=7)[0m ", "    ", "\t"]
)
def test_exception_is_read_behind_a_tag_or_an_indent(tag: str) -> None:
    assert messages(f"{tag}KeyError: 'a'\n") == ["key_missing"]


@pytest.mark.parametrize(
    "source", ["    Raises:\n        KeyError: no such key\n", "    KeyError\n"]
)
def test_exception_in_a_printed_script_is_no_finding(source: str) -> None:
    assert answer(source + STEPS) == (0, [])


@pytest.mark.parametrize(
    ("reason", "expected"),
    [
        ("NET/IB : Got completion from peer 10.0.0.2<7> with error 12", "rdma_path_never_worked"),
        ("Attribute busid of node nic not found", "nccl_topology_unusable"),
    ],
)
def test_nccls_reason_is_read_in_an_exception_that_is_one_line(reason: str, expected: str) -> None:
    line = (
        "[E ProcessGroupNCCL.cpp:1] To avoid data inconsistency, we are taking the entire process "
        f"down. what(): NCCL error: unhandled system error, Last error: {reason}"
    )
    assert messages(line + "\n") == [expected]


@pytest.mark.parametrize(
    "warnings",
    [
        ("Connect to 10.0.0.2<7> failed : No route", "Connection closed by remote peer n3<7>"),
        ("Net : Call to recv from 10.0.0.2<7> failed : Connection refused",),
    ],
    ids=["closed after it", "refused at the first read"],
)
def test_connection_that_never_opened_is_a_failed_start(warnings: tuple[str, ...]) -> None:
    text = "".join(f"n1:7:9 [0] NCCL WARN {warning}\n" for warning in warnings)
    assert messages(text) == ["processes_not_connected"]
