"""All ranks of a large job fail for one reason: few votes, and the decision of a small job."""

import random

import pytest

from detectors.core.cluster.exit_keys import NAMED_RANKS_MAX
from detectors.core.rules.jobs.hang import HangRule
from drills.harness.core_cluster import Cluster, small_fleet
from outrider.signals import Signal

RANKS = 320


@pytest.fixture
def cluster():
    cluster = Cluster(small_fleet(nodes=RANKS // 8 + 1, gpus=8))
    cluster.run(6)
    cluster.stepping = False
    return cluster


def fail(cluster, error_of, orders):
    for engine, ranks in zip(cluster.engines.values(), orders, strict=True):
        for rank in ranks:
            names = {"t": cluster.now, "job": "j1", "rank": rank, "data": cluster.start()}
            for signal in (
                Signal(kind="rank_error", text=error_of(rank), **names),
                Signal(kind="process_exit", value=1, **names),
            ):
                cluster._deliver(engine.observe(signal, cluster.now))
    cluster.run(2)


def restarts(cluster):
    return sum(action.action == "restart" for action in cluster.actions())


@pytest.mark.parametrize(
    ("error", "fault", "restarted"),
    [
        ("", "job.rank_exit", 1),
        ("torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB", "job.oom", 1),
        ("OSError: [Errno 28] No space left on device", "storage.full", 0),
    ],
)
@pytest.mark.parametrize("firsts", [(0, 0, 0), (0, 100, 200)])
def test_one_incident_whichever_ranks_are_heard_first(cluster, firsts, error, fault, restarted):
    orders = [[(first + at) % RANKS for at in range(RANKS)] for first in firsts]
    fail(cluster, lambda _: error, orders)
    assert cluster.confirmed() == [fault] and restarts(cluster) == restarted
    for engine in cluster.engines.values():
        faults = [suspicion.fault for suspicion in engine.suspicions.by_key.values()]
        assert faults == [fault] * (NAMED_RANKS_MAX + 1)


def test_a_rank_with_another_error_is_still_named(cluster):
    orders = [[*random.Random(seed).sample(range(1, RANKS), RANKS - 1), 0] for seed in range(3)]
    fail(
        cluster, lambda rank: "" if rank else "torch.OutOfMemoryError: CUDA out of memory.", orders
    )
    for engine in cluster.engines.values():
        suspected = engine.suspicions.by_key.values()
        assert [
            suspicion.subject.rank for suspicion in suspected if suspicion.fault == "job.oom"
        ] == [0]


def test_ranks_that_block_together_have_their_job_judged_once(cluster, monkeypatch):
    cluster.run(40)
    assert "job.hang" in cluster.confirmed()
    judged = []
    monkeypatch.setattr(HangRule, "_suspect", lambda rule, *_: judged.append(rule))
    for rank in range(RANKS):
        cluster.signal("kernel", job="j1", rank=rank, data={"event": "process_disk"})
    cluster.run(1)
    assert 1 <= judged.count(judged[0]) <= 2
