"""The process that writes a lost rank's copy gets its task, whatever the size of the job."""

import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from collectors.agent.base.loop import EventLoop
from collectors.agent.base.slots import ConnectedRank
from collectors.agent.jobs.lost_ranks import LostRankWriter
from outrider.base.system.linux import landlock_version
from outrider.protocol import area
from outrider.protocol.lost_ranks import LostRanks
from outrider.protocol.wire import Order


@pytest.mark.real
def test_the_writer_starts_in_a_job_of_100_000_ranks(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    area.create(tmp_path / "copy", copy_bytes=9)
    rank = ConnectedRank(
        job="j",
        slot=3,
        rank=3,
        world=100_000,
        snapshots=str(tmp_path),
        uid=os.getuid(),
        shared_folders=("/",),
    )
    order = Order(number=1, id="o", order="publish", ranks=tuple(range(8, rank.world)))
    loop = EventLoop(print)
    writer = LostRankWriter(loop, Mock(), Mock())
    assert writer._start(rank, tmp_path / "copy", 0.0, order)
    loop.every(0.01, lambda: None if writer.running() else loop.stop())
    loop.run()
    loop.close()
    assert "there is no copy of rank 3" in capfd.readouterr().err


WRITES_THROUGH_LINK = """
from pathlib import Path
from outrider.snapshots import lost_ranks
def write(lost):
    Path(lost.root, "own").touch()
    Path(lost.root, "link").symlink_to("../private")
    Path(lost.root, "link/shard").touch()
lost_ranks.write_lost_ranks = write
lost_ranks.main()
"""


@pytest.mark.real
def test_a_link_that_appears_after_the_check_is_not_written_through(tmp_path: Path) -> None:
    if landlock_version() < 2:
        pytest.skip("the kernel has no Landlock")
    for name in ("volume", "private"):
        (tmp_path / name).mkdir()
    root = str(tmp_path / "volume")
    task = LostRanks(copies=(), root=root, within=(root,), job="j", world=1, fence=1)
    subprocess.run([sys.executable, "-c", WRITES_THROUGH_LINK], input=task.encode(), check=True)
    assert Path(root, "own").exists() and not (tmp_path / "private/shard").exists()
