"""A site with one node, fake witnesses, and its agent as a real process."""

import os
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

from support.launchers import end_with_tests
from support.time_limits import patient

from drills.harness.emulated_node import EmulatedNode
from drills.harness.ports import free_port
from outrider.config.security import SecuritySection, write_secret
from testbed.fake_witness import FakeWitness


class Site:
    """Configuration of one node `n1` at 127.0.0.1, and its fake witnesses."""

    def __init__(
        self, folder: Path, witnesses: int, extra: str = "", node: EmulatedNode | None = None
    ) -> None:
        self.folder = folder
        self.node = node
        write_secret(folder / "key")
        write_secret(folder / "token")
        write_secret(folder / "metrics")
        security = SecuritySection(
            heartbeat_key_file=str(folder / "key"), agent_token_file=str(folder / "token")
        )
        self.witnesses = [
            FakeWitness(security.heartbeat_keys(), security.agent_tokens()[0])
            for _ in range(witnesses)
        ]
        self.udp_port = free_port()
        self.metrics_port = free_port()
        self.config = folder / "outrider.toml"
        self.socket = folder / "run" / "n1" / "agent.sock"
        collectors = f'[collectors]\ninterval_seconds = 1.0\nranks_of_socket = "{self.socket}"\n'
        members = "".join(
            f'[[witness.members]]\nname = "w{number}"\nhttp_port = {witness.http_port}\n'
            f"heartbeat_port = {witness.heartbeat_port}\n"
            for number, witness in enumerate(self.witnesses, 1)
        )
        self.config.write_text(
            f'[fleet]\n[[fleet.nodes]]\nnode = "n1"\naddress = "127.0.0.1"\n'
            f'[agent]\nrun_dir = "{folder}/run"\n'
            f"udp_port = {self.udp_port}\nmetrics_port = {self.metrics_port}\n"
            "heartbeat_seconds = 0.1\npage_seconds = 0.02\nstep_signal_seconds = 0.0\n"
            "order_wait_seconds = 1.0\nmetrics_seconds = 0.1\n"
            f"collect = {str(node is not None).lower()}\n{extra}\n"
            f'[security]\nheartbeat_key_file = "{folder}/key"\n'
            f'agent_token_file = "{folder}/token"\n{members}'
            + (collectors + node.toml() if node else "")
        )
        self.slots = folder / "run" / "n1" / "slots"
        self.processes: list[subprocess.Popen[bytes]] = []

    def require_metrics_token(self) -> None:
        """Name the token in the configuration, which series about jobs need."""
        keys = f'[security]\nmetrics_token_file = "{self.folder}/metrics"'
        self.config.write_text(self.config.read_text().replace("[security]", keys))

    def start(self, startup: str = "", limits=None) -> subprocess.Popen[bytes]:
        with open(self.folder / "agent.log", "ab") as log:
            command = [sys.executable, "-m", "collectors.agent", str(self.config), "n1"]
            environment = (
                os.environ
                | patient(limits, startup)
                | (self.node.environment() if self.node else {})
                | {"PYTHONWARNINGS": "error"}
            )
            process = subprocess.Popen(
                command, stderr=log, stdout=log, env=environment, preexec_fn=end_with_tests
            )
        self.processes.append(process)
        return process

    def await_orders(self, number: int) -> None:
        """Return when the orders below `number` are executed: an agent takes them in sequence."""
        target = {"address": "127.0.0.1", "port": self.udp_port, "closed_port": self.udp_port}
        self.witnesses[0].order(number=number, id="last", order="probe", node="n1", **target)
        self.witnesses[0].first("probe")

    def metrics(self) -> str:
        token = (self.folder / "metrics").read_text().strip()
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.metrics_port}/metrics",
            headers={"Authorization": f"Bearer {token}"},
        )
        with urllib.request.urlopen(request) as answer:
            return answer.read().decode()

    def close(self) -> None:
        for process in self.processes:
            if process.poll() is None:
                process.send_signal(signal.SIGKILL)
            process.wait()
        for witness in self.witnesses:
            witness.close()
        if self.node is not None:
            self.node.close()
