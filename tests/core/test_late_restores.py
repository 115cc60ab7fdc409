"""A rank's report of its restore may arrive after the job's next snapshot."""

import pytest

from detectors.core.witness.engine import Engine
from drills.harness.core_cluster import small_fleet
from outrider.config.policy import Policy
from outrider.incidents import Verdict
from outrider.signals import Signal

SAVED = ("committed", 118, 1, {"data_cursor": 7})
RESTORED = ("restored", 118, 2, {"data_cursor": 7})
NEXT = ("committed", 119, 2, {})


@pytest.mark.parametrize(
    ("reports", "is_mismatch"),
    [
        ([SAVED, RESTORED, NEXT, RESTORED], False),
        ([SAVED, NEXT, RESTORED, RESTORED], False),
        ([SAVED, ("committed", 119, 1, {}), RESTORED], True),
        ([SAVED, RESTORED, NEXT, ("restored", 118, 3, {})], True),
        ([SAVED, RESTORED, ("restored", 118, 2, {"data_cursor": 0})], True),
    ],
    ids=["one is late", "all are late", "an older step", "again after a restart", "other contents"],
)
def test_a_restore_is_compared_with_the_snapshots_of_earlier_attempts(reports, is_mismatch):
    assert faults(reports) == ({"job.resume_mismatch"} if is_mismatch else set())


BACK = {"rollback_timeline": 1, "rollback_step": 19}
OLD = [("committed", 19, 1, {}), ("committed", 29, 1, {"data_cursor": 7}), ("committed", 76, 1, {})]
NEW = [*OLD, ("restored", 19, 2, BACK), ("committed", 24, 2, {"timeline": 1})]


@pytest.mark.parametrize(
    ("reports", "is_mismatch"),
    [
        ([*NEW, ("restored", 24, 3, BACK)], False),
        ([*NEW, ("committed", 89, 1, {}), ("restored", 24, 3, BACK)], False),
        ([*OLD, ("restored", 29, 3, BACK | {"data_cursor": 0})], False),
        ([*NEW, ("restored", 19, 3, {"rollback_timeline": 2, "rollback_step": 19})], False),
        ([*OLD, ("restored", 9, 2, BACK)], True),
        ([*NEW, ("restored", 19, 3, BACK)], True),
        ([*NEW, ("committed", 24, 1, {}), ("restored", 19, 3, BACK)], True),
    ],
    ids=[
        "a later fault",
        "the old attempt trains on",
        "the same step again",
        "a second rollback",
        "further back than ordered",
        "a new step is lost",
        "a late commit does not hide it",
    ],
)
def test_only_the_snapshots_that_a_rollback_abandons_do_not_count(reports, is_mismatch):
    assert faults(reports) == ({"job.resume_mismatch"} if is_mismatch else set())


def faults(reports):
    engine = Engine(small_fleet(nodes=2, gpus=4), Policy(), "w1", ("w1",))
    for rank, (state, step, attempt, contents) in enumerate(reports):
        data = {"state": state, "attempt": attempt, **contents}
        now = float(rank)
        engine.observe(
            Signal(t=now, kind="snapshot", job="j1", rank=rank, value=step, data=data), now
        )
    return {
        suspicion.fault
        for suspicion in engine.suspicions.by_key.values()
        if suspicion.verdict is Verdict.FAULTY
    }
