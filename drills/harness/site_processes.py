"""The real processes of a site: witnesses, deliverer and agents, started from its configuration."""

import contextlib
import functools
import json
import subprocess
import urllib.request
from pathlib import Path
from typing import Any

from drills.harness.processes import OUTRIDER, ChildProcesses, DrillError, child_pids, command_line
from outrider.config.agent import AgentSection
from outrider.config.security import SecuritySection
from outrider.config.site import Config, read_config
from outrider.config.witness import WitnessSection


class SiteProcesses(ChildProcesses):
    """Outrider's services beside any other programs. Questions block; `SiteClient`'s do not.

    Args:
        config_path: the site's configuration; it is read when it is first needed.
    """

    def __init__(self, config_path: Path, logs: Path, *, cwd: Path | None = None) -> None:
        super().__init__(logs, cwd=cwd)
        self.config_path = config_path

    @functools.cached_property
    def config(self) -> Config:
        """The site's configuration."""
        return read_config(self.config_path)

    def command(self, *words: str, config: Path | None = None) -> list[str]:
        """Return the command line of `outrider WORDS` for this site."""
        return [*OUTRIDER, *words, "--config", str(config or self.config_path)]

    def start_up(self) -> None:
        """Start `outrider up` as `up`. It keeps all witnesses and the deliverer running."""
        self.start("up", *self.command("up"))

    def start_witness(self, name: str) -> None:
        """Start one witness under its name."""
        self.start(name, *self.command("witness", "--name", name))

    def start_deliverer(self) -> None:
        """Start the deliverer as `deliverer`."""
        self.start("deliverer", *self.command("deliver"))

    def start_agent(self, node: str, *wrapper: str, config: Path | None = None) -> None:
        """Start a node's agent as `agent-NODE`, after the words of `wrapper`."""
        self.start(f"agent-{node}", *wrapper, *self.command("agent", "--node", node, config=config))

    def agent_socket(self, node: str) -> Path:
        """Return the path of an agent's socket."""
        return Path(self.config.get(AgentSection).run_dir, node, "agent.sock")

    def service_pid(self, name: str) -> int:
        """Return the pid of a service of `outrider up`, such as `witness:w1`.

        Raises:
            DrillError: it does not run.
        """
        for pid in child_pids(self.pid("up")):
            if name in command_line(pid):
                return pid
        raise DrillError(f"{name} does not run")

    def wait_for_leader(self, seconds: float = 180.0) -> None:
        """Wait until every witness answers and has a leader."""
        members = self.config.get(WitnessSection).members
        self.until(
            lambda: all(
                (self.ask("/v1/status", member.name) or {}).get("leader") for member in members
            ),
            "the witnesses have no leader",
            seconds,
        )

    def wait_for_agents(self, *nodes: str, seconds: float = 180.0) -> None:
        """Wait until agents have opened their sockets."""
        self.until(
            lambda: all(self.agent_socket(node).exists() for node in nodes),
            "the agents are not up",
            seconds,
        )

    def ask(self, path: str, witness: str = "w1", body: object = None) -> Any:
        """Return a witness's answer to an operator as JSON, or None. `body` makes it a POST."""
        security = self.config.get(SecuritySection)
        if not Path(security.operator_token_file).exists():  # `outrider up` is about to write it
            return None
        (member,) = (
            member for member in self.config.get(WitnessSection).members if member.name == witness
        )
        token = security.operator_tokens()[0]
        request = urllib.request.Request(  # noqa: S310
            member.url + path,
            None if body is None else json.dumps(body).encode(),
            {"Authorization": f"Bearer {token}", "Content-Type": "application/json"},
        )
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with contextlib.suppress(OSError), opener.open(request, timeout=60) as answer:
            return json.load(answer)
        return None

    def output(self, *words: str) -> str:
        """Return what `outrider WORDS` prints, whatever its status."""
        line = self.command(*words)
        return subprocess.run(line, capture_output=True, text=True, timeout=60, check=False).stdout

    def json_lines(self, *words: str) -> list[Any]:
        """Return the lines of `outrider WORDS --json`."""
        return [json.loads(line) for line in self.output(*words, "--json").splitlines()]
