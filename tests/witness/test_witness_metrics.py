"""The leader's metrics: one series for each subject, each node in one state."""

import pytest
from witness_doubles import FLEET, record

from detectors.core.leader.council import Council
from detectors.core.leader.council_state import NodeCheck
from detectors.core.leader.stored_state import encode_state
from detectors.ledger.views import read_leader_state
from detectors.witness.status.metrics import DecisionCounts, fleet_state, open_incidents
from detectors.witness.status.node_states import NodeStates
from outrider.config.policy import Policy
from outrider.incidents import Action, NodeTarget, State
from outrider.metrics import INCIDENT_LABELS
from outrider.model.fleet import Fleet, Node
from outrider.model.refusals import parse_refusal
from outrider.signals import Subject


@pytest.mark.parametrize(
    ("why", "code"),
    [
        ("mode observe: recorded only", "mode_observe"),
        ("maintenance of n1, n2", "maintenance"),
        ("limit: j1 was restarted 5 times within 3600 s", "limit"),
        ("brake: many nodes were lost at once without a common cause", "brake"),
        ("paused: a person has stopped all actions", "paused"),
        ("", "policy"),
    ],
)
def test_a_refusal_is_counted_by_a_word_without_names(why: str, code: str) -> None:
    assert parse_refusal(why).label == code


def test_two_incidents_of_one_subject_are_one_series() -> None:
    records = {"a": record(), "b": record(), "c": record(state=State.RESOLVED)}
    shown = list(open_incidents(records, Fleet()))
    assert shown == [
        ("outrider_incident_open", ("node.lost", "node", "restart", "n1", "", "", "", ""), 1.0)
    ]


def test_a_job_has_the_incidents_of_its_nodes() -> None:
    touching = record(details={"jobs": ["j1", "j2"]})
    about_job = record(
        state=State.ACTING,
        fault="job.hang",
        culprit="none",
        response="page",
        subject=Subject(job="j1"),
    )
    shown = list(open_incidents({"a": touching, "b": about_job}, Fleet()))
    assert [
        (labels[0], labels[-1]) for name, labels, _ in shown if name == "outrider_incident_open"
    ] == [("job.hang", "j1"), ("node.lost", "")]
    assert [
        (labels[0], labels[-1]) for name, labels, _ in shown if name == "outrider_job_incident_open"
    ] == [("job.hang", "j1"), ("node.lost", "j1"), ("node.lost", "j2")]


def state_of(council, records, heard=("n1", "n2", "n3"), busy=()):
    view = read_leader_state(encode_state(council.state))
    states = NodeStates(FLEET, records.values(), view, dict.fromkeys(heard, 10.0), 10.0, busy)
    return {(name, labels): value for name, labels, value in fleet_state(FLEET, states, view, 10.0)}


def test_a_working_node_with_a_fault_is_not_lost() -> None:
    found = state_of(Council(FLEET, Policy(), ("w1",)), {"a": record(response="page")})
    assert (found["outrider_nodes", ("lost",)], found["outrider_nodes", ("fault",)]) == (0, 1)


def test_tested_nodes_are_counted_by_their_newest_result() -> None:
    council = Council(FLEET, Policy(), ("w1",))
    council.state.node_checks = {
        "n2": NodeCheck(result="failed"),
        "n3": NodeCheck(result="passed", order="a"),
    }
    found = state_of(council, {})
    results = ("failed", "running", "passed")
    assert [found["outrider_checked_nodes", (result,)] for result in results] == [1, 1, 0]


def test_a_spare_that_is_silent_busy_or_unfit_is_not_free() -> None:
    council = Council(FLEET, Policy(), ("w1",))
    assert state_of(council, {})["outrider_spares_free", ()] == 1
    assert state_of(council, {}, heard=("n1", "n2"))["outrider_spares_free", ()] == 0
    assert state_of(council, {}, busy={"n3"})["outrider_spares_free", ()] == 0
    council.state.recovery.safety.unfit_spares = ["n3"]
    assert state_of(council, {})["outrider_spares_free", ()] == 0


def test_every_node_is_in_one_state() -> None:
    records = {
        "a": record(state=State.SUSPECTED),
        "b": record(
            state=State.ACTING, fault="job.rank_exit", subject=Subject(node="n2", job="j1")
        ),
    }
    council = Council(FLEET, Policy(), ("w1",))
    council.state.recovery.quarantined["n2"] = "b"
    council.state.recovery.claimed = {"n3": "b"}
    council.state.recovery.guard.hold_until = 20.0
    council.state.recovery.guard.paused = True
    found = state_of(council, records)
    assert {
        labels[0]: value
        for (name, labels), value in found.items()
        if name == "outrider_nodes" and value
    } == {"healthy": 1.0, "suspect": 1.0, "quarantined": 1.0}
    assert found["outrider_spares_free", ()] == 0.0
    assert [found["outrider_brake", (name,)] for name in ("mass", "blind", "paused")] == [
        1.0,
        0.0,
        1.0,
    ]


def test_fleet_state_is_complete_before_the_first_commit() -> None:
    found = state_of(Council(FLEET, Policy(), ("w1",)), {})
    assert (found["outrider_nodes", ("healthy",)], found["outrider_nodes", ("spare",)]) == (
        2.0,
        1.0,
    )


def test_actions_and_refusals_are_counted() -> None:
    counts = DecisionCounts()
    for refused in (None, "limit: too many"):
        counts.add_decision(
            Action(
                t=1.0,
                decision_id="d",
                incident="i",
                action="drain",
                target=NodeTarget(node="n1"),
                fence=1,
                deadline_seconds=1.0,
                refusal=refused and parse_refusal(refused),
            ),
            {},
        )
    counts.add_result("drain", "done")
    assert set(counts.readings()) == {
        ("outrider_actions_total", ("drain", "asked"), 1.0),
        ("outrider_actions_total", ("drain", "refused"), 1.0),
        ("outrider_actions_total", ("drain", "done"), 1.0),
        ("outrider_refusals_total", ("limit",), 1.0),
    }


def test_counts_false_alarms_by_fault() -> None:
    counts = DecisionCounts()
    counts.add_false_alarm("node.lost")
    assert list(counts.readings()) == [
        ("outrider_incidents_total", ("node.lost", "false_alarm"), 1.0)
    ]


def test_an_incident_of_a_node_names_its_leaf_switch() -> None:
    fleet = Fleet(
        nodes=(
            Node(node="n1", nics={"a": "leaf1"}),
            Node(node="n2", nics={"a": "rail0", "b": "rail1"}),
        )
    )
    records = {node: record(subject=Subject(node=node)) for node in ("n1", "n2")}
    place = INCIDENT_LABELS.index("switch")
    assert [labels[place] for _, labels, _ in open_incidents(records, fleet)] == ["leaf1", ""]
