"""The model of Slurm answers the adapter as a real Slurm does."""

import asyncio
import shutil
import tempfile
import time
from pathlib import Path

import pytest
from support.idle_program import machines, sleeping_job

from alerts.schedulers.base import SchedulerError
from alerts.schedulers.slurm import SlurmScheduler
from alerts.schedulers.slurm_api import make_api
from alerts.webhook_schema import Data
from drills.chaos.models.slurm_model import SlurmModel
from drills.harness.slurm import SlurmCluster
from drills.harness.virtual_time import VirtualLoop
from outrider.config.targets import SlurmTarget
from outrider.incidents import Replace


class ModelledSlurm:
    def __init__(self, folder):
        self.api = SlurmModel(machines("gpu0", "gpu1", "gpu2"), folder, lambda line: None)
        self.scheduler = self.api.adapter()
        self.suspend = lambda is_on: self.api.suspend("j", is_on=is_on)
        self.drain = lambda node, is_on: self.api.drain(node, is_on=is_on)
        self.cancel = lambda: self.api.cancel("j")
        self.preempt = lambda: self.api.preempt("j")

    def submit(self):
        self.api.submit(sleeping_job("j"))
        return 1

    async def run(self):
        while True:
            self.api.advance(time.monotonic())
            await asyncio.sleep(0.05)


class RealSlurm:
    def __init__(self, cluster):
        self.cluster = cluster
        target = SlurmTarget(
            name="slurm", rank_map_dir=str(cluster.folder / "ranks"), timeout_seconds=60.0
        )
        self.api = make_api(target)
        self.scheduler = SlurmScheduler(target, self.api)

    def submit(self):
        options = ("-N2", "--exclusive", "--requeue", "--job-name=j", "--output=/dev/null")
        self.number = str(self.cluster.sbatch(*options, "--wrap=sleep 600"))
        return int(self.number)

    def suspend(self, is_on):
        self.cluster.scontrol("suspend" if is_on else "resume", self.number)

    def drain(self, node, is_on):
        state = ("State=DRAIN", "Reason=maintenance") if is_on else ("State=RESUME",)
        self.cluster.scontrol("update", f"NodeName={node}", *state)

    def cancel(self):
        self.cluster.call("scancel", self.number)

    def preempt(self):
        self.cluster.scontrol("requeue", self.number)

    async def run(self):
        pass


@pytest.fixture(params=["model", pytest.param("real", marks=[pytest.mark.real, pytest.mark.slow])])
def slurm(request, tmp_path, monkeypatch):
    if request.param == "model":
        yield ModelledSlurm(tmp_path)
        return
    if obstacle := SlurmCluster.obstacle():
        pytest.skip(obstacle)
    cluster = SlurmCluster(Path(tempfile.mkdtemp(prefix="outrider-slurm-")), 3)
    try:
        cluster.start(rest=False)
        monkeypatch.setenv("SLURM_CONF", str(cluster.folder / "slurm.conf"))
        yield RealSlurm(cluster)
    finally:
        cluster.stop()
        shutil.rmtree(cluster.folder, ignore_errors=True)


def test_a_job_and_its_nodes_go_through_the_same_states(slurm):
    run = asyncio.run if isinstance(slurm, RealSlurm) else VirtualLoop().run
    run(go_through_the_states(slurm))


async def go_through_the_states(slurm):
    running = asyncio.create_task(slurm.run())
    scheduler = slurm.scheduler
    number = slurm.submit()

    async def becomes(state):
        while (job := await scheduler.job("j", str(number))) is None or job.state != state:
            await asyncio.sleep(0.1)
        return await slurm.api.job(number)

    async def restart(fence, attempt, *leaving):
        replace = tuple(Replace(slot=1, from_=node, to=None) for node in leaving)
        order = Data(fence=fence, job="j", attempt=attempt, launch=str(number), replace=replace)
        try:
            return (await scheduler.restart(order)).status
        except SchedulerError as error:
            return error.code

    assert (await becomes("running")).nodes == ("gpu0", "gpu1")
    slurm.suspend(True)
    await becomes("suspended")
    assert await restart(1, 1) == "suspended"
    slurm.suspend(False)
    await becomes("running")

    slurm.drain("gpu2", True)
    await scheduler.quarantine(Data(fence=2, node="gpu1"))
    nodes = await scheduler.nodes()
    assert [(node.in_service, node.busy, node.ours) for node in nodes.values()] == [
        (True, True, False),
        (False, True, True),
        (False, False, False),
    ]
    assert await restart(4, 1, "gpu1") == "pending"
    slurm.drain("gpu2", False)
    job = await becomes("running")
    assert (job.nodes, job.restarts, job.excluded) == (("gpu0", "gpu2"), 1, ())
    assert await restart(3, 1, "gpu1") == "old_fence"

    slurm.preempt()
    assert (await becomes("pending")).restarts == 2
    slurm.cancel()
    await becomes("cancelled")
    assert await restart(5, 3) == "job_over"
    assert (await scheduler.job("j", "999")).state == "gone"
    running.cancel()
    await asyncio.wait([running])
