"""Which snapshots may be restored, and whether one fits a job."""

import json
import shutil

import pytest
from test_snapshot_sets import commit, entry

from outrider.snapshots import raise_fence
from outrider.snapshots.digest import seal, unseal
from outrider.snapshots.errors import LaterReleaseError, RestoreError
from outrider.snapshots.layout import FORMAT_VERSION
from outrider.snapshots.manifest import to_json
from outrider.snapshots.manifest_index import write_index
from outrider.snapshots.restore import check_fit, newest_step, read_set, usable_sets


def rewrite(path, change, *, sealed=True):
    """Change a MANIFEST's table in place; a sealed one gets a matching digest."""
    table = json.loads(unseal(path.read_bytes())[0])
    change(table)
    path.write_bytes(seal(to_json(table)) if sealed else to_json(table))
    return table


def steps_by_kind(root, **options):
    listing = usable_sets(root, "j", **options)
    kinds = (listing.sets, listing.damaged, listing.untrusted)
    return tuple([snapshot.step for snapshot in kind] for kind in kinds)


def test_older_snapshots_are_listed_behind_an_incomplete_a_damaged_and_an_untrusted_one(tmp_path):
    paths = {step: commit(tmp_path, step) for step in (10, 20, 30, 40, 50)}
    paths[50].unlink()
    paths[40].write_text("{")
    aside = paths[30].rename(tmp_path / "aside")
    raise_fence(tmp_path, "j", 8)
    aside.rename(paths[30])
    assert steps_by_kind(tmp_path) == steps_by_kind(tmp_path, slot=1) == ([20, 10], [40], [30])
    assert newest_step(tmp_path, "j") == 20
    assert "fence 7" in usable_sets(tmp_path, "j").untrusted[0].reason


def test_a_lost_manifest_is_damage_but_a_removed_retired_or_pruned_snapshot_is_not(tmp_path):
    paths = {step: commit(tmp_path, step) for step in (10, 20, 30, 40, 50, 60)}
    raise_fence(tmp_path, "j", 8)
    (retired := tmp_path / "j/retired/1").mkdir(parents=True)  # as release 0.3.0 left it
    paths[60].parent.rename(retired / paths[60].parent.name)
    paths[50].write_text("{")
    paths[40].unlink()
    shutil.rmtree(paths[30].parent)
    shutil.rmtree(paths[10].parent)
    assert steps_by_kind(tmp_path) == ([20], [50, 40], [30])
    assert "missing" in usable_sets(tmp_path, "j").damaged[1].reason


def test_the_lost_manifest_of_step_zero_is_damage(tmp_path):
    path = commit(tmp_path, 0)
    raise_fence(tmp_path, "j", 8)
    path.unlink()
    assert steps_by_kind(tmp_path) == ([], [0], [])
    assert newest_step(tmp_path, "j") is None


CONTRADICTIONS = {
    "format": lambda table: table.update(format=0),
    "has no threads": lambda table: table.pop("threads"),
    "belongs to job": lambda table: table.update(job="another"),
    "contradicts": lambda table: table.update(step=21),
    "contradicts itself": lambda table: table["classes"].pop(),
    "slot 0": lambda table: table["shards"][0].update(slot=1),
    "slot 1": lambda table: table["shards"][1].update(file="another"),
    "slot 2": lambda table: table["shards"][2].update(bytes=1),
    "slot 3": lambda table: table["shards"][3].update(digest="another"),
}


@pytest.mark.parametrize("reason", CONTRADICTIONS)
def test_a_manifest_with_a_valid_digest_is_damaged_if_its_contents_are_wrong(tmp_path, reason):
    rewrite(commit(tmp_path, 20), CONTRADICTIONS[reason])
    listing = usable_sets(tmp_path, "j")
    assert not listing.sets and reason in listing.damaged[0].reason.rpartition("json:")[2]


@pytest.mark.parametrize("sealed", [True, False])
def test_an_unknown_key_is_damage_only_in_a_manifest_without_a_digest(tmp_path, sealed):
    rewrite(commit(tmp_path, 10), lambda table: table.pop("classes"), sealed=sealed)
    rewrite(commit(tmp_path, 20), lambda table: table.update(later_key=1), sealed=sealed)
    assert newest_step(tmp_path, "j") == (20 if sealed else 10)


@pytest.mark.parametrize("slot", [None, 1])
def test_a_snapshot_of_a_later_release_is_not_skipped_for_an_older_one(tmp_path, slot):
    commit(tmp_path, 10)
    path = commit(tmp_path, 20)
    table = rewrite(path, lambda table: table.update(format=FORMAT_VERSION + 1))
    write_index(path.parent, table, path.read_bytes())
    with pytest.raises(LaterReleaseError, match="has format"):
        usable_sets(tmp_path, "j", slot=slot)


def test_a_rank_reads_only_its_own_part_and_that_of_its_replica(tmp_path):
    path = commit(tmp_path, 20)
    (part,) = usable_sets(tmp_path, "j", slot=2).sets
    assert (part.step, part.fence, part.manifest_path) == (20, 7, path)
    assert (part.owner(2), part.owner(0)) == (0, 0)
    with pytest.raises(KeyError):
        part.shard(3)


@pytest.mark.parametrize(("step", "job"), [(30, "j"), (20, "another")])
def test_the_index_of_another_step_or_job_is_refused(tmp_path, step, job):
    with pytest.raises(ValueError):
        read_set(step, commit(tmp_path, 20).parent, job, slot=1)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"world_size": 8}, "world_size is 4"),
        ({"threads": 2}, "threads is 1"),
        ({"threads": 2, "takes_any_rng": True}, "threads is 1"),
        ({"layout": {"shards": 2}}, "layout is"),
        ({"rng": {"mode": "saved"}}, "rng is"),
        ({"rank": 0}, "was rank 1"),
    ],
    ids=str,
)
def test_a_snapshot_does_not_fit_a_job_of_another_shape(tmp_path, change, reason):
    path = commit(tmp_path, 20)
    with pytest.raises(RestoreError, match=f"{path.name}: .*{reason}"):
        check_fit(read_set(20, path.parent, "j"), entry(1) | change, slot=1, rng_kinds={"torch"})


def test_a_snapshot_fits_a_script_that_takes_any_rng_if_it_can_set_the_generators(tmp_path):
    snapshot = read_set(20, commit(tmp_path, 20).parent, "j")
    here = entry(1, rng={"mode": "saved"}, takes_any_rng=True)
    check_fit(snapshot, here, slot=1, rng_kinds={"torch", "cuda"})
    with pytest.raises(RestoreError, match="random state of torch"):
        check_fit(snapshot, here, slot=1, rng_kinds={"cuda"})
