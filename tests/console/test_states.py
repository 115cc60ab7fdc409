"""The state letter of each node in the fleet map."""

from typing import Any

import msgspec
import pytest

from dashboards.console.feed import (
    LETTERS,
    Holds,
    holds,
    state_letters,
)
from detectors.ledger.views import (
    CouncilView,
    IncidentView,
    read_leader_state,
    read_view,
    read_views,
)
from detectors.witness.status.node_states import incident_nodes
from outrider.model.fleet import Fleet, Node

FLEET = Fleet(nodes=(Node(node="n1", rack="r1"), Node(node="n2", rack="r1")), spares=("n2",))
HEARD = {"n1": 99.5, "n2": 99.5}


def about(
    node: str, state: str, response: str = "restart", fault: str = "node.lost", **extra: Any
) -> dict[str, Any]:
    return {
        "incident": "i",
        "state": state,
        "response": response,
        "fault": fault,
        "subject": {"node": node},
        "extra": extra,
    }


@pytest.mark.parametrize(
    ("incidents", "memory", "heard", "state"),
    [
        ([], {}, HEARD, "healthy"),
        ([], {}, {}, "unknown"),
        ([], {}, {"n1": 90.0}, "silent"),
        ([about("n1", "suspected")], {}, HEARD, "suspect"),
        ([about("n1", "confirmed")], {}, HEARD, "lost"),
        ([about("n1", "acting", "drain")], {}, HEARD, "lost"),
        ([about("n1", "confirmed", "page")], {}, HEARD, "fault"),
        ([about("n1", "recovering")], {}, HEARD, "recovering"),
        ([about("n1", "resolved")], {}, HEARD, "healthy"),
        ([about("n1", "suspected"), about("n1", "confirmed")], {}, HEARD, "lost"),
        ([about("n1", "confirmed", fault="job.hang")], {}, HEARD, "healthy"),
        ([about("n9", "confirmed", nodes=["n1"])], {}, HEARD, "lost"),
        ([], {"quarantined": {"n1": "i1"}}, HEARD, "quarantined"),
        ([about("n1", "recovering")], {"quarantined": {"n1": "i1"}}, HEARD, "quarantined"),
        ([], {"guard": {"maintenance": {"n1": True}}}, HEARD, "maintenance"),
        (
            [about("n1", "suspected")],
            {"guard": {"maintenance": {"n1": True}}},
            HEARD,
            "maintenance",
        ),
        ([], {"guard": {"maintenance": {"n1": False}}}, HEARD, "healthy"),
    ],
)
def test_shows_worst_state(
    incidents: list[dict[str, Any]], memory: dict[str, Any], heard: dict[str, float], state: str
) -> None:
    leader = msgspec.convert({"recovery": memory}, CouncilView)
    assert (
        state_letters(FLEET, read_views(IncidentView, incidents), leader, heard, 100.0)[0]
        == LETTERS[state]
    )


def test_claimed_spare_is_not_shown_as_spare() -> None:
    assert state_letters(FLEET, [], CouncilView(), HEARD, 100.0)[1] == LETTERS["spare"]
    claimed = read_leader_state(
        b'{"incidents": [], "recovery": {"claimed": {"n2": "i1"}, "fence": 3}}'
    )
    assert state_letters(FLEET, [], claimed, HEARD, 100.0)[1] == LETTERS["healthy"]


@pytest.mark.parametrize("council", [None, b"", b"[]", b"not json", b'{"recovery": 3}'])
def test_invalid_leader_state_is_empty(council: bytes | None) -> None:
    assert read_leader_state(council) == CouncilView()


def test_letters_are_unique() -> None:
    assert len(set(LETTERS.values())) == len(LETTERS)


@pytest.mark.parametrize(
    "picture",
    [{}, {"subject": None}, {"subject": {"node": None}}, {"extra": {"nodes": "n1"}, "subject": {}}],
)
def test_incident_without_node_changes_no_state(picture: dict[str, Any]) -> None:
    assert incident_nodes(read_view(IncidentView, picture)) == []


def test_holds_include_seconds_left() -> None:
    guard = {"hold_until": 130.0, "blind": True}
    leader = {
        "recovery": {
            "quarantined": {"n2": "i1"},
            "guard": guard,
            "safety": {"approvals": {"i1": 90.0}},
        }
    }
    memory = read_leader_state(msgspec.json.encode(leader))
    assert holds(memory, 100.0) == Holds(
        quarantined=["n2"], blind=True, hold_s=30.0, approvals={"i1": 0.0}
    )
    assert (
        holds(read_leader_state(b'{"recovery": {"guard": {"hold_until": null}}}'), 100.0).hold_s
        == 0.0
    )
