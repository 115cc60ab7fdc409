"""A kernel log with a killed or crashed process, or with a driver's error, is not healthy."""

import pytest
from click.testing import CliRunner
from test_abstaining import ask

from detectors.inspect.command import inspect
from outrider.cli.explain.command import explain

BOOT = "[0.000000] Linux version 6.1.0\n"
INVOKED = "sshd invoked oom-killer: gfp_mask=0xcc0(GFP_KERNEL), order=0, oom_score_adj=0"
REAPED = "oom_reaper: reaped process 42 (train), now anon-rss:0kB, file-rss:0kB, shmem-rss:0kB"
TRAP = "traps: train[7] general protection fault ip:7f00 sp:7ffc error:0 in {}[7f00+4000]"
CORRECTED = (
    "pcieport 0000:00:01.0: PCIe Bus Error: severity=Corrected, type=Physical Layer",
    "pcieport 0000:00:01.0:   device [8086:1234] error status/mask=00000001/00002000",
    "pcieport 0000:00:01.0:    [ 0] RxErr                  (First)",
)


def log(*lines: str, t: int = 900) -> str:
    return "".join(f"[{t + at}.000000] {line}\n" for at, line in enumerate(lines))


@pytest.mark.parametrize(
    ("line", "fault", "response"),
    [
        (INVOKED, "job.oom", "page"),
        (REAPED, "job.oom", "page"),
        ("Out of memory and no killable processes...", "job.oom", "page"),
        (TRAP.format("libcuda.so.1"), "job.app_error", "page"),
        (TRAP.format("libc.so.6").replace(" fault", ""), "job.app_error", "watch"),
        ("train[7]: unhandled exception: DABT (lower EL)", "job.app_error", "watch"),
        ("NVRM: Xid (PCI:0000:3b:00): 32, pid=7, Channel ID 00000008", "job.app_error", "page"),
        ("invalid opcode: 0000 [#1] SMP NOPTI", "node.panic", "drain"),
        ("MCE: Killing a:7 due to hardware memory corruption fault", "node.memory", "restart"),
        ("nvme nvme0: I/O 12 QID 3 timeout, aborting", "storage.errors", "watch"),
        ("rcu: INFO: rcu_sched self-detected stall on CPU", "node.hung", "watch"),
    ],
)
def test_known_sign_has_a_finding_and_the_status_1(line: str, fault: str, response: str) -> None:
    status, found, _ = ask(BOOT + log(line))
    assert (status, [(finding["fault"], finding["response"]) for finding in found]) == (
        1,
        [(fault, response)],
    )
    assert "Nothing." not in CliRunner().invoke(inspect, ["-"], input=log(line)).stdout


def test_process_that_invoked_the_oom_killer_is_not_its_victim() -> None:
    (found,) = ask(log(INVOKED, REAPED))[1]
    assert found["subject"]["process"] == 42 and "killed train because" in found["explanation"]


def test_repeated_crashes_are_not_blamed_on_the_program() -> None:
    (found,) = ask(log(*(TRAP.format(f"lib{name}.so") for name in "xyz")))[1]
    assert (found["culprit"], found["response"]) == ("none", "page")


def test_general_sign_is_left_out_beside_its_cause() -> None:
    found = ask(log("train: page allocation failure: order:4", "Kernel panic - not syncing: a"))[1]
    assert [finding["fault"] for finding in found] == ["node.panic"]


@pytest.mark.parametrize(
    "text",
    [
        BOOT + log("amdgpu 0000:46:00.0: amdgpu: Failed to wind the spring", t=9),
        BOOT + log("acme 0000:17:00.0: WARNING: spring is stuck"),
        BOOT + log("BUG: Bad spring"),
        BOOT + log(*CORRECTED, "pcieport 0000:00:01.0: AER: spring recovery failed"),
        BOOT + log("ata3: spring failed", *["br0: port 1(veth1) entered forwarding state"] * 6000),
        log("acme: the spring is broken", t=9),
    ],
    ids=["at boot", "any device", "kernel", "beside corrected", "far from the end", "excerpt"],
)
def test_unknown_error_is_quoted(text: str) -> None:
    status, found, refusal = ask(text)
    assert (status, found) == (2, []) and "spring" in refusal


@pytest.mark.parametrize("prefix", ["[3.000000] ", "Mar  3 10:00:00 n1 kernel: "])
def test_what_drivers_try_at_boot_is_healthy(prefix: str) -> None:
    lines = (
        "Linux version 6.1.0",
        "pci 0000:03:00.0: BAR 7: failed to assign [mem size 0x00100000 64bit]",
        "nvme nvme0: Shutdown timeout set to 8 seconds",
        "nvidia: module verification failed: signature missing - tainting kernel",
    )
    assert ask("".join(f"{prefix}{line}\n" for line in lines))[:2] == (0, [])


def test_only_a_whole_log_shows_that_corrected_errors_are_few() -> None:
    assert ask(BOOT + log(*CORRECTED))[:2] == (0, [])
    assert ask(log(*CORRECTED))[0] == 1


@pytest.mark.parametrize("library", ["libcuda.so.1", "libc.so.6"])
def test_explain_gives_the_entry_that_inspect_gives(library: str) -> None:
    line = log(TRAP.format(library))
    assert ask(line)[1][0]["data"]["message"] in CliRunner().invoke(explain, [line]).stdout
