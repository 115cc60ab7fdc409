"""Copies of ranks' states on a second node: sent whole, checked, written if the rank is lost."""

import contextlib
import json
import os
import socket
import struct
import subprocess
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest.mock import Mock
from urllib.parse import parse_qs, urlsplit

import msgspec
import pytest
from support.launchers import SECONDS
from support.time_limits import NEVER_SECONDS

from collectors.agent.base.slots import ConnectedRank, NodeSlots
from collectors.agent.copies import partner_sender, partner_store
from collectors.agent.copies.partner import PartnerCopies, PartnerSettings
from collectors.agent.copies.partner_copies import (
    UNPROVEN_MAX,
    CopyHeader,
    CopyReceiver,
    CopySender,
)
from collectors.agent.copies.partner_store import CopyStore
from outrider.config.witness import Member
from outrider.protocol import area
from outrider.protocol.credentials import issue_credential
from outrider.snapshots.copy_wire import (
    NONCE_BYTES,
    NoAnswerError,
    fetch_copy,
    receive,
    receive_header,
    receive_into,
    send_header,
)
from outrider.snapshots.digest import digest, digest_kind

KEY = b"k" * 16


def settings(folder, key=KEY, port=0, credential=None, members=(), bytes_max=0):
    for name in ("slots", "partner"):
        (folder / name).mkdir(parents=True, exist_ok=True)
    return PartnerSettings(
        address="127.0.0.1",
        port=port,
        keys=(key,),
        slots=str(folder / "slots"),
        folder=str(folder / "partner"),
        bytes_per_second=0,
        credential=credential,
        members=members,
        bytes_max=bytes_max,
    )


RUNNING = []


def start_receiver(receiver):
    thread = threading.Thread(target=receiver.run, daemon=True)
    thread.start()
    RUNNING.append((receiver, thread))


@pytest.fixture(autouse=True)
def slow_peers_are_awaited(monkeypatch):
    for module in ("partner_copies", "partner_sender"):
        monkeypatch.setattr(f"collectors.agent.copies.{module}.KEY_SECONDS", NEVER_SECONDS)
    monkeypatch.setattr("outrider.snapshots.copy_wire.ANSWER_SECONDS", SECONDS)
    monkeypatch.setattr(fetch_copy, "__defaults__", (SECONDS,))


@pytest.fixture(autouse=True)
def receivers_end_with_their_test():
    """Stop the receivers, whose tidying would fail later tests that change the user."""
    yield
    while RUNNING:
        receiver, thread = RUNNING.pop()
        receiver.stop()
        thread.join(120)
        assert not thread.is_alive()


class Pair:
    """A rank's node and its partner."""

    def __init__(self, folder, key=KEY, own=(None, None), members=(), bytes_max=0):
        receiver = CopyReceiver(settings(folder / "n2", credential=own[1], bytes_max=bytes_max))
        start_receiver(receiver)
        self.port = receiver.port
        self.sender = CopySender(settings(folder / "n1", key, credential=own[0], members=members))
        self.partner = PartnerCopies(settings(folder / "n2"), {}.get)
        self.rank = ConnectedRank(
            job="j",
            slot=3,
            rank=3,
            partner=f"127.0.0.1:{receiver.port}#n2",
            copies_key="ab12",
            copy_bytes=5000,
        )
        path = folder / "n1/slots/j.3.1.copy"
        area.create(path, copy_bytes=5000)
        self.area = area.CopyArea.open(path)
        path.with_suffix(".json").write_bytes(msgspec.json.encode(self.rank))

    def copy(self, step, body, cause=area.EACH_STEP):
        half = self.area.spare()
        label = area.Label(half=half, state="whole", step=step, length=len(body), cause=cause)
        start = self.area.start(half)
        self.area.memory[start : start + len(body)] = body
        self.area.set_label(label)

    def kept(self):
        """Return step -> bytes of the copies at the partner."""
        found = {}
        for rank, path in self.partner.kept("j"):
            assert rank == self.rank
            kept = area.CopyArea.open(path)
            found |= {label.step: bytes(kept.view(label)) for label in kept.whole()}
        return found


def keep(store, user, body):
    def fill(target):
        target[:] = body
        return digest(body)

    rank = ConnectedRank(job="j", slot=3, rank=3, uid=user, copies_key=f"key{user}")
    assert store.keep(rank, 1, len(body), fill)
    return store.path(rank)


def test_two_users_jobs_of_one_name_keep_their_copies_at_a_partner(tmp_path):
    store = CopyStore(settings(tmp_path))
    bodies = {61001: b"first", 61002: b"other"}
    for user, body in bodies.items():
        keep(store, user, body)
    found = {}
    for rank, path in PartnerCopies(settings(tmp_path), {}.get).kept("j"):
        kept = area.CopyArea.open(path)
        found[rank.uid] = bytes(kept.view(kept.whole()[0]))
    assert found == bodies


def test_a_copy_that_was_kept_without_its_user_is_taken_over(tmp_path):
    path = keep(CopyStore(settings(tmp_path)), 61001, b"first")
    files = sorted(path.parent.iterdir())
    for file in files:
        file.rename(file.with_stem("j.3"))
    CopyStore(settings(tmp_path))
    assert sorted(path.parent.iterdir()) == files


def test_the_slots_are_read_again_only_when_their_folder_has_changed(tmp_path, monkeypatch):
    pair = Pair(tmp_path)
    slots = tmp_path / "n1/slots"
    os.utime(slots, (1000, 1000))
    assert pair.sender.send_new() == 0
    listed, glob = [], type(slots).glob
    with monkeypatch.context() as patch:  # the threads of receivers list other folders meanwhile
        patch.setattr(type(slots), "glob", lambda at, name: listed.append(at) or glob(at, name))
        assert pair.sender.send_new() == 0
    assert slots not in listed
    (slots / "j.3.1.json").unlink()
    pair.copy(4, b"state")
    assert pair.sender.send_new() == 0


def test_the_partner_keeps_the_last_two_copies(tmp_path):
    pair = Pair(tmp_path)
    assert pair.sender.send_new() == 0, "there is no copy yet"
    for step in (4, 5, 6):
        pair.copy(step, b"state %d " % step * 500)
        assert pair.sender.send_new() == 1
        assert pair.sender.send_new() == 0, "each copy is sent once"
    assert pair.kept() == {5: b"state 5 " * 500, 6: b"state 6 " * 500}


@pytest.mark.parametrize("start", [{"launch": "0"}, {"attempt": 0}])
def test_the_slot_of_an_earlier_start_is_not_sent(tmp_path, start):
    pair = Pair(tmp_path)
    pair.copy(4, b"state")
    stale = msgspec.structs.replace(pair.rank, slot=1, rank=1, start_ticks=-1, **start)
    slots = tmp_path / "n1/slots"
    (slots / "j.1.1.copy").write_bytes((slots / "j.3.1.copy").read_bytes())
    (slots / "j.1.1.json").write_bytes(msgspec.json.encode(stale))
    assert pair.sender.send_new() == 1
    assert pair.kept() == {4: b"state"}


def test_the_rank_learns_that_its_partner_refuses_copies_until_it_takes_one(tmp_path, monkeypatch):
    monkeypatch.setattr(partner_sender, "RETRY_SECONDS", 0.0)
    pair = Pair(tmp_path)
    pair.copy(4, b"state")
    with monkeypatch.context() as patch:
        patch.setattr(partner_store, "free_bytes", lambda: 0)
        assert pair.sender.send_new() == 0
    assert pair.area.refusing_node == "n2"
    assert pair.sender.send_new() == 1
    assert pair.area.refusing_node == ""


def test_a_fetch_tells_a_node_that_is_down_from_one_that_is_late():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        place = f"127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(NoAnswerError) as late:
            fetch_copy(place, "ab12", "j", 3, range(9), seconds=0.01)
    with pytest.raises(NoAnswerError) as down:
        fetch_copy(place, "ab12", "j", 3, range(9))
    assert late.value.is_listening and not down.value.is_listening


def test_a_partner_whose_agent_restarts_is_tried_again_soon(tmp_path, monkeypatch):
    pair = Pair(tmp_path)
    pair.copy(4, b"state")
    clock = Mock(wraps=time, monotonic=Mock(return_value=0.0))
    monkeypatch.setattr(partner_sender, "time", clock)
    with monkeypatch.context() as patch:
        patch.setattr(socket, "create_connection", Mock(side_effect=ConnectionRefusedError))
        assert pair.sender.send_new() == 0
    clock.monotonic.return_value = 0.2
    assert pair.sender.send_new() == 1


def test_each_of_two_partners_gets_the_copies_whatever_the_other_does(tmp_path, monkeypatch):
    pair, other = Pair(tmp_path), Pair(tmp_path / "other")
    pair.rank = other.rank = msgspec.structs.replace(pair.rank, second_partner=other.rank.partner)
    (tmp_path / "n1/slots/j.3.1.json").write_bytes(msgspec.json.encode(pair.rank))
    pair.copy(4, b"state 4")
    assert [pair.sender.send_new(), pair.sender.send_new()] == [2, 0]
    connect = socket.create_connection

    def refused_by_the_first(address, seconds):
        if address[1] == pair.port:
            raise ConnectionRefusedError
        return connect(address, seconds)

    monkeypatch.setattr(socket, "create_connection", refused_by_the_first)
    pair.copy(5, b"state 5")
    assert pair.sender.send_new() == 1
    assert pair.kept() == {4: b"state 4"}
    assert other.kept() == {4: b"state 4", 5: b"state 5"}


def test_hands_a_copy_back_for_the_key_of_its_attempt_only(tmp_path):
    pair = Pair(tmp_path)
    for step in (4, 5):
        pair.copy(step, b"state %d" % step)
        pair.sender.send_new()
    place = pair.rank.partner.partition("#")[0]
    found = [fetch_copy(place, "ab12", "j", 3, range(end)) for end in (9, 5, 4)]
    assert found == [b"state 5", b"state 4", None]
    for key, job in (("", "j"), (KEY.decode(), "j"), ("ab12", "../partner/j")):
        with pytest.raises(OSError, match="closed"):
            fetch_copy(place, key, job, 3, range(9))
    assert not any(path.stat().st_mode & 0o077 for path in pair.partner.folder.iterdir())
    kept = area.CopyArea.open(pair.partner.kept("j")[0][1])
    kept.view(kept.whole()[0])[0] ^= 1
    with pytest.raises(OSError, match="damaged"):
        fetch_copy(place, "ab12", "j", 3, range(9))


@pytest.mark.parametrize("later_attempts", [0, 1, 2])
def test_hands_out_the_copy_of_its_own_rank_until_that_is_discarded(tmp_path, later_attempts):
    receiver = CopyReceiver(settings(tmp_path))
    start_receiver(receiver)
    table = NodeSlots(tmp_path / "slots", "boot")
    rank = ConnectedRank(job="j", launch="7", slot=3, rank=3, copy_bytes=5000, copies_key="ab12")
    table.assign(rank, Mock())
    (slot,) = table
    copies = area.CopyArea.open(slot.copy)
    label = area.Label(half=0, state="whole", attempt=1, step=9, length=5, cause="stall")
    copies.view(label)[:] = b"state"
    copies.set_label(label)
    for attempt in range(2, 2 + later_attempts):  # they fail before their first step
        table.assign(msgspec.structs.replace(rank, attempt=attempt, copies_key=""), Mock())
    (slot,) = table
    slot.ended = True
    assert slot.has_copy_to_fetch()

    def fetch(key):
        return fetch_copy(f"127.0.0.1:{receiver.port}", key, "j", 3, range(20), 60.0)

    assert fetch("ab12") == b"state"
    for key in ("", "cd34"):
        with pytest.raises(OSError):
            fetch(key)
    table.disown("j", 1)
    with pytest.raises(OSError):
        fetch("ab12")
    assert not slot.has_copy_to_fetch()


def test_keeps_no_copies_of_other_nodes_without_free_memory(tmp_path, monkeypatch):
    monkeypatch.setattr("collectors.agent.copies.partner_store.free_bytes", lambda: 20_000)
    pair = Pair(tmp_path)
    pair.copy(4, b"x")
    assert not pair.sender.send_new()
    assert pair.partner.metric_values()["partner_copies_bytes"] == 0


@pytest.mark.parametrize(("limit", "used"), [(12_288, 12_288), (12_287, 0)])
def test_keeps_copies_of_other_nodes_up_to_a_limit(tmp_path, limit, used):
    pair = Pair(tmp_path, bytes_max=limit)
    pair.copy(4, b"x")
    assert pair.sender.send_new() == bool(used)
    assert pair.partner.metric_values()["partner_copies_bytes"] == used


@pytest.mark.parametrize(
    ("attempt", "limit", "areas"),
    [(2, 0, 2), (1, 0, 1), (2, 20_000, 1), (2, 10_000, 0)],
    ids=["restart", "new job", "room for one", "no room"],
)
def test_a_restarted_rank_gets_a_new_area_only_if_it_fits_beside_the_last(
    tmp_path, attempt, limit, areas
):
    table = NodeSlots(tmp_path, "", limit)
    reasons = []
    for pid, number in enumerate((1, attempt)):
        rank = ConnectedRank(
            job="j", slot=0, rank=0, attempt=number, pid=pid, copy_bytes=1, uid=os.getuid()
        )
        table.assign(rank, lambda _, reason: reasons.append(reason))
        for slot in table:
            area.CopyArea.open(slot.copy).set_label(area.Label(half=0, state="whole"))
    assert table.size_bytes() == areas * 12_288
    assert len([*tmp_path.glob("*.copy"), *tmp_path.glob("*.previous")]) == areas
    assert ("copies_bytes_max" in reasons[1]) is bool(limit)
    for slot in table:
        table.drop(slot)
    assert not list(tmp_path.iterdir())


def test_sends_only_copies_that_are_made_after_each_step(tmp_path):
    pair = Pair(tmp_path)
    pair.copy(4, b"x", cause="stall")
    assert pair.sender.send_new() == 0


def test_refuses_copies_of_another_cluster(tmp_path):
    pair = Pair(tmp_path, key=b"other" * 4)
    pair.copy(4, b"x")
    assert pair.sender.send_new() == 0
    assert pair.kept() == {}


def test_keeps_the_older_copy_if_a_newer_one_arrives_damaged(tmp_path, monkeypatch):
    pair = Pair(tmp_path)
    pair.copy(4, b"good")
    assert pair.sender.send_new() == 1

    def damaging(connection, target):
        receive_into(connection, target)
        target[0] ^= 1

    monkeypatch.setattr("collectors.agent.copies.partner_copies.receive_into", damaging)
    pair.copy(5, b"evil")
    assert pair.sender.send_new() == 0
    assert pair.kept() == {4: b"good"}


def test_does_not_send_a_copy_that_the_rank_replaces_meanwhile(tmp_path, monkeypatch):
    pair = Pair(tmp_path)
    pair.copy(4, b"x" * 4000)
    read = area.read_labels
    calls = []

    def replaced(descriptor):
        calls.append(descriptor)
        return read(descriptor) if len(calls) == 1 else []

    monkeypatch.setattr("collectors.agent.copies.partner_copies.area.read_labels", replaced)
    assert pair.sender.send_new() == 0
    assert pair.kept() == {}


@pytest.mark.parametrize("steps", [range(3, 14), range(2, 16, 3)], ids=["each", "accumulation"])
def test_a_slow_path_sends_agreed_steps_from_copies_that_the_node_holds(tmp_path, steps):
    pair = Pair(tmp_path)
    home = CopyReceiver(settings(tmp_path / "n1"))
    start_receiver(home)
    pair.area.set_send_every(4)
    for step in steps:
        pair.copy(step, b"state %02d" % step)
        for thread in pair.sender.hold_new():
            thread.join()
        if step % 2:  # by now the rank may have replaced the copy that is sent
            pair.sender.send_new()
    pair.sender.send_new()
    agreed = [8, 12] if steps.step == 1 else [8, 14]
    assert pair.kept() == {step: b"state %02d" % step for step in agreed}
    assert pair.area.sent_step == agreed[-1]
    for step in agreed:
        held = fetch_copy(f"127.0.0.1:{home.port}", "ab12", "j", 3, range(step + 1))
        assert held == b"state %02d" % step


@pytest.mark.parametrize(
    ("has_terms", "bytes_max", "thinned"), [(True, 0, False), (False, 0, True), (True, 1, True)]
)
def test_local_copies_wait_for_the_network_only_if_they_cannot_be_held(
    tmp_path, has_terms, bytes_max, thinned
):
    pair = Pair(tmp_path)
    slow = settings(tmp_path / "n1", bytes_max=bytes_max)
    sender = CopySender(msgspec.structs.replace(slow, bytes_per_second=50_000))
    if has_terms:
        pair.area.set_send_every(0)
    pair.copy(4, b"x" * 5000)
    assert pair.area.sent_step == -1
    assert sender.send_new() == 1
    assert pair.area.sent_step == 4
    assert pair.area.round_seconds >= 0.099
    assert pair.area.transfer_seconds == (pair.area.round_seconds if thinned else 0)


def test_a_rank_without_xxhash_gets_a_copy_with_a_digest_that_it_can_check(tmp_path):
    pair = Pair(tmp_path)
    pair.copy(4, b"state")
    pair.sender.send_new()
    with socket.create_connection(("127.0.0.1", pair.port)) as connection:
        nonce = receive(connection, NONCE_BYTES)
        request = {"fetch": "j", "slot": 3, "first": 0, "last": 9}
        send_header(connection, b"ab12", nonce, json.dumps(request).encode())
        header = receive_header(connection)
        assert header.is_signed(b"ab12", nonce) and receive(connection, 5) == b"state"
    assert json.loads(header.body)["digest"] == digest(memoryview(b"state"), "blake2b_128")


@pytest.mark.parametrize("port", [0, 9472])
def test_starts_the_process_for_known_nodes_only(tmp_path, port):
    partner = PartnerCopies(settings(tmp_path, port=port), {"n2": "10.0.0.2"}.get)
    assert partner.resolve("") == partner.resolve("n9") == ""
    if port == 0:
        assert partner.resolve("n2") == ""
    assert json.dumps(partner.kept("j")) == "[]"


class KeyServer(BaseHTTPRequestHandler):
    """A witness that gives n1 the key for copies of rank 3, as long as it asks for them."""

    def do_GET(self):
        asked = parse_qs(urlsplit(self.path).query)
        known = asked == {"node": ["n2"], "job": ["j"], "rank": ["3"]}
        known = known and self.headers["Authorization"] == f"Bearer {N1.token}"
        self.send_response(200 if known else 403)
        self.end_headers()
        self.wfile.write(json.dumps({"key": N2.copy_key("n1", "j", 3).hex()}).encode())

    def log_message(self, *_):
        pass


N1, N2, N9 = (issue_credential(KEY, node, 1) for node in ("n1", "n2", "n9"))


@pytest.fixture
def witness():
    with ThreadingHTTPServer(("127.0.0.1", 0), KeyServer) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield Member(name="w1", http_port=server.server_port, heartbeat_port=1)
        server.shutdown()
        thread.join()


@pytest.mark.parametrize(
    ("credential", "rank", "kept"), [(N1, 3, {4: b"state"}), (N9, 3, {}), (N1, 4, {})]
)
def test_a_node_sends_copies_of_its_own_ranks_only(tmp_path, witness, credential, rank, kept):
    pair = Pair(tmp_path, own=(credential, N2), members=(witness,))
    pair.rank = msgspec.structs.replace(pair.rank, rank=rank)
    (tmp_path / "n1/slots/j.3.1.json").write_bytes(msgspec.json.encode(pair.rank))
    pair.copy(4, b"state")
    assert pair.sender.send_new() == len(kept)
    assert pair.kept() == kept


@pytest.mark.parametrize("disowned_in", [None, 1, 2])
def test_a_new_agent_knows_which_copies_a_later_attempt_may_have(tmp_path, disowned_in):
    for attempt in (1, 2, 3):
        table = NodeSlots(tmp_path, "")
        table.adopt()
        rank = ConnectedRank(job="j", slot=0, rank=0, attempt=attempt, copy_bytes=1)
        table.assign(rank, lambda *_: None)
        (slot,) = table
        assert bool(slot.previous_bytes) is (1 < attempt <= (disowned_in or 3))
        if attempt == 1:
            area.CopyArea.open(slot.copy).set_label(area.Label(half=0, state="whole"))
        if attempt == disowned_in:
            table.disown("j", attempt)


@pytest.mark.parametrize("room", [5000, 1 << 20, (1 << 64) - 1])
@pytest.mark.parametrize("length", [0, 1, 1 << 20])
def test_a_forged_area_neither_stops_other_jobs_nor_fills_memory(tmp_path, room, length):
    pair = Pair(tmp_path)
    path = tmp_path / "n1/slots/a.copy"
    area.create(path, copy_bytes=1 << 20)
    forged = area.CopyArea.open(path)
    forged.set_label(area.Label(half=1, state="whole", step=1, length=length, cause=area.EACH_STEP))
    struct.pack_into("<Q", forged.memory, 16, room)
    refused = msgspec.structs.replace(pair.rank, job="a", snapshots="x" * 70_000)
    path.with_suffix(".json").write_bytes(msgspec.json.encode(refused))
    pair.sender.send_new()
    assert all(path.stat().st_size <= 5000 for path in (tmp_path / "n1/partner").iterdir())
    pair.copy(4, b"state")
    pair.sender.send_new()
    assert pair.kept() == {4: b"state"}


def test_connections_without_a_key_do_not_block_the_port(tmp_path):
    pair = Pair(tmp_path)
    with contextlib.ExitStack() as opened:
        idle = []
        for _ in range(UNPROVEN_MAX + 1):
            idle.append(
                opened.enter_context(socket.create_connection(("127.0.0.1", pair.port), SECONDS))
            )
            receive(idle[-1], NONCE_BYTES)
        assert idle[0].recv(1) == b""
        pair.copy(4, b"state")
        assert pair.sender.send_new() == 1
        assert fetch_copy(f"127.0.0.1:{pair.port}", "ab12", "j", 3, range(9)) == b"state"


def test_a_node_writes_only_its_own_slots_and_its_part_of_the_memory(tmp_path, monkeypatch):
    pair = Pair(tmp_path, own=(N1, N2))
    blocks = os.statvfs_result((4096, 4096, 12, 12, 12, 0, 0, 0, 0, 255))  # four areas
    monkeypatch.setattr(os, "statvfs", lambda _: blocks)

    def is_kept(sender, rank, slot):
        identity = ConnectedRank(job="j", slot=slot, rank=rank)
        header = CopyHeader(rank=identity, step=1, streamed=1, digest=digest_kind(), sender=sender)
        with (
            socket.create_connection(("127.0.0.1", pair.port)) as connection,
            contextlib.suppress(OSError),
        ):
            nonce = receive(connection, NONCE_BYTES)
            key = N2.copy_key(sender, "j", rank)
            send_header(connection, key, nonce, msgspec.json.encode(header))
            if connection.recv(1) != b"2":
                return False
            connection.sendall(b"x")
            send_header(connection, key, nonce, digest(memoryview(b"x")).encode())
            return connection.recv(1) == b"1"
        return False

    assert not is_kept("n1", 0, 5)
    assert [is_kept("n1", rank, rank) for rank in (0, 1, 2, 0)] == [True, True, False, True]
    assert is_kept("n9", 3, 3)
    assert [rank.slot for rank, _ in pair.partner.kept("j")] == [0, 1, 3]


@pytest.mark.parametrize("options", [[], ["--keep-size"]])
@pytest.mark.parametrize("attempts", [(), (2,), (1,)], ids=["current", "previous", "replaced"])
def test_an_enlarged_area_is_cut_back(tmp_path, options, attempts):
    table = NodeSlots(tmp_path, "")
    rank = ConnectedRank(job="j", slot=0, rank=0, copy_bytes=1, uid=os.getuid() + 1)
    table.assign(rank, lambda *_: None)
    (slot,) = table
    area.CopyArea.open(slot.copy).set_label(area.Label(half=0, state="whole"))
    with slot.copy.open("r+b") as file:
        subprocess.run(["fallocate", *options, "--length=8M", slot.copy], check=True)
        for attempt in attempts:
            table.assign(msgspec.structs.replace(rank, attempt=attempt, pid=1), lambda *_: None)
        table.reclaim()
        table._cutter.join()
        assert os.fstat(file.fileno()).st_blocks * 512 < 4 << 20
        assert area.CopyArea.open(file.raw).whole()
