"""What a snapshot costs each rank does not grow with the job, and replicas write one shard."""

import builtins
import io
import json
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from fsspec.implementations.local import LocalFileSystem
from fsspec.spec import AbstractBufferedFile

from outrider.base.system import node_peers
from outrider.protocol.area import CopyArea, Label
from outrider.snapshots import holders, node_files, publish, replicas, work_lease, writer
from outrider.snapshots.archive import Archive
from outrider.snapshots.commit_watch import CommitWatch
from outrider.snapshots.errors import DifferentStateError, LeftOutError, SnapshotError
from outrider.snapshots.manifest_index import write_index
from outrider.snapshots.node_files import NodeFiles
from outrider.snapshots.publish import SnapshotSpec, write_skipped
from outrider.snapshots.rank_states import RankStates, proof_of
from outrider.snapshots.restore import usable_sets
from outrider.snapshots.shard import copy_pairs, lay_out, read_shard
from outrider.snapshots.shard_digests import shard_digests, shard_matches
from outrider.snapshots.validation import why_invalid

STEP = 20
FENCE = 7


def copy_of(slot, world, weight, held="same", mean=0.0, **more_facts):
    """Return an area with a rank's copy, and its label."""
    facts = {
        "job": "j",
        "attempt": 1,
        "world_size": world,
        "slot": slot,
        "rank": slot,
        "threads": 1,
        "layout": {"shards": 1},
        "rng": {"mode": "recorded"},
        "rng_kinds": ["torch"],
        "step": STEP,
        "held": {"15": held},
        "run": {"number": 1},
        "data": None,
        "sampler_epoch": None,
        "scheduler_step": None,
        "scaler": False,
        "buffers": ["model/mean"],
    }
    tree = {
        "model": {"w": torch.full([4], weight), "mean": torch.tensor([mean])},
        "optimizer": {"m": torch.ones(4)},
        "loop": {"end": torch.tensor(list(b"rank %d" % slot), dtype=torch.uint8)},
    }
    layout = lay_out(tree, facts | more_facts)
    area = CopyArea.private(layout.total_bytes)
    for target, source in copy_pairs(layout, area.memory, area.start(0)):
        target.copy_(source)
    label = Label(half=0, state="whole", attempt=1, step=STEP, length=layout.total_bytes)
    area.set_label(label)
    return area, label


def spec_of(root, world, **changes):
    every = frozenset(range(world))
    return SnapshotSpec(root=root, job="j", fence=FENCE, world=world, expected=every, **changes)


def save(
    spec,
    slot,
    weight=1.0,
    *,
    published=True,
    cause="emergency",
    seconds=120,
    node=None,
    lost_slot=None,
    **state,
):
    """Do what a rank does for a snapshot; return the MANIFEST."""
    area, label = copy_of(slot, spec.world, weight, **state)
    if published:
        proof = proof_of({"15": state.get("held", "same")})
        RankStates(spec.folder, slot).publish(STEP, proof, {"end": b"rank %d" % slot})
    now = time.monotonic()
    request = writer.WriteRequest(
        label=label,
        spec=spec,
        slot=slot,
        cause=cause,
        deadline=now + seconds,
        patience_seconds=seconds,
        keep=3,
        has_replicas=True,
        node=node,
        lost_slot=lost_slot,
    )
    return writer.write(area, request, now)


def together(world, rank):
    with ThreadPoolExecutor(world) as pool:
        return list(pool.map(rank, range(world)))


def shard_files(root):
    return sorted(path.name for path in root.glob("j/step-*/*.safetensors"))


@pytest.fixture
def patient(monkeypatch):
    """No rank is taken for stopped, however busy the machine is."""
    monkeypatch.setattr(work_lease, "STALE_SECONDS", 600.0)
    monkeypatch.setattr(node_files, "GATHER_SECONDS", 300.0)
    monkeypatch.setattr(node_peers, "_PAUSES_SECONDS", (0.01,) * 10_000)


@pytest.mark.parametrize("world", [4, 24])
def test_each_distinct_state_is_written_once(tmp_path, patient, world):
    spec = spec_of(tmp_path, world)
    found = together(world, lambda slot: save(spec, slot, float(slot % 2), held=f"{slot % 2}"))
    assert len(set(found)) == 1 and len(shard_files(tmp_path)) == 2
    (snapshot,) = usable_sets(tmp_path, "j").sets
    assert [snapshot.owner(slot) % 2 for slot in range(world)] == [0, 1] * (world // 2)
    assert why_invalid(snapshot) is None


@pytest.mark.parametrize("odd", [{"weight": 2.0}, {"mean": 0.5}, {"published": False}], ids=str)
def test_a_rank_writes_its_own_shard_if_another_would_lose_something(tmp_path, patient, odd):
    spec = spec_of(tmp_path, 3)

    def rank(slot):
        while slot == 2 and not shard_files(tmp_path):
            time.sleep(0.01)
        return save(spec, slot, **(odd if slot == 2 else {}))

    together(3, rank)
    assert len(shard_files(tmp_path)) == 2
    assert usable_sets(tmp_path, "j").sets[0].owner(2) == 2


def test_a_replica_takes_over_from_a_writer_that_stops(tmp_path, monkeypatch):
    monkeypatch.setattr(work_lease, "STALE_SECONDS", 0.05)
    spec = spec_of(tmp_path, 3)
    replicas.record(spec.folder, 0, replicas.StateRecord(15, "same"))
    frozen, thawed = threading.Event(), threading.Event()

    def write_shard(spec, entry, *rest):
        if entry["slot"] == 0:
            frozen.set()
            thawed.wait()
        publish.write_shard(spec, entry, *rest)

    monkeypatch.setattr(writer, "write_shard", write_shard)
    survivors = SnapshotSpec(root=tmp_path, job="j", fence=FENCE, world=3, expected={1, 2})
    with ThreadPoolExecutor(3) as pool:
        pool.submit(save, spec, 0)
        frozen.wait()
        try:
            list(pool.map(lambda slot: save(survivors, slot), (1, 2)))
            (snapshot,) = usable_sets(tmp_path, "j").sets
        finally:
            thawed.set()
    assert snapshot.owner(0) != 0 and why_invalid(snapshot) is None


@pytest.mark.parametrize("cause", ["periodic", "emergency"])
def test_ranks_with_the_same_parameters_write_deltas_of_one_base(tmp_path, patient, cause):
    spec = spec_of(tmp_path, 20, step=STEP)

    def rank(slot):
        own = {"held": str(slot), "mean": float(slot), "is_replicated": True}
        return save(spec, slot, float(slot % 2), cause=cause, **own)

    together(20, rank)
    assert sum("delta" not in name for name in shard_files(tmp_path)) == 2
    for slot in range(20):
        (snapshot,) = usable_sets(tmp_path, "j", slot=slot).sets
        assert why_invalid(snapshot, [slot]) is None
        path = snapshot.folder / snapshot.shard(slot)["file"]
        tree = read_shard(path, base=snapshot.base_path(slot)).tree
        assert (tree["model"]["w"][0], tree["model"]["mean"]) == (slot % 2, slot)
        assert bytes(tree["loop"]["end"]) == b"rank %d" % slot


def test_a_delta_is_of_no_use_until_its_rank_has_replaced_a_base_that_fails(tmp_path, monkeypatch):
    monkeypatch.setattr(work_lease, "STALE_SECONDS", 0.05)
    spec = spec_of(tmp_path, 2)
    replicas.record(spec.folder, 0, replicas.StateRecord(15, "same"))

    def write_shard(spec, entry, *rest):
        if entry["slot"] == 0:
            raise SystemExit  # killed with the lease
        publish.write_shard(spec, entry, *rest)

    monkeypatch.setattr(writer, "write_shard", write_shard)
    with pytest.raises(SystemExit):
        save(spec, 0, is_replicated=True)
    monkeypatch.setattr(
        writer,
        "CommitWatch",
        lambda _, *rest, **__: CommitWatch(replace(spec, expected={1}), *rest),
    )
    save(spec, 1, mean=1.0, is_replicated=True)
    (snapshot,) = usable_sets(tmp_path, "j").sets
    assert len(shard_files(tmp_path)) == 2 and snapshot.sources(0) == [1]
    assert why_invalid(snapshot) is None


def test_a_node_of_eight_ranks_writes_their_entries_as_one_file(tmp_path, patient, monkeypatch):
    monkeypatch.setattr(publish, "_ENTRIES_SECONDS", 300.0)
    spec = spec_of(tmp_path, 16, step=STEP)

    def rank(slot):
        # Each node has its own sockets; here their fences keep the two apart.
        node = NodeFiles(
            root=tmp_path, job="j", fence=slot // 8, slots=range(slot // 8 * 8, 16)[:8]
        )
        return save(spec, slot, float(slot), cause="periodic", held=f"{slot}", node=node)

    together(16, rank)
    assert len({path.stat().st_ino for path in tmp_path.glob("j/step-*/slot-*.json")}) == 2
    (snapshot,) = usable_sets(tmp_path, "j").sets
    assert why_invalid(snapshot) is None
    assert [snapshot.owner(slot) for slot in range(16)] == list(range(16))


def test_the_first_writers_node_alone_commits_a_periodic_snapshot(tmp_path, patient, monkeypatch):
    committers = []
    monkeypatch.setattr(publish, "write_index", lambda *_: committers.append(threading.get_ident()))
    spec = spec_of(tmp_path, 2, step=STEP)

    def rank(slot):
        node = NodeFiles(root=tmp_path, job="j", fence=FENCE, slots=range(slot, slot + 1))
        while slot and not publish.has_written(spec, 0, STEP):  # so it finds all entries first
            time.sleep(0.001)
        save(spec, slot, float(slot), cause="periodic", held=f"{slot}", node=node)
        return threading.get_ident()

    assert together(2, rank)[:1] == committers


def test_another_node_commits_if_that_of_the_first_writer_has_stopped(tmp_path, monkeypatch):
    monkeypatch.setattr(work_lease, "STALE_SECONDS", 0.01)
    spec = spec_of(tmp_path, 2, step=STEP)
    with pytest.raises(SnapshotError, match="rank 1 has not recorded"):
        save(spec, 0, 0.0, cause="periodic", held="0", seconds=0)
    node = NodeFiles(root=tmp_path, job="j", fence=FENCE, slots=range(1, 2))
    assert save(spec, 1, cause="periodic", held="1", node=node).exists()


@pytest.mark.parametrize("states", [1, 8], ids=["replicas", "shards"])
def test_the_entries_of_a_node_are_one_file_in_an_emergency(tmp_path, patient, states):
    spec = spec_of(tmp_path, 8)
    node = NodeFiles(root=tmp_path, job="j", fence=FENCE, slots=range(8))
    together(8, lambda slot: save(spec, slot, held=f"{slot % states}", node=node))
    entries = [path for path in tmp_path.glob("j/step-*/slot-*") if path.suffix != ".safetensors"]
    assert len(entries) == 8 and len({path.stat().st_ino for path in entries}) == 1
    assert len(shard_files(tmp_path)) == states
    (snapshot,) = usable_sets(tmp_path, "j").sets
    assert why_invalid(snapshot) is None


def test_the_wait_for_a_dead_ranks_entry_counts_towards_the_deadline(tmp_path, monkeypatch):
    clock = [time.monotonic()]

    def sleep(seconds):
        clock[0] += seconds

    fake = SimpleNamespace(monotonic=lambda: clock[0], sleep=sleep, time=time.time)
    for module in (writer, node_files, sys.modules[__name__]):
        monkeypatch.setattr(module, "time", fake)
    monkeypatch.setattr(node_peers, "wait_readable", lambda _, seconds: sleep(seconds))
    began = clock[0]
    node = NodeFiles(root=tmp_path, job="j", fence=FENCE, slots=range(2))
    with pytest.raises(SnapshotError):
        save(spec_of(tmp_path, 2), 0, seconds=10, node=node)
    assert clock[0] - began == pytest.approx(10, abs=0.3)


@pytest.mark.parametrize(
    ("cause", "error"), [("emergency", DifferentStateError), ("periodic", LeftOutError)]
)
@pytest.mark.parametrize(
    ("seen", "shards"), [("j", 0), ("j/step-*/.*.safetensors.*", 0), ("j/step-*/slot-*.json", 1)]
)
def test_a_snapshot_is_given_up_when_a_state_is_lost(
    tmp_path, monkeypatch, cause, error, seen, shards
):
    """The loss becomes known before the rank writes, while it does, or while it waits."""
    monkeypatch.setattr(writer, "_NOTE_SECONDS", 0.0)

    def lost_slot():
        return 1 if any(tmp_path.glob(seen)) else None

    with pytest.raises(error, match="rank 1 has exited"):
        save(spec_of(tmp_path, 2, step=STEP), 0, cause=cause, lost_slot=lost_slot)
    assert len(list(tmp_path.glob("j/step-*/*safetensors*"))) == shards


def test_a_rank_that_has_exited_after_its_shard_costs_no_snapshot(tmp_path):
    spec = spec_of(tmp_path, 2, step=STEP)
    with pytest.raises(SnapshotError):
        save(spec, 1, 2.0, held="1", seconds=0)
    assert save(spec, 0, held="0", lost_slot=lambda: 1).exists()


def test_a_skipped_periodic_snapshot_ends_the_wait_of_the_other_writers(tmp_path):
    spec = spec_of(tmp_path, 2, step=STEP)
    write_skipped(spec, "rank 1 skipped it")
    with pytest.raises(SnapshotError, match="rank 1 skipped it"):
        save(spec, 0, cause="periodic", seconds=300)


class Reads:
    """Counts the files that are opened, the names that are listed and the bytes that are read."""

    def __init__(self, monkeypatch):
        self.files = self.names = self.bytes = 0
        reads = self
        listdir = os.listdir

        class Counted(io.FileIO):
            def readinto(self, buffer):
                count = super().readinto(buffer)
                reads.bytes += count
                return count

            def readall(self):
                found = super().readall()
                reads.bytes += len(found)
                return found

        def opened(path, mode="r", *arguments, **options):
            if mode not in ("r", "rb"):
                return builtins.open(path, mode, *arguments, **options)
            self.files += 1
            file = io.BufferedReader(Counted(path), 512)
            return file if mode == "rb" else io.TextIOWrapper(file, "utf-8")

        def listed(path):
            found = listdir(path)
            self.names += len(found)
            return found

        monkeypatch.setattr(io, "open", opened)
        monkeypatch.setattr(os, "listdir", listed)


def write_entries(spec, slots):
    """Write the entries of ranks whose states all differ, without syncing each."""
    area, label = copy_of(0, spec.world, 1.0)
    request = writer.WriteRequest(
        label=label, spec=spec, slot=0, cause="emergency", deadline=0, patience_seconds=0, keep=3
    )
    entry = writer._entry(area.view(label), request)
    folder = spec.folder / f"step-{STEP:08d}"
    folder.mkdir(parents=True, exist_ok=True)
    for slot in slots:
        name = f"slot-{slot:05d}.f{FENCE}"
        own = {"slot": slot, "rank": slot, "file": f"{name}.safetensors", "held": {"15": f"{slot}"}}
        (folder / f"{name}.json").write_text(json.dumps(entry | own))


def cost_for_one_rank(root, world, monkeypatch):
    spec = spec_of(root, world)
    write_entries(spec, range(world - 1))
    first, other = (CommitWatch(spec, STEP, "emergency") for _ in range(2))
    assert first.poll(0.0, timed_out=True).error
    nodes = {slot: f"n{slot // 8}" for slot in range(world)}
    compared = holders.Holders(
        step=15,
        first=tuple(range(world)),
        copied=frozenset(range(world)),
        nodes=nodes,
        partners=dict.fromkeys(nodes.values(), "n0"),
        partner_slots=(tuple((slot // 8 * 8 + 48) % world for slot in nodes),),
        partner_addresses={slot: f"10.0.0.{slot // 8}:9472" for slot in range(world)},
    )
    (spec.folder / holders.FOLDER).mkdir()
    holders.write_holders(spec.folder, compared)
    with monkeypatch.context() as patch:
        waiting = Reads(patch)
        assert other.poll(0.0, timed_out=True).begun == {STEP}
    write_entries(spec, [world - 1])
    manifest = first.poll(1.0, timed_out=True).manifest
    with monkeypatch.context() as patch:
        rest = Reads(patch)
        assert other.poll(1.0, timed_out=True).manifest == manifest
        assert usable_sets(root, "j", slot=9).sets[0].shard(9)["file"].startswith("slot-00009")
        found = holders.read_holders(spec.folder, slot=9)
        assert (found.first, found.partner_addresses) == (compared.first, {9: "10.0.0.1:9472"})
    return waiting, rest


def test_a_rank_reads_as_much_in_a_job_of_ten_times_the_size(tmp_path, monkeypatch):
    small, large = (cost_for_one_rank(tmp_path / f"{n}", n, monkeypatch) for n in (100, 1000))
    assert (large[0].files, large[0].names) == (1, 0)
    assert (large[1].files, large[1].names) == (small[1].files, small[1].names)
    assert 0 < large[1].bytes <= 1.25 * small[1].bytes


def test_another_rank_completes_the_snapshot_if_the_first_is_lost(tmp_path):
    spec = spec_of(tmp_path, 20)
    write_entries(spec, range(19))
    lost, other = (CommitWatch(spec, STEP, "emergency") for _ in range(2))
    lost.poll(0.0, timed_out=False)
    write_entries(spec, [19])
    assert other.poll(0.0, timed_out=False).manifest is None
    assert other.poll(work_lease.STALE_SECONDS, timed_out=False).manifest.exists()


def test_a_damaged_index_changes_nothing(tmp_path):
    spec = spec_of(tmp_path, 3)
    write_entries(spec, range(3))
    folder = publish.try_complete(spec, timed_out=False).parent
    (index,) = folder.glob("INDEX.*")
    whole = usable_sets(tmp_path, "j").sets[0]
    text = index.read_bytes()
    for at in range(0, len(text), 7):
        index.write_bytes(text[:at] + bytes([text[at] ^ 1]) + text[at + 1 :])
        (found,) = usable_sets(tmp_path, "j", slot=1).sets
        assert (found.fence, found.shard(1)) == (FENCE, whole.shard(1))


def test_every_byte_of_a_shard_counts_for_its_digest():
    area, label = copy_of(0, 1, 1.0)
    data = bytearray(area.view(label))
    expected = shard_digests(memoryview(data)).whole
    assert shard_matches(memoryview(data), expected)
    for at in range(len(data)):
        data[at] ^= 1
        assert not shard_matches(memoryview(data), expected)
        data[at] ^= 1
    assert not shard_matches(memoryview(data + b"\0"), expected)
    assert not shard_matches(memoryview(data[:-1]), expected)


def test_the_last_holders_of_release_0_1_are_read(tmp_path):
    (tmp_path / "replicas").mkdir()
    (tmp_path / "replicas/last-holders.json").write_text(
        '{"step": 3, "first": [0, 1], "copied": [0, 1], "every": 2, "partners": {"a": "b"}, '
        '"keepers": {"1": "10.0.0.2:9472"}, "copies_key": "ab", "schedule": [0, 0]}'
    )
    found = holders.read_holders(tmp_path, holders.LAST_HOLDERS, slot=1)
    assert (found.copied, found.partner_addresses[1], found.copies_key) == (
        {0, 1},
        "10.0.0.2:9472",
        "ab",
    )


def archive_of(root):
    """Upload the one snapshot in a folder; return the archive and its folder of that step."""
    (snapshot,) = usable_sets(root, "j").sets
    archive = Archive(f"{root}/archive", "j")
    archive.upload_index(snapshot)
    for path in (*snapshot.folder.glob("*.safetensors"), snapshot.manifest_path):
        archive.upload(path)
    return archive, root / "archive/j" / snapshot.folder.name


def test_a_rank_downloads_as_much_in_a_job_of_ten_times_the_size(tmp_path, monkeypatch):
    fetched = {100: 0, 1000: 0}

    class RemoteFile(AbstractBufferedFile):
        def _fetch_range(self, start, end):
            data = Path(self.path).read_bytes()[start:end]
            fetched[world] += len(data)
            return data

    monkeypatch.setattr(LocalFileSystem, "_open", lambda *given, **more: RemoteFile(*given, **more))
    for world in fetched:
        spec = spec_of(tmp_path / f"{world}", world)
        write_entries(spec, range(world))
        publish.try_complete(spec, timed_out=False)
        found = archive_of(spec.root)[0].download_slot(STEP, 50, spec.root)
        assert found.shard(50)["slot"] == 50 and not found.manifest_path.exists()
    assert 0 < fetched[1000] <= 1.25 * fetched[100]


@pytest.mark.parametrize("index", ["whole", "missing", "damaged", "leads outside"])
def test_a_rank_gets_its_archived_shard_whatever_the_index_is(tmp_path, index):
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda slot: save(spec_of(tmp_path, 2), slot), range(2)))
    archive, folder = archive_of(tmp_path)
    (path,) = folder.glob("INDEX.*")
    if index == "missing":
        path.unlink()
    elif index == "damaged":
        path.write_bytes(path.read_bytes()[:-9])
    elif index == "leads outside":
        sealed = (folder / "MANIFEST.json").read_bytes()
        write_index(folder, json.loads(sealed.replace(b'"slot-', b'"../slot-')), sealed)
    found = archive.download_slot(STEP, 1, tmp_path)
    assert why_invalid(found, [1]) is None
    assert found.manifest_path.exists() == (index != "whole")
