"""The process that writes a lost rank's copy gets its task, whatever the size of the job."""

import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from collectors.agent.base.loop import EventLoop
from collectors.agent.base.slots import ConnectedRank
from collectors.agent.jobs.lost_ranks import LostRankWriter
from outrider.protocol import area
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
