"""`inspect --share`: what an excerpt has, and what it never has."""

import pytest
from click.testing import CliRunner, Result

from detectors.inspect.command import inspect
from detectors.inspect.output.redaction import LogRedactor

LOG = """\
mlopez@tiber:~$ sbatch fit.sh
tiber:71:71 [0] NCCL INFO NCCL version 2.21.5+cuda12.4
[rank3]: Traceback (most recent call last):
[rank3]:   File "/users/mlopez/merger/fit.py", line 61, in main
[rank3]:     load("hunter2")
[rank3]:   File "/users/mlopez/env/lib/python3.12/site-packages/kit/io.py", line 9, in load
[rank3]:     raise Refused(reason)
[rank3]: kit.Refused: mlopez cannot read /data/merger/a.bin on tiber, token=hunter2
srun: error: arno: task 3: Exited with exit code 1
"""


def share(log: str, *options: str) -> Result:
    arguments = ["--share", *options, "-"]
    return CliRunner().invoke(inspect, arguments, input=log, standalone_mode=False)


def test_excerpt_has_versions_error_frames_and_ranks() -> None:
    result = share(LOG)
    assert result.return_value == 1
    assert result.stdout.splitlines()[1:] == [
        "versions: nccl 2.21.5, cuda 12.4, python 3.12",
        "",
        "finding: A rank ended with an exception that Outrider does not know"
        " (job.rank_exit, exception_not_known)",
        "first error: [rank3]: kit.Refused: <user> cannot read <path> on <host>, token=<secret>",
        "then:        srun: error: <host>: task 3: Exited with exit code 1",
        "frames, the innermost first:",
        "  kit/io.py:9 in load",
        "  <own code>:61 in main",
        "ranks with errors: 3",
    ]


def test_finding_of_an_earlier_attempt_says_so() -> None:
    assert "\nfinding, attempt 1: " in share(LOG + LOG.replace("Refused", "Denied")).stdout


def test_unknown_failure_is_shared_too() -> None:
    result = share("step 1 loss 2.0\nstep 2 loss 1.9\nsync of /data/merger failed on gn-04\n")
    assert result.stdout.endswith("does not know: 'sync of <path> failed on <host>'\n")


def test_excerpt_is_no_json() -> None:
    assert "cannot be combined with --json" in str(share(LOG, "--json").exception)


@pytest.mark.parametrize(
    ("line", "private"),
    [
        ("cannot open '/srv/my project/a b.pt'", "project"),
        (r"cannot open C:\Users\ann\a.pt", "ann\\"),
        ("cannot open runs/merger/last", "merger"),
        ("GET https://ann:pw@store.example/a?sig=1 failed", "ann:"),
        ("mail ann@example.org", "example"),
        ("connect to 10.1.2.3<4711> failed", "10.1"),
        ("connect to fd00:12::7 failed", "fd00"),
        ("connect to store.corp.example.de failed.", "corp"),
        ("connect to gn-4 failed", "gn-4"),
        ("connect to nid001234 failed", "1234"),
        ("AWS_SECRET_ACCESS_KEY=abc/def", "abc"),
        ("{'api_key': 'a b c'}", "b c"),
        ("fit.py --wandb_key abc --steps 9", "abc"),
        ("Authorization: Bearer abc.def", "abc"),
        ("invalid: hf_qWxZrTLmNbVcKjHgFdSaPoIuYtReWq", "qWx"),
        ("GPU-0a1b2c3d-0000-1111-2222-333344445555 is lost", "0a1b"),
    ],
)
def test_private_text_is_removed_by_its_form(line: str, private: str) -> None:
    assert private not in LogRedactor([], []).redact(line)


@pytest.mark.parametrize(
    "line",
    [
        "[rank12]: KeyError: 'labels'",
        "RuntimeError: mat1 and mat2 shapes cannot be multiplied (64x768 and 1024x1024)",
        "expected torch.bfloat16 but found float32 in AutoModelForImageTextToText",
        "OSError: [Errno 5] Input/output error",
        "NCCL WARN NET/IB : mlx5_0 got async event; torch.distributed.nn",
        "CUDA error: CUBLAS_STATUS_EXECUTION_FAILED at step 40/900",
    ],
)
def test_technical_words_stay(line: str) -> None:
    assert LogRedactor([], []).redact(line) == line
