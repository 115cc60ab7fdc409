"""`inspect --share`: what an excerpt has, and what it never has."""

import random
import re

import pytest
from click.testing import CliRunner, Result

from detectors.inspect.command import inspect
from detectors.inspect.output.public_text import PublicText
from outrider.catalogue.message_book import MESSAGES
from outrider.parsers.training.tracebacks import TracebackFrame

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
        "finding: A process ended with an exception that Outrider does not know"
        " (job.rank_exit, exception_not_known)",
        "first error: [rank3]: <..> cannot read <..> on <..>",
        "then:        srun: error: <..>: task 3: Exited with exit code 1",
        "frames, the innermost first:",
        "  <other library>:9",
        "  <own code>:61",
        "ranks with errors: 3",
    ]


def test_finding_of_an_earlier_attempt_says_so() -> None:
    assert "\nfinding, attempt 1: " in share(LOG + LOG.replace("Refused", "Denied")).stdout


def test_unknown_failure_is_shared_too() -> None:
    result = share("step 1 loss 2.0\nstep 2 loss 1.9\nsync of /data/merger failed on gn-04\n")
    assert result.stdout.endswith("does not know: sync of <..> failed on <..>\n")
    assert (result.return_value, result.stderr) == (2, "")


def test_excerpt_is_no_json() -> None:
    assert "cannot be combined with --json" in str(share(LOG, "--json").exception)


def test_no_other_output_names_a_file_or_an_entry_of_the_site(tmp_path) -> None:
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs/merger.log").write_text("step 1 loss 2.0\nRuntimeError: zebra is gone\n")
    (tmp_path / "logs/merger.out").write_bytes(bytes(range(32)) * 9)
    (tmp_path / "site.toml").write_text(
        '[catalogue.message.merger_lost]\nliterals = ["zebra is gone"]\nfault = "storage.hang"\n'
        'meaning = "The store of merger is down."\nadvice = ["Call."]\n'
    )
    arguments = ["--share", "--verbose", f"--config={tmp_path}/site.toml", f"{tmp_path}/logs"]
    result = CliRunner().invoke(inspect, arguments, standalone_mode=False)
    assert "(storage.hang)" in result.output and "not all of the input" in result.output
    assert "merger" not in result.output and "zebra" not in result.output


def test_only_frames_of_public_libraries_are_named() -> None:
    frames = [
        ("/env/lib/python3.12/site-packages/torch/nn/module.py", "torch/nn/module.py:9 in forward"),
        ("/env/lib/python3.12/site-packages/merger/a.py", "<other library>:9"),
        ("/env/lib/python3.12/json/decoder.py", "json/decoder.py:9 in forward"),
        ("/opt/merger/libnccl.so.2", "libnccl.so:9 in forward"),
        ("/opt/libmerger.so", "<own code>:9"),
    ]
    for path, shown in frames:
        assert PublicText().frame(TracebackFrame(path, "9", "forward")) == shown


@pytest.mark.parametrize(
    ("path", "function", "shown"),
    [
        ("site-packages/torch/zebra_patch.py", "zebra_hook", "torch/<..>.py:9 in <..>"),
        (
            "site-packages/trl/models/zebra/utils.py",
            "<module>",
            "trl/models/<..>/utils.py:9 in <module>",
        ),
        ("site-packages/torch/_tensor.py", "Zebra.__call__", "torch/_tensor.py:9 in <..>.__call__"),
        ("json/zebra.py", "loads", "json/<..>.py:9 in loads"),
        ("libtorch.so", "c10d::Zebra::run()", "libtorch.so:9 in c10d::<..>::run"),
    ],
)
def test_private_code_inside_a_public_library_is_not_named(path, function, shown):
    assert PublicText().frame(TracebackFrame(f"/env/lib/python3.12/{path}", "9", function)) == shown


@pytest.mark.parametrize(
    "line",
    [
        "transformers.models.zebra.RouterError: failed",
        "torch.ZebraError: failed",
        "transport/zebra.cc:165 NCCL WARN Cuda failure",
    ],
)
def test_private_code_is_not_named_in_a_message(line):
    assert "zebra" not in PublicText().line(line).lower()


@pytest.mark.parametrize(
    "line",
    [
        "Command '['python', 'prepare', 'data', 'small']' returned non-zero exit status 1.",
        "Command 'prepare data small' returned non-zero exit status 1.",
        "[ERROR] ['python', '-u', 'data', 'small'] exits with return code = -9",
        'failed: ["prepare", "data", "small"]',
        "data', 'small'] exits with return code = 1",
        "Error executing job with overrides: ['data=small', 'timeout=7']",
        "error in data=small timeout=7",
        "error in +data=small",
        "fit.sh: line 5: 12 Killed                  prepare data small",
        "fit.sh: line 5: 12 Segmentation fault      (core dumped) ./prepare data small",
        "failed: prepare data --size small",
        "failed: python train.py data small",
        "cmd = prepare data small",
        "bad settings {'data': 'small'}",
        "bad settings Namespace(data='small', timeout=7)",
        "login failed, password: small data",
        "Authorization: Bearer small",
        "rejected Tr0ub!small;data",
        "cannot open '/srv/my small data/a.pt'",
    ],
)
def test_no_command_or_value_is_shown_even_in_ordinary_words(line: str) -> None:
    assert PublicText().line("prepare data small") == "prepare data small"
    assert not re.search("prepare|data|small|7", PublicText().line(line))


def test_no_made_up_name_is_shown_in_any_place_of_a_known_message() -> None:
    chosen = random.Random(1)
    public = PublicText()
    forms = (
        "{}",
        "'{}'",
        "({},",
        "x={}",
        "/{}/a",
        "{}.corp",
        "-p{}",
        "a:{}@b",
        "{}Error:",
        "{}.cc:1",
    )
    for entry in MESSAGES.entries():
        for example in entry.examples[:1]:
            name = chosen.choice(["h204", "gpu7", "Tr0ub4dor", "zebra", "Zoë", "10.1.2.3", "张伟"])
            words = example.split(" ")
            place = chosen.randrange(len(words) + 1)
            words.insert(place, chosen.choice(forms).format(name))
            if name not in example:
                assert name not in public.line(" ".join(words))


def test_an_ordinary_word_is_left_out_where_it_names_a_host() -> None:
    lines = ["srun: error: master: task 3: Killed"]
    assert PublicText(lines).line("cannot reach master") == "cannot reach <..>"


@pytest.mark.parametrize(
    "line",
    [
        "[rank12]: KeyError: 'labels'",
        "RuntimeError: mat1 and mat2 shapes cannot be multiplied (64x768 and 1024x1024)",
        "expected torch.bfloat16 but found float32 in AutoModelForImageTextToText",
        "OSError: [Errno 5] Input/output error",
        "NCCL WARN NET/IB : mlx5_0 got async event; torch.distributed.nn",
        "CUDA error: CUBLAS_STATUS_EXECUTION_FAILED at step 40/900",
        "transport/nvls.cc:165 NCCL WARN Cuda failure 'invalid argument'",
        "CANCELLED DUE TO NODE FAILURE, SEE SLURMCTLD LOG FOR DETAILS",
        "WorkNCCL(SeqNum=5, OpType=ALLREDUCE, Timeout(ms)=600000) ran for 600012 milliseconds",
        "CUDA out of memory. Tried to allocate 2.00 GiB. GPU 0 has a total capacity of 79.15 GiB",
        "size of tensor a (512) must match the size of tensor b (3) at non-singleton dimension 1",
    ],
)
def test_technical_words_stay(line: str) -> None:
    assert PublicText().line(line) == line


def test_a_sample_keeps_the_name_of_its_metric() -> None:
    line = 'DCGM_FI_DEV_ROW_REMAP_PENDING{Hostname="merger"} 1'
    assert PublicText().line(line) == "DCGM_FI_DEV_ROW_REMAP_PENDING <..>"


def test_an_xid_keeps_its_number() -> None:
    line = "NVRM: Xid (PCI:0000:3b:00): 119, pid=12, name=merger, Timeout waiting for RPC"
    assert PublicText().line(line) == "NVRM: Xid 119, <..>, Timeout waiting for RPC"
