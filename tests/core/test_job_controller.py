"""A job's state and next step follow from what is known now."""

import itertools
import json
from types import SimpleNamespace

import msgspec
import pytest
from support.councils import state_of_version_4

from detectors.core.leader.council import Council
from detectors.core.leader.jobs.job_states import CAUSE_SECONDS, SLOW_START_SECONDS
from detectors.core.leader.scheduler_view import (
    JobObject,
    ScheduledJob,
    SchedulerView,
    SchedulerViews,
)
from detectors.core.leader.stored_state import decode_state, encode_state
from detectors.ledger.views import CouncilView
from drills.harness.core_cluster import WITNESSES, Cluster, small_fleet
from outrider.config.policy import FaultRule, Policy, ScopeRule
from outrider.incidents import Lifecycle, OperatorEvent, OutageChange, State, Vote
from outrider.launcher.agent_link import exit_line
from outrider.signals import Signal


def running(spares=2, **policy):
    cluster = Cluster(small_fleet(nodes=4 + spares, spares=spares), Policy(mode="act", **policy))
    cluster.run(10)
    return cluster


def condition(cluster):
    return cluster.council.state.conditions.get(cluster.council.cluster.find_key("j1"))


def restarts(cluster):
    return [
        action
        for action in cluster.actions()
        if action.action == "restart" and action.is_carried_out
    ]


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


def test_a_new_leader_without_views_does_not_take_a_job_that_trains_for_one_that_starts():
    cluster = running()
    cluster.signal("phase", job="j1", value="init")
    cluster.run(100)
    known = decode_state(encode_state(cluster.council.state))
    council = Council(cluster.fleet, cluster.policy, WITNESSES, known)
    council.observe(Signal(t=cluster.now, kind="phase", job="j1", value="init"), cluster.now)
    council.advance(cluster.now)
    assert [record.condition.state for record in council.state.jobs.values()] == ["training"]


def test_a_late_fault_does_not_restart_an_attempt_that_has_left_the_node():
    cluster = running()
    cluster.attempt += 1
    cluster.signal("phase", job="j1", value="init", data=cluster.start())
    cluster.signal("xid", node="n2", gpu=0, value=79)
    cluster.run(2)
    data = cluster.start() | {"slots": [[node, 0] for node in ("n1", "n5", "n3", "n4")]}
    cluster.signal("job", job="j1", value=cluster.attempt, data=data)
    cluster.run(30)
    assert "n2" in cluster.council.state.recovery.quarantined
    assert restarts(cluster) == []


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_job_that_trains_leaves_a_slow_node_only_if_it_is_known_to_resume(has_snapshot):
    cluster = running()
    if has_snapshot:
        cluster.signal("snapshot", job="j1", value=5, data={"state": "committed"})
    cluster.stepping = False
    for number in range(100, 700):
        is_slow = number // 200 % 2 == 0 or number < 120
        for rank in range(4):
            compute = 5.2 if is_slow and rank == 1 else 3.6
            data = {"attempt": 1, "step_s": 5.3, "compute_s": compute, "wait_s": 5.3 - compute}
            cluster.signal("step", job="j1", rank=rank, value=number, data=data)
        cluster.run(1)
    assert bool(restarts(cluster)) == has_snapshot


def test_a_node_that_keeps_its_failure_is_left_and_named_but_not_drained():
    cluster = running()
    fail_twice_on_n2(cluster)
    assert moves(cluster) == {"n2": "n5"}
    start_on(cluster, "n1", "n5", "n3", "n4")
    assert "node.repeated_failures" not in cluster.confirmed()
    cluster.run(90)
    (named,) = cluster.council.open.values()
    assert (named.fault, named.nodes) == ("node.repeated_failures", ["n2"])
    assert cluster.now - 90 < named.confirmed_t <= cluster.now
    assert not [action for action in cluster.actions() if action.action in ("drain", "quarantine")]


def test_a_failure_that_follows_the_ranks_names_the_program():
    cluster = running(crash_loop_attempts=0)
    fail_twice_on_n2(cluster)
    start_on(cluster, "n1", "n5", "n3", "n4")
    cluster.kill(1)
    cluster.run(2)
    assert moves(cluster) == {}
    assert any(
        "the program is the likely" in incident.explanation
        for incident in cluster.council.open.values()
    )


@pytest.mark.parametrize(("has_scheduler", "expected"), [(False, {}), (True, {"n2": None})])
def test_without_spares_only_a_scheduler_is_asked_to_replace_a_suspect(has_scheduler, expected):
    cluster = running(spares=0)
    if has_scheduler:
        scheduler_says(cluster)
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


def test_a_job_without_a_node_waits_and_comes_back_without_a_command():
    cluster = running(spares=0)
    lose_gpu(cluster)
    cluster.result(restarts(cluster)[-1], "failed", reason_code="no_spare", error="no free node")
    cluster.run(40)
    waiting = condition(cluster)
    assert (waiting.state, len(restarts(cluster))) == (Lifecycle.WAITING, 1)
    assert waiting.until == pytest.approx(10 + 3600, abs=1)
    assert "`outrider release n2`" in waiting.advice
    cluster.release("n2")
    cluster.run(2)
    assert (len(restarts(cluster)), moves(cluster)) == (2, {})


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


@pytest.mark.parametrize("interval", [None, 60.0])
@pytest.mark.parametrize("is_alone", [True, False])
def test_the_first_client_of_a_server_that_hangs_is_not_taken_for_the_only_one(is_alone, interval):
    cluster = running()
    storage(cluster, ok=True)
    cluster.stepping = False
    cluster.run(35)
    report = {"ok": False, "seconds": 5.0, "interval_s": interval}
    cluster.signal("storage", node="n2", mount="/shared", data=report)
    cluster.run(interval or 10)
    if not is_alone:
        storage(cluster, ok=False)
    cluster.run(30)
    assert list(cluster.council.state.recovery.quarantined) == ["n2"] * is_alone


@pytest.mark.parametrize("loses_rank", [True, False])
def test_when_storage_returns_only_a_job_that_has_lost_a_rank_is_restarted(loses_rank):
    cluster = running()
    storage(cluster, ok=False)
    cluster.stepping = False
    if loses_rank:
        cluster.kill(1)
    for _ in range(15):
        cluster.run(8)
        storage(cluster, ok=False)
    assert [found.response for found in cluster.council.open.values()] == ["restart"]
    assert (condition(cluster).reason_code, restarts(cluster)) == ("storage", [])
    cluster.stepping = not loses_rank
    storage(cluster, ok=True)
    cluster.run(5)
    assert len(restarts(cluster)) == loses_rank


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


def test_a_failure_counts_also_if_only_the_launchers_restart_the_job():
    cluster = running(faults={"job.rank_exit": FaultRule(response="page")})
    cluster.kill(1)
    cluster.run(2)
    assert not restarts(cluster)
    assert cluster.council.state.job("j1").failures.failures == 1


def test_attempts_that_fail_before_a_step_belong_to_the_first_incident():
    cluster = running(crash_loop_attempts=1, node_failure_seconds=0.0)
    for _ in range(3):
        cluster.kill(1, 1)
        cluster.run(2)
        if condition(cluster).state is not Lifecycle.FAILED:
            start_on(cluster, "n1", "n2", "n3", "n4", steps=False)
    first, *later = cluster.council.open.values()
    assert [incident.details.outage for incident in later] == [first.id]
    pages = [
        decision
        for decision in cluster.out
        if isinstance(decision, OutageChange) and decision.pages
    ]
    assert [(change.incident, change.standstill.reason_code) for change in pages] == [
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
    scheduler_says(cluster, "running")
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


def test_a_spooled_description_of_an_earlier_submission_does_not_replace_the_next():
    cluster = running()
    slots = [list(slot) for slot in cluster.fleet.jobs[0].slots]
    for launch, age in (("8", 1.0), ("7", 5.0)):
        data = {"launch": launch, "slots": slots, "observed_s": cluster.now - age}
        cluster.signal("job", job="j1", value=1, data=data)
    for machine in (cluster.council, *cluster.engines.values()):
        assert list(machine.cluster.jobs) == ["j1@8"]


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
    assert [action.target.launch for action in restarts(cluster)] == ["7", "8"]


def test_a_node_that_fails_during_a_pause_is_taken_out_after_it():
    cluster = running()
    cluster.command("pause")
    lose_gpu(cluster)
    start_on(cluster, "n1", "n5", "n3", "n4")  # by the job's launchers
    cluster.command("resume")
    cluster.run(5)
    assert list(cluster.council.state.recovery.quarantined) == ["n2"] and not cluster.council.open


@pytest.mark.parametrize("version", [3, 4])
def test_the_next_leader_continues_a_wait(version):
    cluster = running(spares=0)
    lose_gpu(cluster)
    cluster.result(restarts(cluster)[-1], "failed", reason_code="no_spare")
    cluster.run(5)
    state = state_of_version_4("no_spare")
    if version == 3:
        state["version"] = 3
        state.pop("conditions")
        for key in ("records", "drained", "confirmed_t"):
            del state["recovery"][key]
        del state["recovery"]["restarts"]["j1"]["causes"]
    cluster.change_leader(msgspec.json.encode(state))
    cluster.run(5)
    assert (condition(cluster).reason_code, len(restarts(cluster))) == ("no_node", 1)
    cluster.release("n2")
    cluster.run(2)
    assert len(restarts(cluster)) == 2


def describe(cluster, job="j1", **data):
    cluster.signal("job", job=job, value=cluster.attempt, data=cluster.start() | data)


def stop_all_ranks(cluster, code=-15):
    for rank in range(4):
        cluster.kill(rank, code)
    cluster.run(3)


def job_state(cluster):
    return cluster.council.cluster.jobs["j1"]


def test_a_requeue_that_ends_a_later_attempt_of_the_launchers_is_paged_too():
    cluster = running()
    lose_gpu(cluster)
    start_on(cluster, "n1", "n5", "n3", "n4", steps=False)
    describe(cluster, launcher=True)
    for rank in range(4):
        cluster.kill(rank, -15)
    cluster.run(3)
    cluster.result(restarts(cluster)[-1], "failed", reason_code="pending")
    scheduler_says(cluster, "pending")
    cluster.run(70)
    assert (condition(cluster).state, condition(cluster).needs_person) == ("queued", True)
    assert len(restarts(cluster)) == 1


@pytest.mark.parametrize("requests_nodes", [False, True])
def test_launchers_that_start_nothing_lose_their_job_unless_they_await_a_request(requests_nodes):
    cluster = running(spares=0)
    slots = [[f"n{number}", 0] for number in range(1, 5)]
    own = {"launcher": True, "requests_nodes": requests_nodes, "spares": ["x"][requests_nodes:]}
    cluster.signal("job", job="j1", value=1, data=cluster.start() | {"slots": slots} | own)
    lose_gpu(cluster)
    cluster.result(restarts(cluster)[-1], "failed", reason_code="no_start")
    cluster.run(2)
    receivers = [action.target.placement.in_allocation for action in restarts(cluster)]
    assert receivers == ([True] if requests_nodes else [True, False])
    assert condition(cluster).reason_code == ("no_node" if requests_nodes else "restarting")


def without_a_node(error="no_spare", **view):
    """Return a cluster whose order to leave n2 has just failed."""
    cluster = running(spares=0)
    scheduler_says(cluster, **view)
    lose_gpu(cluster)
    cluster.result(restarts(cluster)[-1], "failed", reason_code=error)
    return cluster


@pytest.mark.parametrize(
    ("error", "state", "is_repeated"),
    [
        ("no_spare", "running", False),
        ("no_spare", "partial", False),
        ("pending", "pending", False),
        ("suspended", "running", True),
        ("suspended", None, False),
        ("no_target", "running", False),
    ],
)
def test_only_an_order_for_a_job_that_was_resumed_is_repeated_and_not_at_once(
    error, state, is_repeated
):
    cluster = without_a_node(error)
    scheduler_says(cluster, state)
    cluster.run(26)
    assert len(restarts(cluster)) == 1
    cluster.run(4)
    assert len(restarts(cluster)) == 1 + is_repeated


def test_a_job_saves_until_its_snapshot_is_answered_and_then_recovers():
    cluster = running()
    lose_gpu(cluster)
    saving = condition(cluster)
    assert saving.state is Lifecycle.SAVING and saving.until > cluster.now
    (snapshot,) = (action for action in cluster.actions() if action.action == "snapshot")
    cluster.result(snapshot, "done", step=19)
    cluster.run(2)
    assert (condition(cluster).state, condition(cluster).since) == (
        Lifecycle.RECOVERING,
        saving.since,
    )


@pytest.mark.parametrize("outcome", [None, "done"])
def test_an_order_is_amended_when_its_spare_is_lost(outcome):
    cluster = running()
    lose_gpu(cluster)
    if outcome:
        cluster.result(restarts(cluster)[-1], outcome)
    scheduler_says(cluster, drained={"n5": "firmware"})
    assert (len(restarts(cluster)), moves(cluster)) == (2, {"n2": "n6"})


def test_an_attempt_that_starts_on_the_faulty_node_is_restarted_at_once():
    cluster = running()
    lose_gpu(cluster)
    cluster.attempt += 1
    describe(cluster, slots=[[node, 0] for node in ("n1", "n2", "n3", "n4")])
    assert [action.target.attempt for action in restarts(cluster)] == [1, 2]
    assert list(moves(cluster)) == ["n2"]


def test_an_attempt_whose_nodes_are_not_known_yet_is_not_restarted_for_the_old_fault():
    cluster = running()
    lose_gpu(cluster)
    cluster.attempt += 1
    cluster.signal("phase", job="j1", value="init", data=cluster.start())
    cluster.run(CAUSE_SECONDS + 5)
    assert len(restarts(cluster)) == 1


@pytest.mark.parametrize("steps", [False, True])
def test_a_fault_restarts_an_attempt_whose_description_does_not_come_in_time(steps):
    cluster = running()
    cluster.stepping = steps
    cluster.attempt += 1
    cluster.signal("phase", job="j1", value="init", data=cluster.start())
    cluster.signal("xid", node="n2", gpu=0, value=79)
    cluster.run(CAUSE_SECONDS - 1)
    assert restarts(cluster) == []
    cluster.run(1)
    assert moves(cluster) == {"n2": "n5"}


@pytest.mark.parametrize(
    ("hold", "code", "advice"),
    [
        ("pause", "paused", "outrider resume"),
        ("maintenance", "maintenance", "--off --job j1"),
        ("observe", "observe", "with its scheduler"),
    ],
)
def test_a_job_that_is_held_down_is_shown_with_what_ends_the_hold(hold, code, advice):
    jobs = {"j1": ScopeRule(mode="observe")} if hold == "observe" else {}
    cluster = running(jobs=jobs)
    if hold == "pause":
        cluster.command("pause")
    elif hold == "maintenance":
        cluster.signal("maintenance", job="j1", value="on")
    cluster.kill(1)
    cluster.run(15)
    assert condition(cluster).reason_code == code and advice in condition(cluster).advice
    assert restarts(cluster) == []


def test_a_job_waits_for_an_approval_until_that_expires():
    cluster = running(jobs={"j1": ScopeRule(mode="advise")}, approval_seconds=20.0)
    cluster.kill(1)
    cluster.run(3)
    assert condition(cluster).until == pytest.approx(10 + 20, abs=1)
    assert "outrider approve" in condition(cluster).advice


def test_a_job_that_is_cancelled_while_it_is_down_is_given_up_until_an_operator_restarts_it():
    cluster = running()
    cluster.kill(1)
    cluster.run(2)
    cluster.result(restarts(cluster)[-1], "failed")
    scheduler_says(cluster, "cancelled")
    assert not cluster.council.open and job_state(cluster).is_inactive
    assert "cancelled" in cluster.changes("resolved")[-1].explanation
    assert [change for change in cluster.out if isinstance(change, OutageChange)][-1].t > 12
    scheduler_says(cluster)
    assert condition(cluster).reason_code == "cancelled"
    cluster.command("restart", "j1")
    cluster.run(2)
    assert len(restarts(cluster)) == 2 and not job_state(cluster).is_inactive
    assert condition(cluster).reason_code == "restarting"


@pytest.mark.parametrize(
    ("kind", "data", "faults"),
    [
        ("step", {"loss": float("nan"), "step_s": 0.5, "age_s": 200.0}, []),
        ("snapshot", {"state": "failed"}, ["job.snapshot_failed"]),
    ],
)
def test_of_a_cancelled_job_only_lost_work_is_still_reported(kind, data, faults):
    """An agent that was restarted repeats the last step of the ranks whose copies it keeps."""
    cluster = running()
    stop_all_ranks(cluster)
    scheduler_says(cluster, "cancelled")
    cluster.restart("w1", "w2", "w3")
    cluster.run(15)
    cluster.signal(kind, job="j1", rank=1, value=cluster.step, data=cluster.start() | data)
    cluster.run(5)
    assert [incident.fault for incident in cluster.council.open.values()] == faults


@pytest.mark.parametrize(("code", "end"), [(0, "completed"), (0, "failed"), (-15, "completed")])
def test_a_job_whose_ranks_have_ended_runs_until_its_scheduler_ends_it(code, end):
    def is_kept():
        return not cluster.council.expired_jobs(lambda *_: False, cluster.now)

    cluster = running()
    cluster.submit("7")
    scheduler_says(cluster, name="slurm", own_jobs=("j1@7",))
    stop_all_ranks(cluster, code)
    assert is_kept()
    scheduler_says(cluster, "running")
    assert condition(cluster).state == "running"
    cluster.run(70)
    scheduler_says(cluster)  # the list of all jobs is enough by now
    assert condition(cluster).state == "running" and is_kept()
    scheduler_says(cluster, end)
    scheduler_says(cluster)
    assert condition(cluster).state == ("failed" if end == "failed" else "finished")
    assert is_kept() == ((code, end) != (0, "completed"))
    assert cluster.actions() == []


def test_the_owner_of_a_plain_job_learns_of_the_eviction_and_of_the_new_pods():
    cluster = Cluster(msgspec.structs.replace(small_fleet(), jobs=()), Policy(mode="act"))
    cluster.stepping = False
    data = cluster.start() | {"slots": [["n1", 0], ["n2", 0]]}
    cluster.signal("job", job="j1", value=1, source="processes", data=data)
    cluster.run(10)
    cluster.kill(1, -15)
    cluster.kill(0, 1)
    scheduler_says(cluster, "starting")
    [incident] = cluster.council.open.values()
    assert "after rank 1 on n2 was stopped" in incident.explanation
    assert (condition(cluster).state, condition(cluster).turn) == ("running", "scheduler")
    cluster.run(60)
    scheduler_says(cluster, "gone")
    assert condition(cluster).state == "failed" and not restarts(cluster)


@pytest.mark.parametrize("code", [0, 1])
@pytest.mark.parametrize(("node", "epoch"), [("n1", 0), ("n2", 1)])
def test_ranks_that_ran_elsewhere_before_an_end_are_the_next_start(code, node, epoch):
    """The report of a sweep's second trial waits until the first one has ended."""
    cluster = Cluster(msgspec.structs.replace(small_fleet(), jobs=()))
    cluster.stepping = False
    job = {"job": "j1", "value": 1, "source": "processes"}
    cluster.signal("job", **job, data={"slots": [["n1", 0]]})
    cluster.run(10)
    cluster.kill(0, code)
    late = Signal(t=11.0, kind="job", **job, data={"slots": [[node, 0]], "observed_s": 5.0})
    assert cluster.engines["w1"].epoch_of(late) == epoch


def test_the_abort_of_an_only_rank_is_not_blamed_on_a_collective():
    cluster = Cluster(small_fleet(nodes=2, spares=1))
    cluster.run(10)
    cluster.kill(0, -6)
    cluster.run(15)
    [incident] = cluster.council.open.values()
    assert incident.fault == "job.rank_exit" and "collective" not in incident.explanation


@pytest.mark.parametrize("end", ["other job ends", "operator restarts", "scheduler answers"])
def test_a_dead_job_is_not_restarted_beside_another_that_has_its_gpus(end):
    cluster = running()
    cluster.command("pause")
    stop_all_ranks(cluster, 1)
    assert not job_state(cluster).is_inactive
    describe(cluster, "j2", slots=[["n1", 0]])
    cluster.run(2)
    cluster.command("resume")
    cluster.run(5)
    assert not restarts(cluster)  # on plain hosts, it would start beside the other's ranks
    assert "j2 uses its GPUs" in condition(cluster).why and condition(cluster).turn == "person"
    if end == "other job ends":
        describe(cluster, "j2", over=True)
    elif end == "operator restarts":
        cluster.command("restart", "j1")
    else:
        scheduler_says(cluster, "failed")
    cluster.run(5)
    assert len(restarts(cluster)) == 1


@pytest.mark.parametrize("has_launchers", [False, True])
def test_a_job_whose_ranks_were_stopped_keeps_its_nodes_only_while_launchers_run(has_launchers):
    cluster = running()
    describe(cluster, launcher=has_launchers, slots=[[f"n{number}", 0] for number in range(1, 5)])
    scheduler_says(cluster, "running")
    stop_all_ranks(cluster)
    assert condition(cluster).state == ("waiting" if has_launchers else "running")
    assert condition(cluster).since == pytest.approx(12, abs=0.5)
    assert job_state(cluster).is_inactive is not has_launchers


@pytest.mark.parametrize(
    ("leaving", "start", "is_down"),
    [(4, 1, False), (0, 1, True), (3, 1, True), (4, 2, True), (4, 0, True)],
    ids=["step ended", "launchers wait", "one launcher waits", "requeued", "pods"],
)
def test_launchers_that_have_left_on_a_signal_do_not_wait(monkeypatch, leaving, start, is_down):
    monkeypatch.setattr("detectors.core.leader.jobs.job_states.PARTIAL_SECONDS", 10.0)
    cluster = running()
    describe(cluster, launcher=True, slots=[[f"n{number}", 0] for number in range(1, 5)])
    job = ScheduledJob(state="running", launch=cluster.launch, attempt=1, start=start)
    cluster.council.observe(SchedulerViews([SchedulerView(jobs={"j1": job})]), cluster.now)
    cluster.stepping = False
    for rank in range(4):
        attempt = SimpleNamespace(launch="", attempt=1, fence=0)
        line = exit_line("j1", attempt, rank, 9, -15, ended=True, leaves=rank < leaving)
        data = {key: json.loads(line)["exit"][key] for key in ("reason", "launcher_leaves")}
        cluster.signal("process_exit", job="j1", rank=rank, value=-15, data=data)
    cluster.run(5)
    assert condition(cluster).state == ("waiting" if is_down else "running")
    cluster.restart(*WITNESSES)
    cluster.run(25)
    assert cluster.council.jobs.outages.is_down(job_state(cluster)) is is_down


def test_a_job_that_is_over_is_forgotten():
    cluster = running()
    cluster.kill(1)
    cluster.run(3)
    describe(cluster, over=True)
    assert not cluster.council.state.jobs
    assert condition(cluster) is None and not cluster.council.jobs.outages.jobs
    cluster.run(3)
    assert condition(cluster) is None


@pytest.mark.parametrize(("phase", "limit_seconds"), [("init", 100.0), ("compile", 200.0)])
def test_a_start_has_the_limit_of_its_phase_from_its_beginning(phase, limit_seconds):
    cluster = running(init_seconds=100.0, compile_seconds=200.0)
    cluster.stepping = False
    cluster.submit("7", attempt=2)
    cluster.signal("phase", job="j1", value=phase, data=cluster.start())
    cluster.run(3)
    starting = condition(cluster)
    assert (starting.state, starting.launch) == (Lifecycle.STARTING, "7")
    assert (starting.since, starting.until) == (10.0, 10.0 + limit_seconds)


@pytest.mark.parametrize("phase", [None, "init", "compile"])
def test_a_job_that_hangs_after_its_first_steps_has_the_limit_of_training(phase):
    cluster = Cluster(small_fleet(), Policy(mode="act", train_seconds=300.0))
    if phase:
        cluster.signal("phase", job="j1", value=phase, data=cluster.start())
    cluster.run(10)
    cluster.stepping = False
    cluster.run(35)
    stalled = condition(cluster)
    assert stalled.state is Lifecycle.STALLED
    assert (stalled.since, stalled.until) == pytest.approx((10, 310), abs=0.5)


@pytest.mark.parametrize(("limits", "limit_seconds"), [({}, 100.0), ({"checkpoint_s": 50.0}, 50.0)])
def test_the_ranks_of_a_finished_job_get_as_long_to_exit_as_for_a_checkpoint(limits, limit_seconds):
    cluster = running(checkpoint_seconds=100.0)
    cluster.attempt += 1
    describe(
        cluster, launcher=True, limits=limits, slots=[[f"n{number}", 0] for number in range(1, 5)]
    )
    cluster.signal("phase", job="j1", value="end", data=cluster.start())
    cluster.kill(0, 0)
    cluster.run(3)
    finishing = condition(cluster)
    assert (finishing.state, finishing.until) == (
        Lifecycle.FINISHING,
        finishing.since + limit_seconds,
    )


def test_the_wait_for_storage_names_the_mount_and_ends_with_its_limit():
    cluster = running(wait_seconds=20.0)
    storage(cluster, ok=False)
    lose_gpu(cluster)
    assert "/shared" in condition(cluster).why and restarts(cluster) == []
    cluster.run(20)
    assert moves(cluster) == {"n2": "n5"}


def test_an_operators_restart_does_not_wait_for_storage():
    cluster = running()
    storage(cluster, ok=False)
    cluster.command("restart", "j1")
    assert len(restarts(cluster)) == 1


def test_the_stored_state_changes_with_a_condition_and_not_at_every_turn():
    cluster = running()
    states = set()
    for change in (lambda _: None, stop_all_ranks, lambda _: scheduler_says(cluster, "pending")):
        change(cluster)
        for _ in range(2):
            cluster.run(3)
            states.add(encode_state(cluster.council.state))
    assert len(states) == 3


def test_the_next_leader_does_not_try_again_to_leave_a_suspect_for_which_no_node_was_free():
    cluster = running(spares=0)
    scheduler_says(cluster)
    fail_twice_on_n2(cluster)
    for _ in range(2):
        cluster.result(restarts(cluster)[-1], "failed", reason_code="no_spare")
        cluster.run(2)
    assert (len(restarts(cluster)), moves(cluster)) == (3, {})
    cluster.change_leader()
    describe(cluster, slots=[[f"n{number}", 0] for number in range(1, 5)])
    scheduler_says(cluster)
    assert len(restarts(cluster)) == 3


def test_the_decisions_for_all_jobs_of_one_turn_are_returned():
    cluster = running()
    describe(cluster, "j2", slots=[["n6", 0]])
    cluster.kill(1)
    cluster.signal("process_exit", job="j2", rank=0, value=-9, data=cluster.start())
    cluster.run(2)
    cancelled = ScheduledJob(state="cancelled", attempt=1)
    scheduler = SchedulerView(jobs={"j1": cancelled, "j2": cancelled})
    cluster.out += cluster.council.observe(SchedulerViews([scheduler]), cluster.now)
    cluster.run(2)
    assert [change.subject.job for change in cluster.changes("resolved")] == ["j1", "j2"]


def test_another_job_that_starts_on_a_quarantined_node_is_restarted():
    cluster = running()
    lose_gpu(cluster)
    describe(cluster, "j2", slots=[["n2", 0]])
    assert [action.job for action in restarts(cluster)] == ["j1", "j2"]


def test_the_time_of_a_stop_does_not_move_with_later_views_of_the_same_attempt():
    cluster = running()
    stop_all_ranks(cluster)
    stopped = condition(cluster)
    for received in list(cluster.council.quorum.views.values()):
        stops = {"j1": msgspec.structs.replace(received.view.stops["j1"], seconds=8.0)}
        cluster.council.quorum.add_view(
            msgspec.structs.replace(received.view, stops=stops), cluster.now
        )
    cluster.council.advance(cluster.now)
    assert condition(cluster) == stopped
    start_on(cluster, "n1", "n2", "n3", "n4", steps=False)
    stop_all_ranks(cluster)
    assert condition(cluster).since == pytest.approx(stopped.since + 8)


def test_a_job_whose_fault_only_pages_is_shown_with_that_fault():
    cluster = running(faults={"job.rank_exit": FaultRule(response="page")})
    cluster.kill(1)
    cluster.run(3)
    assert condition(cluster).reason_code == "policy"
    assert "job.rank_exit" in condition(cluster).why


def at_its_limit(**policy):
    """Return a cluster whose job trains, and has used up its restarts."""
    cluster = running(job_restarts_max=1, **policy)
    cluster.council.state.job("j1").restart_times.append(cluster.now)
    return cluster


@pytest.mark.parametrize(("is_paused", "state"), [(False, "waiting"), (True, "finished")])
def test_ranks_that_stop_after_a_refused_restart_are_an_outage_if_their_node_is_quarantined(
    is_paused, state
):
    cluster = at_its_limit()
    if is_paused:
        cluster.command("pause")
    cluster.signal("xid", node="n2", gpu=0, value=79)
    cluster.run(1)
    stop_all_ranks(cluster)
    assert condition(cluster).state == state


def test_a_job_that_still_trains_on_a_faulty_node_is_restarted_when_its_limit_has_passed():
    cluster = at_its_limit(job_window_seconds=10.0)
    cluster.signal("xid", node="n2", gpu=0, value=79)
    cluster.run(8)
    assert (restarts(cluster), condition(cluster)) == ([], None)
    cluster.run(4)
    assert moves(cluster) == {"n2": "n5"}


def test_the_advice_follows_a_maintenance_that_begins_after_the_refusal():
    cluster = at_its_limit()
    cluster.kill(1)
    cluster.run(2)
    cluster.signal("maintenance", job="j1", value="on")
    cluster.run(2)
    assert "--off --job j1" in condition(cluster).advice


def test_a_failed_attempt_is_not_given_up_while_its_nodes_are_waited_for():
    cluster = running()
    cluster.attempt += 1
    cluster.signal("phase", job="j1", value="init", data=cluster.start())
    lose_gpu(cluster)
    assert (condition(cluster).state, condition(cluster).until) == (
        "recovering",
        10 + CAUSE_SECONDS,
    )


def next_turn(cluster):
    """Return the decisions of one turn of the controller, with no new report before it."""
    return cluster.council.advance(cluster.now)


def outage_changes(decisions):
    return [decision for decision in decisions if isinstance(decision, OutageChange)]


def exit_votes(cluster):
    """Return the witnesses' votes on a failed rank, which have not reached the council yet."""
    signal = Signal(
        t=cluster.now, kind="process_exit", job="j1", rank=1, value=-9, data=cluster.start()
    )
    return [
        vote
        for engine in cluster.engines.values()
        for vote in engine.observe(signal, cluster.now)
        if isinstance(vote, Vote)
    ]


def failing_at_its_start(**policy):
    """Return a cluster whose job has failed, and whose second attempt has made no step yet."""
    cluster = running(**policy)
    cluster.kill(0)
    cluster.run(2)
    start_on(cluster, "n1", "n2", "n3", "n4", steps=False)
    cluster.signal("phase", job="j1", value="init", data=cluster.start())
    return cluster


def test_a_failure_of_an_attempt_that_the_leader_has_not_seen_is_not_counted_against_the_last():
    cluster = running()
    cluster.attempt += 1
    data = cluster.start() | {"slots": [[f"n{number}", 0] for number in range(1, 5)]}
    description = Signal(t=cluster.now, kind="job", job="j1", value=cluster.attempt, data=data)
    for engine in cluster.engines.values():
        engine.observe(description, cluster.now)
    cluster.out += cluster.council.observe_votes(exit_votes(cluster), cluster.now)
    assert cluster.confirmed() == ["job.rank_exit"]
    assert cluster.council.state.job("j1").first_failures is None


def test_a_failure_of_a_job_that_the_leader_does_not_know_is_confirmed_and_restarts_nothing():
    cluster = running()
    votes = exit_votes(cluster)
    fleet = msgspec.structs.replace(cluster.fleet, jobs=())
    cluster.out += Council(fleet, cluster.policy, WITNESSES).observe_votes(votes, cluster.now)
    assert (cluster.confirmed(), restarts(cluster)) == (["job.rank_exit"], [])


def test_a_hang_before_the_first_step_belongs_to_the_incident_of_the_attempt_before():
    cluster = failing_at_its_start(init_seconds=20.0)
    cluster.run(30)
    first, hang = cluster.council.open.values()
    assert (hang.fault, hang.details.outage) == ("job.hang", first.id)


def test_an_operators_restart_is_not_part_of_the_outage_of_the_attempt_before():
    cluster = failing_at_its_start()
    cluster.command("restart", "j1")
    _, command = cluster.council.open.values()
    assert (command.fault, command.details.outage) == ("job.planned_stop", None)


@pytest.mark.parametrize(("mode", "is_attributed"), [("act", True), ("advise", False)])
def test_a_later_failure_keeps_its_own_page_only_if_it_needs_an_approval(mode, is_attributed):
    cluster = failing_at_its_start(
        faults={"job.oom": FaultRule(mode=mode)},
        groups={"lab": ScopeRule(nodes=("lab-*",), mode="observe")},
    )
    cluster.kill(1, reason="oom")
    cluster.run(2)
    first, later = cluster.council.open.values()
    assert (later.fault, later.details.outage) == ("job.oom", first.id if is_attributed else None)


def test_the_advice_names_the_approval_that_also_takes_the_broken_node_out():
    cluster = Cluster(small_fleet(nodes=6, spares=2), Policy(mode="advise"))
    cluster.run(10)
    lose_gpu(cluster)
    (of_node,) = cluster.council.open
    start_on(cluster, "n1", "n2", "n3", "n4", steps=False)
    cluster.kill(1)
    cluster.run(3)
    assert len(cluster.council.open) == 2
    assert condition(cluster).advice == f"`outrider approve {of_node[:8]}`"
    cluster.command("approve", of_node)
    assert moves(cluster) == {"n2": "n5"} and cluster.council.nodes.table.of("n2").is_removed


def test_another_programs_error_on_a_spare_does_not_keep_a_job_off_it():
    cluster = running(spares=1)
    cluster.signal("xid", node="n5", gpu=0, value=31)
    cluster.run(2)
    assert [incident.culprit for incident in cluster.council.open.values()] == ["app"]
    lose_gpu(cluster)
    assert moves(cluster) == {"n2": "n5"}


def test_only_the_first_and_the_newest_failure_of_an_outage_stay_open():
    cluster = failing_at_its_start()
    for _ in range(2):
        cluster.kill(1)
        cluster.run(2)
        start_on(cluster, "n1", "n2", "n3", "n4", steps=False)
    attempts = [incident.jobs["j1"] for incident in cluster.council.open.values()]
    assert attempts == [1, 3]


def test_a_repeated_order_belongs_to_the_incident_of_the_last_order():
    cluster = running(spares=3)
    lose_gpu(cluster)
    cluster.signal("xid", node="n3", gpu=0, value=79)
    scheduler_says(cluster, drained={"n6": "firmware"})
    first, second = cluster.council.open
    assert [action.incident for action in restarts(cluster)] == [first, second, second]
    assert moves(cluster) == {"n2": "n5", "n3": "n7"}


def test_a_fault_of_the_spare_amends_the_order_at_once_while_the_job_still_trains():
    cluster = running(faults={"gpu.fallen_off_bus": FaultRule(response="restart")})
    cluster.signal("xid", node="n2", gpu=0, value=79)
    cluster.signal("xid", node="n5", gpu=0, value=79)
    assert [action.incident for action in restarts(cluster)] == list(cluster.council.open)
    assert moves(cluster) == {"n2": "n6"}


def test_a_silent_rack_asks_for_no_restart_before_its_nodes_count_as_lost_whatever_the_policy():
    fleet = small_fleet(nodes=60, spares=4, rack=lambda index: f"r{index // 4}")
    faults = {"domain.lost": FaultRule(response="restart")}
    cluster = Cluster(fleet, Policy(mode="act", faults=faults))
    cluster.run(10)
    for node in ("n1", "n2", "n3", "n4"):
        cluster.silence(node)
        cluster.answers[node] = "none"
    cluster.stepping = False
    cluster.run(20)
    assert set(cluster.confirmed()) == {"domain.lost"}
    assert [action.action for action in cluster.actions()] == ["page", "snapshot"]


def test_the_slowest_start_is_stored_for_the_next_leader_though_nothing_else_has_changed():
    cluster = running()
    start_on(cluster, "n1", "n2", "n3", "n4", steps=False)
    cluster.signal("phase", job="j1", value="init", data=cluster.start())
    scheduler_says(cluster, "pending")
    queued = condition(cluster)
    cluster.stepping = True
    cluster.run(3)
    assert condition(cluster) == queued
    cluster.change_leader()
    assert cluster.council.state.start_seconds == {"/0/j1": pytest.approx(8, abs=1)}


@pytest.mark.parametrize(
    ("phase", "is_stalled"), [("compile", True), ("train", True), ("checkpoint", False)]
)
def test_earlier_starts_are_the_measure_only_while_a_job_starts_or_trains(phase, is_stalled):
    cluster = running()
    cluster.council.state.start_seconds["j1"] = 5.0
    start_on(cluster, "n1", "n2", "n3", "n4", steps=False)
    cluster.signal("phase", job="j1", value=phase, data=cluster.start())
    cluster.run(SLOW_START_SECONDS + 5)
    assert (condition(cluster).state is Lifecycle.STALLED) is is_stalled


def test_the_end_of_an_outage_is_reported_in_the_turn_that_restarts_the_next_attempt():
    cluster = running()
    storage(cluster, ok=False)
    lose_gpu(cluster)
    cluster.attempt += 1
    describe(cluster, slots=[[f"n{number}", 0] for number in range(1, 5)])
    for node in ("n1", "n2", "n3", "n4"):
        cluster.signal("storage", node=node, mount="/shared", data={"ok": True, "seconds": 0.1})
    assert restarts(cluster) == []
    decisions = next_turn(cluster)
    cluster.out += decisions
    assert [change.standstill for change in outage_changes(decisions)] == [None]
    assert [action.target.attempt for action in restarts(cluster)] == [2]


@pytest.mark.parametrize(("end", "word"), [("given up", "no budget"), ("over", "over")])
def test_an_outage_without_a_cause_is_resolved_with_the_reason_and_time_of_its_end(end, word):
    cluster = running(faults={"job.rank_exit": FaultRule(response="page")})
    stop_all_ranks(cluster, 1)
    (cause,) = cluster.council.open
    cluster.command("false_alarm", cause)
    cluster.out.clear()
    cluster.run(15)
    assert cluster.confirmed() == ["job.standing"]
    assert 10 < outage_changes(cluster.out)[-1].t <= cluster.now
    if end == "given up":
        cluster.out += cluster.council.jobs.give_up("j1", "no budget", cluster.now)
    else:
        describe(cluster, over=True)
    (resolved,) = cluster.changes("resolved")
    assert word in resolved.explanation and resolved.t == cluster.now


def test_a_dead_job_for_which_no_restart_was_decided_keeps_its_nodes():
    cluster = running(faults={"job.rank_exit": FaultRule(response="page")})
    stop_all_ranks(cluster, 1)
    assert condition(cluster).reason_code == "policy" and not job_state(cluster).is_inactive


def test_a_new_leader_forgets_a_job_that_is_over_before_its_first_turn():
    cluster = running()
    stop_all_ranks(cluster)
    cluster.change_leader()
    describe(cluster, over=True)
    assert condition(cluster) is None


def test_each_attempt_is_starting_since_its_own_beginning():
    cluster = running()
    cluster.stepping = False
    for _ in range(2):
        began_t = cluster.now
        cluster.attempt += 1
        cluster.signal("phase", job="j1", value="init", data=cluster.start())
        cluster.run(2)
        assert (condition(cluster).state, condition(cluster).since) == (Lifecycle.STARTING, began_t)


def test_the_time_of_a_state_without_a_stop_moves_only_with_a_new_attempt():
    cluster = running()
    cluster.signal("xid", node="n2", gpu=0, value=79)
    cluster.run(2)
    saving = condition(cluster)
    cluster.run(3)
    assert saving.state is Lifecycle.SAVING and condition(cluster) == saving
    began_t = cluster.now
    start_on(cluster, "n1", "n2", "n3", "n4")
    assert condition(cluster).attempt == 2 and began_t <= condition(cluster).since < cluster.now


def test_the_time_of_a_stop_keeps_its_fraction_of_a_second():
    cluster = running()
    cluster.run(0.35)
    stop_all_ranks(cluster)
    assert condition(cluster).since == pytest.approx(10.35)


def test_a_job_no_longer_saves_once_its_restart_is_done_though_the_snapshot_is_unanswered():
    cluster = running()
    lose_gpu(cluster)
    cluster.result(restarts(cluster)[-1], "done")
    cluster.run(2)
    assert condition(cluster).state is Lifecycle.RECOVERING


def test_a_job_whose_state_is_corrupted_recovers_without_saving():
    cluster = running(faults={"job.loss_nan": FaultRule(response="restart")})
    for step, loss in enumerate([2.5, 2.4, 2.5, 2.4, 2.5, float("nan")], start=100):
        cluster.signal("step", job="j1", rank=0, value=step, data=cluster.start() | {"loss": loss})
    cluster.run(2)
    assert [action.action for action in cluster.actions()] == ["restart"]
    assert condition(cluster).state is Lifecycle.RECOVERING


def test_an_operator_is_not_advised_to_order_a_restart_that_would_only_be_observed():
    cluster = running(
        faults={
            "job.rank_exit": FaultRule(response="page"),
            "job.planned_stop": FaultRule(mode="observe"),
        }
    )
    cluster.kill(1)
    cluster.run(3)
    assert "with its scheduler" in condition(cluster).advice


def test_launchers_that_are_killed_before_any_rank_reports_are_paged_as_down():
    cluster = running()
    cluster.stepping = False
    cluster.attempt += 1
    data = cluster.start() | {"slots": [[f"n{at}", 0] for at in range(1, 5)], "launcher": True}
    cluster.signal("job", job="j1", value=cluster.attempt, source="launcher", data=data)
    cluster.run(5)
    assert condition(cluster).state is Lifecycle.STARTING
    scheduler_says(cluster, "failed")
    cluster.run(60)
    assert condition(cluster).needs_person
    assert [change.fault for change in cluster.changes("confirmed")] == ["job.standing"]


def test_the_leader_stores_where_a_job_is_in_its_scheduler():
    cluster = running()
    found = JobObject("batch/v1", "Job", "training", "run-7", "u1")
    key = job_state(cluster).key
    views = SchedulerViews([SchedulerView(objects={key: found, "over": found})])
    cluster.council.observe(views, cluster.now)
    cluster.council.observe(SchedulerViews(), cluster.now)
    stored = msgspec.json.decode(encode_state(cluster.council.state), type=CouncilView)
    assert {job: record.object for job, record in stored.jobs.items()} == {key: found}


def test_a_dead_job_whose_gpus_are_taken_is_kept_if_its_scheduler_reports_in_the_same_turn():
    cluster = running()
    cluster.submit("7")
    cluster.run(5)
    cluster.command("pause")
    stop_all_ranks(cluster, 1)
    describe(cluster, "j2", slots=[["n1", 0]], launch="8")
    scheduler_says(cluster, "failed")
    assert condition(cluster).reason_code == "paused"


@pytest.mark.parametrize(("state", "orders"), [("failed", 2), ("running", 1)])
def test_a_restart_is_repeated_early_if_its_attempt_has_failed_unseen(state, orders):
    cluster = running()
    lose_gpu(cluster)
    cluster.result(restarts(cluster)[0], "done")
    scheduler_says(cluster, state)
    cluster.run(70)
    assert len(restarts(cluster)) == orders


def test_a_restart_that_is_not_supported_does_not_keep_its_spare():
    cluster = running()
    lose_gpu(cluster)
    assert list(cluster.council.state.recovery.claimed) == ["n5"]
    cluster.result(restarts(cluster)[0], "failed", reason_code="not_supported")
    cluster.run(100)
    assert not cluster.council.state.recovery.claimed
    assert len(restarts(cluster)) == 1


def test_the_incident_says_that_its_job_has_shrunk():
    cluster = running(spares=0)
    lose_gpu(cluster)
    (incident,) = cluster.council.open.values()
    cluster.attempt += 1
    describe(cluster, launcher=True, nodes_min=1, slots=[["n1", 0], ["n3", 0], ["n4", 0]])
    cluster.run(2)
    assert "j1 has shrunk from 4 ranks to 3" in incident.explanation


def test_a_pause_that_is_over_is_not_given_as_the_reason_of_an_outage():
    cluster = running()
    cluster.command("pause")
    lose_gpu(cluster)
    cluster.release("n2")
    cluster.run(30)
    for incident in list(cluster.council.open.values()):
        if incident.response == "restart":
            cluster.command("false_alarm", incident.id)
    cluster.run(15)
    assert condition(cluster).reason_code == "paused"
    cluster.command("resume")
    cluster.run(5)
    assert condition(cluster).reason_code == "policy"


@pytest.mark.parametrize("is_false_alarm", [False, True])
def test_a_wanted_restart_outlasts_its_incident(is_false_alarm):
    cluster = running()
    cluster.command("pause")
    lose_gpu(cluster)
    (cause,) = cluster.council.open.values()
    if is_false_alarm:
        cluster.command("false_alarm", cause.id)
    else:
        cluster.council.store.close(cause, State.RESOLVED, "", cluster.now)
    cluster.run(20)
    assert restarts(cluster) == []
    cluster.command("resume")
    cluster.run(5)
    assert len(restarts(cluster)) == (not is_false_alarm)


@pytest.mark.parametrize("state", ["pending", "suspended"])
@pytest.mark.parametrize("code", [1, -9])
def test_the_exits_of_an_evicted_job_are_no_fault(state, code):
    cluster = running()
    stop_all_ranks(cluster, code)
    job = ScheduledJob(state=state, attempt=1, is_evicted=True)
    cluster.council.observe(SchedulerViews([SchedulerView(jobs={"j1": job})]), cluster.now)
    cluster.run(90)
    assert condition(cluster).state in ("queued", "suspended")
    assert not (cluster.council.open or condition(cluster).needs_person)


def test_a_job_that_its_scheduler_has_forgotten_is_shown_until_its_wait_is_over():
    cluster = running(wait_seconds=60.0)
    lose_gpu(cluster)
    stop_all_ranks(cluster, 1)
    cluster.result(restarts(cluster)[-1], "failed", reason_code="job_failed")
    scheduler_says(cluster, "gone")
    describe(cluster, "j2", slots=[["n1", 0]])
    cluster.run(20)
    assert condition(cluster).turn == "person"
    cluster.run(60)
    assert condition(cluster).state == "finished"


def test_the_cold_retry_after_a_fast_start_is_not_counted():
    cluster = running(job_restarts_max=1)
    for _ in range(3):
        cluster.kill(1)
        cluster.run(2)
        start_on(cluster, "n1", "n2", "n3", "n4", steps=False)
        describe(cluster, launcher=True, fast_start=True)
    assert [action.target.attempt for action in restarts(cluster)] == [1, 2]
