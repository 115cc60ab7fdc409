"""Generated weeks: seeds that once failed hold, and faults that are put back are found."""

import subprocess
import sys
from dataclasses import replace
from functools import partial

import pytest

from alerts.schedulers import kube_nodes, kubernetes, slurm, slurm_states
from alerts.schedulers.base import SchedulerError
from alerts.webhook_schema import Data
from detectors.core.cluster.state import ClusterState
from detectors.core.leader.jobs import restart_plans
from detectors.core.leader.jobs.job_orders import JobOrders
from detectors.core.leader.jobs.restart_needs import RestartNeeds
from detectors.core.leader.nodes.node_states import NodeStateKeeper
from detectors.core.leader.operator_commands import OperatorCommands
from detectors.witness import webhook_bodies
from drills.chaos import weeks
from drills.chaos.judge import Judge
from drills.chaos.models import kubernetes_model, launchers
from drills.chaos.run import play_virtual
from drills.chaos.story import shrink
from drills.chaos.weeks import make_own_week, make_plain_week, make_rack_week, make_week
from outrider.launcher.coordinator import Coordinator
from outrider.launcher.job_plan import JobPlan
from outrider.model.node_conditions import NodeCondition, Removal, ServiceState
from outrider.model.recovery.failure_record import FailureRecord

#: Seed -> the bug that it has found. Many have no other test, so the seeds are not sampled.
FOUND = {
    16: "a spare with a missing library made the job fail for good",
    40: "storage counted as hanging while one of its clients had no power",
    44: "a late order ended pods that had been started again, without a snapshot",
    59: "spares of an allocation became slots of the requeued job",
    62: "the answer about a deleted job ended the one that was submitted after it",
    71: "pods returned to a node that had failed twice",
    76: "an attempt was restarted before its nodes were known",
    101: "the peers of a rank that died before it attached were blamed",
    102: "a drained job whose other pod was lost counted as finished",
    136: "an order during a suspension killed the ranks at the resume",
    32: "ranks that saved after a cancel were reported as hung",
    171: "a fault on the node of a cancelled job was paged as that job's outage",
    272: "a page that waited for a snapshot was delivered after a newer one",
    324: "a restart after a suspension had no snapshot",
    422: "a cancelled job that Slurm was still ending was paged as down",
    426: "an order that had waited for the scheduler restarted a job that trained again",
    465: "an operator's restart kept a job off a node after that was released",
    605: "a node whose ranks had started was blamed for a rank that was killed on another",
    743: "a launcher that connected to a new coordinator during a drain killed its ranks unsaved",
    791: "a pod that outlived its deleted job on a lost node was paged as an outage",
    822: "a job that was given up did not wait for a node after an operator's restart",
    890: "a failure on a suspect that the ranks had returned to was blamed on the program",
    1366: "a new node was blamed for a rank that was killed on another right after the start",
    1724: "a pre-empted job waited for the nodes that an earlier restart had chosen",
    2135: "an attempt that hung before its first step was noticed only after half an hour",
    10227: "an order for an earlier attempt killed the ranks of the present one unsaved",
    10252: "a job whose nodes Slurm had removed from its allocation was taken for another user's",
}
FOUND_AMONG_OTHERS = {
    13: "a lost GPU ended a job for good before its restart could be approved",
    44: "witnesses disagreed on the start of a job that had failed for good, so no page said so",
    139: "a job that Slurm held after a failed Prolog had no page",
    150: "a restarted witness dated a pause from its host's boot",
    174: "a pod on a lost node was deleted gracefully, and never ended",
    177: "a requeued job took its suspects although another node was idle",
    230: "a spare in another job's allocation counted as free",
    260: "a job that awaited an approval was given up when another got its GPUs",
    334: "a moved job waited for good beside the node that it had left",
    356: "a stalled replica lost its GPU, and its copy stayed on a node that the job left",
    30025: "a restart that had waited for storage was not ordered when that returned",
    30032: "launchers started ranks a second time on a quarantined node",
    30069: "a job left the node with its only copy while storage hung",
    30085: "an order that a release had overtaken kept the job off that node for good",
    30100: "a description that had waited in a spool was taken for a new start",
    30129: "another team's pods with the same label made a failed job count as replaced",
    40023: "an order that a later one had replaced gave the job's nodes back",
    41142: "a restart that had expired in a pause was repeated only after minutes",
    41152: "a pod that was placed on a node before it lost power was never replaced",
    41173: "storage that hung later made outages of programs that had failed",
    41224: "a node whose job had died of its lost GPU counted as working, and was not drained",
    41305: "the release of a lost node sent a job that awaited a requested one to the queue",
    41393: "a pod that was placed on a node before it lost a GPU waited there for good",
    41404: "a rank's restart gave the allocation back while the loss of a node was unconfirmed",
    42024: "a job that Slurm had ended waited for a node that nobody had requested",
    42116: "a later order overtook a release, and the job waited beside its repaired node",
    42127: "a hung job counted as failed while the witnesses' views were stale",
    42139: "a job that was held during a long outage of Slurm had no page",
    42324: "a requeued job did not fetch its only copy from a node that it had lost",
    42350: "a job that lost a node during a move waited for good beside the one that it had left",
    42523: "views of the attempt before were taken for that of new pods with its number",
    42542: "a restarted witness dropped an Xid that had come after a node's release",
    43091: "a spooled description of an earlier submission ended the job that had followed it",
    44081: "launchers that had started no rank yet stayed on quarantined nodes for good",
    44248: "a recalled vote on an attempt restarted the new pods that had got its number",
    45061: "a quarantine that had expired in a pause was repeated only after minutes",
    45251: "an Xid within a second after a release was taken for the one before it",
    45385: "a node that was drained after a job's requeue stayed excluded after its repair",
    45439: "a job that Slurm had placed after a move was requeued a second time",
    45581: "a job that lost a node during a move gave its only spare to the healthy node",
    46003: "new pods counted attempts from 1, and so read no copies",
    51093: "launchers without an order waited beside the node that an operator had had them leave",
    46015: "a replica that failed soon after its peer's node was lost did not save its copy",
    46596: "a node that had booted again counted as running its rank, so new pods were not seen",
    46741: "launchers were held back for good after the storage had recovered",
    46833: "a late order ended the next attempt for a node that it could stay on",
    46891: "a job that Slurm held again after its release had no second page",
    47101: "a failed job was forgotten when another team's job of its name got its GPUs",
    47221: "an order for launchers that had ended was waited for until Slurm forgot the job",
    47316: "an order that came seconds after a suspension ended a rank unsaved",
    47379: "the pod on a lost node stayed, because a move had already named that node",
    47386: "a job's outage ended when its launchers stopped the ranks that hung",
    47425: "a job that trained was requeued, because Slurm had not chosen the spares of an order",
    47429: "of two suspects, a job got the one on which it had just failed again and again",
    47722: "a moved job gave its nodes back because a node of a reservation was idle",
    48065: "an operator's snapshot overtook a restart, and the agents dropped that",
    48105: "a node that could start no rank was kept, because other failures were the program's",
    48135: "a client that died just before the storage recovered kept its job waiting",
    48339: "a job was given up when another got its GPUs before its scheduler had answered",
}


@pytest.mark.slow(quick=["44"])
@pytest.mark.parametrize("seed", FOUND)
def test_every_invariant_holds_on_a_cluster_of_its_own(tmp_path, seed):
    result = play_virtual(make_own_week(seed), tmp_path)
    assert result.violations == [], "\n".join([FOUND[seed], *result.timeline])


@pytest.mark.slow(quick=["46833"])
@pytest.mark.parametrize("seed", FOUND_AMONG_OTHERS)
def test_every_invariant_holds_among_other_users(tmp_path, seed):
    result = play_virtual(make_week(seed), tmp_path)
    assert result.violations == [], "\n".join([FOUND_AMONG_OTHERS[seed], *result.timeline])


GIVES_NODES_BACK = pytest.mark.xfail(strict=True, reason="no spare is requested within a domain")


@pytest.mark.slow(quick=["2"])
@pytest.mark.parametrize("seed", [2, pytest.param(4, marks=GIVES_NODES_BACK), 9, 10, 12])
def test_every_invariant_holds_on_racks(tmp_path, seed):
    result = play_virtual(make_rack_week(seed), tmp_path)
    assert result.violations == [], "\n".join(result.timeline)


def test_a_job_without_a_spare_in_its_domain_loses_its_nodes_without_outrider_too(tmp_path):
    week = make_rack_week(4)
    job = replace(week.jobs[0], has_launchers=False, requests_nodes=False, has_sdk=False)
    alone = replace(week, mode="observe", jobs=(job,), events=week.events[:2])
    assert any("(llm) is FAILED" in line for line in play_virtual(alone, tmp_path).timeline)


@pytest.mark.slow
def test_another_process_plays_the_same_week(tmp_path):
    options = ["simulate", "--chaos", "--weeks", "--runs", "1", "--seed", "3"]
    command = [sys.executable, "-m", "outrider.cli.shell", *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=500, check=True)
    assert done.stdout.startswith("\n".join(play_virtual(make_week(3), tmp_path).timeline))


def never_leave_a_node_without_an_xid(patch):
    patch.setattr(FailureRecord, "suspects", lambda *_: set())


def restart_while_storage_hangs(patch):
    patch.setattr(RestartNeeds, "hanging_storage", lambda *_: "")


def requeue_a_suspended_job(patch):
    patch.setattr(slurm, "SUSPENDED", frozenset())
    patch.setitem(slurm_states.JOB_STATES, "SUSPENDED", "running")


def count_evictions_as_failures(patch):
    patch.setattr(Coordinator, "_on_leaving", lambda *_: None)
    patch.setattr(launchers, "JobPlan", partial(JobPlan, max_restarts=0))


def give_up_on_a_pod_that_waits_for_a_node(patch):
    patch.setattr(launchers, "JobPlan", partial(JobPlan, wait_seconds=10.0))
    patch.setattr(kubernetes_model, "REPLACED_CODES", {137, 143, 255})


def fail_the_job_with_a_deleted_pod(patch):
    patch.setattr(kubernetes_model, "REPLACED_CODES", {75})


def start_ranks_on_a_quarantined_node(patch):
    patch.setattr(restart_plans, "place", lambda *_, **__: {})
    patch.setattr(Coordinator, "_on_service", lambda *_, **__: None)
    patch.setattr(Judge, "_observe_nodes", lambda *_: None)  # it would end the week earlier


def page_no_one_about_a_broken_node(patch):
    patch.setattr(webhook_bodies, "_summary", lambda _: webhook_bodies.IncidentSummary())


def kill_ranks_when_their_scheduler_stops_the_job(patch):
    patch.setattr(launchers.LauncherModel, "terminate", launchers.LauncherModel.kill)


def lose_the_emergency_snapshot(patch):
    patch.setattr(webhook_bodies, "_publish_orders", lambda *_: [])


PUT_BACK = [
    (kill_ranks_when_their_scheduler_stops_the_job, "no step lost", 349),
    (lose_the_emergency_snapshot, "no step lost", 196),
    (give_up_on_a_pod_that_waits_for_a_node, "every page is true", 20134),
    (fail_the_job_with_a_deleted_pod, "every page is true", 189),
    (never_leave_a_node_without_an_xid, "trains again", 5),
    (restart_while_storage_hangs, "nothing healthy touched", 56),
    (requeue_a_suspended_job, "no decision of a person undone", 64),
    (count_evictions_as_failures, "every page is true", 124),
    (start_ranks_on_a_quarantined_node, "no start on a bad node", 86),
]


def ignore_an_approval_once_the_job_trains(patch):
    approve = OperatorCommands._approve
    patch.setattr(
        OperatorCommands,
        "_approve",
        lambda self, *args: approve(self, *args) if self._known.outages else None,
    )


def requeue_a_job_whose_batch_host_lost_a_gpu(patch):
    patch.setattr(
        restart_plans.RestartPlanner,
        "_loses_allocation",
        lambda _, state, causes: any(state.batch_host in cause.nodes for cause in causes),
    )


def restart_every_program_after_its_own_error(patch):
    patch.setattr(weeks, "_SMALL_LIMIT", '[[policy.selected_jobs]]\nnames = ["*"]\nmode = "act"\n')


def suspend_the_job_for_one_pod(patch):
    patch.setattr(kubernetes, "_keeps_other_pods", lambda *_: False)


def cordon_every_node_that_a_job_leaves(patch):
    patch.setattr(Data, "faulty_nodes", lambda order: {move.from_ for move in order.replace})


def release_a_node_at_any_uncordon(patch):
    state = kube_nodes._node_state
    patch.setattr(
        kube_nodes,
        "_node_state",
        lambda node: replace(state(node), in_service=not node["spec"].get("unschedulable")),
    )


def keep_a_list_of_free_nodes(patch):
    async def check(self, job, order):
        free = [node for node in await self._api.nodes() if node.states == {"IDLE"}]
        if not free and any(move.to is None for move in order.replace):
            raise SchedulerError("no free node", "no_spare", again=False)

    patch.setattr(slurm.SlurmScheduler, "_check_nodes", check)


def list_all_jobs_before_a_drain(patch):
    drain = slurm.SlurmScheduler.drain

    async def slow(self, order):
        await self._api.jobs()
        return await drain(self, order)

    patch.setattr(slurm.SlurmScheduler, "drain", slow)


def take_a_prologs_hold_for_a_persons(patch):
    patch.setattr(slurm, "FAILED_STARTS", frozenset())
    patch.setattr(slurm, "_may_be_released", lambda _: False)


def take_a_drained_node_for_broken(patch):
    broken = NodeCondition(ServiceState.BROKEN, removal=Removal.DONE)
    takes_no_jobs = NodeStateKeeper._takes_no_jobs
    patch.setattr(NodeStateKeeper, "_takes_no_jobs", lambda *args: takes_no_jobs(*args) and broken)


def know_one_job_of_each_name(patch):
    add = ClusterState._add

    def replace_namesakes(self, state):
        for other in list(self.named(state.name)):
            self.replaced[other.key] = other.attempt
            self._forget(other)
        add(self, state)

    patch.setattr(ClusterState, "_add", replace_namesakes)


def ignore_a_lower_job_id(patch):
    update = ClusterState.update_job
    highest = {}

    def update_unless_lower(self, signal, payload, now):
        name = signal.job.partition("@")[0]
        number = int(payload.launch or 0)
        highest[name] = max(number, highest.get(name, 0))
        return None if 0 < number < highest[name] else update(self, signal, payload, now)

    patch.setattr(ClusterState, "update_job", update_unless_lower)


def count_every_restart_as_a_removal(patch):
    note = JobOrders._note_restart

    def note_and_count(self, state, action, target):
        note(self, state, action, target)
        self._gate.limiter.count_removal(state.node_ranks, action.t)

    patch.setattr(JobOrders, "_note_restart", note_and_count)


def count_reserved_nodes_as_taken(patch):
    async def check(self, job, order):
        for node in await self._read_nodes({move.from_ for move in order.replace}):
            if "RESERVED" in node.states:
                raise SchedulerError("no free node", "no_spare", again=False)

    patch.setattr(slurm.SlurmScheduler, "_check_nodes", check)


def take_a_preempted_job_for_running(patch):
    patch.setitem(slurm_states.JOB_STATES, "PREEMPTED", "running")
    patch.setattr(slurm, "ENDED", slurm.ENDED - {"PREEMPTED"})


PUT_BACK_AMONG_OTHERS = [
    (page_no_one_about_a_broken_node, "a broken node is never offered", 184),
    (ignore_an_approval_once_the_job_trains, "a broken node is never offered", 3521),
    (requeue_a_job_whose_batch_host_lost_a_gpu, "a job keeps what it holds", 112),
    (restart_every_program_after_its_own_error, "nothing healthy touched", 100),
    (suspend_the_job_for_one_pod, "a job keeps what it holds", 30),
    (cordon_every_node_that_a_job_leaves, "nothing healthy touched", 5227),
    (release_a_node_at_any_uncordon, "a broken node is never offered", 4960),
    (keep_a_list_of_free_nodes, "every page is true", 970),
    (list_all_jobs_before_a_drain, "a broken node is never offered", 1349),
    (take_a_prologs_hold_for_a_persons, "trains again", 5155),
    (take_a_drained_node_for_broken, "every page is true", 15477),
    (know_one_job_of_each_name, "a job that is down is somebody's turn", 150),
    (ignore_a_lower_job_id, "a job that is down is paged", 132),
    (count_every_restart_as_a_removal, "a broken node is never offered", 12339),
    (count_reserved_nodes_as_taken, "needs no person", 902),
    (take_a_preempted_job_for_running, "no decision of a person undone", 1708),
]


@pytest.mark.slow
@pytest.mark.sampled(each="invariant")
@pytest.mark.parametrize(
    ("plant", "invariant", "seed", "make"),
    [
        *((*case, make_own_week) for case in PUT_BACK),
        *((*case, make_week) for case in PUT_BACK_AMONG_OTHERS),
    ],
)
def test_a_fault_that_is_put_back_is_found(tmp_path, monkeypatch, plant, invariant, seed, make):
    assert not play_virtual(make(seed), tmp_path).violations
    plant(monkeypatch)
    found = play_virtual(make(seed), tmp_path).violations
    assert invariant in {violation.invariant for violation in found}


def test_a_failed_week_is_shrunk_to_the_events_that_it_needs():
    story = make_own_week(62)
    needed = {story.events[1], story.events[4]}
    assert set(shrink(story, lambda shorter: needed <= set(shorter.events)).events) == needed


@pytest.mark.slow(quick=["910004"])
@pytest.mark.parametrize(
    "seed",
    [
        900004,
        900017,
        900019,
        900033,
        900129,
        900176,
        900189,
        900231,
        910004,
        920574,
        920615,
        930109,
        930125,
        930130,
        950038,
        920003,
        950656,
        960024,
        960133,
        981263,
        981280,
        981543,
        981581,
        1800150,
        1800213,
        1800657,
        2000533,
        1100392,
        2000157,
        2000160,
        2000545,
        2100083,
        2200029,
        2200651,
        2300157,
        2400231,
        2400629,
        2400822,
        2500092,
        2600212,
        2600316,
        2600327,
        2600382,
        2700513,
        2800608,
        2900739,
        3000212,
        3000756,
        3100216,
        3100252,
        3100893,
        3400867,
        3400253,
        3600150,
        3600255,
        3700728,
        3800873,
        3900213,
        3900393,
        4000994,
        4100046,
        4200417,
        4400562,
        4500147,
        9100044,
        9100064,
        9500954,
        9600017,
        9600021,
        9600258,
        9700609,
        9700656,
        9800487,
    ],
)
def test_jobs_without_the_sdk_come_back_and_their_neighbours_are_left_alone(tmp_path, seed):
    assert play_virtual(make_plain_week(seed), tmp_path).violations == []
