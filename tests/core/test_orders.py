"""What the controllers ask for after a confirmed incident, and what the gate makes of it."""

import pytest
from msgspec.structs import replace
from support.votes import make_vote

from detectors.core.leader.council import Council
from detectors.core.leader.council_state import NewestRestart, NodeCheck
from detectors.core.leader.jobs.job_orders import dead_ranks
from detectors.core.leader.jobs.job_states import effect_due_t, is_pending
from detectors.core.leader.scheduler_view import SchedulerView, SchedulerViews
from outrider.config.policy import FaultRule, Policy, ScopeRule
from outrider.incidents import (
    Action,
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
from outrider.model.fleet import Fleet, Job, Node
from outrider.model.recovery.failure_record import NodeFailure
from outrider.model.refusals import PAUSED
from outrider.protocol.wire import RerunPlan
from outrider.signals import Subject

NOW = 100.0
NODES = ("n1", "n2", "n3", "n4", "idle", "own", "s1", "s2")
RESTART = ["snapshot", "quarantine", "restart"]
CLOSED_FIRST = ["drain", *RESTART]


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
        self.council = Council(self.fleet, Policy(**{"mode": "act"} | policy), ("w1",), fence=fence)
        self.known = self.council.state
        self.recovery = self.known.recovery
        self.nodes = self.council.nodes.table
        self.job = self.council.cluster.jobs["j1"]

    def turn(self, now=NOW, event=None):
        decisions = self.council.observe(event, now) if event else []
        return [
            found for found in decisions + self.council.advance(now) if isinstance(found, Action)
        ]

    def act(self, cause, now=NOW):
        if cause.id not in self.known.incidents:
            self.council.store.add(cause, now)
        self.council.store.confirm(cause, now)
        return self.turn(now)

    def command(self, kind, target="", now=NOW, reason=""):
        return self.turn(now, OperatorEvent(kind=kind, target=target, who="ada", reason=reason))

    def release(self, node, now=NOW, reason=""):
        return next(
            action
            for action in self.command("release", node, now, reason)
            if action.action == "release"
        )

    def result(self, action, outcome, now=NOW, **detail):
        return self.turn(
            now,
            ActionResult(
                decision_id=action.decision_id, outcome=outcome, detail=ResultDetail(**detail)
            ),
        )

    def remove(self, cause, now=NOW):
        for action in self.act(cause, now):
            if action.action in ("drain", "quarantine"):
                self.result(action, "done", now)

    def returned_by_start(self, now):
        self.council.nodes.follow_start(self.job, now)
        return list(self.known.releases)

    @property
    def newest(self):
        return self.known.job("j1").restart_of(self.job.attempt)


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


def ordered(actions):
    return [action.action for action in actions if action.refusal is None]


def refusals(actions):
    """Return the first word of each refusal; None for an order."""
    return [action.refused and action.refused.split()[0].rstrip(":") for action in actions]


def moves(action):
    return {move.from_: move.to for move in action.replace}


# --- which jobs and ranks an incident touches ---


def test_a_later_attempt_is_affected_only_while_it_runs_on_the_faulty_node():
    site = Site()
    site.job.begin(3, NOW)
    affected = site.council.jobs.orders.affected_jobs
    assert affected(lost("n2")) == [site.job]
    assert affected(incident("node.lost", nodes=["idle"], jobs=["j1", "unknown"])) == []


def test_ranks_are_dead_if_they_were_reported_have_exited_or_lost_their_host():
    job = Site().job
    assert dead_ranks(lost("n1", "n4"), job) == {0, 1}
    assert dead_ranks(hot("n1"), job) == set()
    job.exits[3] = (1, NOW)
    assert dead_ranks(hot("n1", dead_ranks={"j1": [1], "j2": [0]}), job) == {1, 3}


# --- the actions of each response ---


def test_a_lost_node_leads_to_a_drain_a_snapshot_a_quarantine_and_a_restart_on_a_spare():
    site = Site()
    site.job.user = 1001
    cause = lost("n2")
    actions = site.act(cause)
    assert names(actions) == CLOSED_FIRST
    assert [action.target for action in actions] == [
        NodeTarget(node="n2"),
        SnapshotTarget(job="j1", attempt=2, ranks=(0, 1, 3), user=1001),
        NodeTarget(node="n2"),
        RestartTarget(
            job="j1",
            attempt=2,
            user=1001,
            replace=(Replace(slot=2, from_="n2", to="s1"),),
        ),
    ]
    assert [action.deadline_seconds for action in actions] == [60.0, 5.0, 60.0, 60.0]
    for action in actions:
        assert (action.t, action.incident, action.reason) == (NOW, cause.id, cause.explanation)
        assert action.refused is None and action.dry_run is False


def test_orders_are_remembered_with_their_incident():
    site = Site()
    cause = lost("n2")
    actions = site.act(cause)
    ids = [action.decision_id for action in actions]
    assert cause.actions == list(site.recovery.actions) == ids
    assert cause.restarted == {"j1": 2}
    assert site.recovery.quarantined == {"n2": cause.id}
    assert site.recovery.claimed == {"s1": cause.id}
    assert site.newest == NewestRestart(
        attempt=2,
        incident=cause.id,
        decided_t=NOW,
        decision_id=ids[3],
        causes=(cause.id,),
        moves=actions[3].replace,
    )


def test_a_restart_carries_the_rerun_the_placement_and_the_tested_spares_of_its_plan():
    site = Site(launcher=True)
    site.nodes.checks["s2"] = NodeCheck(result="passed")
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


def test_a_lost_node_without_a_job_is_only_drained():
    assert names(Site().act(lost("idle"))) == ["drain"]


def test_a_restart_with_neither_a_job_nor_a_node_pages():
    assert names(Site().act(incident(jobs=()))) == ["page"]


def test_a_drain_leaves_the_jobs_running():
    site = Site()
    cause = hot("n2", "n3")
    assert [(action.action, action.node) for action in site.act(cause)] == [
        ("drain", "n2"),
        ("drain", "n3"),
    ]
    assert site.recovery.drained == {"n2": cause.id, "n3": cause.id}
    assert not site.recovery.quarantined and site.newest is None


def test_a_lost_agent_is_reported_and_restarted_and_its_node_stays_in_service():
    site = Site()
    page, restart = site.act(on_nodes("agent.lost", "page", ["n2"]))
    assert page.target == PageTarget(fault="agent.lost", subject=Subject(node="n2"))
    assert (restart.action, restart.node, restart.after) == ("agent_restart", "n2", ())
    assert site.nodes.out_of_service(NODES) == set()
    assert (page.fence, restart.fence) == (10, 10)


def test_only_the_first_incident_of_an_outage_pages():
    site = Site()
    fail(site, 2)
    site.job.begin(3, NOW)
    later = replace(incident(response="page"), jobs={"j1": 3})
    assert names(site.act(later)) == ["snapshot"]


def test_a_requested_snapshot_has_all_ranks_and_a_fence_of_its_own():
    site = Site()
    [action] = site.command("save", "j1")
    cause = site.known.incidents[action.incident]
    assert action.target == SnapshotTarget(job="j1", attempt=2, ranks=(0, 1, 2, 3))
    assert (action.t, action.after, action.refused) == (NOW, (), None)
    assert action.fence == cause.fence == site.recovery.fence == 11
    assert cause.actions == [action.decision_id]


@pytest.mark.parametrize("is_requested", [False, True])
def test_after_eight_snapshots_in_a_minute_only_a_job_that_restarts_is_saved(is_requested):
    site = Site()
    for number in range(8):
        if is_requested:
            site.command("save", "j1", NOW - 8 + number)
        else:
            assert "snapshot" in names(site.act(incident(response="page", tag=str(number))))
    assert names(site.act(incident(response="page"))) == ["page"]
    site.recovery.guard.blind = True
    assert names(site.act(incident(tag="hang"))) == ["restart"]
    site.recovery.guard.blind = False
    assert names(site.turn()) == ["snapshot", "restart"]


# --- fences and the order of actions ---


def test_each_action_has_a_new_fence_and_waits_for_those_before_it_but_not_for_a_restart():
    site = Site()
    cause = lost("n1")
    actions = site.act(cause)
    ids = [action.decision_id for action in actions]
    assert names(actions) == ["drain", "snapshot", *RESTART, "restart"]
    assert [action.fence for action in actions] == [11, 12, 13, 14, 15, 16]
    assert cause.fence == site.recovery.fence == 16
    assert [list(action.after) for action in actions] == [[], [], [], ids[:3], ids[:4], ids[:4]]


@pytest.mark.parametrize(
    ("launcher", "nodes", "waits"),
    [(True, ["n2"], False), (False, ["n2"], True), (True, ["n2", "n3"], True)],
)
def test_only_a_move_within_the_allocation_does_not_wait_for_a_quarantine(launcher, nodes, waits):
    site = Site(own_spares=("own",), launcher=launcher)
    *earlier, restart = site.act(incident("node.lost", nodes=nodes))
    awaited = {action.action for action in earlier if action.decision_id in restart.after}
    assert awaited == ({"drain", "snapshot", "quarantine"} if waits else {"snapshot"})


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
    orders = [
        Site().act(on_nodes("node.panic", kind, ["idle"]))[0] for kind in ("drain", "restart")
    ]
    assert orders[0].decision_id != orders[1].decision_id


@pytest.mark.parametrize(
    ("seen", "fence"), [(9, 10), (11, 11), (10_000_010, 10_000_010), (10_000_011, 10)]
)
def test_the_fence_follows_that_of_launchers_unless_it_is_lower_or_absurdly_high(seen, fence):
    site = Site()
    site.council.gate.follow_fence(seen)
    assert site.recovery.fence == fence


# --- repeated and amended orders ---


def test_an_incident_orders_the_same_restart_once():
    site = Site()
    cause = incident()
    site.act(cause)
    assert site.act(cause) == []
    assert names(site.act(incident(tag="another"))) == ["snapshot", "restart"]


def test_an_incident_orders_its_restart_again_if_the_spare_has_become_suspected():
    site = Site()
    site.act(lost("n2"))
    site.council.store.open_suspected("node.lost", Subject(node="s1"), "watch", "silent", NOW)
    assert moves(site.turn()[-1]) == {"n2": "s2"}


def test_a_second_fault_amends_the_restart_and_is_no_further_one():
    site = Site(job_restarts_max=1)
    first = lost("n2")
    second = lost("n3")
    site.act(first)
    _, snapshot, _, restart = site.act(second, NOW + 1)
    assert snapshot.target.ranks == (0, 1)
    assert (moves(restart), restart.refused) == ({"n2": "s1", "n3": "s2"}, None)
    assert site.recovery.claimed == {"s1": first.id, "s2": second.id}
    assert site.known.job("j1").restart_times == [NOW]
    assert site.recovery.guard.removal_times == [NOW, NOW + 1]
    assert site.council.jobs.needs.planner.earlier_causes(site.job) == [first, second]


def test_the_next_attempt_has_no_restart_and_no_causes_from_the_one_before():
    site = Site()
    site.act(incident())
    site.job.begin(3, NOW)
    site.job.job = replace(site.job.job, attempt=3)
    assert site.newest is None
    assert site.council.jobs.needs.planner.earlier_causes(site.job) == []
    cause = lost("n2")
    site.act(cause)
    assert site.newest.causes == (cause.id,)


@pytest.mark.parametrize(
    ("outcome", "again"), [(None, False), ("done", False), ("failed", True), ("timed_out", True)]
)
def test_a_repeated_order_is_not_counted_and_repeats_only_a_missed_snapshot(outcome, again):
    site = Site()
    _, snapshot, _, restart = site.act(lost("n2"))
    if outcome:
        site.result(snapshot, outcome)
    actions = site.result(restart, "failed", NOW + 1, reason_code="spare_unfit")
    assert names(actions) == ["snapshot"] * again + ["restart"]
    assert site.recovery.guard.removal_times == site.known.job("j1").restart_times == [NOW]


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
        site.result(order, outcome)
    site.recovery.guard.paused = True
    refusal = site.act(lost("n2"))[-1]
    assert site.newest.refusal == (None if stays else refusal.refusal)
    assert site.newest.causes == (first.id,)


def test_a_newer_refusal_replaces_an_older_one():
    site = Site(mode="observe")
    site.act(incident())
    refusal = site.act(lost("n2"))[-1]
    assert (site.newest.incident, site.newest.causes) == (refusal.incident, ())


# --- refusals and limits ---


def test_refused_actions_are_returned_and_change_nothing():
    site = Site(mode="observe")
    cause = lost("n2")
    actions = site.act(cause)
    recovery = site.recovery
    assert refusals(actions) == ["mode"] * 3 and all(action.dry_run for action in actions)
    assert (cause.actions, cause.restarted) == ([], {})
    assert recovery.actions == recovery.quarantined == recovery.claimed == {}
    assert recovery.safety.approvals == {}
    assert recovery.guard.removal_times == []
    assert site.newest.refusal == actions[-1].refusal


def test_the_mode_of_a_fault_a_job_or_a_node_applies_to_the_actions_on_it():
    def observed(node):
        return Site(groups={"lab": ScopeRule(mode="observe", nodes=(node,))})

    assert refusals(observed("n2").act(lost("n2"))) == ["mode"] * 3
    assert refusals(observed("s1").act(lost("n2"))) == [None, None, None, "mode"]
    site = Site(jobs={"j1": ScopeRule(mode="observe")}, notify=False)
    assert refusals(site.act(incident("job.oom", "page"))) == ["mode"]
    site = Site(faults={"node.lost": FaultRule(mode="observe")})
    assert refusals(site.act(lost("n2"))) == ["mode"] * 3


@pytest.mark.parametrize(("seconds", "expected"), [(49, CLOSED_FIRST), (50, [])])
def test_advised_actions_wait_for_an_approval_until_its_time_is_over(seconds, expected):
    site = Site(mode="advise", approval_seconds=50.0)
    cause = lost("n2")
    assert all(action.needs_approval for action in site.act(cause))
    assert site.turn(NOW + 30) == []
    assert refusals(site.turn(NOW + seconds)) == ([] if expected else ["approval"] * 3)
    assert ordered(site.command("approve", cause.id, NOW + seconds)) == expected


def test_the_limit_of_a_job_refuses_its_next_restart_but_not_an_operators():
    site = Site(job_restarts_max=1)
    assert [refusals(fail(site, attempt)[1])[-1] for attempt in (2, 3)] == [None, "limit"]
    assert ordered(site.command("restart", "j1")) == ["snapshot", "restart"]


def test_a_refused_restart_is_not_counted_although_its_quarantine_was_ordered():
    site = Site(groups={"lab": ScopeRule(mode="observe", nodes=("s1",))})
    site.act(lost("n2"))
    assert not site.known.job("j1").restart_times


def test_pages_and_snapshots_count_towards_no_limit():
    site = Site()
    site.act(incident(response="page"))
    assert site.recovery.guard.removal_times == []


def test_actions_count_towards_the_limit_of_their_rack():
    site = Site(rack_actions_per_hour=1)
    site.act(hot("n2"))
    assert refusals(site.act(hot("n2", tag="again"))) == [None], "it is out already"
    site.release("n2")
    assert refusals(site.act(hot("n2", tag="anew"))[-1:] + site.act(hot("n3"))) == ["limit", None]


def test_drains_that_use_up_the_limit_of_the_cluster_do_not_block_a_restart_in_place():
    site = Site(cluster_actions_per_hour=1)
    site.act(hot("idle"))
    assert refusals(site.act(hot("n4"))) == ["limit"]
    assert refusals(site.act(lost("n2"))) == [None, "limit", "limit"]
    assert refusals(site.act(incident())) == [None, None]
    assert refusals(site.act(incident(jobs=["j2"], tag="j2"))) == [None, None]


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
    assert site.recovery.guard.node_lost_t == NOW


@pytest.mark.parametrize("fault", [lost, hot])
def test_the_reason_for_removing_a_node_again_says_how_often_that_was(fault):
    site = Site()
    for times in (1, 2, 3):
        cause = fault("idle", tag=str(times))
        [action] = site.act(cause)
        assert action.reason.startswith(cause.explanation)
        assert (f"{times} times" in action.reason) == (times > 1)
        site.release("idle")
    assert "idle" in site.nodes.unfit(NODES, NOW)


# --- spares ---


def test_jobs_that_shared_a_node_share_a_spare_of_the_site_but_not_of_an_allocation():
    assert [*map(moves, Site().act(lost("n1"))[-2:])] == [{"n1": "s1"}, {"n1": "s1"}]
    site = Site(own_spares=("own",))
    assert [*map(moves, site.act(lost("n1"))[-2:])] == [{"n1": "own"}, {"n1": "s1"}]
    assert list(site.recovery.claimed) == ["s1"]


def test_jobs_of_one_incident_get_different_spares_for_different_nodes():
    site = Site(more_jobs=[Job(job="j3", slots=(("idle", 0),), attempt=2)])
    cause = incident("node.lost", nodes=["n2", "n4", "idle"], jobs=["j1", "j2", "j3"])
    assert [*map(moves, site.act(cause)[-3:])] == [{"n2": "s1"}, {"n4": "s2"}, {"idle": None}]


def test_a_restart_leaves_a_node_that_has_lately_failed_first_twice():
    site = Site()
    failures = [NodeFailure("n3", NOW, 10.0)] * 2
    site.council.store.failure_record("j1").failures = failures
    assert moves(site.act(incident())[-1]) == {"n3": "s1"}


@pytest.mark.parametrize(("own_spares", "kept"), [((), "s2"), (("own",), "s1")])
def test_an_amended_restart_frees_only_the_spare_of_the_node_that_is_back(own_spares, kept):
    site = Site(own_spares=own_spares)
    site.result(site.act(lost("n2", "n3"))[-1], "failed")
    assert moves(site.command("release", "n2")[-1]) == {"n3": kept}
    assert list(site.recovery.claimed) == [kept]


@pytest.mark.parametrize("is_saved", [False, True])
def test_an_order_that_replaces_a_lost_spare_waits_for_the_snapshot_of_the_first(is_saved):
    site = Site()
    _, snapshot, _, first = site.act(lost("n2"))
    if is_saved:
        site.result(snapshot, "done")
    site.council.nodes.reject_spare("s1")
    [second] = site.turn(NOW + 1) + site.turn(NOW + 2)
    assert (moves(first), moves(second)) == ({"n2": "s1"}, {"n2": "s2"})
    assert second.after == (() if is_saved else (snapshot.decision_id,))


def test_a_spare_is_free_again_once_no_order_moves_a_slot_to_it():
    site = Site()
    restarts = site.act(lost("n1"))[-2:]
    site.release("n1")
    for restart, claimed in zip(restarts, (["s1"], []), strict=True):
        assert moves(site.result(restart, "failed")[-1]) == {}
        assert list(site.recovery.claimed) == claimed


def test_a_spare_that_was_removed_too_often_is_not_used_until_that_is_long_ago():
    site = Site(spares=("s1",), lemon_count=1, lemon_days=1.0, drain_needs_spare=True)
    site.act(hot("s1"))
    site.release("s1")
    assert refusals(site.act(hot("n4"))) == ["limit"]
    assert moves(site.act(lost("n2"))[-1]) == {"n2": None}
    assert not site.nodes.unfit(["s1"], NOW + 86_400)


@pytest.mark.parametrize(
    ("unfit", "rejected"), [(None, ["s1", "s2"]), (["s2", "idle", None], ["s2"]), ([], [])]
)
def test_spares_that_failed_their_check_are_set_aside_and_no_longer_claimed(unfit, rejected):
    site = Site()
    site.result(site.act(lost("n2", "n3"))[-1], "failed", reason_code="spare_unfit", nodes=unfit)
    assert sorted(site.nodes.unfit(["s1", "s2", "idle"], NOW)) == rejected
    assert site.recovery.claimed.keys() == {"s1", "s2"}.difference(rejected)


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
    site = Site(**{"spares": ("s1",), "drain_needs_spare": True} | options)
    site.act(lost("n2"))
    cause = hot(node)
    [drain] = site.act(cause)
    assert refusals([drain]) == ["limit" if is_refused else None]
    assert cause.details.short_of_spares == drain.refused
    assert not is_refused or node in drain.refused


def test_a_drain_that_is_refused_for_another_reason_does_not_wait_for_a_spare():
    site = Site(spares=("s1",))
    site.act(lost("n2"))
    site.recovery.guard.paused = True
    cause = hot("n4")
    assert refusals(site.act(cause)) == ["paused"]
    assert cause.details.short_of_spares is None


def test_a_lost_rack_needs_a_spare_for_each_node_that_has_none_yet():
    site = Site()
    missing = site.council.jobs.needs.missing_spares
    assert missing(lost_rack("n1", "n2"), [site.job], NOW) is None
    assert missing(lost_rack("n1", "n2", "n3"), [site.job], NOW) == (3, 2)
    site.act(lost("n2"))
    assert missing(lost_rack("n1", "n2", "n3"), [site.job], NOW) == (2, 1)


def test_the_nodes_of_a_dead_job_are_no_spares_for_its_lost_rack():
    site = Site(spares=("s1", "s2"))
    site.job.node_ranks["s2"] = site.job.node_ranks.pop("n3")
    site.job.is_inactive = True
    assert site.council.jobs.needs.missing_spares(lost_rack("n1", "n2"), [site.job], NOW) == (2, 1)


def test_a_lost_rack_pages_while_spares_are_missing_and_restarts_once_they_are_free():
    site = Site()
    site.act(hot("s1"))
    rack = lost_rack("n2", "n3")
    actions = site.act(rack)
    assert rack.response == "page" and "2 nodes" in rack.explanation
    assert (names(actions), refusals(actions)) == (
        ["page", "snapshot", "restart"],
        [None, None, "limit"],
    )
    assert moves(site.command("release", "s1")[-1]) == {"n2": "s1", "n3": "s2"}
    assert (rack.response, rack.details.short_of_spares) == ("restart", None)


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
    cause.response = cause.asked = response
    Site(spares=()).act(cause)
    assert (cause.response, cause.details.short_of_spares) == (response, None)


def test_a_new_fleet_brings_its_spares_racks_and_size_and_keeps_the_claims():
    site = Site(rack_actions_per_hour=1, brake_nodes=1, brake_nodes_ratio=0.1)
    site.act(lost("n2"))
    nodes = tuple(Node(node=name, rack="new") for name in (*NODES, *map(str, range(22))))
    site.council.set_fleet(replace(site.fleet, nodes=nodes, spares=("s1", "idle")))
    assert site.nodes.free_spares(set()) == ["idle"]
    assert refusals(site.act(hot("n3")) + site.act(hot("n4"))) == [None, "limit"]


# --- crash loops ---


def fail(site, attempt, jobs=("j1",)):
    site.job.begin(attempt, NOW)
    cause = incident(jobs=jobs, tag=str(attempt))
    cause.jobs["j1"] = attempt
    return cause, site.act(cause)


def test_a_job_in_a_crash_loop_is_not_restarted_while_another_is():
    site = Site(crash_loop_attempts=1)
    site.job.committed_step = 40
    assert [fail(site, attempt)[1][-1].action for attempt in (2, 3)] == ["restart"] * 2
    cause, actions = fail(site, 4, jobs=("j1", "j2"))
    assert [(action.action, action.job) for action in actions if action.action != "snapshot"] == [
        ("restart", "j2"),
    ]
    assert cause.details.crash_loop == CrashLoop(job="j1", failures=3, committed=40)
    assert site.newest.refusal.kind == "crash_loop"
    assert (site.newest.incident, site.newest.decided_t) == (cause.id, NOW)


@pytest.mark.parametrize("is_in_fleet", [True, False])
def test_a_lost_node_that_was_deleted_from_scheduler_and_fleet_is_released(is_in_fleet):
    site = Site()
    actions = site.act(incident("node.lost", nodes=["idle"], jobs=()))
    site.result(*actions, "failed", reason_code="no_such_node")
    if not is_in_fleet:
        nodes = tuple(node for node in site.fleet.nodes if node.node != "idle")
        site.council.set_fleet(replace(site.fleet, nodes=nodes))
    site.turn(NOW + 5)
    assert ("idle" in site.known.nodes) is is_in_fleet


# --- the outcome of a restart ---


@pytest.mark.parametrize(
    ("detail", "error", "error_code", "lacks_nodes"),
    [
        ({}, "", "", False),
        ({"reason_code": "pending"}, "pending", "pending", False),
        ({"reason_code": "no_spare", "error": "none idle"}, "none idle", "no_spare", True),
    ],
)
def test_a_failed_restart_keeps_its_error(detail, error, error_code, lacks_nodes):
    site = Site()
    site.result(site.act(incident())[-1], "failed", NOW + 7, **detail)
    assert (site.newest.outcome, site.newest.outcome_t) == ("failed", NOW + 7)
    assert (site.newest.error, site.newest.error_code) == (error, error_code)
    assert site.newest.lacks_nodes is lacks_nodes


def test_the_outcome_of_a_replaced_order_is_ignored():
    site = Site()
    first = site.act(lost("n2"))[-1]
    site.act(lost("n3"))
    site.result(first, "failed")
    assert site.newest.outcome is None


@pytest.mark.parametrize(
    ("outcome", "outcome_t", "due_t"),
    [(None, 0.0, 880.0), ("done", 130.0, 310.0), ("done", 0.0, 280.0)],
)
def test_a_restart_has_three_deadlines_from_its_outcome_to_take_effect(outcome, outcome_t, due_t):
    """Without an outcome, it may first wait ten minutes for its snapshot."""
    restart = NewestRestart(
        attempt=2, incident="i", decided_t=100.0, outcome=outcome, outcome_t=outcome_t
    )
    assert effect_due_t(restart, Policy()) == due_t


def test_a_restart_is_pending_from_its_order_until_its_outcome_or_its_time_limit():
    restart = NewestRestart(attempt=2, incident="i", decided_t=100.0)
    assert is_pending(restart, Policy(), 879.5)
    assert not is_pending(restart, Policy(), 880.0)
    assert not is_pending(replace(restart, outcome="done"), Policy(), 100.0)
    assert not is_pending(replace(restart, refusal=PAUSED), Policy(), 100.0)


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
    nodes = site.nodes
    assert nodes.out_of_service(NODES) == {"own"}
    assert (site.recovery.released_fence, site.recovery.released_t) == (
        {"idle": 13},
        {"idle": NOW + 5},
    )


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
    site.known.incidents |= {cause.id: cause for cause in causes}
    site.release("n2")
    site.release("n2")
    released = [cause.details.released for cause in causes]
    assert released == [["n3", "n2"], ["n2"], ["n2"], None, None]


def test_a_released_node_is_no_longer_suspected_of_failing_first():
    site = Site()
    failures = [NodeFailure(node, NOW, 10.0) for node in ("n2", "n3")] * 2
    site.council.store.failure_record("j1").failures = failures
    site.release("n2")
    assert site.council.jobs.needs.planner.suspects("j1", NOW) == {"n3"}


@pytest.mark.parametrize(("refills", "free"), [(False, ["s2"]), (True, ["s2", "idle"])])
def test_a_released_node_becomes_a_spare_if_the_policy_refills_them(refills, free):
    site = Site(refill_spares=refills)
    cause = lost("idle")
    site.act(cause)
    site.recovery.claimed["s1"] = cause.id
    site.release("idle")
    assert site.nodes.free_spares(set()) == free


def test_the_pool_is_whole_again_when_a_node_of_its_own_is_released():
    site = Site(spares=("s1", "s2", "n2"))
    site.act(lost("n2"))
    assert list(site.recovery.claimed) == ["s1"]
    site.job.begin(3, NOW)
    site.release("n2")
    assert site.nodes.free_spares(set()) == ["s1", "s2"]  # the job is still described on n2


def test_a_released_spare_stays_claimed_while_a_job_moves_to_it():
    site = Site()
    site.act(lost("n2"))
    site.release("s1")
    assert list(site.recovery.claimed) == ["s1"]
    site.job.begin(3, NOW)
    site.release("s1")
    assert site.recovery.claimed == {}


@pytest.mark.parametrize("fault", [lost, hot])
@pytest.mark.parametrize(("seconds", "returned"), [(30.0, []), (179.5, []), (180.0, ["n2"])])
def test_only_a_start_three_minutes_after_its_removal_returns_a_node(fault, seconds, returned):
    site = Site()
    site.remove(fault("n2"))
    site.remove(fault("n4"))
    site.act(on_nodes("agent.lost", "page", ["n2"]), NOW + 20)
    assert site.returned_by_start(NOW + seconds) == returned


def test_the_newest_removal_of_a_node_decides_whether_a_start_returns_it():
    site = Site()
    site.remove(hot("n2"))
    site.remove(lost("n2"), NOW + 500)
    assert site.returned_by_start(NOW + 530) == []


def test_a_start_returns_no_node_whose_removal_has_not_reached_its_scheduler_in_time():
    site = Site()
    (drain,) = (action for action in site.act(hot("n2")) if action.action == "drain")
    assert site.returned_by_start(NOW + 200) == []
    site.result(drain, "done", NOW + 200)
    assert site.returned_by_start(NOW + 230) == []


def test_a_start_does_not_return_a_node_that_someone_else_has_drained():
    site = Site()
    site.nodes.schedulers = SchedulerViews([SchedulerView(drained={"n2": "repair"})])
    assert site.returned_by_start(9000.0) == []


@pytest.mark.parametrize(("attempt", "returned"), [(3, []), (1001, ["n2"]), (1002, [])])
def test_a_restart_by_launchers_within_their_allocation_returns_no_node(attempt, returned):
    site = Site(launcher=True)
    site.remove(hot("n2"))
    site.job.begin(attempt, NOW)
    assert site.returned_by_start(9000.0) == returned


# --- actions that are held back ---


def test_actions_that_the_breaker_holds_are_ordered_once_when_it_closes():
    site = Site(brake_nodes=1)
    site.act(lost("idle"))
    assert refusals(site.act(lost("n2"))) == [None, "brake", "brake"]
    assert site.turn(129.5) == []
    assert ordered(site.turn(130.0)) == CLOSED_FIRST
    assert site.turn(130.0) == []


@pytest.mark.parametrize(
    ("begin", "end", "target"),
    [
        ("pause", "resume", ""),
        ("maintenance_on", "maintenance_off", "n2"),
        ("maintenance_on", "maintenance_off", "j1"),
    ],
)
def test_held_actions_follow_when_the_operator_ends_the_hold(begin, end, target):
    site = Site()
    site.command(begin, target)
    assert set(ordered(site.act(lost("n2")))) <= {"snapshot"}
    assert site.turn(NOW + 5) == []
    assert ordered(site.command(end, target, NOW + 6)) == CLOSED_FIRST


def test_a_drain_that_a_limit_refused_follows_when_there_is_room():
    site = Site(cluster_actions_per_hour=1)
    site.act(hot("own"))
    assert refusals(site.act(lost("idle"))) == ["limit"]
    assert site.turn(NOW + 3599) == []
    assert ordered(site.turn(NOW + 3600)) == ["drain"]


# --- orders without effect ---


def test_a_failed_drain_is_ordered_again_after_growing_pauses_and_counts_once():
    site = Site(cluster_actions_per_hour=1)
    now = NOW
    [order] = site.act(lost("idle"))
    for pause in (120, 240):
        assert site.result(order, "failed", now) + site.turn(now + pause - 1) == []
        [order] = site.turn(now := now + pause)
        assert (order.action, order.refusal) == ("drain", None)
    assert site.result(order, "done", now) + site.turn(now + 9000) == []
    assert site.recovery.safety.offenders == {"idle": [NOW]}


def test_a_release_that_has_timed_out_is_ordered_again_at_once():
    site = Site()
    site.act(lost("idle"))
    assert ordered(site.result(site.release("idle"), "timed_out")) == ["release"]


def test_a_failed_release_is_ordered_again():
    site = Site()
    site.act(lost("idle"))
    site.result(site.release("idle"), "failed")
    assert ordered(site.turn(NOW + 120)) == ["release"]


def test_a_restart_without_effect_is_ordered_again_within_the_limit_of_its_job():
    site = Site(job_restarts_max=3)
    orders = site.act(incident())[-1:]
    for now in (1000.0, 2000.0, 3000.0, 9000.0):
        site.result(orders[-1], "done", now - 800)
        orders += site.turn(now)
    assert ordered(orders) == ["restart"] * 3
