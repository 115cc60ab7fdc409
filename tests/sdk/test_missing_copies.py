"""When a rank reports that the copies which it needs are missing."""

import pytest

from outrider.sdk.save.missing_copies import MissingCopies, why_missing
from outrider.sdk.settings import RankIdentity
from outrider.snapshots.holders import Holders

REPLICATED = Holders(step=0, first=(0, 0))
ON_ONE_NODE = Holders(step=0, first=(0, 1), copied=frozenset({0, 1}))
ON_TWO_NODES = Holders(step=0, copied=frozenset({0, 1}), partner_addresses={0: "n2:1"})


@pytest.mark.parametrize(
    ("found", "launcher", "failure", "expected"),
    [
        (ON_TWO_NODES, "copies", {}, ""),
        (REPLICATED, "", {"refusal": "full", "copy_error": "bad"}, ""),
        (ON_ONE_NODE, "copies", {"refusal": "full"}, ""),
        (ON_ONE_NODE, "", {"refusal": "full"}, "full"),
        (ON_ONE_NODE, "copies", {"refusal": "full", "copy_error": "no memory"}, "full"),
        (ON_TWO_NODES, "copies", {"refusal": "full"}, "full"),
        (ON_TWO_NODES, "copies", {"copy_error": "bad"}, "bad"),
        (ON_TWO_NODES, "copies", {"refusing_node": "n2"}, "n2"),
    ],
)
def test_copies_are_missing_only_where_nothing_else_keeps_the_state(
    found, launcher, failure, expected
):
    causes = {"refusal": "", "copy_error": "", "refusing_node": ""} | failure
    why = why_missing(found, RankIdentity(world=2, copies=launcher), **causes)
    assert expected in why and bool(why) == bool(expected)


def test_a_single_process_needs_its_copies_without_any_comparison():
    assert why_missing(Holders(), RankIdentity(), refusal="full", copy_error="", refusing_node="")


@pytest.mark.parametrize(
    ("updates", "expected"),
    [
        ([("x", 0, 0), ("x", 50, 9), ("", 51, 10), ("x", 52, 11), ("x", 60, 20)], []),
        ([("x", 0, 0), ("x", 1, 900)], []),
        ([("x", 0, 0), ("x", 2, 10), ("x", 3, 69), ("x", 4, 70)], ["not_copied"] * 2),
        ([("x", 0, 0), ("x", 2, 10), ("", 3, 11), ("", 4, 12)], ["not_copied", "copied"]),
    ],
    ids=["briefly", "in a stall", "each minute", "back again"],
)
def test_only_a_lasting_lack_is_reported(updates, expected, sdk_log):
    states = []
    missing = MissingCopies(lambda state, *_: states.append(state))
    for update in updates:
        missing.update(*update)
    assert states == expected and len(sdk_log()) == bool(expected)
