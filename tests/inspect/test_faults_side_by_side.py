"""Faults that come close together, each with a cause of its own, are all reported."""

import json
from pathlib import Path
from typing import Any

import pytest
from inspect_cases import findings_of

from detectors.inspect.context import make_context
from detectors.inspect.findings import Finding
from detectors.inspect.input.sources import Source

BOOT = "Mar 12 07:00:01 n1 kernel: Linux version 5.15.0-105-generic (gcc 11.4.0) #115 SMP\n"
PANIC = "Mar 12 {} n1 kernel: Kernel panic - not syncing: Fatal exception in interrupt\n"


def lost_gpu(time: str, pci: str) -> str:
    """Return what the driver prints of a GPU that is lost while it loads."""
    return "".join(
        f"Mar 12 {time} n1 kernel: NVRM: {text}\n"
        for text in (
            f"The NVIDIA GPU {pci}",
            "(PCI ID: 10de:2330) installed in this system has",
            "fallen off the bus and is not responding to commands.",
        )
    )


LOGS = {
    "a GPU lost after a panic and a boot": (
        PANIC.format("06:59:01") + BOOT + lost_gpu("07:00:21", "0000:3a:00.0"),
        {"node.panic", "gpu.fallen_off_bus"},
    ),
    "memory that failed before a panic": (
        "Mar 12 07:00:10 n1 kernel: EDAC MC1: 1 UE memory read error on DIMM_A1 (channel:1)\n"
        + PANIC.format("07:00:30"),
        {"node.memory", "node.panic"},
    ),
    "a port that goes down soon after the boot": (
        BOOT
        + "Mar 12 07:00:15 n1 kernel: mlx5_core 0000:5d:00.0 ens3f0np0: Link up\n"
        + "Mar 12 07:00:40 n1 kernel: mlx5_core 0000:5d:00.0 ens3f0np0: Link down\n",
        {"nic.down"},
    ),
}


def findings(folder: Path, kind: str, text: str, context: dict[str, Any]) -> list[Finding]:
    path = folder / "input.txt"
    path.write_text(text)
    found = findings_of(kind, [Source(path)], make_context(context))
    return [finding for finding in found if finding.response not in ("ignore", "watch")]


@pytest.mark.parametrize("name", LOGS)
def test_kernel_log_reports_each_fault(tmp_path: Path, name: str) -> None:
    text, wanted = LOGS[name]
    assert {finding.fault for finding in findings(tmp_path, "kmsg", text, {})} == wanted


def test_all_gpus_that_are_lost_together_are_named(tmp_path: Path) -> None:
    text = lost_gpu("07:00:21", "0000:3a:00.0") + lost_gpu("07:00:21", "0000:5d:00.0")
    (finding,) = findings(tmp_path, "kmsg", text, {})
    assert {mark.pci for mark in finding.xids} == {"0000:3a:00", "0000:5d:00"}
    assert "0000:5d:00" in finding.explanation


def test_nvlink_number_is_that_of_the_named_gpu(tmp_path: Path) -> None:
    line = "[1.0] NVRM: Xid (PCI:0000:{}:00): 74, NVLink: fatal error detected on link {}({}, 0x0, "
    line += "0x0, 0x0, 0x0, 0x0, 0x0)\n"
    # The first line only reacts to an error elsewhere, the second one reports bad hardware.
    text = line.format("2a", 5, "0x100000") + line.format("ba", 9, "0x10000")
    (finding,) = findings(tmp_path, "kmsg", text, {})
    assert (finding.subject.pci, finding.subject.link) == ("0000:ba:00", 9)


def test_gpu_lost_after_a_harmless_reboot_is_reported_live(tmp_path: Path) -> None:
    lines: list[dict[str, Any]] = [
        {"kind": "fleet", "nodes": [{"node": "a", "gpus": 8}], "witnesses": ["w1"], "until": 60}
    ]
    for second in range(0, 60, 5):
        boot = "b1" if second < 10 else "b2"
        data = {"seq": second + 1, "boot": boot}
        lines.append({"t": second, "kind": "heartbeat", "node": "a", "data": data})
        if second == 20:
            data = {"pci": "0000:4f:00", "boot": "b2"}
            lines.append({"t": 21, "kind": "xid", "node": "a", "value": 79, "data": data})
    found = findings(tmp_path, "trace", "\n".join(map(json.dumps, lines)), {})
    assert [finding.fault for finding in found] == ["gpu.fallen_off_bus"]


def test_progress_that_is_repeated_for_the_whole_job_is_no_progress(tmp_path: Path) -> None:
    job = {"job": "j1", "slots": [["a", 0]], "limits": {"eval_s": 60}}
    auto = {"heartbeat_s": 1.0, "step_s": {"j1": 4.0}}
    header = {"kind": "fleet", "nodes": [{"node": "a", "gpus": 8}], "jobs": [job], "auto": auto}
    silent = {"t": 20, "kind": "pause", "node": "a", "value": None, "data": {"heartbeats": False}}
    lines: list[dict[str, Any]] = [{**header, "until": 590}, silent]
    for second in range(20, 560, 40):
        phase = {"t": second, "kind": "phase", "job": "j1", "value": "eval"}
        lines.append({**phase, "data": {"progress": 7}})
    found = findings(tmp_path, "trace", "\n".join(map(json.dumps, lines)), {})
    assert [finding.fault for finding in found] == ["job.hang"]


def test_cancelled_job_of_others_does_not_excuse_a_failure(tmp_path: Path) -> None:
    text = (
        "slurmstepd: error: *** JOB 999 ON h1 CANCELLED AT 2026-11-03T04:10:00 "
        "DUE TO TIME LIMIT ***\n"
        "[h2][rank5] 2026-11-03 04:12:55,117 torch.OutOfMemoryError: CUDA out of memory. "
        "Tried to allocate 3.12 GiB. GPU 1 has a total capacity of 79.11 GiB.\n"
    )
    assert [finding.fault for finding in findings(tmp_path, "train_log", text, {"job": "5"})] == [
        "job.oom"
    ]
    assert findings(tmp_path, "train_log", text, {"job": "999"}) == []


def nvlink_errors(registers: str, count: int) -> str:
    line = (
        "[{}.0] NVRM: Xid (PCI:0000:ba:00): 74, NVLink: fatal error detected on link 9({}, 0x0, "
        "0x0)\n"
    )
    return "".join(line.format(400 * (index + 1), registers) for index in range(count))


@pytest.mark.parametrize(
    ("registers", "count", "response", "repair"),
    [
        ("0x100, 0x0, 0x0, 0x0, 0x0", 1, "restart", "check_link"),
        ("0x10, 0x0, 0x0, 0x0, 0x0", 2, "restart", "reset_gpu"),
        ("0x10, 0x0, 0x0, 0x0, 0x0", 3, "restart", "replace_part"),
        ("0x0, 0x0, 0x0, 0x10000, 0x0", 1, "page", "check_link"),
        ("0x0, 0x0, 0x0, 0x40000, 0x0", 1, "page", "reset_gpu"),
        ("0x0, 0x0, 0x10000, 0x0, 0x0", 3, "page", "check_link"),
    ],
)
def test_registers_of_an_nvlink_error_decide_the_repair(
    tmp_path: Path, registers: str, count: int, response: str, repair: str
) -> None:
    (finding,) = findings(tmp_path, "kmsg", nvlink_errors(registers, count), {})
    assert (finding.fault, finding.response, finding.repair) == ("gpu.nvlink", response, repair)


@pytest.mark.parametrize(
    ("code", "pid", "seconds", "own_error"),
    [
        (94, 71342, 0.1, False),
        (95, 71342, 0.1, False),
        (94, 99, 0.1, True),
        (94, 71342, 99.5, True),
    ],
)
def test_crash_of_a_process_that_a_memory_error_ended_is_no_error_of_its_own(
    tmp_path: Path, code: int, pid: int, seconds: float, own_error: bool
) -> None:
    text = (
        f"[10.0] NVRM: Xid (PCI:0000:4e:00): {code}, pid=71342, name=python, Ch 00000008, ECC\n"
        f"[{10 + seconds}] python[{pid}]: segfault at 0 ip 00007f11 sp 00007ffe error 4 in "
        "libcuda.so.535.104.05[7f1100000000+1000]\n"
    )
    file = tmp_path / "kernel.log"
    file.write_text(text)
    found = {finding.fault for finding in findings_of("kmsg", [Source(file)], make_context({}))}
    assert found == {"gpu.ecc_contained" if code == 94 else "gpu.ecc_uncontained"} | (
        {"job.app_error"} if own_error else set()
    )


@pytest.mark.parametrize("registers", ["0x5, 0x0, 0x0", "0x8000004, 0x0, 0x0", "0x0, 0x0, 0x2000"])
def test_unexpected_nvlink_bits_are_not_harmless(tmp_path: Path, registers: str) -> None:
    (finding,) = findings(tmp_path, "kmsg", nvlink_errors(f"{registers}, 0x0, 0x0", 1), {})
    assert finding.response == "restart"


def test_parity_error_does_not_hide_a_broken_link(tmp_path: Path) -> None:
    parity = nvlink_errors("0x10, 0x0, 0x0, 0x0, 0x0", 1)
    (finding,) = findings(tmp_path, "kmsg", parity + parity.replace("9(0x10", "4(0x100"), {})
    assert (finding.subject.link, finding.repair, len(finding.evidence)) == (4, "check_link", 2)


@pytest.mark.parametrize(
    ("second", "bus", "pid", "blamed"),
    [(104, "3b", 7, False), (104, "3b", 8, True), (104, "5c", 7, True), (200, "3b", 7, True)],
)
def test_xid_109_follows_only_from_a_recent_fault_of_its_process(
    tmp_path: Path, second: int, bus: str, pid: int, blamed: bool
) -> None:
    text = (
        "[100.0] NVRM: Xid (PCI:0000:3b:00): 31, pid=7, name=a, MMU Fault\n"
        f"[{second}.0] NVRM: Xid (PCI:0000:{bus}:00): 109, pid={pid}, name=a, CTX SWITCH TIMEOUT\n"
    )
    culprits = {finding.culprit for finding in findings(tmp_path, "kmsg", text, {})}
    assert culprits == ({"gpu"} if blamed else set())
