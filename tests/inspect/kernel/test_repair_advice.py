"""Findings of rules say what to do about their cause, beyond a reboot."""

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect

TIMEOUT = (
    "[Rank {}] Watchdog caught collective operation timeout: WorkNCCL(SeqNum={}, OpType=ALLREDUCE, "
    "NumelIn={size}, NumelOut={size}, Timeout(ms)=600000) ran for 600001 milliseconds "
    "before timing out."
)
INTERNAL = "RuntimeError: NCCL error in: a.cpp:1, internal error, NCCL version 2.14.3"


def answer(*lines: str) -> str:
    text = "\n".join((*lines, ""))
    return CliRunner().invoke(inspect, ["-"], input=text, standalone_mode=False).stdout


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("NVRM: Xid (PCI:0000:3b:00): 79, GPU has fallen off the bus.", "power supply"),
        ("NVRM: Xid (PCI:0000:3b:00): 120, pid=7, GSP task exception", "NVreg_EnableGpuFirmware"),
        ("NVRM: API mismatch: the client has the version 570.1, but", "two driver versions"),
        ("NVRM: GPU 0000:3b:00.0: RmInitAdapter failed! (0x62:0x65:1)", "firmware (GSP)"),
        ("nvme nvme1: controller is down; will reset: CSTS=0xffffffff", "power saving"),
        ("Kernel panic - not syncing: Fatal machine check", "event log"),
    ],
)
def test_kernel_finding_leads_past_the_reboot(line: str, words: str) -> None:
    assert words in answer(f"[900.0] {line}")


def test_lock_up_names_the_module_of_its_trace() -> None:
    assert "in the module acme" in answer(
        "[900.0] watchdog: BUG: soft lockup - CPU#3 stuck for 22s! [train:7]",
        "[900.1] RIP: 0010:poll+0x1/0x20 [acme]",
    )


def test_named_memory_module_comes_before_the_bank_of_a_machine_check() -> None:
    assert "replace the memory module" in answer(
        "[900.0] mce: [Hardware Error]: CPU 1: Machine Check: 0 Bank 8: bc00000001010090",
        "[900.1] EDAC MC0: 1 UE memory read error on DIMM_A1 (channel:0)",
    )


def test_internal_error_of_nccl_asks_for_its_reason_unless_that_follows() -> None:
    assert "NCCL_DEBUG=INFO" in answer(INTERNAL)
    said = answer(INTERNAL, "Last error:", "Net : Connection closed by remote peer n2<9>")
    assert "n2: it failed first" in said


def test_error_inside_the_check_of_an_extension_is_read() -> None:
    assert "cuda_handle_of_other_gpu" in answer("cudaCheckError() failed : invalid resource handle")
    line = "Check failed: s == CURAND_STATUS_SUCCESS (201 vs. 0)  CURAND_STATUS_LAUNCH_FAILURE"
    assert "cuda_library_failed" in answer(line)


def test_complaint_of_a_tool_does_not_hide_an_error_of_the_hardware() -> None:
    said = answer(
        "Error: Unable to connect to host engine.",
        "RuntimeError: CUDA error: uncorrectable ECC error encountered",
    )
    assert "cuda_memory_error" in said


def test_undeliverable_packet_is_no_error_of_the_storage() -> None:
    assert "link.errors" in answer("OFI poll failed (a.c:1:Input/output error - UNDELIVERABLE)")
