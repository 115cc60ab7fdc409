"""What was observed before a job's last progress is not evidence of its next pause."""

from collections.abc import Callable

import pytest

from drills.harness.core_cluster import Cluster

Evidence = Callable[[Cluster, float], None]


def flight_records(cluster: Cluster, observed: float) -> None:
    """Send two dumps of each rank, in which the device of rank 1 has stopped."""
    for age in (3, 0):
        for rank in range(4):
            started = 71 if rank == 1 else 72
            group = {"enqueued": 72, "started": started, "completed": 71, "op": "all_reduce"}
            data = cluster.start() | {"0": group, "observed_s": observed - age}
            cluster.signal("flight_record", job="j1", rank=rank, data=data)


def watchdog_report(cluster: Cluster, observed: float) -> None:
    report = {"group": "0", "seq": 72, "op": "ALLREDUCE", "observed_s": observed}
    cluster.signal("collective_timeout", job="j1", rank=1, data=cluster.start() | report)


def pause(cluster: Cluster, seconds: float) -> list[str]:
    """Let the job stand; return all actions so far."""
    cluster.stepping = False
    cluster.run(seconds)
    return [action.action for action in cluster.actions()]


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster()
    cluster.run(20)
    return cluster


@pytest.mark.parametrize("evidence", [flight_records, watchdog_report])
def test_evidence_from_within_a_hang_restarts_the_job(cluster: Cluster, evidence: Evidence) -> None:
    pause(cluster, 10)
    evidence(cluster, cluster.now)
    assert "restart" in pause(cluster, 40)


@pytest.mark.parametrize("evidence", [flight_records, watchdog_report])
@pytest.mark.parametrize("seconds", [1, 200])
def test_a_step_outdates_it(cluster: Cluster, evidence: Evidence, seconds: float) -> None:
    evidence(cluster, cluster.now)
    cluster.run(seconds)
    assert pause(cluster, 60) == ["page", "snapshot"]
    assert cluster.changes("confirmed")[0].subject.node is None


@pytest.mark.parametrize("evidence", [flight_records, watchdog_report])
def test_it_is_outdated_also_if_it_arrives_late(cluster: Cluster, evidence: Evidence) -> None:
    pause(cluster, 10)
    evidence(cluster, cluster.now - 15)
    assert pause(cluster, 60) == ["page", "snapshot"]


@pytest.mark.parametrize("evidence", [flight_records, watchdog_report])
def test_another_phase_outdates_it(cluster: Cluster, evidence: Evidence) -> None:
    evidence(cluster, cluster.now)
    pause(cluster, 1)
    cluster.signal("phase", job="j1", value="checkpoint", data=cluster.start())
    assert pause(cluster, 120) == []


def test_a_step_that_is_reported_late_does_not_outdate_it(cluster: Cluster) -> None:
    pause(cluster, 10)
    flight_records(cluster, cluster.now)
    pause(cluster, 1)
    late = cluster.start() | {"step_s": 0.5, "age_s": 10.5}
    cluster.signal("step", job="j1", value=cluster.step, data=late)
    assert "restart" in pause(cluster, 40)


@pytest.mark.parametrize(("steps_since", "node"), [(False, "n2"), (True, None)])
def test_an_idle_gpu_is_blamed_only_by_readings_since_the_last_step(
    cluster: Cluster, steps_since: bool, node: str | None
) -> None:
    for name in ("n1", "n2", "n3", "n4"):
        reading = {"util": 0, "power_w": 70} if name == "n2" else {"util": 100, "power_w": 120}
        cluster.signal("gpu_state", node=name, gpu=0, data=reading | {"power_limit_w": 700})
    cluster.run(1 if steps_since else 0)
    pause(cluster, 40)
    assert cluster.changes("confirmed")[0].subject.node == node


@pytest.mark.parametrize("event", ["oom", "hung_task", "soft_lockup", "cpu_stall", "oops"])
@pytest.mark.parametrize("age", [5.0, 3600.0])
def test_an_old_kernel_event_counts_only_if_it_leaves_damage(event: str, age: float) -> None:
    cluster = Cluster()
    cluster.run(5)
    data = {"event": event, "seconds": 130, "observed_s": cluster.now - age}
    cluster.signal("kernel", node="n1", data=data)
    cluster.run(70)
    assert bool(cluster.changes()) == (age < 60 or event == "oops")


@pytest.mark.parametrize(
    ("limits", "response"),
    [(["cgroup", None], "watch"), (["cgroup", "host"], "page"), ([None], "page")],
)
def test_a_kill_at_a_containers_own_limit_pages_nobody(limits: list, response: str) -> None:
    cluster = Cluster()
    cluster.run(5)
    for where in limits:
        cluster.signal("kernel", node="n1", data={"event": "oom", "where": where})
    cluster.run(70)
    assert [change.response for change in cluster.changes("confirmed")] == [response]


def test_an_old_kill_for_memory_does_not_explain_an_exit() -> None:
    cluster = Cluster()
    cluster.run(5)
    cluster.signal("kernel", node="n1", data={"event": "oom", "observed_s": cluster.now - 120})
    cluster.kill(0)
    cluster.run(5)
    assert cluster.confirmed() == ["job.rank_exit"]
