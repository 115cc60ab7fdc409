"""An incident ends as its catalogue entry says, also when no witness remembers its suspicion."""

import pytest
from support.votes import make_vote

from drills.harness.core_cluster import WITNESSES, Cluster, small_fleet
from outrider.catalogue import FAULTS
from outrider.signals import Subject


def forgotten_incident(fault):
    """Return a healthy cluster with a confirmed incident on which no engine will vote again."""
    cluster = Cluster(small_fleet(nodes=2, spares=1), step_s=4.0)
    cluster.run(10.0)
    subject = Subject(job="j1") if fault.startswith("job.") else Subject(node="n2")
    if FAULTS[fault].ends == ("views",):
        subject = Subject(witness="w3")
    for witness in WITNESSES:
        vote = make_vote(fault, subject, "", witness=witness, response="page", t=cluster.now)
        vote.details.sure = True
        vote.details.step = cluster.step
        cluster.council.observe(vote, cluster.now)
    assert [incident.fault for incident in cluster.council.open.values()] == [fault]
    return cluster


@pytest.mark.slow(
    quick=["node.lost", "job.hang", "gpu.thermal", "monitor.witness_lost", "storage.hang"]
)
@pytest.mark.parametrize("fault", sorted(FAULTS.keys() - {"job.standing"}))
def test_an_incident_ends_as_declared(fault):
    ends = set(FAULTS[fault].ends)
    cluster = forgotten_incident(fault)
    cluster.run(700.0)
    if ends <= {"job_end", "operator"}:
        assert cluster.council.open, "it ends by itself, but its entry does not say how"
        if "job_end" in ends:
            cluster.signal("job", job="j1", value=1, data={"over": True})
        else:
            cluster.release("n2")
    assert not cluster.council.open


def test_every_class_declares_an_ending():
    assert all(entry.ends for entry in FAULTS.values())


@pytest.mark.parametrize(
    ("fault", "reading"),
    [("gpu.thermal", {"sm_mhz": 1100, "throttle": ["hw_thermal"]}), ("gpu.slow", {"sm_mhz": 1000})],
)
def test_a_gpu_that_recovers_while_all_witnesses_restart_has_no_incident(fault, reading):
    healthy = {"sm_mhz": 1700, "sm_mhz_max": 1980, "temp_c": 62, "util": 99, "throttle": []}
    cluster = Cluster(small_fleet(nodes=2, spares=1, gpus=4), step_s=4.0)

    def report(of_last_gpu, times):
        for _ in range(times):
            for gpu in range(4):
                data = healthy | (of_last_gpu if gpu == 3 else {})
                cluster.signal("gpu_state", node="n1", gpu=gpu, source="nvml", data=data)
            cluster.run(30.0)

    cluster.run(10.0)
    report(reading, 8)
    assert cluster.confirmed() == [fault]
    cluster.restart(*WITNESSES)
    report({}, 25)
    assert not cluster.council.open
