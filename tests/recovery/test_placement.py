"""The choice of nodes that the site and the launchers share."""

from hypothesis import given
from hypothesis import strategies as st

from outrider.model.recovery.placement import place

NODES = ["a", "b", "c", "d"]
SPARES = ["s1", "s2", "s3"]
SOME = st.sets(st.sampled_from(NODES + SPARES))


@given(SOME, SOME, st.dictionaries(st.sampled_from(NODES), st.sampled_from(SPARES)))
def test_no_rank_gets_an_unusable_node_and_no_spare_is_given_twice(unusable, suspects, assigned):
    moves = place(NODES, SPARES, unusable=unusable, suspects=suspects, assigned=assigned)
    after = [node for node in (moves.get(node, node) for node in NODES) if node]
    assert unusable.isdisjoint(after) and len(set(after)) == len(after)
    assert moves.keys() <= unusable | suspects
    assert all(spare or node in unusable for node, spare in moves.items())


def test_the_only_spare_goes_to_the_node_that_cannot_stay():
    assert place(NODES, ["s1"], unusable={"c"}, suspects={"a"}) == {"c": "s1"}


def test_a_suspect_spare_replaces_a_broken_node_but_no_other_suspect():
    assert place(NODES, SPARES[:2], unusable={"a"}, suspects={"s1"}) == {"a": "s2"}
    assert place(NODES, ["s1"], unusable={"a"}, suspects={"s1"}) == {"a": "s1"}
    assert place(NODES, ["s1"], unusable=(), suspects={"a", "s1"}) == {}
