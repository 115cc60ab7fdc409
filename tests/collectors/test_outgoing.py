"""What an agent leaves out: readings that say nothing, and outdated steps of a backlog."""

import math

import msgspec
import pytest

from collectors.agent.uplink import outgoing
from collectors.agent.uplink.outgoing import OutgoingSignals
from collectors.agent.uplink.spool import Spool
from outrider.signals import Signal


class Node:
    """Eight GPUs that are read every ten seconds, and their ranks with a step every six."""

    def __init__(self):
        self.sent = []
        self.out = OutgoingSignals(self.sent.append, 0.85)
        self.now = 1000
        self.trains = True
        self.all, self.last = {"util": 99}, {}

    def step(self, rank, **figures):
        data = {"step_s": 6.0, "age_s": 0.1, "loss": 2.0 + rank} | figures
        fields = {"job": "j", "rank": rank, "value": self.now // 6, "source": "page", "data": data}
        self.out.add(Signal(t=self.now, kind="step", **fields))

    def join(self, world, first_rank=0):
        data = {"world": world, "members": [(first_rank + gpu, gpu) for gpu in range(8)]}
        self.out.add(Signal(t=self.now, kind="job", job="j", source="agent", data=data))
        return self

    def run(self, seconds):
        """Return the times of the readings of one GPU that were sent."""
        self.sent.clear()
        for _ in range(seconds):
            self.now += 1
            for gpu in range(8):
                if self.trains and self.now % 6 == 0:
                    self.step(gpu)
                if self.now % 10 == 5:
                    data = {"sm_mhz": 1980, "throttle": ["sw_power_cap"]} | self.all
                    data |= self.last if gpu == 7 else {}
                    self.out.add(Signal(t=self.now, kind="gpu_state", gpu=gpu, data=data))
            self.out.flush(self.now)
        return [signal.t for signal in self.sent if signal.gpu == 0]


def test_a_healthy_node_sends_its_steps_and_a_reading_a_minute():
    node = Node()
    assert len(node.run(600)) == 10
    assert sum(signal.kind != "gpu_state" for signal in node.sent) == 100


@pytest.mark.parametrize(
    "sign",
    [
        {"sm_mhz": 1700},
        {"throttle": ["hw_thermal"]},
        {"recovery_action": 1},
        {"fabric": ["route_unhealthy"]},
        {"error": "unknown"},
    ],
)
@pytest.mark.parametrize("world", [8, 10_000])
def test_every_reading_with_a_sign_of_trouble_is_sent_and_its_end(sign, world):
    node = Node().join(world)
    node.run(100)
    node.last = sign
    assert len(node.run(100)) == 10
    node.last = {}
    assert len(node.run(30)) == 3


@pytest.mark.parametrize("seconds", range(100, 130, 3))
@pytest.mark.parametrize("world", [8, 10_000])
def test_every_reading_after_the_last_step_is_sent(seconds, world):
    node = Node().join(world)
    node.run(seconds)
    before = [signal.t for signal in node.sent if signal.gpu == 0]
    last_step = node.now // 6 * 6
    node.trains = False
    node.all = {"util": 0}
    sent = [t for t in before + node.run(60) if t > last_step]
    assert sent == [t for t in range(last_step + 1, node.now + 1) if t % 10 == 5]


def test_the_nodes_of_a_large_job_refresh_their_readings_in_turn():
    nodes = [Node().join(10_000, first) for first in range(0, 10_000, 1000)]
    assert all(node.run(10) for node in nodes), "the first reading"
    minutes = [[len(node.run(60)) for node in nodes] for _ in range(10)]
    assert [sum(minute) for minute in minutes] == [2] * 10
    assert [sum(of_node) for of_node in zip(*minutes, strict=True)] == [2] * 10
    nodes[0].trains, nodes[0].all = False, {"util": 0}
    nodes[0].run(int(outgoing.IDLE_SECONDS) + 60)
    assert len(nodes[0].run(600)) == 10, "the job has left the node"


def test_a_refresh_that_falls_between_two_gpus_sends_both():
    node = Node()
    node.run(64)
    node.sent.clear()
    for gpu, t in enumerate((1064.9, 1065.1)):
        node.out.add(Signal(t=t, kind="gpu_state", gpu=gpu, data=node.all))
        node.out.flush(t)
    assert [signal.gpu for signal in node.sent] == [0, 1]


def test_a_node_that_has_long_been_idle_sends_a_reading_a_minute():
    node = Node()
    node.run(60)
    node.trains, node.all = False, {"util": 0}
    node.run(int(outgoing.IDLE_SECONDS))
    assert len(node.run(600)) == 10


def test_a_bad_loss_and_an_exit_follow_the_steps_before_them():
    node = Node()
    node.step(0)
    node.step(1)
    node.step(2, loss=math.nan)
    node.step(3)
    node.out.add(Signal(t=node.now, kind="process_exit"))
    assert [signal.kind for signal in node.sent] == ["steps", "step", "step", "process_exit"]


@pytest.mark.parametrize("on_disk", [False, True])
def test_a_fault_does_not_wait_behind_a_backlog_of_steps(tmp_path, on_disk):
    def make():
        return Spool(tmp_path, ("w1",), node="n1", boot="b", start=1, bytes_max=1 << 24)

    spool = make()
    for step in range(1000):
        for rank in range(2):
            loss = math.nan if (step, rank) == (7, 1) else 2.0
            spool.add(
                Signal(t=0.0, kind="step", job="j", rank=rank, value=step, data={"loss": loss})
            )
    spool.add(Signal(t=0.0, kind="xid", value=79))
    if on_disk:
        spool.start()
        spool.close()
        spool = make()
    for _ in range(2):  # what is sent again is counted once
        batch = spool.next_batch("w1", count_max=500, bytes_max=1 << 20, wait_seconds=0.0)
    values = [msgspec.msgpack.decode(entry.body, type=Signal).value for entry in batch]
    assert values == [7, 999, 999, 79]
    assert spool.shed == 2001 - len(values)


def restart(node):
    for kind, fields in (
        ("process_exit", {"value": -9, "data": {"reason": "cancelled"}}),
        ("phase", {"value": "init", "source": "page"}),
    ):
        node.out.add(Signal(t=node.now, kind=kind, job="j", rank=0, **fields))


def test_readings_before_a_restart_are_dropped_and_those_of_a_start_that_hangs_are_sent():
    node = Node()
    node.run(65)
    node.trains = False
    restart(node)
    began = node.now
    assert node.run(int(outgoing.HELD_SECONDS_MAX) - 1) == []
    assert node.run(22) == [began + 10, began + 20, began + 30]


def repeat(node, minutes, kind, **data):
    """Repeat a counter as collectors do; return the data of the signals that were sent."""
    node.sent.clear()
    for _ in range(minutes // 5):
        node.now += 300
        node.out.add(Signal(t=node.now, kind=kind, gpu=0, source="nvml", data=data))
    return [signal.data for signal in node.sent]


def test_a_counter_that_stays_is_sent_once_an_hour_and_after_a_witness_was_lost():
    node = Node()
    assert len(repeat(node, 185, "ecc", corrected=7)) == 4
    node.out.counters.send_again()
    assert len(repeat(node, 30, "ecc", corrected=7)) == 1


def test_a_witness_that_knows_no_earlier_reading_can_count_new_errors():
    node = Node()
    repeat(node, 30, "ecc", uncorrected=0)
    assert repeat(node, 5, "ecc", uncorrected=1) == [{"uncorrected": 0}, {"uncorrected": 1}]
    assert repeat(node, 5, "ecc", uncorrected=2) == [{"uncorrected": 2}]
    assert len(repeat(node, 115, "ecc", uncorrected=2)) == 23
    assert repeat(node, 30, "ecc", uncorrected=2) == []


@pytest.mark.parametrize(
    ("kind", "data"),
    [
        ("row_remap", {"pending": True}),
        ("row_remap", {"failed": 1}),
        ("pcie", {"width": 8, "width_max": 16}),
    ],
)
def test_a_counter_that_shows_a_fault_is_always_repeated(kind, data):
    assert len(repeat(Node(), 300, kind, **data)) == 60


@pytest.mark.parametrize(("first", "at_once"), [(0, 1), (outgoing.URGENT_RANKS, 0)])
def test_only_the_first_nodes_of_a_job_report_a_commit_at_once(first, at_once):
    node = Node()
    for rank in range(first, first + 8):
        data = {"state": "committed", "fence": 3}
        node.out.add(Signal(t=node.now, kind="snapshot", job="j", rank=rank, value=7, data=data))
    assert len(node.sent) == at_once
    node.out.flush(node.now + outgoing.EXPECTED_SECONDS)
    assert len(node.sent[-1].data["ranks"]) == 8 - at_once
