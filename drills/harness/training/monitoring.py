"""Prometheus, Alertmanager and the pager of a campaign, set up as `docs/how-to/alerting.md` says.

A server that ends is started again, as a service manager does.
"""

import asyncio
import contextlib
import json
import shutil
import signal
import time
from pathlib import Path
from typing import Final

from aiohttp import web

from alerts.rules.alertmanager_config import ALERTMANAGER, RULES, write_rule_files
from alerts.rules.yaml import dump
from drills.harness.processes import DrillError, end, start
from drills.harness.site_client import SiteClient, receiving

#: Server -> names of its program. Debian has its own for the second.
PROGRAMS: Final = {
    "prometheus": ("prometheus",),
    "alertmanager": ("prometheus-alertmanager", "alertmanager"),
}
READY_SECONDS: Final = 30.0
RESTART_SECONDS: Final = 1.0


def find_program(server: str) -> str | None:
    """Return the path of a server's program; None: it is not installed."""
    return next(filter(None, map(shutil.which, PROGRAMS[server])), None)


class Monitoring:
    """The servers.

    Args:
        host: address of all servers; `ports`: server, and `pager` -> port.
        targets: `host:port` of the witnesses.
        token: file with a viewer's token.
    """

    def __init__(
        self, folder: Path, host: str, ports: dict[str, int], targets: list[str], token: Path
    ) -> None:
        self._folder = folder
        self._host = host
        self._ports = ports
        self._targets = targets
        self._token = token
        self._processes: dict[str, asyncio.subprocess.Process] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._pager = contextlib.AsyncExitStack()

    async def start(self, config: Path, ca_file: Path | None = None) -> None:
        """Start the pager and all servers that are installed. `ca_file`: the witnesses use TLS.

        Raises:
            DrillError: one does not start.
        """
        self._folder.mkdir(exist_ok=True)
        await asyncio.to_thread(write_rule_files, str(self._folder), config)
        settings = dump(self._prometheus(ca_file), "For the campaign.")
        (self._folder / "prometheus.yml").write_text(settings)
        pager = receiving(self._receive, self._host, self._ports["pager"])
        await self._pager.enter_async_context(pager)
        for server in PROGRAMS:
            if (program := find_program(server)) is not None:
                await self._run(server, program)
                await self._ready(server)
                self._tasks.append(asyncio.create_task(self._keep_running(server, program)))

    async def close(self) -> None:
        """End all servers."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for process in self._processes.values():
            await end(process)
        await self._pager.aclose()

    def kill(self, server: str) -> float:
        """Kill a server and return the time."""
        now = time.monotonic()
        self._processes[server].send_signal(signal.SIGKILL)
        return now

    async def _run(self, server: str, program: str) -> None:
        folder = self._folder
        options = {
            "prometheus": [
                f"--config.file={folder}/prometheus.yml",
                f"--storage.tsdb.path={folder}/prometheus",
            ],
            "alertmanager": [
                f"--config.file={folder}/{ALERTMANAGER}",
                f"--storage.path={folder}/alertmanager",
                "--cluster.listen-address=",
            ],
        }[server]
        address = f"--web.listen-address={self._host}:{self._ports[server]}"
        self._processes[server] = await start(
            [program, *options, address], folder / f"{server}.log"
        )

    async def _keep_running(self, server: str, program: str) -> None:
        while True:
            await self._processes[server].wait()
            await asyncio.sleep(RESTART_SECONDS)
            await self._run(server, program)

    async def _ready(self, server: str) -> None:
        url = f"http://{self._host}:{self._ports[server]}/-/ready"
        deadline = time.monotonic() + READY_SECONDS
        async with SiteClient((), timeout_seconds=1.0) as client:
            while time.monotonic() < deadline and self._processes[server].returncode is None:
                if await client.request(url) is not None:
                    return
                await asyncio.sleep(0.05)
        raise DrillError(f"{server} does not start; see {self._folder / server}.log")

    def _prometheus(self, ca_file: Path | None) -> dict[str, object]:
        trust = {"ca_file": str(ca_file), "server_name": "localhost"}
        alertmanager = f"{self._host}:{self._ports['alertmanager']}"
        return {
            "global": {"scrape_interval": "5s", "evaluation_interval": "5s"},
            "rule_files": [RULES],
            "alerting": {
                "alertmanagers": [{"static_configs": [{"targets": [alertmanager]}]}],
            },
            "scrape_configs": [
                {
                    "job_name": "outrider-witnesses",
                    "honor_labels": True,
                    "authorization": {"credentials_file": str(self._token)},
                    "static_configs": [{"targets": self._targets}],
                    **({"scheme": "https", "tls_config": trust} if ca_file else {}),
                }
            ],
        }

    async def _receive(self, request: web.Request) -> web.Response:
        """Keep the alerts of a notification in `alerts.jsonl`, and their text in `pages.log`."""
        for alert in (await request.json())["alerts"]:
            with (self._folder / "alerts.jsonl").open("a") as log:
                print(json.dumps({"status": alert["status"], **alert["labels"]}), file=log)
            with (self._folder / "pages.log").open("a") as log:
                print(alert["status"], *alert["annotations"].values(), sep="\n", file=log)
        return web.Response()
