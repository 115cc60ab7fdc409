"""Logs as collectors, exports, terminals and people write them give the same findings."""

import json
from functools import cache

import pytest
from click.testing import CliRunner
from hypothesis import given, settings
from hypothesis import strategies as st
from support.wrapped_logs import AROUND_LINES, KERNEL_FORMS, in_kernel_form

from detectors.inspect.command import inspect
from tests.inspect.kernel.test_kernel_logs import SCENARIOS

XID79 = (
    "NVRM: Xid (PCI:0000:3b:00): 79, pid='<unknown>', name=<unknown>, GPU has fallen off the bus."
)
#: Name -> a log of `[seconds] message` lines.
LOGS = {name: text for name, (text, _) in SCENARIOS.items()}
#: The driver's message of three lines, of which the kernel gives only the first a prefix.
LOGS["a lost GPU reported in three lines"] = (
    "[21.774310] NVRM: The NVIDIA GPU 0000:b7:00.0\n"
    "               NVRM: (PCI ID: 10de:2330) installed in this system has\n"
    "               NVRM: fallen off the bus and is not responding to commands.\n"
    "[21.902118] NVRM: The NVIDIA probe routine failed for 1 device(s).\n"
)
#: What ranks, launchers and schedulers print: name -> log.
JOB_LOGS = {
    "out of GPU memory": (
        "[rank3]: Traceback (most recent call last):\n"
        '[rank3]:   File "/w/train.py", line 311, in <module>\n'
        "[rank3]:     loss.backward()\n"
        "[rank3]: torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.32 GiB.\n"
    ),
    "one rank is missing": "".join(
        f"[rank{rank}]:[E626 06:24:4{rank}.903881913 ProcessGroupNCCL.cpp:616] [Rank {rank}] "
        "Watchdog caught collective operation timeout: WorkNCCL(SeqNum=808, OpType=ALLREDUCE, "
        f"NumelIn=98, NumelOut=98, Timeout(ms)=600000) ran for 60002{rank} milliseconds before "
        "timing out.\n"
        for rank in range(4)
    ),
    "a broken cable": (
        "gn-1:811:902 [0] transport/net_ib.cc:93 NCCL WARN NET/IB : mlx5_3:1 Got async event : "
        "port error\n"
        "gn-2:733:801 [4] transport/net_ib.cc:1238 NCCL WARN NET/IB : Got completion from peer "
        "10.2.0.4<37948> with error 12, opcode 2, len 1, vendor err 129\n"
    ),
    "a full disk": (
        "Saving checkpoint at step 12000 to /scratch/run7\n"
        "Traceback (most recent call last):\n"
        '  File "/w/train.py", line 90, in save\n'
        "OSError: [Errno 28] No space left on device\n"
    ),
    "the scheduler killed it": (
        "slurmstepd: error: Detected 1 oom_kill event in StepId=113.0. Some of the step tasks "
        "have been OOM Killed.\n"
        "srun: error: gn-8: task 0: Out Of Memory\n"
    ),
}

Answer = tuple[object, ...]


@cache
def answer(text: str) -> Answer:
    """Run the command without naming the kind: exit status, and what needs an operator."""
    done = CliRunner().invoke(inspect, ["--json", "-"], input=text.encode(), standalone_mode=False)
    assert done.exception is None, done.exception
    found = [json.loads(line) for line in done.stdout.splitlines()]
    shown = [
        (finding["fault"], finding["response"], finding["repair"], finding["subject"].get("pci"))
        for finding in found
        if finding["response"] != "watch"
    ]
    return (done.return_value, *sorted(shown, key=str))


def dmesg(name: str) -> str:
    return in_kernel_form(LOGS[name], KERNEL_FORMS["dmesg"])


@pytest.mark.slow
@pytest.mark.parametrize("form", AROUND_LINES)
def test_text_around_the_lines_changes_no_finding(form: str) -> None:
    for name in LOGS:
        wrapped = AROUND_LINES[form](dmesg(name).splitlines())
        assert answer(wrapped) == answer(dmesg(name)), name
    for name, text in JOB_LOGS.items():
        assert answer(AROUND_LINES[form](text.splitlines())) == answer(text), name


#: Without times, the rules cannot tell a burst from a day, or one event from two.
NEEDS_TIMES = {
    "four programs on one GPU and unit",
    "one interpreter, one unit of the die",
    "calls into the driver do not return",
    "tasks wait for a silent file server",
    "an error that a boot has cured",
}


@pytest.mark.slow
@pytest.mark.parametrize("form", KERNEL_FORMS)
def test_each_form_of_a_kernel_log_gives_the_same_findings(form: str) -> None:
    for name, text in LOGS.items():
        if form != "dmesg -t" or name not in NEEDS_TIMES:
            assert answer(in_kernel_form(text, KERNEL_FORMS[form])) == answer(dmesg(name)), name


@pytest.mark.parametrize("export", ["CSV", "Elasticsearch", "fluentd"])
@pytest.mark.parametrize("name", ["a lost GPU reported in three lines", "a hot optical module"])
def test_an_export_with_a_field_for_the_host_keeps_each_lines_own_prefix(export, name):
    for form in KERNEL_FORMS.keys() - {"dmesg -t"}:
        lines = in_kernel_form(LOGS[name], KERNEL_FORMS[form]).splitlines()
        assert answer(AROUND_LINES[export](lines)) == answer(dmesg(name)), form


@settings(deadline=None, max_examples=40)
@given(
    st.sampled_from(sorted(LOGS)),
    st.sampled_from(sorted(KERNEL_FORMS.keys() - {"dmesg -t"})),
    st.lists(st.sampled_from(sorted(AROUND_LINES)), min_size=1, max_size=2),
)
def test_any_log_in_any_form_within_any_text(name: str, form: str, around: list[str]) -> None:
    text = in_kernel_form(LOGS[name], KERNEL_FORMS[form])
    for wrapper in around:
        text = AROUND_LINES[wrapper](text.splitlines())
    assert answer(text) == answer(dmesg(name))


@pytest.mark.parametrize(
    "head", ["", "node-7 | ", "2026-06-11 03:12:40 node-7 ", "healthcheck: ", "~~ "]
)
def test_reads_driver_reports_in_a_job_log_with_any_prefix(head: str) -> None:
    log = "[rank0]: iteration 1 loss 2.0\n[rank1]: iteration 1 loss 2.0\n" * 3
    assert answer(f"{log}{head}{XID79}\n")[1][0] == "gpu.fallen_off_bus"  # type: ignore[index]
    twice = answer(f"{log}[100.1] {XID79}\n{head}{XID79}\n")
    assert [result[0] for result in twice[1:]] == ["gpu.fallen_off_bus"]  # type: ignore[index]
