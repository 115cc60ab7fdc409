"""A rank is frozen (SIGSTOP) while writing, and resumed when the next attempt runs."""

import os
import signal
import subprocess
import sys

import pytest

from outrider.snapshots import raise_fence
from outrider.snapshots.restore import newest_step, usable_sets
from outrider.snapshots.validation import find_damage

PROGRAM = """
import os, signal, sys
from pathlib import Path
from outrider.snapshots import SnapshotError
from outrider.snapshots.digest import digest
from outrider.snapshots.layout import shard_name
from outrider.snapshots.publish import SnapshotSpec, try_complete, write_shard
from outrider.snapshots.shard import lay_out

root, fence, step, freeze_at = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), sys.argv[4]
body = lay_out({}, {"step": step}).head
link = os.link
def frozen_link(source, target):
    if freeze_at != "-" and str(target).endswith(freeze_at):
        os.kill(os.getpid(), signal.SIGSTOP)
    link(source, target)
os.link = frozen_link
entry = {
    "format": 1, "job": "j", "attempt": 1, "step": step, "fence": fence, "cause": "periodic",
    "incident": "", "world_size": 1, "slot": 0, "rank": 0, "threads": 1, "layout": {"shards": 1},
    "file": shard_name(0, fence), "bytes": len(body), "digest": digest(memoryview(body)),
    "checksums": {}, "data": None, "sampler_epoch": None, "rng": {"mode": "reseed", "seed": 1},
    "rng_kinds": [], "scheduler_step": None, "scaler": False, "wall_time": 1.0,
}
spec = SnapshotSpec(
    root=root, job="j", fence=fence, world=1, expected=frozenset([0]), step=step
)
try:
    write_shard(spec, entry, memoryview(body))
    try_complete(spec, timed_out=False)
except SnapshotError as error:
    print(error)
    sys.exit(3)
"""


def _writer(root, fence, step, freeze_at="-"):
    return subprocess.Popen(
        [sys.executable, "-c", PROGRAM, str(root), str(fence), str(step), freeze_at],
        stdout=subprocess.PIPE,
        text=True,
    )


def _run(root, fence, step):
    with _writer(root, fence, step) as process:
        return process.wait(120)


def _until_stopped(process):
    status = os.waitpid(process.pid, os.WUNTRACED)[1]
    assert os.WIFSTOPPED(status), "the writer never reached the point where it freezes"


@pytest.mark.slow(quick=["manifest"])
@pytest.mark.real
@pytest.mark.parametrize(
    ("freeze_at", "code"),
    [(".safetensors", 3), ("f1.json", 3), ("MANIFEST.json", 0)],
    ids=["shard", "entry", "manifest"],
)
def test_a_writer_resumed_in_the_next_attempt_changes_nothing(tmp_path, freeze_at, code):
    raise_fence(tmp_path, "j", 1)
    assert _run(tmp_path, 1, 10) == 0
    frozen = _writer(tmp_path, 1, 20, freeze_at)
    try:
        _until_stopped(frozen)
        raise_fence(tmp_path, "j", 2)
        assert newest_step(tmp_path, "j") == 10
        os.kill(frozen.pid, signal.SIGCONT)
        assert frozen.wait(120) == code
    finally:
        frozen.kill()
        frozen.wait(120)
        frozen.stdout.close()
    assert newest_step(tmp_path, "j") == 10, "a snapshot linked by the old attempt is not trusted"
    assert _run(tmp_path, 2, 20) == 0, "the new attempt must be able to save step 20 as well"
    newest = usable_sets(tmp_path, "j").sets[0]
    assert (newest.step, newest.fence, find_damage(newest, [0])) == (20, 2, None)


@pytest.mark.real
def test_a_resumed_writer_does_not_replace_the_new_attempts_manifest(tmp_path):
    raise_fence(tmp_path, "j", 1)
    frozen = _writer(tmp_path, 1, 20, "MANIFEST.json")
    try:
        _until_stopped(frozen)
        raise_fence(tmp_path, "j", 2)
        assert _run(tmp_path, 2, 20) == 0
        before = (tmp_path / "j/step-00000020/MANIFEST.json").read_bytes()
        os.kill(frozen.pid, signal.SIGCONT)
        assert frozen.wait(120) == 3
    finally:
        frozen.kill()
        frozen.wait(120)
        frozen.stdout.close()
    assert (tmp_path / "j/step-00000020/MANIFEST.json").read_bytes() == before


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize("freeze_at", [".safetensors", "MANIFEST.json"])
def test_a_killed_writer_leaves_no_partial_snapshot(tmp_path, freeze_at):
    assert _run(tmp_path, 1, 10) == 0
    frozen = _writer(tmp_path, 1, 20, freeze_at)
    _until_stopped(frozen)
    frozen.kill()
    frozen.wait(120)
    frozen.stdout.close()
    assert newest_step(tmp_path, "j") == 10
    assert _run(tmp_path, 1, 20) == 0
    assert newest_step(tmp_path, "j") == 20
