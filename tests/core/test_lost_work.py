"""Incidents for steps that a restart gave up, and for a job without the copies that it needs."""

import pytest

from detectors.core.rules.jobs.lost_work import LOST_SECONDS, NOT_COPIED_SECONDS
from drills.harness.core_cluster import Cluster


@pytest.fixture
def cluster():
    started = Cluster(step_s=4.0)
    started.run(10.0)
    return started


def report(cluster, state, rank=0, text=None, **data):
    data = {"state": state, "attempt": 1, **data}
    cluster.signal("snapshot", node="n1", job="j1", rank=rank, value=9, data=data, text=text)
    cluster.run(1.0)


def open_faults(cluster):
    return [incident.fault for incident in cluster.council.open.values()]


@pytest.mark.parametrize(
    ("steps", "reason", "response"),
    [(2, None, "page"), (1, None, "watch"), (90, "ordered", "watch")],
)
def test_lost_steps_are_an_incident_that_says_how_many_and_why(cluster, steps, reason, response):
    text = f"{steps} steps are lost: the agent of rank 3 did not answer"
    report(cluster, "lost", text=text, steps=steps, reason=reason)
    (change,) = cluster.changes("confirmed")
    assert (change.fault, change.response) == ("job.steps_lost", response)
    assert text in change.explanation
    cluster.run(LOST_SECONDS - 10)
    assert open_faults(cluster) == ["job.steps_lost"], "the job's next steps do not hide it"
    cluster.run(700.0)
    assert not open_faults(cluster)


def test_missing_copies_are_one_incident_until_every_rank_has_them_again(cluster):
    for rank in (0, 1):
        report(cluster, "not_copied", rank, "no room")
    report(cluster, "copied", 0)
    assert open_faults(cluster) == ["job.copies_missing"]
    assert "rank 0 on n1: no room" in cluster.changes("confirmed")[0].explanation
    report(cluster, "copied", 1)
    assert not open_faults(cluster) and cluster.confirmed() == ["job.copies_missing"]


def test_missing_copies_stay_open_only_while_a_rank_repeats_its_report(cluster):
    for _ in range(12):
        report(cluster, "not_copied", text="no room")
        cluster.run(60.0)
    assert cluster.confirmed() == open_faults(cluster) == ["job.copies_missing"]
    cluster.run(NOT_COPIED_SECONDS + 700.0)
    assert not open_faults(cluster)
