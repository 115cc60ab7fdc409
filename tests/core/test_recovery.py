"""From a confirmed incident to its actions, and what `Recovery` remembers of them."""

import json
import math
from operator import attrgetter

import pytest
from msgspec.structs import replace
from support.votes import make_vote

from detectors.core.node_service import NodeCheck
from detectors.core.recovery import (
    NewestRestart,
    OrderedAction,
    Recovery,
    affected_jobs,
    dead_ranks,
    is_pending,
)
from detectors.core.restart_plans import RestartPlan
from detectors.core.scheduler_view import SchedulerView, SchedulerViews
from detectors.core.state import ClusterState
from outrider.config.policy import FaultRule, Policy, ScopeRule
from outrider.fleet import Fleet, Job, Node
from outrider.incidents import (
    ActionResult,
    CrashLoop,
    NodeTarget,
    OperatorEvent,
    PageTarget,
    Replace,
    RestartTarget,
    ResultDetail,
    Resume,
    SnapshotTarget,
    State,
    open_incident,
)
from outrider.protocol.wire import RerunPlan
from outrider.recovery.failure_record import FailureRecord, NodeFailure
from outrider.signals import Subject

NOW = 100.0
NODES = ("n1", "n2", "n3", "n4", "idle", "own", "s1", "s2")
RESTART = ["snapshot", "quarantine", "restart"]


class Site:
    """The job j1 in its second attempt on n1 (two ranks), n2 and n3, and j2 on n1 and n4."""

    def __init__(
        self, spares=("s1", "s2"), own_spares=(), launcher=False, fence=10, more_jobs=(), **policy
    ):
        slots = (("n1", 0), ("n1", 1), ("n2", 0), ("n3", 0))
        self.fleet = Fleet(
            nodes=tuple(Node(node=name, rack=f"rack-{name}") for name in NODES),
            jobs=(
                Job(job="j1", slots=slots, attempt=2, spares=own_spares, launcher=launcher),
                Job(job="j2", slots=(("n1", 2), ("n4", 0)), attempt=2),
                *more_jobs,
            ),
            spares=spares,
        )
        self.cluster = ClusterState(self.fleet)
        self.job = self.cluster.jobs["j1"]
        self.policy = Policy(**{"mode": "act"} | policy)
        self.recovery = Recovery(self.fleet, self.policy, self.cluster, fence)
        self.incidents = {}

    def act(self, cause, now=NOW, suspected=(), **options):
        self.incidents[cause.id] = cause
        return self.recovery.act(cause, set(suspected), now, self.incidents, **options)

    def release(self, node, now=NOW, reason=""):
        event = OperatorEvent(kind="release", target=node, who="ada", reason=reason)
        return self.recovery.release(event, self.incidents, now)

    def end_restart(self, action, outcome, now=NOW, **detail):
        result = ActionResult(
            decision_id=action.decision_id, outcome=outcome, detail=ResultDetail(**detail)
        )
        self.recovery.restart_ended(action.job, result, now)

    def why_refused(self, cause, now=NOW):
        return self.recovery.why_refused(cause, self.job, RestartPlan((), "newest"), now)

    @property
    def newest(self):
        return self.recovery.newest_restart(self.job)


def incident(fault="job.hang", response="restart", *, nodes=(), jobs=("j1",), tag="", **details):
    subject = Subject(node=nodes[0]) if nodes else Subject(job="j1")
    vote = make_vote(fault, subject, tag, culprit="node" if nodes else "job", response=response)
    opened = open_incident(vote, {}, NOW)
    opened.move(State.CONFIRMED, NOW)
    opened.confirmed_t = NOW
    opened.nodes = list(nodes)
    opened.jobs = dict.fromkeys(jobs, 2)
    opened.details = replace(opened.details, **details)
    return opened


def on_nodes(fault, response, nodes, **options):
    users = {"j1": {"n1", "n2", "n3"}, "j2": {"n1", "n4"}}
    jobs = [job for job, used in users.items() if used.intersection(nodes)]
    return incident(fault, response, nodes=nodes, jobs=jobs, **options)


def lost(*nodes, **options):
    return on_nodes("node.lost", "restart", nodes, **options)


def hot(*nodes, **options):
    return on_nodes("gpu.thermal", "drain", nodes, **options)


def lost_rack(*members):
    return on_nodes("domain.lost", "restart", members, members=list(members))


def command(**details):
    opened = incident("job.planned_stop", **details)
    opened.reason_code = "command"
    return opened


def names(actions):
    return [action.action for action in actions]


def refusals(actions):
    """Return the first word of each refusal; None for an order."""
    return [action.refused and action.refused.split()[0].rstrip(":") for action in actions]


def moves(action):
    return {move.from_: move.to for move in action.replace}


# --- which jobs and ranks an incident touches ---


def test_an_incident_affects_only_known_jobs_that_have_not_ended():
    site = Site()
    cause = incident(jobs=("j2", "unknown", "j1"))
    assert [state.name for state in affected_jobs(cause, site.cluster)] == ["j1", "j2"]
    site.job.ended = True
    assert [state.name for state in affected_jobs(cause, site.cluster)] == ["j2"]


def test_a_later_attempt_is_affected_only_while_it_runs_on_the_faulty_node():
    site = Site()
    site.job.begin(3, NOW)
    assert affected_jobs(lost("n2"), site.cluster) == [site.job]
    assert affected_jobs(incident("node.lost", nodes=["idle"]), site.cluster) == []


def test_ranks_are_dead_if_they_were_reported_have_exited_or_lost_their_host():
    job = Site().job
    assert dead_ranks(lost("n1", "n4"), job) == {0, 1}
    assert dead_ranks(hot("n1"), job) == set()
    job.exits[3] = (1, NOW)
    assert dead_ranks(hot("n1", dead_ranks={"j1": [1], "j2": [0]}), job) == {1, 3}


# --- the actions of each response ---


def test_a_lost_node_leads_to_a_snapshot_a_quarantine_and_a_restart_on_a_spare():
    site = Site()
    site.job.launch = "77"
    site.job.user = 1001
    cause = lost("n2")
    actions = site.act(cause)
    assert names(actions) == RESTART
    assert [action.target for action in actions] == [
        SnapshotTarget(job="j1", attempt=2, ranks=(0, 1, 3)),
        NodeTarget(node="n2"),
        RestartTarget(
            job="j1",
            attempt=2,
            launch="77",
            user=1001,
            replace=(Replace(slot=2, from_="n2", to="s1"),),
        ),
    ]
    assert [action.deadline_seconds for action in actions] == [5.0, 60.0, 60.0]
    for action in actions:
        assert (action.t, action.incident, action.reason) == (NOW, cause.id, cause.explanation)
        assert action.refused is None and action.dry_run is False


def test_orders_are_remembered_with_their_incident():
    site = Site()
    site.recovery.nodes.schedulers = SchedulerViews([SchedulerView(idle=("own", "idle"))])
    cause = lost("n2")
    actions = site.act(cause)
    ids = [action.decision_id for action in actions]
    assert cause.actions == list(site.recovery.actions) == ids
    assert (cause.restarted, cause.held_back) == ({"j1": 2}, False)
    assert site.recovery.quarantined == {"n2": cause.id}
    assert site.recovery.spares.claimed == {"s1": cause.id}
    assert [action.to_json() for action in site.recovery.actions.values()] == [
        [ids[0], cause.id, "snapshot", {}, NOW, 11],
        [ids[1], cause.id, "quarantine", {"node": "n2"}, NOW, 12],
        [
            ids[2],
            cause.id,
            "restart",
            {"job": "j1", "replace": ({"slot": 2, "from": "n2", "to": "s1"},)},
            NOW,
            13,
        ],
    ]
    assert site.newest == NewestRestart(
        attempt=2,
        incident=cause.id,
        decided_t=NOW,
        decision_id=ids[2],
        causes=(cause.id,),
        offered=("idle", "own"),
    )


def test_a_restart_carries_the_rerun_the_placement_and_the_tested_spares_of_its_plan():
    site = Site(launcher=True)
    site.recovery.nodes.checks["s2"] = NodeCheck(result="passed")
    rerun = RerunPlan(first=5, last=6, earliest=0, node="n2")
    [restart] = site.act(incident(replay=rerun))
    target = restart.target
    assert (target.replay, target.checked) == (rerun, ("s2",))
    assert (target.resume, target.placement.moves) == (Resume(rule="last_good"), {"n2": "s2"})


@pytest.mark.parametrize(
    ("fault", "response", "expected"),
    [
        ("job.hang", "restart", ["snapshot", "restart"]),
        ("job.loss_nan", "restart", ["restart"]),
        ("job.hang", "page", ["page", "snapshot"]),
        ("job.oom", "page", ["page"]),
        ("job.loss_nan", "page", ["page"]),
        ("job.hang", "drain", ["page"]),
        ("domain.lost", "restart", ["page", "snapshot"]),
        ("domain.lost", "watch", []),
        ("job.hang", "ignore", []),
    ],
)
def test_the_actions_follow_from_the_response_and_the_state_of_training(fault, response, expected):
    assert names(Site().act(incident(fault, response))) == expected


def test_a_lost_node_without_a_job_is_only_quarantined():
    assert names(Site().act(lost("idle"))) == ["quarantine"]


def test_a_restart_with_neither_a_job_nor_a_node_pages():
    assert names(Site().act(incident(jobs=()))) == ["page"]


def test_a_drain_leaves_the_jobs_running():
    site = Site()
    cause = hot("n2", "n3")
    assert [(action.action, action.node) for action in site.act(cause)] == [
        ("drain", "n2"),
        ("drain", "n3"),
    ]
    assert site.recovery.nodes.drained == {"n2": cause.id, "n3": cause.id}
    assert site.recovery.quarantined == site.recovery.restarts == {}


def test_a_lost_agent_is_reported_and_restarted_and_its_node_stays_in_service():
    site = Site()
    page, restart = site.act(on_nodes("agent.lost", "page", ["n2"]))
    assert page.target == PageTarget(fault="agent.lost", subject=Subject(node="n2"))
    assert (restart.action, restart.node, restart.after) == ("agent_restart", "n2", ())
    assert site.recovery.nodes.out_of_service(NODES) == set()
    assert (page.fence, restart.fence) == (10, 10)


def test_only_the_first_incident_of_an_outage_pages():
    assert names(Site().act(incident(response="page", outage="first"))) == ["snapshot"]


def test_a_job_that_a_restart_cannot_help_is_saved_and_reported_while_the_other_restarts():
    actions = Site().act(lost("n1"), waiting=["j1"])
    assert names(actions) == ["snapshot", *RESTART, "page"]
    assert (actions[3].job, actions[4].after) == ("j2", ())


def test_a_requested_snapshot_has_all_ranks_and_a_fence_of_its_own():
    site = Site()
    cause = command()
    action = site.recovery.save(cause, site.job, NOW)
    assert action.target == SnapshotTarget(job="j1", attempt=2, ranks=(0, 1, 2, 3))
    assert (action.t, action.after, action.refused) == (NOW, (), None)
    assert action.fence == cause.fence == site.recovery.fence == 11
    assert cause.actions == [action.decision_id]


@pytest.mark.parametrize("is_requested", [False, True])
def test_after_eight_snapshots_in_a_minute_only_a_job_that_restarts_is_saved(is_requested):
    site = Site()
    for number in range(8):
        if is_requested:
            site.recovery.save(command(), site.job, NOW)
        else:
            assert "snapshot" in names(site.act(incident(response="page", tag=str(number))))
    assert names(site.act(incident(response="page"))) == ["page"]
    site.recovery.limiter.blind = True
    assert names(site.act(incident())) == ["restart"]
    site.recovery.limiter.blind = False
    assert names(site.act(incident())) == ["snapshot", "restart"]


# --- fences and the order of actions ---


def test_each_action_has_a_new_fence_and_waits_for_those_before_it_but_not_for_a_restart():
    site = Site()
    cause = lost("n1")
    actions = site.act(cause)
    ids = [action.decision_id for action in actions]
    assert names(actions) == ["snapshot", *RESTART, "restart"]
    assert [action.fence for action in actions] == [11, 12, 13, 14, 15]
    assert cause.fence == site.recovery.fence == 15
    assert [list(action.after) for action in actions] == [[], ids[:1], ids[:2], ids[:3], ids[:3]]


@pytest.mark.parametrize(
    ("launcher", "nodes", "waits"),
    [(True, ["n2"], False), (False, ["n2"], True), (True, ["n2", "n3"], True), (True, [], True)],
)
def test_only_a_move_within_the_allocation_does_not_wait_for_a_quarantine(launcher, nodes, waits):
    site = Site(own_spares=("own",), launcher=launcher)
    snapshot, quarantine, *_, restart = site.act(incident("node.lost", nodes=nodes or ["idle"]))
    assert snapshot.decision_id in restart.after
    assert (quarantine.decision_id in restart.after) == waits


def test_an_action_does_not_wait_for_one_that_was_refused():
    actions = Site(jobs={"j1": ScopeRule(mode="observe")}).act(lost("n1"))
    assert refusals(actions) == ["mode", None, "mode", "mode", None]
    assert actions[-1].after == (actions[1].decision_id,)


def test_decision_ids_are_the_same_at_every_leader_and_differ_for_every_decision():
    def ids(fence=10, tag=""):
        site = Site(fence=fence)
        actions = site.act(on_nodes("agent.lost", "page", ["n2", "n3"], tag=tag))
        return [action.decision_id for action in actions]

    assert ids() == ids()
    assert len({*ids(), *ids(fence=11), *ids(tag="later")}) == 9
    orders = [Site().act(on_nodes("node.lost", kind, ["idle"]))[0] for kind in ("drain", "restart")]
    assert orders[0].decision_id != orders[1].decision_id


@pytest.mark.parametrize(
    ("seen", "fence"), [(9, 10), (11, 11), (10_000_010, 10_000_010), (10_000_011, 10)]
)
def test_the_fence_follows_that_of_launchers_unless_it_is_lower_or_absurdly_high(seen, fence):
    recovery = Site().recovery
    recovery.follow_fence(seen)
    assert recovery.fence == fence


# --- repeated and amended orders ---


def test_an_incident_orders_the_same_restart_once():
    site = Site()
    cause = incident()
    site.act(cause)
    assert site.act(cause) == []
    assert names(site.act(incident(tag="another"))) == ["snapshot", "restart"]


def test_an_incident_orders_its_restart_again_if_the_spare_has_become_suspected():
    site = Site()
    cause = lost("n2")
    site.act(cause)
    assert "restart" not in names(site.act(cause))
    assert moves(site.act(cause, suspected=["s1"])[-1]) == {"n2": "s2"}


def test_a_second_fault_amends_the_restart_and_is_no_further_one():
    site = Site(job_restarts_max=1)
    first = lost("n2")
    second = lost("n3")
    site.act(first)
    snapshot, _, restart = site.act(second, NOW + 1)
    assert snapshot.target.ranks == (0, 1)
    assert (moves(restart), restart.refused) == ({"n2": "s1", "n3": "s2"}, None)
    assert site.recovery.spares.claimed == {"s1": first.id, "s2": second.id}
    assert site.recovery.limiter.restarts == {"j1": [NOW]}
    assert site.recovery.limiter.disruptive_times == [NOW, NOW + 1]
    assert site.recovery.earlier_causes(site.job, site.incidents) == [first, second]
    assert site.recovery.earlier_causes(site.job, {second.id: second}) == [second]


def test_the_next_attempt_has_no_restart_and_no_causes_from_the_one_before():
    site = Site()
    site.act(incident())
    site.job.begin(3, NOW)
    assert site.newest is None
    assert site.recovery.earlier_causes(site.job, site.incidents) == []
    cause = lost("n2")
    site.act(cause)
    assert site.newest.causes == (cause.id,)


def test_the_ranks_of_another_jobs_incident_are_not_left_out_of_a_snapshot():
    site = Site()
    assert site.act(lost("n4"), only=site.job)[0].target.ranks == (0, 1, 2, 3)


@pytest.mark.parametrize(
    ("outcome", "again"), [(None, False), ("done", False), ("failed", True), ("timed_out", True)]
)
def test_a_repeated_order_is_not_counted_and_repeats_only_a_missed_snapshot(outcome, again):
    site = Site()
    cause = lost("n1")
    site.act(cause)
    cause.details.results = outcome and {"snapshot": outcome}
    actions = site.act(cause, NOW + 1, only=site.job)
    assert names(actions) == ["snapshot"] * again + ["restart"]
    assert actions[-1].job == "j1"
    assert site.recovery.limiter.disruptive_times == [NOW]


def test_a_first_order_for_one_job_is_complete_and_counted():
    site = Site()
    assert names(site.act(lost("n1"), only=site.job)) == RESTART
    assert site.recovery.limiter.restarts == {"j1": [NOW]}


def test_a_released_node_is_not_quarantined_again_by_the_same_incident():
    assert names(Site().act(lost("n2", released=["n2"]))) == ["snapshot", "restart"]


@pytest.mark.parametrize(
    ("outcome", "stays"), [(None, True), ("done", True), ("failed", False), ("timed_out", False)]
)
def test_a_refusal_replaces_a_failed_order_but_not_one_under_way(outcome, stays):
    site = Site()
    first = incident()
    order = site.act(first)[-1]
    if outcome:
        site.end_restart(order, outcome)
    site.recovery.limiter.paused = True
    refusal = site.act(lost("n2"))[-1]
    assert site.newest.decision_id == (order if stays else refusal).decision_id
    assert site.newest.causes == (first.id,)


def test_a_newer_refusal_replaces_an_older_one():
    site = Site(mode="observe")
    site.act(incident())
    refusal = site.act(lost("n2"))[-1]
    assert (site.newest.decision_id, site.newest.causes) == (refusal.decision_id, ())


# --- refusals and limits ---


def test_refused_actions_are_returned_and_change_nothing():
    site = Site(mode="observe")
    cause = lost("n2")
    cause.held_back = False
    actions = site.act(cause)
    recovery = site.recovery
    assert refusals(actions) == ["mode"] * 3 and all(action.dry_run for action in actions)
    assert (cause.actions, cause.restarted, cause.held_back) == ([], {}, True)
    assert recovery.actions == recovery.quarantined == recovery.spares.claimed == {}
    assert recovery.held == recovery.safety.approvals.deadlines == {}
    assert recovery.limiter.disruptive_times == []
    assert site.newest.refused == actions[-1].refused


def test_the_mode_of_a_fault_a_job_or_a_node_applies_to_the_actions_on_it():
    def observed(node):
        return Site(groups={"lab": ScopeRule(mode="observe", nodes=(node,))})

    assert refusals(observed("n2").act(lost("n2"))) == ["mode"] * 3
    assert refusals(observed("s1").act(lost("n2"))) == [None, None, "mode"]
    site = Site(jobs={"j1": ScopeRule(mode="observe")})
    assert refusals(site.act(incident("job.oom", "page"))) == ["mode"]
    site = Site(faults={"node.lost": FaultRule(mode="observe")})
    assert refusals(site.act(lost("n2"))) == ["mode"] * 3


def test_advised_actions_wait_for_an_approval_until_its_time_is_over():
    site = Site(mode="advise", approval_seconds=50.0)
    cause = lost("n2")
    assert all(action.needs_approval for action in site.act(cause))
    assert site.recovery.safety.approvals.due(NOW + 49) == []
    assert site.recovery.safety.approvals.due(NOW + 50) == [cause.id]
    assert refusals(site.act(cause)) == ["approval"] * 3
    site.recovery.limiter.approved.add(cause.id)
    assert refusals(site.act(cause)) == [None] * 3


def test_the_limit_of_a_job_refuses_its_next_restart_but_not_an_operators():
    site = Site(job_restarts_max=1)
    assert site.why_refused(incident()) is None
    site.act(incident())
    site.job.begin(3, NOW)
    assert site.why_refused(incident()).startswith("limit")
    assert site.why_refused(command()) is None
    assert site.why_refused(incident(), NOW + 3600) is None


def test_a_refused_restart_is_not_counted_although_its_quarantine_was_ordered():
    site = Site(groups={"lab": ScopeRule(mode="observe", nodes=("s1",))})
    site.act(lost("n2"))
    assert not any(site.recovery.limiter.restarts.values())


def test_pages_and_snapshots_count_towards_no_limit():
    site = Site()
    site.act(incident(response="page"))
    assert site.recovery.limiter.disruptive_times == []


def test_actions_count_towards_the_limit_of_their_rack():
    site = Site(rack_actions_per_hour=1)
    site.act(hot("n2"))
    assert refusals(site.act(hot("n2", tag="again")) + site.act(hot("n3"))) == ["limit", None]


def test_drains_that_use_up_the_limit_of_the_cluster_do_not_block_a_restart_in_place():
    site = Site(cluster_actions_per_hour=1)
    site.act(hot("idle"))
    assert refusals(site.act(hot("n4"))) == ["limit"]
    assert refusals(site.act(lost("n2"))) == [None, "limit", "limit"]
    assert refusals(site.act(incident())) == [None, None]
    assert refusals(site.act(incident(jobs=["j2"], tag="j2"))) == [None, "limit"]


@pytest.mark.parametrize(("fault", "refusal"), [(lost, "brake"), (hot, None)])
def test_the_breaker_holds_a_restart_in_place_only_if_nodes_were_lost(fault, refusal):
    site = Site(brake_nodes=1)
    assert refusals(site.act(fault("idle"))) == [None]
    assert refusals(site.act(fault("own"))) == ["brake"]
    assert refusals(site.act(incident(), NOW + 29)) == [None, refusal]


def test_a_lost_node_counts_as_lost_only_when_its_incident_first_acts():
    site = Site()
    cause = lost("idle")
    site.act(cause)
    site.act(cause, NOW + 1)
    assert site.recovery.limiter.node_lost_t == NOW


@pytest.mark.parametrize("fault", [lost, hot])
def test_the_reason_for_removing_a_node_again_says_how_often_that_was(fault):
    site = Site()
    for times in (1, 2, 3):
        cause = fault("idle", tag=str(times))
        [action] = site.act(cause)
        assert action.reason.startswith(cause.explanation)
        assert (f"{times} times" in action.reason) == (times > 1)
        site.release("idle")
    assert "idle" in site.recovery.nodes.unfit(NODES, NOW)


def test_a_quarantine_that_its_incident_orders_again_counts_once():
    site = Site()
    cause = lost("idle")
    site.act(cause)
    assert site.act(cause)[0].reason == cause.explanation
    assert site.recovery.safety.offenders.count("idle", NOW) == 1


# --- spares ---


def test_jobs_that_shared_a_node_share_a_spare_of_the_site_but_not_of_an_allocation():
    assert [*map(moves, Site().act(lost("n1"))[-2:])] == [{"n1": "s1"}, {"n1": "s1"}]
    site = Site(own_spares=("own",))
    assert [*map(moves, site.act(lost("n1"))[-2:])] == [{"n1": "own"}, {"n1": "s1"}]
    assert list(site.recovery.spares.claimed) == ["s1"]


def test_jobs_of_one_incident_get_different_spares_for_different_nodes():
    site = Site(more_jobs=[Job(job="j3", slots=(("idle", 0),), attempt=2)])
    cause = incident("node.lost", nodes=["n2", "n4", "idle"], jobs=["j1", "j2", "j3"])
    assert [*map(moves, site.act(cause)[-3:])] == [{"n2": "s1"}, {"n4": "s2"}, {"idle": None}]


def test_a_restart_leaves_a_node_that_has_lately_failed_first_twice():
    site = Site()
    failures = [NodeFailure("n3", NOW, 10.0)] * 2
    site.recovery.planner.records["j1"] = FailureRecord(failures=failures)
    assert moves(site.act(incident())[-1]) == {"n3": "s1"}


@pytest.mark.parametrize(("own_spares", "kept"), [((), "s2"), (("own",), "s1")])
def test_an_amended_restart_frees_only_the_spare_of_the_node_that_is_back(own_spares, kept):
    site = Site(own_spares=own_spares)
    cause = lost("n2", "n3")
    site.act(cause)
    site.release("n2")
    assert moves(site.act(cause)[-1]) == {"n3": kept}
    assert list(site.recovery.spares.claimed) == [kept]


def test_a_spare_is_free_again_once_no_order_moves_a_slot_to_it():
    site = Site()
    cause = lost("n1")
    site.act(cause)
    site.release("n1")
    for job, claimed in (("j1", ["s1"]), ("j2", [])):
        assert moves(site.act(cause, only=site.cluster.jobs[job])[-1]) == {}
        assert list(site.recovery.spares.claimed) == claimed


def test_the_possible_spares_are_those_of_the_site_of_the_job_and_of_its_order():
    site = Site(spares=("s1",), own_spares=("own",))
    site.recovery.spares.claimed["s2"] = "earlier"
    ordered = (Replace(slot=2, from_="n2", to="idle"), Replace(slot=3, from_="n3"))
    site.recovery.planner.replaced["j1"] = (2, ordered)
    assert site.recovery.possible_spares(incident()) == {"s1", "s2", "own", "idle"}
    assert site.recovery.possible_spares(incident(jobs=["j2", "unknown"])) == {"s1", "s2"}


def test_faulty_suspected_and_drained_nodes_are_unfit_as_spares():
    site = Site()
    site.act(hot("s1"))
    cause = lost("n2", "n3", released=["n3"])
    assert site.recovery.unfit(cause, {"idle"}, NOW) == {"n2", "idle", "s1"}


def test_a_spare_that_was_removed_too_often_is_not_used_until_that_is_long_ago():
    site = Site(spares=("s1",), lemon_count=1, lemon_days=1.0)
    site.act(hot("s1"))
    site.release("s1")
    assert site.recovery.missing_spares(hot("n2"), set(), NOW) == (1, 0)
    assert site.recovery.missing_spares(hot("n2"), set(), NOW + 86_400) is None
    assert refusals(site.act(hot("n4"))) == ["limit"]
    assert moves(site.act(lost("n2"))[-1]) == {"n2": None}
    rack = lost_rack("n3")
    site.recovery.limit_to_spares(rack, set(), NOW)
    assert rack.response == "page"


@pytest.mark.parametrize(
    ("unfit", "rejected"), [(None, ["s1", "s2"]), (["s2", "idle", None], ["s2"]), ([], [])]
)
def test_spares_that_failed_their_check_are_set_aside_and_no_longer_claimed(unfit, rejected):
    site = Site()
    restart = site.act(lost("n1", "n2", "n3"), only=site.job)[-1]
    for _ in range(2):
        site.recovery.reject_spares(site.recovery.actions[restart.decision_id], unfit)
        assert sorted(site.recovery.nodes.unfit(["s1", "s2", "idle"], NOW)) == rejected
        assert site.recovery.spares.claimed.keys() == {"s1", "s2"}.difference(rejected)


@pytest.mark.parametrize(
    ("options", "node", "is_refused"),
    [
        ({}, "n4", True),
        ({}, "idle", False),
        ({"drain_needs_spare": False}, "n4", False),
        ({"spares": ()}, "n4", False),
        ({"spares": ("s1", "s2")}, "n4", False),
    ],
)
def test_a_working_node_with_a_job_is_not_drained_while_no_spare_is_free(options, node, is_refused):
    site = Site(**{"spares": ("s1",)} | options)
    site.act(lost("n2"))
    cause = hot(node)
    cause.held_back = not is_refused
    [drain] = site.act(cause)
    assert cause.held_back == is_refused
    assert refusals([drain]) == ["limit" if is_refused else None]
    assert cause.details.short_of_spares == drain.refused
    assert not is_refused or node in drain.refused


def test_a_drain_that_is_refused_for_another_reason_does_not_wait_for_a_spare():
    site = Site(spares=("s1",))
    site.act(lost("n2"))
    site.recovery.limiter.paused = True
    cause = hot("n4")
    assert refusals(site.act(cause)) == ["paused"]
    assert cause.details.short_of_spares is None


def test_a_drain_needs_a_spare_besides_those_of_the_drains_before_it():
    missing = Site().recovery.missing_spares
    assert missing(hot("n2"), {"s1"}, NOW) is None
    assert missing(hot("n2"), set(), NOW, 1) is None
    assert missing(hot("n2"), set(), NOW, 2) == (3, 2)


def test_a_lost_rack_needs_a_spare_for_each_node_that_has_none_yet():
    site = Site(own_spares=("own",))
    rack = lost_rack("n1", "n2", "n3")
    assert site.recovery.missing_spares(rack, set(), NOW) is None
    assert site.recovery.missing_spares(rack, {"own"}, NOW) == (3, 2)
    site.act(lost("n2"), suspected=["own"])
    assert site.recovery.missing_spares(rack, {"own"}, NOW) == (2, 1)


def test_a_lost_rack_pages_while_spares_are_missing_and_restarts_once_they_are_free():
    site = Site()
    rack = lost_rack("n2", "n3")
    site.recovery.limit_to_spares(rack, {"s1"}, NOW)
    assert rack.response == "page"
    assert rack.explanation.startswith("silent") and "2 nodes" in rack.explanation
    actions = site.act(rack)
    assert names(actions) == ["page", "snapshot", "restart"]
    assert refusals(actions) == [None, None, "limit"]
    assert actions[-1].target == RestartTarget(job="j1", attempt=2)
    site.recovery.limit_to_spares(rack, set(), NOW)
    assert (rack.response, rack.details.short_of_spares) == ("restart", None)
    assert moves(site.act(rack)[-1]) == {"n2": "s1", "n3": "s2"}


@pytest.mark.parametrize(
    ("fault", "response", "members"),
    [
        ("node.lost", "restart", ["n2"]),
        ("domain.lost", "restart", []),
        ("domain.lost", "watch", ["n2"]),
    ],
)
def test_missing_spares_change_no_response_but_the_restart_of_a_rack(fault, response, members):
    cause = incident(fault, members=members)
    cause.response = response
    Site(spares=()).recovery.limit_to_spares(cause, set(), NOW)
    assert (cause.response, cause.details.short_of_spares) == (response, None)


def test_a_new_fleet_brings_its_spares_racks_and_size_and_keeps_the_claims():
    site = Site(rack_actions_per_hour=1, brake_nodes=1, brake_nodes_ratio=0.1)
    site.act(lost("n2"))
    nodes = tuple(Node(node=name, rack="new") for name in (*NODES, *map(str, range(22))))
    site.recovery.set_fleet(replace(site.fleet, nodes=nodes, spares=("s1", "idle")))
    assert site.recovery.nodes.free_spares(set()) == ["idle"]
    assert refusals(site.act(hot("n3")) + site.act(hot("n4"))) == [None, "limit"]


# --- crash loops ---


def fail(site, attempt, jobs=("j1",)):
    site.job.begin(attempt, NOW)
    cause = incident(jobs=jobs, tag=str(attempt))
    cause.jobs["j1"] = attempt
    return cause, site.act(cause)


def test_a_job_in_a_crash_loop_is_reported_and_not_restarted_while_another_is():
    site = Site(crash_loop_attempts=1)
    site.recovery.snapshot_committed("j1", 40)
    assert [fail(site, attempt)[1][-1].action for attempt in (2, 3)] == ["restart"] * 2
    cause, actions = fail(site, 4, jobs=("j1", "j2"))
    assert [(action.action, action.job) for action in actions[2:]] == [
        ("restart", "j2"),
        ("page", None),
    ]
    assert cause.details.crash_loop == CrashLoop(job="j1", failures=3, committed=40)
    assert site.newest.refused.startswith("crash_loop")
    assert (site.newest.incident, site.newest.decided_t) == (cause.id, NOW)


def test_a_newer_snapshot_ends_a_series_of_failures():
    site = Site()
    assert site.recovery.snapshot_committed("j1", 40) is False
    for _ in range(2):
        assert site.recovery.count_failure(site.job, NOW).failures == 1
    assert site.recovery.snapshot_committed("j1", 40) is False
    assert site.recovery.snapshot_committed("j1", 41) is True
    assert site.recovery.planner.failure_count("j1") == 0


def test_snapshots_of_unknown_jobs_cannot_crowd_out_those_of_known_ones():
    recovery = Site().recovery
    for number in range(1025):
        assert recovery.snapshot_committed(f"unknown{number}", 1) is False
    assert len(recovery.planner.failures) == 1024
    for job in ("j1", "unknown0"):
        recovery.snapshot_committed(job, 7)
        assert recovery.planner.failures[job].committed == 7


@pytest.mark.parametrize(
    ("reported", "seconds", "failures"), [(False, 3600, 1), (False, 3599, 2), (True, 3600, 2)]
)
def test_an_hour_of_running_is_progress_for_a_job_that_reports_none(reported, seconds, failures):
    site = Site()
    fail(site, 2)
    site.job.begin(3, NOW)
    site.job.reported = reported
    assert site.recovery.count_failure(site.job, NOW + seconds).failures == failures


@pytest.mark.parametrize(
    ("attempt", "ended", "failures"), [(3, False, 1), (2, False, 2), (3, True, 2)]
)
def test_ten_minutes_of_steps_in_the_running_attempt_are_progress(attempt, ended, failures):
    site = Site()
    fail(site, 2)
    site.job.begin(3, NOW)
    site.job.ended = ended
    for step in (0, 600):
        site.recovery.record_progress({"unknown": (1, step), "j1": (attempt, step)}, NOW + step)
    assert site.recovery.count_failure(site.job, NOW + 600).failures == failures


def test_only_the_steps_of_running_jobs_are_kept():
    site = Site()
    site.recovery.record_progress({"unknown": (2, 5), "j1": (2, 5), "j2": (1, 5)}, NOW)
    assert list(site.recovery.planner.failures) == ["j1"]


def test_nothing_stays_of_a_job_that_is_forgotten():
    site = Site()
    planner = site.recovery.planner
    site.end_restart(site.act(lost("n2"))[-1], "failed", reason_code="no_spare")
    planner.records["j1"] = FailureRecord()
    assert [site.recovery.forget(job) for job in ("j2", "j1", "j1")] == [False, True, False]
    assert planner.failures == planner.replaced == planner.records == planner.lacks_nodes == {}
    assert site.newest is None


# --- the outcome of a restart ---


@pytest.mark.parametrize(
    ("detail", "error", "error_code", "lacks_nodes"),
    [
        ({}, "", "", {}),
        ({"reason_code": "pending"}, "pending", "pending", {}),
        ({"reason_code": "no_spare", "error": "none idle"}, "none idle", "no_spare", {"j1": 2}),
    ],
)
def test_a_failed_restart_keeps_its_error(detail, error, error_code, lacks_nodes):
    site = Site()
    site.end_restart(site.act(incident())[-1], "failed", NOW + 7, **detail)
    assert (site.newest.outcome, site.newest.outcome_t) == ("failed", NOW + 7)
    assert (site.newest.error, site.newest.error_code) == (error, error_code)
    assert site.recovery.planner.lacks_nodes == lacks_nodes


def test_the_outcome_of_a_replaced_or_forgotten_order_is_ignored():
    site = Site()
    first = site.act(lost("n2"))[-1]
    site.act(lost("n3"))
    site.end_restart(first, "failed")
    assert site.newest.outcome is None
    site.recovery.forget("j1")
    site.end_restart(first, "failed")
    assert site.newest is None


@pytest.mark.parametrize(
    ("outcome", "outcome_t", "due_t"),
    [(None, 0.0, 880.0), ("done", 130.0, 310.0), ("done", 0.0, 280.0)],
)
def test_a_restart_has_three_deadlines_from_its_outcome_to_take_effect(outcome, outcome_t, due_t):
    """Without an outcome, it may first wait ten minutes for its snapshot."""
    restart = NewestRestart(
        attempt=2, incident="i", decided_t=100.0, outcome=outcome, outcome_t=outcome_t
    )
    assert Site().recovery.effect_due_t(restart) == due_t


def test_a_restart_is_pending_from_its_order_until_its_outcome_or_its_time_limit():
    restart = NewestRestart(attempt=2, incident="i", decided_t=100.0)
    assert is_pending(restart, Policy(), 879.5)
    assert not is_pending(restart, Policy(), 880.0)
    assert not is_pending(replace(restart, outcome="done"), Policy(), 100.0)
    assert not is_pending(replace(restart, refused="paused"), Policy(), 100.0)


# --- releases ---


@pytest.mark.parametrize("fault", [lost, hot])
def test_a_release_returns_the_node_to_service_after_the_order_that_removed_it(fault):
    site = Site()
    cause = fault("idle")
    [removal] = site.act(cause)
    site.act(fault("own"))
    site.act(on_nodes("agent.lost", "page", ["idle"]))
    action = site.release("idle", NOW + 5, "new cable")
    assert (action.action, action.node, action.incident) == ("release", "idle", cause.id)
    assert (action.t, action.fence, action.deadline_seconds) == (NOW + 5, 13, 60.0)
    assert action.after == (removal.decision_id,)
    assert "ada" in action.reason and action.reason.endswith("new cable")
    nodes = site.recovery.nodes
    assert nodes.out_of_service(NODES) == {"own"}
    assert (nodes.released_fence, nodes.released_t) == ({"idle": 13}, {"idle": NOW + 5})


def test_a_release_waits_for_the_newest_eight_orders_on_its_node():
    site = Site(rack_actions_per_hour=0)
    cause = lost("idle")
    ids = [site.act(cause)[0].decision_id for _ in range(9)]
    assert list(site.release("idle").after) == ids[1:]


def test_the_release_of_a_node_in_service_belongs_to_its_newest_incident_if_any():
    site = Site(mode="observe")
    causes = [lost("n2"), hot("n2"), lost("n3")]
    for cause in causes:
        site.act(cause)
    assert site.release("n2").incident == causes[1].id
    action = site.release("idle")
    assert action.incident == "" and action.reason.endswith("ada")


def test_every_release_has_an_id_of_its_own():
    site = Site()
    actions = [site.release("n1"), site.release("n1"), Site().release("n2")]
    assert len({action.decision_id for action in actions}) == 3


def test_a_release_is_noted_once_in_each_incident_that_keeps_the_node_out():
    site = Site()
    causes = [
        lost("n2", "n3", released=["n3"]),
        incident("domain.lost", members=["n2"]),
        command(members=["n2"]),
        incident(members=["n2"]),
        lost("n4"),
    ]
    site.incidents = {cause.id: cause for cause in causes}
    site.release("n2")
    site.release("n2")
    released = [cause.details.released for cause in causes]
    assert released == [["n3", "n2"], ["n2"], ["n2"], None, None]


def test_a_released_node_is_no_longer_suspected_of_failing_first():
    site = Site()
    failures = [NodeFailure(node, NOW, 10.0) for node in ("n2", "n3")] * 2
    site.recovery.planner.records["j1"] = FailureRecord(failures=failures)
    site.release("n2")
    assert site.recovery.planner.suspects("j1", NOW) == {"n3"}


@pytest.mark.parametrize(("refills", "free"), [(False, ["s2"]), (True, ["s2", "idle"])])
def test_a_released_node_becomes_a_spare_if_the_policy_refills_them(refills, free):
    site = Site(refill_spares=refills)
    cause = lost("idle")
    site.act(cause)
    site.recovery.spares.claimed["s1"] = cause.id
    site.release("idle")
    assert site.recovery.nodes.free_spares(set()) == free


def test_a_released_spare_stays_claimed_while_a_job_moves_to_it():
    site = Site()
    site.act(lost("n2"))
    site.release("s1")
    assert list(site.recovery.spares.claimed) == ["s1"]
    site.job.begin(3, NOW)
    site.release("s1")
    assert site.recovery.spares.claimed == {}


@pytest.mark.parametrize("fault", [lost, hot])
@pytest.mark.parametrize(("seconds", "returned"), [(30.0, []), (179.5, []), (180.0, ["n2"])])
def test_only_a_start_three_minutes_after_its_removal_returns_a_node(fault, seconds, returned):
    site = Site()
    site.act(fault("n2"))
    site.act(fault("n4"))
    site.act(on_nodes("agent.lost", "page", ["n2"]), NOW + 20)
    assert site.recovery.returned_by_scheduler(site.job, NOW + seconds) == returned


def test_the_newest_removal_of_a_node_decides_whether_a_start_returns_it():
    site = Site()
    site.act(hot("n2"))
    site.act(lost("n2"), NOW + 500)
    assert site.recovery.returned_by_scheduler(site.job, NOW + 530) == []


def test_a_start_does_not_return_a_node_that_someone_else_has_drained():
    site = Site()
    site.recovery.nodes.schedulers = SchedulerViews([SchedulerView(drained={"n2": "repair"})])
    assert site.recovery.returned_by_scheduler(site.job, 9000.0) == []


@pytest.mark.parametrize(("attempt", "returned"), [(3, []), (1001, ["n2"]), (1002, [])])
def test_a_restart_by_launchers_within_their_allocation_returns_no_node(attempt, returned):
    site = Site(launcher=True)
    site.act(hot("n2"))
    site.job.begin(attempt, NOW)
    assert site.recovery.returned_by_scheduler(site.job, 9000.0) == returned


# --- actions that are held back ---


def test_actions_that_the_breaker_holds_are_tried_again_once_when_it_closes():
    site = Site(brake_nodes=1)
    recovery = site.recovery
    assert recovery.retry_t(site.incidents) == math.inf
    site.act(lost("idle"))
    cause = lost("n2")
    site.act(cause)
    assert recovery.retry_t(site.incidents) == 130.0
    assert recovery.no_longer_held(site.incidents, 129.5) == []
    assert recovery.no_longer_held(site.incidents, 130.0) == [cause]
    assert recovery.no_longer_held(site.incidents, 130.0) == []


@pytest.mark.parametrize("hold", ["paused", "blind"])
def test_held_actions_wait_for_the_end_of_a_pause_or_of_blindness(hold):
    site = Site()
    setattr(site.recovery.limiter, hold, True)
    cause = lost("n2")
    site.act(cause)
    assert site.recovery.retry_t(site.incidents) == math.inf
    setattr(site.recovery.limiter, hold, False)
    assert site.recovery.no_longer_held(site.incidents, NOW) == [cause]


@pytest.mark.parametrize("name", ["n2", "j1"])
def test_an_incident_stays_held_while_its_node_or_job_is_maintained(name):
    site = Site()
    maintenance = site.recovery.limiter.maintenance
    maintenance.update({name: True, "idle": True})
    causes = [lost("n2"), lost("idle")]
    for cause in causes:
        site.act(cause)
    assert site.recovery.retry_t(site.incidents) == math.inf
    maintenance["idle"] = False
    assert site.recovery.no_longer_held(site.incidents, NOW) == causes[1:]
    maintenance[name] = False
    assert site.recovery.no_longer_held(site.incidents, NOW) == causes[:1]


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_a_held_incident_that_is_over_is_dropped(is_forgotten):
    site = Site()
    site.recovery.limiter.maintenance["n2"] = True
    cause = lost("n2")
    site.act(cause)
    cause.move(State.RESOLVED, NOW)
    assert site.recovery.no_longer_held({} if is_forgotten else site.incidents, NOW) == []
    assert site.recovery.held == {}


@pytest.mark.parametrize("drains", [499, 500])
def test_of_more_than_500_held_incidents_restarts_come_first_and_the_rest_next_time(drains):
    recovery = Site().recovery
    template = hot("n2")
    ids = [*map(str, range(drains)), "restart"]
    incidents = {name: replace(template, id=name) for name in ids}
    incidents["restart"].response = "restart"
    recovery.held = dict.fromkeys(ids)
    turns = [[cause.id for cause in recovery.no_longer_held(incidents, NOW)] for _ in range(2)]
    assert turns == ([ids, []] if drains == 499 else [["restart", *ids[:499]], ["499"]])


# --- the next leader ---


def busy_site():
    """Return a site at which every part of the stored state has something in it."""
    site = Site(refill_spares=True)
    recovery = site.recovery
    site.act(lost("n2"))
    recovery.snapshot_committed("j1", 40)
    site.end_restart(site.act(lost("n4"))[-1], "failed", reason_code="no_spare")
    site.release("n2", NOW + 1)
    site.act(hot("idle"))
    recovery.nodes.confirm_out_of_service("n4", 99, ResultDetail(result="done"), NOW + 2)
    recovery.planner.records["j1"] = FailureRecord(failures=[NodeFailure("n3", NOW, 10.0)])
    site.act(hot("own"))
    return site


def stored(recovery):
    return json.loads(json.dumps(recovery.snapshot(), allow_nan=False))


#: What the next leader must have, as paths from `Recovery`.
INHERITED = (
    "fence",
    "actions",
    "restarts",
    "held",
    "spares.claimed",
    "spares.refilled",
    "nodes.quarantined",
    "nodes.drained",
    "nodes.confirmed_t",
    "nodes.released_fence",
    "nodes.released_t",
    "planner.replaced",
    "planner.records",
    "planner.failures",
    "planner.lacks_nodes",
    "breaker.lost",
    "breaker.counted",
    "limiter.restarts",
    "limiter.hold_until",
    "safety.offenders.times",
)


@pytest.mark.parametrize("path", INHERITED)
def test_the_next_leader_inherits_what_was_decided(path):
    part = attrgetter(path)
    before = busy_site().recovery
    after = Site().recovery
    assert part(after) != part(before)
    after.restore(stored(before))
    for count in before.planner.failures.values():
        count.committed_since_failure = -1  # it is not stored
    assert part(after) == part(before)


def test_a_restore_replaces_what_the_leader_had_but_never_lowers_its_fence():
    recovery = busy_site().recovery
    fence = recovery.fence
    empty = stored(Site().recovery)
    recovery.restore(empty)
    assert stored(recovery) == empty | {"fence": fence}
    assert recovery.nodes.out_of_service(NODES) == set()


def test_failure_counts_are_stored_only_after_a_snapshot_or_a_failure():
    site = Site()
    site.recovery.record_progress({"j1": (2, 5), "j2": (2, 5)}, NOW)
    assert stored(site.recovery)["loops"] == {}
    site.recovery.snapshot_committed("j1", 1)
    site.recovery.count_failure(site.cluster.jobs["j2"], NOW)
    assert stored(site.recovery)["loops"] == {"j1": [1, 0, -1], "j2": [-1, 1, 2]}


def test_a_state_without_the_keys_of_later_versions_is_read():
    state = stored(busy_site().recovery)
    later = ("refilled", "actions", "released", "released_t", "restarts", "records", "drained")
    for key in (*later, "confirmed_t"):
        del state[key]
    recovery = Site().recovery
    recovery.restore(state)
    assert list(recovery.quarantined) == ["n4"]
    assert not any(stored(recovery)[key] for key in (*later, "confirmed_t"))


def old_incident(response="restart", **fields):
    return replace(incident(response=response), **{"id": "old", "changed_t": 50.0} | fields)


def derived(recovery, cause):
    recovery.derive_restarts([cause])
    return recovery.restarts


def test_an_ordered_restart_is_derived_from_an_old_incident_and_its_actions():
    recovery = Site().recovery
    recovery.actions["d1"] = OrderedAction(
        decision_id="d1", incident="old", action="restart", t=40.0, fence=3, job="j1"
    )
    cause = old_incident(actions=["gone", "d1"], restarted={"j1": 1})
    cause.details.results = {"restart": "done"}
    assert derived(recovery, cause) == {
        "j1": NewestRestart(
            attempt=1, incident="old", decided_t=50.0, decision_id="d1", outcome="done"
        )
    }


def test_an_incident_of_the_first_version_that_has_acted_has_restarted_all_its_jobs():
    cause = old_incident(actions=["d1"], held_back=False)
    assert derived(Site().recovery, cause) == {
        "j1": NewestRestart(attempt=2, incident="old", decided_t=50.0)
    }


@pytest.mark.parametrize(("waits", "refusal"), [(True, "mode advise:"), (False, "policy:")])
def test_a_refusal_is_derived_from_an_old_incident_that_was_held_back(waits, refusal):
    recovery = Site().recovery
    if waits:
        recovery.safety.approvals.request("old", NOW)
    restart = derived(recovery, old_incident(actions=["snapshot"]))["j1"]
    assert restart.refused.startswith(refusal)
    assert (restart.attempt, restart.incident, restart.decided_t) == (2, "old", 50.0)


@pytest.mark.parametrize(
    "fields",
    [
        {"confirmed_t": None},
        {"held_back": False},
        {"response": "drain"},
        {"response": "drain", "held_back": False, "actions": ["d1"]},
    ],
)
def test_no_restart_is_derived_from_an_old_incident_that_decided_none(fields):
    assert derived(Site().recovery, old_incident(**fields)) == {}


@pytest.mark.parametrize(("fence", "released"), [(0, None), (1, ["n2"]), (4, ["n2"]), (5, None)])
def test_a_node_of_an_old_incident_counts_as_released_after_its_last_order(fence, released):
    recovery = Site().recovery
    recovery.nodes.released_fence["n2"] = 5
    cause = old_incident(nodes=["n2", "n3"], fence=fence)
    recovery.derive_causes([cause])
    assert cause.details.released == released


@pytest.mark.parametrize(("refused", "causes"), [(None, ("old",)), ("paused", ())])
def test_the_cause_of_an_old_restart_is_its_incident_unless_it_was_refused(refused, causes):
    site = Site()
    restart = NewestRestart(attempt=2, incident="old", decided_t=50.0, refused=refused)
    site.recovery.restarts["j1"] = restart
    site.recovery.derive_causes([])
    assert site.newest.causes == causes
