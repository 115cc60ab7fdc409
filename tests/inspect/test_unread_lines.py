"""Serious lines that `outrider inspect` cannot read, and errors in its own code."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from detectors.inspect.command import inspect
from detectors.inspect.context import Context
from detectors.inspect.file_batch import FileBatch
from detectors.inspect.input.sources import Source
from detectors.inspect.kernel.analysis import analyze_kernel_logs

XID79 = "NVRM: Xid (PCI:0000:3b:00): 79, pid=7, name=train, GPU has fallen off the bus."
WARN = "n1:12:34 [0] NCCL WARN"
STEPS = "".join(f"[rank0]: iteration {step} loss {2 - step % 3 / 10}\n" for step in range(5))
#: A program that ends with an exception whose name does not end in `Error`.
TRACEBACK = (
    'Traceback (most recent call last):\n  File "train.py", line 3, in <module>\nqueue.Empty\n'
)


def ask(text: str, *arguments: str) -> Result:
    done = CliRunner().invoke(inspect, [*arguments, "-"], input=text, standalone_mode=False)
    assert done.exception is None, done.exception
    return done


#: Name -> log and the text of the line that must be quoted.
SERIOUS = {
    "an Xid that was cut": (f"[1.0] usb 1-1: new\n[2.0] {XID79[:20]}\n", XID79[:20]),
    "an Xid without a number": ("[2.0] NVRM: Xid (PCI:0000:3b:00): lost\n", "lost"),
    "an Xid that does not say who wrote it": (
        f"[1.0] usb 1-1: new\n[1.1] usb 1-1: old\n{XID79}\n",
        XID79,
    ),
    "a lost GPU in unknown wording": (
        STEPS + "GPU 3 of n7 has fallen off the bus\n",
        "GPU 3 of n7",
    ),
    "a panic quoted by a rank": (STEPS + "n7: Kernel panic - not syncing: Fatal\n", "panic"),
    "a driver that did not start": (STEPS + "n7: RmInitAdapter failed\n", "RmInitAdapter"),
    "an Xid in an unknown format": (
        STEPS + "n7 says NVRM: Xid 79 on GPU 3\n",
        "Xid 79 on GPU 3",
    ),
    "an unknown warning of NCCL": (
        f"{STEPS}{WARN} The moon is in the wrong phase\n",
        "wrong phase",
    ),
    "a warning of NCCL in a kernel log": (
        "[1.0] usb 1-1: new\n" * 9 + f"{WARN} The moon is in the wrong phase\n",
        "wrong phase",
    ),
    "a traceback that is cut off": (STEPS + TRACEBACK.rsplit("\n", 2)[0], "Traceback"),
    "an unknown error of NCCL": (
        STEPS + "[rank0]: NCCL ERROR 7 in group\n",
        "NCCL ERROR 7",
    ),
    "an unknown error of CUDA": (STEPS + "[rank0]: CUDA ERROR: 998\n", "CUDA ERROR: 998"),
}


@pytest.mark.parametrize(("text", "quoted"), SERIOUS.values(), ids=SERIOUS.keys())
def test_reports_serious_lines_that_cannot_be_read(text: str, quoted: str) -> None:
    done = ask(text)
    assert done.return_value == 1
    assert "1 line reports something serious and could not be read in full" in done.stdout
    number = next(number for number, line in enumerate(text.splitlines(), 1) if quoted in line)
    assert any(f"line {number} " in line and quoted in line for line in done.stdout.splitlines())
    assert "No incident that needs action" not in done.stdout
    (found,) = map(json.loads, ask(text, "--json").stdout.splitlines())
    assert (found["fault"], found["response"], found["data"]) == (
        "monitor.blind",
        "page",
        {"unread_lines": 1},
    )
    assert [line["line"] for line in found["evidence"]] == [number]


HARMLESS = {
    "a harmless warning": f"{STEPS}{WARN} NCCL_WORK_FIFO_DEPTH=7 is being ignored because\n",
    "a harmless port event": f"{STEPS}{WARN} NET/IB : Got async event : client reregistration\n",
    "a warning before further steps": f"{STEPS}{WARN} The moon is in the wrong phase\n{STEPS}",
    "a warning in a kernel log after which the job went on": (
        "[1.0] usb 1-1: new\n" * 9 + f"{WARN} The moon is in the wrong phase\n{STEPS}"
    ),
    "an exception after which the job went on": TRACEBACK + STEPS,
    "an Xid that is only mentioned": STEPS
    + "[rank0]: this run stops at the first Xid (GPU error) of its node\n",
    "an ignored Xid": "[1.0] NVRM: Xid (PCI:0000:b9:00): 14, pid=3, name=inject, Ch 0\n",
    "an Xid of a program": f"[1.0] usb 1-1: new\nJun 14 03:00:01 n1 python3[771]: {XID79}\n",
    "the second row of a switch's error": (
        "[1.0] nvidia-nvswitch3: SXid (PCI:0000:c5:00.0): 12028, Non-fatal, Link 46 egress "
        "error (First)\n"
        "[1.0] nvidia-nvswitch3: SXid (PCI:0000:c5:00.0): 12028, Severity 1 Engine instance "
        "46 Sub-engine instance 00\n"
    ),
}


@pytest.mark.parametrize("text", HARMLESS.values(), ids=HARMLESS.keys())
def test_does_not_report_harmless_lines(text: str) -> None:
    done = ask(text)
    assert (done.return_value, "could not be read" in done.stdout) == (0, False), done.stdout


def test_an_exception_after_the_order_to_stop_is_shown_and_is_no_failure() -> None:
    stop = "slurmstepd: error: *** JOB 17 ON n1 CANCELLED AT 2026-06-14T03:00:00 DUE TO TIME LIMIT"
    done = ask(f"{STEPS}{stop} ***\n{TRACEBACK}")
    assert done.return_value == 1
    assert "response watch" in done.stdout and "Outcome: stopped" in done.stdout


def test_unread_rank_output_next_to_a_fault_is_not_reported(tmp_path: Path) -> None:
    (tmp_path / "kernel.log").write_text(f"[100.1] {XID79}\n")
    (tmp_path / "rank.log").write_text(f"{STEPS}{WARN} The moon is in the wrong phase\n")
    done = CliRunner().invoke(inspect, ["--json", str(tmp_path)], standalone_mode=False)
    assert [json.loads(line)["fault"] for line in done.stdout.splitlines()] == [
        "gpu.fallen_off_bus"
    ]


EVENTS = (
    "NET/IB : Got async event : {}",  # 2.10 to 2.21
    "NET/IB : mlx5_3:1 Got async event : {}",
    "NET/IB : mlx5_3:1 Got non-fatal async event: {}(10)",
    "NET/IB : mlx5_3:1 async fatal event: {}",
    "NET/IB : mlx5_3:1 async fatal event on QP (0x7f1) qpn=7 handle=3 state=6: {}",
)


@pytest.mark.parametrize("form", EVENTS)
@pytest.mark.parametrize("words", ["port error", "local catastrophic error"])
def test_finds_port_errors_of_every_nccl_version(form: str, words: str) -> None:
    (found,) = map(
        json.loads, ask(f"{STEPS}{WARN} {form.format(words)}\n", "--json").stdout.splitlines()
    )
    assert found["fault"] == "nic.down" and found["subject"]["node"] == "n1"
    assert found["subject"].get("nic") == ("mlx5_3" if "mlx5_3" in form else None)


def test_crash_with_python_stacks_is_a_training_log() -> None:
    text = (
        STEPS + "Fatal Python error: Segmentation fault\n\nCurrent thread 0x00007f01 (most recent "
        "call first):\n"
    )
    done = ask(text + '  File "train.py", line 3 in <module>\n')
    assert done.return_value == 1 and "job.app_error" in done.stdout


def fragile(sources: list[Source], context: Context) -> FileBatch:
    """Analyze kernel logs with a bug: fail at one word."""
    if any("break here" in line for source in sources for line in source.lines()):
        raise IndexError("list index out of range")
    return analyze_kernel_logs(sources, context)


@pytest.mark.parametrize("as_json", [True, False])
def test_internal_error_in_one_file_does_not_stop_the_others(
    as_json: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("detectors.inspect.kernel.analysis.analyze_kernel_logs", fragile)
    for name, text in (
        ("a.log", f"[100.1] {XID79}\n"),
        ("b.log", "[1.0] break here\n"),
        ("c.log", "[1.0] {}\n"),
    ):
        (tmp_path / name).write_text(text)
    done = CliRunner().invoke(
        inspect, [*(["--json"] * as_json), str(tmp_path)], standalone_mode=False
    )
    assert done.exception is None and done.return_value == 2
    assert "gpu.fallen_off_bus" in done.stdout
    faults = [line for line in done.stderr.splitlines() if "a bug in Outrider" in line]
    assert len(faults) == 1 and "b.log" in faults[0] and "IndexError" in faults[0]


def test_internal_error_in_the_only_file_gives_exit_status_2(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("detectors.inspect.kernel.analysis.analyze_kernel_logs", fragile)
    done = ask("[1.0] break here\n")
    assert (done.return_value, done.stdout) == (2, "") and "standard input" in done.stderr


def test_mentions_gpu_fault_reported_by_a_program() -> None:
    done = ask(f"[1.0] usb 1-1: new\nJun 14 03:00:01 n1 python3[771]: {XID79}\n")
    assert done.return_value == 0
    assert "line 2 reports a fault, but was written by a program" in done.stderr
