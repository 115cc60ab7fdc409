"""How long an agent keeps a job's copies, and whose make room for a job that starts."""

import itertools
import json
import os
from unittest.mock import Mock

import msgspec
import pytest

from collectors.agent.base import removed_areas
from collectors.agent.base.slots import ConnectedRank, NodeSlots
from collectors.agent.copies.partner import PartnerCopies, PartnerSettings
from collectors.agent.copies.partner_store import CopyStore
from collectors.agent.jobs import ranks as ranks_module
from collectors.agent.jobs.ranks import RankManager
from outrider.base.system.clock import ManualClock
from outrider.protocol import area, cells, progress_page
from outrider.protocol.local_socket.launcher import ExitReport
from outrider.protocol.local_socket.rank import RankEvent
from outrider.protocol.wire import Order

COPY_BYTES = 8192
AREA_BYTES = area.area_bytes(COPY_BYTES)
KEPT_SECONDS = 5400.0


class Node:
    """An agent's part for ranks, with real files. No process runs: the test says when ranks end."""

    def __init__(self, folder, monkeypatch):
        monkeypatch.setattr(ranks_module, "open_pidfd", lambda *_: -1)
        monkeypatch.setattr(PartnerCopies, "_start", lambda own: setattr(own, "_process", Mock()))
        self.folder = folder
        self.clock = ManualClock(0.0)
        self.launchers = set()
        self.pids = itertools.count(1 << 23)
        self.waiting = []
        (folder / "slots").mkdir()

    def start(self, areas=100):
        """Start an agent whose ranks, and whose partner, each have room for so many areas."""
        settings = PartnerSettings(
            address="127.0.0.1",
            port=1,
            keys=(),
            slots=str(self.folder / "slots"),
            folder=str(self.folder / "partner"),
            bytes_per_second=0,
            bytes_max=areas * area.area_bytes(COPY_BYTES + COPY_BYTES // 16),
        )
        self.store = CopyStore(settings)
        self.partner = PartnerCopies(settings, {}.get)
        self.partner.start()
        self.table = NodeSlots(self.folder / "slots", "b", areas * AREA_BYTES + area.HEAD_BYTES)
        loop = Mock(clock=self.clock, post=lambda callback: callback())
        loop.call_later = lambda _, callback: self.waiting.append(callback)
        self.ranks = RankManager(
            loop=loop,
            node="n1",
            boot="b",
            table=self.table,
            emit=Mock(),
            step_seconds=0.0,
            launchers=lambda: len(self.launchers),
            partner=self.partner,
            on_change=Mock(),
            has_process=lambda job: job.removesuffix(".user-0") in self.launchers,
            kept_seconds=KEPT_SECONDS,
        )
        return self

    def rank(self, job, slot=0, **fields):
        fields = {"copy_bytes": COPY_BYTES, "uid": os.getuid(), "pid": next(self.pids)} | fields
        return ConnectedRank(job=job, slot=slot, rank=slot, **fields)

    def hello(self, rank):
        """Return the agent's answer."""
        connection = Mock()
        self.ranks.on_rank_hello(rank, connection)
        while not connection.reply.called:
            self.settle()
            self.waiting.pop()()
        return json.loads(connection.reply.call_args.args[0])

    def slot(self, job, number=0):
        return next(slot for slot in self.table if (slot.rank.job, slot.rank.slot) == (job, number))

    def train(self, job, **fields):
        """Start a rank that finishes a step, copies it, and has a partner's copy kept here."""
        rank = self.rank(job, **fields)
        answer = self.hello(rank)
        self.finish_step(job, rank.slot)
        self.keep(msgspec.structs.replace(rank, slot=rank.slot + 8, rank=rank.slot + 8))
        return answer

    def finish_step(self, job, number=0):
        slot = self.slot(job, number)
        page = progress_page.ProgressWriter(progress_page.open_progress_page(slot.progress))
        page.begin(0, 1)
        page.end(0, 1, 2, (0.0,) * 7)
        label = area.Label(half=0, state="whole", attempt=slot.rank.attempt, step=0)
        area.CopyArea.open(slot.copy).set_label(label)
        self.ranks.poll()

    def keep(self, rank):
        return self.store.keep(rank, 0, COPY_BYTES, lambda _: "digest")

    def end(self, job, farewell="none", code=-9, number=0):
        slot = self.slot(job, number)
        side = progress_page.SideWriter(progress_page.open_progress_page(slot.progress))
        side.write(cells.SideCell(farewell=farewell))
        self.ranks._on_exit(slot, None)
        rank = slot.rank
        report = ExitReport(job=job, attempt=rank.attempt, rank=number, code=code, pid=rank.pid)
        self.ranks.on_exit_report(report, rank.job_user)

    def settle(self):
        self.store.unmap_removed()
        self.table.removed.free(wait=True)
        for thread in self.table.removed._threads:
            thread.join()

    def held(self, after_seconds=0.0):
        """Return the jobs that have copies here after an upkeep now, and one some time later."""
        for seconds in (0.0, after_seconds):
            self.clock.advance(seconds)
            self.ranks.copies.free_unneeded()
        self.settle()
        own = {slot.rank.job for slot in self.table}
        assert own == {rank.job for rank, _ in self.partner.kept()}, "both kinds go together"
        assert len(list(self.folder.glob("*/*.copy"))) == len(self.table) + len(self.partner.kept())
        return own


@pytest.fixture
def node(tmp_path, monkeypatch):
    made = Node(tmp_path, monkeypatch)
    yield made
    for slot in made.table:
        made.table.drop(slot)


def test_the_copies_of_a_finished_job_are_freed_when_its_launcher_has_left(node):
    node.start().train("a")
    node.launchers.add("a")
    node.end("a", "end", 0)
    assert node.held() == {"a"}, "a rank on another node may still fail"
    node.launchers.clear()
    assert node.held() == set()
    assert not node.table.removed.files(), "their memory is released"


@pytest.mark.parametrize(
    ("states", "held"), [(["failed"], {"a"}), (["staged"], {"a"}), (["failed", "committed"], set())]
)
def test_the_copies_of_a_closed_run_stay_if_its_last_step_is_not_on_disk(node, states, held):
    node.start().train("a")
    for state in states:
        event = RankEvent(kind="snapshot", value=0, data={"state": state, "cause": "final"})
        node.ranks.on_rank_event(node.slot("a").rank, event)
    node.end("a", "end", 0)
    assert node.held(KEPT_SECONDS - 1) == held
    assert bool(node.hello(node.rank("a", attempt=2))["previous"]) == bool(held)


@pytest.mark.parametrize(("farewell", "code"), [("none", -9), ("sigterm", 143), ("end", 1)])
@pytest.mark.parametrize("launchers", [(), ("a",)])
def test_the_copies_of_a_failed_job_stay_for_as_long_as_it_may_wait(
    node, farewell, code, launchers
):
    node.start().train("a")
    node.launchers.update(launchers)
    assert node.held(10 * KEPT_SECONDS) == {"a"}
    node.end("a", farewell, code)
    assert node.held(KEPT_SECONDS - 1) == {"a"}
    assert node.held(1) == set()
    assert node.hello(node.rank("a", attempt=2))["gone"] == "expired"


def test_the_oldest_job_that_has_left_makes_room_and_no_other(node):
    node.start(areas=3)
    for job in "abc":
        node.train(job)
    node.end("b")
    node.held(5.0)
    node.end("a")
    assert node.train("d")["ok"]
    assert node.held() == {"a", "c", "d"}
    assert node.ranks.copies.why_gone(node.rank("b", attempt=2)) == "evicted"


@pytest.mark.parametrize("is_running", [True, False], ids=["trains", "restarts"])
def test_a_job_on_the_node_is_never_evicted_and_the_next_gets_room_later(node, is_running):
    node.start(areas=1).train("a")
    node.launchers.add("a")
    if not is_running:
        node.end("a")
    rank = node.rank("b")
    assert "copies_bytes_max" in node.hello(rank)["error"]
    assert node.hello(msgspec.structs.replace(rank, copy_bytes=0))["ok"]
    assert not node.hello(rank)["ok"] and node.slot("b").rank.copy_bytes == 0
    if is_running:
        node.end("a")
    node.launchers.clear()
    assert node.hello(rank)["ok"] and node.slot("b").rank.copy_bytes == COPY_BYTES


def test_a_new_submission_of_the_same_name_evicts_the_last_one(node):
    node.start(areas=1).train("a", launch="1")
    node.end("a")
    node.launchers.add("a")
    answer = node.hello(node.rank("a", slot=1, launch="2"))
    assert answer["ok"] and "gone" not in answer


def test_a_partners_copy_evicts_a_job_that_has_left(node):
    node.start(areas=1).train("a")
    node.end("a")
    with pytest.raises(OSError, match="no room"):
        node.keep(node.rank("b"))
    node.ranks.poll()
    node.settle()
    assert node.keep(node.rank("b"))


def test_a_job_that_has_left_gives_way_to_one_that_only_needs_the_memory(node, monkeypatch):
    node.start().train("a")
    node.train("b")
    node.end("a")
    monkeypatch.setattr(NodeSlots, "free_bytes", lambda _: AREA_BYTES - 1)
    assert node.held() == {"b"}


@pytest.mark.parametrize("failures", [1, 2], ids=["restart", "another before its first step"])
def test_the_last_attempts_copies_never_make_room_for_the_next(node, failures):
    node.start(areas=1).train("a")
    node.launchers.add("a")
    for attempt in range(2, 2 + failures):
        node.end("a")
        rank = node.rank("a", attempt=attempt)
        assert not node.hello(rank)["ok"]
        previous = node.hello(msgspec.structs.replace(rank, copy_bytes=0))["previous"]
        assert area.CopyArea.open(previous).steps() == (0, -1)
    node.finish_step("a")
    node.settle()
    assert node.hello(rank)["ok"] and node.table.size_bytes() == AREA_BYTES


def test_an_attempt_that_never_trained_gives_its_area_to_the_next(node):
    node.start(areas=2).train("a")
    node.launchers.add("a")
    for attempt in (2, 3):
        node.end("a")
        previous = node.hello(node.rank("a", attempt=attempt))["previous"]
        assert area.CopyArea.open(previous).whole()[0].attempt == 1


def test_slots_that_moved_away_are_freed_when_the_job_trains_again(node):
    node.start().train("a", slot=1)
    node.end("a", number=1)
    node.hello(node.rank("a", attempt=2))
    assert node.held() == {"a"} and len(node.table) == 2
    node.finish_step("a")
    node.ranks.copies.free_unneeded()
    assert len(node.table) == 1 and not node.partner.kept()


def test_the_next_attempt_learns_that_the_site_had_its_copies_discarded(node):
    node.start().train("a")
    node.ranks.execute(Order(number=1, id="o", order="drop", job="a", attempt=1))
    assert not node.partner.kept()
    node.end("a")
    answer = node.train("a", attempt=2)
    assert (answer["previous"], answer["gone"]) == ("", "discarded")
    node.end("a")
    assert "gone" not in node.hello(node.rank("a", attempt=3))


def test_copies_that_are_being_written_are_not_evicted(node, monkeypatch):
    node.start(areas=1).train("a")
    node.end("a")
    writing = [(node.slot("a").rank, Mock())]
    monkeypatch.setattr(ranks_module.LostRankWriter, "running", lambda _: writing)
    assert not node.hello(node.rank("b"))["ok"]
    assert node.held(2 * KEPT_SECONDS) == {"a"}


def test_a_freed_area_that_stays_open_does_not_hold_up_the_next_eviction(node, monkeypatch):
    monkeypatch.setattr(removed_areas, "UNMAP_SECONDS", 0.0)
    node.start(areas=1).train("a")
    with node.partner.kept()[0][1].open("rb"):
        node.end("a", "end", 0)
        node.held()
        node.train("b")
        node.end("b")
        node.settle()
        assert node.ranks.copies.make_room(node.rank("c")) and not list(node.table)


def test_a_restarted_agent_hands_out_the_copies_that_it_keeps_for_a_partner(node):
    node.start().keep(node.rank("a"))
    node.start().partner._process = None
    node.ranks.adopt()
    assert node.partner._process is not None
