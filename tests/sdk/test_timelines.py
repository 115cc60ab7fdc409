"""Which snapshots a rollback abandons, for listing, retention and the command; without torch."""

import json
import os
import random
import shutil

import pytest
from test_snapshot_sets import entry

from outrider.cli.shell import main
from outrider.protocol import area
from outrider.protocol.lost_ranks import LostRanks, OrderedSnapshot
from outrider.snapshots import raise_fence, removal, retention, rollback_order
from outrider.snapshots.archive import Archive
from outrider.snapshots.digest import digest
from outrider.snapshots.layout import shard_name, step_folders
from outrider.snapshots.lost_ranks import write_lost_ranks
from outrider.snapshots.publish import SnapshotSpec, try_complete, write_shard
from outrider.snapshots.rank_states import RankStates, proof_of
from outrider.snapshots.restore import usable_sets
from outrider.snapshots.retention import prune
from outrider.snapshots.rollback import NAME, read_rollbacks, record_rollback
from outrider.snapshots.rollback_history import set_aside
from outrider.snapshots.rollback_order import order_rollback
from outrider.snapshots.run_record import RunRecord, write_record
from outrider.snapshots.shard import lay_out

RELEASE_2 = {"run": {"number": 1}}
RELEASE_3 = {"run": {"number": 1, "format": 2}}


def save(root, *steps, timeline=0, facts=None):
    """Commit snapshots of one rank that was started without a launcher."""
    for step in steps:
        written = entry(0, step, world_size=1) | (facts or {"timeline": timeline})
        data = memoryview(lay_out({}, written).head)
        written |= {"fence": 0, "file": shard_name(0, 0), "bytes": len(data)}
        spec = SnapshotSpec(
            root=root,
            job="j",
            fence=0,
            world=1,
            expected=frozenset({0}),
            step=step,
            timeline=timeline,
        )
        write_shard(spec, written | {"digest": digest(data)}, data)
        assert try_complete(spec, timed_out=False)


def usable(root):
    return [found.folder.name.removeprefix("step-000000") for found in usable_sets(root, "j").sets]


def steps_in(folder):
    return [step for step, _ in step_folders(folder)]


@pytest.mark.parametrize("seed", range(5))
def test_only_the_ancestors_of_the_newest_timeline_are_usable(tmp_path, seed):
    generator = random.Random(seed)
    ancestors = []
    for _ in range(6):
        timeline = read_rollbacks(tmp_path / "j").timeline
        first = ancestors[-1][0] + 1 if ancestors else 0
        steps = range(first, first + generator.randint(1, 4))
        save(tmp_path, *steps, timeline=timeline)
        ancestors += [(step, timeline) for step in steps]
        for _ in range(generator.randint(1, 2)):
            ancestors = ancestors[: generator.randint(1, len(ancestors))]
            order_rollback(tmp_path / "j", ancestors[-1][0])
        save(tmp_path, steps.stop, timeline=timeline)  # the job was still running
        names = [f"{step:02d}" + f".t{number}" * bool(number) for step, number in ancestors]
        assert usable(tmp_path) == names[::-1]


def test_a_rollback_abandons_later_runs_but_no_earlier_one(tmp_path):
    roots = [tmp_path, tmp_path / "j/run-2", tmp_path / "j/run-3"]
    for root in roots:
        save(root, 10, 20)
    order_rollback(roots[1] / "j", 10)
    assert [usable(root) for root in roots] == [["20", "10"], ["10"], []]
    save(roots[2], 10, timeline=1)
    assert usable(roots[2]) == ["10.t1"]


@pytest.mark.parametrize("place", ["folder", "archive"])
def test_valid_and_abandoned_snapshots_never_displace_each_other(tmp_path, place):
    def left(step, timeline):
        if place == "folder":
            prune(tmp_path, "j", 0, keep=2, step=step, timeline=timeline)
        else:
            Archive(str(tmp_path), "j").prune(2, step, timeline, read_rollbacks(tmp_path / "j"))
        return steps_in(tmp_path / "j")

    save(tmp_path, 5, 10, 20, 30, 40)
    record_rollback(tmp_path / "j", 10)
    assert left(40, 0) == [40, 30, 10, 5]
    save(tmp_path, 45, timeline=1)
    assert left(45, 1) == [45, 40, 30, 10]
    save(tmp_path, 50, timeline=1)
    assert left(50, 1) == [50, 45, 40, 30]


def test_the_random_state_of_an_abandoned_step_is_not_that_of_the_new_one(tmp_path):
    states = RankStates(tmp_path, 0)
    held = {"0": "equal on both timelines"}
    states.publish(20, proof_of(held), {"end": b"abandoned"})
    assert states.published(20, held, 1) == {}
    states.publish(20, proof_of(held), {"end": b"new"}, 1)
    assert states.published(20, held, 1) == {"end": b"new"}


@pytest.mark.parametrize("writer", ["agent", "launcher"])
def test_the_copy_of_a_dead_rank_is_written_to_its_own_timeline(tmp_path, writer):
    save(tmp_path, 10, *range(20, 30))
    record_rollback(tmp_path / "j", 10)
    head = lay_out({}, entry(0, 20, world_size=1, timeline=1) | RELEASE_3).head
    area.create(path := tmp_path / "area", copy_bytes=len(head))
    copies = area.CopyArea.open(path)
    label = area.Label(
        half=0, state="whole", attempt=2, step=20, length=len(head), cause=area.EACH_STEP
    )
    copies.view(label)[:] = head
    copies.set_label(label)
    job = {"root": str(tmp_path), "job": "j", "world": 1, "fence": 0}
    given = {"order": OrderedSnapshot(seconds=60)} if writer == "agent" else {"attempt": 2}
    write_lost_ranks(LostRanks(copies=((0, str(path)),), **job, **given))
    assert usable(tmp_path) == ["20.t1", "10"]


def test_a_rerun_sets_no_abandoned_snapshot_aside(tmp_path):
    save(tmp_path, 10, 20)
    record_rollback(tmp_path / "j", 10)
    save(tmp_path, 15, timeline=1)
    assert set_aside(tmp_path / "j", 10, read_rollbacks(tmp_path / "j")) == [15]


def test_abandoned_snapshots_are_listed_as_no_fault_and_may_be_removed(tmp_path, capsys):
    def listed():
        with pytest.raises(SystemExit, match=r"^0$"):
            main(["snapshots", "list", f"--root={tmp_path}", "--json"])
        rows = map(json.loads, capsys.readouterr().out.splitlines())
        return [(row["step"], row["state"]) for row in rows]

    save(tmp_path, 10, 20, 30)
    record_rollback(tmp_path / "j", 10)
    save(tmp_path, 20, timeline=1)
    raise_fence(tmp_path, "j", 1)
    assert listed() == [(30, "abandoned"), (20, "complete"), (20, "abandoned"), (10, "complete")]
    shutil.rmtree(tmp_path / "j/step-00000030")
    assert listed() == [(20, "complete"), (20, "abandoned"), (10, "complete")]


def test_the_job_can_read_the_record_whoever_has_written_it(tmp_path):
    save(tmp_path, 10, 20)
    owner = 65534 if os.geteuid() == 0 else os.geteuid()
    os.chown(tmp_path / "j", owner, -1)
    before = set(tmp_path.rglob("*"))
    umask = os.umask(0o077)
    try:
        order_rollback(tmp_path / "j", 10)
    finally:
        os.umask(umask)
    assert set(tmp_path.rglob("*")) ^ before == {tmp_path / "j" / NAME}
    found = (tmp_path / "j" / NAME).stat()
    assert (found.st_uid, found.st_mode & 0o777) == (owner, 0o644)


def test_a_timeline_is_not_used_again_after_the_record_was_removed(tmp_path):
    save(tmp_path, 10)
    save(tmp_path, 20, timeline=4)
    order_rollback(tmp_path / "j", 10)
    assert usable(tmp_path) == ["10"]


def command(root, *arguments):
    with pytest.raises(SystemExit) as exit_:
        main(["snapshots", *arguments, f"--root={root}", "--job=j"])
    return exit_.value.code


@pytest.fixture
def without_torch(monkeypatch):
    monkeypatch.setattr("outrider.cli.snapshots._has_torch", lambda: False)


def before_first_call(monkeypatch, owner, name, action):
    """Let another process act just before this one calls a function."""
    original = getattr(owner, name)

    def call(*arguments, **options):
        monkeypatch.setattr(owner, name, original)
        action()
        return original(*arguments, **options)

    monkeypatch.setattr(owner, name, call)


@pytest.mark.parametrize(
    ("outer", "owner", "name", "is_ordered"),
    [
        ("command", rollback_order, "hold", False),
        ("command", rollback_order, "order_rollback", True),
        ("job", retention, "remove_unless_held", True),
        ("job", removal, "_is_held", False),
        ("job", removal.shutil, "rmtree", False),
    ],
)
def test_a_rollback_is_refused_or_keeps_its_snapshot_whenever_the_job_prunes(
    tmp_path, monkeypatch, without_torch, outer, owner, name, is_ordered
):
    save(tmp_path, 10, 20, 30)
    RankStates(tmp_path / "j", 0).publish(10, proof_of({}), {"end": b"random state"})
    statuses = []
    actions = {
        "command": lambda: statuses.append(command(tmp_path, "rollback", "--step=15")),
        "job": lambda: prune(tmp_path, "j", 0, keep=2, step=30),
    }
    first = actions.pop(outer)
    before_first_call(monkeypatch, owner, name, *actions.values())
    first()
    assert statuses == [0 if is_ordered else 2]
    assert usable(tmp_path) == (["10"] if is_ordered else ["30", "20"])
    assert steps_in(tmp_path / "j/ranks") == [10] * is_ordered
    assert (tmp_path / "j" / NAME).exists() == is_ordered


def test_the_snapshot_of_a_rollback_is_pruned_like_any_other_afterwards(tmp_path, without_torch):
    save(tmp_path, 10, 20)
    assert command(tmp_path, "rollback", "--step=10") == 0
    save(tmp_path, 15, 25, timeline=1)
    prune(tmp_path, "j", 0, keep=2, step=25, timeline=1)
    assert usable(tmp_path) == ["25.t1", "15.t1"]


def test_a_refused_rollback_leaves_no_file(tmp_path, without_torch):
    save(tmp_path, 10)
    (tmp_path / "j/step-00000010" / shard_name(0, 0)).write_bytes(b"")
    before = set(tmp_path.rglob("*"))
    assert command(tmp_path, "rollback", "--step=10") != 0
    assert set(tmp_path.rglob("*")) == before


def test_a_rollback_whose_snapshot_is_gone_is_replaced_and_earlier_ones_hold(
    tmp_path, without_torch, capsys
):
    save(tmp_path, 5, 10, 20, 30)
    assert command(tmp_path, "rollback", "--step=20") == 0
    save(tmp_path, 25, 35, timeline=1)
    assert command(tmp_path, "rollback", "--step=10") == 0
    assert command(tmp_path, "rollback", "--step=33") == 0
    assert usable(tmp_path) == ["10", "05"]
    shutil.rmtree(tmp_path / "j/step-00000010")
    assert command(tmp_path, "rollback", "--step=33") == 0
    assert usable(tmp_path) == ["25.t1", "20", "05"]
    assert "replaces the rollback to step 10" in capsys.readouterr().out


def test_a_rollback_that_has_happened_is_never_replaced(tmp_path, without_torch):
    save(tmp_path, 10, 20)
    assert command(tmp_path, "rollback", "--step=10") == 0
    write_record(tmp_path / "j", RunRecord(12, timeline=1))
    shutil.rmtree(tmp_path / "j/step-00000010")
    assert command(tmp_path, "rollback", "--step=20") == 2


# --- earlier releases ---


@pytest.mark.parametrize(("facts", "runs"), [(RELEASE_2, 1), (RELEASE_3, 2)])
def test_the_snapshots_of_earlier_releases_are_rolled_back(tmp_path, facts, runs):
    for root in [tmp_path, tmp_path / "j/run-2"][:runs]:
        save(root, 10, 20, facts=facts)
    order_rollback(tmp_path / "j", 10)
    assert usable(tmp_path) == ["10"]


@pytest.mark.parametrize("run", ["", "j/run-2"])
@pytest.mark.parametrize(
    ("is_done", "since", "expected", "copy_is_abandoned"),
    [
        (False, [], ["10"], True),
        (False, [30], ["10"], True),
        (True, [], ["10"], True),
        (True, [15], ["15", "10"], False),
    ],
)
def test_a_rollback_of_release_0_3_keeps_its_meaning(
    tmp_path, run, is_done, since, expected, copy_is_abandoned
):
    root = tmp_path / run
    folder = root / "j"
    save(root, 10, 20, facts=RELEASE_3)
    raise_fence(root, "j", 0)
    (folder / "retired/1").mkdir(parents=True)
    (folder / "step-00000020").rename(folder / "retired/1/step-00000020")
    (folder / NAME).write_text(json.dumps({"format": 1, "step": 10, "is_done": is_done}))
    save(root, *since, facts=RELEASE_3)
    save(tmp_path / "j/run-3", 5, facts=RELEASE_3)
    assert usable(root) == expected
    assert usable(tmp_path / "j/run-3") == ["05"]
    rollbacks = read_rollbacks(folder)
    assert bool(rollbacks.abandoning(25, 0)) == copy_is_abandoned

    save(root, 40, 50, timeline=rollbacks.timeline)
    record_rollback(folder, 40)
    assert usable(root) == ["40" + ".t1" * copy_is_abandoned, *expected]
