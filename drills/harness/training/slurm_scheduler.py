"""Real Slurm as the scheduler of a campaign: a slurmd in the network namespace of each node."""

import asyncio
import contextlib
import re
import shlex
import signal
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Final

from drills.harness.processes import END_SECONDS, DrillError, send_signal, until
from drills.harness.slurm import PROGRAMS, Slurm, missing_program, write_slurm_files
from drills.harness.training.nodes import DrillNode
from drills.harness.training.scheduler import DrillScheduler
from drills.harness.training.site import JOB, WORLD, Site
from outrider.base.system.linux import unshare_mounts

__all__ = ["PROGRAMS", "SPARES", "SlurmDaemons", "missing_program", "write_slurm_files"]

#: Nodes that wait in the job's allocation.
SPARES: Final = 2
#: How long each of the other jobs in the queue runs, seconds.
OTHER_JOB_SECONDS: Final = 20
#: A copy of `deploy/slurm/run.sbatch`, which is not installed; a test compares the two.
BATCH_SCRIPT: Final = Path(__file__).with_name("run.sbatch")


def batch_script(site: Site, task: str) -> str:
    """Return the shipped batch script with what a user edits: sizes, paths and command."""
    script = BATCH_SCRIPT.read_text(encoding="utf-8")
    edits = {
        r"--job-name=llm": f"--job-name={JOB}",
        r"--nodes=16-17": f"--nodes={WORLD}-{WORLD + SPARES}",
        r"#SBATCH --gpus-per-node.*\n": "",
        r"/shared/snapshots": shlex.quote(str(site.snapshots())),
        r"\$\(mktemp .*": shlex.quote(str(site.status_file())),
        r'rm -f "\$status"\n': "",
        r"(?s:outrider run --nnodes.*train\.py)": task,
    }
    for pattern, text in edits.items():
        script, count = re.subn(pattern, text.replace("\\", r"\\"), script)
        assert count == 1, pattern
    return script


class SlurmDaemons(DrillScheduler):
    """Runs Slurm. The deliverer drains nodes and requeues the job with `scontrol`."""

    #: Steps whose srun was lost with its node take Slurm up to 100 s to end.
    requeue_seconds = 150.0

    def __init__(self, site: Site, nodes: Mapping[str, DrillNode]) -> None:
        super().__init__(site, nodes)
        # The folder's path is short, for the paths of sockets.
        self._slurm = Slurm(site.run_dir / "slurm", site.folder / "logs")
        self.environment = self._slurm.daemons.environment
        self._number = ""
        self._others = 0  # the number of their job array

    async def start(self) -> None:
        await super().start()
        site = self.site
        # Numbers of jobs continue after an interrupted campaign, as the witnesses remember them.
        lines = [f"FirstJobId={self.submissions + 1}", "KillWait=8"]
        lines += [f"NodeName={name} NodeAddr={site.address(name)} CPUs=1" for name in self.nodes]
        self._name_nodes()
        self._slurm.start_controller(site.network.hub_address(), "\n".join(lines))
        for node in self.nodes.values():
            await self.node_is_up(node)
        await until(
            lambda: asyncio.to_thread(self._slurm.are_idle, len(self.nodes)),
            "slurmd does not start",
        )

    def _name_nodes(self) -> None:
        """Let the nodes' names resolve, for this process and its children only."""
        hosts = self.site.run_dir / "hosts"
        lines = [f"{self.site.address(name)} {name}\n" for name in self.nodes]
        hosts.write_text("".join(lines) + Path("/etc/hosts").read_text())
        unshare_mounts()
        # Not in another thread, which may have other mounts.
        self._slurm.call("mount", "--bind", str(hosts), "/etc/hosts")

    async def stop(self) -> None:
        await super().stop()
        await asyncio.to_thread(self._slurm.daemons.close)

    async def node_is_up(self, node: DrillNode) -> None:
        await node.run("slurmd", self._slurm.node_command(node.name), self.environment)

    async def _start_job(self) -> None:
        """Submit the shipped batch script. Nodes beyond the job's are its spares."""
        logs = self.site.folder / "logs"
        task = (
            f'export OUTRIDER_AGENT={shlex.quote(str(self.site.run_dir))}/"$SLURMD_NODENAME"'
            f'/agent.sock; exec "$@" '
            f'>> {shlex.quote(str(logs))}/launcher-"$SLURMD_NODENAME".log 2>&1'
        )
        script = self.site.folder / "run.sbatch"
        words = ["sh", "-c", task, "sh", *self.launcher_command()]
        script.write_text(batch_script(self.site, shlex.join(words)), encoding="utf-8")
        number = await asyncio.to_thread(
            self._slurm.sbatch,
            "--open-mode=append",
            f"--output={logs}/slurm-%j.log",
            str(script),
            GLOO_SOCKET_IFNAME="eth0",
            **self.job_environment,
        )
        if not self._number:
            await self._fill_queue()
        self._number = str(number)

    async def _fill_queue(self) -> None:
        """Submit short jobs of a lower priority, which take every node that is free."""
        self._others = await asyncio.to_thread(
            self._slurm.sbatch,
            *("--job-name=other", "--array=0-999", "--priority=100", "--output=/dev/null"),
            f"--wrap=sleep {OTHER_JOB_SECONDS}",
        )

    @contextlib.asynccontextmanager
    async def idle_node(self) -> AsyncIterator[None]:
        await self._limit_others(1)
        try:
            await until(
                lambda: asyncio.to_thread(self._has_idle_node), "no node becomes idle", 120.0
            )
            yield
        finally:
            await self._limit_others(0)

    async def _limit_others(self, count: int) -> None:
        """Let so many of the other jobs run at once; 0: any number."""
        words = ("update", f"JobId={self._others}", f"ArrayTaskThrottle={count}")
        with contextlib.suppress(DrillError):  # it also names the tasks that have ended
            await asyncio.to_thread(self._slurm.scontrol, *words)

    def _has_idle_node(self) -> bool:
        return "State=IDLE " in self._slurm.scontrol("show", "nodes")

    async def cancel(self) -> None:
        await asyncio.to_thread(self._slurm.call, "scancel", self._number)

    async def answer_late(self, seconds: float) -> None:
        controller = [self._slurm.daemons.pid("slurmctld")]
        send_signal(controller, signal.SIGSTOP)
        try:
            await asyncio.sleep(seconds)
        finally:
            send_signal(controller, signal.SIGCONT)

    async def be_down(self, seconds: float) -> None:
        await asyncio.to_thread(self._slurm.daemons.end, "slurmctld", seconds=END_SECONDS)
        await asyncio.sleep(seconds)
        self._slurm.resume_controller()
