"""The Kubernetes adapter on the model of generated weeks, with a person who interferes."""

import asyncio
import time

from support.idle_program import machines, sleeping_job

from alerts.webhook_schema import Data
from drills.chaos.models.kubernetes_model import KubernetesModel
from drills.harness.virtual_time import VirtualLoop


def test_a_job_that_is_deleted_during_its_restart_is_over():
    async def play():
        def delete_when_suspended(line):
            if "'suspend': True" in line:
                model.cancel("job")

        async def run():
            while True:
                model.advance(time.monotonic())
                await asyncio.sleep(0.5)

        model = KubernetesModel(machines("n1", "n2"), delete_when_suspended)
        model.submit(sleeping_job("job"))
        running = asyncio.create_task(run())
        await asyncio.sleep(5)
        done = await model.adapter().restart(Data(fence=1, job="job", attempt=1))
        running.cancel()
        await asyncio.sleep(1)
        return done.status

    assert VirtualLoop().run(play()) == "job_over"
