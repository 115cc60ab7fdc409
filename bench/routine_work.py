"""Count the alerts and orders that an upgrade and a rolling reboot cause on a healthy site.

    python bench/routine_work.py --nodes 16

Witnesses, deliverer, agents, Prometheus and Alertmanager are real, with the default limits and the
generated rules. The nodes are idle, and each has a network namespace, so this needs root. At last a
node loses power, which must be reported. The status is 1 if a scene went wrong.
"""

import argparse
import asyncio
import json
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from pathlib import Path
from typing import Final

from aiohttp import web

from drills.harness.network import Namespaces, make_network
from drills.harness.ports import free_port
from drills.harness.processes import DrillError, command_line, until
from drills.harness.settings import (
    free_members,
    make_secrets,
    node_settings,
    watch_settings,
    webhook_settings,
)
from drills.harness.site_client import receiving
from drills.harness.site_processes import SiteProcesses
from drills.harness.training.monitoring import Monitoring

NODES_A_RACK: Final = 8
#: Longer than the hard limit of a silence, seconds.
AWAY_SECONDS: Final = 45.0
#: Longer than any rule waits that these scenes could set off, with its `group_wait`, seconds.
AFTERMATH_SECONDS: Final = 75.0
#: Runs a command with the file `$0` as the kernel's boot id.
_BOOTED: Final = 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"'


class RoutineSite:
    """The site. `orders`: the types of the webhooks that a scheduler would carry out."""

    def __init__(self, folder: Path, size: int) -> None:
        make_network("namespaces")
        self._network = Namespaces()
        self._folder = folder
        self.nodes = [f"n{index}" for index in range(size)]
        self.orders: list[str] = []
        self.hub = self._network.hub_address()
        names = ("prometheus", "alertmanager", "pager", "webhooks")
        self.ports = {name: free_port() for name in names}
        self._members = free_members(3, self.hub)
        self.processes = SiteProcesses(folder / "site.toml", folder)
        self.processes.config_path.write_text(self._settings())
        (folder / "kmsg").touch()
        make_secrets(folder, self.nodes)
        targets = [f"{self.hub}:{member.http_port}" for member in self._members]
        self.monitoring = Monitoring(
            folder / "monitoring", self.hub, self.ports, targets, folder / "secrets/viewer"
        )

    def _settings(self) -> str:
        folder = self._folder
        urls = {name: f"http://{self.hub}:{port}" for name, port in self.ports.items()}
        fleet = "".join(
            node_settings(
                node, address=self._network.node_address(index), rack=f"r{index // NODES_A_RACK}"
            )
            for index, node in enumerate(self.nodes)
        )
        return (
            f'[site]\nmode = "act"\n{fleet}'
            f'[agent]\nrun_dir = "{folder}/run"\nstate_dir = "{folder}/state"\n'
            f'copies_dir = "{folder}/copies"\n[collectors]\nkmsg_path = "{folder}/kmsg"\n'
            f'ranks_of_socket = "{folder}/none"\n'
            f"{watch_settings(folder, self._members, own_credentials=True)}"
            f"{webhook_settings(folder, 'scheduler', urls['webhooks'])}"
            f'[[alerts.alertmanagers]]\nname = "am"\nurls = ["{urls["alertmanager"]}"]\n'
            f'[[alerts.receivers]]\nname = "sre"\nwebhook_url = "{urls["pager"]}"\n'
        )

    @property
    def racks(self) -> dict[str, list[str]]:
        """The nodes of each rack."""
        starts = range(0, len(self.nodes), NODES_A_RACK)
        return {f"r{at // NODES_A_RACK}": self.nodes[at : at + NODES_A_RACK] for at in starts}

    def alerts(self) -> list[str]:
        """Return severity and name of each alert that has reached the pager."""
        path = self._folder / "monitoring/alerts.jsonl"
        alerts = map(json.loads, path.read_text().splitlines() if path.exists() else ())
        return [f"{alert['severity']} {alert['alertname']}" for alert in alerts]

    async def receive(self, request: web.Request) -> web.Response:
        """Note a webhook."""
        if (kind := (await request.json())["type"]).endswith(".requested"):
            self.orders.append(kind)
        return web.Response()

    async def command(self, *words: str) -> None:
        """Run `outrider WORDS`; raises DrillError if it fails."""
        line = self.processes.command(*words)
        done = await asyncio.to_thread(subprocess.run, line, capture_output=True, text=True)
        if done.returncode:
            raise DrillError(f"outrider {' '.join(words)}: {done.stdout}{done.stderr}")

    async def start(self) -> None:
        """Start the services and the nodes, and wait until the site is healthy."""
        for member in self._members:
            self.processes.start_witness(member.name)
        self.processes.start_deliverer()
        for index, node in enumerate(self.nodes):
            self._network.attach(index, self._make_namespace(node))
            self._boot(node)
        await until(self._is_healthy, "the site is not healthy", 180.0)

    def _make_namespace(self, node: str) -> int:
        self.processes.start(node, "unshare", "--net", "sleep", "infinity")
        pid = self.processes.pid(node)
        self.processes.until(lambda: command_line(pid)[0] == "sleep")
        return pid

    async def _is_healthy(self) -> bool:
        status = await asyncio.to_thread(self.processes.ask, "/v1/status")
        return bool(status and status["health"]["state"] == "healthy")

    def _boot(self, node: str) -> None:
        shutil.rmtree(self._folder / "run" / node, ignore_errors=True)
        (self._folder / f"{node}.boot").write_text(f"{uuid.uuid4()}\n")
        self._network.mend(self.nodes.index(node))
        self._start_agent(node)

    def _start_agent(self, node: str) -> None:
        entered = ("nsenter", "--target", str(self.processes.pid(node)), "--net")
        booted = ("unshare", "--mount", "sh", "-c", _BOOTED, f"{self._folder}/{node}.boot")
        self.processes.start_agent(node, *entered, *booted)

    async def _stop(self, *names: str) -> None:
        await asyncio.to_thread(self.processes.end, *names)

    async def upgrade(self) -> None:
        """Follow `docs/how-to/upgrade.md`, with agents that are slow to start again."""
        await self.command("pause", "--reason", "upgrade")
        for member in self._members:
            await self._stop(member.name)
            self.processes.start_witness(member.name)
            await self.command("status", "--wait", "60")
        await self._stop("deliverer")
        self.processes.start_deliverer()
        for nodes in self.racks.values():
            await self._stop(*(f"agent-{node}" for node in nodes))
            await asyncio.sleep(AWAY_SECONDS)
            for node in nodes:
                self._start_agent(node)
        await until(self._is_healthy, "the site is not healthy after the upgrade")
        await self.command("resume")

    async def reboot(self) -> None:
        """Follow `docs/how-to/nodes.md`, rack by rack."""
        for rack, nodes in self.racks.items():
            await self.command("maintenance", "--rack", rack)
            await self._stop(*(f"agent-{node}" for node in nodes))
            for node in nodes:
                self._network.cut(self.nodes.index(node))
            await asyncio.sleep(AWAY_SECONDS)
            for node in nodes:
                self._boot(node)
            await asyncio.to_thread(self.processes.wait_for_agents, *nodes)
            await self.command("maintenance", "--off", "--rack", rack)

    async def lose_power(self) -> float:
        """Return the seconds from a node's loss of power to the order that takes it out."""
        began = time.monotonic()
        self._network.cut(0)
        self.processes.end("agent-n0", number=signal.SIGKILL)
        await until(lambda: bool(self.orders), "the lost node is not taken out")
        seconds = time.monotonic() - began
        await until(lambda: bool(self.alerts()), "the lost node has no alert")
        return seconds


async def measure(site: RoutineSite) -> bool:
    """Play the scenes and print their results; return whether routine work stayed silent."""
    async with receiving(site.receive, site.hub, site.ports["webhooks"]):
        try:
            await site.monitoring.start(site.processes.config_path)
            await site.start()
            for name, scene in (("upgrade", site.upgrade), ("rolling reboot", site.reboot)):
                await scene()
                await asyncio.sleep(AFTERMATH_SECONDS)
                print(f"{name}: alerts {site.alerts()}, orders {site.orders}", flush=True)
                if site.alerts() or site.orders:
                    print(site.processes.output("incidents"))
                    return False
            seconds = await site.lose_power()
            print(f"loss of power: alerts {site.alerts()}, {site.orders} after {seconds:.1f} s")
            return True
        finally:
            await site.monitoring.close()


def main() -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=3, help="at most 100")
    parser.add_argument("--out", type=Path, help="a new folder that keeps the logs")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        folder = (options.out or Path(temporary)).absolute()
        folder.mkdir(exist_ok=True)
        site = RoutineSite(folder, options.nodes)
        with site.processes:
            return 0 if asyncio.run(measure(site)) else 1


if __name__ == "__main__":
    sys.exit(main())
