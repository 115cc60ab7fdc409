"""Pairing and judging of `outrider check-nodes`, on simulated nodes."""

import json
import random
from collections import Counter

import pytest
from msgspec.structs import replace

from outrider.base.errors import OutriderError
from outrider.cli.check_nodes.criteria import Criteria
from outrider.cli.check_nodes.output import as_json, as_text, node_results
from outrider.cli.check_nodes.parts import CheckedPart, SlowParts
from outrider.cli.check_nodes.ports import PORTS_FACT, rated_speed
from outrider.cli.check_nodes.procedure import Procedure
from outrider.cli.check_nodes.records import SOCKETS, Inventory, WorkOutcome
from outrider.model.fleet import Node
from testbed.simulated_node_check import FAULTS, LINK_SPEED, CollidingFabric, SimulatedNodes

DEAD = WorkOutcome(failure="no result within 60 s")
SLOW = WorkOutcome(LINK_SPEED / 5)


def names(count):
    return [f"n{index}" for index in range(count)]


def named(verdict):
    return {(finding.culprit, finding.switch or finding.nodes) for finding in verdict.findings}


def leaves(count, size):
    nodes = (Node(node=f"n{at}", nics={"ib0": f"leaf{at // size}"}) for at in range(count))
    return Criteria(nics=("ib0",), topology={node.node: node for node in nodes})


@pytest.mark.parametrize(
    ("count", "bad_max", "seeds"), [(5, 1, 40), (8, 2, 200), (9, 2, 200), (1250, 10, 2)]
)
def test_exactly_the_bad_nodes_are_named_in_a_few_rounds(count, bad_max, seeds):
    for seed in range(seeds):
        rng = random.Random(seed)
        bad = rng.sample(names(count), bad_max if seed % 2 else rng.randint(1, bad_max))
        faults = {node: rng.choice(FAULTS) for node in bad}
        verdict = SimulatedNodes(names(count), faults, gpus=1 + seed % 2, seed=seed).check()
        assert named(verdict) == {("node", (node,)) for node in bad}, faults
        assert verdict.rounds <= 7


@pytest.mark.parametrize("count", [2, 3, 7, 8])
def test_every_healthy_node_is_tested_on_every_rail_and_in_one_pair_at_a_time(count):
    cluster = SimulatedNodes(names(count), gpus=4)
    verdict = cluster.check()
    assert verdict.has_passed and verdict.rounds == 1 + count % 2
    uses = [
        Counter((node, work.port_index) for node, pieces in step.work.items() for work in pieces)
        for step in cluster.steps
        if step.title.endswith("pairs")
    ]
    assert set().union(*uses) == {(node, rail) for node in names(count) for rail in range(4)}
    assert {number for use in uses for number in use.values()} == {1}


@pytest.mark.parametrize("bad", names(3))
def test_three_nodes_are_enough_to_find_a_dead_link(bad):
    assert named(SimulatedNodes(names(3), {bad: "dead-link"}).check()) == {("node", (bad,))}


def test_no_healthy_node_is_blamed_and_no_bad_one_passes_however_many_links_are_dead():
    for seed in range(300):
        rng = random.Random(seed)
        nodes = names(rng.randint(2, 12))
        bad = set(rng.sample(nodes, rng.randint(1, len(nodes))))
        verdict = SimulatedNodes(nodes, dict.fromkeys(bad, "dead-link")).check()
        mentioned = {node for finding in verdict.findings for node in finding.nodes}
        assert set(verdict.excluded) <= bad <= mentioned, seed


def test_two_nodes_with_a_dead_link_are_undecided_and_not_excluded():
    verdict = SimulatedNodes(names(2), {"n1": "dead-link"}).check()
    assert as_text(verdict).startswith("cannot decide between n[0-1]: all-reduce on the rail of")
    assert not verdict.has_passed and verdict.excluded == []


@pytest.mark.parametrize(
    ("outcome", "expected"),
    [(SLOW, set()), (WorkOutcome(failure="wrong result"), {("undecided", ("n0", "n4"))})],
)
def test_a_pair_that_fails_only_together_is_reported_unless_it_was_only_slow(outcome, expected):
    def fault(*pair):
        return outcome if set(pair) == {"n0", "n4"} else None

    assert named(SimulatedNodes(names(8), pair_fault=fault).check()) == expected


@pytest.mark.parametrize(
    ("count", "size", "outcome", "only_uplink"),
    [(32, 8, DEAD, False), (32, 8, SLOW, True), (32, 8, DEAD, True), (8, 4, DEAD, False)],
)
def test_a_bad_switch_is_named_instead_of_its_nodes(count, size, outcome, only_uplink):
    behind = set(names(2 * size)[size:])

    def fault(*pair):
        inside = len(behind.intersection(pair))
        return outcome if inside == 1 or (inside and not only_uplink) else None

    verdict = SimulatedNodes(names(count), pair_fault=fault).check(leaves(count, size))
    assert named(verdict) == {("switch", "leaf1")}
    assert set(verdict.excluded) == behind


def test_a_switch_with_a_healthy_node_is_not_blamed():
    faults = dict.fromkeys(["n0", "n1", "n2"], "dead-link")
    verdict = SimulatedNodes(names(16), faults, gpus=1).check(leaves(16, 4))
    assert named(verdict) == {("node", (node,)) for node in faults}


def test_absent_nodes_are_named_or_their_switch_if_all_of_its_nodes_are():
    verdict = SimulatedNodes(names(9)).check(leaves(12, 2), absent=["n9", "n10", "n11"])
    assert named(verdict) == {("node", ("n9",)), ("switch", "leaf5")}


def test_a_node_is_compared_with_those_that_have_its_type_of_gpu():
    inventories = {
        "n0": Inventory(("H100",) * 2, {"driver": "570.86"}),
        "n1": Inventory(("H100",), {"driver": "580.65"}),
        "n2": Inventory(("A100",) * 2, {"driver": "535.54"}),
        "n3": Inventory(),
    }
    verdict = SimulatedNodes(names(8), inventories=inventories, port_gbps=0).check()
    assert as_text(verdict).splitlines()[:2] == ["n1: GPUs: 1, peers 2", "n3: torch finds no GPU"]
    assert verdict.excluded == ["n1", "n3"]
    assert "Note on n0: driver: 570.86, peers 580.65." in verdict.notes


def test_a_part_is_slow_only_beside_its_own_model_and_by_its_best_round():
    slow = SlowParts("gpu", 0.75)
    nodes = set(names(6))
    parts = [CheckedPart(node, 0, "A100" if node == "n5" else "H100") for node in names(6)]
    slow.add_round(dict(zip(parts, map(WorkOutcome, [5, 5, 10, 10, 10, 3]), strict=True)))
    assert slow.due(nodes) == {"n0", "n1"}
    slow.add_round({parts[0]: WorkOutcome(3), parts[1]: WorkOutcome(10)})
    (finding,) = slow.findings(nodes)
    assert (finding.nodes, finding.speed, finding.peer_speed) == (("n0",), 5, 10)


@pytest.mark.parametrize(("faults", "excluded"), [({}, []), ({"n1": "throttled-link"}, ["n1"])])
def test_load_that_begins_after_the_first_round_gets_no_healthy_node_blamed(faults, excluded):
    def load(*pair):
        if not cluster.steps[-1].title.startswith("round 1:"):
            return WorkOutcome(LINK_SPEED / 3 / (4 if faults.keys() & pair else 1))
        return SLOW if "n0" in pair or faults.keys() & pair else None

    cluster = SimulatedNodes(names(16), gpus=1, pair_fault=load)
    verdict = cluster.check()
    assert verdict.excluded == excluded
    mentioned = {node for finding in verdict.findings for node in finding.nodes}
    assert mentioned >= {"n0", *excluded}, "a disturbed round clears nobody"


def test_time_outs_that_the_control_has_as_well_get_no_node_blamed():
    def load(*pair):
        return None if cluster.steps[-1].title.startswith("round 1:") and "n0" not in pair else DEAD

    cluster = SimulatedNodes(names(16), gpus=1, pair_fault=load)
    verdict = cluster.check()
    assert not verdict.has_passed and verdict.excluded == []


def test_a_failure_of_all_nodes_blames_none():
    with pytest.raises(OutriderError, match="no node can be tested; n0: matrix product on GPU 1"):
        SimulatedNodes(names(4), dict.fromkeys(names(4), "wrong-result")).check()


def test_the_output_has_one_line_a_node_with_its_peers_figure_and_a_host_list():
    verdict = SimulatedNodes(names(8), {"n2": "slow-compute", "n3": "throttled-link"}).check()
    gpu, link, *rest = as_text(verdict).splitlines()
    slow_gpu, slow_link = verdict.findings
    assert gpu == (
        f"n2: matrix product on GPU 1: {slow_gpu.speed / 1e12:.1f} TFLOP/s, "
        f"peers {slow_gpu.peer_speed / 1e12:.1f} TFLOP/s"
    )
    assert link.startswith("n3: all-reduce on the rail of GPU 1 with n[")
    assert link.endswith(f"GB/s, peers {slow_link.peer_speed / 1e9:.1f} GB/s, ports 50.0 GB/s")
    assert rest[3:] == ["FAILED: 2 failed of 8 nodes, 4 rounds.", "--exclude=n[2-3]"]
    result = json.loads(as_json(verdict))
    assert (result["passed"], result["exclude"]) == (False, "n[2-3]")
    assert [finding["test"] for finding in result["findings"]] == ["gpu", "link"]


def test_launchers_learn_their_own_result_and_how_many_nodes_are_left():
    faults = {"n0": "wrong-result", "n1": "dead-link"}
    results = node_results(SimulatedNodes(names(3), faults).check(absent=["n3"]))
    assert [own.result for own in results.values()] == ["failed", "unknown", "unknown", "unknown"]
    assert {own.nodes_left for own in results.values()} == {3}
    assert node_results(SimulatedNodes(names(2)).check())["n1"].result == "passed"


def with_inventory(cluster, nodes, **fields):
    changed = dict.fromkeys(nodes, replace(cluster.usual_inventory(), **fields))
    cluster.inventories = {**cluster.inventories, **changed}
    return cluster


def test_a_result_that_passes_shows_speeds_and_transports():
    over_rdma = WorkOutcome(46e9, transports=("NET/IB",))
    verdict = SimulatedNodes(names(4), pair_fault=lambda *_: over_rdma).check()
    line = "lowest 46.0 GB/s, median 46.0 GB/s, expected 50.0 GB/s (ports), over NET/IB."
    assert verdict.has_passed
    assert line in as_text(verdict) and line in node_results(verdict)["n3"].reason
    speeds = json.loads(as_json(verdict))["speeds"]
    assert [own["transports"] for own in speeds] == [[], ["P2P"], ["NET/IB"]]


@pytest.mark.parametrize(("share", "excluded"), [(Criteria.port_share_min, ["n5"]), (0.4, [])])
def test_a_nic_at_half_its_pcie_width_misses_the_rate_of_its_port(share, excluded):
    cluster = SimulatedNodes(names(8), {"n5": "narrow-pcie"})
    assert cluster.check(Criteria(port_share_min=share)).excluded == excluded


@pytest.mark.parametrize(
    ("ports", "nic", "gigabytes"),
    [
        ("2 x 100 Gb/sec + 10 x 400 Gb/sec", "", 50),
        ("8 x 200 Gb/sec + 2 x 400 Gb/sec", "", 25),
        ("2 x 400 Gb/sec", "", 12.5),
        ("8 x 400 Gb/sec", "mlx5_9", 12.5),
        ("8 x 400 Gb/sec", "eth0", None),
        ("none", "", None),
    ],
)
def test_a_rail_is_expected_to_fill_its_port_or_its_share_of_one(ports, nic, gigabytes):
    inventory = Inventory(facts={PORTS_FACT: ports}, nic_rates_gbps={"mlx5_9": (100,)})
    rated = rated_speed(inventory, nic, 8)
    assert (rated and rated.expected / 1e9) == gigabytes
    assert rated_speed(replace(inventory, uses_nccl=False), nic, 8) is None


@pytest.mark.parametrize(("count", "excluded"), [(1, ["n0"]), (3, [])])
def test_fewer_ports_than_the_peers_are_a_fault_and_more_are_not(count, excluded):
    facts = {PORTS_FACT: f"{count} x 400 Gb/sec"}
    assert (
        with_inventory(SimulatedNodes(names(4)), ["n0"], facts=facts).check().excluded == excluded
    )


@pytest.mark.parametrize("count", [2, 3, 8, 33])
@pytest.mark.parametrize("outcome", [SLOW, WorkOutcome(LINK_SPEED, transports=(SOCKETS,))])
def test_a_slow_cluster_or_one_on_sockets_passes_no_node_and_excludes_none(count, outcome):
    verdict = SimulatedNodes(names(count), pair_fault=lambda *_: outcome).check()
    assert {own.result for own in node_results(verdict).values()} == {"unknown"}
    assert as_text(verdict).startswith("cluster-wide" if count > 2 else "cannot decide")
    assert ("sockets instead of RDMA" in as_text(verdict)) == (outcome != SLOW)
    without_ports = SimulatedNodes(names(count), pair_fault=lambda *_: outcome, port_gbps=0)
    assert without_ports.check().has_passed


def test_a_problem_of_the_cluster_does_not_hide_a_dead_link():
    verdict = SimulatedNodes(names(8), {"n2": "dead-link"}, pair_fault=lambda *_: SLOW).check()
    assert verdict.excluded == ["n2"] and "cluster-wide" in as_text(verdict)


def test_a_node_is_not_blamed_for_its_speed_on_the_path_that_all_have_fallen_back_to():
    def tcp(*pair):
        return WorkOutcome(1e8 if "n2" in pair else 1e9, transports=(SOCKETS,))

    assert SimulatedNodes(names(8), pair_fault=tcp).check().excluded == []


def test_one_node_on_sockets_is_named():
    def fault(*pair):
        return WorkOutcome(LINK_SPEED, transports=(SOCKETS,)) if "n1" in pair else None

    assert named(SimulatedNodes(names(8), pair_fault=fault).check()) == {("node", ("n1",))}


@pytest.mark.parametrize("fault", ["", "narrow-pcie", "slow-nvlink"])
def test_nvlink_domains_are_tested_apart_from_the_network(fault):
    cluster = SimulatedNodes(names(23), {"n20": fault})
    for domain in (names(18), names(22)[18:], ["n22"]):
        with_inventory(cluster, domain, nvlink_domain=domain[0], nvlink_speed=450e9)
    verdict = cluster.check()
    assert named(verdict) == ({("node", ("n20",))} if fault else set())
    assert [speeds.expected for speeds in verdict.speeds[1:]] == [450e9, 50e9, 450e9]


def test_links_within_all_nodes_that_miss_their_rate_exclude_none():
    verdict = with_inventory(SimulatedNodes(names(4)), names(4), nvlink_speed=1800e9).check()
    assert as_text(verdict).startswith("cluster-wide (n[0-3]): all-reduce within the node")
    assert verdict.excluded == []


@pytest.mark.parametrize("older", [1, 2, 3])
def test_links_of_older_gpus_are_not_blamed_and_clear_no_other_node(older):
    def fault(*pair):
        return SLOW if set(names(older)) & set(pair) else None

    for bad in names(8)[older:]:
        cluster = SimulatedNodes(names(8), {bad: "throttled-link"}, pair_fault=fault, port_gbps=0)
        verdict = with_inventory(cluster, names(older), gpus=("V100",) * 2).check()
        assert named(verdict) == {("node", (bad,))}


def test_collisions_exclude_no_healthy_node_and_pass_no_slow_one():
    for seed in range(20):
        fabric = CollidingFabric.from_seed(names(64), seed)
        faults = {"n7": "narrow-pcie"}
        verdict = SimulatedNodes(names(64), faults, gpus=1, seed=seed, fabric=fabric).check()
        assert set(verdict.excluded) <= {"n7"}, seed
        assert node_results(verdict)["n7"].result != "passed", seed


def test_two_nodes_that_slow_each_other_with_all_partners_are_measured_apart():
    def shared_uplink(*pair):
        sharing = {"n0", "n1"}
        return SLOW if sharing & set(pair) and sharing <= cluster.steps[-1].work.keys() else None

    cluster = SimulatedNodes(names(32), gpus=1, pair_fault=shared_uplink)
    verdict = cluster.check()
    assert verdict.has_passed and "congestion" in as_text(verdict)


def test_on_a_fabric_with_collisions_a_slow_node_is_named_only_after_a_test_alone():
    sharing = set(names(8))

    def fabric(*pair):
        step = cluster.steps[-1]
        if sharing & set(pair) and len(sharing & step.work.keys()) > 1:
            return SLOW
        is_collision = step.title.startswith("round 1:") and "n20" in pair
        return WorkOutcome(LINK_SPEED / 2) if is_collision else None

    cluster = SimulatedNodes(names(64), {"n0": "throttled-link"}, gpus=1, pair_fault=fabric)
    verdict = cluster.check()
    assert set(verdict.excluded) <= {"n0"} and node_results(verdict)["n0"].result != "passed"


def test_load_in_the_first_round_does_not_hide_a_slow_link_without_a_known_port():
    def load(*pair):
        is_first = cluster.steps[-1].title.startswith("round 1:")
        return WorkOutcome(LINK_SPEED / 3) if is_first and "n0" not in pair else None

    cluster = SimulatedNodes(names(8), {"n0": "throttled-link"}, 1, pair_fault=load, port_gbps=0)
    assert named(cluster.check()) == {("node", ("n0",))}


def test_the_first_error_of_any_rank_is_shown():
    steps = Procedure(["n0"], [], Criteria()).steps()
    next(steps)
    steps.send({"n0": [WorkOutcome(inventory=Inventory(("H100",) * 3))]})
    steps.send({"n0": [WorkOutcome(1.0)] * 3})
    errors = {"no result": 60, "peer has closed": 3, "ECC error": 2}
    ranks = [WorkOutcome(failure=text, failed_after_seconds=at) for text, at in errors.items()]
    with pytest.raises(StopIteration) as end:
        steps.send({"n0": ranks})
    assert as_text(end.value.value).startswith("n0: all-reduce within the node: GPU 2: ECC error")
