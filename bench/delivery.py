"""Measure deliveries: latency, 1,000 incidents at once, quarantine of 750 nodes, kills.

A leader writes to a real SQLite ledger, the deliverer is a separate process, and the receiver
answers immediately. `--kills 1000` also runs the kill loop. `--json` prints one object.
"""

import argparse
import asyncio
import contextlib
import json
import random
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

from aiohttp import web

from detectors.ledger import make_ledger
from drills.harness.site_client import receiving
from drills.harness.site_processes import SiteProcesses
from outrider.config.ledger import LedgerSection
from testbed.deliveries import SECRET, Leader, Receiver, row, until
from testbed.kill_loop import CONFIG, run_kill_loop, unreliable_answer


class TimedReceiver(Receiver):
    """Records when each message arrived (CLOCK_MONOTONIC)."""

    def __init__(self, *answers: object) -> None:
        super().__init__(*answers)
        self.came: dict[str, float] = {}

    async def handle(self, request: web.Request) -> web.StreamResponse:
        self.came.setdefault(request.headers["webhook-id"], time.monotonic())
        return await super().handle(request)


KUBERNETES = """
[ledger]
path = "{ledger}"

[[alerts.kubernetes]]
name = "kube"
url = "{url}"
token_file = ""
"""


class NodesApi:
    """An API server whose nodes are all in service, and which accepts every patch."""

    def __init__(self) -> None:
        self.requests = 0
        self.cordoned: set[str] = set()

    async def handle(self, request: web.Request) -> web.Response:
        self.requests += 1
        name = request.path.removeprefix("/api/v1/nodes/")
        spec = (await request.json()).get("spec", {}) if request.method == "PATCH" else {}
        if spec.get("unschedulable"):
            self.cordoned.add(name)
        return web.json_response({"metadata": {"name": name, "resourceVersion": "1"}, "spec": spec})


class DeliveryBench:
    """A ledger, leader, receiver and deliverer in one folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.section = LedgerSection(path=str(folder / "ledger.db"), lease_seconds=3.0)
        self.secret = folder / "webhook.key"
        self.secret.write_text(SECRET)
        self.receiver = TimedReceiver()
        self.processes = SiteProcesses(folder / "site.toml", folder)
        self.stack = contextlib.AsyncExitStack()

    async def start(self, deliverer: bool = True) -> None:
        self.receiver.url = await self.stack.enter_async_context(receiving(self.receiver.handle))
        self.ledger = make_ledger(self.section)
        await self.ledger.open()
        self.leader = Leader(self.ledger)
        if deliverer:
            text = CONFIG.format(
                ledger=self.section.path, url=self.receiver.url, secret=self.secret
            )
            await self.deliver(
                text.replace("lease_seconds = 60", "lease_seconds = 3.0").replace(
                    "poll_seconds = 0.01", "poll_seconds = 0.05"
                )
            )

    async def deliver(self, settings: str) -> None:
        """Start the deliverer, and wait until it has the lease."""
        self.processes.config_path.write_text(settings)
        self.processes.start_deliverer()

        async def leads() -> bool:
            return await self.ledger.holder("deliverer") is not None

        await until(leads, 30)

    async def stop(self) -> None:
        await asyncio.to_thread(self.processes.close)
        await self.ledger.close()
        await self.stack.aclose()

    def memory_mib(self) -> float:
        """Return the peak resident memory of the deliverer."""
        lines = Path(f"/proc/{self.processes.pid('deliverer')}/status").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM")) / 1024

    async def latency(self, count: int, gap_seconds: float) -> dict[str, float]:
        """Deliver one incident after the other."""
        asked = {}
        for number in range(count):
            name = f"l{number}"
            asked[f"{name}.t1"] = time.monotonic()
            await self.leader.put(row(name, "incident.confirmed", incident=name))
            await asyncio.sleep(gap_seconds)
        await until(lambda: asked.keys() <= self.receiver.came.keys(), 30)
        spent = sorted(self.receiver.came[name] - moment for name, moment in asked.items())
        return {
            "p50_s": statistics.median(spent),
            "p99_s": spent[int(0.99 * len(spent))],
            "max_s": spent[-1],
        }

    async def at_once(self, prefix: str, kind: str, count: int) -> dict[str, float]:
        """Deliver all rows of one commit."""
        rows = [
            row(f"{prefix}{number}", kind, incident=f"{prefix}{number}", node=f"n{number}")
            for number in range(count)
        ]
        began = time.monotonic()
        await self.leader.put(*rows)
        names = {f"{row.id}.t1" for row in rows}
        await until(lambda: names <= self.receiver.effects.keys(), 120)
        spent = sorted(self.receiver.came[name] - began for name in names)
        return {
            "rows": count,
            "first_s": spent[0],
            "p50_s": statistics.median(spent),
            "all_s": spent[-1],
            "memory_mib": self.memory_mib(),
        }


async def kubernetes(nodes: int) -> dict[str, float]:
    """Quarantine nodes on a fake API server in this process; three requests each."""
    with tempfile.TemporaryDirectory() as folder:
        bench = DeliveryBench(Path(folder))
        await bench.start(deliverer=False)
        kube = NodesApi()
        url = await bench.stack.enter_async_context(receiving(kube.handle))
        await bench.deliver(KUBERNETES.format(ledger=bench.section.path, url=url))
        try:
            rows = [
                row(
                    f"q{number}",
                    "node.quarantine.requested",
                    incident=f"q{number}",
                    node=f"n{number}",
                    fault="node.lost",
                )
                for number in range(nodes)
            ]
            began = time.monotonic()
            await bench.leader.put(*rows)
            await until(lambda: len(kube.cordoned) == nodes, 120)
            return {
                "nodes": nodes,
                "all_s": time.monotonic() - began,
                "requests": kube.requests,
            }
        finally:
            await bench.stop()


async def measure(kills: int) -> dict[str, Any]:
    results: dict[str, Any] = {}
    with tempfile.TemporaryDirectory() as folder:
        bench = DeliveryBench(Path(folder))
        await bench.start()
        try:
            results["memory_idle_mib"] = bench.memory_mib()
            results["confirmed_to_received"] = await bench.latency(300, 0.02)
            results["thousand_incidents_at_once"] = await bench.at_once(
                "i", "incident.confirmed", 1000
            )
            results["quarantine_750_nodes"] = await bench.at_once(
                "q", "node.quarantine.requested", 750
            )
        finally:
            await bench.stop()
    results["kubernetes_750_nodes"] = await kubernetes(750)
    if kills:
        with tempfile.TemporaryDirectory() as folder:
            bench = DeliveryBench(Path(folder))
            await bench.start(deliverer=False)
            chance = random.Random(11)
            bench.receiver.answers = [await unreliable_answer(chance)]
            try:
                outcome = await run_kill_loop(
                    bench.leader,
                    bench.receiver,
                    Path(bench.section.path),
                    str(bench.secret),
                    kills,
                    chance,
                )
            finally:
                await bench.stop()
            results["kills"] = {
                "kills": outcome.kills,
                "actions": len(outcome.put),
                "lost": len(outcome.lost),
                "repeats": outcome.repeats,
                "effects": len(bench.receiver.effects),
                "out_of_order": len(outcome.out_of_order),
            }
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=0)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    results = asyncio.run(measure(options.kills))
    if options.json:
        print(json.dumps(results))
        return
    for name, metrics in results.items():
        shown = metrics if isinstance(metrics, dict) else {"": metrics}
        print(f"{name:28}", "  ".join(f"{key} {value:.4g}" for key, value in shown.items()))


if __name__ == "__main__":
    main()
