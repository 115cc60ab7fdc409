"""An answer names the line, the rank and the part that the log names, and nothing that it lacks."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect
from outrider.catalogue.entries import DOES, entry_text, explain_message
from outrider.catalogue.message_book import MESSAGES
from outrider.cli.explain.command import explain

AMD = "[900.0] amdgpu 0000:46:00.0: amdgpu: "
RESET = "[901.0] amdgpu 0000:47:00.0: amdgpu: GPU reset begin!\n"
PLUGIN = "XidCriticalError: Xid={} on Device=GPU-00000000-1111; marking device as unhealthy.\n"
WITHDRAWN = "'nvidia.com/gpu' device marked unhealthy: GPU-00000000-1111\n"


def answer(text: str, *options: str) -> str:
    arguments = [*options, "-"]
    return CliRunner().invoke(inspect, arguments, input=text, standalone_mode=False).stdout


@pytest.mark.parametrize(
    ("text", "entry"),
    [
        (RESET, "amdgpu_reset"),
        (f"{AMD}ring comp_1.0.0 timeout, signaled seq=1, emitted seq=2\n{RESET}", "amdgpu_hang"),
        (f"{AMD}1 uncorrectable hardware errors detected in umc block\n{RESET}", "amdgpu_unc"),
        (PLUGIN.format(69), "device_plugin_withdrew_gpu"),
        (PLUGIN.format(69) + WITHDRAWN, "device_plugin_withdrew_gpu"),
        (WITHDRAWN, "device_plugin_withdrew_gpu"),
        (PLUGIN.format(79) + WITHDRAWN, "gpu.fallen_off_bus"),
        ("EOFError:\n\nCompressed file ended before the end\n", "archive_is_damaged"),
        (
            "has failed to shutdown the rendezvous 'a': RendezvousConnectionError\n"
            "RuntimeError: Connection reset by peer\n",
            "store_lost",
        ),
    ],
)
def test_one_cause_is_one_incident_that_needs_an_operator(text: str, entry: str) -> None:
    said = answer(text)
    assert f"explain {entry}" in said and "1 incident" in said and "response watch" not in said


def test_codes_that_several_gpus_name_for_one_nvlink_fault_are_one_incident() -> None:
    line = "[900.0] NVRM: Xid (PCI:0000:{}:00): 45, pid=7, name=a, Ch 1 caused by previous Xid {}\n"
    assert "1 incident" in answer(line.format("1b", 149) + line.format("2b", 145))


def test_lost_gpu_without_an_xid_cites_none() -> None:
    said = answer("[900.0] NVRM: GPU 0000:3b:00.0: GPU has fallen off the bus.\n")
    assert "gpu.fallen_off_bus" in said and "Xid 79" not in said


def failure(rank: int, second: int) -> str:
    return (
        f"  time      : 2026-01-02_03:04:{second}\n  host      : n{rank // 8}\n"
        f"  rank      : {rank} (local_rank: {rank % 8})\n  exitcode  : 1 (pid: 7{rank})\n"
    )


def test_earliest_root_cause_of_torchrun_names_the_rank() -> None:
    root = "Root Cause (first observed failure):\n"
    first_node = f"train.py FAILED\n{failure(5, 40)}{root}{failure(2, 40)}"
    assert "node n0, rank 2." in answer(first_node, "--kind", "train_log")
    said = answer(first_node + root + failure(9, 10), "--kind", "train_log")
    assert "node n1, rank 9." in said and "FAILED" not in said


@pytest.mark.parametrize(
    "end",
    [
        "RuntimeError: DataLoader worker (pid 12) is killed by signal: Aborted.",
        "failed (exitcode: -6) local_rank: 0 (pid: 7) of binary: python",
    ],
)
def test_last_words_of_an_aborted_process_are_quoted(end: str) -> None:
    said = answer(f"libgadget: fatal: table is full\n{end}\n")
    assert 'The error before it: "libgadget: fatal: table is full"' in said


@pytest.mark.parametrize(
    "error",
    [
        "RuntimeError: File a.pt cannot be opened.",
        "PermissionError: [Errno 13] Permission denied: 'a'",
    ],
)
def test_failed_save_says_what_to_check(error: str) -> None:
    said = answer(f'  File "torch/serialization.py", line 9, in save\n{error}\n')
    assert "job.snapshot_failed" in said and "now        Check" in said


def test_advice_has_no_placeholder_in_a_sentence() -> None:
    assert "on the node with" in answer("Reason=gres/gpu count reported lower than configured\n")


def test_message_that_no_restart_helps_pages(tmp_path: Path) -> None:
    site = tmp_path / "site.toml"
    site.write_text(
        '[catalogue.message.lease]\nliterals = ["lease expired"]\nfault = "storage.hang"\n'
        'restart_helps = false\nmeaning = "The lease has run out."\nadvice = ["Renew it."]\n'
    )
    said = answer("[rank1]: lease expired\n", "--config", str(site))
    assert "response notify" in said and "again" not in said
    explained = CliRunner().invoke(explain, ["--config", str(site), "lease"]).stdout
    assert f"notify: {DOES['page']}\n" in explained and "no restart is ordered" in explained


def test_no_message_of_a_job_is_said_to_take_a_node_out() -> None:
    for entry in MESSAGES.of("job"):
        said = "\n".join(entry_text(explain_message(entry)))
        assert DOES["restart"] not in said and DOES["drain"] not in said, entry.name
