"""The table of a job's states: facts in; state, reason, time limit and next step out."""

from dataclasses import replace

import pytest

from detectors.core.leader.council_state import NewestRestart
from detectors.core.leader.jobs.job_states import (
    ControllerStep,
    JobFacts,
    WantedRestart,
    derive,
    is_outage,
)
from detectors.core.leader.scheduler_view import ScheduledJob
from outrider.config.policy import Policy
from outrider.incidents import JobStop
from outrider.model.refusals import parse_refusal

SINCE = 1000.0
NOW = 1005.0
EFFECT_DUE = 1180.0
PHASE_END = 1600.0
WAIT_END = 2000.0
QUEUE_END = 3000.0
# Not imported: a test must fail when one of these limits changes.
CAUSE_SECONDS = 10.0
TEARDOWN_SECONDS = 15.0
SLOW_START_SECONDS = 180.0
PARTIAL_SECONDS = 300.0
POLICY = Policy(wait_seconds=1000.0, queue_seconds=2000.0, hang_seconds_min=30.0, hang_steps=4.0)
BASE = JobFacts(
    job="j1",
    launch="7",
    attempt=2,
    now=NOW,
    since=SINCE,
    policy=POLICY,
    phase_seconds=600.0,
    has_steps=True,
)

# Each of these returns some facts, and a case joins them with `|`.
DOWN = {"is_down": True, "fault": "node.lost"}
LAUNCHERS = {"has_launchers": True}
NO_STEPS = {"has_steps": False}
STARTING = {"is_starting": True} | NO_STEPS
STORAGE = {"storage": "/shared"}
NO_QUEUE_LIMIT = {"policy": Policy(queue_seconds=0.0)}


def at(now):
    return {"now": now}


def scheduler(state, reason="", problem=""):
    return {"scheduled": ScheduledJob(state=state, reason=reason, problem=problem)}


def stop(kind, seconds=5.0, **details):
    return {"stop": JobStop(kind=kind, incarnation="7/2", seconds=seconds, **details)}


def wanted(refusal=None, differs=False, **details):
    return {
        "wanted": WantedRestart(
            refusal=refusal and parse_refusal(refusal), differs=differs, **details
        )
    }


def order(outcome=None, error_code="", **details):
    restart = NewestRestart(
        attempt=2,
        incident="abcd1234",
        decided_t=SINCE,
        outcome=outcome,
        error_code=error_code,
        **details,
    )
    return {"restart": restart, "effect_due_t": EFFECT_DUE}


def refused(why):
    return order(refusal=why and parse_refusal(why))


def condition_of(facts):
    return derive(replace(BASE, **facts))[0]


#: Facts -> state, reason code and the end of its time limit, while the controller does nothing.
STATES = {
    "trains": ({}, "training", "", None),
    "given up": ({"is_given_up": True} | wanted(), "finished", "cancelled", None),
    "suspended": (scheduler("suspended") | wanted(), "suspended", "suspended", QUEUE_END),
    "suspended despite an order": (
        scheduler("suspended") | order(),
        "suspended",
        "suspended",
        QUEUE_END,
    ),
    "suspended without a limit": (
        scheduler("suspended") | NO_QUEUE_LIMIT,
        "suspended",
        "suspended",
        None,
    ),
    "pods start after a wait": (
        DOWN | stop("stopped") | order("failed", "no_spare") | wanted() | scheduler("starting"),
        "recovering",
        "pods_starting",
        WAIT_END,
    ),
    "no answer from the scheduler": (
        DOWN | order("timed_out") | wanted() | scheduler("unknown", problem="refused") | at(1060.0),
        "waiting",
        "unreachable",
        WAIT_END,
    ),
    "no answer, but the launchers may do it": (
        DOWN | order() | wanted() | scheduler("unknown", problem="refused"),
        "recovering",
        "restarting",
        EFFECT_DUE,
    ),
    "held by a person": (scheduler("held"), "suspended", "held", QUEUE_END),
    "held by an order": (scheduler("held") | order("done"), "recovering", "restarting", EFFECT_DUE),
    "held by a failed order": (
        scheduler("held") | order("failed", "no_spare"),
        "waiting",
        "no_node",
        WAIT_END,
    ),
    "held after an order": (
        scheduler("held") | order("done") | at(EFFECT_DUE),
        "suspended",
        "held",
        QUEUE_END,
    ),
    "observed": (
        DOWN | wanted() | {"holds": parse_refusal("mode observe")},
        "failed",
        "observe",
        None,
    ),
    "observed and well": ({"holds": parse_refusal("mode observe")}, "training", "", None),
    "observed since its order": (
        DOWN | order() | {"holds": parse_refusal("mode observe")},
        "recovering",
        "restarting",
        EFFECT_DUE,
    ),
    "saves": (DOWN | order() | {"is_saving": True}, "saving", "restarting", EFFECT_DUE),
    "under way": (DOWN | order() | wanted(differs=True), "recovering", "restarting", EFFECT_DUE),
    "spare lost, new order refused": (
        order() | wanted("paused", has_lost_spare=True),
        "recovering",
        "restarting",
        EFFECT_DUE,
    ),
    "ended for good": (
        DOWN | wanted() | scheduler("gone", "BackoffLimit"),
        "failed",
        "job_failed",
        None,
    ),
    "ended for good, not down": (scheduler("gone", "BackoffLimit"), "training", "", None),
    "storage hangs, down": (STORAGE | DOWN, "waiting", "storage", WAIT_END),
    "storage hangs, stops": (STORAGE | wanted() | stop("quiet"), "waiting", "storage", WAIT_END),
    "storage hangs, restart wanted": (STORAGE | wanted(), "training", "storage", None),
    "storage hangs, no steps": (STORAGE | wanted() | NO_STEPS, "running", "storage", None),
    "storage hangs, trains": (STORAGE, "training", "", None),
    "limit": (DOWN | refused("limit: j1") | wanted("limit: j1"), "waiting", "limit", WAIT_END),
    "awaits approval": (
        DOWN | refused("mode advise: ..") | {"approval_t": 1500.0},
        "waiting",
        "advise",
        1500.0,
    ),
    "approval expired": (DOWN | refused("approval: none"), "failed", "approval", None),
    "crash loop": (DOWN | refused("crash_loop: j1"), "failed", "crash_loop", None),
    "refused, trains": (refused("limit: j1"), "training", "", None),
    "no spare": (DOWN | order("failed", "no_spare") | wanted(), "waiting", "no_node", WAIT_END),
    "order queued": (DOWN | order("failed", "pending"), "queued", "queued", QUEUE_END),
    "order failed": (DOWN | order("failed") | wanted(), "failed", "failed", None),
    "order timed out": (DOWN | order("timed_out"), "failed", "failed", None),
    "order failed, trains": (order("failed"), "training", "", None),
    "no effect": (
        DOWN | order("done") | wanted(differs=True) | at(EFFECT_DUE),
        "failed",
        "no_effect",
        None,
    ),
    "pending": (scheduler("pending"), "queued", "queued", QUEUE_END),
    "partial": (scheduler("partial"), "waiting", "no_node", WAIT_END),
    "finished": (stop("finished", ranks_left=0), "finished", "finished", None),
    "finishing": (stop("finished", ranks_left=1), "finishing", "finishing", PHASE_END),
    "hangs": (DOWN | stop("hang"), "stalled", "waiting", PHASE_END),
    "hangs, no fresh view": (
        DOWN | {"was_hung": True} | at(1100.0),
        "stalled",
        "waiting",
        PHASE_END,
    ),
    "starts slowly": (DOWN | stop("quiet") | at(PHASE_END + 1), "stalled", "waiting", PHASE_END),
    "hung too long": (
        DOWN | stop("hang") | at(PHASE_END + TEARDOWN_SECONDS),
        "failed",
        "policy",
        None,
    ),
    "cause unconfirmed": (
        {"is_down": True} | stop("dead"),
        "recovering",
        "restarting",
        SINCE + CAUSE_SECONDS,
    ),
    "cause never confirmed": (
        {"is_down": True} | at(SINCE + CAUSE_SECONDS),
        "failed",
        "policy",
        None,
    ),
    "nodes unknown": (DOWN | {"lacks_nodes_until": NOW + 1}, "recovering", "restarting", NOW + 1),
    "nodes stay unknown": (DOWN | {"lacks_nodes_until": NOW}, "failed", "policy", None),
    "stopped": (stop("stopped"), "finished", "stopped", None),
    "stopped, and runs on": (stop("stopped") | scheduler("running"), "running", "stopped", None),
    "stopped with its launchers": (stop("stopped") | LAUNCHERS, "finished", "stopped", None),
    "stopped, launchers run": (
        stop("stopped") | LAUNCHERS | scheduler("running"),
        "waiting",
        "stopped",
        SINCE + PARTIAL_SECONDS,
    ),
    "stopped on purpose": (
        stop("cancelled") | LAUNCHERS | scheduler("running"),
        "finished",
        "stopped",
        None,
    ),
    "quiet": (stop("quiet"), "training", "quiet", None),
    "pauses": (stop("quiet", is_expected=True) | {"should_step": True}, "training", "quiet", None),
    "starts": (STARTING | stop("quiet"), "starting", "starting", PHASE_END),
    "start is over": (STARTING | at(PHASE_END), "running", "", None),
    "no steps": (NO_STEPS, "running", "", None),
    "no steps, failed unheard": (NO_STEPS | scheduler("failed"), "failed", "job_failed", None),
    "no steps, order failed": (NO_STEPS | order("failed") | wanted(), "failed", "failed", None),
}


@pytest.mark.parametrize("case", STATES)
def test_the_facts_give_the_state_with_its_reason_and_limit(case):
    facts, *expected = STATES[case]
    condition, step = derive(replace(BASE, **facts))
    assert [condition.state, condition.reason_code, condition.until] == expected
    assert condition.attempt == 2
    assert not condition.reason_code or (condition.launch, condition.since) == ("7", SINCE)
    assert condition.turn != "nobody" or not facts.get("is_down") or condition.state == "finished"
    assert step is ControllerStep.NOTHING
    assert isinstance(condition.advice, str) and bool(condition.why) == bool(condition.reason_code)
    needs_a_person = condition.state in ("failed", "suspended", "queued", "stalled", "finishing")
    assert condition.advice or not needs_a_person


def test_a_job_that_has_failed_for_good_is_not_starting():
    condition, step = derive(replace(BASE, **STARTING | scheduler("gone", "PodFailurePolicy")))
    assert (condition.state, condition.reason_code) == ("failed", "program_failed")
    assert step is ControllerStep.GIVE_UP


PINNED = {"scheduled": ScheduledJob(state="pending", is_pinned=True)}


@pytest.mark.parametrize(
    ("facts", "turn", "wanted_attempt"),
    [
        ({}, "nobody", None),
        (DOWN | stop("hang"), "site", None),
        (DOWN | order() | {"is_saving": True}, "site", 3),
        (DOWN | order(in_allocation=True), "launchers", 3),
        (DOWN | order(), "scheduler", 3),
        (DOWN | wanted("limit: j1") | refused("limit: j1"), "person", 3),
        (scheduler("pending"), "scheduler", 3),
        (scheduler("pending") | at(QUEUE_END + 60), "person", 3),
        (PINNED, "site", 3),
        (PINNED | {"holds": parse_refusal("mode observe")}, "person", 3),
    ],
)
def test_the_record_says_what_is_wanted_and_whose_turn_it_is(facts, turn, wanted_attempt):
    condition = condition_of(facts)
    assert (condition.turn, condition.wanted_attempt) == (turn, wanted_attempt)


RESTARTS = {
    "first order": wanted(),
    "first refusal is to be recorded": wanted("limit: j1"),
    "refusal has passed": refused("limit: j1") | wanted(),
    "ended while it waited": order("failed", "no_spare")
    | wanted()
    | scheduler("failed")
    | at(500.0),
    "other nodes after a failure": order("failed", "no_spare") | wanted(differs=True),
    "resumed after a failure": order("failed", "suspended") | wanted() | scheduler("running"),
    "spare lost under way": order() | wanted(differs=True, has_lost_spare=True),
    "spare lost after acceptance": order("done") | wanted(has_lost_spare=True),
    "timed out, a pod is missing": order("timed_out") | wanted() | scheduler("starting"),
    "failed, a pod waits": order("failed") | wanted() | scheduler("partial") | at(1500.0),
}


@pytest.mark.parametrize("case", RESTARTS)
def test_a_wanted_restart_is_ordered_if_something_has_changed(case):
    condition, step = derive(replace(BASE, **DOWN | RESTARTS[case]))
    assert (condition.state, condition.reason_code, step) == (
        "recovering",
        "restarting",
        ControllerStep.RESTART,
    )
    assert condition.why


def test_a_job_that_its_scheduler_has_cancelled_is_given_up_once_and_never_restarted():
    facts = replace(BASE, **DOWN | wanted() | scheduler("cancelled"))
    condition, step = derive(facts)
    assert (condition.state, condition.reason_code, step) == (
        "finished",
        "cancelled",
        ControllerStep.GIVE_UP,
    )
    assert derive(replace(facts, is_given_up=True)) == (condition, ControllerStep.NOTHING)


def test_a_state_that_outlasts_its_limit_is_failed_and_keeps_its_reason():
    limit_t = WAIT_END + TEARDOWN_SECONDS
    assert condition_of(STORAGE | DOWN | at(limit_t)).state == "waiting"
    overdue = condition_of(STORAGE | DOWN | at(limit_t + 0.5))
    assert (overdue.state, overdue.reason_code, overdue.until) == ("failed", "storage", None)


@pytest.mark.parametrize(
    ("facts", "advice"),
    [
        (order("failed"), "outrider restart j1"),
        (order("failed", "job_failed"), "submit"),
        (order("failed") | scheduler("gone"), "submit"),
        (refused("limit: j1") | wanted("limit"), "outrider restart j1"),
        (refused("mode advise: ..") | wanted("advise"), "outrider approve abcd1234"),
        (refused("mode advise: .."), "outrider restart j1"),
        (
            refused("mode advise: ..") | wanted("paused") | {"holds": parse_refusal("paused")},
            "outrider resume",
        ),
        (
            refused("maintenance of n2") | wanted("maintenance"),
            "--off n2`, or `outrider restart j1",
        ),
        (refused("crash_loop: j1"), "outrider restart j1"),
        (
            order("failed", "pending")
            | {"scheduled": ScheduledJob(state="pending", reason="PartitionDown", is_blocked=True)},
            "remove that reason",
        ),
        (
            order("failed", "no_spare") | wanted(lacking=("n3", "n2"), repairable="n2"),
            "n2 and run `outrider release n2",
        ),
        (order("failed", "no_spare") | wanted(lacking=("n2",)), "free a node"),
        (order("failed", "no_spare"), "free a node"),
        (order("failed", "not_supported"), "submit it again"),
        (order("failed", "no_such_job"), "submit it again"),
        (order("failed", "no_such_job") | {"has_pods": True}, "delete its pods"),
        (order("failed", "not_supported") | {"has_pods": True}, "delete its pods"),
        (scheduler("partial"), "free a node"),
        (STORAGE, "storage"),
    ],
)
def test_the_advice_is_what_brings_this_job_back(facts, advice):
    assert advice in condition_of(DOWN | facts).advice


@pytest.mark.parametrize(
    ("facts", "why"),
    [
        (scheduler("cancelled"), "It was cancelled"),
        (scheduler("cancelled", "TIMEOUT"), "Its scheduler has ended it (TIMEOUT)"),
        (scheduler("failed"), "It has failed"),
        (scheduler("gone", "BackoffLimit"), "It has failed"),
        ({}, "It is over"),
    ],
)
def test_a_job_that_was_given_up_says_how_it_ended(facts, why):
    assert condition_of(facts | {"is_given_up": True}).why.startswith(why)


@pytest.mark.parametrize(
    ("facts", "cause"),
    [
        ({}, "node.lost"),
        (STORAGE, "/shared"),
        (stop("quiet"), "earlier starts"),
        (scheduler("pending", "Priority"), "Priority"),
        (order("failed", error="no such partition"), "no such partition"),
        (order("timed_out"), "timed out"),
        (order("done") | at(EFFECT_DUE), "accepted"),
        (order() | at(EFFECT_DUE), "ordered"),
    ],
)
def test_the_reason_names_the_cause(facts, cause):
    assert cause in condition_of(DOWN | facts).why


# --- which stops are outages ---


def counts_as_outage(facts):
    whole = replace(BASE, **facts)
    return is_outage(whole, whole.stop)


BY_OUTRIDER = {"is_stopped_by_outrider": True}
OUTAGES = {
    "hang": (stop("hang"), True),
    "failed": (stop("failed"), True),
    "dead": (stop("dead"), True),
    "quiet": (stop("quiet", 5000.0), False),
    "stopped": (stop("stopped", 5000.0), False),
    "stopped on purpose": (stop("cancelled") | order(), False),
    "cancelled": (stop("dead") | scheduler("cancelled"), False),
    "ended for good": (stop("cancelled") | scheduler("gone", "BackoffLimit"), True),
    "forgotten": (stop("stopped") | scheduler("gone"), False),
    "queued with a reason": (stop("stopped") | scheduler("pending", "Priority"), False),
    "queued without a limit": (stop("stopped", 1e6) | scheduler("pending") | NO_QUEUE_LIMIT, False),
    "held by an order": (stop("dead") | scheduler("held") | order(), True),
    "ending after a failure": (stop("dead") | scheduler("ending"), True),
    "ending by an order": (stop("stopped") | scheduler("ending") | order(), True),
    "finished": (stop("finished", 5000.0, ranks_left=0), False),
    "quiet under launchers": (stop("quiet", 5000.0) | scheduler("running") | LAUNCHERS, False),
    "stopped, no answer yet": (stop("stopped") | order() | at(5000.0), True),
    "stopped, no spare": (stop("stopped") | order("failed", "no_spare") | at(5000.0), True),
    "stopped by a person after a refusal": (stop("stopped") | refused("limit"), False),
    "stopped after slow starts": (stop("stopped", 5000.0) | {"start_seconds": 1.0}, False),
}


@pytest.mark.parametrize("case", OUTAGES)
def test_a_stop_is_an_outage_unless_a_person_or_the_scheduler_wants_it(case):
    facts, expected = OUTAGES[case]
    assert counts_as_outage(facts) is expected


@pytest.mark.parametrize(
    ("kind", "facts", "limit_seconds"),
    [
        ("hang", scheduler("suspended"), 2000.0),
        ("dead", scheduler("held"), 2000.0),
        ("stopped", scheduler("pending"), 2000.0),
        ("stopped", scheduler("ending"), PARTIAL_SECONDS),
        ("quiet", scheduler("ending"), PARTIAL_SECONDS),
        ("quiet", scheduler("partial"), PARTIAL_SECONDS),
        ("stopped", scheduler("running") | LAUNCHERS, PARTIAL_SECONDS),
        ("finished", {}, 600.0),
        ("quiet", {"start_seconds": 10.0}, SLOW_START_SECONDS),
        ("quiet", {"start_seconds": 100.0}, 400.0),
        ("quiet", order() | at(SINCE), 41.0),
    ],
)
def test_a_harmless_stop_becomes_an_outage_after_its_limit(kind, facts, limit_seconds):
    details = {"ranks_left": 1, "step_seconds": 10.0}
    assert not counts_as_outage(facts | stop(kind, limit_seconds, **details))
    assert counts_as_outage(facts | stop(kind, limit_seconds + 0.5, **details))


@pytest.mark.parametrize(
    ("kind", "facts", "last_t"),
    [
        ("stopped", order("done"), EFFECT_DUE),
        ("stopped", refused("limit") | BY_OUTRIDER, SINCE + TEARDOWN_SECONDS),
        ("quiet", order(), SINCE + 1.0),
    ],
)
def test_ranks_that_stop_soon_after_a_decision_were_stopped_for_its_fault(kind, facts, last_t):
    assert counts_as_outage(facts | stop(kind, 100.0) | at(last_t + 100.0))
    assert not counts_as_outage(facts | stop(kind, 100.0) | at(last_t + 100.5))


@pytest.mark.parametrize(("now", "needs_person"), [(QUEUE_END, False), (QUEUE_END + 60, True)])
def test_a_job_that_is_suspended_while_it_is_down_wakes_nobody_until_its_limit(now, needs_person):
    facts = DOWN | order("failed", "no_spare") | scheduler("suspended") | at(now)
    assert condition_of(facts).needs_person is needs_person


@pytest.mark.parametrize(
    ("facts", "needs_person"),
    [
        ({}, False),
        ({"is_program_error": False}, False),
        ({"is_attached": True}, False),
        ({"is_program_error": False, "is_attached": True}, True),
        (stop("failed"), True),
        ({"has_pods": True}, True),
    ],
)
def test_killed_ranks_that_no_scheduler_can_restart_are_left_to_their_owner(facts, needs_person):
    killed = DOWN | stop("dead") | {"is_program_error": True} | wanted() | at(SINCE + 100)
    refusal = scheduler("running") | order("failed", "not_supported")
    assert condition_of(killed | refusal | facts).needs_person is needs_person


@pytest.mark.parametrize(
    ("awaits_verdict", "step"), [(False, ControllerStep.RESTART), (True, ControllerStep.NOTHING)]
)
def test_a_job_keeps_its_allocation_until_a_silent_node_is_judged(awaits_verdict, step):
    facts = DOWN | LAUNCHERS | order("failed", "no_start") | wanted(differs=True)
    assert derive(replace(BASE, awaits_verdict=awaits_verdict, **facts))[1] is step
