"""`outrider snapshots`: what operators see of the snapshots on disk, and what is removed."""

import json
from unittest.mock import Mock

import pytest

from outrider.base.errors import InputError
from outrider.cli.snapshots import snapshots
from outrider.snapshots import validation
from outrider.snapshots.digest import digest, seal, unseal
from outrider.snapshots.fence import raise_fence
from outrider.snapshots.layout import shard_name
from outrider.snapshots.publish import SnapshotSpec, try_complete, write_shard
from outrider.snapshots.shard import lay_out

SLOTS = (0, 1)


def save(root, step, job="j"):
    """Write a snapshot of two shards without tensors."""
    for slot in SLOTS:
        facts = {
            "step": step,
            "world_size": 2,
            "rank": slot,
            "threads": 1,
            "layout": {"shards": 2},
            "sampler_epoch": None,
            "rng": {"mode": "reseed", "seed": 1},
            "scheduler_step": step,
            "scaler": False,
        }
        body = lay_out({}, facts).head
        entry = facts | {
            "format": 1,
            "job": job,
            "attempt": 1,
            "fence": 7,
            "cause": "periodic",
            "incident": "",
            "slot": slot,
            "file": shard_name(slot, 7),
            "bytes": len(body),
            "digest": digest(memoryview(body)),
            "checksums": {"model/x": str(slot)},
            "data": None,
            "rng_kinds": [],
            "wall_time": 1.0,
        }
        to = SnapshotSpec(
            root=root, job=job, fence=7, world=2, expected=frozenset(SLOTS), step=step
        )
        write_shard(to, entry, memoryview(body))
    return try_complete(to, timed_out=False).parent


@pytest.fixture
def root(tmp_path):
    raise_fence(tmp_path, "j", 7)
    for step in (10, 20, 30, 40, 50):
        save(tmp_path, step)
    return tmp_path


@pytest.fixture
def call(root, capsys):
    def run(*arguments):
        status = snapshots.main([*arguments, "--root", str(root)], standalone_mode=False)
        return status, capsys.readouterr().out

    return run


def spoil(path):
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    path.write_bytes(data)


def test_lists_snapshots_of_all_jobs(root, call):
    save(root, 5, job="other")
    status, text = call("list")
    assert status == 0
    assert [line.split()[:2] for line in text.splitlines()[1:]] == [
        *(["j", str(step)] for step in (50, 40, 30, 20, 10)),
        ["other", "5"],
    ]
    status, text = call("list", "--job", "other", "--json")
    (row,) = map(json.loads, text.splitlines())
    assert (row["state"], row["shards"], row["cause"]) == ("complete", 2, "periodic")


def test_a_manifest_is_not_read_as_markup(root, call):
    path = root / "j/step-00000050/MANIFEST.json"
    path.write_bytes(seal(unseal(path.read_bytes())[0].replace(b"periodic", b"x[/b]")))
    assert "x[/b]" in call("list")[1]


def test_verify_finds_every_damaged_file(root, call):
    assert call("verify")[0] == 0
    spoil(root / "j/step-00000050/slot-00001.f7.safetensors")
    spoil(root / "j/step-00000040/MANIFEST.json")
    (root / "j/step-00000030/slot-00000.f7.json").unlink()
    (root / "j/step-00000060").mkdir()
    status, text = call("verify", "--json")
    rows = {row["step"]: row for row in map(json.loads, text.splitlines())}
    assert status == 1
    assert {step: row["state"] for step, row in rows.items()} == {
        60: "incomplete",
        50: "damaged",
        40: "damaged",
        30: "sound",
        20: "sound",
        10: "sound",
    }
    assert "the digest does not match" in rows[50]["problem"]
    assert "a restore does not need it" in rows[30]["problem"]


def test_verify_reads_each_manifest_once_for_the_comparison(root, call, monkeypatch):
    read_set = Mock(wraps=validation.read_set)
    monkeypatch.setattr(validation, "read_set", read_set)
    assert call("verify")[0] == 0
    assert sorted(read.args[0] for read in read_set.call_args_list) == [10, 20, 30, 40, 50]


def test_a_damaged_fence_file_is_a_fault(root, call):
    spoil(root / "j/FENCE")
    assert call("list")[0] == 1


def test_prune_keeps_the_newest_sound_snapshots(root, call):
    spoil(root / "j/step-00000050/slot-00001.f7.safetensors")
    spoil(root / "j/step-00000040/slot-00000.f7.safetensors")
    status, text = call("prune", "--keep", "2")
    assert status == 0
    assert "10" in text.split()
    assert sorted(path.name[-2:] for path in (root / "j").glob("step-*")) == [
        "20",
        "30",
        "40",
        "50",
    ]
    assert call("prune", "--keep", "2") == (0, "nothing to remove\n")


def test_names_an_unknown_job_and_an_unreadable_folder(root, call):
    with pytest.raises(InputError, match="no snapshots of job 'k'"):
        call("list", "--job", "k")
    with pytest.raises(InputError, match="cannot be read"):
        snapshots.main(["list", "--root", str(root / "none")], standalone_mode=False)
