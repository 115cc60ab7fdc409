"""Real Slurm as the scheduler of a campaign: a slurmd in the network namespace of each node."""

import asyncio
import os
import re
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from drills.cluster.kernel import unshare_mounts
from drills.drill.nodes import DrillNode
from drills.drill.processes import DrillError, end, start, until
from drills.drill.scheduler import DrillScheduler
from drills.drill.site import JOB, WORLD, Site

PROGRAMS: Final = ("munged", "slurmctld", "slurmd", "sbatch", "srun", "scontrol", "scancel")
#: Nodes that wait in the job's allocation.
SPARES: Final = 2
#: `deploy/slurm/run.sbatch` says why.
_SKIP_STEPS: Final = (
    "for _ in $(seq $((SLURM_RESTART_COUNT % 4))); do srun -N1 -n1 sh -c true; done"
)

_CONFIGURATION: Final = """
ClusterName=outrider
SlurmctldHost={host}({address})
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
AuthInfo=socket={folder}/munge.sock
CredType=cred/munge
SlurmdSpoolDir={folder}/spool/%n
SlurmdPidFile={folder}/run/slurmd-%n.pid
SlurmctldPidFile={folder}/run/slurmctld.pid
StateSaveLocation={folder}/state
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SchedulerParameters=sched_interval=1,batch_sched_delay=0
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
JobRequeue=1
ReturnToService=0
SlurmdTimeout=300
SlurmdParameters=config_overrides
{more}
PartitionName=train Nodes=ALL Default=YES State=UP
"""


def slurm_major_version() -> int:
    """Return 22 for Slurm 22.05."""
    shown = subprocess.run(["slurmd", "-V"], capture_output=True, text=True, check=False).stdout
    found = re.search(r"(\d+)\.\d+", shown)
    return int(found[1]) if found else 0


def write_slurm_files(folder: Path, address: str, more: str) -> list[str]:
    """Write the files of a Slurm cluster on this machine, and return the command line of munged.

    Args:
        address: of the controller.
        more: lines of slurm.conf, with those of the nodes.
    """
    for name in ("spool", "run", "state"):
        (folder / name).mkdir(parents=True)
    host = socket.gethostname().partition(".")[0]
    text = _CONFIGURATION.format(folder=folder, host=host, address=address, more=more)
    (folder / "slurm.conf").write_text(text)
    if slurm_major_version() >= 24:  # its slurmd would ask systemd for control groups
        (folder / "cgroup.conf").write_text("CgroupPlugin=disabled\n")
    (folder / "munge.key").touch(mode=0o600)
    (folder / "munge.key").write_bytes(secrets.token_bytes(64))
    return [
        "munged",
        "--foreground",
        "--force",
        f"--socket={folder}/munge.sock",
        f"--key-file={folder}/munge.key",
        f"--pid-file={folder}/run/munged.pid",
        f"--seed-file={folder}/run/munged.seed",
    ]


def missing_program() -> str | None:
    """Return a program of Slurm that is not installed."""
    return next((name for name in PROGRAMS if shutil.which(name) is None), None)


class SlurmDaemons(DrillScheduler):
    """Runs Slurm. The deliverer drains nodes and requeues the job with `scontrol`."""

    #: Steps whose srun was lost with its node take Slurm up to 100 s to end.
    requeue_seconds = 150.0

    def __init__(self, site: Site, nodes: Mapping[str, DrillNode]) -> None:
        super().__init__(site, nodes)
        self._folder = site.run_dir / "slurm"  # short, for the paths of sockets
        self.environment = {"SLURM_CONF": str(self._folder / "slurm.conf")}
        self._daemons: dict[str, asyncio.subprocess.Process] = {}
        self._number = ""

    async def start(self) -> None:
        await super().start()
        site = self.site
        # Numbers of jobs go on after an interrupted campaign, as the witnesses remember them.
        lines = [f"FirstJobId={self.submissions + 1}", "KillWait=8"]
        lines += [f"NodeName={name} NodeAddr={site.address(name)} CPUs=1" for name in self.nodes]
        munged = write_slurm_files(self._folder, site.network.hub_address(), "\n".join(lines))
        await self._name_nodes()
        await self._start_daemon(*munged)
        await until((self._folder / "munge.sock").exists, "munged does not start")
        await self._start_daemon("slurmctld", "-D", "-c")
        for node in self.nodes.values():
            await self.node_is_up(node)

        async def all_idle() -> bool:
            shown = await self._call("scontrol", "show", "nodes")
            return shown.count("State=IDLE ") == len(self.nodes)

        await until(all_idle, "slurmd does not start")

    async def _name_nodes(self) -> None:
        """Let the nodes' names resolve, for this process and its children only."""
        hosts = self._folder / "hosts"
        lines = [f"{self.site.address(name)} {name}\n" for name in self.nodes]
        hosts.write_text("".join(lines) + Path("/etc/hosts").read_text())
        unshare_mounts()
        await self._call("mount", "--bind", str(hosts), "/etc/hosts")

    async def stop(self) -> None:
        await super().stop()
        for daemon in reversed(self._daemons.values()):
            await end(daemon)

    async def node_is_up(self, node: DrillNode) -> None:
        await node.run("slurmd", ["slurmd", "-D", "-N", node.name], self.environment)

    async def _start_job(self) -> None:
        """Submit a script like `deploy/slurm/run.sbatch`. Nodes beyond the job's are its spares."""
        logs = self.site.folder / "logs"
        task = (
            f'export OUTRIDER_AGENT={shlex.quote(str(self.site.run_dir))}/"$SLURMD_NODENAME"'
            f'/agent.sock; exec "$@" '
            f'>> {shlex.quote(str(logs))}/launcher-"$SLURMD_NODENAME".log 2>&1'
        )
        words = ["srun", "--kill-on-bad-exit=0", "--no-kill", "sh", "-c", task, "sh"]
        number = await self._call(
            "sbatch",
            "--parsable",
            f"--job-name={JOB}",
            f"--nodes={WORLD + SPARES}",
            "--ntasks-per-node=1",
            "--no-kill",
            "--requeue",
            "--dependency=singleton",
            "--open-mode=append",
            f"--output={logs}/slurm-%j.log",
            f"--wrap={_SKIP_STEPS}; {shlex.join([*words, *self.launcher_command()])}",
            GLOO_SOCKET_IFNAME="eth0",
            **self.job_environment,
        )
        self._number = number.strip()

    async def cancel(self) -> None:
        await self._call("scancel", self._number)

    async def answer_late(self, seconds: float) -> None:
        self._daemons["slurmctld"].send_signal(signal.SIGSTOP)
        try:
            await asyncio.sleep(seconds)
        finally:
            self._daemons["slurmctld"].send_signal(signal.SIGCONT)

    async def be_down(self, seconds: float) -> None:
        await end(self._daemons["slurmctld"])
        await asyncio.sleep(seconds)
        await self._start_daemon("slurmctld", "-D")

    async def _start_daemon(self, *words: str) -> None:
        log = self.site.folder / "logs" / f"{words[0]}.log"
        self._daemons[words[0]] = await start(list(words), log, env=os.environ | self.environment)

    async def _call(self, *words: str, **environment: str) -> str:
        """Return a command's output; raises DrillError if it fails."""
        log = self.site.folder / "logs" / "slurm-commands.log"
        environment = os.environ | self.environment | environment
        process = await start(list(words), log, stdout=subprocess.PIPE, env=environment)
        output, _ = await process.communicate()
        if process.returncode:
            raise DrillError(f"{words[0]} failed; see {log}")
        return output.decode()
