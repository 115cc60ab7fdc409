"""Each mode, limit and brake alone: where it begins, and where it ends."""

import msgspec
import pytest
from support.votes import make_vote

from detectors.core.cluster.job_state import JobState
from detectors.core.cluster.state import ClusterState
from detectors.core.leader.council_state import CouncilState, Guard, RecoveryRecord
from detectors.core.leader.modes import mode_of
from detectors.core.leader.orders.action_limits import ActionLimiter
from detectors.core.leader.orders.requests import OrderRequest
from outrider.config.policy import Policy
from outrider.incidents import open_incident
from outrider.model.fleet import Fleet, Job, Node
from outrider.signals import JobOwner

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


class Limiter(ActionLimiter):
    def __init__(self, policy, fleet=FLEET, approved=(), **guard):
        self.known = CouncilState(recovery=RecoveryRecord(guard=Guard(**guard)))
        for incident in approved:
            self.known.orders_of(incident).approval = "given"
        super().__init__(self.known, ClusterState(fleet), policy)


def job(name="j1", uid=None, **owner):
    state = JobState(Job(job=name), NOW)
    state.user, state.owner = uid, JobOwner(**owner)
    return state


def refusal(guard, action="restart", now=NOW, jobs=("j1",), **changes):
    """Return the kind of the refusal; None: the action is allowed."""
    fields = {
        "incident": "i1",
        "fault": "node.lost",
        "nodes": ["n1"],
        "takes_nodes": True,
    } | changes
    request = OrderRequest(action=action, about=jobs[0], jobs=[*map(job, jobs)], **fields)
    return (refused := guard.refusal(request, now)) and refused.kind


def allowed(guard, **changes):
    return {action for action in ACTIONS if refusal(guard, action, **changes) is None}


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
    guard = Limiter(policy_with(**settings))
    assert mode_of(policy_with(**settings), "node.lost", [job()], nodes) == mode
    expected = {"act": ACTIONS, "advise": {"page"}, "observe": {"page"}}[mode]
    assert allowed(guard, nodes=nodes) == expected


def test_an_approval_releases_its_own_incident_only_and_not_in_mode_observe():
    guard = Limiter(policy_with(mode="advise"), approved={"i1"})
    assert allowed(guard) == ACTIONS
    assert allowed(guard, incident="i2") == {"page"}
    observing = Limiter(policy_with(mode="observe"), approved={"i1"})
    assert allowed(observing, is_commanded=True) == {"page"}


@pytest.mark.parametrize(("mode", "expected"), [("observe", set()), ("advise", {"page"})])
def test_a_site_can_turn_off_the_alerts_of_mode_observe_only(mode, expected):
    assert allowed(Limiter(policy_with(mode=mode, notify=False))) == expected


def test_a_pause_allows_nothing_but_the_snapshot_of_a_fault():
    guard = Limiter(policy_with(), paused=True)
    assert allowed(guard) == {"snapshot"}
    assert allowed(guard, is_commanded=True) == set()
    assert refusal(guard) == "paused"


@pytest.mark.parametrize(("name", "passes"), [("j1", {"page"}), ("n1", set())])
def test_maintenance_allows_no_action_and_pages_only_for_a_job(name, passes):
    guard = Limiter(policy_with(), maintenance={name: True})
    assert allowed(guard) == allowed(guard, is_commanded=True) == passes
    assert refusal(guard) == "maintenance"
    assert allowed(guard, jobs=["j2"], nodes=["n2"]) == ACTIONS


# --- brakes and limits ---


@pytest.mark.parametrize(
    ("state", "word"),
    [
        ({"blind": True}, "brake"),
        ({"hold_until": NOW + 1}, "brake"),
        ({"removal_times": [NOW]}, "limit"),
    ],
)
def test_brakes_and_limits_hold_only_drastic_actions_that_no_operator_asked_for(state, word):
    guard = Limiter(policy_with(cluster_actions_per_hour=1), **state)
    assert refusal(guard) == word
    assert allowed(guard) == HARMLESS
    assert allowed(guard, is_commanded=True) == ACTIONS


def test_the_brake_ends_at_its_time():
    assert allowed(Limiter(policy_with(), hold_until=NOW)) == ACTIONS


@pytest.mark.parametrize(
    ("lost_t", "word"), [(None, None), (NOW - 50.0, "brake"), (NOW - 50.5, None)]
)
def test_the_brake_holds_a_restart_in_place_only_if_nodes_were_lately_lost(lost_t, word):
    policy = policy_with(brake_window_seconds=20.0, brake_hold_seconds=30.0)
    guard = Limiter(policy, hold_until=NOW + 1, node_lost_t=lost_t)
    assert refusal(guard, takes_nodes=False) == word


def test_the_limit_of_a_job_holds_only_its_own_further_restarts_within_the_window():
    guard = Limiter(policy_with(job_restarts_max=2, job_window_seconds=100.0))
    guard.known.job("j1").restart_times.append(NOW - 50.0)
    assert refusal(guard) is None
    guard.known.job("j1").restart_times.append(NOW)
    assert allowed(guard) == ACTIONS - {"restart"}
    assert refusal(guard, jobs=["j2"]) is None
    assert refusal(guard, is_amended=True) is None
    assert refusal(guard, now=NOW + 49.5) == "limit"
    assert refusal(guard, now=NOW + 50.0) is None


def test_the_limit_of_the_cluster_counts_the_incidents_of_the_last_hour():
    guard = Limiter(policy_with(cluster_actions_per_hour=2))
    guard.count_removal(["n2", "n3"], NOW)
    assert refusal(guard) is None
    guard.count_removal(["n4"], NOW + 5)
    assert refusal(guard, now=NOW + HOUR - 0.5) == "limit"
    assert refusal(guard, now=NOW + HOUR) is None


def test_no_limit_of_cluster_rack_or_switch_holds_a_restart_that_takes_no_node():
    guard = Limiter(
        policy_with(cluster_actions_per_hour=1, rack_actions_per_hour=1, switch_actions_per_hour=1)
    )
    guard.count_removal(["n1"], NOW)
    assert (refusal(guard), refusal(guard, takes_nodes=False)) == ("limit", None)


def test_a_limit_of_zero_is_no_limit():
    policy = policy_with(
        job_restarts_max=0,
        cluster_actions_per_hour=0,
        rack_actions_per_hour=0,
        switch_actions_per_hour=0,
    )
    guard = Limiter(policy)
    guard.count_removal(["n1"], NOW)
    assert allowed(guard) == ACTIONS


@pytest.mark.parametrize(
    ("setting", "held"),
    [("rack_actions_per_hour", ["n1", "n2"]), ("switch_actions_per_hour", ["n1", "n3", "n4"])],
)
def test_the_limit_of_a_rack_or_switch_holds_its_own_nodes_for_an_hour(setting, held):
    policy = policy_with(**{setting: 2})
    guard = Limiter(policy)

    def held_at(now):
        nodes = ("n1", "n2", "n3", "n4", "n5", "unknown")
        return [node for node in nodes if refusal(guard, nodes=[node], now=now) == "limit"]

    guard.count_removal(["n1", "n2", "n5"], NOW)
    assert held_at(NOW) == []
    guard.count_removal(["n1", "n5"], NOW + 5)
    assert held_at(NOW + HOUR - 0.5) == held
    assert held_at(NOW + HOUR) == []


def test_a_high_limit_holds_too():
    guard = Limiter(
        policy_with(rack_actions_per_hour=100, lemon_count=100, cluster_actions_per_hour=0)
    )
    for _ in range(100):
        assert not refusal(guard)
        guard.count_removal(["n2"], NOW)
    for _ in range(100):
        assert not guard.is_repeat_offender("n2", NOW)
        guard.count_offence("n2", NOW)
    assert refusal(guard) and guard.is_repeat_offender("n2", NOW)


def hold_after_fault(limiter, number, now=NOW):
    limiter.count_fault(
        open_incident(make_vote("node.lost", incarnation=str(number)), {}, NOW), now
    )
    return limiter.guard.hold_until


@pytest.mark.parametrize(("fleet_size", "limit"), [(10, 3), (250, 5)])
def test_the_brake_engages_above_the_larger_of_its_two_limits(fleet_size, limit):
    fleet = Fleet(nodes=tuple(Node(node=f"n{number}") for number in range(fleet_size)))
    limiter = Limiter(policy_with(brake_hold_seconds=45.0), fleet)
    assert [hold_after_fault(limiter, number) for number in range(limit + 1)] == [None] * limit + [
        NOW + 45.0
    ]


@pytest.mark.parametrize(("seconds", "holds"), [(30.0, True), (30.5, False)])
def test_the_brake_counts_each_incident_once_and_only_within_its_window(seconds, holds):
    limiter = Limiter(policy_with(brake_nodes=1))
    assert [hold_after_fault(limiter, 1) for _ in range(2)] == [None] * 2
    assert bool(hold_after_fault(limiter, 2, NOW + seconds)) == holds


@pytest.mark.parametrize(("limit", "is_unfit"), [(0, False), (1, True), (2, True), (3, False)])
def test_a_node_is_unfit_while_it_was_taken_out_too_often(limit, is_unfit):
    limiter = Limiter(policy_with(lemon_count=limit, lemon_days=2.0))
    for _ in range(2):
        limiter.count_offence("n1", NOW)
    assert limiter.is_repeat_offender("n1", NOW + 2 * DAY - 1) is is_unfit
    assert not limiter.is_repeat_offender("n1", NOW + 2 * DAY)
    assert not limiter.is_repeat_offender("n2", NOW)


# --- selected jobs ---


@pytest.mark.parametrize(
    ("selector", "mode"),
    [
        ({"names": ["llm-*"]}, "act"),
        ({"users": ["ada"]}, "act"),
        ({"users": [1001]}, "act"),
        ({"accounts": ["lab"], "partitions": ["gpu", "big"]}, "act"),
        ({"accounts": ["lab"], "partitions": ["big"]}, "observe"),
        ({"namespaces": ["*"]}, "observe"),
    ],
)
def test_a_job_is_selected_if_it_matches_every_list(selector, mode):
    policy = policy_with(mode="observe", selected_jobs=[{"mode": "act"} | selector])
    llm = job("llm-7b", 1001, user="ada", account="lab", partition="gpu")
    assert mode_of(policy, "node.lost", [llm]) == mode
    assert mode_of(policy, "node.lost", hit_jobs=[llm]) == mode
    assert mode_of(policy, "node.lost", [llm, job()]) == mode_of(policy, "node.lost") == "observe"
