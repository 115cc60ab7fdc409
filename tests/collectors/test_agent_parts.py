"""Parts of the agent without I/O, and its slots: progress, orders, probes, filters, metrics."""

import itertools
import os
import random
import tempfile
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from collectors.agent.base.metrics import MetricsExposition, metric_family
from collectors.agent.base.slots import ConnectedRank, NodeSlots, Slot
from collectors.agent.jobs.ranks import ProgressReporter
from collectors.agent.once import read_once
from collectors.agent.uplink.order_filter import OrderFilter
from collectors.runtime.call_status import ActiveCall, CallStatus, create_status_memory
from collectors.runtime.discovery import DiscoveredCollectors
from collectors.runtime.fork_server import restart_fork_server
from collectors.runtime.pidfd import open_pidfd, process_start_ticks, read_exit_code
from collectors.runtime.types import ChangeFilter, CollectorContext, Counters, RateLimiter
from outrider.base.pci_addresses import normal_pci
from outrider.config.collectors import CollectorsSection
from outrider.protocol.cells import SideCell, TrainerCell
from outrider.protocol.probes import classify
from outrider.protocol.wire import Order
from outrider.signals import Signal


def reporter(step_seconds: float = 0.5) -> ProgressReporter:
    return ProgressReporter(
        {"node": "n1", "job": "j", "rank": 2}, {"attempt": 3, "slot": 2}, step_seconds
    )


def cell(
    step: int,
    *,
    phase: str = "train",
    now: float = 10.0,
    progress: int = 1,
    **figures: float | None,
) -> TrainerCell:
    end = int(now * 1e9)
    return TrainerCell(
        step=step,
        begin_ns=end - 2 * 10**9,
        end_ns=end,
        phase=phase,
        phase_ns=1,
        progress=progress,
        **figures,  # type: ignore[arg-type]
    )


def kinds(signals: list[Signal]) -> list[tuple[str, object]]:
    return [(signal.kind, signal.value) for signal in signals]


def test_empty_page_gives_no_signal() -> None:
    assert reporter().update(TrainerCell(), SideCell(), 10.0) == []
    assert reporter().update(None, None, 10.0) == []


def test_reports_step_once_with_known_figures_only() -> None:
    progress = reporter()
    signals = progress.update(cell(5, loss=2.5, grad_norm=None), SideCell(), 11.0)
    assert kinds(signals) == [("step", 5), ("phase", "train")]
    assert signals[0].data == {
        "attempt": 3,
        "slot": 2,
        "step_s": 2.0,
        "age_s": 1.0,
        "progress": 1,
        "loss": 2.5,
    }
    assert (signals[0].node, signals[0].job, signals[0].rank, signals[0].source) == (
        "n1",
        "j",
        2,
        "page",
    )
    assert progress.update(cell(5), SideCell(), 12.0) == []


def test_limits_rate_of_fast_steps_and_keeps_the_last() -> None:
    progress = reporter(step_seconds=1.0)
    steps_sent = []
    for tick in range(40):  # a step and a read every 0.1 s
        steps_sent += [
            value
            for kind, value in kinds(
                progress.update(cell(min(tick, 25), progress=tick), SideCell(), tick / 10)
            )
            if kind == "step"
        ]
    assert steps_sent == [0, 9, 19, 25]  # one per second; slightly early counts
    assert not progress.pending


def test_reports_changes_of_phase_and_situation() -> None:
    progress = reporter()
    progress.update(cell(5), SideCell(), 10.0)
    assert kinds(progress.update(cell(5, phase="checkpoint", progress=2), SideCell(), 11.0)) == [
        ("phase", "checkpoint")
    ]
    (stalled,) = progress.update(
        cell(5, phase="checkpoint", progress=2), SideCell(situation="stalled", labels=(5, -1)), 12.0
    )
    assert (stalled.data["situation"], stalled.data["copies"]) == ("stalled", [5])


def test_a_side_cell_that_is_being_written_does_not_end_a_stall() -> None:
    progress = reporter()
    stalled = SideCell(situation="stalled")
    progress.update(cell(5), stalled, 10.0)
    assert progress.update(cell(5), None, 11.0) == []
    assert progress.update(cell(5), stalled, 12.0) == []
    assert kinds(progress.update(cell(5), SideCell(), 13.0)) == [("phase", "train")]


def test_reports_progress_within_a_phase_every_second() -> None:
    progress = reporter()
    progress.update(cell(5, phase="eval"), SideCell(), 10.0)
    moved = [
        progress.update(cell(5, phase="eval", progress=n), SideCell(), 10.0 + n / 10)
        for n in range(2, 22)
    ]
    assert sum(len(signals) for signals in moved) == 2


@settings(deadline=None)
@given(steps=st.lists(st.integers(-1, 50), max_size=30))
def test_reported_steps_only_increase_until_the_phase_init(steps: list[int]) -> None:
    progress = reporter(0.0)
    last = -1
    for index, step in enumerate(steps):
        for kind, value in kinds(progress.update(cell(step), SideCell(), 10.0 + index)):
            if (kind, value) == ("phase", "init"):
                assert step < last
                last = -1
            elif kind == "step":
                assert value == step > last
                last = step
        assert last == step


def order(name: str, fence: int = 0, job: str | None = "j") -> Order:
    return Order(number=1, id=name, order="publish", job=job, fence=fence)


def test_accepts_an_order_once_even_after_a_restart(tmp_path: Path) -> None:
    orders = OrderFilter(tmp_path / "orders")
    assert orders.accept(order("a", 5)) and not orders.accept(order("a", 5))
    again = OrderFilter(tmp_path / "orders")
    assert (
        not again.accept(order("a", 5))
        and not again.accept(order("b", 4))
        and again.accept(order("c", 5))
    )
    assert (again.repeated, again.stale) == (1, 1)


def test_a_restart_is_outdated_by_a_later_restart_and_not_by_a_snapshot(tmp_path: Path) -> None:
    def restart(fence):
        return Order(number=1, id=f"r{fence}", order="restart", job="j", fence=fence)

    orders = OrderFilter(tmp_path / "orders")
    sent = [order("a", 5), restart(4), restart(3), restart(7), order("b", 6)]
    assert list(map(orders.accept, sent)) == [True, True, False, True, False]


def test_fences_are_compared_within_one_job_only(tmp_path: Path) -> None:
    orders = OrderFilter(tmp_path / "orders")
    assert orders.accept(order("a", 9, "j1"))
    assert orders.accept(order("b", 3, "j2"))
    assert orders.accept(order("c", 0, "j1"))


@pytest.mark.parametrize("seed", range(20))
def test_orders_that_repeat_and_overtake_run_once_and_never_after_a_newer_one(tmp_path, seed):
    """Three witnesses send each order, with any delay, to an agent that restarts now and then."""
    chance = random.Random(seed)
    issued = [
        Order(number=1, id=str(fence), order=kind, job=job, launch=launch, fence=fence)
        for fence in range(1, 25)
        for kind in [chance.choice(["publish", "stop", "restart"])]
        for job, launch in [chance.choice([("a", "1"), ("a", "2"), ("b", "1")])]
    ]
    orders = OrderFilter(tmp_path / "orders")
    executed: list[Order] = []
    for late in sorted(issued * 3, key=lambda sent: sent.fence + chance.uniform(0, 20)):
        if chance.random() < 0.1:
            orders = OrderFilter(tmp_path / "orders")
        if orders.accept(late):
            executed.append(late)

    def outdates(newer: Order, older: Order) -> bool:
        is_same_job = (newer.job, newer.launch) == (older.job, older.launch)
        may_replace = older.order != "restart" or newer.order == "restart"
        return is_same_job and may_replace and newer.fence > older.fence

    assert len({done.id for done in executed}) == len(executed)
    assert not any(outdates(*pair) for pair in itertools.combinations(executed, 2))
    for dropped in (sent for sent in issued if sent not in executed):
        assert any(outdates(done, dropped) for done in executed)


def test_accepts_orders_despite_invalid_or_unwritable_state(tmp_path: Path) -> None:
    (tmp_path / "orders").write_bytes(b"\x00junk")
    assert OrderFilter(tmp_path / "orders").accept(order("a"))
    unwritable = OrderFilter(tmp_path / "missing/orders")
    assert unwritable.accept(order("a")) and unwritable.unsaved == 1


@pytest.mark.parametrize(
    ("agent", "closed", "answer"),
    [
        ("reply", "silent", "reply"),
        ("reply", "refused", "reply"),
        ("silent", "refused", "mute"),
        ("refused", "refused", "refused"),
        ("refused", "silent", "refused"),
        ("silent", "silent", "none"),
    ],
)
def test_classifies_answers_of_both_ports(agent: str, closed: str, answer: str) -> None:
    assert classify(agent, closed) == answer


@settings(deadline=None)
@given(gaps=st.lists(st.floats(0.0, 30.0), max_size=200))
def test_rate_limiter_counts_every_signal(gaps: list[float]) -> None:
    limiter = RateLimiter(burst=3, seconds_each=10.0)
    now = 0.0
    passed = 0
    counted = 0
    for gap in gaps:
        now += gap
        passed += limiter.allow("k", Signal(t=now, kind="xid", value=31), now)
        counted += sum(signal.data["count"] for signal in limiter.summaries(now))
    counted += sum(signal.data["count"] for signal in limiter.summaries(now + 100.0))
    assert passed + counted == len(gaps)
    assert passed <= 3 + now / 10.0 + 1


def test_change_filter_passes_changes_and_refreshes() -> None:
    changes = ChangeFilter(refresh_seconds=100.0)
    assert [
        changes.is_due("a", value, now)
        for value, now in ((1, 0.0), (1, 1.0), (2, 2.0), (2, 101.0), (2, 102.5))
    ] == [
        True,
        False,
        True,
        False,
        True,
    ]
    changes.retain(set())
    assert changes.is_due("a", 2, 103.0)


def test_decreasing_counter_counts_as_reset() -> None:
    counters = Counters()
    assert [counters.increase("a", value) for value in (10, 15, 3, 4)] == [0, 5, 3, 1]
    assert counters.resets == 1


@pytest.mark.parametrize(
    ("form", "normal"),
    [
        ("00000000:3B:00.0", "0000:3b:00"),
        ("0000:3b:00", "0000:3b:00"),
        ("0001:af:00.0", "0001:af:00"),
        ("0:3:0.0", "0000:03:00"),
        ("junk", "junk"),
        ("x:y:z", "x:y:z"),
    ],
)
def test_normalizes_bus_addresses(form: str, normal: str) -> None:
    assert normal_pci(form) == normal


def test_call_status_shows_the_active_call() -> None:
    descriptor = create_status_memory()
    child = CallStatus(descriptor)
    agent = CallStatus(descriptor)
    os.close(descriptor)
    assert agent.read() is None
    call = ActiveCall(collector="nvml", call="x" * 50, now=1.5, subject={"gpu": 3})
    child.write(call)
    assert agent.read() == call
    child.write(None)
    assert agent.read() is None
    child.write(replace_subject(call, "y" * 5000))
    assert agent.read() is None
    child.close()
    agent.close()


def replace_subject(call: ActiveCall, text: str) -> ActiveCall:
    return msgspec.structs.replace(call, subject={"mount": text})


def rank(**fields: object) -> ConnectedRank:
    values = {
        "job": "j",
        "slot": 0,
        "rank": 0,
        "attempt": 1,
        "copy_bytes": 1000,
        "pid": os.getpid(),
        "uid": os.getuid(),
        "boot": "b",
    }
    return ConnectedRank(
        **(values | {"gid": os.getgid(), "start_ticks": process_start_ticks(os.getpid())} | fields)
    )  # type: ignore[arg-type]


class Assignment:
    """The result of `NodeSlots.assign`."""

    def __init__(self, table: NodeSlots, identity: ConnectedRank) -> None:
        self.slot: Slot | None = None
        self.reason = ""

        def done(slot: Slot | None, reason: str) -> None:
            self.slot = slot
            self.reason = reason

        table.assign(identity, done)


def test_reuses_slot_and_replaces_it_for_a_newer_attempt(tmp_path: Path) -> None:
    table = NodeSlots(tmp_path, "b")
    first = Assignment(table, rank()).slot
    assert first is not None and Assignment(table, rank()).slot is first
    newer = Assignment(table, rank(attempt=2)).slot
    assert newer is not None and newer is not first and len(table) == 1
    assert not first.progress.exists() and newer.copy.stat().st_blocks * 512 >= 2000
    late = Assignment(table, rank(attempt=1))
    assert late.slot is None and "attempt 2 holds slot 0" in late.reason
    newer.remove()


def test_a_job_that_is_submitted_again_gets_its_slots(tmp_path: Path) -> None:
    table = NodeSlots(tmp_path, "b")
    old = Assignment(table, rank(attempt=5, launch="17")).slot
    assert old is not None
    running = Assignment(table, rank(launch="18")).slot
    assert running is not None and len(table) == 2, "two jobs of one name may share a node"
    old.ended = running.ended = True
    assert Assignment(table, rank(launch="19")).slot is not None
    assert [slot.rank.launch for slot in table] == ["19"], "the memory of earlier ones is free"
    # Without a number of the submission, the start of the process decides.
    ticks = process_start_ticks(os.getpid())
    assert Assignment(table, rank(slot=1, attempt=5)).slot is not None
    assert Assignment(table, rank(slot=1, start_ticks=ticks + 1)).slot is not None
    for slot in table:
        slot.remove()


def test_refuses_copy_larger_than_free_memory(tmp_path: Path) -> None:
    answer = Assignment(NodeSlots(tmp_path, "b"), rank(copy_bytes=1 << 60))
    assert answer.slot is None and "no room" in answer.reason


def test_ranks_that_ask_at_once_get_half_of_the_nodes_free_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("collectors.agent.base.slots.free_bytes", lambda: 14 << 20)
    monkeypatch.setattr(Slot, "reserve", lambda _: None)  # no allocation has begun yet
    table = NodeSlots(tmp_path, "b")
    for slot in range(8):
        table.assign(rank(slot=slot, rank=slot, copy_bytes=1 << 20), lambda *_: None)
    assert len(table) == 3
    for held in table:
        held.remove()


def test_refuses_more_slots_than_allowed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("collectors.agent.base.slots.SLOTS_MAX", 1)
    table = NodeSlots(tmp_path, "b")
    assert Assignment(table, rank()).slot is not None
    assert "slots are in use" in Assignment(table, rank(slot=1)).reason
    for slot in table:
        slot.remove()


def test_adopt_removes_files_of_other_boots_and_invalid_ones(tmp_path: Path) -> None:
    old = NodeSlots(tmp_path, "b")
    kept = Assignment(old, rank()).slot
    assert kept is not None
    stale = Slot(tmp_path, rank(slot=1, boot="other"), old.removed)
    stale.create()
    stale._memory = None
    (tmp_path / "junk.json").write_text("{")
    (tmp_path / "stray").write_text("x")
    (adopted,) = NodeSlots(tmp_path, "b").adopt()
    assert adopted.rank == kept.rank
    assert sorted(path.suffix for path in tmp_path.iterdir()) == [".copy", ".json", ".progress"]
    kept.remove()


@pytest.mark.parametrize("seed", range(5))
def test_a_late_order_reaches_no_rank_of_a_later_start(tmp_path: Path, seed: int) -> None:
    """An order names the start that it is for by its attempt, by its fence, or by both."""
    chance = random.Random(seed)
    table = NodeSlots(tmp_path, "b")
    starts = [(launch, attempt) for launch in "12" for attempt in (1, 2, 3)]
    for number, (launch, attempt) in enumerate(starts):
        fence = 10 * (number + 1)
        running = Assignment(table, rank(launch=launch, attempt=attempt, fence=fence)).slot
        for earlier in chance.choices(range(number + 1), k=8):
            its_launch, its_attempt = starts[earlier]
            its_fence = 10 * (earlier + 1) + chance.randint(1, 9)
            names = chance.choice([(its_attempt, 0), (None, its_fence), (its_attempt, its_fence)])
            reached = table.matching("j", (), *names, its_launch)
            assert reached == ([running] if earlier == number else [])
        running.ended = True
    for slot in table:
        slot.remove()


def test_order_matches_by_job_rank_attempt_and_fence(tmp_path: Path) -> None:
    table = NodeSlots(tmp_path, "b")
    for slot, fence in ((0, 0), (1, 4), (2, 9)):
        Assignment(table, rank(slot=slot, rank=slot, attempt=2, fence=fence))

    def ranks(*arguments: object) -> list[int]:
        return [slot.rank.rank for slot in table.matching(*arguments)]  # type: ignore[arg-type]

    assert ranks("j", (), None, 0) == [0, 1, 2]
    assert ranks("j", (1,), None, 0) == [1]
    assert ranks("other", (), None, 0) == []
    assert ranks(None, (), None, 5) == [
        0,
        1,
    ]  # started under fence 9: an order of fence 5 is about an older attempt
    assert ranks("j", (), 1, 0) == []
    for slot in table:
        slot.remove()


@pytest.mark.real
@pytest.mark.parametrize("code", [0, 3, -9])
def test_reads_exit_code_of_a_zombie(code: int) -> None:
    pid = os.posix_spawnp("sh", ["sh", "-c", "kill -9 $$" if code < 0 else f"exit {code}"], {})
    descriptor = open_pidfd(pid, 0)
    assert descriptor is not None
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    found = read_exit_code(descriptor, pid, process_start_ticks(pid))
    os.waitpid(pid, 0)
    os.close(descriptor)
    assert found == code
    assert process_start_ticks(pid) == 0 and open_pidfd(pid, 1) is None


def test_metrics_page_merges_families_and_drops_invalid_ones() -> None:
    page_ = MetricsExposition(0.0)
    page_.sources += [
        lambda: [
            metric_family("outrider_gpus", [({"node": "n1"}, 8.0)]),
            metric_family("outrider_agent_commands_total", [({"node": "n1"}, 2.0)]),
        ],
        lambda: [
            metric_family("outrider_gpus", [({"node": "n2"}, 4.0)]),
            metric_family("outrider_host_load", [({"node": 5}, "x")]),
        ],  # type: ignore[list-item,dict-item]
        lambda: 1 / 0,  # type: ignore[arg-type,return-value]
    ]
    first = page_.render().decode()
    assert 'outrider_gpus{node="n1"} 8.0\noutrider_gpus{node="n2"} 4.0\n' in first
    assert first.count("# TYPE outrider_gpus gauge") == 1
    assert (
        'outrider_agent_commands_total{node="n1"} 2.0' in first
        and "outrider_host_load" not in first
    )
    assert page_.failures == 2
    assert page_.render().decode() == first


def test_read_once_survives_a_worker_that_still_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A worker that is exiting may add a file after the folder was emptied."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    real = os.rmdir
    left = []

    def rmdir(path: Any, **more: Any) -> None:
        if "outrider-once" in str(path) and not left:
            left.append(path)
            raise OSError(39, "Directory not empty")
        real(path, **more)

    monkeypatch.setattr(os, "rmdir", rmdir)
    fork_server = restart_fork_server()
    context = CollectorContext(node="n1", boot="", state_dir="", section=CollectorsSection())
    assert read_once(DiscoveredCollectors(off=["host"]), fork_server, context)[0].state == "off"
    assert left and list(tmp_path.iterdir()) == []
