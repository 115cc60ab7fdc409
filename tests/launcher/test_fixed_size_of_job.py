"""`--nnodes MIN:MAX` follows the size that a job's saved state needs."""

import socket

import pytest

from outrider.snapshots.fixed_size import FixedSize, write_fixed_size

pytestmark = pytest.mark.real


def test_the_launcher_reads_the_size_before_it_chooses_nodes(start, tmp_path):
    (tmp_path / "snapshots/j").mkdir(parents=True)
    write_fixed_size(tmp_path / "snapshots/j", FixedSize(1, "`data` differs between the ranks"))
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        endpoint = f"127.0.0.1:{free.getsockname()[1]}"
    options = ("--nnodes", "1:2", "--rdzv-endpoint", endpoint, "--rdzv-id", "j")
    process = start("pass", *options, snapshots=tmp_path / "snapshots")
    _, log = process.communicate(timeout=120)
    assert process.returncode == 0 and "because `data` differs between the ranks" in log, log
