"""Snapshots on disk: when one is complete, what is refused, and how the fence keeps writers out."""

import json
import os
import threading

import pytest

from outrider.snapshots import (
    SnapshotError,
    StaleFenceError,
    fence,
    raise_fence,
    read_fence,
    replicas,
)
from outrider.snapshots.digest import digest, seal, unseal
from outrider.snapshots.errors import DifferentStateError, LeftOutError, UnknownReplicaError
from outrider.snapshots.layout import MANIFEST, shard_name
from outrider.snapshots.publish import SnapshotSpec, try_complete, write_shard
from outrider.snapshots.restore import newest_step, usable_sets
from outrider.snapshots.retention import prune
from outrider.snapshots.shard import lay_out
from outrider.snapshots.validation import find_damage, mark_invalid

WORLD = 4
BODY = b"state"


def spec(root, fence=7, *, expected=(0, 1, 3), step=None, held="aaaa", copied=False):
    """Return the spec of a snapshot; `held`: what each rank has recorded."""
    for slot in range(WORLD):
        if replicas.newest_record(root / "j", slot) is None:
            replicas.record(root / "j", slot, replicas.StateRecord(0, held[slot]))
    return SnapshotSpec(
        root=root,
        job="j",
        fence=fence,
        world=WORLD,
        expected=frozenset(expected),
        step=step,
        copied=copied,
    )


def entry(slot, step=20, fence=7, body=BODY, **changes):
    return {
        "format": 1,
        "job": "j",
        "attempt": 1,
        "step": step,
        "fence": fence,
        "cause": "emergency",
        "incident": "i",
        "world_size": WORLD,
        "slot": slot,
        "rank": slot,
        "threads": 1,
        "layout": {"shards": 1},
        "file": shard_name(slot, fence),
        "bytes": len(body),
        "digest": digest(memoryview(body)),
        "checksums": {"model/x": "a"},
        "data": {"next": 3},
        "sampler_epoch": 0,
        "rng": {"mode": "reseed", "seed": 1},
        "rng_kinds": ["torch"],
        "scheduler_step": step,
        "scaler": False,
        "wall_time": 1.0,
    } | changes


def write(to, slot, step=20, body=BODY, **changes):
    write_shard(to, entry(slot, step, to.fence, body, **changes), memoryview(body))


def commit(root, step, fence=7, **changes):
    """Commit a snapshot in which slot 0 serves all; return its MANIFEST."""
    to = spec(root, fence, expected=[0], step=step)
    write(to, 0, step=step, **changes)
    return try_complete(to, timed_out=False)


def manifest(root, step=20):
    return json.loads((root / "j" / f"step-{step:08d}" / MANIFEST).read_text())


def test_completes_the_snapshot_when_all_expected_ranks_have_written(tmp_path):
    to = spec(tmp_path)
    for slot in (0, 1):
        write(to, slot)
        assert try_complete(to, timed_out=False) is None
    write(to, 3)
    assert try_complete(to, timed_out=False) == tmp_path / "j/step-00000020/MANIFEST.json"
    states = [
        (shard["slot"], shard["state"], shard.get("replica_of"))
        for shard in manifest(tmp_path)["shards"]
    ]
    assert states == [(0, "own", None), (1, "own", None), (2, "replica_of", 0), (3, "own", None)]
    assert manifest(tmp_path)["replicas_agree"]


def test_one_replica_serves_all_after_the_waiting_time(tmp_path):
    to = spec(tmp_path)
    write(to, 3)
    assert try_complete(to, timed_out=False) is None
    assert try_complete(to, timed_out=True)
    assert {shard["file"] for shard in manifest(tmp_path)["shards"]} == {
        "slot-00003.f7.safetensors"
    }
    assert manifest(tmp_path)["ranks"] == [0, 1, 2, 3]


def test_sharded_state_needs_every_shard(tmp_path):
    to = spec(tmp_path, expected=(0, 1, 2), held="abab")
    write(to, 0)
    write(to, 2)
    with pytest.raises(DifferentStateError, match="no other rank holds the state of rank 1"):
        try_complete(to, timed_out=True)
    write(to, 1, checksums={"model/x": "b"})
    assert try_complete(to, timed_out=False)
    assert manifest(tmp_path)["shards"][3]["replica_of"] == 1
    assert manifest(tmp_path)["classes"] == [0, 1, 0, 1]
    assert manifest(tmp_path)["replicas_agree"]


def test_completes_the_newer_step_of_survivors_one_step_apart(tmp_path):
    to = spec(tmp_path)
    write(to, 0, step=19)
    write(to, 1, step=20)
    assert try_complete(to, timed_out=False) is None
    write(to, 3, step=19)
    assert try_complete(to, timed_out=False).parent.name == "step-00000020"
    assert {shard["file"] for shard in manifest(tmp_path)["shards"]} == {
        "slot-00001.f7.safetensors"
    }
    assert newest_step(tmp_path, "j") == 20


def test_refuses_survivors_two_steps_apart(tmp_path):
    to = spec(tmp_path)
    for slot, step in ((0, 18), (1, 20), (3, 20)):
        write(to, slot, step=step)
    with pytest.raises(SnapshotError, match="two or more apart"):
        try_complete(to, timed_out=True)
    assert newest_step(tmp_path, "j") is None


def test_refuses_shards_that_do_not_belong_together(tmp_path):
    to = spec(tmp_path)
    write(to, 0)
    write(to, 1, threads=2)
    with pytest.raises(SnapshotError, match="threads is"):
        try_complete(to, timed_out=True)


def test_saves_different_ranks_only_if_all_have_written(tmp_path):
    to = spec(tmp_path, expected=(0, 1, 2))
    write(to, 0)
    write(to, 1, checksums={"model/x": "b"})
    write(to, 2)
    with pytest.raises(DifferentStateError, match="none can replace rank 3"):
        try_complete(to, timed_out=False)
    write(to, 3)
    assert try_complete(to, timed_out=False)
    assert not manifest(tmp_path)["replicas_agree"]
    assert {shard["state"] for shard in manifest(tmp_path)["shards"]} == {"own"}


def test_batch_statistics_may_differ_between_replicas(tmp_path):
    to = spec(tmp_path, expected=(0, 1))
    write(to, 0, checksums={"model/mean": "a"}, buffers=["model/mean"])
    write(to, 1, checksums={"model/mean": "b"}, buffers=["model/mean"])
    assert try_complete(to, timed_out=False)
    assert manifest(tmp_path)["replicas_agree"]


@pytest.mark.parametrize(
    ("record", "error", "message"),
    [
        (
            replicas.StateRecord(0, "other"),
            DifferentStateError,
            "no other rank holds the state of rank 2",
        ),
        (replicas.StateRecord(9, "a"), SnapshotError, "keeps no record"),
        (None, UnknownReplicaError, "rank 2 has not recorded"),
    ],
    ids=["another state", "another step", "nothing known"],
)
def test_replaces_a_lost_rank_only_with_a_proven_replica(tmp_path, record, error, message):
    to = spec(tmp_path)
    for slot in (0, 1, 3):
        write(to, slot)
    (tmp_path / "j/replicas/slot-00002.json").unlink()
    if record is not None:
        replicas.record(tmp_path / "j", 2, record)
    with pytest.raises(error, match=message):
        try_complete(to, timed_out=True)
    assert newest_step(tmp_path, "j") is None
    replicas.record(tmp_path / "j", 2, replicas.StateRecord(0, "a"))
    assert try_complete(to, timed_out=True)


def test_a_shard_of_a_step_long_ago_does_not_end_the_wait_for_the_newest(tmp_path):
    to = spec(tmp_path, held="abcd", copied=True)
    for slot, held in enumerate("abcd"):
        (tmp_path / f"j/replicas/slot-{slot:05d}.json").unlink()
        replicas.record(tmp_path / "j", slot, replicas.StateRecord(19, held))
    write(to, 1, step=5, held={"3": "b"})
    for slot in (0, 1, 3):
        write(to, slot)
    with pytest.raises(DifferentStateError):  # for which an emergency snapshot goes on waiting
        try_complete(to, timed_out=True)
    write(to, 2)
    assert try_complete(to, timed_out=True).parent.name == "step-00000020"


def test_exactly_one_of_many_ranks_links_the_manifest(tmp_path):
    to = spec(tmp_path, expected=range(WORLD))
    for slot in range(WORLD):
        write(to, slot)
    start, found = threading.Barrier(8), []

    def race() -> None:
        start.wait()
        found.append(try_complete(to, timed_out=False))

    threads = [threading.Thread(target=race) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(set(found)) == 1
    assert found[0] is not None
    assert not list((tmp_path / "j/step-00000020").glob(".*"))


def test_a_shard_is_never_overwritten(tmp_path):
    to = spec(tmp_path)
    write(to, 0)
    write(to, 0, body=b"other")
    assert (tmp_path / "j/step-00000020/slot-00000.f7.safetensors").read_bytes() == BODY


def test_the_fence_only_grows(tmp_path):
    assert raise_fence(tmp_path, "j", 5).fence == 5
    assert raise_fence(tmp_path, "j", 5).fence == 5
    with pytest.raises(StaleFenceError):
        raise_fence(tmp_path, "j", 4)
    assert read_fence(tmp_path, "j").fence == 5


@pytest.mark.parametrize(
    "damage",
    [b"six", b"", b'{"fence": 9}', None, b'{"fence": 1e999, "sets": []}', b"[" * 100_000],
    ids=lambda damage: repr(damage)[:40],
)
def test_a_damaged_fence_file_is_replaced_by_its_copy(tmp_path, damage):
    raise_fence(tmp_path, "j", 5)
    path = tmp_path / "j/FENCE"
    whole = path.read_bytes()
    path.write_bytes(whole.replace(b"5", b"6", 1) if damage is None else damage)
    assert read_fence(tmp_path, "j").fence == 5
    assert "the other copy is used" in usable_sets(tmp_path, "j").fence_damage
    with pytest.raises(StaleFenceError):
        write(spec(tmp_path, 4), 0)
    assert raise_fence(tmp_path, "j", 5).fence == 5
    assert path.read_bytes() == whole


@pytest.mark.parametrize("names", [["FENCE"], ["FENCE.copy"], ["FENCE", "FENCE.copy"]], ids=str)
def test_a_folder_in_place_of_a_fence_file_is_set_aside(tmp_path, names):
    to = spec(tmp_path, 6, expected=[0])
    write(to, 0, step=18)
    try_complete(to, timed_out=False)
    raise_fence(tmp_path, "j", 7)
    for name in names:
        (tmp_path / "j" / name).unlink()
        (tmp_path / "j" / name / "kept").mkdir(parents=True)
    found = usable_sets(tmp_path, "j")
    assert [snapshot.step for snapshot in found.sets] == [18] and found.fence_damage
    assert raise_fence(tmp_path, "j", 8) == read_fence(tmp_path, "j")
    assert len(list(tmp_path.glob("j/*/kept"))) == len(names)


def test_snapshots_outlive_both_fence_files(tmp_path):
    """The fence is then the newest one that completed a snapshot."""
    to = spec(tmp_path, 6, expected=[0])
    write(to, 0, step=18)
    try_complete(to, timed_out=False)
    raise_fence(tmp_path, "j", 7)
    for name in ("FENCE", "FENCE.copy"):
        (tmp_path / "j" / name).write_text("six")
    found = usable_sets(tmp_path, "j")
    assert [snapshot.step for snapshot in found.sets] == [18]
    assert "every complete snapshot is trusted" in found.fence_damage
    with pytest.raises(StaleFenceError):
        write(spec(tmp_path, 5), 0)
    raise_fence(tmp_path, "j", 8)
    assert [snapshot.step for snapshot in usable_sets(tmp_path, "j").sets] == [18]
    assert not read_fence(tmp_path, "j").damage


def test_a_superseded_writer_writes_nothing(tmp_path):
    write(spec(tmp_path, 7), 0)
    raise_fence(tmp_path, "j", 8)
    with pytest.raises(StaleFenceError):
        write(spec(tmp_path, 7), 1)
    with pytest.raises(StaleFenceError):
        try_complete(spec(tmp_path, 7, expected=[0]), timed_out=True)
    assert not list(tmp_path.glob("j/step-*/slot-00001*"))


def test_does_not_trust_a_snapshot_linked_after_the_next_attempt_began(tmp_path, monkeypatch):
    """The writer is frozen between its last check of the fence and the link."""
    good, late = spec(tmp_path, 6, expected=[0]), spec(tmp_path, 7, expected=[0])
    write(good, 0, step=18)
    try_complete(good, timed_out=False)
    write(late, 0, step=20)
    link = os.link

    def slow_link(source, target):
        if str(target).endswith(MANIFEST):
            raise_fence(tmp_path, "j", 8)
        link(source, target)

    monkeypatch.setattr(os, "link", slow_link)
    try_complete(late, timed_out=False)
    found = usable_sets(tmp_path, "j")
    assert [snapshot.step for snapshot in found.sets] == [18]
    assert "not trusted" in found.untrusted[0].reason


def test_a_new_attempt_replaces_an_older_snapshot_of_the_same_step(tmp_path):
    old, new = spec(tmp_path, 7, expected=[0], step=20), spec(tmp_path, 9, expected=[0], step=20)
    write(old, 0)
    try_complete(old, timed_out=False)
    raise_fence(tmp_path, "j", 9)
    write(new, 0)
    assert try_complete(new, timed_out=False)
    assert manifest(tmp_path)["fence"] == 9
    assert manifest(tmp_path)["shards"][0]["file"] == "slot-00000.f9.safetensors"


def test_an_older_attempt_does_not_replace_a_newer_manifest(tmp_path, monkeypatch):
    old, new = spec(tmp_path, 7, expected=[0], step=20), spec(tmp_path, 9, expected=[0], step=20)
    write(old, 0)
    write(new, 0)
    try_complete(new, timed_out=False)
    with pytest.raises(LeftOutError, match="fence 9 exists already"):
        try_complete(old, timed_out=False)
    assert manifest(tmp_path)["fence"] == 9
    mark_invalid(old.step_folder(20), "damaged")
    with pytest.raises(SnapshotError, match="fence 9 exists already") as caught:
        try_complete(old, timed_out=False)
    assert not isinstance(caught.value, LeftOutError), "the step is not saved"


def test_periodic_snapshots_of_one_fence_are_independent(tmp_path):
    for step in (10, 20, 30):
        to = spec(tmp_path, 7, expected=[0], step=step)
        write(to, 0, step=step, cause="periodic")
        assert try_complete(to, timed_out=False).parent.name == f"step-{step:08d}"


def test_prunes_old_snapshots_and_keeps_newer_incomplete_ones(tmp_path):
    for step in (10, 20, 30, 40):
        to = spec(tmp_path, 7, expected=[0], step=step)
        write(to, 0, step=step)
        if step != 20:
            try_complete(to, timed_out=False)
    write(spec(tmp_path, 7, step=50), 1, step=50)
    prune(tmp_path, "j", 7, keep=2, step=40)
    assert sorted(path.name for path in (tmp_path / "j").glob("step-*")) == [
        f"step-000000{step}" for step in (30, 40, 50)
    ]


def test_two_sound_snapshots_are_kept_whatever_came_after_them(tmp_path):
    """Neither a damaged MANIFEST nor a snapshot that a restore found unsound counts."""
    for step in (10, 20, 30, 40, 50, 60):
        to = spec(tmp_path, 7, expected=[0], step=step)
        write(to, 0, step=step)
        path = try_complete(to, timed_out=False)
        if step == 40:
            path.write_bytes(path.read_bytes().replace(b'"threads":1', b'"threads":2'))
        if step == 50:
            mark_invalid(path.parent, "not finite")
        prune(tmp_path, "j", 7, keep=1, step=step)
    assert sorted(path.name[-2:] for path in (tmp_path / "j").glob("step-*")) == [
        "30",
        "40",
        "50",
        "60",
    ]


def test_detects_truncated_and_damaged_shards(tmp_path):
    to = spec(tmp_path, expected=[0])
    body = lay_out({}, {"step": 20}).head
    write(to, 0, body=body)
    try_complete(to, timed_out=False)
    snapshot = usable_sets(tmp_path, "j").sets[0]
    assert find_damage(snapshot, [0, 2]) is None
    path = tmp_path / "j/step-00000020/slot-00000.f7.safetensors"
    path.write_bytes(body[:-1] + b"!")
    assert "digest" in find_damage(snapshot, [0])
    path.write_bytes(b"sta")
    assert "has 3 bytes" in find_damage(snapshot, [2])
    path.unlink()
    assert "cannot be read" in find_damage(snapshot, [0])


@pytest.mark.parametrize(
    "text",
    [
        "{",
        "[]",
        '{"format": 2}',
        '{"format": 1, "step": 21, "fence": 7, "world_size": 1, "shards": [], "ranks": []}',
        "[" * 100_000,
    ],
    ids=["torn", "a-list", "format", "contradicts-itself", "nested"],
)
def test_ignores_an_invalid_manifest(tmp_path, text):
    folder = tmp_path / "j/step-00000020"
    folder.mkdir(parents=True)
    (folder / MANIFEST).write_text(text)
    found = usable_sets(tmp_path, "j")
    assert (len(found.sets), len(found.damaged)) == (0, 1)
    assert raise_fence(tmp_path, "j", 8).fence == 8


def test_a_damaged_manifest_does_not_give_the_fence(tmp_path):
    to = spec(tmp_path, 6, expected=[0])
    write(to, 0)
    path = try_complete(to, timed_out=False)
    raise_fence(tmp_path, "j", 7)
    path.write_bytes(path.read_bytes().replace(b'"fence":6', b'"fence":9'))
    for name in ("FENCE", "FENCE.copy"):
        (tmp_path / "j" / name).write_text("")
    assert raise_fence(tmp_path, "j", 8).fence == 8


def test_refuses_a_manifest_that_names_a_file_outside_its_folder(tmp_path):
    to = spec(tmp_path, expected=[0])
    write(to, 0)
    path = try_complete(to, timed_out=False)
    text, _ = unseal(path.read_bytes())
    path.write_bytes(seal(text.replace(b"slot-00000.f7.safetensors", b"../../x")))
    assert "outside" in usable_sets(tmp_path, "j").damaged[0].reason


def test_lists_trusted_snapshots_before_raising_the_fence(tmp_path, monkeypatch):
    to = spec(tmp_path, 6, expected=[0])
    write(to, 0, step=18)
    try_complete(to, timed_out=False)
    replaced = fence.files.replace

    def replace_late(path, content):
        monkeypatch.setattr(fence.files, "replace", replaced)
        late = spec(tmp_path, 6, expected=[0], step=20)
        write(late, 0, step=20)
        try_complete(late, timed_out=False)
        replaced(path, content)

    monkeypatch.setattr(fence.files, "replace", replace_late)
    raise_fence(tmp_path, "j", 8)
    assert [snapshot.step for snapshot in usable_sets(tmp_path, "j").sets] == [18]


def test_trust_is_kept_over_several_attempts(tmp_path):
    for fence_, step in ((1, 10), (5, 20), (9, 30)):
        raise_fence(tmp_path, "j", fence_)
        to = spec(tmp_path, fence_, expected=[0], step=step)
        write(to, 0, step=step)
        try_complete(to, timed_out=False)
    raise_fence(tmp_path, "j", 12)
    assert [(snapshot.step, snapshot.fence) for snapshot in usable_sets(tmp_path, "j").sets] == [
        (30, 9),
        (20, 5),
        (10, 1),
    ]
