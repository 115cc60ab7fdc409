"""A job's exits were lost, so that only its scheduler knows that its ranks have ended."""

from dataclasses import replace
from math import inf

import msgspec
import pytest

from detectors.core.leader.scheduler_view import (
    LISTED_SECONDS,
    ScheduledJob,
    SchedulerView,
    SchedulerViews,
)
from detectors.core.leader.stored_state import encode_state
from detectors.ledger.views import read_leader_state, read_view
from detectors.witness.api.job_states import (
    START_SECONDS,
    ReportedState,
    is_repeat,
    report_to_store,
)
from detectors.witness.intake.scheduler_stops import SchedulerStops, suspension_signal
from drills.harness.core_cluster import Cluster, small_fleet
from outrider.config.policy import Policy

START = {"launch": "7", "attempt": 1}
LIMIT_SECONDS = 60.0
STAGES = ["init", "train", "eval", "end", "end under a launcher"]


def job_in(stage, limit_seconds=LIMIT_SECONDS):
    limits = ("init", "compile", "train", "eval", "checkpoint")
    policy = Policy(mode="act", **{f"{phase}_seconds": limit_seconds for phase in limits})
    cluster = Cluster(msgspec.structs.replace(small_fleet(nodes=3), jobs=()), policy)
    cluster.stepping = False

    def send(kind, value, **data):
        cluster.signal(kind, job="a", node="n1", rank=0, value=value, data=START | data)

    send("job", 1, slots=[["n1", 0]], launcher="launcher" in stage)
    send("phase", "init", progress=0)
    if stage != "init":
        for step in range(30):
            send("step", step, step_s=0.5, age_s=0.0)
            cluster.run(0.5)
        send("phase", stage.split()[0], progress=99)
    return cluster


def answer(cluster, state, reason="", *, is_asked=True, **more):
    """Report a state for longer than any limit; only a connected scheduler is asked."""
    job = ScheduledJob(state=state, reason=reason, **START, **more)
    cluster.council.observe(SchedulerViews([SchedulerView(jobs={"a": job})]), cluster.now)
    for _ in range(int(2 * LIMIT_SECONDS)):
        asked = len(cluster.copies())
        cluster.run(1)
        signal = suspension_signal("a", job, cluster.now, cluster.now)
        if signal and is_asked and cluster.copies()[asked:]:
            cluster.deliver(signal)
    return cluster.council.state.jobs["a@7"].condition


def restarts(cluster):
    return [action for action in cluster.actions() if action.action == "restart"]


@pytest.mark.parametrize("stage", STAGES)
@pytest.mark.parametrize(
    ("answered", "state", "is_asked"),
    [
        ("completed", "finished", True),
        ("completed", "finished", False),
        ("pending", "queued", True),
        ("held", "suspended", True),
    ],
)
def test_a_job_that_has_left_its_nodes_does_not_hang(stage, answered, state, is_asked):
    cluster = job_in(stage)
    assert answer(cluster, answered, is_asked=is_asked).state == state
    assert (cluster.confirmed(), cluster.actions()) == ([], [])


@pytest.mark.parametrize("stage", STAGES)
@pytest.mark.parametrize(
    ("answered", "reason", "is_asked"),
    [("failed", "", True), ("failed", "", False), ("gone", "BackoffLimitExceeded", True)],
)
def test_a_job_that_has_failed_is_reported_once_as_down(stage, answered, reason, is_asked):
    cluster = job_in(stage)
    condition = answer(cluster, answered, reason, is_asked=is_asked)
    assert (condition.state, condition.needs_person) == ("failed", True)
    assert (cluster.confirmed(), restarts(cluster)) == (["job.standing"], [])


@pytest.mark.parametrize(
    ("answered", "faults"), [("completed", []), ("pending", []), ("failed", ["job.standing"])]
)
def test_a_hang_is_withdrawn_when_the_scheduler_answers_late(answered, faults):
    cluster = job_in("train", limit_seconds=2 * LIMIT_SECONDS)
    cluster.run(40)
    assert cluster.confirmed() == ["job.hang"]
    answer(cluster, answered)
    assert [incident.fault for incident in cluster.council.open.values()] == faults
    assert not restarts(cluster)


@pytest.mark.parametrize("answered", ["running", "unknown", "gone"])
def test_a_job_that_its_scheduler_runs_or_does_not_know_can_hang(answered):
    cluster = job_in("train")
    answer(cluster, answered)
    assert set(cluster.confirmed()) == {"job.hang"} and restarts(cluster)


def end_unseen(cluster, **data):
    cluster.signal("process_exit", job="a", node="n1", rank=0, data=START | data)


@pytest.mark.parametrize("stage", ["init", "train", "eval"])
@pytest.mark.parametrize(
    ("answered", "state", "is_down", "is_restarted"),
    [
        ("running", "running", False, False),
        ("completed", "finished", False, False),
        ("pending", "queued", False, False),
        ("failed", "saving", True, True),
        ("unknown", "failed", True, False),
        ("gone", "failed", True, False),
    ],
)
def test_its_scheduler_decides_on_a_job_whose_exit_code_is_unknown(
    stage, answered, state, is_down, is_restarted
):
    cluster = job_in(stage)
    end_unseen(cluster)
    assert answer(cluster, answered).state == state
    assert cluster.confirmed() == ["job.standing"] * is_down
    assert len(restarts(cluster)) == is_restarted


@pytest.mark.parametrize(("stage", "count"), [("train", 1), ("end", 0)])
def test_without_a_scheduler_such_a_job_is_restarted_unless_its_training_is_over(stage, count):
    cluster = job_in(stage)
    end_unseen(cluster)
    cluster.run(30)
    assert (cluster.confirmed(), len(restarts(cluster))) == (["job.standing"], count)


def test_what_an_earlier_start_has_left_on_another_node_ends_nothing():
    cluster = job_in("eval")
    cluster.signal("process_exit", job="a", node="n2", rank=0, data=START)
    cluster.run(30)
    assert cluster.changes() == []


def test_a_job_that_was_asked_to_stop_is_not_restarted():
    cluster = job_in("train")
    end_unseen(cluster, asked_to_stop=True)
    answer(cluster, "failed")
    assert (cluster.confirmed(), cluster.actions()) == ([], [])


def test_a_code_that_its_launcher_reports_later_counts():
    cluster = job_in("train")
    end_unseen(cluster)
    cluster.run(2)
    cluster.signal("process_exit", job="a", node="n1", rank=0, value=1, data=START)
    cluster.run(30)
    assert cluster.confirmed() == ["job.rank_exit"]


def test_the_next_program_of_such_a_job_can_hang():
    cluster = job_in("train")
    end_unseen(cluster)
    answer(cluster, "running")
    cluster.signal("phase", job="a", node="n1", rank=0, value="init", data=START | {"progress": 0})
    answer(cluster, "running")
    assert set(cluster.confirmed()) == {"job.hang"}


def test_the_page_of_a_failed_job_outlasts_its_agents_return():
    cluster = job_in("train")
    answer(cluster, "failed")
    (page,) = cluster.council.open
    end_unseen(cluster)
    answer(cluster, "failed")
    assert list(cluster.council.open) == [page]


def test_a_job_that_has_crashed_stays_down_if_slurm_has_forgotten_it():
    cluster = job_in("train")
    cluster.signal("process_exit", job="a", node="n1", rank=0, value=1, data=START)
    cluster.run(5)
    cluster.result(*restarts(cluster), "done", result="job_over", reason_code="no_such_job")
    assert answer(cluster, "gone").state == "failed"
    assert len(cluster.council.open) == 1


@pytest.mark.parametrize("stage", STAGES)
def test_a_job_that_its_own_scheduler_has_purged_neither_hangs_nor_trains(stage):
    cluster = job_in(stage)
    is_over = stage.startswith("end")
    assert answer(cluster, "gone", is_purged=True).state == ("finished" if is_over else "failed")
    assert (cluster.confirmed(), restarts(cluster)) == ([] if is_over else ["job.standing"], [])


class Receiver:
    """Its reports reach the leader and the witnesses as they do through the ledger."""

    def __init__(self, cluster, repeat_seconds=None):
        self.cluster, self.stops, self.controls, self.count = cluster, SchedulerStops(), [], 0
        self.until = inf
        self.repeat_seconds, self.state, self.reported_t = repeat_seconds, None, 0.0

    def report(self, state):
        cluster, now = self.cluster, self.cluster.now
        stored = next((replace(old, seconds_left=self.until - now) for old in self.controls), None)
        council = read_leader_state(encode_state(cluster.council.state))
        report = ReportedState(job="a", launch="7", state=state)
        control = report_to_store(report, council, stored, now)
        self.count += 1
        self.controls, self.until = (
            [replace(control, number=self.count)],
            now + control.seconds_left,
        )
        self.state, self.reported_t = state, now
        cluster.council.observe(SchedulerViews([read_view(SchedulerView, control.body)]), now)

    def run(self, seconds):
        cluster = self.cluster
        for _ in range(int(seconds)):
            if cluster.now >= self.until and self.controls:
                self.controls = []
                cluster.council.observe(SchedulerViews(), cluster.now)
            if self.state and cluster.now >= self.reported_t + (self.repeat_seconds or inf):
                self.report(self.state)
            record = cluster.council.state.jobs["a@7"]
            self.stops.began_t = {"a@7": record.began_t}
            for signal in self.stops.signals(self.controls, cluster.now, cluster.now):
                cluster.deliver(signal)
            cluster.run(1)
        return record.condition.state


@pytest.mark.parametrize("stage", ["init", "train", "eval"])
@pytest.mark.parametrize(("reported", "state"), [("pending", "queued"), ("suspended", "suspended")])
def test_a_job_does_not_hang_while_a_receiver_holds_it_but_can_afterwards(stage, reported, state):
    cluster = job_in(stage)
    receiver = Receiver(cluster)
    receiver.report(reported)
    assert receiver.run(5 * LIMIT_SECONDS) == state
    receiver.report("running")
    receiver.run(10)
    assert (cluster.confirmed(), cluster.actions()) == ([], [])
    receiver.run(START_SECONDS * (reported == "pending") + 2 * LIMIT_SECONDS)
    assert set(cluster.confirmed()) == {"job.hang"} and restarts(cluster)


def test_a_receivers_report_does_not_hide_the_hang_of_the_next_attempt():
    cluster = job_in("train")
    receiver = Receiver(cluster)
    receiver.report("pending")
    receiver.run(20)
    again = START | {"attempt": 2}
    cluster.signal("job", job="a", node="n1", value=2, data=again | {"slots": [["n1", 0]]})
    cluster.signal("phase", job="a", node="n1", rank=0, value="init", data=again | {"progress": 0})
    receiver.run(3 * LIMIT_SECONDS)
    assert set(cluster.confirmed()) == {"job.hang"}


@pytest.mark.parametrize(
    ("code", "state", "faults"),
    [(None, "saving", ["job.standing"]), (0, "finished", []), (-15, "finished", [])],
)
def test_a_receivers_running_is_outdated_when_the_ranks_end(code, state, faults):
    cluster = job_in("train")
    receiver = Receiver(cluster)
    receiver.report("running")
    receiver.run(2)
    cluster.signal("process_exit", job="a", node="n1", rank=0, value=code, data=START)
    assert receiver.run(20) == state
    assert (cluster.confirmed(), len(restarts(cluster))) == (faults, len(faults))


def test_a_receivers_running_counts_if_it_follows_the_end_of_the_ranks():
    cluster = job_in("train")
    receiver = Receiver(cluster)
    end_unseen(cluster)
    receiver.run(3)
    receiver.report("running")
    assert receiver.run(2 * LIMIT_SECONDS) == "running"
    assert (cluster.confirmed(), cluster.actions()) == ([], [])


def end_well(before):
    cluster = job_in("end")
    receiver = Receiver(cluster)
    if before:
        receiver.report(before)
    receiver.run(2)
    cluster.signal("process_exit", job="a", node="n1", rank=0, value=0, data=START)
    return cluster, receiver


def has_record(cluster):
    return not cluster.council.expired_jobs(lambda key, seconds: False, cluster.now)


@pytest.mark.parametrize("before", [None, "running"])
@pytest.mark.parametrize(
    ("reported", "state", "is_kept"),
    [
        ("running", "running", True),
        ("pending", "queued", True),
        ("failed", "failed", True),
        ("completed", "finished", False),
        ("cancelled", "finished", False),
    ],
)
def test_a_receiver_can_report_after_the_ranks_have_ended_well(before, reported, state, is_kept):
    cluster, receiver = end_well(before)
    assert (receiver.run(90), has_record(cluster)) == ("finished", True)
    receiver.report(reported)
    assert (receiver.run(10), has_record(cluster)) == (state, is_kept)
    assert (cluster.confirmed(), cluster.actions()) == ([], [])


@pytest.mark.parametrize("before", [None, "running"])
def test_a_job_that_has_ended_well_waits_for_a_receiver_only_while_it_is_listed(before):
    cluster, receiver = end_well(before)
    receiver.run(LISTED_SECONDS - 5)
    assert has_record(cluster)
    receiver.run(10)
    assert not has_record(cluster)


@pytest.mark.parametrize("is_own", [False, True])
def test_a_receiver_is_waited_for_unless_a_connected_scheduler_has_listed_the_job(is_own):
    cluster, _ = end_well(None)
    view = SchedulerView(name="slurm", own_jobs=("a@7",) * is_own)
    cluster.council.observe(SchedulerViews([view]), cluster.now)
    assert answer(cluster, "gone").state == "finished"
    assert has_record(cluster) != is_own


def kill(cluster):
    cluster.signal("process_exit", job="a", node="n1", rank=0, value=-9, data=START)


def pages(cluster):
    return [action for action in cluster.actions() if action.action == "page"]


once_or_repeatedly = pytest.mark.parametrize("repeat_seconds", [None, 7])


@once_or_repeatedly
def test_a_job_that_a_receiver_pre_empts_with_sigkill_waits_quietly_until_its_start_is_overdue(
    repeat_seconds,
):
    cluster = job_in("train")
    receiver = Receiver(cluster, repeat_seconds)
    receiver.report("pending")
    receiver.run(5)
    kill(cluster)
    assert receiver.run(400) == "queued"
    receiver.report("running")
    assert receiver.run(START_SECONDS - 5) == "queued"
    assert (restarts(cluster), pages(cluster), cluster.council.open) == ([], [], {})
    assert receiver.run(30) == "failed"
    assert (restarts(cluster), len(pages(cluster))) == ([], 1)


def restarted_by_receiver(repeat_seconds, before=None):
    cluster = job_in("train")
    receiver = Receiver(cluster, repeat_seconds)
    kill(cluster)
    if before:
        receiver.report(before)
    receiver.run(5)
    cluster.result(*restarts(cluster), "done")
    receiver.run(1)
    return cluster, receiver


@once_or_repeatedly
def test_a_restart_that_a_receiver_queues_wakes_nobody_for_a_small_job_and_is_not_ordered_twice(
    repeat_seconds,
):
    cluster, receiver = restarted_by_receiver(repeat_seconds)
    receiver.report("pending")
    assert receiver.run(5) == "queued"
    receiver.run(60)
    assert not cluster.council.state.jobs["a@7"].condition.needs_person
    receiver.run(600)
    receiver.report("running")
    receiver.run(START_SECONDS - 5)
    assert len(restarts(cluster)) == 1


@once_or_repeatedly
def test_a_failure_that_was_reported_before_the_order_does_not_hasten_another(repeat_seconds):
    cluster, receiver = restarted_by_receiver(repeat_seconds, before="failed")
    assert (receiver.run(120), len(restarts(cluster))) == ("recovering", 1)


def test_a_job_that_has_completed_unseen_stays_listed():
    cluster = job_in("train")
    answer(cluster, "completed")
    assert has_record(cluster)


@pytest.mark.parametrize("state", ["running", "pending", "failed"])
def test_an_equal_report_is_stored_only_after_a_while(state):
    cluster = job_in("train")
    council = read_leader_state(encode_state(cluster.council.state))
    report = ReportedState(job="a", launch="7", state=state)
    first = report_to_store(report, council, None, cluster.now)

    def is_stored(seconds, **changes):
        stored = replace(first, seconds_left=first.seconds_left - seconds)
        again = msgspec.structs.replace(report, **changes)
        return not is_repeat(report_to_store(again, council, stored, cluster.now + seconds), stored)

    assert not is_stored(1.0)
    assert is_stored(6.0) and is_stored(1.0, reason="other") and is_stored(1.0, state="cancelled")
