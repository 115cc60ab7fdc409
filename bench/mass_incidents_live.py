"""Thousands of Xids at once against a whole site: witnesses, ledger and deliverer as processes.

    python bench/mass_incidents_live.py --incidents 5000

Each node reports an Xid within ten seconds; after seven a rank of a healthy job is killed.
Prints when the first notice, all notices and the restart of that job were received. The policy is
the default one. `--etcd URL` uses a running etcd in place of SQLite.
"""

import argparse
import asyncio
import contextlib
import tempfile
import time
from pathlib import Path
from urllib.parse import urlencode

from aiohttp import web

from drills.harness.settings import (
    etcd_settings,
    free_members,
    make_secrets,
    node_settings,
    watch_settings,
    webhook_settings,
)
from drills.harness.site_client import SiteClient, receiving
from drills.harness.site_processes import SiteProcesses
from outrider.config.security import SecuritySection
from outrider.protocol.wire import decode_orders
from outrider.signals import Signal, encode_batch

#: An Xid that drains a node once its job is over.
XID = 64
SECONDS = 10
JOB = "healthy"
RANKS = 4


class Site:
    """Configuration, processes and received webhooks."""

    def __init__(self, folder: Path, count: int) -> None:
        self.folder = folder
        self.nodes = [f"n{index:05}" for index in range(count + RANKS)]
        self.received: dict[str, tuple[float, str]] = {}

    async def start(self, etcd: str | None) -> None:
        """Start the receiver and `outrider up`."""
        self._stack = contextlib.AsyncExitStack()
        url = await self._stack.enter_async_context(receiving(self._receive))
        make_secrets(self.folder, self.nodes[:1])
        nodes = "".join(node_settings(node, gpus=1) for node in self.nodes)
        members = free_members(3)
        ledger = (
            f'{etcd_settings(self.folder, [etcd])}prefix = "/{self.folder.name}/"' if etcd else ""
        )
        path = self.folder / "site.toml"
        path.write_text(
            f'[site]\nname = "mass"\nmode = "act"\n{nodes}'
            + watch_settings(self.folder, members, ledger, own_credentials=True)
            + webhook_settings(self.folder, "all", url)
        )
        self.processes = SiteProcesses(path, self.folder)
        self._stack.push_async_callback(asyncio.to_thread, self.processes.close)
        self.processes.start_up()
        self.config = self.processes.config
        self.token = self.config.get(SecuritySection).service_token()
        self.client = await self._stack.enter_async_context(SiteClient(members, self.token))

    async def _receive(self, request: web.Request) -> web.Response:
        body = await request.json()
        self.received.setdefault(request.headers["webhook-id"], (time.monotonic(), body["type"]))
        return web.json_response({"status": "done"})

    async def send(self, signals: list[Signal]) -> None:
        """Send signals to every witness, again until it takes them."""
        body = encode_batch(signals)

        async def post(witness: str) -> None:
            while not await self.client.send_signals(witness, body, self.token):
                await asyncio.sleep(0.1)

        await asyncio.gather(*map(post, self.client.members))

    def times(self, kind: str) -> list[float]:
        """Return when the webhooks of a type were first received."""
        return [t for t, received_kind in self.received.values() if received_kind == kind]

    async def describe_job(self) -> None:
        """Report the healthy job, as soon as all witnesses answer."""
        data = {"slots": [[node, 0] for node in self.nodes[-RANKS:]]}
        now = time.monotonic()
        await self.send([Signal(t=now, kind="job", job=JOB, value=1, source="launcher", data=data)])

    async def run_job(self, ends: asyncio.Event) -> float:
        """Make steps until a rank is killed. Return when that was."""
        step = 0
        while not ends.is_set():
            step += 1
            await self.send([Signal(t=time.monotonic(), kind="step", job=JOB, value=step)])
            await asyncio.sleep(0.5)
        killed = time.monotonic()
        await self.send([Signal(t=killed, kind="process_exit", job=JOB, rank=1, value=-9)])
        # As the surviving ranks do: wait for the order, and publish a snapshot.
        query = {"node": self.nodes[-1], "wait": 30, "after": 0}
        while True:
            orders = decode_orders(await self.client.get("w1", f"/v1/orders?{urlencode(query)}"))
            if not orders or orders[-1].order == "publish":
                break
            query["after"] = orders[-1].number
        for order in orders[-1:]:
            data = {"state": "committed", "fence": order.fence}
            await self.send(
                [Signal(t=time.monotonic(), kind="snapshot", job=JOB, value=step, data=data)]
            )
        return killed

    async def stop(self) -> None:
        """End all processes."""
        await self._stack.aclose()


async def measure(count: int, etcd: str | None) -> None:
    """Send the Xids, kill the rank, and wait for the webhooks."""
    with tempfile.TemporaryDirectory() as name:
        site = Site(Path(name), count)
        await site.start(etcd)
        try:
            await site.describe_job()
            ends = asyncio.Event()
            running = asyncio.create_task(site.run_job(ends))
            await asyncio.sleep(3.0)
            began = time.monotonic()
            turns = SECONDS * 5
            async with asyncio.TaskGroup() as group:  # nodes do not wait for each other
                for turn in range(turns):
                    now = time.monotonic()
                    nodes = site.nodes[turn:count:turns]
                    xids = [
                        Signal(t=now, kind="xid", node=node, gpu=0, value=XID) for node in nodes
                    ]
                    group.create_task(site.send(xids))
                    if turn == turns * 7 // 10:
                        ends.set()
                    await asyncio.sleep(max(0.0, began + (turn + 1) / 5 - time.monotonic()))
            print(f"{count} Xids acknowledged in {time.monotonic() - began:.1f} s")
            killed = await running
            while len(site.times("incident.confirmed")) <= count and time.monotonic() < began + 45:
                await asyncio.sleep(0.5)
            notices = site.times("incident.confirmed")
            restarts = site.times("job.restart.requested")
            print(f"first action after {site.times('node.drain.requested')[0] - began:.2f} s")
            print(f"{len(notices)} notices, the last after {notices[-1] - began:.1f} s")
            print(f"restart of the killed job after {[round(t - killed, 2) for t in restarts]} s")
            log = site.processes.log("up").read_text()
            print(f"leaders: {log.count('event=leads') + log.count(chr(34) + 'leads' + chr(34))}")
        finally:
            await site.stop()


def main() -> None:
    """Parse the arguments and measure."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--incidents", type=int, default=5000)
    parser.add_argument("--etcd", metavar="URL")
    options = parser.parse_args()
    asyncio.run(measure(options.incidents, options.etcd))


if __name__ == "__main__":
    main()
