"""A job's state and next step follow from what is known now."""

import itertools

import msgspec
import pytest

from detectors.core.council import Council
from detectors.core.scheduler_view import ScheduledJob, SchedulerView, SchedulerViews
from drills.harness.core_cluster import WITNESSES, Cluster, small_fleet
from outrider.config.policy import Policy
from outrider.incidents import Lifecycle, OperatorEvent, StandstillChange


def running(spares=2, **policy):
    cluster = Cluster(small_fleet(nodes=4 + spares, spares=spares), Policy(mode="act", **policy))
    cluster.run(10)
    return cluster


def condition(cluster):
    return cluster.council.jobs.conditions.get("j1")


def restarts(cluster):
    return [one for one in cluster.actions() if one.action == "restart" and one.is_carried_out]


def moves(cluster):
    return {move.from_: move.to for move in restarts(cluster)[-1].replace}


def start_on(cluster, *nodes, steps=True):
    cluster.attempt += 1
    data = cluster.start() | {"slots": [[node, 0] for node in nodes]}
    cluster.signal("job", job="j1", value=cluster.attempt, data=data)
    cluster.stepping = steps
    cluster.run(5)


def scheduler_says(cluster, state=None, **view):
    job = ScheduledJob(state=state, launch=cluster.launch, attempt=cluster.attempt)
    views = SchedulerViews([SchedulerView(jobs={"j1": job} if state else {}, **view)])
    cluster.out += cluster.council.observe(views, cluster.now)
    cluster.run(2)


def lose_gpu(cluster, node="n2"):
    cluster.stepping = False
    cluster.signal("xid", node=node, gpu=0, value=79)
    cluster.kill(1, 1)
    cluster.run(2)


def fail_twice_on_n2(cluster):
    cluster.kill(1)
    cluster.run(2)
    assert moves(cluster) == {}
    start_on(cluster, "n1", "n2", "n3", "n4")
    cluster.kill(1)
    cluster.run(2)


def test_a_start_that_takes_much_longer_than_earlier_ones_is_paged_but_not_restarted():
    cluster = running()
    cluster.kill(1)
    cluster.run(2)
    start_on(cluster, "n1", "n2", "n3", "n4", steps=False)
    cluster.signal("phase", job="j1", value="init")
    cluster.run(2)
    cluster.stepping = True
    cluster.run(10)
    cluster.kill(2)
    cluster.run(2)
    start_on(cluster, "n1", "n2", "n3", "n4", steps=False)
    cluster.signal("phase", job="j1", value="init")
    cluster.run(170)
    assert condition(cluster).state is Lifecycle.STARTING
    cluster.run(60)
    assert condition(cluster).state is Lifecycle.STALLED
    assert "much longer than its earlier starts" in condition(cluster).why
    assert len(restarts(cluster)) == 2
    cluster.stepping = True
    cluster.run(10)
    assert condition(cluster) is None


def test_a_late_fault_does_not_restart_an_attempt_that_has_left_the_node():
    cluster = running()
    cluster.attempt += 1
    cluster.signal("phase", job="j1", value="init", data=cluster.start())
    cluster.signal("xid", node="n2", gpu=0, value=79)
    cluster.run(2)
    data = cluster.start() | {"slots": [[node, 0] for node in ("n1", "n5", "n3", "n4")]}
    cluster.signal("job", job="j1", value=cluster.attempt, data=data)
    cluster.run(30)
    assert "n2" in cluster.council.recovery.quarantined
    assert restarts(cluster) == []


def test_a_node_that_keeps_its_failure_is_left_and_named_but_not_drained():
    cluster = running()
    fail_twice_on_n2(cluster)
    assert moves(cluster) == {"n2": "n5"}
    start_on(cluster, "n1", "n5", "n3", "n4")
    assert "node.repeated_failures" not in cluster.confirmed()
    cluster.run(90)
    (named,) = cluster.council.open.values()
    assert (named.fault, named.nodes) == ("node.repeated_failures", ["n2"])
    assert not [one for one in cluster.actions() if one.action in ("drain", "quarantine")]


def test_a_failure_that_follows_the_ranks_names_the_program():
    cluster = running(crash_loop_attempts=0)
    fail_twice_on_n2(cluster)
    start_on(cluster, "n1", "n5", "n3", "n4")
    cluster.kill(1)
    cluster.run(2)
    assert moves(cluster) == {}
    assert any(
        "the program is the likely" in one.explanation for one in cluster.council.open.values()
    )


@pytest.mark.parametrize(("idle", "expected"), [((), {}), (("n9",), {"n2": None})])
def test_without_spares_a_suspect_is_left_only_if_the_scheduler_has_an_idle_node(idle, expected):
    cluster = running(spares=0)
    scheduler_says(cluster, idle=idle)
    fail_twice_on_n2(cluster)
    assert moves(cluster) == expected


def test_a_spare_that_an_administrator_has_drained_takes_no_rank():
    cluster = running()
    scheduler_says(cluster, drained={"n5": "firmware"})
    lose_gpu(cluster)
    assert moves(cluster) == {"n2": "n6"}


def test_a_spare_is_used_although_the_file_system_is_full_for_all_nodes():
    cluster = running()
    for node in cluster.beat_to:
        data = {"ok": False, "error": "No space left on device"}
        cluster.signal("storage", node=node, mount="/shared", data=data)
    cluster.run(2)
    assert cluster.confirmed().count("storage.full") == 6
    lose_gpu(cluster)
    assert moves(cluster) == {"n2": "n5"}


@pytest.mark.parametrize("relief", ["release", "idle node"])
def test_a_job_without_a_node_waits_and_comes_back_without_a_command(relief):
    cluster = running(spares=0)
    lose_gpu(cluster)
    cluster.result(restarts(cluster)[-1], "failed", reason_code="no_spare", error="no free node")
    cluster.run(40)
    waiting = condition(cluster)
    assert (waiting.state, len(restarts(cluster))) == (Lifecycle.WAITING, 1)
    assert waiting.until == pytest.approx(10 + 3600, abs=1)
    assert "`outrider release n2`" in waiting.advice
    if relief == "release":
        cluster.release("n2")
        cluster.run(2)
    else:
        scheduler_says(cluster, "running", idle=("n9",))
    assert len(restarts(cluster)) == 2
    assert moves(cluster) == ({} if relief == "release" else {"n2": None})


def test_a_wait_that_outlasts_its_limit_is_a_failure():
    cluster = running(spares=0, wait_seconds=30.0)
    lose_gpu(cluster)
    cluster.result(restarts(cluster)[-1], "failed", reason_code="no_spare")
    cluster.run(50)
    assert condition(cluster).state is Lifecycle.FAILED


def storage(cluster, ok):
    for node in ("n1", "n2", "n3", "n4"):
        if cluster.beat_to[node]:
            cluster.signal("storage", node=node, mount="/shared", data={"ok": ok, "seconds": 5.0})
    cluster.run(2)


@pytest.mark.parametrize("client_dies", [False, True])
def test_a_restart_waits_for_storage_that_hangs(client_dies):
    cluster = running()
    storage(cluster, ok=False)
    lose_gpu(cluster)
    if client_dies:
        cluster.silence("n2")
    cluster.run(20)
    assert (condition(cluster).reason_code, restarts(cluster)) == ("storage", [])
    storage(cluster, ok=True)
    assert moves(cluster) == {"n2": "n5"}


@pytest.mark.parametrize("state", ["suspended", "pending", "cancelled"])
def test_what_a_scheduler_does_to_a_job_is_shown_and_not_paged(state):
    cluster = running()
    for rank in range(4):
        cluster.kill(rank, -15)
    cluster.run(3)
    scheduler_says(cluster, state)
    cluster.run(120)
    shown = {"suspended": "suspended", "pending": "queued", "cancelled": "finished"}[state]
    assert condition(cluster).state == shown
    assert not cluster.actions() and "job.standing" not in cluster.confirmed()


def test_a_job_that_its_scheduler_has_failed_is_paged_though_no_rank_has():
    cluster = running()
    for rank in range(4):
        cluster.kill(rank, -15)
    cluster.run(3)
    failed = ScheduledJob(state="gone", reason="PodFailurePolicy", attempt=1)
    cluster.council.observe(SchedulerViews([SchedulerView(jobs={"j1": failed})]), cluster.now)
    cluster.run(30)
    assert (cluster.confirmed(), condition(cluster).advice) == (["job.standing"], "submit it again")


def test_the_order_of_reports_does_not_matter():
    reports = (
        lambda cluster: cluster.signal("xid", node="n2", gpu=0, value=79),
        lambda cluster: cluster.kill(1, 1),
        lambda cluster: cluster.kill(0, -6),
        lambda cluster: scheduler_says(cluster, drained={"n5": "firmware"}),
    )
    results = set()
    for order in itertools.permutations(reports):
        cluster = running()
        for report in order:
            report(cluster)
            cluster.run(0.5)
        cluster.run(15)
        results.add((condition(cluster).state, *moves(cluster).items()))
    assert results == {(Lifecycle.SAVING, ("n2", "n6"))}


def test_attempts_that_fail_before_a_step_belong_to_the_first_incident():
    cluster = running(crash_loop_attempts=1, node_failure_seconds=0.0)
    for _ in range(3):
        cluster.kill(1, 1)
        cluster.run(2)
        if condition(cluster).state is not Lifecycle.FAILED:
            start_on(cluster, "n1", "n2", "n3", "n4", steps=False)
    first, *later = cluster.council.open.values()
    assert [one.details.outage for one in later] == [first.id] * 2
    pages = [one for one in cluster.out if isinstance(one, StandstillChange) and one.pages]
    assert [(one.incident, one.standstill.reason_code) for one in pages] == [
        (first.id, "crash_loop")
    ]


def test_move_saves_and_leaves_a_node_that_stays_in_service():
    cluster = running()
    event = OperatorEvent(kind="move", target="j1", node="n3", who="ann")
    cluster.out += cluster.council.observe(event, cluster.now)
    snapshot, restart = cluster.actions()
    assert (snapshot.action, restart.after) == ("snapshot", (snapshot.decision_id,))
    assert moves(cluster) == {"n3": "n5"} and restart.target.placement.graceful


@pytest.mark.parametrize("error", ["no_spare", "no_target"])
def test_a_move_that_fails_leaves_the_job_training(error):
    cluster = running(spares=0)
    event = OperatorEvent(kind="move", target="j1", node="n3", who="ann")
    cluster.out += cluster.council.observe(event, cluster.now)
    cluster.result(restarts(cluster)[-1], "failed", reason_code=error)
    scheduler_says(cluster, "running", idle=("n9",))
    cluster.run(60)
    assert (len(restarts(cluster)), condition(cluster), cluster.council.open) == (1, None, {})
    cluster.command("restart", "j1")
    assert (len(restarts(cluster)), moves(cluster)) == (2, {})


def test_save_orders_a_snapshot_and_nothing_else():
    cluster = running()
    cluster.command("save", "j1")
    (snapshot,) = cluster.actions()
    cluster.result(snapshot, "done", step=19)
    assert snapshot.action == "snapshot" and not cluster.council.open


def test_the_late_answer_about_an_earlier_submission_does_not_end_the_next():
    cluster = running()
    cluster.submit("7")
    cluster.run(5)
    cluster.kill(0)
    cluster.run(2)
    cluster.submit("8")
    cluster.stepping = True
    cluster.run(5)
    cluster.result(restarts(cluster)[-1], "done", result="job_over")
    cluster.kill(0)
    cluster.run(2)
    assert [one.target.launch for one in restarts(cluster)] == ["7", "8"]


def test_a_node_that_fails_during_a_pause_is_taken_out_after_it():
    cluster = running()
    cluster.command("pause")
    lose_gpu(cluster)
    start_on(cluster, "n1", "n5", "n3", "n4")  # by the job's launchers
    cluster.command("resume")
    cluster.run(5)
    assert list(cluster.council.recovery.quarantined) == ["n2"] and not cluster.council.open


@pytest.mark.parametrize("version", [3, 4])
def test_the_next_leader_continues_a_wait(version):
    cluster = running(spares=0)
    lose_gpu(cluster)
    cluster.result(restarts(cluster)[-1], "failed", reason_code="no_spare")
    cluster.run(5)
    state = msgspec.json.decode(msgspec.json.encode(cluster.council.snapshot()))
    if version == 3:
        state["version"] = 3
        state.pop("conditions")
        for key in ("records", "drained", "confirmed_t"):
            del state["recovery"][key]
        del state["recovery"]["restarts"]["j1"]["causes"]
    cluster.council = Council(cluster.fleet, cluster.policy, WITNESSES)
    cluster.council.restore(state)
    cluster.run(5)
    assert (condition(cluster).reason_code, len(restarts(cluster))) == ("no_node", 1)
    cluster.release("n2")
    cluster.run(2)
    assert len(restarts(cluster)) == 2
