"""One running job at a time writes a snapshot folder."""

import itertools
import json
import queue
import time
from types import SimpleNamespace

import pytest

from outrider.snapshots import writer_claim
from outrider.snapshots.writer_claim import REFUSED, WRITER, WriterClaim


def write_other(path, wall_ms):
    path.write_text(
        json.dumps({"job_id": "7", "host": "n1", "pid_space": "", "pid": 1, "wall_ms": wall_ms})
    )


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(writer_claim, "RENEW_SECONDS", 0.01)
    monkeypatch.setattr(writer_claim, "STORAGE_SECONDS", 100.0)


@pytest.mark.parametrize(
    ("job_id", "is_alive", "is_refused"),
    [("8", True, True), ("8", False, False), ("7", True, False)],
)
def test_only_another_job_that_is_alive_keeps_a_job_out(
    tmp_path, monkeypatch, job_id, is_alive, is_refused
):
    write_other(tmp_path / WRITER, 0)
    clock = SimpleNamespace(
        time=lambda: 1.0,
        time_ns=time.time_ns,
        monotonic=itertools.count(step=0.01).__next__,
        sleep=lambda _: write_other(tmp_path / WRITER, int(is_alive)),
    )
    monkeypatch.setattr(writer_claim, "time", clock)
    claim = WriterClaim(tmp_path, job_id, print)
    assert ("id '7' on 'n1'" in claim.take()) is is_refused
    claim.release()
    assert (tmp_path / WRITER).exists() is (tmp_path / REFUSED).exists() is is_refused


def test_the_writer_learns_of_a_job_that_was_kept_out(tmp_path):
    warnings = queue.Queue()
    claim = WriterClaim(tmp_path, "8", warnings.put)
    assert claim.take() == ""
    write_other(tmp_path / REFUSED, 0)
    assert "(id '7' on 'n1') was kept from writing" in warnings.get(timeout=100)
    claim.release()


@pytest.mark.parametrize("folder", ["", WRITER])
def test_a_damaged_file_or_unusable_folder_keeps_no_job_out(tmp_path, folder):
    (tmp_path / WRITER).write_bytes(b"\xff{")
    claim = WriterClaim(tmp_path / folder, "8", print)
    assert claim.take() == ""
    claim.release()
