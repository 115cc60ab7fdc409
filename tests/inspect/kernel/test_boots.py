"""Faults of the present boot come first, and those of earlier boots are marked with their age."""

import json
from typing import Any

from click.testing import CliRunner

from detectors.inspect.command import inspect

BOOT = "Linux version 6.8.0-52-generic (build@host) #53 SMP"
LOST_GPU = "NVRM: Xid (PCI:0000:4b:00): 79, pid=911, name=python, GPU has fallen off the bus."
MISMATCH = "NVRM: API mismatch: the client has the version 550.144.03, but"


def findings(*lines: tuple[str, str]) -> list[dict[str, Any]]:
    log = "".join(f"{time} gn-1 kernel: {text}\n" for time, text in lines)
    result = CliRunner().invoke(inspect, ["--json", "-"], input=log, standalone_mode=False)
    return [json.loads(line) for line in result.stdout.splitlines()]


def test_old_fault_comes_last_and_restarts_no_job() -> None:
    present, old = findings(
        ("Dec 20 01:00:00", LOST_GPU),
        ("Dec 20 09:00:00", BOOT),
        ("Jan 10 06:00:00", BOOT),
        ("Jan 10 08:00:00", MISMATCH),
    )
    assert present["fault"] == "node.driver_mismatch" and "data" not in present
    assert (old["fault"], old["response"]) == ("gpu.fallen_off_bus", "drain")
    assert old["data"]["earlier"] == "2 boots and at least 21 days ago"


def test_fault_just_before_a_boot_still_asks_for_a_restart() -> None:
    (found,) = findings(("Apr 03 01:00:00", LOST_GPU), ("Apr 03 01:10:00", BOOT))
    assert (found["response"], found["data"]["earlier"]) == ("restart", "1 boot ago")


def test_fault_that_returns_after_a_flood_is_of_the_present_boot() -> None:
    flood = [("Apr 03 01:00:00", LOST_GPU)] * 300
    found = findings(*flood, ("Apr 09 01:00:00", BOOT), ("Apr 09 02:00:00", LOST_GPU))
    assert (found[0]["fault"], found[0]["response"]) == ("gpu.fallen_off_bus", "restart")
    assert "data" not in found[0]


def test_bug_reports_date_sets_old_lines_apart_from_its_dmesg() -> None:
    report = (
        "Start of NVIDIA bug report log file.\nDate: Sun Apr 12 18:50:28 UTC 2026\n"
        f"Apr  8 07:00:00 gn-1 kernel: {LOST_GPU}\n"
        f"[    0.000000] {BOOT}\n[   99.000000] {MISMATCH}\n"
    )
    text = CliRunner().invoke(inspect, ["-"], input=report).stdout
    present, _, old = text.partition("Earlier (1 boot and at least 4 days ago)")
    assert "node.driver_mismatch" in present and "gpu.fallen_off_bus" in old


def test_age_is_counted_to_the_end_of_the_log() -> None:
    fault = ("Dec 03 04:11:02", LOST_GPU)
    last = ("Dec 29 17:20:01", "eth0: renamed from veth1")
    (old,) = findings(fault, ("Dec 03 05:04:10", BOOT), last)
    assert (old["response"], old["data"]["earlier"]) == ("drain", "1 boot and at least 26 days ago")
    (present,) = findings(fault, last)
    assert present["response"] == "restart" and "26 days before" in present["explanation"]


def test_date_within_a_message_is_not_the_end_of_the_log() -> None:
    (found,) = findings(
        ("Apr 03 01:00:00", LOST_GPU),
        ("Apr 03 01:10:00", BOOT),
        ("Apr 03 01:11:00", "key is valid until 2030-06-01 00:00:00"),
    )
    assert (found["response"], found["data"]["earlier"]) == ("restart", "1 boot ago")
