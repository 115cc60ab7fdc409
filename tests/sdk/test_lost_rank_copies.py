"""Which copies a stopped launcher writes, and when it gives one up."""

import dataclasses
import subprocess
import sys

import pytest

from outrider.protocol import area as areas
from outrider.protocol.area import EACH_STEP, CopyArea, Label
from outrider.protocol.lost_ranks import LostRanks
from outrider.snapshots import files
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.lost_ranks import write_lost_ranks
from outrider.snapshots.restore import newest_step
from outrider.snapshots.shard import lay_out


def node_with_copy(folder, *, run=1, attempt=2, cause=EACH_STEP):
    facts = {"job": "j", "step": 7, "run": {"number": run}, "attempt": attempt, "world_size": 1}
    facts |= {"rank": 0, "threads": 1, "layout": {}, "rng": {}, "rng_kinds": []}
    facts |= dict.fromkeys(("data", "sampler_epoch", "scaler", "scheduler_step"))
    head = lay_out({}, facts).head
    areas.create(path := folder / "area", copy_bytes=len(head))
    area = CopyArea.open(path)
    label = Label(half=0, state="whole", attempt=attempt, step=7, length=len(head), cause=cause)
    area.view(label)[:] = head
    area.set_label(label)
    copies = [(0, str(path)), (1, str(folder / "gone"))]
    return area, LostRanks(copies=copies, root=str(folder), job="j", world=2, attempt=2, fence=0)


@pytest.mark.parametrize("other", [{"run": 2}, {"attempt": 1}, {"cause": "stall"}])
def test_copies_of_another_run_or_attempt_or_cause_are_left(tmp_path, other):
    _, node = node_with_copy(tmp_path, **other)
    assert write_lost_ranks(node) is None
    assert not (tmp_path / "j").exists()


def test_a_copy_that_its_rank_overwrites_meanwhile_leaves_no_shard(tmp_path, monkeypatch):
    area, node = node_with_copy(tmp_path)
    write = files.write_new

    def write_while_the_rank_copies(path, chunks):
        area.set_label(Label(half=0, state="writing", attempt=2, step=9))
        write(path, chunks)

    monkeypatch.setattr(files, "write_new", write_while_the_rank_copies)
    with pytest.raises(SnapshotError, match="rank 0 has replaced its copy"):
        write_lost_ranks(node)
    assert not [path for path in (tmp_path / "j").rglob("*") if path.is_file()]


@pytest.mark.real
def test_a_writer_that_is_confined_to_its_volume_completes_the_snapshot(tmp_path):
    _, node = node_with_copy(tmp_path)
    (volume := tmp_path / "volume").mkdir()
    task = dataclasses.replace(node, root=str(volume), within=(str(volume),), world=1)
    command = [sys.executable, "-m", "outrider.snapshots.lost_ranks"]
    subprocess.run(command, input=task.encode(), check=True)
    assert newest_step(volume, "j") == 7
