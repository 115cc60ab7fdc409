"""A job that Slurm has suspended is neither a hang nor restarted."""

import asyncio
import time
from datetime import datetime

import msgspec
import pytest

from alerts.schedulers import watch
from alerts.schedulers.base import SchedulerError
from alerts.schedulers.slurm import SlurmScheduler
from alerts.schedulers.slurm_api import SlurmAllocation, SlurmJob, parse_job, parse_lines
from alerts.webhook_schema import Data
from detectors.ledger.protocol import SCHEDULERS
from detectors.ledger.views import CouncilView
from detectors.witness.intake.scheduler_stops import SchedulerStops, suspension_signal
from detectors.witness.webhook_bodies import copy_orders
from drills.harness.core_cluster import Cluster
from outrider.config.policy import Policy
from outrider.config.targets import SlurmTarget
from outrider.incidents import CopyRequest
from outrider.model.fleet import Job

TARGET = SlurmTarget(name="slurm", rank_map_dir="/")
JOB = Job(job="j1", launch="17", slots=(("n1", 0),))


def slurm_job(state: str, suspend_wall: float = 0.0, ran_seconds: int = 0) -> SlurmJob:
    record = {"job_id": 17, "job_state": state, "nodes": "n1", "suspend_time": int(suspend_wall)}
    return parse_job({**record, "pre_sus_time": ran_seconds})


class ReadOnlySlurm:
    """Has one job, and fails the test at any change."""

    def __init__(self, job: SlurmJob) -> None:
        self.asked: list[int] = []
        self._job = job

    async def job(self, job_id: int) -> SlurmJob:
        self.asked.append(job_id)
        if job_id != self._job.job_id:
            raise SchedulerError("invalid job id", "no_such_job", again=False)
        return self._job

    async def allocations(self):
        return [
            SlurmAllocation(job, str(job), "j", "ann", ("n1",), "running", "gpu", "")
            for job in (17, 18)
        ]


def run_beside_slurm(cluster: Cluster, job: SlurmJob, seconds: int) -> None:
    """Answer the witnesses' questions a second later. Slurm's clock is that of the cluster."""
    scheduled = asyncio.run(SlurmScheduler(TARGET, ReadOnlySlurm(job)).job("j1", "17"))
    for _ in range(seconds):
        asked = len(cluster.copies())
        cluster.run(1.0)
        for request in cluster.copies()[asked:]:
            for order in copy_orders(request, JOB):
                signal = suspension_signal("j1", scheduled, cluster.now, cluster.now)
                if order.to == SCHEDULERS and signal is not None:
                    cluster.deliver(signal)


def training(**policy) -> Cluster:
    cluster = Cluster(policy=Policy(mode="act", train_seconds=60.0, **policy))
    cluster.submit("17")
    cluster.run(10.0)
    cluster.stepping = False
    return cluster


def test_a_suspended_job_gets_no_incident_and_is_watched_after_its_resume() -> None:
    cluster = training()
    run_beside_slurm(cluster, slurm_job("SUSPENDED", cluster.now), 300)
    assert cluster.changes() == []
    run_beside_slurm(cluster, slurm_job("RUNNING", cluster.now), 100)
    assert [action.action for action in cluster.actions()][-1] == "restart"


def test_a_suspension_that_ended_before_the_question_does_not_count_as_a_hang() -> None:
    cluster = training()
    cluster.run(15.0)
    run_beside_slurm(cluster, slurm_job("RUNNING", cluster.now), 25)
    assert cluster.changes() == []


@pytest.mark.slow(quick=["False-15", "True-15"])
@pytest.mark.parametrize("suspended_seconds", [2, 15, 70])
@pytest.mark.parametrize("hangs", [False, True])
def test_a_hang_is_found_in_time_slices_shorter_than_its_limit(hangs, suspended_seconds) -> None:
    cluster = training()
    for turn in range(14):
        ran_seconds = 10 + 13 * turn
        cluster.stepping = False
        job = slurm_job("SUSPENDED", cluster.now, ran_seconds)
        run_beside_slurm(cluster, job, suspended_seconds)
        cluster.stepping = not hangs
        run_beside_slurm(cluster, slurm_job("RUNNING", cluster.now, ran_seconds), 13)
    assert ("job.hang" in cluster.confirmed()) == hangs


def test_a_hang_is_withdrawn_when_slurm_answers_late() -> None:
    cluster = training()
    cluster.run(35.0)
    assert cluster.confirmed() == ["job.hang"]
    run_beside_slurm(cluster, slurm_job("SUSPENDED", 10.0), 120)
    assert not cluster.council.open
    assert "restart" not in [action.action for action in cluster.actions()]


def test_a_job_that_was_suspended_with_its_witnesses_does_not_hang() -> None:
    cluster = training()
    cluster.now += 150.0
    for engine in cluster.engines.values():
        engine.note_stall(150.0, cluster.now)
    cluster.run(10.0)
    assert "job.hang" not in cluster.confirmed()


async def test_a_witness_gets_one_answer_for_each_question(leader, monkeypatch) -> None:
    ledger = leader.ledger
    api = ReadOnlySlurm(slurm_job("SUSPENDED", 5.0, 4))
    jobs = {key: {"condition": {"state": "training"}} for key in ("j1@17", "j1@18")}
    council = msgspec.convert({"jobs": jobs}, CouncilView)
    monkeypatch.setattr(watch, "read_leader_state", lambda _: council)
    monkeypatch.setattr(watch, "POLL_SECONDS", float("inf"))
    for number, (launch, stalled) in enumerate([("17", True), ("18", True), ("17", False)]):
        request = CopyRequest(
            decision_id=f"c{number}", job=f"j1@{launch}", reason="", stalled=stalled
        )
        await ledger.put_orders(copy_orders(request, Job(job="j1", launch=launch, slots=JOB.slots)))
    reader = watch.SchedulerWatch(ledger, SlurmScheduler(TARGET, api), 0.0)
    stops = SchedulerStops()
    sent = []
    for _ in range(2):
        if await reader.is_due():
            await reader.once()
        sent += stops.signals(await ledger.controls(), 9.0, 9.0)
    assert api.asked == [17, 18]
    assert [(signal.job, signal.value, signal.data) for signal in sent] == [
        ("j1", "suspended", {"launch": "17", "ran_s": 4, "observed_s": 9.0}),
        ("j1", "suspended", {"launch": "18", "observed_s": 9.0}),  # it was listed, and is purged
    ]


@pytest.mark.parametrize("state", ["SUSPENDED", "RUNNING+STOPPED"])
async def test_a_suspended_job_is_not_requeued(tmp_path, state: str) -> None:
    target = SlurmTarget(name="slurm", rank_map_dir=str(tmp_path))
    scheduler = SlurmScheduler(target, ReadOnlySlurm(slurm_job(state)))
    with pytest.raises(SchedulerError) as caught:
        await scheduler.restart(Data(fence=5, job="j1", launch="17", attempt=1))
    assert (caught.value.code, caught.value.again) == ("suspended", False)


def test_reads_the_time_of_a_suspension_in_each_of_slurms_forms() -> None:
    wall = int(time.time())
    local = datetime.fromtimestamp(wall).isoformat()
    (line,) = parse_lines(f"JobId=17 JobState=RUNNING SuspendTime={local} SecsPreSuspend=4")
    (never,) = parse_lines("JobId=17 JobState=RUNNING SuspendTime=None SecsPreSuspend=0")
    wrapped = {"suspend_time": {"set": True, "infinite": False, "number": wall}}
    records = (line, {"suspend_time": wall}, wrapped, never)
    assert [parse_job(record).suspend_wall for record in records] == [wall, wall, wall, 0]
