"""An NVLink domain has one incident for one fault, and a job's spare comes from its own domain."""

import json
import random

import pytest
from click.testing import CliRunner
from hypothesis import given, settings
from hypothesis import strategies as st

from detectors.core.cluster.nvlink_domains import NvlinkDomains
from detectors.inspect.command import inspect
from drills.harness.core_cluster import WITNESSES, Cluster
from outrider.config.policy import Policy
from outrider.model.fleet import Fleet, Job, Node

RACK = [f"n{number}" for number in range(1, 7)]
LINK_DOWN = (149, "NETIR_LINK_DOWN Fatal XC0 i0 Link 11 (0x004505c6 0x00000000)")
LOST_PACKETS = (145, "RLW_SRC_TRACK Nonfatal XC1 i0 Link 05 (0x04080907 0x00000008)")
TEARDOWN = (45, "pid=7, name=python3, channel 0x00000002 caused by previous Xid 145")
POISON = (94, "pid=7, name=python3, Contained: SM (0x1). RST: No, D-RST: No")
IMEX = (154, "GPU recovery action changed from 0x0 (None) to 0x5 (Recover IMEX Domain)")
RESET = (154, "GPU recovery action changed from 0x0 (None) to 0x1 (GPU Reset Required)")
#: No Xid: the driver has refused a call.
REFUSED = (None, "Check failed: Reset required [NV_ERR_RESET_REQUIRED] (0x00000062)")


def make_cluster(source="nvml", spares=("far", "near")):
    domains = {**dict.fromkeys([*RACK, "near"], "a"), "far": "b", "other": "b"}
    nodes = tuple(
        Node(node=name, gpus=1, nvlink_domain=domain if source == "topology" else None)
        for name, domain in domains.items()
    )
    job = Job(job="j1", slots=tuple((name, 0) for name in RACK))
    cluster = Cluster(Fleet(nodes=nodes, jobs=(job,), spares=spares), Policy(mode="act"))
    for name, domain in domains.items() if source == "nvml" else ():
        cluster.signal("gpu_state", node=name, gpu=0, data={"clique": domain})
    cluster.run(8)
    return cluster


def text_of(line):
    return f"NVRM: Xid (PCI:0008:01:00): {line[0]}, {line[1]}" if line[0] else f"NVRM: {line[1]}"


def log(cluster, node, line, **data):
    if line == REFUSED:
        data |= {"event": "gpu_reset_required"}
        cluster.signal("kernel", node=node, source="kmsg", text=text_of(line), data=data)
    else:
        cluster.signal("xid", node=node, gpu=0, value=line[0], text=text_of(line), data=data)


def end_ranks(cluster):
    cluster.stepping = False
    for rank, node in enumerate(RACK):
        cluster.signal("process_exit", node=node, job="j1", rank=rank, value=-6)
    cluster.run(40)


def ordered(cluster, *kinds):
    return [found for found in cluster.actions() if found.action in kinds and not found.refusal]


def removed(cluster):
    return {action.target.node for action in ordered(cluster, "drain", "quarantine")}


def confirmed(cluster):
    incidents = cluster.council.state.incidents.values()
    return [(found.fault, found.culprit) for found in incidents if found.confirmed_t is not None]


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("failed", [["n3"], [], RACK])
def test_only_a_node_with_a_failed_link_of_its_own_leaves_service(failed, seed):
    cluster = make_cluster(["nvml", "topology"][seed % 2])
    echo = [LOST_PACKETS, POISON if seed > 3 else TEARDOWN, RESET][: 2 + seed % 3 // 2]
    for node in random.Random(seed).sample(RACK, len(RACK)):
        for line in [LINK_DOWN] if node in failed else echo:
            log(cluster, node, line)
        cluster.run(0.1)
    end_ranks(cluster)
    has_culprit = len(failed) == 1
    assert removed(cluster) == set(failed if has_culprit else ())
    assert confirmed(cluster) == [("gpu.nvlink", "link" if has_culprit else "switch")]
    assert len(ordered(cluster, "restart")) == 1


@pytest.mark.parametrize("seconds", [5, 45, 200])
@pytest.mark.parametrize("peers", [["n1"], ["n1", "n2", "n4"]])
@pytest.mark.parametrize("late", ["n1", "n3"])
@pytest.mark.parametrize("reset", [[RESET], [REFUSED], [RESET, REFUSED]])
def test_lines_that_arrive_late_leave_one_incident_and_one_node_out(reset, late, peers, seconds):
    cluster = make_cluster()
    lines = {"n3": [LINK_DOWN, RESET]} | {node: [LOST_PACKETS, TEARDOWN, *reset] for node in peers}
    written = cluster.now
    for node in sorted(lines, key=lambda node: node == late):
        cluster.run(seconds * (node == late))
        for line in lines[node]:
            log(cluster, node, line, observed_s=written)
    cluster.signal("gpu_state", node="n3", gpu=0, data={"recovery_action": 1})
    cluster.run(120)
    released = {action.target.node for action in ordered(cluster, "release")}
    assert removed(cluster) - released == {"n3"}
    assert [found.subject.node for found in cluster.council.open.values()] == ["n3"]


ECHOES = [[LOST_PACKETS, *rest] for rest in ([TEARDOWN], [POISON], [TEARDOWN, RESET])]
ECHOES += [[LOST_PACKETS, TEARDOWN, *rest] for rest in ([REFUSED], [RESET, REFUSED])]


@settings(max_examples=40)
@given(
    st.permutations(RACK),
    st.lists(st.sampled_from([[LINK_DOWN], [LINK_DOWN, RESET], *ECHOES]), min_size=2, max_size=6),
)
def test_inspect_takes_out_the_nodes_that_a_live_site_does(nodes, reports):
    cluster = make_cluster()
    rows = []
    for second, (node, lines) in enumerate(zip(nodes, reports, strict=False)):
        for line in lines:
            log(cluster, node, line)
            when = f"2026-10-02T03:01:42.{second}00+00:00"
            rows.append(f"{when} {node} kernel: {text_of(line)}\n")
        cluster.run(0.1)
    end_ranks(cluster)
    done = CliRunner().invoke(inspect, ["--json", "-"], input="".join(rows), standalone_mode=False)
    found = [json.loads(line) for line in done.stdout.splitlines()]
    taken = {each["subject"]["node"] for each in found if each["response"] in ("drain", "restart")}
    assert taken == removed(cluster)
    assert sorted((each["fault"], each["culprit"]) for each in found) == sorted(confirmed(cluster))


def test_an_old_line_closes_no_node_whose_gpu_was_reset_since():
    cluster = make_cluster()
    written = cluster.now
    cluster.run(200)
    log(cluster, "n3", LINK_DOWN, observed_s=written)
    cluster.signal("gpu_state", node="n3", gpu=0, data={"recovery_action": 0})
    cluster.run(120)
    assert not removed(cluster)


def test_lines_of_earlier_days_are_no_part_of_a_new_fault():
    cluster = make_cluster()
    for days, node in enumerate(["n1", "n2"], 1):
        log(cluster, node, LINK_DOWN, observed_s=cluster.now - days * 86400)
    for line in (LOST_PACKETS, TEARDOWN, RESET):
        log(cluster, "n4", line, observed_s=cluster.now - 86400)
    cluster.run(10)
    log(cluster, "n3", LINK_DOWN)
    end_ranks(cluster)
    assert removed(cluster) == {"n3"}
    assert ("gpu.nvlink", "switch") not in confirmed(cluster)


def test_a_gpu_that_was_lost_days_ago_restarts_no_job():
    cluster = make_cluster()
    log(cluster, "n3", (79, "GPU has fallen off the bus."), observed_s=cluster.now - 86400)
    cluster.run(60)
    assert (removed(cluster), ordered(cluster, "restart")) == ({"n3"}, [])


@pytest.mark.parametrize(
    "state", [{"recovery_action": 1}, {"fabric": ["route_unhealthy"]}, {"error": "reset_required"}]
)
@pytest.mark.parametrize("failed", [["n3"], []])
@pytest.mark.parametrize(
    ("showing", "restarted"), [(RACK, ()), (["n1"], WITNESSES), ([*RACK, "near"], WITNESSES)]
)
def test_what_peers_show_after_a_fault_is_part_of_it_while_it_lasts(
    restarted, showing, failed, state
):
    cluster = make_cluster()
    for node in RACK:
        for line in [LINK_DOWN] if node in failed else [LOST_PACKETS, TEARDOWN]:
            log(cluster, node, line)

    def show(minutes):
        for _ in range(minutes):
            for node in showing:
                cluster.signal("gpu_state", node=node, gpu=0, data=state)
            cluster.run(60)

    show(12)
    cluster.restart(*restarted)
    show(13)
    assert (len(confirmed(cluster)), removed(cluster)) == (1, set(failed))
    (incident,) = cluster.council.open.values()
    assert ("may need a reset too" in incident.explanation) == bool(failed)
    cluster.run(700)
    show(4)
    assert len(confirmed(cluster)) == 2


def test_lost_packets_of_one_node_name_it_and_its_own_switches():
    cluster = make_cluster(source=None)
    for line in (LOST_PACKETS, TEARDOWN):
        log(cluster, "n2", line)
    cluster.run(10)
    (incident,) = cluster.council.open.values()
    assert "GPUs of n2" in incident.explanation and "own switches" in incident.explanation
    assert not removed(cluster)


@pytest.mark.parametrize("before", [[], [LOST_PACKETS], [LOST_PACKETS, TEARDOWN, RESET]])
@pytest.mark.parametrize("source", ["nvml", None])
def test_a_node_that_alone_refuses_calls_is_drained_unless_that_may_be_an_echo(source, before):
    cluster = make_cluster(source)
    for line in [*before, REFUSED]:
        log(cluster, "near", line)
    cluster.run(30)
    assert ("gpu.missing", "gpu") in confirmed(cluster)
    assert removed(cluster) == (set() if source and before else {"near"})


def test_calls_that_peers_refuse_until_their_reset_remove_none_of_them():
    cluster = make_cluster()
    for node in RACK:
        for line in [LINK_DOWN] if node == "n3" else [LOST_PACKETS, TEARDOWN]:
            log(cluster, node, line)
    for _ in range(3):
        cluster.run(240)
        for node in ("n1", "n2"):
            log(cluster, node, REFUSED)
    cluster.run(30)
    assert (len(confirmed(cluster)), removed(cluster)) == (1, {"n3"})


@pytest.mark.parametrize("has_ended", [False, True])
@pytest.mark.parametrize("seconds", [240, 1000])
def test_calls_that_the_broken_gpu_refuses_continue_its_incident(seconds, has_ended):
    cluster = make_cluster()
    for node in RACK:
        for line in [LINK_DOWN] if node == "n3" else [LOST_PACKETS, TEARDOWN]:
            log(cluster, node, line)
    if has_ended:
        end_ranks(cluster)
    cluster.run(seconds)
    before = confirmed(cluster), ordered(cluster, "drain", "quarantine")
    log(cluster, "n3", REFUSED)
    cluster.run(30)
    assert (confirmed(cluster), ordered(cluster, "drain", "quarantine")) == before


def test_a_domain_in_which_nvml_wants_a_reset_everywhere_is_one_incident():
    cluster = make_cluster()
    for _ in range(4):
        for node in RACK:
            cluster.signal("gpu_state", node=node, gpu=0, data={"error": "reset_required"})
        cluster.run(10)
    assert confirmed(cluster) == [("node.fabric", "switch")]


def test_inspect_keeps_a_refused_call_that_is_no_part_of_a_fault():
    lines = [("01", "n3", LINK_DOWN), ("01", "n1", LOST_PACKETS), ("01", "n1", TEARDOWN)]
    lines += [("01", "n1", REFUSED), ("31", "n2", REFUSED)]
    rows = (f"2026-10-02T03:{at}:42Z {node} kernel: {text_of(line)}\n" for at, node, line in lines)
    done = CliRunner().invoke(inspect, ["--json", "-"], input="".join(rows), standalone_mode=False)
    found = map(json.loads, done.stdout.splitlines())
    assert sorted(each["subject"]["node"] for each in found) == ["n2", "n3"]


def test_a_gpu_that_alone_needs_a_reset_after_lost_packets_is_named():
    cluster = make_cluster()
    log(cluster, "near", LOST_PACKETS)
    log(cluster, "near", RESET)
    cluster.run(90)
    assert confirmed(cluster) == [("gpu.nvlink", "link")]


@pytest.mark.parametrize("state", [{"recovery_action": 5}, {"fabric": ["degraded_bandwidth"]}])
def test_a_state_of_the_whole_domain_is_one_incident_until_it_is_over(state):
    cluster = make_cluster()
    for data in [state] * 4 + [{"recovery_action": 0, "fabric": []}]:
        for node in RACK:
            cluster.signal("gpu_state", node=node, gpu=0, data=data)
        cluster.run(10)
    assert confirmed(cluster) == [("node.fabric", "switch")]
    assert not cluster.council.open


def test_the_lines_and_the_readings_of_a_broken_imex_domain_are_one_incident():
    cluster = make_cluster()
    for _ in range(3):
        for node in RACK:
            log(cluster, node, IMEX)
            cluster.signal("gpu_state", node=node, gpu=0, data={"recovery_action": 5})
        cluster.run(10)
    assert (confirmed(cluster), removed(cluster)) == ([("node.fabric", "switch")], set())


def test_a_node_is_in_the_domain_of_its_job_until_it_reports_one():
    domains = NvlinkDomains()
    for node in ("n1", "n2"):
        domains.note(node, "a")
    assert domains.needed_for("n3", {"n1", "n2", "n3"}) == "a"
    assert domains.needed_for("n3", {"n1", "n3", "n4"}) is None


@pytest.mark.parametrize("source", ["nvml", "topology"])
@pytest.mark.parametrize(("spares", "chosen"), [(("far", "near"), "near"), (("far",), None)])
def test_a_spare_is_taken_only_from_the_domain_of_the_job(source, spares, chosen):
    cluster = make_cluster(source, spares)
    cluster.signal("xid", node="n2", gpu=0, value=79)
    cluster.run(5)
    (restart,) = ordered(cluster, "restart")
    assert [move.to for move in restart.replace] == [chosen]
    assert ("no spare is in its NVLink domain a" in restart.reason) == (chosen is None)


def test_restarted_witnesses_know_the_domains_before_any_gpu_is_read_again():
    cluster = make_cluster()
    cluster.restart(*WITNESSES)
    cluster.change_leader()
    cluster.signal("xid", node="n2", gpu=0, value=79)
    cluster.run(5)
    assert [move.to for move in ordered(cluster, "restart")[0].replace] == ["near"]


def test_a_fault_that_returns_on_a_drained_node_continues_its_incident():
    cluster = make_cluster()
    for seconds in (41, 0) * 3:
        cluster.signal("driver_call", node="other", gpu=0, value=seconds, data={"call": "NVML"})
        cluster.run(60)
    assert (len(confirmed(cluster)), len(ordered(cluster, "drain"))) == (1, 1)


def test_a_node_that_waits_for_its_driver_is_reported_late_and_never_drained():
    cluster = make_cluster()
    for _ in range(2):
        assert not confirmed(cluster)
        cluster.signal("gpu_count", node="other", value=0, data={"awaits_driver": True})
        cluster.run(2)
        cluster.run(900 * (not confirmed(cluster)))
    assert (confirmed(cluster)[0][0], removed(cluster)) == ("gpu.missing", set())


def test_a_spare_that_waits_for_its_driver_is_passed_over():
    cluster = make_cluster(spares=("near",))
    cluster.signal("gpu_count", node="near", value=0, data={"awaits_driver": True})
    cluster.run(30)
    cluster.signal("xid", node="n2", gpu=0, value=79)
    cluster.run(5)
    assert [move.to for move in ordered(cluster, "restart")[0].replace] == [None]


def test_a_node_that_is_released_and_fails_again_counts_once_against_the_limits():
    cluster = make_cluster()
    for _ in range(3):
        cluster.signal("gpu_count", node="other", value=0)
        cluster.run(40)
        cluster.signal("gpu_count", node="other", value=1)
        cluster.release("other")
        cluster.run(200)
    assert len(ordered(cluster, "drain")) == 3
    assert len(cluster.council.state.recovery.guard.removal_times) == 1


REMAP = (63, "Row Remapper: New row marked for remapping, reset gpu to activate.")


@pytest.mark.parametrize("has_failed", [False, True])
@pytest.mark.parametrize("lines", [[POISON], [POISON, REMAP], [POISON, RESET]])
def test_a_contained_error_closes_its_node_only_if_the_gpu_needs_a_reset(lines, has_failed):
    cluster = make_cluster()
    for line in lines:
        log(cluster, "n2", line)
        cluster.run(0.5)
    if has_failed:
        cluster.stepping = False
        cluster.signal("process_exit", node="n2", job="j1", rank=1, value=1)
    cluster.run(30)
    assert removed(cluster) == ({"n2"} if lines[1:] else set())
    if not lines[1:]:
        assert [order.replace for order in ordered(cluster, "restart")] == [()] * has_failed
