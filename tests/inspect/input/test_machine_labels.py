"""Kernel lines of several machines are told apart, or a warning says that they are not."""

from pathlib import Path

import pytest
from click.testing import CliRunner
from test_abstaining import ask

from detectors.inspect.command import inspect

XID = "NVRM: Xid (PCI:0000:3b:00): 79, pid=1, GPU has fallen off the bus.\n"
TIME = "[ 900.000000] "


@pytest.mark.parametrize("time", [TIME, "", "kern  :err   : "])
@pytest.mark.parametrize(
    "label",
    [
        "root@{}:~# dmesg\n",
        "(base) [me@{} ~]$ sudo dmesg | grep Xid\n",
        "me@login1:~$ ssh {} dmesg\n",
        "==> {}.log <==\n",
        "{}.log:",
        "logs/{}/kern.log.1:12:",
        "dmesg-{}.txt:",
        "{}: ",
        "{} ",
        "[{}] ",
        "{} | ",
    ],
)
def test_labels_tell_machines_apart(label: str, time: str) -> None:
    _, found, _ = ask("".join(label.format(name) + time + XID for name in ("gpu1", "gpu2")))
    assert [finding["subject"].get("node") for finding in found] == ["gpu1", "gpu2"]


@pytest.mark.parametrize(
    "labels",
    [
        ("kern.log:", "kern.log.1:"),
        ("ada.log:", "bob.log:"),
        ("=== gpu1 ===\n", "=== gpu2 ===\n"),
        ("dmesg of node 1:\n", "dmesg of node 2:\n"),
        ("ip-10-0-0-1\n", "ip-10-0-0-2\n"),
        ("me@login1:~$ cat a\n", "me@login1:~$ cat b\n"),
    ],
)
def test_labels_without_a_machine_are_reported(labels: tuple[str, str]) -> None:
    text = "".join(label + TIME + XID for label in labels)
    assert "taken for one machine's" in CliRunner().invoke(inspect, ["-"], input=text).stderr


def test_files_without_a_machine_are_reported(tmp_path: Path) -> None:
    for name in "ab":
        (tmp_path / name).write_text(TIME + XID)
    assert "taken for one machine's" in CliRunner().invoke(inspect, [str(tmp_path)]).stderr


JOB = "[rank0]: step 1 loss 2.5\n[rank0]: step 2 loss 2.4\n" * 4


@pytest.mark.parametrize(
    "label", ["root@{}:~# dmesg\n", "me@login1:~$ ssh {} dmesg\n", "+ ssh {} dmesg -T\n", "{}: "]
)
def test_labels_tell_machines_apart_in_a_jobs_log(label: str) -> None:
    _, found, _ = ask(JOB + "".join(label.format(name) + TIME + XID for name in ("gpu1", "gpu2")))
    assert [finding["subject"].get("node") for finding in found] == ["gpu1", "gpu2"]


@pytest.mark.parametrize(
    ("head", "line"),
    [
        ("", TIME + XID),
        (JOB, TIME + XID),
        (JOB, XID),
        pytest.param(
            JOB * 2000, TIME + XID, marks=[pytest.mark.slow, pytest.mark.sampled(count=2)]
        ),
    ],
    ids=["kernel", "job", "bare", "long"],
)
@pytest.mark.parametrize(
    "label",
    [
        "This is what we saw on {} after the crash",
        "{} shows this:",
        "Hostname: {}",
        "{}:~ # dmesg",
        "{}$ tail out",
        "me@{}:~$ python train.py",
        "$ srun -w {} dmesg",
        "----- {} -----",
        "**{}**",
        "节点 {} 的日志",
    ],
)
def test_any_words_about_machines_are_reported(head: str, line: str, label: str) -> None:
    text = head + "".join(f"{label.format(name)}\n\n{line}" for name in ("gpu1", "gpu2"))
    said = CliRunner().invoke(inspect, ["-"], input=text).stderr
    assert "gpu1" in said
    assert "gpu2" in said


def test_epochs_are_no_machines() -> None:
    text = JOB + "".join(f"Epoch {number}\n{TIME}{XID}" for number in (1, 2))
    assert "no machine" not in CliRunner().invoke(inspect, ["-"], input=text).stderr


def test_spellings_of_one_machine_in_prompts_are_one_machine() -> None:
    text = JOB + "".join(f"root@{name}:~# dmesg\n{TIME}{XID}" for name in ("GPU1.a.org", "gpu1"))
    assert len(ask(text)[1]) == 1


def test_prompts_tell_the_output_of_tools_apart() -> None:
    form = "root@{}:~# ibstat\nCA 'mlx5_0'\n\tPort 1:\n\t\tState: Initializing\n"
    _, found, _ = ask("".join(map(form.format, ("gpu1", "gpu2"))))
    assert [finding["subject"].get("node") for finding in found] == ["gpu1", "gpu2"]


def test_second_report_of_a_file_is_not_passed_over_silently() -> None:
    report = "<nvidia_smi_log><gpu><fan_speed>9 %</fan_speed></gpu></nvidia_smi_log>\n"
    assert ask(report)[0] == 0
    assert ask(report * 2)[0] == 2


def test_prompts_tell_the_reports_of_a_capture_apart() -> None:
    form = (
        "root@{}:~# nvidia-smi -q\n====NVSMI LOG====\nCUDA Version   : 12.4\nGPU 00000000:3B:00.0\n"
        "    Remapped Rows\n        Remapping Failure Occurred   : Yes\n"
    )
    _, found, _ = ask("".join(map(form.format, ("gpu1", "gpu2"))))
    assert [finding["subject"].get("node") for finding in found] == ["gpu1", "gpu2"]
