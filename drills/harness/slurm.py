"""A real Slurm on one machine. Its programs are those that come first on the PATH.

They may be Debian's packages, unpacked into any folder as `.ci/newer-servers` does it.
"""

import contextlib
import os
import re
import secrets
import shutil
import signal
import socket
import subprocess
from pathlib import Path
from typing import Final

from drills.harness.ports import free_ports
from drills.harness.processes import ChildProcesses, DrillError, read_process_file, send_signal

PROGRAMS: Final = ("munged", "slurmctld", "slurmd", "sbatch", "srun", "scontrol", "scancel")
#: Longest time of one command, seconds.
CALL_SECONDS: Final = 120.0

_LOOPBACK: Final = """
SlurmctldPort={controller}
# Agents see the jobs of all clusters on this machine: their numbers must differ.
FirstJobId={controller}
AuthAltTypes=auth/jwt
AuthAltParameters=jwt_key={folder}/jwt.key
SlurmdLogFile={folder}/log/slurmd-%n.log
KillWait=2
# A daemon that gets no processor is waited for. Slurm advises against more than 100 s.
MessageTimeout=100
BatchStartTimeout=100
NodeName=gpu[0-{last_node}] NodeHostname={host} NodeAddr=127.0.0.1 Port=[{first}-{last}] \
    CPUs=2 CoresPerSocket=2 RealMemory=1000 State=UNKNOWN
"""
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


def _slurmd() -> Path:
    return Path(shutil.which("slurmd") or "slurmd").absolute()


def _plugin_setting() -> str:
    """Return the line that names the plugins beside slurmd; it would load those below /usr."""
    found = _slurmd().resolve().parents[1].glob("lib/*/slurm-wlm")
    return next((f"PluginDir={folder}\n" for folder in found), "")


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
    (folder / "slurm.conf").write_text(text + _plugin_setting())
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


def missing_program(*more: str) -> str | None:
    """Return a program of Slurm, or one of `more`, that is not installed."""
    return next((name for name in (*PROGRAMS, *more) if shutil.which(name) is None), None)


class Slurm:
    """munged, slurmctld and Slurm's commands. Its user runs a slurmd where each node is.

    Attributes:
        daemons: by name; their `environment` lets a program find this Slurm.
    """

    def __init__(self, folder: Path, logs: Path) -> None:
        self.folder = folder
        self.daemons = ChildProcesses(logs)
        self.daemons.environment["SLURM_CONF"] = str(folder / "slurm.conf")

    @property
    def env(self) -> dict[str, str]:
        """The whole environment of a program that uses this Slurm."""
        return os.environ | self.daemons.environment

    def start_controller(self, address: str, more: str) -> None:
        """Start munged and a slurmctld without state. Arguments: those of `write_slurm_files`."""
        self.daemons.start("munged", *write_slurm_files(self.folder, address, more))
        self.daemons.until((self.folder / "munge.sock").exists, "munged does not start", 60.0)
        self.daemons.start("slurmctld", "slurmctld", "-D", "-c")

    def resume_controller(self) -> None:
        """Start a slurmctld that has ended again, with its state."""
        self.daemons.start("slurmctld", "slurmctld", "-D")

    def node_command(self, node: str) -> list[str]:
        """Return the command line of a node's slurmd."""
        stepd = _slurmd().with_name("slurmstepd")  # its default path is compiled in
        return ["slurmd", "-D", "-N", node, *(("-d", str(stepd)) if stepd.exists() else ())]

    def are_idle(self, count: int) -> bool:
        """Return whether the controller answers, and has so many idle nodes."""
        with contextlib.suppress(DrillError):
            return self.scontrol("show", "nodes").count("State=IDLE ") == count
        return False

    def call(self, *command: str, **environment: str) -> str:
        """Return a command's output; raises DrillError if it fails."""
        try:
            done = subprocess.run(
                command,
                env=self.env | environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=CALL_SECONDS,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise DrillError(f"{command[0]} failed: {error}") from None
        if done.returncode:
            output = " ".join((done.stdout + done.stderr).split())
            raise DrillError(f"{command[0]} failed: {output}")
        return done.stdout

    def scontrol(self, *arguments: str) -> str:
        """Return the output of `scontrol`."""
        return self.call("scontrol", *arguments)

    def sbatch(self, *arguments: str, **environment: str) -> int:
        """Submit a job and return its number."""
        return int(self.call("sbatch", "--parsable", *arguments, **environment))

    def state(self, node: str) -> str:
        """Return a node's state, such as `IDLE+DRAIN`."""
        return self._node_field(node, r"\bState=(\S*)")

    def reason(self, node: str) -> str:
        """Return why a node is out of service."""
        return self._node_field(node, r"\bReason=(.*\S)")

    def _node_field(self, node: str, pattern: str) -> str:
        found = re.search(pattern, self.scontrol("show", "node", node))
        return found[1] if found else ""


class SlurmCluster(Slurm):
    """A Slurm whose nodes gpu0, gpu1, .. have ports of their own on loopback.

    Args:
        more: lines of slurm.conf.

    Attributes:
        rest: the URL of slurmrestd.
    """

    def __init__(self, folder: Path, nodes: int = 4, more: str = "") -> None:
        super().__init__(folder, folder / "log")
        self.nodes = [f"gpu{number}" for number in range(nodes)]
        *slurmd, controller, self._rest_port = free_ports(nodes + 2)
        self.rest = f"http://127.0.0.1:{self._rest_port}"
        self._settings = _LOOPBACK.format(
            folder=folder,
            host=socket.gethostname().partition(".")[0],
            controller=controller,
            first=slurmd[0],
            last=slurmd[-1],
            last_node=nodes - 1,
        )
        self._settings += more

    @staticmethod
    def obstacle() -> str:
        """Return why none can be started on this machine; empty: one can."""
        if program := missing_program("slurmrestd"):
            return f"{program} is not installed"
        return "a Slurm of several nodes on one host needs root" if os.geteuid() else ""

    def start(self, rest: bool = True) -> None:
        """Start all daemons; `rest`: slurmrestd, too. Raises DrillError."""
        if obstacle := self.obstacle():
            raise DrillError(obstacle)
        self.daemons.logs.mkdir()
        self.folder.chmod(0o755)
        (self.folder / "jwt.key").touch(mode=0o600)
        (self.folder / "jwt.key").write_bytes(secrets.token_bytes(64))
        self.start_controller("127.0.0.1", self._settings)
        for node in self.nodes:
            self.begin_node(node)
        self.daemons.until(lambda: self.are_idle(len(self.nodes)), "slurmd does not start", 60.0)
        if rest:
            self._start_rest()

    def _start_rest(self) -> None:
        self.daemons.start(
            "slurmrestd",
            # It refuses to run as root. runuser may set another PATH.
            *("runuser", "-u", "nobody", "--", str(shutil.which("slurmrestd"))),
            *("-a", "rest_auth/jwt"),
            *("-s", "openapi/slurmctld" if slurm_major_version() >= 24 else "openapi/v0.0.38"),
            f"127.0.0.1:{self._rest_port}",
            SLURM_JWT="daemon",
        )
        self.daemons.until(self._rest_listens, "slurmrestd does not start", 60.0)

    def _rest_listens(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._rest_port)) == 0

    def token(self) -> str:
        """Return a token for slurmrestd."""
        return self.scontrol("token", "username=root", "lifespan=600").strip().partition("=")[2]

    def begin_node(self, node: str) -> None:
        """Start a node's slurmd."""
        self.daemons.start(node, *self.node_command(node))

    def lose(self, node: str) -> None:
        """Kill a node's slurmd and its steps, as a loss of power does."""
        for step in self._steps(node):
            with contextlib.suppress(ProcessLookupError):
                os.killpg(os.getpgid(step), signal.SIGKILL)
        self.daemons.end(node, number=signal.SIGKILL)
        send_signal(self._steps(node), signal.SIGKILL)

    def stop(self) -> None:
        """Kill all daemons, and the steps, which outlive slurmd. Remove the keys."""
        try:
            self.daemons.close(signal.SIGKILL)
            send_signal(self._steps(), signal.SIGKILL)
        finally:
            for key in self.folder.glob("*.key"):
                key.unlink()

    def _steps(self, node: str = "") -> list[int]:
        """Return the processes of a node's jobs; without a node, all that use this Slurm."""
        markers = {f"SLURM_CONF={self.folder / 'slurm.conf'}"}
        if node:
            markers.add(f"SLURMD_NODENAME={node}")
        others = {int(name) for name in os.listdir("/proc") if name.isdecimal()} - {os.getpid()}
        return [
            pid for pid in others if markers <= set(read_process_file(pid, "environ").split("\0"))
        ]
