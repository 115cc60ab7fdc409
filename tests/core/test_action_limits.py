"""Each mode, limit and brake alone: where it begins, where it ends, and that leaders hand it on."""

import math

import msgspec
import pytest
from support.votes import make_vote

from detectors.core import action_limits
from detectors.core.action_limits import (
    ActionLimiter,
    Approvals,
    DomainLimits,
    MassFailureBreaker,
    Safety,
)
from outrider.config.policy import Policy
from outrider.fleet import Fleet, Node
from outrider.incidents import open_incident

NOW = 10_000.0
HOUR = 3600.0
DAY = 86_400.0
ACTIONS = {"page", "snapshot", "quarantine", "drain", "restart", "repair"}
HARMLESS = {"page", "snapshot"}
FLEET = Fleet(
    nodes=(
        Node(node="n1", rack="r1", switch="management", nics={"a": "leaf-1", "b": "leaf-1"}),
        Node(node="n2", rack="r1"),
        Node(node="n3", rack="r2", switch="management"),
        Node(node="n4", rack="r2", nics={"a": "leaf-1"}),
        Node(node="n5"),
    )
)


def policy_with(**settings):
    return msgspec.convert({"mode": "act"} | settings, Policy)


def refusal(guard, action="restart", now=NOW, **changes):
    """Return the word with which the refusal begins; None: the action is allowed."""
    request = {"incident": "i1", "fault": "node.lost", "jobs": ["j1"], "nodes": ["n1"]} | changes
    refused = guard.refuses(action, now=now, **request)
    return refused and refused.split()[0].rstrip(":")


def allowed(guard, **changes):
    return {action for action in ACTIONS if refusal(guard, action, **changes) is None}


def through_ledger(state):
    return msgspec.json.decode(msgspec.json.encode(state))


# --- modes, pauses and maintenance ---

LAB = {"lab": {"nodes": ["lab-*", "n7"], "mode": "advise"}}


@pytest.mark.parametrize(
    ("settings", "nodes", "mode"),
    [
        ({"mode": None}, [], "observe"),
        ({"mode": "observe", "faults": {"node.lost": {"mode": "act"}}}, [], "act"),
        ({"faults": {"node.lost": {"response": "page"}}}, [], "act"),
        ({"faults": {"gpu.thermal": {"mode": "observe"}}}, [], "act"),
        ({"jobs": {"j1": {"mode": "advise"}}}, [], "advise"),
        ({"jobs": {"j1": {"hang_seconds": 60.0}, "j2": {"mode": "observe"}}}, [], "act"),
        ({"mode": "advise", "jobs": {"j1": {"mode": "act"}}}, [], "advise"),
        ({"groups": LAB}, ["n1", "lab-3"], "advise"),
        ({"groups": LAB}, ["n7"], "advise"),
        ({"groups": LAB}, ["n70"], "act"),
        ({"mode": "observe", "groups": LAB}, ["n7"], "observe"),
    ],
)
def test_a_fault_replaces_the_mode_and_jobs_and_groups_only_restrict_it(settings, nodes, mode):
    guard = ActionLimiter(policy_with(**settings))
    assert guard.mode("node.lost", ["j1"], nodes) == mode
    expected = {"act": ACTIONS, "advise": {"page"}, "observe": set()}[mode]
    assert allowed(guard, nodes=nodes) == expected


def test_an_approval_releases_its_own_incident_only_and_not_in_mode_observe():
    guard = ActionLimiter(policy_with(mode="advise"), approved={"i1"})
    assert allowed(guard) == ACTIONS
    assert allowed(guard, incident="i2") == {"page"}
    assert (
        allowed(ActionLimiter(policy_with(mode="observe"), approved={"i1"}), commanded=True)
        == set()
    )


def test_a_pause_allows_nothing_but_the_snapshot_of_a_fault():
    guard = ActionLimiter(policy_with(), paused=True)
    assert allowed(guard) == {"snapshot"}
    assert allowed(guard, commanded=True) == set()
    assert refusal(guard) == "paused"


@pytest.mark.parametrize("name", ["j1", "n1"])
def test_maintenance_of_a_job_or_node_allows_pages_only(name):
    guard = ActionLimiter(policy_with(), maintenance={name: True, "n2": False})
    assert allowed(guard) == allowed(guard, commanded=True) == {"page"}
    assert refusal(guard) == "maintenance"
    assert allowed(guard, jobs=["j2"], nodes=["n2"]) == ACTIONS


# --- brakes and limits ---


@pytest.mark.parametrize(
    ("state", "word"),
    [
        ({"blind": True}, "brake"),
        ({"hold_until": NOW + 1}, "brake"),
        ({"disruptive_times": [NOW]}, "limit"),
    ],
)
def test_brakes_and_limits_hold_only_drastic_actions_that_no_operator_asked_for(state, word):
    guard = ActionLimiter(policy_with(cluster_actions_per_hour=1), **state)
    assert refusal(guard) == word
    assert allowed(guard) == HARMLESS
    assert allowed(guard, commanded=True) == ACTIONS


def test_the_brake_ends_at_its_time():
    assert allowed(ActionLimiter(policy_with(), hold_until=NOW)) == ACTIONS


@pytest.mark.parametrize(
    ("lost_t", "word"), [(None, None), (NOW - 50.0, "brake"), (NOW - 50.5, None)]
)
def test_the_brake_holds_a_restart_in_place_only_if_nodes_were_lately_lost(lost_t, word):
    policy = policy_with(brake_window_seconds=20.0, brake_hold_seconds=30.0)
    guard = ActionLimiter(policy, hold_until=NOW + 1, node_lost_t=lost_t)
    assert refusal(guard, in_place=True) == word


def test_the_limit_of_a_job_holds_only_its_own_further_restarts_within_the_window():
    guard = ActionLimiter(policy_with(job_restarts_max=2, job_window_seconds=100.0))
    guard.count(["j1"], [], NOW - 50.0)
    assert refusal(guard) is None
    guard.count(["j1"], [], NOW)
    assert allowed(guard) == ACTIONS - {"restart"}
    assert refusal(guard, jobs=["j2"]) is None
    assert refusal(guard, jobs=["j2", "j1"]) == "limit"
    assert refusal(guard, is_amended=True) is None
    assert refusal(guard, now=NOW + 49.5) == "limit"
    assert refusal(guard, now=NOW + 50.0) is None


def test_the_limit_of_the_cluster_counts_the_incidents_of_the_last_hour():
    guard = ActionLimiter(policy_with(cluster_actions_per_hour=2))
    guard.count(["j2", "j3"], ["n2", "n3"], NOW)
    assert refusal(guard) is None
    guard.count([], ["n4"], NOW + 5)
    assert refusal(guard, now=NOW + HOUR - 0.5) == "limit"
    assert refusal(guard, now=NOW + HOUR) is None


def test_drains_do_not_use_up_the_limit_of_restarts_in_place():
    guard = ActionLimiter(policy_with(cluster_actions_per_hour=1))
    guard.count([], ["n2"], NOW, drain=True)
    assert (refusal(guard), refusal(guard, in_place=True)) == ("limit", None)
    guard.count(["j2"], [], NOW + 5)
    assert refusal(guard, now=NOW + 5, in_place=True) == "limit"
    assert refusal(guard, now=NOW + HOUR, in_place=True) == "limit"


def test_a_limit_of_zero_is_no_limit():
    policy = policy_with(
        job_restarts_max=0,
        cluster_actions_per_hour=0,
        rack_actions_per_hour=0,
        switch_actions_per_hour=0,
    )
    guard = ActionLimiter(policy, domains=DomainLimits(FLEET, policy))
    guard.count(["j1"], ["n1"], NOW)
    assert allowed(guard) == ACTIONS


@pytest.mark.parametrize(
    ("setting", "held"),
    [("rack_actions_per_hour", ["n1", "n2"]), ("switch_actions_per_hour", ["n1", "n3", "n4"])],
)
def test_the_limit_of_a_rack_or_switch_holds_its_own_nodes_for_an_hour(setting, held):
    policy = policy_with(**{setting: 2})
    guard = ActionLimiter(policy, domains=DomainLimits(FLEET, policy))

    def held_at(now):
        nodes = ("n1", "n2", "n3", "n4", "n5", "unknown")
        return [node for node in nodes if refusal(guard, nodes=[node], now=now) == "limit"]

    guard.count([], ["n1", "n2", "n5"], NOW)
    assert held_at(NOW) == []
    guard.count([], ["n1", "n5"], NOW + 5)
    guard.domains.set_fleet(FLEET)
    assert held_at(NOW + HOUR - 0.5) == held
    assert held_at(NOW + HOUR) == []


def test_a_high_limit_holds_too():
    policy = policy_with(rack_actions_per_hour=100, lemon_count=100)
    safety = Safety.from_policy(FLEET, policy)
    for _ in range(100):
        assert not safety.domains.refuses(["n2"], NOW) and not safety.is_unfit("n2", NOW)
        safety.domains.count(["n2"], NOW)
        safety.offenders.add("n2", NOW)
    assert safety.domains.refuses(["n2"], NOW) and safety.is_unfit("n2", NOW)


def lost_node(number, fault="node.lost", nodes=("n1",), **changes):
    incident = open_incident(make_vote(fault, incarnation=str(number), **changes), {}, NOW)
    incident.nodes = list(nodes)
    return incident


@pytest.mark.parametrize(("fleet_size", "limit"), [(10, 3), (250, 5)])
def test_the_brake_engages_above_the_larger_of_its_two_limits(fleet_size, limit):
    brake = MassFailureBreaker(policy_with(brake_hold_seconds=45.0), fleet_size)
    holds = [brake.count(lost_node(number), NOW) for number in range(limit + 1)]
    assert holds == [-math.inf] * limit + [NOW + 45.0]


@pytest.mark.parametrize(("seconds", "holds"), [(30.0, True), (30.5, False)])
def test_the_brake_counts_each_incident_once_and_only_within_its_window(seconds, holds):
    brake = MassFailureBreaker(policy_with(brake_nodes=1), 10)
    assert [brake.count(lost_node(1), NOW) for _ in range(2)] == [-math.inf] * 2
    assert (brake.count(lost_node(2), NOW + seconds) > NOW) == holds


@pytest.mark.parametrize(
    ("changes", "counts"),
    [
        ({"response": "restart"}, True),
        ({"response": "drain"}, True),
        ({"response": "page"}, False),
        ({"response": "restart", "culprit": "job"}, False),
        ({"response": "drain", "culprit": "job"}, True),
        ({"response": "drain", "nodes": ()}, False),
    ],
    ids=str,
)
def test_the_brake_counts_only_incidents_that_take_nodes_out(changes, counts):
    brake = MassFailureBreaker(policy_with(brake_nodes=0, brake_nodes_ratio=0.0), 10)
    assert (brake.count(lost_node(1, **changes), NOW) > NOW) == counts


def test_the_brake_forgets_the_oldest_incident_first(monkeypatch):
    monkeypatch.setattr(action_limits, "COUNTED_MAX", 2)
    brake = MassFailureBreaker(policy_with(), 10)
    incidents = [lost_node(number) for number in range(3)]
    for incident in incidents:
        brake.count(incident, NOW)
    assert list(brake.counted) == [incident.id for incident in incidents[1:]]


# --- repeat offenders and approvals ---


@pytest.mark.parametrize(("limit", "is_unfit"), [(0, False), (1, True), (2, True), (3, False)])
def test_a_node_is_unfit_while_it_was_taken_out_too_often(limit, is_unfit):
    safety = Safety.from_policy(FLEET, policy_with(lemon_count=limit, lemon_days=2.0))
    for _ in range(2):
        safety.offenders.add("n1", NOW)
    assert safety.is_unfit("n1", NOW + 2 * DAY - 1) is is_unfit
    assert not safety.is_unfit("n1", NOW + 2 * DAY)
    assert not safety.is_unfit("n2", NOW)


def test_an_approval_expires_once_and_a_repeated_request_does_not_extend_it():
    approvals = Approvals(60.0)
    approvals.request("i1", NOW)
    approvals.request("i1", NOW + 30)
    approvals.request("i2", NOW + 30)
    assert approvals.next_deadline() == NOW + 60
    assert approvals.due(NOW + 59.5) == []
    assert approvals.due(NOW + 60) == ["i1"]
    approvals.request("i1", NOW + 61)
    assert approvals.due(NOW + HOUR) == ["i2"]


@pytest.mark.parametrize(("seconds", "answered"), [(0.0, "unknown"), (60.0, "i1")])
def test_an_approval_that_was_given_or_has_no_time_limit_never_expires(seconds, answered):
    approvals = Approvals(seconds)
    approvals.request("i1", NOW)
    approvals.answered(answered)
    assert (approvals.next_deadline(), approvals.due(NOW + DAY)) == (math.inf, [])


def test_the_oldest_expired_approval_is_forgotten_first(monkeypatch):
    monkeypatch.setattr(action_limits, "EXPIRED_MAX", 2)
    approvals = Approvals(60.0)
    for incident in ("i1", "i2", "i3"):
        approvals.request(incident, NOW)
    approvals.due(NOW + 60)
    assert list(approvals.expired) == ["i2", "i3"]


# --- the next leader ---

BUSY = {
    "restarts": {"j1": [1.0]},
    "disruptive_times": [1.0, 2.0],
    "drains": [2.0],
    "node_lost_t": 3.0,
    "maintenance": {"n1": True},
    "approved": {"i1"},
    "paused": True,
    "blind": True,
    "hold_until": 4.0,
}


@pytest.mark.parametrize("state", [{}, BUSY], ids=["new", "busy"])
def test_the_next_leader_gets_the_whole_guard(state):
    guard = ActionLimiter(policy_with(), **state)
    stored = through_ledger(guard.snapshot())
    assert stored == guard.snapshot()
    successor = ActionLimiter(policy_with())
    successor.restore(stored)
    assert successor == guard


def test_a_brake_that_an_earlier_release_stored_holds_restarts_in_place_too():
    stored = through_ledger(ActionLimiter(policy_with(), hold_until=NOW + 10).snapshot())
    del stored["drains"], stored["node_lost_t"]
    successor = ActionLimiter(policy_with())
    successor.restore(stored)
    assert refusal(successor, in_place=True) == "brake"


def test_the_next_leader_gets_domain_limits_offenders_approvals_and_unfit_spares():
    policy = policy_with(rack_actions_per_hour=1, lemon_count=1, approval_seconds=60.0)
    safety = Safety.from_policy(FLEET, policy)
    safety.domains.count(["n1"], NOW)
    safety.offenders.add("n3", NOW)
    safety.unfit_spares["n5"] = None
    safety.approvals.request("expired", NOW - 60)
    safety.approvals.request("waiting", NOW)
    safety.approvals.due(NOW)
    successor = Safety.from_policy(FLEET, policy)
    successor.restore(through_ledger(safety.snapshot()))
    assert successor.domains.refuses(["n2"], NOW)
    assert [node.node for node in FLEET.nodes if successor.is_unfit(node.node, NOW)] == ["n3", "n5"]
    successor.approvals.request("expired", NOW)
    assert successor.approvals.due(NOW + 60) == ["waiting"]
