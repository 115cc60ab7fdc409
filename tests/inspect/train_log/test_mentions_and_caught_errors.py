"""Text that only mentions a fault, errors that a program caught, and folders of several starts."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from inspect_cases import steps

from detectors.inspect.command import inspect
from outrider.parsers.training.scanner import parse_line

MESSAGES = [
    "NVRM: Xid (PCI:0000:3b:00): 79, GPU has fallen off the bus.",
    "GPU is lost",
    "CUDA error: uncorrectable ECC error encountered",
    "CUDA out of memory",
    "Driver/library version mismatch",
    "No space left on device",
]
MENTIONS = [
    '+ dmesg | grep -i -A 3 "{}"',
    "+ grep -q -e 'other' -e '{}' train.log",
    '    raise RuntimeError("{}")',
    '[rank1]:     logger.error(f"{}")',
    '    if "{}" in str(error):',
    "INFO retry_on: ['time-out', '{}']",
    'Note: if you see the error "{}", ask the operators',
    "HEAD is now at 3fa2c1a Handle {}",
    "Mar 12 07:00:00 n1 sudo[9]: bob : PWD=/ ; USER=root ; COMMAND=/usr/bin/grep {} kern.log",
]
CAUGHT = "Traceback (most recent call last):\nFileNotFoundError: [Errno 2] No such file: 'a.tar'\n"
LOST_PEER = "[rank1]: RuntimeError: [gloo/pair.cc:5] Connection closed by peer [10.0.0.1]:600\n"
EXITS = (
    "  rank      : 1 (local_rank: 1)\n  exitcode  : -15 (pid: 11)\n"
    "  rank      : 0 (local_rank: 0)\n  exitcode  : {} (pid: 10)\n"
)
OOM = "[rank1]: torch.OutOfMemoryError: CUDA out of memory.\n"


def run(folder: Path, files: dict[str, str]) -> Result:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return CliRunner().invoke(inspect, ["--json", str(folder)], standalone_mode=False)


def findings(folder: Path, files: dict[str, str]) -> list[dict]:
    return [json.loads(line) for line in run(folder, files).stdout.splitlines()]


@pytest.mark.parametrize("message", MESSAGES)
@pytest.mark.parametrize("mention", MENTIONS)
def test_mention_is_no_fault_but_the_message_is(tmp_path: Path, mention: str, message: str) -> None:
    line = mention.format(message)
    assert parse_line(line) is None
    assert findings(tmp_path, {"job.log": f"{steps(1, 5)}{line}\n"}) == []
    found = findings(tmp_path, {"job.log": f"{steps(1, 5)}{line}\n{message}\n"})
    assert found[0]["evidence"][0] == {"line": 7, "text": message}


@pytest.mark.parametrize(
    "line",
    [
        "grep: /data/list.txt: Input/output error",
        "NCCL WARN Cuda failure 'out of memory'",
        "failed with errors: ['CUDA out of memory']",
        'raise RuntimeError("it failed") RuntimeError: CUDA out of memory',
    ],
)
def test_quoted_report_is_still_read(line: str) -> None:
    assert parse_line(line) is not None


@pytest.mark.parametrize(
    ("files", "fault"),
    [
        ({"rank_1.err": CAUGHT, "job.log": EXITS.format(1)}, "job.app_error"),
        ({"rank_1.err": OOM + LOST_PEER}, "job.oom"),
    ],
)
def test_exception_in_a_ranks_error_file_is_the_cause(
    tmp_path: Path, files: dict[str, str], fault: str
) -> None:
    (found,) = findings(tmp_path, files | {"rank_1.out": steps(1, 9)})
    assert found["fault"] == fault


def test_empty_files_of_a_folder_are_not_worth_a_line(tmp_path: Path) -> None:
    assert "is empty" in str(run(tmp_path, {"rank_0.err": ""}).exception)
    result = run(tmp_path, {"rank_0.out": steps(1, 9)})
    assert (result.return_value, result.stderr) == (0, "")
