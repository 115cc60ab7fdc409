"""Writing shards and linking the MANIFEST: which step is committed, from which shards, by whom."""

import contextlib
import json
import os
import random
import tempfile
from dataclasses import replace
from functools import partial

import pytest
from test_snapshot_sets import BODY, WORLD, commit, entry, manifest, spec, write

from outrider.snapshots import SnapshotError, StaleFenceError, publish, raise_fence, replicas
from outrider.snapshots.digest import unseal
from outrider.snapshots.errors import DifferentStateError, UnknownReplicaError
from outrider.snapshots.layout import INVALID_MARKER, MANIFEST, shard_name, step_name
from outrider.snapshots.publish import (
    SnapshotCommit,
    has_written,
    try_complete,
    unfinished_shards,
    why_skipped,
    write_entry,
    write_shard,
    write_skipped,
)
from outrider.snapshots.validation import mark_invalid


def write_without_shard(to, slot, same_as, step=20):
    (to.folder / step_name(step)).mkdir(exist_ok=True)
    write_entry(to, entry(slot, step, file="", same_as=same_as))


def owners(root):
    return [shard.get("replica_of", shard["slot"]) for shard in manifest(root)["shards"]]


def test_a_shard_is_written_whole_and_reports_progress_after_each_piece(tmp_path, monkeypatch):
    monkeypatch.setattr(publish, "_PIECE_BYTES", 2)
    to = spec(tmp_path)
    reports = []
    write_shard(to, entry(0), memoryview(BODY), lambda: reports.append(has_written(to, 0, 20)))
    assert (tmp_path / "j/step-00000020" / shard_name(0, 7)).read_bytes() == BODY
    assert reports == [False] * 4


@pytest.mark.parametrize(("size_bytes", "pieces"), [(4 << 20, 1), ((4 << 20) + 1, 2)])
def test_a_writer_reports_progress_every_four_mebibytes_and_at_the_end(
    tmp_path, size_bytes, pieces
):
    reports = []
    write_shard(spec(tmp_path), entry(0), memoryview(bytes(size_bytes)), lambda: reports.append(1))
    assert len(reports) == pieces + 1


def test_the_first_write_makes_the_folder_of_the_job(tmp_path):
    to = spec(tmp_path, step=20)
    write(replace(to, job="saved"), 0)
    write_skipped(replace(to, job="skipped"), "no memory")
    assert len(list(tmp_path.glob("*/step-00000020"))) == 2


def test_a_writer_that_is_superseded_while_it_writes_leaves_no_entry(tmp_path):
    to = spec(tmp_path)
    with pytest.raises(StaleFenceError):
        write_shard(to, entry(0), memoryview(BODY), lambda: raise_fence(tmp_path, "j", 8))
    assert not has_written(to, 0, 20)


def test_a_writer_that_is_superseded_just_before_the_link_links_nothing(tmp_path, monkeypatch):
    to = spec(tmp_path, expected=[0])
    write(to, 0)
    monkeypatch.setattr(publish, "write_index", lambda *_: raise_fence(tmp_path, "j", 8))
    with pytest.raises(StaleFenceError):
        try_complete(to, timed_out=False)
    assert not list(tmp_path.glob(f"j/*/{MANIFEST}"))


def test_a_superseded_writer_adds_no_file(tmp_path):
    to = spec(tmp_path, expected=[0], step=20)
    write(to, 0)
    raise_fence(tmp_path, "j", 8)
    before = set(tmp_path.rglob("*"))
    with pytest.raises(StaleFenceError):
        write_skipped(to, "no memory")
    with pytest.raises(StaleFenceError):
        try_complete(to, timed_out=False)
    assert set(tmp_path.rglob("*")) == before


def test_the_first_reason_to_skip_a_snapshot_holds_for_its_step_and_fence_only(tmp_path):
    to = spec(tmp_path, step=20)
    write_skipped(to, "no memory")
    write_skipped(to, "no space")
    assert why_skipped(to) == "no memory"
    assert why_skipped(replace(to, step=30)) == why_skipped(replace(to, fence=8)) == ""


def test_a_slot_has_written_only_with_a_shard_of_this_fence_and_a_recent_step(tmp_path):
    to = spec(tmp_path)
    write(to, 0)
    write_without_shard(to, 1, "a")
    assert has_written(to, 0, 19) and has_written(to, 0, 20) and not has_written(to, 0, 21)
    assert not has_written(to, 1, 20) and not has_written(replace(to, fence=8), 0, 20)


def test_the_size_of_a_shard_is_seen_while_it_is_written(tmp_path):
    to = spec(tmp_path)
    sizes = []

    def note_sizes():
        assert not unfinished_shards(replace(to, fence=8))
        sizes.append(list(unfinished_shards(to).values()))

    write_shard(to, entry(0), memoryview(BODY), note_sizes)
    assert sizes == [[len(BODY)], []]


def test_only_the_first_eight_unfinished_shards_of_a_step_are_measured(tmp_path):
    to = spec(tmp_path)
    folder = to.folder / step_name(20)
    folder.mkdir()
    names = [f".{shard_name(slot, 7)}.partial" for slot in range(9)]
    for name in names:
        (folder / name).write_bytes(BODY)
    assert list(unfinished_shards(to)) == names[:8]


@pytest.mark.parametrize("steps", [(20, 19, 18), (20, 18), (20, 19, 13)], ids=str)
def test_ranks_two_steps_apart_are_refused_whatever_folders_lie_between(tmp_path, steps):
    for step in range(min(steps), 21):
        write(spec(tmp_path, 6), 0, step=step)
    to = spec(tmp_path, expected=range(len(steps)))
    for slot, step in enumerate(steps):
        write(to, slot, step=step)
    with pytest.raises(SnapshotError, match="apart"):
        try_complete(to, timed_out=True)
    assert not list(tmp_path.glob(f"j/*/{MANIFEST}"))


def test_a_snapshot_is_committed_below_seven_later_steps_of_an_earlier_attempt(tmp_path):
    for step in range(21, 28):
        write(spec(tmp_path, 6), 0, step=step)
    to = spec(tmp_path, expected=[0])
    write(to, 0)
    assert has_written(to, 0, 20)
    assert try_complete(to, timed_out=False).parent.name == "step-00000020"


def test_nothing_is_committed_from_no_shards_or_from_those_of_another_fence(tmp_path):
    assert try_complete(spec(tmp_path, step=20), timed_out=True) is None
    write(spec(tmp_path, 6), 0)
    assert try_complete(spec(tmp_path, 7), timed_out=True) is None


def test_a_committed_snapshot_stays_when_a_later_step_arrives_under_its_fence(tmp_path):
    to = spec(tmp_path)
    write(to, 0, step=19)
    first = try_complete(to, timed_out=True)
    write(to, 1, step=20)
    assert try_complete(to, timed_out=True) == first
    assert list(tmp_path.glob(f"j/*/{MANIFEST}")) == [first]


def test_a_commit_that_is_tried_again_reads_each_entry_once(tmp_path):
    to = spec(tmp_path, expected=(0, 1))
    attempt = SnapshotCommit(to)
    assert attempt.begun == set()
    write(to, 0)
    assert attempt.try_complete(timed_out=False) is None
    (tmp_path / "j/step-00000020/slot-00000.f7.json").write_text("not read again")
    write(to, 1, step=19)
    assert attempt.try_complete(timed_out=False).parent.name == "step-00000020"
    assert attempt.begun == {19, 20}


def test_the_older_step_is_committed_if_the_newer_lacks_a_state(tmp_path):
    to = spec(tmp_path, held="abab")
    write(to, 0, step=20)
    write(to, 1, step=19)
    write(to, 2, step=19)
    assert try_complete(to, timed_out=True).parent.name == "step-00000019"


def test_ranks_with_the_same_bits_use_the_lowest_written_shard(tmp_path):
    to = spec(tmp_path, expected=range(WORLD), held="aaab")
    write_without_shard(to, 0, "a")
    assert try_complete(to, timed_out=True) is None
    write(to, 3, same_as="b")
    with pytest.raises(UnknownReplicaError, match="rank 0"):
        try_complete(to, timed_out=True)
    write(to, 1, same_as="a")
    write(to, 2, same_as="a")
    assert try_complete(to, timed_out=False)
    assert owners(tmp_path) == [1, 1, 2, 3]


def test_a_lost_rank_uses_the_shard_that_serves_its_replica(tmp_path):
    to = spec(tmp_path, expected=(0, 1))
    write_without_shard(to, 0, "a")
    write(to, 1, same_as="a")
    assert try_complete(to, timed_out=False)
    assert owners(tmp_path) == [1, 1, 1, 1]


def test_a_shard_that_never_comes_does_not_keep_an_older_step_from_being_committed(tmp_path):
    to = spec(tmp_path)
    write(to, 1, step=19)
    write_without_shard(to, 0, "a")
    assert try_complete(to, timed_out=True).parent.name == "step-00000019"


def test_a_commit_may_be_tried_again_if_any_of_its_steps_only_lacks_a_proof(tmp_path):
    to = spec(tmp_path, held="abcd")
    write(to, 0, step=20)
    write(to, 1, step=19)
    with pytest.raises(DifferentStateError, match="rank 1"):
        try_complete(to, timed_out=True)
    write_without_shard(to, 2, "c", step=19)
    with pytest.raises(UnknownReplicaError):
        try_complete(to, timed_out=True)


@pytest.mark.parametrize("is_final", [False, True])
@pytest.mark.parametrize("seed", range(30))
def test_a_shard_serves_only_proved_replicas_in_whatever_order_records_and_shards_come(
    tmp_path, seed, is_final
):
    """All ranks were equal at step 0. Some have diverged by step 10, and some are lost."""
    chance = random.Random(seed)
    states = chance.choices("ab", k=WORLD)
    survivors = chance.sample(range(WORLD), chance.randint(1, WORLD - 1))
    expected = {*survivors, *chance.sample(range(WORLD), chance.randrange(2))}
    to = replace(spec(tmp_path, expected=expected), recorded_at=10, is_final=is_final)
    arrivals = [partial(write, to, slot) for slot in survivors]
    for slot, state in enumerate(states):
        arrivals.append(partial(replicas.record, to.folder, slot, replicas.StateRecord(10, state)))
    chance.shuffle(arrivals)
    attempt = SnapshotCommit(to)
    patience = chance.randrange(len(arrivals))
    for number, arrive in enumerate(arrivals):
        arrive()
        with contextlib.suppress(UnknownReplicaError, DifferentStateError):
            if attempt.try_complete(timed_out=number >= patience):
                break
    else:
        assert {states[slot] for slot in survivors} != set(states), "each state has a shard"
        return
    written = {slot for slot in survivors if has_written(to, slot, 20)}
    assert written == expected or number >= patience
    # The ranks of a run that ends add their shards later, if they turn out to differ.
    may_guess = is_final and written == expected and number >= patience
    for slot, owner in enumerate(owners(tmp_path)):
        assert owner == slot if slot in written else owner in written
        if owner != slot:
            is_known = all(10 in replicas.records(to.folder, each) for each in (slot, owner))
            assert states[slot] == states[owner] if is_known else may_guess


@pytest.mark.parametrize("seed", range(30))
def test_what_other_timelines_and_older_fences_have_left_changes_no_commit(tmp_path, seed):
    chance = random.Random(seed)
    timeline = chance.randrange(3)
    held = chance.choice(["aaaa", "abab"])
    steps = {slot: chance.choice([19, 20]) for slot in chance.sample(range(WORLD), 3)}

    def outcome(to):
        for slot, step in steps.items():
            write(to, slot, step)
        written = [has_written(to, slot, 20) for slot in range(WORLD)]
        try:
            path = try_complete(to, timed_out=True)
        except SnapshotError as error:
            return written, str(error)
        return written, path.parent.name, json.loads(unseal(path.read_bytes())[0])["shards"]

    alone, to = (replace(spec(tmp_path / name, held=held), timeline=timeline) for name in "ab")
    for step in chance.sample(range(17, 29), chance.randint(1, 10)):
        other = chance.choice([each for each in range(3) if each != timeline])
        left = replace(to, timeline=other, fence=chance.choice([6, 7]), step=step)
        if step < 23 and chance.randrange(2):
            left = replace(left, timeline=timeline, fence=6)
        write(left, chance.randrange(WORLD), step, b"abandoned")
        with contextlib.suppress(SnapshotError):
            try_complete(left, timed_out=chance.random() < 0.5)
    assert outcome(to) == outcome(alone)


def test_the_records_in_an_entry_count_before_those_in_the_folder(tmp_path):
    to = spec(tmp_path, held="aaab")
    write(to, 0)
    write(to, 1, held={"0": "b"})
    assert try_complete(to, timed_out=True)
    assert owners(tmp_path) == [0, 1, 0, 1]


def test_a_lost_rank_keeps_its_seeds_and_shares_only_generators_that_drew_alike(tmp_path):
    for slot in range(WORLD):
        drawn = {"python": f"own {slot}", "torch": "alike" if slot < 3 else "own"}
        info = replicas.RankInfo(seeds={"torch": slot}, drawn=drawn)
        replicas.record(tmp_path / "j", slot, replicas.StateRecord(0, "a"), info)
    commit(tmp_path, 20, seeds={"torch": 0})
    assert manifest(tmp_path)["seeds"] == [{"torch": slot} for slot in range(WORLD)]
    shared = [shard.get("same_random") for shard in manifest(tmp_path)["shards"]]
    assert shared == [None, ["torch"], ["torch"], None]


@pytest.mark.parametrize("is_readable", [True, False])
def test_a_new_snapshot_replaces_an_unsound_one_of_its_step(tmp_path, monkeypatch, is_readable):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "another file system"))
    path = commit(tmp_path, 20, fence=6)
    mark_invalid(path.parent, "not finite")
    if not is_readable:
        path.write_text("{")
    assert commit(tmp_path, 20, fence=7) == path
    assert manifest(tmp_path)["fence"] == 7 and not (path.parent / INVALID_MARKER).exists()


@pytest.mark.parametrize("fence", [7, 8])
def test_a_manifest_that_appears_while_an_older_one_is_removed_is_put_back(
    tmp_path, monkeypatch, fence
):
    winner = commit(tmp_path / "elsewhere", 20, fence=fence, attempt=2).read_bytes()
    path = commit(tmp_path, 20, fence=6)
    rename = type(path).rename

    def rename_late(source, target):
        path.write_bytes(winner)
        return rename(source, target)

    monkeypatch.setattr(type(path), "rename", rename_late)
    if fence == 7:
        assert commit(tmp_path, 20, fence=7) == path
    else:
        with pytest.raises(SnapshotError, match="fence 8"):
            commit(tmp_path, 20, fence=7)
    assert path.read_bytes() == winner


def test_a_manifest_that_another_rank_has_just_removed_is_replaced(tmp_path, monkeypatch):
    path = commit(tmp_path, 20, fence=6)
    link = os.link

    def link_and_lose(source, target):
        try:
            link(source, target)
        except FileExistsError:
            path.unlink()
            raise

    monkeypatch.setattr(os, "link", link_and_lose)
    assert commit(tmp_path, 20, fence=7) == path
    assert manifest(tmp_path)["fence"] == 7
