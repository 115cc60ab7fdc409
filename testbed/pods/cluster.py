"""The processes of a campaign in pods. Kubernetes starts those of Outrider and of the job."""

import base64
import contextlib
import json
import os
import subprocess

import msgspec

from drills.harness.disk import Disk, mount_memory, unmount
from drills.harness.processes import DrillError, until
from drills.harness.site_client import SiteClient
from drills.harness.training.campaign_cluster import CampaignCluster
from drills.harness.training.cluster import ANSWER_SECONDS
from drills.job.options import JobOptions
from outrider.base.system.tls import verifying_context
from testbed.pods.control_plane import CLUSTER_UP_SECONDS
from testbed.pods.manifests import RELEASE, WITNESS_USER, chart_values, site_objects
from testbed.pods.needs import CHART
from testbed.pods.node import PodNode
from testbed.pods.scheduler import KubernetesJobs
from testbed.pods.site import CONTROL_NODE, PodSite


class PodCluster(CampaignCluster):
    """A Kubernetes cluster with the chart installed. Use `async with`; nothing outlives it."""

    site: PodSite
    scheduler: KubernetesJobs

    def __init__(self, site: PodSite, seed: int, job: JobOptions, disk: Disk | None) -> None:
        super().__init__(site, seed, job, disk)
        self.nodes = {name: PodNode(site, name) for name in site.nodes}
        self.scheduler = KubernetesJobs(site, self.nodes)
        self._control = PodNode(site, CONTROL_NODE)

    async def _stop(self) -> None:
        async with contextlib.AsyncExitStack() as last:
            last.callback(unmount, self.site.cluster_folder())
            last.push_async_callback(self.scheduler.control_plane.stop)
            last.push_async_callback(self._control.close)
            last.push_async_callback(super()._stop)
            await self._keep_events()

    async def _keep_events(self) -> None:
        """Write what Kubernetes reports about its pods into the logs, if it still answers."""
        with contextlib.suppress(DrillError):
            words = ("get", "nodes,jobs,pods,events", "--all-namespaces", "--request-timeout=5s")
            shown = await self.scheduler.control_plane.call("kubectl", *words)
            (self.site.folder / "logs" / "kubernetes-events.log").write_text(shown)

    async def _start(self) -> None:
        site = self.site
        try:  # on a disk, the nodes' images take minutes to unpack and to remove
            mount_memory(site.cluster_folder())
        except OSError, subprocess.SubprocessError:
            raise DrillError("a file system in memory cannot be mounted") from None
        await self.scheduler.start()
        nodes = (*self.nodes.values(), self._control)
        for node in nodes:
            await node.connect()
        await self.scheduler.control_plane.start()
        for node in nodes:
            await node.start_agent()
        await self._install_chart()
        await self.monitoring.start(site.config_path(), site.secret("ca.pem"))
        self._open_session()
        await until(self.client.is_up, "the witnesses are not up", CLUSTER_UP_SECONDS)
        for node in self.nodes.values():
            await until(node.has_agent, f"the agent of {node.name} is not up", CLUSTER_UP_SECONDS)

    async def _install_chart(self) -> None:
        site = self.site
        kubernetes = self.scheduler.control_plane
        os.chown(site.witness_volume(), WITNESS_USER, WITNESS_USER)
        await kubernetes.apply(site_objects(site))
        names = [f"node/{name}" for name in (CONTROL_NODE, *site.nodes)]
        for name in names:  # the witnesses read the nodes once, at their start
            await kubernetes.call(
                "kubectl", "wait", "--for=create", name, f"--timeout={CLUSTER_UP_SECONDS:g}s"
            )
        await kubernetes.call(
            *("helm", "install", RELEASE, str(CHART), f"--namespace={RELEASE}", "--values=-"),
            given=json.dumps(chart_values(site)),
        )
        secret = await kubernetes.get(f"/api/v1/namespaces/{RELEASE}/secrets/{RELEASE}")
        for name in ("operator", "viewer", "ca.pem"):
            site.secret(name).write_bytes(base64.b64decode(secret["data"][name]))

    def _open_session(self, timeout_seconds: float | None = None) -> None:
        trust = verifying_context(str(self.site.secret("ca.pem")))
        trust.check_hostname = False  # the chart does not know the campaign's address
        members = [
            msgspec.structs.replace(member, tls_cert="witness.pem", tls_key="witness.pem")
            for member in self.site.members({})
        ]
        token = self.site.secret("operator").read_text().strip()
        self._client = SiteClient(members, token, timeout_seconds or ANSWER_SECONDS, trust)

    def service_pid(self, name: str) -> int:
        for pid in self._control.pids(name):
            return pid
        raise DrillError(f"{name} does not run")
