"""A node of the drill: an address, its programs, and what can happen to all of them at once."""

import asyncio
import os
import signal
from collections.abc import Mapping
from pathlib import Path

from drills.harness.processes import (
    OUTRIDER,
    UP_SECONDS,
    DrillError,
    child_pids,
    command_line,
    end,
    read_process_file,
    send_signal,
    start,
    until,
)
from drills.harness.training.site import Site


class DrillNode:
    """One node.

    Attributes:
        is_lost: it needs a reboot.
        up_seconds: longest time from its start to that of its agent.
    """

    up_seconds = UP_SECONDS

    def __init__(self, site: Site, name: str) -> None:
        self.name = name
        self.is_lost = False
        self._site = site
        self._programs: dict[str, asyncio.subprocess.Process] = {}
        #: Keeps the node's network namespace while nothing else runs there.
        self._holder: asyncio.subprocess.Process | None = None

    @property
    def _index(self) -> int:
        return self._site.nodes.index(self.name)

    async def connect(self) -> None:
        """Give the node a network namespace on the bridge, if the site has one."""
        if self._site.network.kind != "namespaces":
            return
        self._holder = await start(["unshare", "--net", "sleep", "infinity"], self._log("network"))
        pid = self._holder.pid
        ours = _namespace(os.getpid())
        await until(lambda: _namespace(pid) not in ("", ours), f"{self.name} has no network")
        self._site.network.attach(self._index, pid)

    async def close(self) -> None:
        """End all processes and remove the node's link."""
        await self.halt()
        if self._holder is not None:
            self._site.network.detach(self._index)
            await end(self._holder)

    async def run(self, program: str, words: list[str], environment: Mapping[str, str]) -> None:
        """Start a program unless it runs; its output goes to `logs/PROGRAM-NODE.log`."""
        if self.is_running(program):
            return
        if self._holder is not None:
            words = ["nsenter", "--target", str(self._holder.pid), "--net", *words]
        self._programs[program] = await start(
            words, self._log(program), env={**os.environ, **environment}
        )

    async def start_agent(self) -> None:
        """Start the agent unless it runs."""
        if not self.is_running("agent"):
            Path(self._site.agent_socket(self.name)).unlink(missing_ok=True)
        config = str(self._site.config_path(self.name))
        words = [*OUTRIDER, "agent", "--config", config, "--node", self.name]
        await self.run("agent", words, self._site.environment(self.name))

    def has_agent(self) -> bool:
        """Return whether the agent has opened its socket."""
        return Path(self._site.agent_socket(self.name)).exists()

    def is_running(self, program: str) -> bool:
        """Return whether a program that `run` started still runs."""
        return program in self._programs and self._programs[program].returncode is None

    def pid(self, program: str) -> int:
        """Return the pid of a program that `run` started; raises DrillError if it has ended."""
        if not self.is_running(program):
            raise DrillError(f"the {program} of {self.name} does not run")
        return self._programs[program].pid

    def pids(self, word: str = "") -> list[int]:
        """Return all processes of the node, or those with a word in their command line."""
        return [pid for pid in self._all_pids() if not word or word in command_line(pid)]

    def find_rank(self, pid: int) -> int | None:
        """Return the pid of the rank that is `pid` in its own namespace; None: it does not run."""
        return pid if pid in self.pids() else None

    def _all_pids(self) -> list[int]:
        if self._holder is None:
            found = [self.pid(name) for name in self._programs if self.is_running(name)]
            for pid in found:
                found += child_pids(pid)
        else:  # Slurm's steps leave their parent
            namespace = _namespace(self._holder.pid)
            others = {int(name) for name in os.listdir("/proc") if name.isdecimal()}
            others.discard(self._holder.pid)
            is_own = namespace not in ("", _namespace(os.getpid()))
            found = [pid for pid in sorted(others) if is_own and _namespace(pid) == namespace]
        return found

    def is_loading(self) -> bool:
        """Return whether a standby of the launcher is busy with its imports."""
        standbys = self.pids("outrider.launcher.standby")
        return any(
            read_process_file(pid, "stat").rpartition(") ")[2][:1] in ("R", "D") for pid in standbys
        )

    def cut(self) -> bool:
        """Cut the link until the next reboot; return False if the node has none of its own."""
        self.is_lost = True
        return self._site.network.cut(self._index)

    def lose(self) -> None:
        """Take the link and all processes away, as a loss of power does."""
        pids = self.pids()
        self.cut()
        send_signal(pids, signal.SIGSTOP)  # so that none sees the end of another
        send_signal(pids, signal.SIGKILL)

    async def halt(self) -> None:
        """Kill all processes."""
        for number in (signal.SIGSTOP, signal.SIGKILL):
            send_signal(self.pids(), number)
        for process in self._programs.values():
            await end(process)
        self._programs.clear()

    async def reboot(self) -> None:
        """End what is left on the node, connect it again, and wait for its agent."""
        await self.halt()
        self._site.network.mend(self._index)
        self.is_lost = False
        await self.start_agent()
        await until(self.has_agent, f"the agent of {self.name} is not up again", self.up_seconds)

    def _log(self, program: str) -> Path:
        return self._site.folder / "logs" / f"{program}-{self.name}.log"


def _namespace(pid: int) -> str:
    try:
        return os.readlink(f"/proc/{pid}/ns/net")
    except OSError:
        return ""
