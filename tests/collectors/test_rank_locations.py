"""A node says once where its ranks are: when they attach one by one, and after a restart."""

from types import SimpleNamespace

import pytest

from collectors.agent.base.slots import ConnectedRank
from collectors.agent.jobs.ranks import MembershipReporter
from collectors.agent.uplink.outgoing import OutgoingSignals
from collectors.agent.uplink.rank_locations import ATTACH_SECONDS, KNOWN_SECONDS
from outrider.signals import Signal


class Node:
    def __init__(self, world=10_000):
        self.sent, self.slots = [], []
        self.now, self.world = 100.0, world
        self.out = OutgoingSignals(self.sent.append, 0.85)
        self.reporter = MembershipReporter("n", self.slots, self.out.add)

    def emit(self, kind, **fields):
        self.out.add(Signal(t=self.now, kind=kind, node="n", job="j", **fields))

    def start(self, attempt, first=0, launch="7"):
        """Let the launcher report its part, and eight ranks attach within half a second."""
        self.slots.clear()
        names = {"launch": launch, "world": self.world, "attempt": attempt}
        members = [(first + gpu, gpu) for gpu in range(8)]
        self.emit(
            "job", source="launcher", value=attempt, data=names | {"members": members, "user": 0}
        )
        for rank, gpu in members:
            identity = ConnectedRank(job="j", slot=rank, rank=rank, gpu_uuid=f"GPU-{gpu}", **names)
            self.slots.append(SimpleNamespace(rank=identity, ended=False))
            self.reporter.report(self.now)
            self.emit("phase", source="page", value="init", rank=rank)
            self.now += 0.06
            self.out.flush(self.now)

    def kinds(self, after_seconds=ATTACH_SECONDS):
        self.now += after_seconds
        self.out.flush(self.now)
        kinds = ["part" if signal.source == "launcher" else signal.kind for signal in self.sent]
        self.sent.clear()
        return kinds


def test_ranks_that_attach_one_by_one_are_one_report_before_their_signals():
    node = Node()
    node.start(1)
    node.out.flush(100.0 + ATTACH_SECONDS)
    _, report, gpus, phases = node.sent
    assert report.data["members"] == [(gpu, gpu) for gpu in range(8)]
    assert gpus.data["uuids"] == [(gpu, f"GPU-{gpu}") for gpu in range(8)]
    assert phases.data["ranks"] == list(range(8))


def test_a_fault_waits_for_no_report_and_follows_it():
    node = Node()
    node.start(1)
    node.emit("process_exit", rank=3, value=-9)
    assert node.kinds(0.0) == ["part", "job", "rank_gpus", "ranks", "process_exit"]


def test_a_rank_that_ends_at_once_was_still_reported():
    node = Node()
    node.start(1)
    node.slots[3].ended = True
    node.reporter.report(node.now)
    node.out.close(node.now)
    assert [len(signal.data["members"]) for signal in node.sent[1:] if signal.kind == "job"] == [
        8,
        7,
    ]


def test_a_small_job_is_reported_at_once():
    node = Node(world=8)
    node.start(1)
    assert node.kinds(0.0).count("job") == 8


@pytest.mark.parametrize(
    ("change", "kinds"),
    [
        ({}, ["job", "ranks"]),
        ({"launch": "8"}, ["part", "job", "rank_gpus", "ranks"]),
        ({"first": 8}, ["part", "job", "rank_gpus", "ranks"]),
    ],
)
def test_a_restart_repeats_only_what_has_changed(change, kinds):
    node = Node()
    node.start(1)
    node.kinds()
    node.start(2, **change)
    assert node.kinds() == kinds


@pytest.mark.parametrize("is_witness_lost", [True, False])
def test_all_is_repeated_for_a_witness_that_may_not_know_it(is_witness_lost):
    node = Node()
    node.start(1)
    first = node.kinds()
    if is_witness_lost:
        node.out.locations.send_again()
    else:
        node.now += KNOWN_SECONDS
    node.start(2)
    assert node.kinds() == first
