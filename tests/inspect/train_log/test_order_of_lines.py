"""Logs whose lines are not in the order of events, or have lost their ends."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner
from inspect_cases import steps

from detectors.inspect.command import inspect

ECC = "RuntimeError: CUDA error: uncorrectable ECC error encountered\n"
KEY_ERROR = "[rank3]: KeyError: 'labels'\n"
EXIT = "failed (exitcode: {}) local_rank: 3 (pid: 41)\n"
SRUN = "srun: error: n1: task 0: Exited with exit code 1\n"
TIMEOUT = "[rank1]: Watchdog caught collective operation timeout: WorkNCCL(\n"
NO_ANSWER = "n2:5:6 [2] NCCL WARN NET/IB : Got completion from peer 10.0.0.1<4> with error 12\n"
XID = "NVRM: Xid (PCI:0000:3b:00): {}"
BOOT = "Linux version 6.1.0 (gcc)"
LINK = "mlx5_core 0000:17:00.0 eth1: Link {}"


def findings(folder: Path, *texts: str) -> list[dict]:
    """Inspect one file for each text."""
    for number, text in enumerate(texts):
        (folder / f"{number}.log").write_text(text)
    result = CliRunner().invoke(inspect, ["--json", str(folder)], standalone_mode=False)
    return [json.loads(line) for line in result.stdout.splitlines()]


def loud(folder: Path, *texts: str) -> list[str]:
    return [
        finding["fault"] for finding in findings(folder, *texts) if finding["response"] != "watch"
    ]


def journal(*messages: str) -> list[str]:
    """Return one line of the kernel for each message, a second apart."""
    return [
        f"May 12 10:{second // 60:02}:{second % 60:02} n1 kernel: {message}\n"
        for second, message in enumerate(messages)
    ]


@pytest.mark.parametrize(
    ("end", "fault"),
    [(KEY_ERROR, "job.app_error"), (EXIT.format(-9), "job.rank_exit"), (TIMEOUT, "job.hang")],
)
def test_end_of_training_hides_no_later_failure(tmp_path: Path, end: str, fault: str) -> None:
    assert loud(tmp_path, f"{steps(1, 5)}Training completed.\n{end}") == [fault]


@pytest.mark.parametrize(
    "text",
    [ECC + EXIT.format(1) + steps(1, 9), ECC + SRUN + steps(1, 9), ECC + steps(1, 9) + SRUN],
)
def test_buffered_steps_heal_no_crash(tmp_path: Path, text: str) -> None:
    assert loud(tmp_path, text) == ["gpu.ecc_contained"]


@pytest.mark.parametrize(
    "texts", [(KEY_ERROR, NO_ANSWER), (NO_ANSWER, KEY_ERROR), (KEY_ERROR + NO_ANSWER,)]
)
def test_peer_of_a_failed_program_blames_no_link(tmp_path: Path, texts: tuple[str, ...]) -> None:
    assert loud(tmp_path, *(steps(1, 5) + text for text in texts)) == ["job.app_error"]


@pytest.mark.parametrize("end", [" ", "\\n", "#012", "\r"])
def test_kernel_log_without_newlines(tmp_path: Path, end: str) -> None:
    messages = (BOOT, LINK.format("up"), XID.format(79), "usb 1-1: new device")
    text = end.join(f"[{second:5}.000000] {message}" for second, message in enumerate(messages))
    (found,) = findings(tmp_path, text)
    assert (found["fault"], found["response"]) == ("gpu.fallen_off_bus", "restart")


@pytest.mark.parametrize("end", [" ", "\\n", "#012"])
def test_jobs_log_without_newlines(tmp_path: Path, end: str) -> None:
    assert loud(tmp_path, (steps(1, 3) + ECC).replace("\n", end)) == ["gpu.ecc_contained"]


@pytest.mark.parametrize(
    ("events", "faults"),
    [
        ((), []),
        ((LINK.format("down"), LINK.format("up")), []),
        ((LINK.format("up"), LINK.format("down")), ["nic.down"]),
        ((LINK.format("up"), BOOT), ["node.reboot"]),
    ],
)
def test_newest_first_gives_the_same_answer(
    tmp_path: Path, events: tuple[str, ...], faults: list[str]
) -> None:
    lines = journal(BOOT, *["usb 1-1: new device"] * 200, *events)
    assert loud(tmp_path, "".join(lines)) == faults
    assert loud(tmp_path, "".join(reversed(lines))) == faults


def test_orderly_reboot_in_a_journal_needs_no_operator(tmp_path: Path) -> None:
    lines = journal(*["usb 1-1: new device"] * 70, BOOT)
    assert loud(tmp_path, "".join(lines)) == ["node.reboot"]
    lines.insert(-1, "May 12 10:01:09 n1 systemd-logind[9]: System is rebooting.\n")
    assert loud(tmp_path, "".join(lines)) == []


@pytest.mark.parametrize(("step", "faults"), [(0, []), (1, ["gpu.other"])])
def test_script_that_faults_at_one_address_drains_no_gpu(
    tmp_path: Path, step: int, faults: list[str]
) -> None:
    fault = "MMU Fault: ENGINE GRAPHICS GPCCLIENT_T1_0 faulted @ 0x0_0000{}000."
    text = "".join(
        f"[{9000 + 600 * run}.000000] "
        f"{XID.format(31)}, pid={run + 5}, name=python, {fault.format(run * step)}\n"
        for run in range(4)
    )
    assert loud(tmp_path, text) == faults


@pytest.mark.parametrize(("code", "faults"), [(79, ["gpu.fallen_off_bus"]), (31, []), (0, [])])
def test_grave_xid_of_unknown_age_is_shown(tmp_path: Path, code: int, faults: list[str]) -> None:
    page = f'# TYPE DCGM_FI_DEV_XID_ERRORS gauge\nDCGM_FI_DEV_XID_ERRORS{{gpu="0"}} {code}\n'
    found = findings(tmp_path, page)
    assert [(finding["fault"], finding["response"]) for finding in found] == [
        (fault, "watch") for fault in faults
    ]
