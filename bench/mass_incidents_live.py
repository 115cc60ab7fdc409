"""Thousands of Xids at once against a whole site: witnesses, ledger and deliverer as processes.

    python bench/mass_incidents_live.py --incidents 5000

Each node reports an Xid within ten seconds; after seven a rank of a healthy job is killed.
Prints when the first notice, all notices and the restart of that job were received. The policy is
the default one. `--etcd URL` uses a running etcd in place of SQLite.
"""

import argparse
import asyncio
import contextlib
import signal
import sys
import tempfile
import time
from pathlib import Path

import aiohttp
from aiohttp import web

from drills.cluster.settings import free_members, make_secrets, watch_settings
from outrider.config.security import SecuritySection
from outrider.config.site import read_config
from outrider.config.witness import WitnessSection
from outrider.protocol.wire import SENT_HEADER, decode_orders
from outrider.signals import Signal, encode_batch

#: An Xid that takes a node out of service once its job is over.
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
        application = web.Application()
        application.router.add_post("/", self._receive)
        runner = web.AppRunner(application, access_log=None)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        port = runner.addresses[0][1]
        make_secrets(self.folder, self.nodes[:1])
        (self.folder / "secrets/webhook").write_text("whsec_" + "A" * 43 + "=\n")
        (self.folder / "secrets/webhook").chmod(0o600)
        nodes = "".join(f'[[fleet.nodes]]\nnode = "{node}"\ngpus = 1\n' for node in self.nodes)
        path = self.folder / "site.toml"
        ledger = ""
        if etcd:
            ledger = (
                f'backend = "etcd"\nendpoints = ["{etcd}"]\nprefix = "/{self.folder.name}/"\n'
                f'key_file = "{self.folder}/secrets/node-key"'
            )
        path.write_text(
            f'[site]\nname = "mass"\nmode = "act"\n{nodes}'
            f"{watch_settings(self.folder, free_members(3), ledger, own_credentials=True)}\n"
            f'[[alerts.targets]]\nname = "all"\nurl = "http://127.0.0.1:{port}/"\n'
            f'secret_files = ["{self.folder}/secrets/webhook"]\n'
        )
        self.config = read_config(path)
        with (self.folder / "log").open("wb") as log:
            command = [sys.executable, "-m", "outrider.cli.shell", "up", "--config", str(path)]
            self.process = await asyncio.create_subprocess_exec(*command, stdout=log, stderr=log)
        self.token = self.config.get(SecuritySection).service_token()
        self.session = aiohttp.ClientSession()

    async def _receive(self, request: web.Request) -> web.Response:
        body = await request.json()
        self.received.setdefault(request.headers["webhook-id"], (time.monotonic(), body["type"]))
        return web.json_response({"status": "done"})

    async def send(self, signals: list[Signal]) -> None:
        """Send signals to every witness, again until it takes them."""
        headers = {"Authorization": f"Bearer {self.token}", SENT_HEADER: f"{time.monotonic():.6f}"}
        body = encode_batch(signals)

        async def post(url: str) -> None:
            while True:
                with contextlib.suppress(aiohttp.ClientError):
                    async with self.session.post(url, data=body, headers=headers) as answer:
                        if answer.status == 200:
                            return
                await asyncio.sleep(0.1)

        members = self.config.get(WitnessSection).members
        await asyncio.gather(*(post(f"{member.url}/v1/signals") for member in members))

    def times(self, kind: str) -> list[float]:
        """Return when the webhooks of a type were first received."""
        return [t for t, one in self.received.values() if one == kind]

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
        url = f"{self.config.get(WitnessSection).members[0].url}/v1/orders"
        query = {"node": self.nodes[-1], "wait": 30, "after": 0}
        headers = {"Authorization": f"Bearer {self.token}"}
        while True:
            async with self.session.get(url, params=query, headers=headers) as answer:
                orders = decode_orders(await answer.read())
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
        await self.session.close()
        self.process.send_signal(signal.SIGTERM)
        await self.process.wait()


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
                    xids = [Signal(t=now, kind="xid", node=one, gpu=0, value=XID) for one in nodes]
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
            log = (site.folder / "log").read_text()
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
