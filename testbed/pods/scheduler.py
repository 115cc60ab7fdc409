"""Real Kubernetes as the scheduler of a campaign."""

import asyncio
from collections.abc import Mapping

from drills.harness.processes import OUTRIDER, until
from drills.harness.training.nodes import DrillNode
from drills.harness.training.scheduler import DrillScheduler
from drills.harness.training.site import JOB
from testbed.pods.control_plane import ControlPlane
from testbed.pods.manifests import TRAINING, job_endpoint, job_object, on_whole_nodes, other_job
from testbed.pods.site import PodSite


class KubernetesJobs(DrillScheduler):
    """Submits the job as a Job. The chart's deliverer cordons nodes and restarts it."""

    #: Pods end and are recreated, and each of them imports torch.
    requeue_seconds = 60.0
    site: PodSite

    def __init__(self, site: PodSite, nodes: Mapping[str, DrillNode]) -> None:
        super().__init__(site, nodes)
        self.control_plane = ControlPlane(site)
        self._waiting = [other_job(site)]  # submitted once, behind the job

    async def node_is_up(self, node: DrillNode) -> None:
        async def is_ready() -> bool:
            found = await self.control_plane.get(f"/api/v1/nodes/{node.name}")
            taints = {taint["key"] for taint in found["spec"].get("taints", ())}
            if taints.isdisjoint(
                {"node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"}
            ):
                return True
            await asyncio.sleep(1.0)
            return False

        await until(is_ready, f"{node.name} is not ready", node.up_seconds)

    async def _start_job(self) -> None:
        words = self.launcher_command(f"--rdzv-endpoint={job_endpoint()}")
        command = ["outrider", *words[len(OUTRIDER) :]]
        job = job_object(self.site, command, self.job_environment)
        await self.control_plane.apply([*map(on_whole_nodes, [job, *self._waiting])])
        self._waiting = []

    async def cancel(self) -> None:
        await self.control_plane.call(
            *("kubectl", "delete", "job", JOB, f"--namespace={TRAINING}"),
            *("--cascade=foreground", "--timeout=120s"),
        )

    async def answer_late(self, seconds: float) -> None:
        await self.control_plane.stall_api_server(seconds)

    async def be_down(self, seconds: float) -> None:
        await self.control_plane.restart_api_server(seconds)
