"""Signs that close a node and end no job, and nodes that open again when their signs have gone."""

import pytest
from msgspec.structs import replace

from detectors.core.leader.nodes.node_controller import PROBATION_SECONDS
from detectors.core.leader.scheduler_view import ScheduledJob, SchedulerView, SchedulerViews
from drills.harness.core_cluster import WITNESSES, Cluster, small_fleet
from outrider.config.policy import Policy, ScopeRule
from outrider.parsers.kernel.kernel_log import KernelLog


@pytest.fixture
def cluster():
    cluster = Cluster(replace(small_fleet(gpus=4), jobs=()), Policy(mode="act"))
    cluster.stepping = False
    cluster.run(8)
    return cluster


def send(cluster, kind, job, value=None, rank=None, node="n1", **data):
    data |= {"launch": job, "attempt": 1}
    cluster.signal(kind, job="a", node=node, value=value, rank=rank, source="processes", data=data)


def start(cluster, job="7", nodes=("n1",), user=1000, **data):
    slots = [[node, 0] for node in nodes]
    send(cluster, "job", job, 1, node=nodes[0], slots=slots, synchronous=False, user=user, **data)
    cluster.run(1)


def report(cluster, state):
    job = ScheduledJob(state=state, launch="7", attempt=1)
    cluster.council.observe(SchedulerViews([SchedulerView(jobs={"a": job})]), cluster.now)


def orders(cluster):
    done = (action for action in cluster.actions() if not action.refusal)
    return [action.action for action in done if action.action != "page"]


def cut(cluster, seconds):
    cluster.answers["n1"] = "none"
    cluster.silence("n1")
    cluster.run(seconds)


def mend(cluster, seconds=40):
    cluster.beat_to["n1"] = set(WITNESSES)
    cluster.run(seconds)


def wait_in_collective(cluster, node):
    send(cluster, "rank_gpus", "7", node=node, uuids=[[0, "GPU-n1-0"]], others=["GPU-peer"])
    for _ in range(8):
        cluster.signal("gpu_state", node=node, gpu=1, uuid="GPU-peer", data={"util": 100})
        cluster.run(5)


def set_port(cluster, state, **data):
    cluster.signal("link", node="n1", nic="mlx5_0", port=1, data={"state": state, **data})


@pytest.mark.parametrize("nodes", [["n1"], ["n1", "n2"]])
@pytest.mark.parametrize("is_selected", [False, True])
def test_silence_drains_the_node_of_a_plain_job_until_it_is_over(cluster, nodes, is_selected):
    if is_selected:
        cluster.policy = Policy(mode="act", jobs={"a": ScopeRule()})
        cluster.change_leader()
    start(cluster, nodes=nodes)
    cut(cluster, 200)
    condition = cluster.council.state.jobs["a@7"].condition
    assert (orders(cluster), condition.turn) == (["drain"], "scheduler")
    cluster.change_leader()
    mend(cluster)
    assert orders(cluster) == ["drain", "release"]
    assert not cluster.council.open and not cluster.council.state.nodes


def test_a_peers_failure_does_not_show_that_the_rank_on_a_silent_node_has_ended(cluster):
    start(cluster, nodes=["n1", "n2"])
    cut(cluster, 40)
    send(cluster, "process_exit", "7", 1, rank=1, node="n2")
    cluster.run(60)
    assert orders(cluster) == ["drain"]


def test_a_plain_job_is_restarted_when_its_node_is_known_to_be_off(cluster):
    start(cluster)
    cut(cluster, 10)
    cluster.signal("power", node="n1", value="off", source="bmc")
    cluster.run(5)
    assert orders(cluster) == ["quarantine", "restart"]
    assert not cluster.actions()[-1].target.end_first


@pytest.mark.parametrize("has_scheduler", [False, True])
def test_a_job_with_the_sdk_whose_only_node_is_silent_is_left_to_a_scheduler(
    cluster, has_scheduler
):
    start(cluster)
    send(cluster, "phase", "7", "train", rank=0)
    if has_scheduler:
        report(cluster, "running")
    cut(cluster, 100)
    assert ("restart" in orders(cluster)) != has_scheduler
    mend(cluster)
    assert ("release" in orders(cluster)) == has_scheduler


def boot(cluster, seconds):
    for _ in range(seconds):
        cluster.signal(
            "heartbeat", node="n1", data={"seq": int(cluster.now), "boot": "next", "start": 1}
        )
        cluster.run(1)


@pytest.mark.parametrize("job", ["none", "running", "failed"])
@pytest.mark.parametrize("has_panicked", [False, True])
@pytest.mark.parametrize("is_kept_down", [False, True])
def test_a_node_that_has_crashed_opens_again_unless_its_scheduler_keeps_it_down(
    cluster, job, has_panicked, is_kept_down
):
    jobs = {} if job == "none" else {"a": ScheduledJob(state=job, launch="7", attempt=1)}
    if jobs:
        start(cluster)
    if has_panicked:
        panic = KernelLog().feed("[900.0] Kernel panic - not syncing: Fatal exception")
        cluster.deliver(replace(panic, t=cluster.now, node="n1"))
    cut(cluster, 20)
    view = SchedulerView(jobs=jobs, dead=("n1",) * is_kept_down)
    cluster.council.observe(SchedulerViews([view]), cluster.now)
    cluster.run(60)
    assert "release" not in orders(cluster)
    boot(cluster, 25)
    assert "release" not in orders(cluster)
    boot(cluster, 40)
    assert ("release" in orders(cluster)) != is_kept_down


@pytest.mark.parametrize("nodes", [["n1"], ["n1", "n2"], ["n2"]])
def test_a_port_that_stays_down_closes_its_node_until_it_is_up(cluster, nodes):
    start(cluster, nodes=nodes)
    set_port(cluster, "down")
    cluster.run(300)
    assert orders(cluster) == ["drain"]
    set_port(cluster, "up")
    cluster.run(20)
    assert orders(cluster) == ["drain"]
    cluster.run(20)
    assert orders(cluster) == ["drain", "release"]


def test_a_node_that_falls_silent_again_and_again_opens_after_a_probation(cluster):
    for seconds in (1000, 1000, PROBATION_SECONDS - 10):  # too far apart for `node.unstable`
        cut(cluster, 60)
        mend(cluster, seconds)
    assert orders(cluster) == ["drain", "release", "drain", "release", "drain"]
    cluster.run(60)
    assert orders(cluster)[5:] == ["release"]


def test_a_port_that_was_never_up_closes_no_node(cluster):
    set_port(cluster, "down", was_up=False)
    cluster.run(200)
    assert (set(cluster.confirmed()), orders(cluster)) == ({"nic.down"}, [])


def test_a_port_that_stops_one_plain_job_does_not_end_its_neighbour(cluster):
    start(cluster, "7", ["n1", "n2"])
    start(cluster, "8")
    set_port(cluster, "down")
    cluster.run(5)
    send(cluster, "process_exit", "7", 1, rank=0)
    wait_in_collective(cluster, "n2")
    restarts = [action.job_key for action in cluster.actions() if action.action == "restart"]
    assert (restarts, orders(cluster)) == (["a@7"], ["drain", "restart"])


@pytest.mark.parametrize("can_restart", [False, True])
def test_a_stuck_job_gets_no_order_if_its_owner_forbids_a_requeue(cluster, can_restart):
    start(cluster, "7", ["n1", "n2"])
    job = ScheduledJob(state="running", launch="7", attempt=1, can_restart=can_restart)
    cluster.council.observe(SchedulerViews([SchedulerView(jobs={"a": job})]), cluster.now)
    set_port(cluster, "down")
    cluster.run(5)
    send(cluster, "process_exit", "7", 1, rank=0)
    wait_in_collective(cluster, "n2")
    assert ("restart" in orders(cluster)) == can_restart


@pytest.mark.parametrize("in_script", [False, True])
def test_a_stuck_job_gets_no_order_if_a_script_waits_for_its_ranks(cluster, in_script):
    start(cluster, "7", ["n1", "n2"], in_script=in_script)
    set_port(cluster, "down")
    cluster.run(5)
    send(cluster, "process_exit", "7", 1, rank=0)
    wait_in_collective(cluster, "n2")
    assert "drain" in orders(cluster)
    assert ("restart" in orders(cluster)) != in_script


def test_a_node_that_a_job_with_the_sdk_has_left_opens_after_a_probation(cluster):
    start(cluster)
    send(cluster, "phase", "7", "train", rank=0)
    cut(cluster, 100)
    assert "restart" in orders(cluster)
    mend(cluster, PROBATION_SECONDS - 10)
    assert "release" not in orders(cluster)
    cluster.run(20)
    assert "release" in orders(cluster)


def test_the_breaker_keeps_no_node_with_a_lost_gpu_open():
    cluster = Cluster(policy=Policy(mode="act", brake_nodes=1))
    cluster.run(8)
    for node in ("n1", "n2"):
        cluster.signal("xid", node=node, gpu=0, value=79)
        cluster.run(2)
    on_n2 = [action for action in cluster.actions() if getattr(action.target, "node", "") == "n2"]
    is_held = {action.action: bool(action.refusal) for action in on_n2}
    assert is_held == {"drain": False, "quarantine": True}


def test_a_node_that_closes_again_and_again_waits_for_a_person(cluster):
    for _ in range(3):
        cut(cluster, 50)
        mend(cluster, 400)
    assert orders(cluster) == ["drain", "release", "drain", "release", "drain"]


@pytest.mark.parametrize(
    ("users", "codes", "is_closed"),
    [
        ([1, 2, 3], [-11, -7, 134], True),
        ([1, 2, 3, 4], [1, 1, 1, 1], False),
        ([1, 2, 3, 4, 5], [1, 1, 1, 1, 1], True),
        ([1, 1, 2], [-11, -11, -11], False),
        ([1, 2, 4, 3], [-11, -11, 0, -11], False),
    ],
)
def test_failures_of_several_users_in_a_row_close_a_node_for_an_hour(
    cluster, users, codes, is_closed
):
    for job, (user, code) in enumerate(zip(users, codes, strict=True), 7):
        start(cluster, str(job), user=user)
        send(cluster, "process_exit", str(job), code, rank=0)
        cluster.run(60)
    assert orders(cluster) == ["drain"] * is_closed
    if is_closed:
        cluster.council.state.incidents[cluster.council.state.nodes["n1"].incident].opened_t -= 3600
        cluster.run(5)
        assert orders(cluster) == ["drain", "release"] and not cluster.council.state.nodes


def test_a_stuck_plain_job_is_not_ended_while_its_new_pod_finds_no_node(cluster):
    start(cluster)
    send(cluster, "rank_gpus", "7", uuids=[[0, "GPU-n1-0"]])
    report(cluster, "partial")
    cluster.signal("xid", node="n1", gpu=0, uuid="GPU-n1-0", value=79)
    wait_in_collective(cluster, "n1")
    assert "restart" not in orders(cluster)
    report(cluster, "running")
    wait_in_collective(cluster, "n1")
    assert "restart" in orders(cluster)


def test_one_killed_process_explains_the_exit_of_one_job(cluster):
    for job in "78":
        start(cluster, job)
    line = "[9.0] Memory cgroup out of memory: Killed process 41 (python) total-vm:1kB"
    cluster.deliver(replace(KernelLog().feed(line), t=cluster.now, node="n1"))
    for job, code in (("7", -9), ("8", 1)):
        send(cluster, "process_exit", job, code, rank=0)
        cluster.run(15)
    confirmed = (found for found in cluster.council.incidents.values() if found.confirmed_t)
    assert [found.fault for found in confirmed] == ["job.oom", "job.rank_exit"]


def test_a_node_opens_again_when_the_failures_follow_their_jobs(cluster):
    for job, (node, user) in enumerate([("n1", 1), ("n1", 2), ("n1", 3), ("n2", 1), ("n3", 2)], 7):
        assert "release" not in orders(cluster)
        start(cluster, str(job), [node], user)
        send(cluster, "process_exit", str(job), -11, rank=0, node=node)
        cluster.run(60)
    assert orders(cluster) == ["drain", "release"]


@pytest.mark.parametrize("has_scheduler", [False, True])
def test_a_scheduler_decides_on_the_plain_job_of_a_rebooted_node(cluster, has_scheduler):
    start(cluster)
    if has_scheduler:
        report(cluster, "running")
    cut(cluster, 10)
    boot(cluster, 20)
    assert orders(cluster) == (["drain"] if has_scheduler else ["quarantine", "restart"])


@pytest.mark.parametrize("is_delivered", [False, True])
def test_a_false_alarm_withdraws_a_removal_that_has_reached_nobody(cluster, is_delivered):
    cluster.signal("xid", node="n1", gpu=0, value=79)
    cluster.run(2)
    if is_delivered:
        cluster.result(*cluster.actions(), "done")
    cluster.command("false_alarm", *cluster.council.open)
    assert ("n1" in cluster.council.state.nodes) == is_delivered


@pytest.mark.parametrize(("xid", "is_restarted"), [(79, True), (94, False)])
def test_a_plain_job_is_not_ended_for_a_contained_error(cluster, xid, is_restarted):
    start(cluster)
    send(cluster, "rank_gpus", "7", uuids=[[0, "GPU-n1-0"]])
    report(cluster, "running")
    cluster.signal("xid", node="n1", gpu=0, uuid="GPU-n1-0", value=xid)
    wait_in_collective(cluster, "n1")
    assert ("restart" in orders(cluster)) == is_restarted


def test_a_node_opens_again_after_a_silence_in_which_its_scheduler_ended_a_job(cluster):
    start(cluster)
    cut(cluster, 60)
    report(cluster, "failed")
    cluster.run(60)
    mend(cluster, 900)
    assert orders(cluster) == ["drain", "release"]


def test_a_node_opens_again_after_a_job_has_failed_while_its_port_was_down(cluster):
    start(cluster)
    set_port(cluster, "down")
    cluster.run(20)
    send(cluster, "process_exit", "7", 1, rank=0)
    report(cluster, "failed")
    cluster.run(30)
    set_port(cluster, "up")
    cluster.run(900)
    assert orders(cluster) == ["drain", "release"]


def test_a_contained_error_that_needs_no_reset_leaves_nothing_behind(cluster):
    start(cluster)
    send(cluster, "rank_gpus", "7", uuids=[[0, "GPU-n1-0"]])
    text = "NVRM: Xid (PCI:0008:01:00): 94, Contained: SM (0x1). RST: No, D-RST: No"
    cluster.signal("xid", node="n1", gpu=0, uuid="GPU-n1-0", value=94, text=text)
    send(cluster, "process_exit", "7", 1, rank=0)
    report(cluster, "failed")
    cluster.run(10)
    assert [found.fault for found in cluster.council.open.values()] == ["gpu.ecc_contained"]
    cluster.run(1900)
    assert (orders(cluster), cluster.council.open, cluster.council.state.nodes) == ([], {}, {})


def test_nobody_is_told_to_submit_a_job_that_may_yet_be_restarted(cluster):
    start(cluster, nodes=["n1", "n2"])
    send(cluster, "rank_gpus", "7", uuids=[[0, "GPU-n1-0"]])
    cluster.signal("xid", node="n1", gpu=0, uuid="GPU-n1-0", value=79)
    send(cluster, "process_exit", "7", 1, rank=0)
    cluster.run(10)
    condition = cluster.council.state.jobs["a@7"].condition
    assert "restart" not in orders(cluster)
    assert condition.advice == "submit it again only if neither does"
