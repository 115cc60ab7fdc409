"""The fence file: which copy counts, what it admits, and who may raise it."""

import errno
import fcntl
import json
import os
from pathlib import Path

import pytest
from test_snapshot_sets import commit

from outrider.snapshots import SnapshotError, StaleFenceError, files, raise_fence, read_fence
from outrider.snapshots.digest import seal
from outrider.snapshots.errors import LaterReleaseError
from outrider.snapshots.fence import FenceRecord, check_fence
from outrider.snapshots.layout import FENCE, FENCE_COPY
from outrider.snapshots.restore import usable_sets

BOTH = (FENCE, FENCE_COPY)


def write_copies(root, content, names=BOTH):
    (root / "j").mkdir(exist_ok=True)
    for name in names:
        (root / "j" / name).write_bytes(content)


def sealed(**changes):
    return seal(json.dumps({"fence": 5, "format": 1, "job": "j", "sets": []} | changes).encode())


def make_unreadable(monkeypatch, *names):
    read_bytes = Path.read_bytes

    def read(path):
        if path.name in names:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return read_bytes(path)

    monkeypatch.setattr(Path, "read_bytes", read)


def test_a_new_job_has_fence_zero_and_gets_its_folder_when_that_is_raised(tmp_path):
    root = tmp_path / "not" / "yet"
    assert read_fence(root, "j") == FenceRecord(fence=0)
    raise_fence(root, "j", 1)
    assert read_fence(root, "j") == FenceRecord(fence=1)


def test_only_a_writer_below_the_fence_is_stale(tmp_path):
    raise_fence(tmp_path, "j", 5)
    assert [check_fence(tmp_path, "j", fence).fence for fence in (5, 6)] == [5, 5]
    with pytest.raises(StaleFenceError, match="superseded by 5"):
        check_fence(tmp_path, "j", 4)


def test_of_older_fences_only_the_listed_snapshots_are_admitted():
    record = FenceRecord(fence=5, sets=frozenset({(10, 3)}))
    assert record.admits(20, 5) and record.admits(20, 6) and record.admits(10, 3)
    assert not record.admits(20, 3) and not record.admits(10, 4)


def test_a_snapshot_that_was_linked_too_late_is_not_trusted_by_later_attempts_either(tmp_path):
    commit(tmp_path, 10, fence=3)
    manifest = commit(tmp_path, 20, fence=3)
    aside = manifest.rename(tmp_path / "aside")
    raise_fence(tmp_path, "j", 5)
    aside.rename(manifest)
    assert raise_fence(tmp_path, "j", 6).sets == {(10, 3)}


def test_raising_the_same_fence_again_writes_nothing(tmp_path, monkeypatch):
    first = raise_fence(tmp_path, "j", 5)
    monkeypatch.setattr(files, "replace", lambda *_: pytest.fail("a file was written"))
    assert raise_fence(tmp_path, "j", 5) == first


def test_the_fence_is_raised_under_an_exclusive_lock(tmp_path, monkeypatch):
    replace = files.replace

    def replace_if_locked(path, content):
        with (tmp_path / "j/.FENCE.lock").open() as lock, pytest.raises(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        replace(path, content)

    monkeypatch.setattr(files, "replace", replace_if_locked)
    assert raise_fence(tmp_path, "j", 5).fence == 5


@pytest.mark.parametrize("name", BOTH)
def test_of_two_different_copies_the_higher_fence_counts(tmp_path, name):
    raise_fence(tmp_path, "j", 7)
    write_copies(tmp_path, sealed(fence=5), [name])
    record = read_fence(tmp_path, "j")
    assert record.fence == 7 and "older" in record.damage


@pytest.mark.parametrize("name", BOTH)
def test_a_missing_copy_is_reported_and_written_again(tmp_path, name):
    raise_fence(tmp_path, "j", 5)
    (tmp_path / "j" / name).unlink()
    record = read_fence(tmp_path, "j")
    assert record.fence == 5 and f"{name}: missing" in record.damage
    raise_fence(tmp_path, "j", 5)
    assert read_fence(tmp_path, "j") == FenceRecord(fence=5)


def test_one_unreadable_copy_is_reported_and_two_stop_every_writer(tmp_path, monkeypatch):
    commit(tmp_path, 10, fence=3)
    raise_fence(tmp_path, "j", 5)
    make_unreadable(monkeypatch, FENCE)
    record = read_fence(tmp_path, "j")
    assert record.fence == 5 and "cannot be read" in record.damage
    make_unreadable(monkeypatch, FENCE_COPY)
    with pytest.raises(SnapshotError, match="cannot be read"):
        check_fence(tmp_path, "j", 5)
    listing = usable_sets(tmp_path, "j")
    assert listing.sets[0].step == 10 and "cannot be read" in listing.fence_damage


@pytest.mark.parametrize(
    "content",
    [sealed(job="another"), b'{"fence": 5, "sets": [], "job": "j"}', b"[5]"],
    ids=["another job's", "without its digest", "no object"],
)
def test_an_invalid_fence_is_replaced_by_that_of_the_newest_attempt_that_saved(tmp_path, content):
    write_copies(tmp_path, content)
    assert read_fence(tmp_path, "j").fence == 0
    commit(tmp_path, 20, fence=2)
    commit(tmp_path, 10, fence=3)
    record = read_fence(tmp_path, "j")
    assert (record.fence, record.sets) == (3, {(20, 2), (10, 3)}) and record.damage


def test_the_fence_of_another_job_is_not_taken_for_this_one(tmp_path):
    raise_fence(tmp_path, "another", 5)
    (tmp_path / "another").rename(tmp_path / "j")
    assert read_fence(tmp_path, "j").fence == 0


def test_a_fence_file_names_its_format_and_its_job(tmp_path):
    raise_fence(tmp_path, "j", 5)
    stored = json.loads((tmp_path / "j" / FENCE).read_text())
    assert stored.items() >= {"fence": 5, "format": 1, "job": "j"}.items()


def test_a_fence_of_the_first_release_is_read(tmp_path):
    write_copies(tmp_path, b'{"fence": 5, "sets": [[10, 3]]}')
    assert read_fence(tmp_path, "j") == FenceRecord(fence=5, sets=frozenset({(10, 3)}))


def test_a_fence_of_a_later_release_is_neither_skipped_nor_replaced(tmp_path):
    write_copies(tmp_path, sealed(format=2))
    with pytest.raises(LaterReleaseError, match="format 2"):
        raise_fence(tmp_path, "j", 9)
    with pytest.raises(LaterReleaseError):
        usable_sets(tmp_path, "j")
