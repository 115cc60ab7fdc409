"""Pairing and judging of `outrider check-nodes`, on simulated nodes."""

import json
import random
from collections import Counter

import pytest

from outrider.check_nodes.output import as_json, as_text, node_results
from outrider.check_nodes.peers import CheckedPart, SlowParts
from outrider.check_nodes.procedure import Criteria
from outrider.check_nodes.records import Inventory, WorkOutcome
from outrider.errors import OutriderError
from outrider.fleet import Node
from testbed.simulated_node_check import FAULTS, LINK_SPEED, SimulatedNodes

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
    ("count", "bad_max", "seeds"), [(5, 1, 40), (8, 2, 200), (9, 2, 200), (1250, 10, 5)]
)
def test_exactly_the_bad_nodes_are_named_in_three_rounds(count, bad_max, seeds):
    for seed in range(seeds):
        rng = random.Random(seed)
        bad = rng.sample(names(count), bad_max if seed % 2 else rng.randint(1, bad_max))
        faults = {node: rng.choice(FAULTS) for node in bad}
        verdict = SimulatedNodes(names(count), faults, gpus=1 + seed % 2, seed=seed).check()
        assert named(verdict) == {("node", (node,)) for node in bad}, faults
        assert verdict.rounds <= 3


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
    assert as_text(SimulatedNodes(names(8), inventories=inventories).check()).splitlines()[:-2] == [
        "n0: driver: 570.86, peers 580.65",
        "n1: GPUs: 1, peers 2",
        "n3: torch finds no GPU",
    ]


def test_a_part_is_slow_only_beside_its_own_model_and_by_its_best_round():
    slow = SlowParts(0.75)
    parts = [CheckedPart(f"n{index}", 0, "H100") for index in range(5)] + [
        CheckedPart("n5", 0, "A100")
    ]
    slow.add_round(dict(zip(parts, [5, 5, 10, 10, 10, 3], strict=True)))
    slow.add_round(dict(zip(parts, [5, 10, 5, 10, 10, 3], strict=True)))
    assert slow.speeds == {parts[0]: (5, 10)}
    slow.add_round(dict.fromkeys(parts, 3))  # other load slows all of them
    assert slow.speeds == {parts[0]: (5, 10)}


@pytest.mark.parametrize(("faults", "excluded"), [({}, []), ({"n1": "throttled-link"}, ["n1"])])
def test_load_that_begins_after_the_first_round_gets_no_healthy_node_blamed(faults, excluded):
    def load(*pair):
        if not cluster.steps[-1].title.startswith("round 1"):
            return WorkOutcome(LINK_SPEED / 3 / (4 if faults.keys() & pair else 1))
        return SLOW if "n0" in pair or faults.keys() & pair else None

    cluster = SimulatedNodes(names(16), gpus=1, pair_fault=load)
    verdict = cluster.check()
    assert verdict.excluded == excluded
    mentioned = {node for finding in verdict.findings for node in finding.nodes}
    assert mentioned >= {"n0", *excluded}, "a disturbed round clears nobody"


def test_time_outs_that_the_control_has_as_well_get_no_node_blamed():
    def load(*pair):
        return None if cluster.steps[-1].title.startswith("round 1") and "n0" not in pair else DEAD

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
    assert link.endswith(f"GB/s, peers {slow_link.peer_speed / 1e9:.1f} GB/s")
    assert rest == ["FAILED: 2 failed of 8 nodes, 3 rounds.", "--exclude=n[2-3]"]
    result = json.loads(as_json(verdict))
    assert (result["passed"], result["exclude"]) == (False, "n[2-3]")
    assert [finding["test"] for finding in result["findings"]] == ["gpu", "link"]


def test_launchers_learn_their_own_result_and_how_many_nodes_are_left():
    faults = {"n0": "wrong-result", "n1": "dead-link"}
    results = node_results(SimulatedNodes(names(3), faults).check(absent=["n3"]))
    assert [own.result for own in results.values()] == ["failed", "unknown", "unknown", "unknown"]
    assert {own.nodes_left for own in results.values()} == {3}
    assert node_results(SimulatedNodes(names(2)).check())["n1"].result == "passed"
