"""What the agent reports of snapshots that take long, and of ranks that attach again."""

import errno
import queue
from pathlib import Path
from unittest.mock import Mock

import pytest

from collectors.agent.base.slots import RESERVE_NOW_BYTES, ConnectedRank, NodeSlots, Slot
from collectors.agent.jobs.lost_ranks import LostRankWriter
from collectors.agent.jobs.ranks import ProgressReporter, RankManager
from collectors.agent.jobs.snapshot_progress import SnapshotProgress
from outrider.base.system.clock import ManualClock
from outrider.protocol.area import EACH_STEP
from outrider.protocol.cells import SideCell, TrainerCell
from outrider.protocol.wire import Order
from outrider.signals import Signal


def test_passes_on_one_report_a_second_for_each_job_and_the_last_one() -> None:
    sent: list[Signal] = []
    progress = SnapshotProgress(sent.append)
    for eighth in range(20):
        for job in ("a", "b"):
            progress.add(Signal(t=eighth / 8, kind="snapshot", job=job, rank=eighth % 8))
    for now in (2.5, 3.0, 4.0, 5.0):
        progress.flush(now)
    assert [signal.t for signal in sent if signal.job == "a"] == [0.0, 1.0, 2.0, 19 / 8]
    assert len(sent) == 8


def test_a_rank_that_needs_the_disk_is_not_hidden_by_its_neighbours() -> None:
    sent: list[Signal] = []
    progress = SnapshotProgress(sent.append)
    for rank in range(8):
        data = {} if rank == 3 else {"in_memory": True}
        progress.add(Signal(t=rank / 10, kind="snapshot", job="a", rank=rank, data=data))
    progress.flush(1.0)
    assert [signal.rank for signal in sent] == [0, 3]


def test_steps_that_begin_again_are_forwarded_after_the_phase_init() -> None:
    reporter = ProgressReporter({"node": "n1", "job": "j", "rank": 0}, {}, 0.0)
    signals = [
        signal
        for now, step in enumerate((40, 1, 2))
        for signal in reporter.update(
            TrainerCell(step=step, phase="train", phase_ns=1, progress=step), SideCell(), now
        )
    ]
    assert [signal.value for signal in signals] == [40, "train", "init", 1, "train", 2]


def test_a_rank_whose_memory_cannot_be_reserved_gets_a_slot_without_copies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reserve(slot: Slot) -> None:
        if slot.rank.copy_bytes:
            raise OSError(errno.ENOSPC, "No space left on device")
        slot.reserved = True

    monkeypatch.setattr(Slot, "reserve", reserve)
    table = NodeSlots(tmp_path, "b")
    answers: queue.Queue[Slot | None] = queue.Queue()
    found = []
    for copy_bytes in (RESERVE_NOW_BYTES, 0):
        rank = ConnectedRank(job="j", slot=0, rank=0, copy_bytes=copy_bytes, saves=True)
        table.assign(rank, lambda slot, _: answers.put(slot))
        found.append(answers.get(timeout=120))
    refused, slot = found
    assert refused is None
    assert slot is not None and slot.rank.copy_bytes == 0
    table.drop(slot)


@pytest.mark.parametrize(
    ("meanwhile", "written"),
    [("nothing", 1), ("writing", 1), ("committed", 0), ("restart", 0), ("deadline", 0)],
)
def test_a_rank_that_ends_after_the_order_has_its_copy_written_once(
    monkeypatch: pytest.MonkeyPatch, meanwhile: str, written: int
) -> None:
    """The order to stop a quarantined node replaces the one for the snapshot in a rank's page."""
    started = Mock(return_value=True)
    monkeypatch.setattr(LostRankWriter, "_start", started)
    clock = ManualClock(0.0)
    writer = LostRankWriter(Mock(clock=clock), Mock(kept=lambda _: []), Mock())
    slot = Mock(ended=False, side=lambda: None, labels=lambda: [Mock(cause=EACH_STEP)])
    order = Order(number=1, id="o", order="publish", job="j", fence=7, deadline_s=5.0)
    assert writer.write([slot], order) == 0
    clock.advance(4.0)
    writer.on_snapshot("j", 6, "committed")
    writer.on_snapshot("j", 7, meanwhile)
    if meanwhile == "restart":
        writer.forget("j")
    if meanwhile in ("writing", "deadline"):
        clock.advance(4.0)
    slot.ended = True
    assert [writer.write_newly_lost(), writer.write_newly_lost()] == [written, 0]
    assert [call.args[-1] for call in started.call_args_list] == [order] * written


def test_the_writer_of_a_lost_rank_counts_as_writing_while_it_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rank = ConnectedRank(job="j", slot=1, rank=1)
    running = [(rank, Order(number=1, id="o", order="publish", job="j", fence=7))]
    monkeypatch.setattr(LostRankWriter, "running", lambda _: running)
    clock = ManualClock(0.0)
    sent: list[Signal] = []
    ranks = RankManager(
        loop=Mock(clock=clock),
        node="n1",
        boot="b",
        table=NodeSlots(tmp_path, "b"),
        emit=sent.append,
        step_seconds=0.0,
        launchers=lambda: 0,
        partner=Mock(asks_for_room=bool),
        on_change=Mock(),
    )
    for half_second in range(10):
        if half_second == 5:
            running.clear()
        ranks.poll()
        clock.advance(0.5)
    assert [
        (signal.t, signal.job, signal.data["state"], signal.data["fence"]) for signal in sent
    ] == [(t, "j", "writing", 7) for t in (0.0, 1.0, 2.0)]


def test_a_rank_whose_memory_is_being_reserved_holds_up_no_poll(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Slot, "reserve", lambda _: None)
    write_lost = Mock(return_value=0)
    monkeypatch.setattr(LostRankWriter, "write_newly_lost", write_lost)
    table = NodeSlots(tmp_path, "b")
    ranks = RankManager(
        loop=Mock(clock=ManualClock(0.0)),
        node="n1",
        boot="b",
        table=table,
        emit=Mock(),
        step_seconds=0.0,
        launchers=lambda: 0,
        partner=Mock(asks_for_room=bool),
        on_change=Mock(),
    )
    table.assign(ConnectedRank(job="j", slot=0, rank=0, copy_bytes=RESERVE_NOW_BYTES), Mock())
    ranks.poll()
    write_lost.assert_called_once()
    table.drop(*table)
