"""A rank cannot be killed while it syncs a file, so no sync may take long."""

import os
from types import SimpleNamespace

import pytest

from outrider.snapshots import files, publish

PIECE = 16 << 20


def syncs_of_a_gigabyte(monkeypatch, tmp_path, bytes_per_second: float) -> list[float]:
    """Return the seconds that each sync takes on a disk of that speed."""
    syncs: list[float] = []
    unsynced: list[int] = []

    def sync(_: int) -> None:
        syncs.append(sum(unsynced) / bytes_per_second)
        unsynced.clear()

    monkeypatch.setattr(files, "time", SimpleNamespace(monotonic=lambda: sum(syncs)))
    monkeypatch.setattr(files, "_write_all", lambda _, chunk: unsynced.append(len(chunk)))
    monkeypatch.setattr(files.os, "fdatasync", sync)
    monkeypatch.setattr(files.os, "fsync", sync)
    files.write_new(tmp_path / "shard", [bytes(PIECE)] * 64)
    return [sync for sync in syncs if sync]


@pytest.mark.parametrize("megabytes_per_second", [5, 20, 200])
def test_a_sync_takes_a_second_or_one_piece(monkeypatch, tmp_path, megabytes_per_second) -> None:
    speed = megabytes_per_second * 1e6
    assert max(syncs_of_a_gigabyte(monkeypatch, tmp_path, speed)) <= max(1.0, PIECE / speed)


def test_fast_storage_is_synced_a_few_times(monkeypatch, tmp_path) -> None:
    assert len(syncs_of_a_gigabyte(monkeypatch, tmp_path, 2e9)) == 5


def test_a_shard_on_slow_storage_is_synced_every_four_megabytes(monkeypatch, tmp_path) -> None:
    sizes = [0]
    monkeypatch.setattr(files, "time", SimpleNamespace(monotonic=lambda: sizes[-1] / 1e6))
    monkeypatch.setattr(files.os, "fdatasync", lambda file: sizes.append(os.fstat(file).st_size))
    spec = publish.SnapshotSpec(root=tmp_path, job="j", fence=0, world=1, expected=frozenset())
    publish.write_shard(spec, {"step": 1, "slot": 0, "file": "shard"}, memoryview(bytes(PIECE)))
    assert sizes == [0, 4 << 20, 8 << 20, 12 << 20]
