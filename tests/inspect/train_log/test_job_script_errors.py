"""What the shell and the other commands of a job script print after the training."""

import pytest
from click.testing import CliRunner, Result

from detectors.inspect.command import inspect

STEPS = "".join(f"step {step}/9 | loss {3 - step / 10:.1f}\n" for step in range(1, 10))


def ask(end: str) -> Result:
    return CliRunner().invoke(inspect, ["-"], input=f"{STEPS}{end}\n", standalone_mode=False)


@pytest.mark.parametrize("end", ["", "Training finished\n"])
@pytest.mark.parametrize(
    "line",
    [
        "rsync: connection unexpectedly closed",
        "stage: /scratch/a: Tape is away",
        "-E- Bad cable",
        "rclone: error: remote went away",
        "fatal: repository 'a' does not exist",
        "packer: fatal: tape is away",
        "upload failed: a.pt to s3://b/a.pt",
        "2026/03/01 10:00:00 ERROR : a.pt: quota is used up",
        "lfs setstripe: cannot create 'a': Invalid argument",
        "make: *** [Makefile:3: all] Error 2",
    ],
)
def test_error_of_a_command_is_quoted_whatever_its_words(end: str, line: str) -> None:
    assert line in str(ask(end + line).exception)


@pytest.mark.parametrize(
    "line",
    [
        "tar: Removing leading `/' from member names",
        "mkdir: created directory 'a'",
        "cat: 81.0 %",
        "output: /scratch/a",
        "val: error 0.12",
        "Test error: 4.2 on average",
    ],
)
def test_notice_or_result_is_no_error(line: str) -> None:
    assert ask(f"Training finished\n{line}").return_value == 0


@pytest.mark.parametrize(
    ("words", "name"), [("Bad system call", "SIGSYS"), ("File size limit exceeded", "SIGXFSZ")]
)
def test_signal_without_an_entry_has_the_same_evidence(words: str, name: str) -> None:
    answer = ask(f"arena: error: bad header\nrun.sh: line 4: 81 {words:24}python a.py").stdout
    assert answer.startswith(f"A process was ended by {name}") and "bad header" in answer


@pytest.mark.parametrize(
    "report",
    [
        "failed (exitcode: -31) local_rank: 2 (pid: 80) of binary: python",
        "srun: error: gn-1: task 2: Bad system call (core dumped)",
    ],
)
def test_signal_is_named_whoever_reports_it(report: str) -> None:
    answer = ask(f"arena: error: bad header\n{report}").stdout
    assert answer.startswith("A process was ended by SIGSYS") and "bad header" in answer


@pytest.mark.parametrize(
    "error",
    [
        "torch.OutOfMemoryError: CUDA out of memory.",
        "RuntimeError: CUDA error: uncorrectable ECC error encountered",
        "RuntimeError: No CUDA GPUs are available",
    ],
)
def test_lone_process_is_not_called_a_rank(error: str) -> None:
    headline = ask(error).stdout.partition("\n")[0]
    assert "process" in headline and "rank" not in headline


@pytest.mark.parametrize(
    ("line", "is_error"),
    [
        ("rsync: sent 1,234 bytes  received 35 bytes", False),
        ("rsync: [sender] total: matches=0  hash_hits=0  false_alarms=0 data=812", False),
        ("rsync: sending incremental file list", False),
        ("cp: copied the weights to /a", False),
        ("wget: fetched 1.2 GiB in 4 s", False),
        ("scp: transfer complete", False),
        ("rsync: connection unexpectedly closed (0 bytes received so far) [sender]", True),
        ("tar: Only wrote 4096 of 10240 bytes", True),
        ("curl: (18) transfer closed with 123 bytes remaining to read", True),
        ("cp: copying 'a': Invalid argument", True),
        ("rsync: sent 3 files, 2 failed", True),
    ],
)
def test_commands_report_of_work_done_is_no_error(line: str, is_error: bool) -> None:
    result = ask(f"Training finished\n{line}")
    assert line in str(result.exception) if is_error else result.return_value == 0
