"""`--nnodes MIN:MAX` follows the size that a job's saved state needs."""

import pytest
from support.launchers import end

from drills.harness.ports import free_port
from outrider.snapshots.fixed_size import FixedSize, write_fixed_size

pytestmark = pytest.mark.real


def test_the_launcher_reads_the_size_before_it_chooses_nodes(start, tmp_path):
    (tmp_path / "snapshots/j").mkdir(parents=True)
    write_fixed_size(tmp_path / "snapshots/j", FixedSize(1, "`data` differs between the ranks"))
    endpoint = f"127.0.0.1:{free_port()}"
    options = ("--nnodes", "1:2", "--rdzv-endpoint", endpoint, "--rdzv-id", "j")
    process = start("pass", *options, snapshots=tmp_path / "snapshots")
    status, _, log = end(process)
    assert status == 0 and "because `data` differs between the ranks" in log, log
