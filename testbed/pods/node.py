"""A node of the drill that is a Kubernetes node: containerd, a kubelet and kube-proxy."""

import os
import shlex
from pathlib import Path

from drills.harness.processes import DrillError, child_pids, read_process_file, until
from drills.harness.training.nodes import DrillNode
from outrider.base.rank_environment import RUN_DIR
from testbed.pods.cgroups import NodeGroups
from testbed.pods.node_files import write_node_files
from testbed.pods.site import CONTROL_NODE, SERVICE_RANGE, PodSite


class PodNode(DrillNode):
    """A node with its own processes, mounts and control groups. Its kubelet starts the agent."""

    #: Kubernetes waits up to 50 s with a container that has ended twice, and pods are recreated.
    up_seconds = 180.0

    def __init__(self, site: PodSite, name: str) -> None:
        super().__init__(site, name)
        self._pod_site = site
        self._folder = site.cluster_folder() / name
        self._groups = NodeGroups(name)

    async def connect(self) -> None:
        site = self._pod_site
        others = [node for node in (CONTROL_NODE, *site.nodes) if node != self.name]
        lines = ["echo 1 > /proc/sys/net/ipv4/ip_forward"]  # of the node's network alone
        lines += [
            f"ip route add {site.pod_range(node)} via {site.address(node)}" for node in others
        ]
        if self.name == CONTROL_NODE:  # it is in the hub's network
            lines.append(f"ip route add {SERVICE_RANGE} dev bridge0")
        else:
            await super().connect()
            lines.append(f"ip route add default via {site.network.hub_address()}")
        await self.run("network", ["sh", "-ec", "\n".join(lines)], {})
        if await self._programs["network"].wait():
            raise DrillError(f"{self.name} has no routes")
        write_node_files(site, self.name, self._folder, self._groups)

    async def halt(self) -> None:
        await super().halt()
        # After a reboot a kubelet would wait for the container of each group that is left.
        await until(self._groups.remove, f"the processes of {self.name} do not end")

    async def start_agent(self) -> None:
        """Boot the node unless it runs."""
        if self.is_running("boot"):
            return
        try:
            self._groups.create()
        except OSError as error:
            raise DrillError(f"{error.filename}: cannot be made: {error.strerror}") from None
        lines = [
            f"echo $$ > {shlex.quote(str(folder / 'cgroup.procs'))}"
            for folder in self._groups.folders
        ]
        lines.append(f"cd {shlex.quote(str(self._folder))}")
        lines.append(
            f"exec env -i PATH={shlex.quote(os.environ['PATH'])} unshare --mount --uts --ipc "
            "--cgroup --pid --fork --kill-child --mount-proc sh boot.sh"
        )
        await self.run("boot", ["sh", "-ec", "\n".join(lines)], {})

    def has_agent(self) -> bool:
        return Path(f"/proc/{self.pid('boot')}/root{RUN_DIR}/{self.name}/agent.sock").exists()

    def pid(self, program: str) -> int:
        if program != "agent":
            return super().pid(program)
        for parent in self.pids("in-cluster"):
            for pid in child_pids(parent):
                return pid
        raise DrillError(f"the agent of {self.name} does not run")

    def _all_pids(self) -> list[int]:
        return self._groups.pids()

    def find_rank(self, pid: int) -> int | None:
        for host_pid in self.pids("drills.job"):
            lines = read_process_file(host_pid, "status").splitlines()
            if any(line.startswith("NSpid:") and int(line.split()[-1]) == pid for line in lines):
                return host_pid
        return None
