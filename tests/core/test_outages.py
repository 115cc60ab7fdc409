"""A job that stands has an open incident, whatever refused its restart and closed its cause."""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from support.councils import state_of_version_4

from drills.harness.core_cluster import WITNESSES, Cluster, small_fleet
from outrider.config.policy import Policy
from outrider.incidents import CONFIRMED, Action, JobOutage, OutageChange

Event = Callable[[Cluster], None]


def running(**policy: Any) -> Cluster:
    cluster = Cluster(small_fleet(nodes=6, spares=2), Policy(**{"mode": "act", **policy}))
    cluster.run(10)
    return cluster


def gpu_lost(cluster: Cluster) -> None:
    cluster.stepping = False
    cluster.signal("xid", node="n2", gpu=0, value=79)


def all_die(cluster: Cluster) -> None:
    for rank in range(4):
        cluster.kill(rank, 1 if rank == 0 else -15)


def start_again(cluster: Cluster) -> None:
    cluster.submit("", cluster.attempt + 1)
    cluster.stepping = True
    cluster.run(5)


def refusing(why: str) -> Cluster:
    """Return a cluster whose next restart is refused for this reason."""
    if why in ("observe", "advise"):
        return running(mode=why)
    if why == "approval":
        return running(mode="advise", approval_seconds=5.0)
    if why in ("paused", "maintenance"):
        cluster = running()
        cluster.command("pause" if why == "paused" else "maintenance_on", "j1")
        return cluster
    limit = {"job_restarts_max" if why == "limit" else "crash_loop_attempts": 1}
    cluster = running(node_failure_seconds=0.0, **limit)
    for _ in range(1 if why == "limit" else 2):
        cluster.kill(0)
        cluster.run(1)
        start_again(cluster)
    return cluster


def false_alarm(cluster: Cluster) -> None:
    for name in [*cluster.council.open]:
        cluster.command("false_alarm", name)


def release(cluster: Cluster) -> None:
    cluster.release("n2")
    cluster.signal("maintenance", node="n2", value="off", source="operator")


def false_alarm_and_restarts(cluster: Cluster) -> None:
    false_alarm(cluster)
    cluster.restart(*WITNESSES)
    cluster.change_leader()


def shown(cluster: Cluster) -> JobOutage | None:
    standing = cluster.council.jobs.outages.jobs.get("j1")
    return standing.shown if standing else None


def carried(cluster: Cluster) -> JobOutage:
    """Return the job's standstill, which a confirmed, open incident must carry."""
    standstill = shown(cluster)
    assert standstill is not None
    assert cluster.council.open[standstill.incident].state in CONFIRMED
    return standstill


def pages(cluster: Cluster) -> list[str]:
    changes = [
        decision
        for decision in cluster.out
        if isinstance(decision, OutageChange) and decision.pages
    ]
    return [change.standstill.reason_code for change in changes if change.standstill]


def restarts(cluster: Cluster) -> list[Action]:
    return [
        action
        for action in cluster.actions()
        if action.action == "restart" and action.is_carried_out
    ]


@pytest.mark.parametrize(
    "why", ["limit", "observe", "advise", "approval", "paused", "maintenance", "crash_loop"]
)
@pytest.mark.parametrize(
    ("fault", "closing"),
    [
        (gpu_lost, release),
        (gpu_lost, false_alarm_and_restarts),
        (all_die, false_alarm),
        (all_die, false_alarm_and_restarts),
    ],
)
def test_a_refused_restart_leaves_an_incident_until_the_job_steps(
    why: str, fault: Event, closing: Event
) -> None:
    cluster = refusing(why)
    began = cluster.now
    fault(cluster)
    cluster.run(35)
    assert carried(cluster).reason_code == why
    closing(cluster)
    cluster.run(4)
    for _ in range(20):
        assert any("j1" in incident.jobs for incident in cluster.council.open.values())
        cluster.run(2)
    standstill = carried(cluster)
    assert (standstill.gpus, standstill.since) == (4, pytest.approx(began, abs=1.0))
    assert pages(cluster)
    start_again(cluster)
    assert shown(cluster) is None and not cluster.council.open


@pytest.mark.parametrize(
    ("why", "advice"),
    [
        ("limit", "`outrider restart j1`"),
        ("advise", "`outrider approve "),
        ("approval", "`outrider restart j1`"),
        ("paused", "`outrider resume`"),
        ("maintenance", "`outrider maintenance --off --job j1`"),
    ],
)
def test_the_advice_fits_the_refusal(why: str, advice: str) -> None:
    cluster = refusing(why)
    all_die(cluster)
    cluster.run(10)
    assert carried(cluster).advice.startswith(advice)


@pytest.mark.parametrize(("outcome", "code"), [("failed", "failed"), ("done", "no_effect")])
@pytest.mark.parametrize("stopped", [False, True])
def test_an_order_that_starts_nothing_is_paged(outcome: str, code: str, stopped: bool) -> None:
    cluster = running()
    gpu_lost(cluster)
    cluster.run(1)
    cluster.result(restarts(cluster)[0], outcome)
    for rank in range(4 if stopped else 0):
        cluster.kill(rank, -15)
    cluster.run(190)
    assert pages(cluster) == [carried(cluster).reason_code] == [code]


def test_a_restart_that_waits_minutes_for_a_snapshot_is_not_paged() -> None:
    cluster = running()
    cluster.kill(0)
    cluster.run(400)
    assert carried(cluster).reason_code == "restarting" and pages(cluster) == []


@pytest.mark.parametrize("hit", [True, False])
def test_a_slow_phase_hides_no_job_whose_restart_was_refused(hit: bool) -> None:
    cluster = refusing("limit")
    cluster.stepping = False
    cluster.signal("phase", job="j1", value="eval", data=cluster.start())
    cluster.run(5)
    if hit:
        gpu_lost(cluster)
        cluster.run(5)
        release(cluster)
    cluster.run(20)
    cluster.restart(*WITNESSES)
    cluster.run(70)
    assert [incident.fault for incident in cluster.council.open.values()] == ["job.standing"] * hit


def test_a_job_whose_rack_is_lost_stands_for_want_of_spares() -> None:
    fleet = small_fleet(nodes=41, spares=1, rack=lambda index: f"r{index // 4}")
    cluster = Cluster(fleet)
    cluster.run(10)
    cluster.stepping = False
    for node in ("n1", "n2", "n3", "n4"):
        cluster.silence(node)
        cluster.answers[node] = "none"
    cluster.run(150)
    assert "4 nodes to replace, 1 spares" in carried(cluster).why and pages(cluster)


def test_an_attempt_that_never_reports_is_restarted_at_its_limit() -> None:
    cluster = running(init_seconds=20.0, compile_seconds=50.0)
    cluster.kill(0)
    cluster.run(1)
    cluster.submit("", 2)
    cluster.run(45)
    assert shown(cluster) is None
    cluster.run(10)
    assert carried(cluster).attempt == 2 and restarts(cluster)[-1].target.attempt == 2


def test_a_lost_node_that_comes_back_to_a_job_that_hangs_leaves_an_incident() -> None:
    cluster = running(mode="advise")
    cluster.stepping = False
    cluster.silence("n2")
    cluster.run(90)
    cluster.beat_to["n2"] = set(WITNESSES)
    cluster.run(45)
    assert cluster.council.open[carried(cluster).incident].fault == "job.hang"


def test_a_job_that_goes_on_soon_after_its_cause_is_mended_raises_no_alarm() -> None:
    cluster = refusing("advise")
    gpu_lost(cluster)
    cluster.run(40)
    release(cluster)
    cluster.run(15)
    cluster.stepping = True
    cluster.run(40)
    assert cluster.confirmed() == ["gpu.fallen_off_bus"] and not cluster.council.open


@pytest.mark.parametrize(
    ("code", "reason"), [(0, None), (-15, None), (-15, "cancelled"), (-9, "time_limit")]
)
def test_a_job_that_ended_well_or_on_purpose_does_not_stand(code: int, reason: str | None) -> None:
    cluster = running()
    for rank in range(4):
        cluster.kill(rank, code, reason=reason)
    cluster.run(20)
    cluster.restart(*WITNESSES)
    cluster.run(60)
    assert shown(cluster) is None and cluster.changes() == []


def test_a_job_that_stands_may_be_cancelled() -> None:
    cluster = refusing("limit")
    cluster.kill(0)
    cluster.run(5)
    false_alarm(cluster)
    cluster.run(70)
    carried(cluster)
    for rank in (1, 2, 3):
        cluster.kill(rank, -15)
    cluster.run(15)
    assert shown(cluster) is None and not cluster.council.open


def test_ranks_that_a_launcher_ends_after_a_failure_were_not_cancelled() -> None:
    cluster = refusing("limit")
    cluster.signal("job", job="j1", value=2, data=cluster.start() | {"launcher": True})
    cluster.kill(0, 1)
    for rank in (1, 2, 3):
        cluster.kill(rank, -15, reason="cancelled")
    cluster.run(5)
    assert carried(cluster).reason_code == "limit"


def test_an_operator_can_give_up_a_dead_job() -> None:
    cluster = refusing("limit")
    all_die(cluster)
    for _ in range(2):
        cluster.run(20)
        carried(cluster)
        false_alarm(cluster)
    cluster.run(60)
    cluster.change_leader()
    cluster.run(60)
    assert shown(cluster) is None and not cluster.council.open


def test_another_job_on_its_gpus_does_not_end_the_alert_of_a_dead_job() -> None:
    cluster = refusing("observe")
    all_die(cluster)
    cluster.run(5)
    cluster.signal("job", job="j2", value=1, data={"slots": [["n1", 0]]})
    cluster.run(5)
    assert shown(cluster).reason_code == "observe"


@pytest.mark.parametrize("why", ["limit", "advise", "approval", "crash_loop"])
def test_an_operators_restart_passes_the_limits_and_leaves_the_faulty_node(why: str) -> None:
    cluster = refusing(why)
    gpu_lost(cluster)
    cluster.run(35)
    cluster.out.clear()
    cluster.command("restart", "j1")
    (restart,) = restarts(cluster)
    assert [(move.from_, move.to) for move in restart.replace] == [("n2", "n5")]


def test_an_operator_can_repeat_a_restart_that_had_no_effect() -> None:
    cluster = running()
    all_die(cluster)
    cluster.run(1)
    for count in (2, 3):
        cluster.result(restarts(cluster)[-1], "done")
        cluster.command("restart", "j1")
        assert len(restarts(cluster)) == count
    start_again(cluster)
    assert not cluster.council.open


@pytest.mark.parametrize(("mode", "code"), [("advise", "advise"), ("act", "no_effect")])
def test_the_state_of_version_2_says_what_became_of_a_restart(mode: str, code: str) -> None:
    cluster = running(mode=mode)
    all_die(cluster)
    cluster.run(1)
    for restart in restarts(cluster):
        cluster.result(restart, "done")
    state = state_of_version_4(f"ranks_dead_{mode}")
    del state["standstills"], state["recovery"]["restarts"]
    cluster.change_leader(msgspec.json.encode(state | {"version": 2}))
    cluster.run(190)
    assert carried(cluster).reason_code == code


def test_a_fault_during_a_pause_gets_its_snapshot_and_nothing_else() -> None:
    cluster = running()
    cluster.command("pause")
    cluster.signal("xid", node="n2", gpu=0, value=79)
    cluster.run(2)
    assert [action.action for action in cluster.actions() if action.refused is None] == ["snapshot"]
    cluster.command("resume")
    cluster.run(2)
    assert cluster.actions()[-1].action == "restart" and cluster.actions()[-1].refused is None
