"""One rank of a node writes the small files of all, and none is taken for written before it is."""

import errno
import os
import socket
import struct
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from sdk_fakes import until

from outrider.base.system import node_peers
from outrider.sdk.settings import RankIdentity
from outrider.snapshots import StaleFenceError, node_files, raise_fence, replicas
from outrider.snapshots.node_files import Batch, NodeFiles, final_batch
from outrider.snapshots.node_poller import folder_topic
from outrider.snapshots.rank_states import RankStates, proof_of

BATCH = Batch("notes")
HELD = {"3": "same"}


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """No rank is taken for missing, however busy the machine is."""
    monkeypatch.setattr(node_files, "GATHER_SECONDS", 300.0)
    monkeypatch.setattr(node_files, "CONFIRM_SECONDS", 300.0)
    monkeypatch.setattr(node_peers, "_PAUSES_SECONDS", (0.01,) * 10_000)


def node_of(root, ranks=4, **changes):
    return NodeFiles(root=root, job="j", fence=1, slots=range(ranks), **changes)


def note(folder, slot):
    return folder / f"slot-{slot:05d}.note"


def together(slots, work):
    with ThreadPoolExecutor(len(slots)) as pool:
        return list(pool.map(work, slots))


def write_notes(node, slots, batch=BATCH, text=b"of %d"):
    together(slots, lambda slot: node.replacer(batch)(note(node.root, slot), text % slot))


def inodes(folder):
    return {path.stat().st_ino for path in folder.glob("slot-*")}


def test_the_ranks_of_a_node_get_one_file_with_a_name_for_each(tmp_path):
    write_notes(node_of(tmp_path), range(4), text=b"older %d")
    write_notes(node_of(tmp_path), range(4))
    assert [node_files.read(note(tmp_path, slot)) for slot in range(4)] == [
        b"of %d" % slot for slot in range(4)
    ]
    assert len(inodes(tmp_path)) == 1 and len(list(tmp_path.iterdir())) == 4


def test_ranks_at_different_steps_get_one_file_for_each_step(tmp_path):
    folders = [tmp_path / f"step-0000000{step}" for step in (4, 5)]
    for folder in folders:
        folder.mkdir()
    batch = Batch("notes", spans_steps=True)
    paths = [note(folders[slot % 2], slot) for slot in range(4)]
    together(range(4), lambda slot: node_of(tmp_path).add(paths[slot], b"of %d" % slot, batch))
    assert list(map(node_files.read, paths)) == [b"of %d" % slot for slot in range(4)]
    assert [len(inodes(folder)) for folder in folders] == [1, 1]


def test_content_and_earlier_names_are_durable_before_a_name_appears(tmp_path, monkeypatch):
    calls = []
    link = os.link
    monkeypatch.setattr(
        os, "fsync", lambda fd: calls.append("folder" if os.path.isdir(fd) else "file")
    )
    monkeypatch.setattr(os, "link", lambda *paths: (calls.append("link"), link(*paths)))

    def add(slot):
        node_of(tmp_path).add(note(tmp_path, slot), b"entry", BATCH)
        calls.append("returned")

    together(range(4), add)
    assert calls == ["folder", "file", *["link"] * 4, "folder", *["returned"] * 4]


def test_an_added_file_replaces_none(tmp_path):
    note(tmp_path, 1).write_bytes(b"first")
    together(range(2), lambda slot: node_of(tmp_path, 2).add(note(tmp_path, slot), b"new", BATCH))
    assert [node_files.read(note(tmp_path, slot)) for slot in range(2)] == [b"new", b"first"]


@pytest.mark.parametrize(
    "batch",
    [Batch("notes", seconds=0.01), Batch("notes", None, lambda _: True), Batch("notes", {0, 2})],
    ids=["too late", "will not come", "has no file"],
)
def test_a_missing_rank_costs_the_others_no_file(tmp_path, batch):
    write_notes(node_of(tmp_path), [0, 2], batch)
    assert [node_files.read(note(tmp_path, slot)) for slot in (0, 2)] == [b"of 0", b"of 2"]


def test_no_rank_is_waited_for_once_a_state_is_lost(tmp_path):
    def is_asked(_):
        raise AssertionError("the wait continues")

    node = node_of(tmp_path, has_lost_state=lambda: True)
    write_notes(node, [0], Batch("notes", None, is_asked))
    assert node_files.read(note(tmp_path, 0)) == b"of 0"


@pytest.mark.parametrize("fate", ["killed", "stopped"])
def test_a_rank_writes_its_own_file_if_the_collecting_one_fails(tmp_path, monkeypatch, fate):
    monkeypatch.setattr(node_files, "CONFIRM_SECONDS", 0.01 if fate == "stopped" else 300.0)
    host = node_peers.meet(f"{folder_topic(tmp_path)} 1 notes").socket
    with host, ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write_notes, node_of(tmp_path), [1], Batch("notes", seconds=0.01))
        (guest,) = until(lambda: node_peers.accept_guests(host))
        with guest:
            if fate == "killed":
                node_peers.leave(guest)
            writing.result()
    assert note(tmp_path, 1).read_bytes() == b"of 1"


def test_a_stopped_rank_keeps_no_other_from_ending(tmp_path, monkeypatch):
    monkeypatch.setattr(node_files, "END_CONFIRM_SECONDS", 0.01)
    batch = final_batch("notes", lambda _: False)
    assert batch.longest_wait_seconds < 1
    with node_peers.meet(f"{folder_topic(tmp_path)} 1 {batch.name}").socket:
        write_notes(node_of(tmp_path), [1], batch)
    assert note(tmp_path, 1).read_bytes() == b"of 1"


def test_the_file_of_a_rank_that_dies_while_it_sends_is_not_written(tmp_path, monkeypatch):
    listens = threading.Event()
    batch = Batch("notes", None, lambda _: listens.set())
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write_notes, node_of(tmp_path, 3), [0], batch._replace(slots={0, 1}))
        listens.wait()
        with node_peers.meet(f"{folder_topic(tmp_path)} 1 notes").socket as dying:
            name = note(tmp_path, 2).name.encode()
            dying.sendall(struct.pack("<II", len(name), 100) + name + b"half")
            dying.shutdown(socket.SHUT_WR)
        write_notes(node_of(tmp_path, 2), [1])
        writing.result()
    assert sorted(tmp_path.iterdir()) == [note(tmp_path, 0), note(tmp_path, 1)]


def test_every_rank_learns_that_the_storage_is_full(tmp_path, monkeypatch):
    def fsync(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    def write(slot):
        with pytest.raises(OSError, match="No space"):
            node_of(tmp_path).replacer(BATCH)(note(tmp_path, slot), b"lost")

    monkeypatch.setattr(os, "fsync", fsync)
    together(range(4), write)
    assert not list(tmp_path.iterdir())


def test_nothing_is_written_if_a_newer_attempt_has_begun_during_the_wait(tmp_path):
    batch = Batch("notes", None, lambda _: bool(raise_fence(tmp_path, "j", 2)))
    with pytest.raises(StaleFenceError):
        write_notes(node_of(tmp_path), [0], batch)
    assert not inodes(tmp_path)


def test_a_node_file_that_is_cut_or_of_a_later_format_is_not_read(tmp_path):
    write_notes(node_of(tmp_path, 2), range(2))
    path = note(tmp_path, 0)
    whole = path.read_bytes()
    for size in range(len(b"OUTNODE"), len(whole)):
        path.write_bytes(whole[:size])
        with pytest.raises(OSError, match="damaged"):
            node_files.read(path)
    path.write_bytes(whole.replace(b"OUTNODE1", b"OUTNODE2"))
    with pytest.raises(OSError, match="format 2, not 1"):
        node_files.read(path)


def test_records_and_states_are_read_from_node_files_and_from_plain_ones(tmp_path):
    held = {"20": "same"}
    folder = tmp_path / "j"

    def write(slot, **how):
        replicas.record(folder, slot, replicas.StateRecord(20, f"of {slot}"), **how)
        RankStates(folder, slot).publish(20, proof_of(held), {"end": b"of %d" % slot}, **how)

    together(range(2), lambda slot: write(slot, write=node_of(tmp_path, 2).replacer(BATCH)))
    write(2)
    (folder / "replicas/slot-00002.json").write_text('{"held": {"20": "of 2"}}\n')  # as in 0.3.0
    replicas.remove_records(folder, 1)
    for slot in range(3):
        assert replicas.read_last_attempt(folder, slot).held == {20: f"of {slot}"}
        assert RankStates(folder, slot).published(20, held) == {"end": b"of %d" % slot}
    assert len(inodes(folder / "replicas")) == len(inodes(folder / "ranks/step-00000020")) == 2


@pytest.fixture
def states(tmp_path, monkeypatch):
    """Return the small states of four ranks, which have finished the steps 4 and 5."""
    monkeypatch.setenv("OUTRIDER_LOCAL_DIR", str(tmp_path / "memory"))
    ranks = [RankStates(tmp_path / "j", slot) for slot in range(4)]
    for slot, own in enumerate(ranks):
        for step in (4, 5):
            own.write(step, proof_of(HELD), "end", b"%d of %d" % (step, slot))
    yield ranks
    for own in ranks:
        own.close(remove=True)


def test_one_survivor_writes_the_states_of_its_node_in_an_emergency(tmp_path, states, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fsync", lambda fd: os.path.isdir(fd) or synced.append(fd))
    together(states[:3], lambda own: own.publish_node(node_of(tmp_path), range(4, 7)))
    assert len(synced) == 2
    for slot, own in enumerate(states):
        for step in (4, 5):
            assert own.published(step, HELD) == {"end": b"%d of %d" % (step, slot)}


def test_a_survivor_adds_what_it_has_recorded_since_its_node_wrote(tmp_path, states):
    states[0].publish_node(node_of(tmp_path), range(4, 7))
    states[1].write(5, proof_of(HELD), "next", b"later")
    states[1].publish_node(node_of(tmp_path), range(4, 7))
    assert states[1].published(5, HELD) == {"end": b"5 of 1", "next": b"later"}


def test_states_of_one_slot_and_step_from_two_attempts_stay_apart(tmp_path, states):
    earlier = {"0": "another"}
    states[1].write(5, proof_of(earlier), "next", b"earlier")
    states[0].publish_node(node_of(tmp_path), range(4, 7))
    assert states[1].published(5, HELD) == {"end": b"5 of 1"}
    assert states[1].published(5, earlier) == {"next": b"earlier"}


def test_a_survivor_writes_the_states_if_the_one_before_it_is_stopped(
    tmp_path, states, monkeypatch
):
    monkeypatch.setattr(node_files, "GATHER_SECONDS", 0.01)
    (tmp_path / "j").mkdir()
    with node_peers.meet(f"{folder_topic(tmp_path / 'j')} 1 states").socket:
        states[1].publish_node(node_of(tmp_path), range(4, 7))
    assert states[3].published(5, HELD) == {"end": b"5 of 3"}


@pytest.mark.parametrize(
    ("environment", "slots"),
    [
        ({"LOCAL_RANK": "3", "LOCAL_WORLD_SIZE": "8"}, range(8, 16)),
        ({"SLURM_LOCALID": "1", "SLURM_NTASKS_PER_NODE": "2"}, range(10, 12)),
        ({"LOCAL_RANK": "3"}, range(11, 12)),
    ],
)
def test_the_ranks_of_a_node_are_known_from_the_launcher(environment, slots):
    job = {"RANK": "11", "WORLD_SIZE": "32"}
    assert RankIdentity.from_environment(job | environment).node_slots == slots
