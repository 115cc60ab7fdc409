"""An array on a live site with a real etcd: a fault during its start, its end, and each interface.

python bench/job_array.py [--jobs 10000] [--exit-code -15] [--witnesses 3] [--rest 120]
                          [--interfaces]

The witnesses, the deliverer and etcd are real processes with default settings but for the lease.
Agents are emulated, and send no heartbeats.
"""

import argparse
import asyncio
import contextlib
import json
import os
import resource
import shutil
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Iterable
from itertools import batched
from pathlib import Path
from typing import Any, Final

from console import log_in, open_browser
from selenium.webdriver.common.by import By

from drills.harness import settings
from drills.harness.etcd import EtcdCluster
from drills.harness.ports import free_port
from drills.harness.processes import read_process_file, until
from drills.harness.site_client import SiteClient
from drills.harness.site_processes import SiteProcesses
from outrider.config.security import SecuritySection
from outrider.signals import Signal, encode_batch
from testbed.large_job.receiver import receiver

GPUS: Final = 8
#: All processes share this machine, which a burst may keep busy for longer than the default.
LEASE_SECONDS: Final = 15
#: Faults under other jobs while the array ends, and the time between two, seconds.
FAULTS: Final = 5
FAULT_SECONDS: Final = 4.0
#: How often etcd's size is printed after the array's end.
REST_PARTS: Final = 6
ROUTES: Final = (
    *("/metrics", "/v1/status", "/v1/incidents", "/v1/audit", "/v1/coverage", "/v1/report"),
    *("/v1/report/node?name=n0", "/console/api/node?name=n0", "/console/api/job?name=llm0"),
    *("/healthz", "/v1/health", "/v1/incidents/{incident}", "/console/api/intervals?name=llm0"),
    *(f"/console/api/{page}" for page in ("fleet", "jobs", "incidents", "placement", "faults")),
)
PAGES: Final = (
    *("", "jobs", "job/llm0", "node/n0", "incidents", "incident/{incident}", "report", "audit"),
    *("drills", "outrider"),
)
#: How long each page stays open after its title is shown, seconds.
PAGE_SECONDS: Final = 2.0
COMMANDS: Final = (
    *("status", "status --json", "top", "incidents", "incidents {incident}", "audit", "outbox"),
    *("outbox gone", "report", "would-have", "export {incident}", "journal", "test", "doctor"),
    *(
        "config check",
        "config show",
        "topology",
        "plan --gpus 10000",
        "generate targets {folder}/targets",
    ),
    *("generate rules {folder}/rules", "ack {incident}", "approve {incident}", "pause", "resume"),
    *("maintenance n0", "release big0"),
    "false-alarm {incident}",
)
#: They wait for an answer of the job, which no emulated one gives. They are ended after 3 s.
WAITING_COMMANDS: Final = ("save llm1", "move llm1 big1", "restart llm1")


class Site:
    """The processes, and what is sent to them and received from them."""

    def __init__(self, folder: Path, options: argparse.Namespace) -> None:
        self.members = settings.free_members(options.witnesses)
        self.etcd = EtcdCluster(folder / "etcd", 1)
        self.port = free_port()
        self.webhooks: list[dict[str, Any]] = []
        settings.make_secrets(folder)
        (self.etcd_url,) = self.etcd.endpoints.values()
        ledger = (
            f'backend = "etcd"\nendpoints = ["{self.etcd_url}"]\nlease_seconds = {LEASE_SECONDS}\n'
        )
        nodes = [f"n{node}" for node in range(-(-options.jobs // GPUS))]
        nodes += (f"big{node}" for node in range(FAULTS + 2))
        (folder / "site.toml").write_text(
            '[site]\nmode = "act"\n'
            + "".join(settings.node_settings(node, gpus=GPUS) for node in nodes)
            + settings.watch_settings(folder, self.members, ledger)
            + settings.webhook_settings(folder, "all", f"http://127.0.0.1:{self.port}/")
        )
        self.processes = SiteProcesses(folder / "site.toml", folder, cwd=folder)
        self.token = self.processes.config.get(SecuritySection).operator_tokens()[0]
        self.client = SiteClient(self.members, self.token)
        self._agent_token = (folder / "secrets" / "agent").read_text().strip()

    async def start(self) -> None:
        """Start all processes, and wait for a leader."""
        for command in self.etcd.commands.values():
            self.processes.start("etcd", *command)
        await until(lambda: self.client.request(f"{self.etcd_url}/health"), "no etcd")
        for member in self.members:
            self.processes.start_witness(member.name)
        self.processes.start_deliverer()
        await until(self.leader, "no witness leads", 120.0)
        await until(self.client.is_up, "a witness did not start", 120.0)

    async def leader(self) -> str:
        """Return the witness that leads, once there is a deliverer."""
        status = await self.client.ask("w1", "/v1/status") or {}
        return str((status.get("deliverer") and status.get("leader")) or "")

    async def send(self, signals: Iterable[Signal]) -> None:
        """Send signals to all witnesses, and wait until they are acknowledged."""
        for batch in map(encode_batch, map(list, batched(signals, 400, strict=False))):
            sends = (
                self.client.send_signals(to.name, batch, self._agent_token) for to in self.members
            )
            assert all(await asyncio.gather(*sends))

    def cpu_seconds(self, name: str) -> float:
        """Return the processor time of a process."""
        fields = read_process_file(self.processes.pid(name), "stat").rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    async def etcd_size(self) -> tuple[int, int]:
        """Return the bytes of etcd's database, which never shrinks, and its revision."""
        answer = await self.client.request(f"{self.etcd_url}/v3/maintenance/status", b"{}")
        status = json.loads(answer or b"")
        return int(status["dbSize"]), int(status["header"]["revision"])

    async def fault(self, node: str, leader: str) -> str:
        """Let a GPU fail, and return the time until its first webhook."""
        began, cpu_seconds = time.monotonic(), self.cpu_seconds(leader)
        await self.send([Signal(t=began, kind="xid", value=79, node=node, gpu=0, source="kmsg")])
        async with asyncio.timeout(120):
            while not any(hook["data"].get("node") == node for hook in self.webhooks):
                await asyncio.sleep(0.01)
        spent = self.cpu_seconds(leader) - cpu_seconds
        return f"{spent:.2f} CPU s of the leader, {time.monotonic() - began:.1f} s"


def start_of(job: str, launch: int, node: str, gpu: int) -> Signal:
    """Return an agent's report of a job with one rank."""
    owner = {"user": "ada", "job_name": "sweep"}
    data = {"launch": str(launch), "attempt": 1, "slots": [[node, gpu]], "owner": owner}
    return Signal(
        t=time.monotonic(), kind="job", value=1, job=job, node=node, source="processes", data=data
    )


def exit_of(task: int, code: int) -> Signal:
    """Return an agent's report of the end of a task."""
    return Signal(
        t=time.monotonic(),
        kind="process_exit",
        value=code,
        job=f"slurm-{task + 100}",
        node=f"n{task // GPUS}",
        rank=0,
        source="processes",
        data={"launch": str(task + 100), "attempt": 1},
    )


async def time_interfaces(site: Site, leader: str) -> None:
    """Print what each route costs the leader, beside its other work, and each command and page."""
    incidents = await site.client.ask(leader, "/v1/incidents")
    incident = incidents[0]["incident"]
    for path in (route.format(incident=incident) for route in ROUTES):
        began = site.cpu_seconds(leader)
        body = await site.client.get(leader, path)
        size = "refused" if body is None else f"{len(body) / 1e3:.0f} kB"
        print(f"  {path}: {site.cpu_seconds(leader) - began:.2f} CPU s, {size}")
    if shutil.which("chromium") and shutil.which("chromedriver"):
        await asyncio.to_thread(time_pages, site, leader, incident)
    for command in (*COMMANDS, *WAITING_COMMANDS):
        words = command.format(incident=incident, folder=site.processes.logs).split()
        limit = ["timeout", "3"] if command in WAITING_COMMANDS else []
        line = [*limit, *site.processes.command(*words)]
        began, of_leader = children_seconds(), site.cpu_seconds(leader)
        done = await asyncio.to_thread(subprocess.run, line, capture_output=True, check=False)
        error = f", status {done.returncode}: {done.stderr[-120:]!r}" if done.returncode else ""
        print(
            f"  outrider {command}: {children_seconds() - began:.2f} CPU s,"
            f" {site.cpu_seconds(leader) - of_leader:.2f} of the leader,"
            f" {len(done.stdout.splitlines())} lines{error}"
        )


def children_seconds() -> float:
    """Return the processor time of the commands that have ended."""
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


def time_pages(site: Site, leader: str, incident: str) -> None:
    """Print the processor time of the browser's main thread to load each page, and to keep it."""
    url = f"{site.client.members[leader].url}/console/"
    with open_browser() as browser:
        browser.execute_cdp_cmd("Performance.enable", {"timeDomain": "threadTicks"})
        log_in(browser, url.removesuffix("/console/"), site.token)

        def seconds() -> float:
            """Return the time since the present document began to load."""
            metrics = browser.execute_cdp_cmd("Performance.getMetrics", {})["metrics"]
            return next(float(each["value"]) for each in metrics if each["name"] == "TaskDuration")

        for page in PAGES:
            of_leader = site.cpu_seconds(leader)
            browser.get(f"{url}?{page}#/{page.format(incident=incident)}")
            browser.find_element(By.CSS_SELECTOR, "main h1")
            time.sleep(PAGE_SECONDS)
            print(
                f"  page /{page}: {seconds():.2f} CPU s,"
                f" {site.cpu_seconds(leader) - of_leader:.2f} of the leader,"
                f" {browser.execute_script('return document.querySelectorAll(`tr`).length')} rows"
            )


async def play(site: Site, options: argparse.Namespace) -> None:
    """Start the array, end it, and print the figures."""
    leader = await site.leader()
    tasks = range(options.jobs)
    await site.send(start_of(f"llm{at}", at + 1, f"big{at}", 0) for at in range(FAULTS + 2))
    await site.send(
        start_of(f"slurm-{at + 100}", at + 100, f"n{at // GPUS}", at % GPUS) for at in tasks
    )
    print(f"Xid to webhook, as {len(tasks)} jobs start: {await site.fault('big0', leader)}")
    await asyncio.sleep(10)
    await site.send(exit_of(task, options.exit_code) for task in tasks)
    began = time.monotonic()
    for node in range(2, FAULTS + 2):
        print(f"Xid to webhook, as they end: {await site.fault(f'big{node}', leader)}")
        await asyncio.sleep(FAULT_SECONDS)
    for part in range(1, REST_PARTS + 1):
        t, cpu_seconds = time.monotonic(), site.cpu_seconds(leader)
        await asyncio.sleep(max(1.0, began + options.rest * part / REST_PARTS - t))
        cores = (site.cpu_seconds(leader) - cpu_seconds) / (time.monotonic() - t)
        size, revision = await site.etcd_size()
        print(
            f"after {time.monotonic() - began:.0f} s: etcd has {size / 1e6:.0f} MB"
            f" at revision {revision}, the leader uses {cores:.2f} cores"
        )
    assert await site.leader() == leader, "the leader has changed"
    print(
        "webhooks:",
        dict(Counter(f"{hook['type']} {hook['data'].get('fault')}" for hook in site.webhooks)),
    )
    rows = await site.client.ask(leader, "/v1/incidents?fold=sweeps")
    print("rows of incidents:", dict(Counter(f"{row['fault']} {row['state']}" for row in rows)))
    if options.interfaces:
        await time_interfaces(site, leader)
    status = read_process_file(site.processes.pid(leader), "status")
    print(f"its peak memory: {int(status.partition('VmHWM:')[2].split()[0]) / 1e3:.0f} MB")


async def measure(folder: Path, options: argparse.Namespace) -> None:
    """Run the site for the time of the benchmark."""
    site = Site(folder, options)
    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(site.client)
        await stack.enter_async_context(
            receiver(site.port, lambda _, body: site.webhooks.append(json.loads(body)))
        )
        stack.push_async_callback(asyncio.to_thread, site.processes.close)
        await site.start()
        await play(site, options)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--jobs", type=int, default=10_000)
    parser.add_argument("--exit-code", type=int, default=-15, help="-15: the array is cancelled")
    parser.add_argument("--witnesses", type=int, default=3)
    parser.add_argument("--rest", type=float, default=120.0, help="seconds after its end")
    parser.add_argument("--interfaces", action="store_true", help="time routes, pages and commands")
    options = parser.parse_args()
    if shutil.which("etcd") is None:
        raise SystemExit("job_array: no etcd here; nothing measured")
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(measure(Path(folder), options))


if __name__ == "__main__":
    main()
