"""Which ranks hold the same state, and which must copy theirs: found by comparing records."""

import random

import pytest

from outrider.snapshots import replicas
from outrider.snapshots.errors import UnknownReplicaError


def compared(folder, held, nodes, every=1):
    for slot, (fingerprint, node) in enumerate(zip(held, nodes, strict=True)):
        info = replicas.RankInfo(node=node, every=every if slot == 1 else 1)
        replicas.record(folder, slot, replicas.StateRecord(1, fingerprint), info)
    return replicas.compare(folder, len(held))


@pytest.mark.parametrize(
    ("held", "nodes", "first", "copied"),
    [
        ("aaaa", "1234", (0, 0, 0, 0), set()),
        ("abab", "1234", (0, 1, 0, 1), set()),
        ("abab", "1122", (0, 1, 0, 1), set()),
        ("abab", "1111", (0, 1, 0, 1), set()),
        ("aabb", "1122", (0, 0, 2, 2), {0, 2}),
        ("abcd", "1122", (0, 1, 2, 3), {0, 1, 2, 3}),
        ("abcd", "1111", (0, 1, 2, 3), {0, 1, 2, 3}),
        ("aaab", "1234", (0, 0, 0, 3), {0, 3}),
    ],
    ids=[
        "replicas",
        "two shards, replicas elsewhere",
        "two nodes, each with both shards",
        "one node",
        "replicas only on the same node",
        "every rank has another state",
        "the same on one node",
        "one rank differs: all states are copied, so that copies of one step exist",
    ],
)
def test_states_are_copied_if_one_would_be_lost_with_its_node(tmp_path, held, nodes, first, copied):
    found = compared(tmp_path, held, nodes)
    assert (found.first, found.copied) == (first, copied)
    replicas.write_holders(tmp_path, found)
    assert replicas.read_holders(tmp_path) == found


def test_each_node_has_a_partner_half_the_job_away(tmp_path):
    found = compared(tmp_path, "abcdefghij", "1122334455", every=4)
    assert found.partners == {"1": "3", "2": "4", "3": "5", "4": "1", "5": "2"}
    assert found.every == 4, "all ranks copy as rarely as the slowest"


@pytest.mark.parametrize(
    ("wanted", "has_second"), [((2, 2, 2), True), ((2, 1, 2), False), ((2, 2), False)]
)
def test_a_second_partner_needs_three_nodes_that_all_want_one(tmp_path, wanted, has_second):
    for slot, partners in enumerate(wanted):
        info = replicas.RankInfo(node=f"n{slot}", copies_at=f"at n{slot}", partners=partners)
        replicas.record(tmp_path, slot, replicas.StateRecord(1, str(slot)), info)
    replicas.write_holders(tmp_path, replicas.compare(tmp_path, len(wanted)))
    found = replicas.read_holders(tmp_path, slot=0)
    assert found.partner_addresses == {0: "at n1"}
    assert found.second_partners == ({"n0": "n2"} if has_second else {})
    assert found.second_partner_addresses == ({0: "at n2"} if has_second else {})


@pytest.mark.parametrize("count", [3, 4, 5, 6, 12, 64])
def test_every_state_survives_any_two_lost_nodes_with_second_partners(count):
    chance = random.Random(count)
    for _ in range(50):
        racks = {f"n{at}": chance.choice(["", "a", "b", "c"]) for at in range(count)}
        first = replicas.choose_partners(racks)
        second = replicas.choose_partners(racks, other_than=first)
        assert sorted(second.values()) == sorted(racks), "each node keeps the copies of two"
        assert all(len({node, first[node], second[node]}) == 3 for node in racks)


def test_compares_only_steps_that_all_have_recorded(tmp_path):
    compared(tmp_path, "ab", "12")
    replicas.record(tmp_path, 0, replicas.StateRecord(3, "c"))
    assert replicas.compare(tmp_path, 2).step == 1
    with pytest.raises(UnknownReplicaError):
        replicas.compare(tmp_path, 3)


@pytest.mark.parametrize("count", [4, 8, 12, 15, 64, 1000])
@pytest.mark.parametrize("order", ["in blocks", "in turn", "at random"])
def test_a_partner_is_in_another_rack_and_pipeline_group(count, order):
    racks = [at % 4 for at in range(count)]
    if order == "in blocks":
        racks.sort()
    elif order == "at random":
        random.Random(count).shuffle(racks)
    partners = replicas.choose_partners({str(at): f"r{rack}" for at, rack in enumerate(racks)})
    assert sorted(partners.values()) == sorted(partners) and len(partners) == count
    for node, other in (map(int, pair) for pair in partners.items()):
        assert racks[node] != racks[other]
        for stages in (2, 3, 4, 8) if order != "at random" else ():
            if count % stages == 0 and count > stages:
                assert (node - other) % (count // stages)
