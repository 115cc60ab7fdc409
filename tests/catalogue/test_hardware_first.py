"""An entry that blames a program or its settings does not hide an error of the hardware."""

import json

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect
from outrider.catalogue.message_book import MESSAGES

#: Entry -> the form that the parsers give its line, and the words of the error.
ERRORS = {
    "cuda_memory_error": ("cuda_error", "CUDA error: uncorrectable ECC error encountered"),
    "cuda_nvlink": ("cuda_error", "CUDA error: uncorrectable NVLink error detected"),
    "cuda_gpu_lost": ("cuda_error", "CUDA error: the device has fallen off the bus"),
    "file_io_failed": ("exception.storage", "OSError: [Errno 5] Input/output error"),
    "rocm_memory_error": ("exception.code", "HIP error: uncorrectable ECC error encountered"),
    "rocm_gpu_hang": ("exception.code", "HW Exception by GPU node-2 reason :GPU Hang"),
    "npu_memory_error": ("exception.code", "NPU function error: a, error code is 507054"),
    "npu_heartbeat_lost": ("exception.code", "NPU function error: a, error code is 507010"),
    "npu_link_error": ("exception.code", "NPU function error: a, error code is 507056"),
}
RETRIES_EXCEEDED = (
    "n1:7:9 [0] net_ib.cc:1 NCCL WARN NET/IB : Got completion from peer 10.0.0.2<1> "
    "with error 12, opcode 0, len 0, vendor err 129"
)
OF_THE_JOB = [entry for entry in MESSAGES.of("job") if entry.fault.startswith("job.")]


def first_fault(*lines: str, steps=("step 1 loss 2.0", "step 2 loss 1.9")) -> str:
    text = "\n".join((*steps, *lines, ""))
    arguments = ["--json", "--kind", "train_log", "-"]
    done = CliRunner().invoke(inspect, arguments, input=text, standalone_mode=False)
    return json.loads(done.stdout.partition("\n")[0])["fault"]


@pytest.mark.slow(quick=["cuda_memory_error"])
@pytest.mark.parametrize("name", ERRORS)
def test_error_inside_another_message_keeps_its_entry(name: str) -> None:
    form, words = ERRORS[name]
    for entry in OF_THE_JOB:
        above, _, line = entry.examples[0].rpartition("\n")
        found = MESSAGES.find("job", f"{line}: {words}", form, above.strip)
        assert found and found.message.name == name, entry.name


@pytest.mark.slow(quick=[ERRORS["cuda_memory_error"][1]])
@pytest.mark.parametrize("line", [*(words for _, words in ERRORS.values()), RETRIES_EXCEEDED])
def test_error_in_a_running_job_comes_before_later_messages(line: str) -> None:
    fault = first_fault(line)
    assert not fault.startswith("job.")
    # The rules rank entries by these fields, so one entry of each kind is enough.
    kinds = {(entry.forms, entry.vagueness, entry.before_steps): entry for entry in OF_THE_JOB}
    assert [
        entry.name for entry in kinds.values() if first_fault(line, entry.examples[0]) != fault
    ] == []


STORE = "torch.distributed.DistNetworkError: The client socket has timed out after 60s"
WORKER = "RuntimeError: DataLoader worker (pid 7) is killed by signal: Killed."


@pytest.mark.parametrize("line", [*(words for _, words in ERRORS.values()), RETRIES_EXCEEDED])
@pytest.mark.parametrize("later", [STORE, WORKER])
def test_error_at_the_start_comes_before_its_consequences(line: str, later: str) -> None:
    line = f"RuntimeError: {line}" if line.startswith("NPU") else line
    assert first_fault(line, later, steps=()) == first_fault(line, steps=())


@pytest.mark.parametrize(
    ("outer", "inner"),
    [
        (
            "XlaRuntimeError: RESOURCE_EXHAUSTED: Failed to allocate 8 bytes",
            "CUDA_ERROR_ECC_UNCORRECTABLE",
        ),
        ("RuntimeError: Gloo connectFullMesh failed", "transport retry counter exceeded"),
    ],
)
def test_error_inside_a_line_of_another_form_is_read(outer: str, inner: str) -> None:
    assert not first_fault(f"{outer}: {inner}").startswith("job.")
