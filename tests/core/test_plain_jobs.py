"""Jobs that report no steps, and that share their nodes."""

import msgspec
import pytest

from detectors.core.leader.scheduler_view import (
    JobObject,
    ListedJob,
    ScheduledJob,
    SchedulerView,
    SchedulerViews,
)
from detectors.core.leader.stored_state import decode_state, encode_state
from detectors.core.witness.stuck_jobs import STUCK_SECONDS
from detectors.ledger.views import JobStatus, read_leader_state
from drills.harness.core_cluster import Cluster, small_fleet
from outrider.config.policy import Policy
from outrider.incidents import OperatorEvent
from outrider.incidents.outage_text import SUBMIT_AGAIN


@pytest.fixture
def cluster():
    fleet = small_fleet(gpus=4)
    nodes = tuple(
        msgspec.structs.replace(node, uuids=tuple(f"GPU-{node.node}-{gpu}" for gpu in range(4)))
        for node in fleet.nodes
    )
    cluster = Cluster(msgspec.structs.replace(fleet, nodes=nodes, jobs=()), Policy(mode="act"))
    cluster.stepping = False
    cluster.run(5)
    return cluster


def send(cluster, kind, job, value=None, rank=None, **data):
    data |= {"launch": "7", "attempt": 1}
    cluster.signal(kind, job=job, node="n1", value=value, rank=rank, source="processes", data=data)


def start(cluster, job, *gpus):
    send(cluster, "job", job, 1, slots=[["n1", 0]], synchronous=False, owner={"user": "ada"})
    if uuids := [f"GPU-n1-{gpu}" for gpu in gpus]:
        send(cluster, "rank_gpus", job, uuids=[[0, uuids[0]]], others=[*uuids[1:], "GPU-n1-4"])


def start_two_ranks(cluster):
    slots = [["n1", 0], ["n2", 0]]
    send(cluster, "job", "a", 1, slots=slots, synchronous=False, owner={"user": "ada"})
    send(cluster, "rank_gpus", "a", others=["GPU-n1-4"])


def lose_gpu(cluster, gpu, seconds=STUCK_SECONDS + 3):
    cluster.signal("xid", node="n1", gpu=gpu, value=79, text=f"GPU {gpu} has fallen off the bus")
    wait_in_collective(cluster, seconds)


def wait_in_collective(cluster, seconds):
    """Let time pass in which a GPU that all jobs have besides their own spins."""
    for watts in [120] * round(seconds) + [600]:  # it works again before a further fault
        data = {"util": 100, "power_w": watts, "power_limit_w": 700}
        cluster.signal("gpu_state", node="n1", gpu=4, uuid="GPU-n1-4", data=data)
        cluster.run(1 if watts == 120 else 0)


def select(cluster):
    cluster.policy = msgspec.convert(
        {"mode": "act", "selected_jobs": [{"mode": "act", "names": ["*"]}]}, Policy
    )
    cluster.change_leader()


def orders(cluster):
    done = (action for action in cluster.actions() if not action.refusal)
    return {f"{action.action} {action.job_key or action.node}" for action in done}


def restarted(cluster):
    return sorted(order[8:-2] for order in orders(cluster) if order.startswith("restart"))


def report(cluster, state, **more):
    job = ScheduledJob(state=state, launch="7", attempt=1, **more)
    cluster.council.observe(SchedulerViews([SchedulerView(jobs={"a": job})]), cluster.now)
    cluster.run(2)


def state_of(cluster):
    return cluster.council.state.jobs["a@7"].condition.state


@pytest.mark.parametrize(
    ("gpus", "ended"),
    [
        ({"a": [2], "b": [1]}, ["a"]),
        ({"a": [2], "b": []}, ["a"]),
        ({"a": [2], "b": [2]}, ["a", "b"]),
        ({"a": [0, 2], "b": [1]}, ["a"]),
        ({"a": [0], "b": [1]}, []),
        ({"a": [], "b": []}, []),
        ({"a": [0]}, []),
        ({"a": []}, []),
    ],
)
def test_a_broken_gpu_ends_only_the_jobs_that_use_it(cluster, gpus, ended):
    for job, own in gpus.items():
        start(cluster, job, *own)
    lose_gpu(cluster, 2)
    cluster.run(30)
    assert restarted(cluster) == ended
    assert "drain n1" in orders(cluster)
    assert ("quarantine n1" in orders(cluster)) == (ended == list(gpus))  # it stops all ranks


def read_gpus(cluster, seconds, **loads):
    for _ in range(seconds // 5):
        for name, (util, watts) in loads.items():
            data = {"util": util, "power_w": watts, "power_limit_w": 700}
            cluster.signal("gpu_state", node="n1", gpu=int(name[-1]), data=data)
        cluster.run(5)


IDLE, SPINS, WORKS = (0, 70), (100, 120), (100, 600)


@pytest.mark.parametrize(
    ("before", "other", "ended"),
    [(WORKS, SPINS, ["a"]), (WORKS, IDLE, []), (WORKS, WORKS, []), (SPINS, SPINS, [])],
    ids=["a peer waits", "it copies or saves", "another trial goes on", "a small trial goes on"],
)
def test_a_plain_job_is_ended_only_if_it_is_stuck(cluster, before, other, ended):
    start(cluster, "a", 2, 1)
    read_gpus(cluster, 10, gpu1=before, gpu2=before)
    lose_gpu(cluster, 2, seconds=0)
    read_gpus(cluster, 25, gpu1=other, gpu2=SPINS)
    assert orders(cluster) == {"drain n1"}
    read_gpus(cluster, 900, gpu1=other, gpu2=SPINS)
    assert restarted(cluster) == ended


@pytest.mark.parametrize("has_next_trial", [False, True])
def test_a_script_goes_on_after_its_program_has_failed_on_a_broken_gpu(cluster, has_next_trial):
    start(cluster, "a", 2)
    lose_gpu(cluster, 2, seconds=10)
    send(cluster, "process_exit", "a", 1, rank=0)
    report(cluster, "running", gpus={"n1": (2,)})
    if has_next_trial:
        start(cluster, "a")
    cluster.run(900)
    assert orders(cluster) == {"drain n1"}


@pytest.mark.parametrize(
    ("given", "ended"), [({"n1": (1, 2)}, ["a"]), ({"n1": (0,)}, []), ({"n1": ()}, []), ({}, [])]
)
def test_a_job_with_unknown_gpus_that_fails_is_restarted_if_it_was_given_the_broken_one(
    cluster, given, ended
):
    start_two_ranks(cluster)
    start(cluster, "b")
    lose_gpu(cluster, 2)
    (incident,) = cluster.council.open.values()
    assert "check whether a of ada, b of ada can still work" in incident.explanation
    send(cluster, "process_exit", "a", 1, rank=0)
    cluster.run(5)
    report(cluster, "running", gpus=given)
    wait_in_collective(cluster, STUCK_SECONDS)
    assert restarted(cluster) == ended
    assert state_of(cluster) == ("recovering" if ended else "failed")


def test_the_restart_of_a_neighbour_that_fails_is_offered_for_approval(cluster):
    cluster.policy = Policy(mode="advise")
    cluster.change_leader()
    start_two_ranks(cluster)
    start(cluster, "b")
    lose_gpu(cluster, 2)
    (incident,) = cluster.council.open
    send(cluster, "process_exit", "a", 1, rank=0)
    report(cluster, "running", gpus={"n1": (2,)})
    wait_in_collective(cluster, STUCK_SECONDS + 5)
    assert f"approve {incident[:8]}" in cluster.council.state.jobs["a@7"].condition.advice
    cluster.command("approve", incident)
    assert restarted(cluster) == ["a"]


def test_a_neighbour_stays_when_it_has_the_node_to_itself_until_its_own_gpu_fails(cluster):
    start(cluster, "a", 2)
    start(cluster, "b")
    lose_gpu(cluster, 2)
    send(cluster, "job", "a", 2, slots=[["n2", 0]])
    cluster.run(200)
    assert restarted(cluster) == ["a"] and "quarantine n1" not in orders(cluster)
    start(cluster, "b", 1)
    lose_gpu(cluster, 1)
    assert restarted(cluster) == ["a", "b"]


def test_two_gpus_that_fail_together_end_the_plain_jobs_that_use_them(cluster):
    start(cluster, "c", 0)
    start(cluster, "d")
    start(cluster, "a", 2)
    start(cluster, "b", 1)
    lose_gpu(cluster, 2)
    lose_gpu(cluster, 1)
    assert restarted(cluster) == ["a", "b"]


def test_a_job_trains_only_when_a_step_was_seen(cluster):
    start(cluster, "a")
    cluster.run(60)
    assert state_of(cluster) == "running"
    send(cluster, "step", "a", 5, rank=0)
    cluster.run(3)
    assert state_of(cluster) == "training"


@pytest.mark.parametrize("end", ["cancelled", "completed", "gone"])
def test_a_job_whose_exits_were_lost_ends_by_its_scheduler_and_is_hit_no_more(cluster, end):
    start(cluster, "a")
    cluster.run(2)
    report(cluster, end)
    lose_gpu(cluster, 0)
    assert (state_of(cluster), restarted(cluster)) == ("finished", [])


def test_a_failed_program_does_not_end_a_job_that_its_scheduler_still_runs(cluster):
    start(cluster, "a")
    send(cluster, "process_exit", "a", 1, rank=0)
    report(cluster, "running")
    cluster.run(90)
    assert (state_of(cluster), cluster.council.open) == ("running", {})
    stored = encode_state(cluster.council.state)
    assert decode_state(stored).jobs == cluster.council.state.jobs
    report(cluster, "failed")
    assert state_of(cluster) == "failed"


@pytest.mark.parametrize(("has_fault", "state"), [(True, "failed"), (False, "running")])
def test_an_order_without_effect_fails_only_a_job_that_a_fault_has_hit(cluster, has_fault, state):
    start(cluster, "a", 2)
    if has_fault:
        lose_gpu(cluster, 2)
    else:
        cluster.command("restart", "a")
    (order,) = (action for action in cluster.actions() if action.action == "restart")
    cluster.result(order, "timed_out")
    cluster.run(5)
    assert state_of(cluster) == state


def test_a_job_that_fails_on_a_broken_gpu_is_restarted_after_that_incident_has_closed(cluster):
    select(cluster)
    start(cluster, "a", 2)
    lose_gpu(cluster, 2)
    report(cluster, "cancelled")
    assert cluster.council.open == {}
    start(cluster, "b", 2)
    send(cluster, "process_exit", "b", 1, rank=0)
    cluster.run(15)
    *_, order = (action for action in cluster.actions() if action.action == "restart")
    assert (order.job_key, [move.from_ for move in order.target.replace]) == ("b@7", ["n1"])


def test_a_receivers_report_is_not_about_an_attempt_that_began_later(cluster):
    reported_t = cluster.now
    cluster.run(1)
    start(cluster, "a")
    report(cluster, "cancelled", reported_t=reported_t)
    assert state_of(cluster) == "running"
    report(cluster, "cancelled", reported_t=cluster.now)
    assert state_of(cluster) == "finished"


def test_the_conditions_of_state_5_move_into_the_records():
    condition = {"state": "queued", "launch": "7", "reason_code": "queued"}
    old = {"version": 5, "jobs": {"a@7": {"attempt": 3}}, "conditions": {"a": condition}}
    (record,) = decode_state(msgspec.json.encode(old)).jobs.values()
    assert (record.attempt, record.condition.state) == (3, "queued")


@pytest.mark.parametrize("has_fault", [True, False])
def test_a_job_whose_other_ranks_wait_is_down_if_a_fault_has_killed_one(cluster, has_fault):
    send(cluster, "job", "a", 1, slots=[["n1", 0], ["n2", 0]], synchronous=False)
    if has_fault:
        lose_gpu(cluster, 0)
    send(cluster, "process_exit", "a", 1, rank=0)
    cluster.run(15)
    assert ("a@7" in cluster.council.state.outages) is has_fault


@pytest.mark.parametrize("has_ended", [False, True])
def test_an_earlier_job_of_a_run_is_a_neighbour_or_is_continued(cluster, has_ended):
    for launch in ("6", "7"):
        data = {"launch": launch, "attempt": 1}
        cluster.signal("job", job="a", value=1, data=data | {"slots": [["n1", 0]]})
        cluster.run(1)
        cluster.signal("step", job="a", rank=0, value=5, data=data)
        cluster.run(2)
        if has_ended and launch == "6":
            cluster.signal("process_exit", job="a", rank=0, value=-15, data=data)
            cluster.run(3)
    assert cluster.council.state.jobs["a@7"].continues == ("a@6" if has_ended else "")
    lose_gpu(cluster, 2)
    assert [order for order in orders(cluster) if "restart" in order] == ["restart a@7"] * has_ended


@pytest.mark.parametrize(("user", "continues"), [(1000, "a@6"), (1001, "")])
def test_only_its_owners_next_job_continues_one_that_is_forgotten(cluster, user, continues):
    slots = {"slots": [["n1", 0]]}
    cluster.signal("job", job="a", value=1, data={"launch": "6", "user": 1000} | slots)
    cluster.signal("step", job="a", rank=0, value=5, data={"launch": "6"})
    cluster.run(2)
    cluster.signal("job", job="a", value=1, data={"launch": "6", "over": True})
    for launch in "78":
        cluster.signal("job", job="a", value=1, data={"launch": launch, "user": user} | slots)
    assert [job.continues for job in cluster.council.state.jobs.values()] == [continues, ""]


@pytest.mark.parametrize(
    ("user", "is_ordered", "is_replaced"), [(0, True, True), (0, False, False), (1001, True, False)]
)
def test_roots_job_replaces_anothers_only_as_its_ordered_restart(
    cluster, user, is_ordered, is_replaced
):
    old = {"launch": "user-1000", "attempt": 1}
    slots = {"slots": [["n1", 0]]}
    cluster.signal("job", job="a", value=1, data=old | slots | {"user": 1000})
    cluster.signal("step", job="a", rank=0, value=5, data=old)
    cluster.run(2)
    if is_ordered:
        cluster.signal("process_exit", job="a", rank=0, value=-9, data=old)
    cluster.run(15)
    assert ("restart a@user-1000" in orders(cluster)) is is_ordered
    cluster.signal("job", job="a", value=1, data={"launch": f"user-{user}", "user": user} | slots)
    cluster.run(1)
    outage = cluster.council.state.outages.get("a@user-1000")
    is_awaited = outage is not None and not outage.given_up
    assert is_awaited is (is_ordered and not is_replaced)
    assert "a@user-1000" in cluster.council.state.jobs


def test_a_sibling_that_pauses_on_another_gpu_is_left_alone(cluster):
    for launch, gpu in (("6", 1), ("7", 2)):
        data = {"launch": launch, "attempt": 1}
        cluster.signal("job", job="a", value=1, data=data | {"slots": [["n1", 0]]})
        uuids = {"uuids": [[0, f"GPU-n1-{gpu}"]]}
        cluster.signal("rank_gpus", job="a", node="n1", data=data | uuids)
        cluster.run(1)
        cluster.signal("step", job="a", rank=0, value=5, data=data)
        cluster.run(1)
    lose_gpu(cluster, 2)
    assert {order for order in orders(cluster) if "restart" in order} == {"restart a@7"}


def test_a_job_that_starts_beside_a_broken_gpu_is_left_alone(cluster):
    start(cluster, "a", 0)
    cluster.command("pause")
    lose_gpu(cluster, 0)
    start(cluster, "b", 1)
    cluster.command("resume")
    cluster.run(3)
    assert restarted(cluster) == ["a"]


@pytest.mark.parametrize("signal", [("xid", 119), ("driver_call", 40)])
@pytest.mark.parametrize("modes", [("act", "act"), ("advise", "advise"), ("advise", "act")])
def test_a_gpu_that_hangs_is_drained_and_only_a_person_ends_its_job(cluster, signal, modes):
    cluster.policy = Policy(mode=modes[0])
    cluster.change_leader()
    start(cluster, "a", 0)
    cluster.signal(signal[0], node="n1", gpu=0, value=signal[1])
    cluster.run(25)
    cluster.policy = Policy(mode=modes[1])
    cluster.change_leader()
    cluster.run(3)
    assert orders(cluster) - {"snapshot a@7"} == ({"drain n1"} if "act" in modes else set())
    cluster.command("approve", *cluster.council.open)
    assert restarted(cluster) == ([] if "act" in modes else ["a"])


def test_the_incident_of_an_approved_restart_carries_its_outage(cluster):
    cluster.policy = Policy(mode="advise")
    cluster.change_leader()
    start(cluster, "a", 0)
    cluster.signal("xid", node="n1", gpu=0, value=119)
    cluster.run(25)
    cluster.command("approve", *cluster.council.open)
    send(cluster, "process_exit", "a", -15, 0)
    cluster.run(20)
    assert [incident.fault for incident in cluster.council.open.values()] == ["gpu.gsp_hang"]


@pytest.mark.parametrize(("gpus", "ended"), [([], []), ([2], ["a"])])
def test_a_job_without_ranks_counts_as_a_neighbour(cluster, gpus, ended):
    start(cluster, "a", *gpus)
    cluster.signal("shared_nodes", data={"nodes": ["n1"]})
    lose_gpu(cluster, 2)
    assert restarted(cluster) == ended


def restart_elsewhere(cluster, *nodes):
    """Start the second attempt of the job `a`."""
    data = {"launch": "7", "attempt": 2, "synchronous": False}
    slots = [[node, 0] for node in nodes]
    cluster.signal("job", job="a", value=2, source="processes", data=data | {"slots": slots})


@pytest.mark.parametrize("gpu", [2, 3])
def test_a_neighbour_with_unknown_gpus_is_spared_when_it_is_alone(cluster, gpu):
    start(cluster, "a", 2)
    start(cluster, "b")
    lose_gpu(cluster, 2)
    restart_elsewhere(cluster, "n2")
    cluster.run(700)
    assert not cluster.council.open
    lose_gpu(cluster, gpu)
    assert restarted(cluster) == ["a"]


def test_a_restarted_job_that_loses_one_rank_is_not_back_and_its_owner_is_told(cluster):
    send(cluster, "job", "a", 1, slots=[["n1", 0], ["n2", 0]], synchronous=False)
    send(cluster, "rank_gpus", "a", uuids=[[0, "GPU-n1-0"]], others=["GPU-n1-4"])
    lose_gpu(cluster, 0)
    (cause,) = cluster.council.open
    restart_elsewhere(cluster, "n3", "n2")
    cluster.run(30)
    data = {"launch": "7", "attempt": 2}
    cluster.signal("process_exit", job="a", node="n3", rank=0, value=1, data=data)
    cluster.run(60)
    shown = cluster.council.state.outages["a@7"].shown
    assert (shown.incident, shown.reason_code) == (cause, "program_failed")
    assert cause in cluster.council.open


@pytest.mark.parametrize("code", [0, -15])
@pytest.mark.parametrize(("answer", "state"), [("running", "running"), ("cancelled", "finished")])
def test_a_job_is_not_finished_before_its_scheduler_has_answered(cluster, code, answer, state):
    cluster.council.observe(SchedulerViews([SchedulerView()]), cluster.now)
    start(cluster, "a")
    send(cluster, "process_exit", "a", code, rank=0)
    cluster.run(3)
    assert state_of(cluster) == "finishing"
    report(cluster, answer)
    assert state_of(cluster) == state


def test_a_job_that_starts_beside_a_broken_gpu_before_its_quarantine_arrives_is_left_alone(cluster):
    start(cluster, "a", 0)
    lose_gpu(cluster, 0)
    start(cluster, "b", 1)
    cluster.run(3)
    assert "quarantine n1" in orders(cluster) and restarted(cluster) == ["a"]


def test_the_alert_of_a_hung_gpu_names_the_jobs_that_may_use_it(cluster):
    start(cluster, "a")
    start(cluster, "b", 1)
    cluster.signal("xid", node="n1", gpu=0, value=119)
    cluster.run(3)
    (incident,) = cluster.council.open.values()
    assert "check whether a of ada can still work" in incident.explanation


@pytest.mark.parametrize(
    ("outcome", "detail", "state"),
    [
        ("failed", {"reason_code": "not_supported"}, "failed"),
        ("done", {"reason_code": "job_completed", "result": "job_over"}, "completed"),
    ],
    ids=["interactive", "its script exits with 0"],
)
def test_only_its_owner_is_told_of_a_dead_job_that_its_scheduler_cannot_restart(
    cluster, outcome, detail, state
):
    start(cluster, "a", 2)
    lose_gpu(cluster, 2)
    send(cluster, "process_exit", "a", 1, rank=0)
    cluster.run(10)
    (order,) = (action for action in cluster.actions() if action.action == "restart")
    cluster.result(order, outcome, **detail)
    report(cluster, state)
    for seconds in (100, 2000):
        cluster.run(seconds)
        condition = cluster.council.state.jobs["a@7"].condition
        assert (condition.state, condition.reason_code) == ("failed", "program_failed")
        assert "gpu.fallen_off_bus has stopped it" in condition.why and not condition.needs_person
    assert [action for action in cluster.actions() if action.action == "restart"] == [order]


@pytest.mark.parametrize("seconds", [5, 100])
def test_a_job_that_completes_after_one_of_its_programs_has_failed_is_finished(cluster, seconds):
    start(cluster, "a")
    send(cluster, "process_exit", "a", 1, rank=0)
    report(cluster, "running")
    cluster.run(seconds)
    report(cluster, "completed")
    for _ in range(2):
        condition = cluster.council.state.jobs["a@7"].condition
        assert (condition.state, condition.reason_code) == ("finished", "program_failed")
        cluster.run(100)
    assert not cluster.council.open


def test_a_fault_that_is_reported_after_the_exit_gets_its_restart_at_once(cluster):
    select(cluster)
    start(cluster, "a", 2)
    send(cluster, "process_exit", "a", 1, rank=0)
    cluster.run(3)
    lose_gpu(cluster, 2, seconds=3)
    assert restarted(cluster) == ["a"]
    outages = (getattr(decision, "standstill", None) for decision in cluster.out)
    assert "policy" not in {outage.reason_code for outage in outages if outage}


def test_a_dead_job_is_not_moved_to_a_spare_that_is_one_of_its_own_nodes(cluster):
    select(cluster)
    (spare,) = cluster.fleet.spares
    slots = [["n1", 0], [spare, 0]]
    send(cluster, "job", "a", 1, slots=slots, synchronous=False, owner={"user": "ada"})
    send(cluster, "rank_gpus", "a", uuids=[[0, "GPU-n1-0"]], others=["GPU-n1-4"])
    for rank, code in enumerate((1, -15)):
        send(cluster, "process_exit", "a", code, rank=rank)
    cluster.run(3)
    lose_gpu(cluster, 0)
    *_, order = (action for action in cluster.actions() if action.action == "restart")
    assert [(move.from_, move.to) for move in order.replace] == [("n1", None)]


@pytest.mark.parametrize(("gpus", "faults"), [(3, ["gpu.missing"]), (4, [])])
def test_only_readings_after_a_release_show_whether_a_gpu_is_back(cluster, gpus, faults):
    def read(count):
        for _ in range(4):
            cluster.signal("gpu_count", node="n1", value=count, data={"expected": 4})
            cluster.run(10)

    start(cluster, "a", 2)
    lose_gpu(cluster, 2)
    send(cluster, "job", "a", 1, over=True)
    read(3)
    cluster.out.clear()
    cluster.release("n1")
    cluster.signal("maintenance", node="n1", value="off")
    cluster.run(2)
    read(gpus)
    assert cluster.confirmed() == faults


def test_a_failed_job_is_queued_for_as_long_as_its_next_pods_have_no_node(cluster):
    start(cluster, "a")
    send(cluster, "process_exit", "a", 1, rank=0)
    for scheduled, state in [("partial", "queued"), ("running", "running"), ("gone", "failed")]:
        report(cluster, scheduled, reason="Unschedulable")
        cluster.run(100)
        assert state_of(cluster) == state


def test_a_failed_program_does_not_fail_its_job_before_the_scheduler_has_answered(cluster):
    start(cluster, "a")
    cluster.council.observe(SchedulerViews([SchedulerView(name="s")]), cluster.now)
    send(cluster, "process_exit", "a", 1, rank=0)
    cluster.run(3)
    assert state_of(cluster) == "finishing"
    cluster.run(15)
    assert state_of(cluster) == "failed"


def list_on_n1(cluster, bound=None, **fields):
    job = ListedJob("a", "a", ("n1",), "", "team", "s", **fields)
    view = SchedulerView(name="s", new_jobs=(job,), bound=bound or {})
    cluster.council.observe(SchedulerViews([view]), cluster.now)
    cluster.run(2)


@pytest.mark.parametrize(
    ("gpus", "xid", "must"),
    [(4, 79, True), (3, 79, False), (0, 79, False), (4, 64, False)],
    ids=["all GPUs", "some GPUs", "a claim", "a fault that ends no job"],
)
@pytest.mark.parametrize("is_selected", [False, True])
def test_a_job_without_ranks_leaves_a_lost_gpu_only_if_it_is_selected_and_must_have_it(
    cluster, gpus, xid, must, is_selected
):
    moved = ["team/a"] * (must and is_selected)
    if is_selected:
        select(cluster)
    cluster.signal("xid", node="n1", gpu=2, value=xid)
    cluster.run(3)
    list_on_n1(cluster, {"n1": {"team/a": True}}, gpus=gpus)
    cluster.run(700)
    removals = [action.target for action in cluster.actions() if action.node == "n1"]
    assert removals and [name for target in removals for name in target.idle or ()] == moved


@pytest.mark.parametrize(
    ("node", "state", "warnings"),
    [("n1", "failed", 1), ("n2", "failed", 0), ("n1", "completed", 0)],
)
def test_a_job_without_ranks_that_fails_beside_a_broken_gpu_gets_a_warning(
    cluster, node, state, warnings
):
    cluster.signal("xid", node=node, gpu=2, value=79)
    cluster.run(3)
    list_on_n1(cluster, state=state)
    cluster.run(90)
    found = [each.explanation for each in cluster.council.open.values() if each.subject.job]
    assert found == ["a is down: it has failed on n1, which is broken"] * warnings
    assert not cluster.council.state.jobs["@a"].condition.needs_person
    assert not [action for action in cluster.actions() if action.job_key]
    cluster.run(600)
    assert not [each for each in cluster.council.open.values() if each.subject.job]


@pytest.mark.parametrize(
    ("listed_t", "warnings"),
    [(60, 1), (0, 1), (-20, 0)],
    ids=["after the verdict", "before the verdict", "before the silence"],
)
def test_a_job_without_ranks_that_fails_with_a_lost_node_gets_a_warning(
    cluster, listed_t, warnings
):
    if listed_t < 0:
        list_on_n1(cluster, state="failed")
        cluster.run(-listed_t)
    cluster.silence("n1")
    if listed_t >= 0:
        cluster.run(listed_t)
        assert ("node.lost" in cluster.confirmed()) == bool(listed_t)
        list_on_n1(cluster, state="failed")
    cluster.run(120)
    assert "node.lost" in cluster.confirmed()
    found = [each.explanation for each in cluster.council.open.values() if each.subject.job]
    assert found == ["a is down: it has failed on n1, which is broken"] * warnings


@pytest.mark.parametrize(("parts", "warnings"), [(("7",), 0), (("6",), 1), ((), 1)])
def test_a_requested_spare_that_fails_on_a_broken_node_gets_no_warning_of_its_own(
    cluster, parts, warnings
):
    send(cluster, "job", "a", 1, slots=[["n2", 0]], launcher=True, owner={"user": "ada"})
    lose_gpu(cluster, 2)
    job = ListedJob("a-spare", "8", ("n1",), "ada", scheduler="s", state="failed", parts=parts)
    cluster.council.observe(SchedulerViews([SchedulerView(name="s", new_jobs=(job,))]), cluster.now)
    cluster.run(90)
    assert [each.subject.job for each in cluster.council.open.values()].count("@8") == warnings


@pytest.mark.parametrize("has_sdk", [True, False])
def test_orders_wait_only_for_the_snapshot_of_a_job_that_can_save(cluster, has_sdk):
    start(cluster, "b", 1)
    start(cluster, "a", 2)
    if has_sdk:
        send(cluster, "phase", "a", "train")
    cluster.run(2)
    lose_gpu(cluster, 2)
    found = {action.action: action for action in cluster.actions()}
    assert found["drain"].after == ()
    awaited = {name for name in found if found[name].decision_id in found["restart"].after}
    assert awaited == ({"drain", "snapshot"} if has_sdk else {"drain"})
    assert bool(found["restart"].target.end_first) != has_sdk


@pytest.mark.parametrize(("last", "state"), [("failed", "failed"), ("running", "finished")])
def test_a_failed_job_that_is_forgotten_before_its_restart_stays_failed(cluster, last, state):
    start(cluster, "a", 2)
    cluster.run(2)
    lose_gpu(cluster, 2)
    send(cluster, "process_exit", "a", 1, rank=0)
    report(cluster, last)
    (restart,) = (action for action in cluster.actions() if action.action == "restart")
    cluster.result(restart, "done", result="job_over")
    cluster.run(5)
    assert state_of(cluster) == state
    down = [outage.shown for outage in cluster.council.state.outages.values() if outage.shown]
    assert [shown.advice for shown in down] == [SUBMIT_AGAIN] * (state == "failed")


@pytest.mark.parametrize("nodes", [["n1"], ["n1", "n2"], ["n1", "n2"] * 32], ids=len)
def test_a_job_that_slurm_is_slow_to_end_waits_and_wakes_a_person_if_it_is_large(cluster, nodes):
    send(cluster, "job", "a", 1, slots=[[node, 0] for node in nodes], synchronous=False)
    send(cluster, "rank_gpus", "a", uuids=[[0, "GPU-n1-2"]], others=["GPU-n1-4"])
    cluster.run(2)
    lose_gpu(cluster, 2)
    report(cluster, "ending")
    (restart,) = (action for action in cluster.actions() if action.action == "restart")
    cluster.result(restart, "timed_out")
    cluster.run(65)
    condition = cluster.council.state.jobs["a@7"].condition
    assert (condition.state, condition.reason_code) == ("waiting", "ending")
    assert condition.needs_person == (len(nodes) == 64)


def test_a_release_ends_the_incident_of_a_job_that_only_its_owner_can_start_again(cluster):
    start(cluster, "a", 2)
    cluster.run(2)
    lose_gpu(cluster, 2)
    send(cluster, "process_exit", "a", 1, rank=0)
    cluster.run(2)
    (restart,) = (action for action in cluster.actions() if action.action == "restart")
    cluster.result(restart, "failed", reason_code="not_supported", error="only batch jobs")
    cluster.run(120)
    assert [incident.fault for incident in cluster.council.open.values()] == ["gpu.fallen_off_bus"]
    cluster.release("n1")
    cluster.run(5)
    assert not cluster.council.open


@pytest.mark.parametrize(("top", "shown"), [("web", {"8"}), ("another", {"7", "8"})])
def test_a_later_revision_of_a_workload_takes_the_place_of_its_finished_one(cluster, top, shown):
    start(cluster, "a")
    data = {"launch": "8", "slots": [["n2", 0]], "synchronous": False}
    cluster.signal("job", job="a", node="n2", value=1, source="processes", data=data)
    uids = {"a@7": "web", "a@8": top}
    tops = {key: JobObject("apps/v1", "Deployment", "", "a", uid) for key, uid in uids.items()}
    cluster.council.observe(SchedulerViews([SchedulerView(objects=tops)]), cluster.now)
    send(cluster, "process_exit", "a", -15, rank=0)
    report(cluster, "cancelled")
    jobs = {launch: JobStatus(name="a", id=launch, attempt=1, ranks=1) for launch in "78"}
    records = read_leader_state(encode_state(cluster.council.state))
    assert records.with_conditions(jobs, cluster.now, 0.0).keys() == shown


@pytest.mark.parametrize("has_ranks", [True, False])
def test_a_node_is_only_drained_while_a_neighbour_without_ranks_may_work(cluster, has_ranks):
    if has_ranks:
        start(cluster, "a", 1)
    else:
        listed = ListedJob("a", "8", ("n1",), scheduler="s")
        view = SchedulerView(name="s", new_jobs=(listed,))
        cluster.council.observe(SchedulerViews([view]), cluster.now)
    start(cluster, "b", 2)
    cluster.run(2)
    lose_gpu(cluster, 2)
    if has_ranks:
        send(cluster, "process_exit", "a", 0, rank=0)
        report(cluster, "running")
    cluster.run(30)
    assert {order for order in orders(cluster) if order.endswith("n1")} == {"drain n1"}
    ended = {"a": ScheduledJob(state="completed", launch="7", attempt=1)}
    cluster.council.observe(SchedulerViews([SchedulerView(jobs=ended)]), cluster.now)
    cluster.run(5)
    assert "quarantine n1" in orders(cluster)


@pytest.mark.parametrize("is_selected", [False, True])
def test_a_job_that_its_scheduler_has_ended_comes_back_only_if_it_is_selected(cluster, is_selected):
    selectors = [{"mode": "act", "users": ["ada"]}] * is_selected
    cluster.policy = msgspec.convert({"mode": "act", "selected_jobs": selectors}, Policy)
    cluster.change_leader()
    start(cluster, "a", 2)
    send(cluster, "process_exit", "a", 1, rank=0)
    report(cluster, "failed")
    lose_gpu(cluster, 2)
    cluster.run(120)
    restarts = [action for action in cluster.actions() if action.action == "restart"]
    assert bool(restarts) is is_selected
    assert not any(action.target.only_if_running for action in restarts)
    if not is_selected:
        condition = cluster.council.state.jobs["a@7"].condition
        assert (condition.state, condition.advice) == ("failed", SUBMIT_AGAIN)
        assert not condition.needs_person


def test_the_order_for_a_running_job_does_not_bring_it_back_if_it_ends_meanwhile(cluster):
    start(cluster, "a", 2)
    lose_gpu(cluster, 2)
    (order,) = (action for action in cluster.actions() if action.action == "restart")
    assert order.target.only_if_running is True


@pytest.mark.parametrize("has_died", [False, True])
def test_a_false_alarm_withdraws_the_restart_of_a_job_that_still_runs(cluster, has_died):
    start(cluster, "a", 2)
    lose_gpu(cluster, 2)
    (order,) = (action for action in cluster.actions() if action.action == "restart")
    if has_died:
        send(cluster, "process_exit", "a", 1, rank=0)
        cluster.run(1)
    event = OperatorEvent(kind="false_alarm", target=order.incident, who="ada")
    cluster.council.observe(event, cluster.now)
    records = read_leader_state(encode_state(cluster.council.state))
    assert records.is_withdrawn("a@7", 1, order.decision_id) is not has_died


def test_a_pod_that_was_last_seen_pending_stays_on_a_silent_node(cluster):
    cluster.silence("n1")
    cluster.run(60)
    list_on_n1(cluster, {"n1": {"team/a": False}}, state="pending")
    cluster.run(60)
    removals = [action.target for action in cluster.actions() if action.node == "n1"]
    assert removals and not any(target.unstarted for target in removals)
