"""The plan of a restart: which slots move to which spares, and from which snapshot it resumes."""

import pytest
from support.votes import make_vote

from detectors.core.cluster.job_starts import DescribedStart
from detectors.core.leader.council import Council
from detectors.core.leader.council_state import NewestRestart, NodeCheck
from detectors.core.leader.scheduler_view import ScheduledJob, SchedulerView, SchedulerViews
from outrider.config.policy import Policy
from outrider.incidents import JobCondition, Lifecycle, Replace, open_incident
from outrider.model.fleet import Fleet, Job, Node
from outrider.model.recovery.failure_record import FailureRecord, NodeFailure
from outrider.model.recovery.restart_budget import FailureCount
from outrider.model.refusals import OBSERVED
from outrider.protocol.wire import Placement, RerunPlan
from outrider.signals import Subject

NOW = 100.0


class Site:
    """The job j1 in its second attempt on n1 (two ranks), n2 and n3, and j2 on n1 and n4."""

    def __init__(self, spares=("s1", "s2"), own_spares=(), launcher=False, **policy):
        slots = (("n1", 0), ("n1", 1), ("n2", 0), ("n3", 0))
        fleet = Fleet(
            nodes=tuple(
                Node(node=name) for name in ("n1", "n2", "n3", "n4", "s1", "s2", "own1", "own2")
            ),
            jobs=(
                Job(job="j1", slots=slots, attempt=2, spares=own_spares, launcher=launcher),
                Job(job="j2", slots=(("n1", 2), ("n4", 0)), attempt=2),
            ),
            spares=spares,
        )
        self.council = Council(fleet, Policy(**policy), ("w1",))
        self.known = self.council.state
        self.job = self.council.cluster.jobs["j1"]
        self.nodes = self.council.nodes.table
        self.planner = self.council.jobs.needs.planner

    def restart(self, job="j1", attempt=2):
        record = self.known.job(job)
        record.restart = record.restart_of(attempt) or NewestRestart(
            attempt=attempt, incident="", decided_t=NOW
        )
        return record.restart

    def plan(self, cause, *earlier, unfit=(), taken=None):
        if earlier:
            self.known.incidents.update((other.id, other) for other in earlier)
            self.restart().causes = tuple(other.id for other in earlier)
        self.council.nodes.states.refresh(self.council.cluster.row, NOW)
        return self.planner.plan(self.job, cause, set(unfit), NOW, taken)

    def moves(self, *causes, **options):
        return {move.from_: move.to for move in self.plan(*causes, **options).replace}

    def suspect(self, *nodes):
        failures = [NodeFailure(node, NOW, 10.0) for node in nodes] * 2
        self.known.job("j1").first_failures = FailureRecord(failures=failures)

    def scheduler_reports(self, **view):
        self.nodes.schedulers = SchedulerViews([SchedulerView(**view)])

    def order(self, job, node, spare, attempt=2):
        self.restart(job, attempt).moves = (Replace(slot=0, from_=node, to=spare),)


def incident(fault="job.hang", subject=None, culprit="job", reason_code="", **details):
    vote = make_vote(fault, subject or Subject(job="j1"), culprit=culprit, reason_code=reason_code)
    opened = open_incident(vote, {}, NOW)
    opened.jobs = {"j1": 2, "j2": 2}
    for name, value in details.items():
        setattr(opened.details, name, value)
    return opened


def lost(node, **details):
    opened = incident("node.lost", Subject(node=node), "node", **details)
    opened.nodes = [node]
    return opened


def replay_on(node):
    return incident("job.loss_nan", replay=RerunPlan(first=5, last=6, earliest=0, node=node))


def test_all_slots_of_a_faulty_node_move_to_one_spare():
    plan = Site().plan(lost("n1"))
    assert plan.replace == tuple(Replace(slot=slot, from_="n1", to="s1") for slot in (0, 1))
    assert (plan.rule, plan.placement, plan.rerun, plan.checked) == ("newest", None, None, ())


def test_the_nodes_of_earlier_causes_are_left_too_unless_they_were_released():
    causes = (lost("n1"), lost("n2", released=["n2"]), lost("n3"))
    assert Site(spares=("s1",)).moves(*causes) == {"n1": "s1", "n3": None}


def test_an_unfit_spare_takes_no_slot_but_keeps_those_that_it_has():
    assert Site().moves(lost("n1"), unfit={"s1", "n2"}) == {"n1": "s2"}


def test_a_spare_that_has_passed_its_test_comes_first_and_is_not_tested_again():
    site = Site()
    site.nodes.checks["s2"] = NodeCheck(result="passed")
    plan = site.plan(lost("n2"), lost("n3"))
    assert ([move.to for move in plan.replace], plan.checked) == (["s2", "s1"], ("s2",))


def test_a_spare_in_the_allocation_comes_before_those_of_the_site():
    site = Site(own_spares=("own1", "own2"))
    assert site.moves(lost("n1"), unfit={"own1"}, taken={"n1": "s2"}) == {"n1": "own2"}
    assert site.moves(lost("n1"), unfit={"own1", "own2"}, taken={"n1": "s2"}) == {"n1": "s2"}


def test_jobs_that_shared_a_node_share_its_spare_for_that_node_only():
    site = Site()
    assert site.moves(lost("n1"), lost("n2"), taken={"n2": "s1"}) == {"n1": "s2", "n2": "s1"}
    assert site.moves(lost("n2"), taken={"n4": "s1"}) == {"n2": "s2"}


def test_a_job_follows_another_to_a_spare_of_the_site_but_not_into_its_allocation():
    site = Site()
    site.order("j2", "n1", "own1")
    assert site.moves(lost("n1")) == {"n1": "s1"}
    site.order("j2", "n1", "s2")
    site.nodes.spares.claimed["s2"] = lost("n1").id
    assert site.moves(lost("n1")) == {"n1": "s2"}


@pytest.mark.parametrize(("attempt", "spares"), [(2, ["s2", "s1"]), (1, ["s1", "s2"])])
def test_an_amended_plan_keeps_the_spares_that_were_ordered_for_this_attempt(attempt, spares):
    site = Site()
    site.order("j1", "n2", "s1", attempt)
    assert site.moves(lost("n1"), lost("n2")) == dict(zip(("n1", "n2"), spares, strict=True))
    assert site.council.store.moving_to("s1") == ([site.job] if attempt == 2 else [])
    assert site.council.store.moving_to("s2") == []


def test_an_ordered_spare_is_kept_although_it_is_claimed_and_replaced_if_it_is_unfit():
    site = Site()
    site.order("j1", "n2", "s2")
    site.nodes.spares.claimed["s2"] = "another incident"
    assert site.moves(lost("n2")) == {"n2": "s2"}
    assert site.moves(lost("n2"), unfit={"s2"}) == {"n2": "s1"}


def test_a_claimed_spare_is_used_again_only_by_its_incident_and_while_it_is_unused():
    site = Site()
    site.nodes.spares.claimed |= {"n4": lost("n2").id, "s2": lost("n2").id}
    assert site.moves(lost("n2")) == {"n2": "s2"}
    assert site.moves(lost("n3")) == {"n3": "s1"}
    site.order("j2", "n4", "s2")
    cause = lost("n2")
    del cause.jobs["j2"]
    assert site.moves(cause) == {"n2": "s1"}


@pytest.mark.parametrize(("spares", "moves"), [(("s1",), {"n2": "s1"}), ((), {})])
def test_the_node_of_a_replay_is_left_only_for_a_spare(spares, moves):
    site = Site(spares)
    cause = replay_on("n2")
    assert site.moves(cause) == moves
    assert (site.plan(cause).rerun, site.plan(cause).placement) == (cause.details.replay, None)


@pytest.mark.parametrize(
    ("launcher", "cause", "moves", "can_stay"),
    [
        (True, incident(), {"n2": "s1", "n3": None}, True),
        (False, incident(), {"n2": "s1", "n3": None}, False),
        (True, lost("n1"), {"n1": "s1", "n2": None, "n3": None}, False),
    ],
)
def test_the_scheduler_is_asked_for_the_suspects_that_get_no_spare(
    launcher, cause, moves, can_stay
):
    site = Site(spares=("s1",), launcher=launcher)
    site.suspect("n2", "n3")
    site.scheduler_reports()
    assert (site.moves(cause), site.plan(cause).placement.can_stay) == (moves, can_stay)


def test_the_scheduler_is_asked_to_avoid_a_broken_node_that_is_still_in_service():
    site = Site(spares=())
    unapproved = incident("gpu.fallen_off_bus", Subject(node="n2"), "gpu")
    unapproved.nodes, unapproved.response = ["n2"], "restart"
    site.known.incidents[unapproved.id] = unapproved
    site.known.node_faults["n2"] = [unapproved.id]
    site.scheduler_reports()
    assert site.moves(incident()) == {"n2": None}
    assert site.plan(incident()).placement.suspects == ("n2",)


def test_launchers_that_request_nodes_keep_their_allocation_until_an_operator_restarts_them():
    site = Site(spares=("s1",), launcher=True)
    site.job.requests_nodes = True
    site.scheduler_reports()
    site.suspect("n3")
    plan = site.plan(lost("n2"))
    assert (site.moves(lost("n2")), plan.placement.in_allocation) == ({"n2": None}, True)
    command = incident("job.planned_stop", reason_code="command", members=["n2"])
    assert site.moves(command) == {"n2": "s1", "n3": None}
    assert not site.plan(command).placement.in_allocation


def after_launchers_started_nothing():
    site = Site(own_spares=("own1", "own2"), launcher=True)
    site.restart().moves = site.plan(lost("n2")).replace
    site.restart().error_code = "no_start"
    site.restart().causes = (lost("n2").id,)
    return site


@pytest.mark.parametrize(("scheduled", "keeps_launchers"), [("running", False), ("partial", True)])
def test_the_scheduler_gets_the_plan_that_launchers_did_not_carry_out(scheduled, keeps_launchers):
    site = after_launchers_started_nothing()
    site.scheduler_reports(jobs={"j1": ScheduledJob(state=scheduled, attempt=2)})
    plan = site.plan(lost("n2"))
    assert plan.replace == site.restart().moves
    assert (plan.placement.in_allocation, plan.placement.has_launchers) == (False, keeps_launchers)


def test_launchers_get_no_order_once_the_scheduler_has_ended_their_job():
    site = Site(own_spares=("own1",), launcher=True)
    site.scheduler_reports(jobs={"j1": ScheduledJob(state="failed", attempt=2)})
    assert not site.plan(incident()).placement.in_allocation


def test_launchers_that_started_nothing_get_the_order_for_a_node_that_was_lost_meanwhile():
    site = after_launchers_started_nothing()
    assert site.plan(lost("n3"), lost("n2")).placement.in_allocation


@pytest.mark.parametrize(("attempt", "moves"), [(1, {"n2": None}), (2, {})])
def test_a_suspect_is_kept_once_the_scheduler_had_too_few_nodes_for_this_restart(attempt, moves):
    site = Site(spares=())
    site.suspect("n2")
    site.scheduler_reports()
    site.restart(attempt=attempt).lacks_nodes = True
    assert site.moves(incident()) == moves
    assert site.plan(incident()).placement == Placement(suspects=("n2",), in_allocation=False)


def test_a_move_by_an_operator_is_graceful_and_avoids_its_node_until_a_release():
    site = Site()
    command = incident(
        "job.planned_stop", reason_code="command", members=["n2", "n3"], released=["n3"]
    )
    assert site.plan(command).placement == Placement(
        moves={"n2": "s1"},
        avoided=("n2",),
        unwanted=("n2",),
        graceful=True,
        in_allocation=False,
        can_stay=True,
    )
    assert site.moves(incident(members=["n2"])) == {}
    site.scheduler_reports(drained={"n2": "firmware"})
    assert site.plan(command).placement.unwanted == (), "a drained node is not even the last choice"


@pytest.mark.parametrize(
    ("fault", "state", "seconds", "is_graceful"),
    [
        ("node.reboot", Lifecycle.TRAINING, 90.0, True),
        ("node.reboot", Lifecycle.TRAINING, 1.0, False),
        ("node.reboot", Lifecycle.WAITING, 90.0, False),
        ("job.loss_nan", Lifecycle.TRAINING, 90.0, False),
    ],
)
def test_a_job_that_has_trained_on_since_a_refusal_saves_at_its_stop(
    fault, state, seconds, is_graceful
):
    site = Site(launcher=True)
    site.restart().refusal = OBSERVED
    site.restart().decided_t = NOW - seconds
    site.known.job("j1").condition = JobCondition(state=state, attempt=2)
    assert site.plan(incident(fault)).placement.graceful == is_graceful


def test_launchers_get_what_they_cannot_learn_from_the_agents_of_quarantined_nodes():
    site = Site(spares=("s1",), own_spares=("own1",), launcher=True)
    site.scheduler_reports(drained={"n2": "firmware"})
    site.known.recovery.quarantined |= {"own1": "i1", "n4": "i2"}
    site.suspect("n1", "n3", "n4")
    site.known.job("j1").failures = FailureCount(failures=2)
    assert site.plan(lost("n1"), unfit={"own1", "s2"}).placement == Placement(
        moves={"n1": "s1"},
        avoided=("n2",),
        suspects=("n3", "n4"),
        failures=2,
        in_allocation=False,
        has_launchers=True,
    )


@pytest.mark.parametrize(("described_attempt", "fence"), [(2, 9), (1, 0)])
def test_launchers_get_the_fence_of_the_attempt_to_end_if_it_is_known(described_attempt, fence):
    site = Site(launcher=True)
    site.job.described = DescribedStart(attempt=described_attempt, fence=9)
    assert site.plan(incident()).placement == Placement(
        attempt_fence=fence, in_allocation=True, has_launchers=True
    )


@pytest.mark.parametrize(
    ("limit", "failures", "rule", "is_crash_loop"),
    [
        (1, 1, "newest", False),
        (1, 2, "previous", False),
        (1, 3, "previous", True),
        (0, 9, "newest", False),
    ],
)
def test_the_last_try_of_a_failing_job_takes_the_snapshot_before(
    limit, failures, rule, is_crash_loop
):
    site = Site(crash_loop_attempts=limit)
    site.known.job("j1").failures = FailureCount(failures=failures)
    assert (site.plan(incident()).rule, site.planner.is_crash_loop("j1")) == (rule, is_crash_loop)


RANK = Subject(job="j1", rank=0)


@pytest.mark.parametrize(
    ("cause", "rule"),
    [
        (incident("job.loss_nan"), "last_good"),
        (incident("job.loss_nan", RANK, exit_code=1), "last_good"),
        (incident("gpu.sdc"), "last_good"),
        (incident("gpu.sdc", RANK, exit_code=1), "newest"),
        (incident(replay=RerunPlan(first=5, last=6, earliest=0)), "last_good"),
    ],
)
def test_a_job_whose_state_may_be_corrupted_resumes_from_before_the_fault(cause, rule):
    assert Site().plan(cause).rule == rule


@pytest.mark.parametrize(("fault", "stays"), [("gpu.fallen_off_bus", True), ("node.lost", False)])
def test_an_allocation_outlives_a_gpu_of_its_batch_host_but_not_the_host(fault, stays):
    site = Site(own_spares=("own1",), launcher=True)
    site.job.batch_host = "n1"
    cause = lost("n1")
    cause.fault = fault
    assert site.plan(cause).placement.in_allocation is stays


@pytest.mark.parametrize(
    ("drained", "moves"), [(["n1", "n2", "own1"], {}), (["n2"], {"n2": "own1"})]
)
def test_launchers_leave_a_node_that_takes_no_new_jobs_only_for_a_better_one(drained, moves):
    site = Site(own_spares=("own1",), launcher=True)
    site.scheduler_reports(drained=dict.fromkeys(drained, "update"))
    placement = site.plan(incident(), unfit={"own1"} & set(drained)).placement
    assert (placement.in_allocation, placement.moves) == (True, moves)


@pytest.mark.parametrize(
    ("nodes_min", "lacks_nodes", "shrinks"),
    [(2, True, True), (2, False, False), (3, True, False), (0, True, False)],
)
def test_an_elastic_job_shrinks_once_no_node_is_to_be_had(nodes_min, lacks_nodes, shrinks):
    site = Site(spares=(), launcher=True)
    site.job.nodes_min = nodes_min
    site.restart().lacks_nodes = lacks_nodes
    placement = site.plan(lost("n2")).placement
    assert placement.shrinks is placement.in_allocation is shrinks
