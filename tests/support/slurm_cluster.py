"""A real Slurm cluster of virtual nodes: munged, slurmctld, slurmrestd, slurmd."""

import contextlib
import os
import secrets
import shutil
import signal
import socket
import subprocess
import time
from pathlib import Path

import pytest

from drills.cluster.ports import free_ports
from drills.drill.slurm import slurm_major_version, write_slurm_files

PROGRAMS = ("slurmctld", "slurmd", "slurmrestd", "scontrol", "sbatch", "munged")

CONF = """
SlurmctldPort={controller}
# Agents see the jobs of all clusters on this machine: their numbers must differ.
FirstJobId={controller}
AuthAltTypes=auth/jwt
AuthAltParameters=jwt_key={folder}/jwt.key
SlurmdLogFile={folder}/log/slurmd-%n.log
SlurmctldLogFile={folder}/log/slurmctld.log
KillWait=2
NodeName=gpu[0-{last_node}] NodeHostname={host} NodeAddr=127.0.0.1 Port=[{first}-{last}] \
    CPUs=2 CoresPerSocket=2 RealMemory=1000 State=UNKNOWN
"""


class SlurmCluster:
    """Nodes gpu0, gpu1, ..; `lose` simulates a power failure of one."""

    def __init__(self, folder: Path, nodes: int = 4) -> None:
        self.folder = folder
        self.nodes = [f"gpu{number}" for number in range(nodes)]
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        *slurmd, controller, self._rest_port = free_ports(nodes + 2)
        self.rest = f"http://127.0.0.1:{self._rest_port}"
        host = socket.gethostname().partition(".")[0]
        self._conf = CONF.format(
            folder=folder,
            host=host,
            controller=controller,
            first=slurmd[0],
            last=slurmd[-1],
            last_node=nodes - 1,
        )
        self.env = os.environ | {"SLURM_CONF": str(folder / "slurm.conf")}

    def start(self, rest: bool = True) -> None:
        """Start all daemons; `rest`: slurmrestd, too."""
        for program in PROGRAMS:
            if shutil.which(program) is None:
                pytest.skip(f"{program} is not installed")
        if os.geteuid() != 0:
            pytest.skip("a Slurm of several nodes on one host needs root")
        folder = self.folder
        (folder / "log").mkdir()
        folder.chmod(0o755)
        (folder / "jwt.key").write_bytes(secrets.token_bytes(64))
        (folder / "jwt.key").chmod(0o600)
        self._run("munged", *write_slurm_files(folder, "127.0.0.1", self._conf))
        self._until(lambda: (folder / "munge.sock").exists(), "munged")
        self._run("slurmctld", "slurmctld", "-D", "-c")
        for node in self.nodes:
            self.begin_node(node)
        self._until(
            lambda: all(self.state(node).startswith("IDLE") for node in self.nodes), "idle nodes"
        )
        if rest:
            self._start_rest()

    def _start_rest(self) -> None:
        unprivileged = ["runuser", "-u", "nobody", "--"]
        self._run(
            "slurmrestd",
            *unprivileged,
            "env",
            f"SLURM_CONF={self.folder}/slurm.conf",
            "SLURM_JWT=daemon",
            "slurmrestd",
            "-a",
            "rest_auth/jwt",
            "-s",
            "openapi/slurmctld" if slurm_major_version() >= 24 else "openapi/v0.0.38",
            f"127.0.0.1:{self._rest_port}",
        )
        self._until(self._rest_listens, "slurmrestd")

    def _rest_listens(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._rest_port)) == 0

    def begin_node(self, node: str) -> None:
        self._run(node, "slurmd", "-D", "-N", node)

    def lose(self, node: str) -> None:
        """Kill the node's slurmd and its steps."""
        for step in self._steps(node):
            with contextlib.suppress(ProcessLookupError):
                os.killpg(os.getpgid(step), signal.SIGKILL)
        daemon = self.processes.pop(node)
        daemon.kill()
        daemon.wait(10)
        for step in self._steps(node):
            with contextlib.suppress(ProcessLookupError):
                os.kill(step, signal.SIGKILL)

    def _steps(self, node: str) -> list[int]:
        """Return the slurmstepd processes of a node and their children.

        Their parent is slurmd, or their log names the node.
        """
        found = []
        for entry in Path("/proc").iterdir():
            with contextlib.suppress(OSError):
                if (
                    entry.name.isdecimal()
                    and f"SLURMD_NODENAME={node}".encode()
                    in (entry / "environ").read_bytes().split(b"\0")
                    and str(self.folder).encode() in (entry / "environ").read_bytes()
                ):
                    found.append(int(entry.name))
        return found

    def scontrol(self, *arguments: str) -> str:
        return self.call("scontrol", *arguments)

    def sbatch(self, *arguments: str) -> int:
        return int(self.call("sbatch", "--parsable", *arguments))

    def token(self) -> str:
        return self.scontrol("token", "username=root", "lifespan=600").strip().partition("=")[2]

    def state(self, node: str) -> str:
        return self._field(f"node={node}", "State")

    def reason(self, node: str) -> str:
        return self._field(f"node={node}", "Reason")

    def _field(self, what: str, name: str) -> str:
        text = self.scontrol("show", *what.split("="))
        for line in text.splitlines():
            for part in line.split():
                if part.startswith(f"{name}="):
                    return (
                        line.strip()[len(name) + 1 :]
                        if name == "Reason"
                        else part.partition("=")[2]
                    )
        return ""

    def stop(self) -> None:
        for node in [name for name in self.processes if name.startswith("gpu")]:
            for step in self._steps(node):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(step, signal.SIGKILL)
        for process in self.processes.values():
            process.kill()
        for process in self.processes.values():
            process.wait(10)
        self._end_steps()

    def _end_steps(self) -> None:
        """End this cluster's slurmstepd processes, which outlive slurmd.

        They have the cluster's folder in their environment or command line.
        """
        for entry in Path("/proc").iterdir():
            with contextlib.suppress(OSError):
                if entry.name.isdecimal() and int(entry.name) != os.getpid():
                    text = (entry / "environ").read_bytes() + (entry / "cmdline").read_bytes()
                    if (
                        f"{self.folder}/".encode() in text
                        and (b"slurm" in text)
                        and b"pytest" not in text
                    ):
                        os.kill(int(entry.name), signal.SIGKILL)

    def _run(self, name: str, *command: str) -> None:
        with (self.folder / "log" / f"{name}.out").open("wb") as log:
            self.processes[name] = subprocess.Popen(
                command, env=self.env, stdout=log, stderr=log, stdin=subprocess.DEVNULL
            )

    def call(self, *command: str) -> str:
        done = subprocess.run(command, env=self.env, capture_output=True, text=True, timeout=30)
        assert done.returncode == 0, f"{command}: {done.stdout} {done.stderr}"
        return done.stdout

    def _until(self, condition, what: str, seconds: float = 60.0) -> None:
        deadline = time.monotonic() + seconds
        while True:
            with contextlib.suppress(AssertionError, subprocess.TimeoutExpired):
                if condition():
                    return
            assert time.monotonic() < deadline, (
                f"no {what} within {seconds} s; see {self.folder}/log"
            )
            time.sleep(0.05)
