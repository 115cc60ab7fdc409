"""A witness with too many steps sheds some and says so; faults and progress never wait."""

import asyncio
import math

import pytest

from detectors.witness.api.batch_scheduler import BATCHES_PER_ITERATION, BatchScheduler, has_fault
from detectors.witness.intake.routine_queue import WARNING_SECONDS, RoutineQueue
from outrider.signals import Signal, encode_batch

NODES = [f"n{number}" for number in range(100)]


class Busy:
    """A queue whose signals take 10 ms each."""

    def __init__(self, clock):
        self.clock, self.judged = clock, []
        self.queue = RoutineQueue(self._judge, clock.monotonic)

    def _judge(self, _sender, signal):
        self.clock.advance(0.01)
        self.judged.append(signal)

    def send(self, node, kind, value, **data):
        now = self.clock.monotonic()
        self.queue.add(node, Signal(t=now, kind=kind, node=node, job="j", value=value, data=data))

    def steps(self, *numbers):
        for step in numbers:
            for node in NODES:
                self.send(node, "step", step)

    def work_off(self):
        while self.queue:
            self.clock.advance(0.1)
            self.queue.advance()


def test_a_burst_waits_and_nothing_is_lost(clock):
    busy = Busy(clock)
    busy.steps(1)
    assert len(busy.judged) < 30
    busy.work_off()
    assert [signal.node for signal in busy.judged] == NODES
    assert busy.judged[-1].data["observed_s"] < busy.judged[-1].t - 1, "its age is kept"
    assert (busy.queue.shed, busy.queue.warnings()) == (0, [])


def test_under_overload_each_step_of_the_job_and_the_newest_of_each_rank_are_judged(clock):
    busy = Busy(clock)
    busy.steps(*range(50))
    assert {signal.value for signal in busy.judged} == set(range(50))
    assert len(busy.queue) <= len(NODES)
    busy.work_off()
    assert {signal.node: signal.value for signal in busy.judged} == dict.fromkeys(NODES, 49)
    assert 0 < busy.queue.shed == 50 * len(NODES) - len(busy.judged)
    assert f"{busy.queue.shed} steps" in busy.queue.warnings()[0]
    clock.advance(WARNING_SECONDS)
    assert busy.queue.warnings() == []


def test_a_fault_waits_only_for_what_its_own_node_said_before(clock):
    busy = Busy(clock)
    busy.steps(1, 2)
    busy.judged.clear()
    busy.send("n90", "xid", 79)
    busy.send("n91", "step", 2, loss=math.nan)
    assert [(signal.node, signal.value) for signal in busy.judged] == [
        ("n90", 2),
        ("n90", 79),
        ("n91", 2),
        ("n91", 2),
    ]


async def test_a_turn_of_the_loop_handles_few_batches_in_their_order():
    done, each_turn = [], []
    turns = BatchScheduler(done.extend)

    for number in range(100):
        turns.add(number)
    while len(done) < 100:
        before = len(done)
        await asyncio.sleep(0)
        each_turn.append(len(done) - before)
    assert max(each_turn) == BATCHES_PER_ITERATION and done == sorted(done)


@pytest.mark.parametrize(("before", "turns_after"), [(2, [["a"], ["b"]]), (40, [["a", "b"]])])
async def test_batches_gather_only_after_many(before, turns_after, monkeypatch):
    handled, timers = [], []
    turns = BatchScheduler(handled.append)
    monkeypatch.setattr(asyncio.get_running_loop(), "call_later", lambda _, due: timers.append(due))
    for items in (range(before), "", "a", "b"):
        for item in items:
            turns.add(item)
        await asyncio.sleep(0)
    while timers:
        timers.pop()()
    assert handled[-len(turns_after) :] == turns_after


def test_batches_with_the_cause_of_a_fault_are_recognized():
    ended = Signal(t=0.0, kind="process_exit", value=-9, data={"reason": "cancelled"})
    assert not has_fault(encode_batch([ended, Signal(t=0.0, kind="step", text="xid")]))
    assert has_fault(encode_batch([ended, Signal(t=0.0, kind="process_exit", value=-9)]))
    assert has_fault(encode_batch([ended, Signal(t=0.0, kind="xid", value=79)]))
