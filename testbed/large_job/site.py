"""The real processes of a site on this machine, its emulated nodes, and what they use."""

import asyncio
import asyncio.sslproto
import contextlib
import multiprocessing
import os
import resource
import sqlite3
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Callable, MutableSequence, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from alerts.webhook_schema import Data, read_message
from collectors.agent.base.loop import EventLoop
from collectors.agent.base.slots import NodeSlots
from collectors.agent.copies.partner import PartnerCopies, PartnerSettings
from collectors.agent.uplink.heartbeats import HeartbeatSender, HeartbeatSocket
from detectors.ledger import make_ledger
from detectors.ledger.etcd import EtcdLedger
from detectors.ledger.protocol import StoredIncident
from detectors.ledger.views import SiteStatus
from drills.harness.etcd import EtcdCluster
from drills.harness.ports import free_port
from drills.harness.processes import (
    END_SECONDS,
    OUTRIDER,
    DrillError,
    read_process_file,
    until,
)
from drills.harness.settings import (
    etcd_settings,
    free_members,
    make_secrets,
    node_settings,
    watch_settings,
    webhook_settings,
)
from drills.harness.site_client import SiteClient
from drills.harness.site_processes import SiteProcesses
from drills.harness.site_secrets import remove_secrets
from outrider.base.system.linux import die_with_parent
from outrider.cli.settings.certificates import issue_certificates
from outrider.config.ledger import LedgerSection
from outrider.config.security import SecuritySection, replace_secret
from outrider.protocol.credentials import AgentCredential
from testbed.large_job.healthy import GPUS, READINGS, REPETITIONS, leaves
from testbed.large_job.node import JOB, LargeJobNode, Surroundings
from testbed.large_job.receiver import receiver

SPARES: Final = 4
#: Agents that start in a second.
AGENTS_A_SECOND: Final = 100
#: Seconds between two readings of a node's GPUs and ports, and between two repetitions.
READING_SECONDS: Final = 10.0
COUNTERS_SECONDS: Final = 300.0
#: Work on all nodes is done in slices of this time, seconds.
SLICE_SECONDS: Final = 0.01


@dataclass(frozen=True, slots=True)
class Usage:
    """What was used until the time `t`: counts of the connections, and CPU seconds by process."""

    t: float
    counts: Counter[str]
    cpu_seconds: dict[str, float]

    def __sub__(self, before: Usage) -> Usage:
        seconds = {
            name: now - before.cpu_seconds.get(name, 0.0) for name, now in self.cpu_seconds.items()
        }
        return Usage(self.t - before.t, self.counts - before.counts, seconds)


class LargeSite:
    """Witnesses, ledger, deliverer, a receiver of webhooks, and the nodes of one job with spares.

    Attributes:
        webhooks: when each was received (monotonic seconds), its type and its data.
    """

    def __init__(
        self,
        folder: Path,
        nodes: int,
        witnesses: int,
        hang_seconds: float,
        *,
        etcd: bool,
        tls: bool = True,
    ) -> None:
        self.webhooks: list[tuple[float, str, Data]] = []
        self.nodes: list[LargeJobNode] = []
        self.folder = folder
        self._count = nodes
        self.members = free_members(witnesses)
        if tls:
            own, authority = (f"{folder}/secrets/{name}.pem" for name in ("witness", "ca"))
            self.members = tuple(
                msgspec.structs.replace(member, tls_cert=own, tls_key=own, tls_ca=authority)
                for member in self.members
            )
        self._etcd = EtcdCluster(folder / "etcd", 1 if etcd else 0)
        self._receiver_port = free_port()
        self._names = [f"gpu-{number:05}" for number in range(nodes + SPARES)]
        self._endpoint = ("127.0.0.1", free_port())
        self._processes = SiteProcesses(self._write_config(hang_seconds), folder, cwd=folder)
        self._config = self._processes.config
        if tls:
            issue_certificates(self._config)
            asyncio.sslproto.SSLProtocol.max_size = 16 << 10  # kept for each of all connections
        self._context = multiprocessing.get_context("spawn")
        self._is_silent = self._context.RawArray("b", len(self._names))
        settings = PartnerSettings(
            address="", port=0, keys=(), slots="", folder=str(folder), bytes_per_second=0
        )
        (folder / "slots").mkdir()
        self.around = Surroundings(
            folder=folder / "spool",
            members=self.members,
            coordinator=self._endpoint,
            secret=os.urandom(32),
            loop=EventLoop(print),
            table=NodeSlots(folder / "slots", "", 0),
            partner=PartnerCopies(settings, lambda _: None),
        )

    def _write_config(self, hang_seconds: float) -> Path:
        folder = self.folder
        make_secrets(folder, self._names[:1])
        endpoints = self._etcd.endpoints.values()
        ledger = etcd_settings(folder, endpoints) if endpoints else ""
        nodes = "".join(
            node_settings(
                name,
                address=_address(number),
                gpus=GPUS,
                rack=f"r{number // 8:04}",
                nics=leaves(number),
            )
            for number, name in enumerate(self._names)
        )
        path = folder / "site.toml"
        path.write_text(
            f'[site]\nname = "large"\nmode = "act"\n'
            f"[detection]\ncompile_seconds = {hang_seconds}\n"  # the job compiles nothing
            f"[policy.jobs.{JOB}]\nhang_seconds = {hang_seconds}\n{nodes}"
            f"{watch_settings(folder, self.members, ledger, own_credentials=True)}"
            + webhook_settings(folder, "all", f"http://127.0.0.1:{self._receiver_port}/")
        )
        return path

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Start the services and connect the agents; end everything afterwards."""
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        needed = len(self._names) * (2 * len(self.members) + 1) + 200
        if hard < needed:
            raise DrillError(f"{needed} open files are needed, {hard} allowed: use fewer witnesses")
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(remove_secrets, self.folder)
            stack.callback(self.around.loop.close)
            self._stack = stack
            await stack.enter_async_context(receiver(self._receiver_port, self._on_webhook))
            token = self._config.get(SecuritySection).operator_tokens()[0]
            self._client = await stack.enter_async_context(SiteClient(self.members, token))
            stack.push_async_callback(asyncio.to_thread, self._processes.close)
            await self._start_services()
            await self._start_nodes()
            yield

    async def _start_services(self) -> None:
        for command in self._etcd.commands.values():
            self._processes.start("etcd", *command)
        await until(self._etcd_answers, "etcd did not start")
        for member in self.members:
            self._processes.start_witness(member.name)
        self._processes.start_deliverer()
        await until(self._is_up, "the witnesses and the deliverer did not start", 120.0)

    async def _etcd_answers(self) -> bool:
        urls = self._etcd.endpoints.values()
        return all([await self._client.request(f"{url}/health") is not None for url in urls])

    async def _is_up(self) -> bool:
        states = await self.statuses()
        return len(states) == len(self.members) and all(
            state.leader and state.deliverer for state in states
        )

    async def statuses(self) -> list[SiteStatus]:
        """Return the status of each witness that answers."""
        bodies = [await self._client.get(member.name, "/v1/status") for member in self.members]
        return [msgspec.json.decode(body, type=SiteStatus) for body in bodies if body]

    def _on_webhook(self, t: float, body: str) -> None:
        message = read_message(body)
        self.webhooks.append((t, message.type, message.data))

    async def _start_nodes(self) -> None:
        security = self._config.get(SecuritySection)
        senders = []
        for number, name in enumerate(self._names):
            own = security.issue(name)
            boot = str(uuid.uuid5(uuid.NAMESPACE_DNS, name))
            senders.append(
                (name, boot, AgentCredential(own.token, (own.heartbeat_key,), own.generation))
            )
            self.nodes.append(
                LargeJobNode(number, (name, _address(number), boot, own.token), self.around)
            )
        addresses = [(member.address, member.heartbeat_port) for member in self.members]
        arguments = (os.getpid(), senders, addresses, self._is_silent)
        heartbeats = self._context.Process(target=_send_heartbeats, args=arguments, daemon=True)
        heartbeats.start()
        self._stack.callback(heartbeats.join)
        self._stack.callback(heartbeats.kill)
        await until(self._has_all_heartbeats, "no heartbeats arrived", 120.0)
        connections = [connection for node in self.nodes for connection in node.agent_connections]
        for connection in (*connections, *(node.launcher for node in self.nodes)):
            self._stack.callback(connection.close)
        await spread(self.nodes, len(self.nodes) / AGENTS_A_SECOND, LargeJobNode.start_agent)
        await until(
            lambda: all(connection.is_open for connection in connections), "no agents connected"
        )
        await self.acknowledged(0.0)
        timers: list[tuple[float, Callable[[LargeJobNode], None]]] = [
            (seconds, partial(LargeJobNode.collect, report=report))
            for seconds, reports in ((READING_SECONDS, READINGS), (COUNTERS_SECONDS, REPETITIONS))
            for report in reports
        ]
        for seconds, work in [(1.0, LargeJobNode.every_second), *timers]:
            self._stack.callback(asyncio.create_task(self._repeat(seconds, work)).cancel)

    async def acknowledged(self, seconds: float) -> None:
        """Let the nodes send all that they have, within a time; wait until it is acknowledged."""
        senders = [sender for node in self.nodes for sender in node.senders]
        await spread(self.nodes, seconds, LargeJobNode.send_all)
        for sender in senders:
            sender.mark()
        await until(
            lambda: all(sender.has_delivered for sender in senders), "no signals were taken", 120.0
        )

    async def _has_all_heartbeats(self) -> bool:
        heartbeats = [status.heartbeats for status in await self.statuses()]
        return min(heartbeats, default=0) >= len(self.nodes)

    async def _repeat(self, seconds: float, work: Callable[[LargeJobNode], None]) -> None:
        while True:
            await spread(self.nodes, seconds, work)

    async def start_coordinator(self) -> None:
        """Start `outrider run` on the first node, under the usual limit of open files."""
        first = self.nodes[0]
        path = self.folder / "agent.sock"
        server = await asyncio.start_unix_server(first.serve_launcher, path, limit=1 << 22)
        self._stack.callback(server.close)
        secret_file = self.folder / "launcher-secret"
        replace_secret(secret_file, self.around.secret.hex())
        self._stack.callback(secret_file.unlink)
        options = (
            f"run --nnodes {len(self.nodes)} --spares {SPARES} --nproc-per-node {GPUS}"
            f" --rdzv-endpoint {self._endpoint[0]}:{self._endpoint[1]} --preload none"
            " --node-rank 0 --no-python sleep 86400"
        )
        self._processes.start(
            "coordinator",
            *("sh", "-c", 'ulimit -Sn 1024 && exec "$@"', "sh", *OUTRIDER, *options.split()),
            OUTRIDER_JOB=JOB,
            OUTRIDER_SECRET_FILE=str(secret_file),
            OUTRIDER_AGENT=str(path),
        )
        end = partial(self._processes.end, "coordinator", seconds=END_SECONDS)
        self._stack.push_async_callback(asyncio.to_thread, end)
        self.nodes[1].launcher.open()
        await until(lambda: self.nodes[1].launcher.is_open, "no coordinator listened")

    def cut_power(self, node: LargeJobNode) -> None:
        """Let a node fall silent."""
        self._is_silent[self.nodes.index(node)] = 1
        node.lose_power()

    # --- what is used ---

    def usage(self) -> Usage:
        """Return what was used until now."""
        seconds = {"emulation": time.process_time()}
        for name in self._processes.names:
            fields = read_process_file(self._processes.pid(name), "stat").rpartition(")")[2].split()
            seconds[name] = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
        return Usage(time.monotonic(), self.around.counts.copy(), seconds)

    def peak_bytes(self, name: str) -> int:
        """Return the most memory that a process has had."""
        status = read_process_file(self._processes.pid(name), "status")
        return int(status.partition("VmHWM:")[2].split()[0]) << 10

    def journal_bytes(self) -> int:
        """Return the size of the first witness's journal of signals."""
        files = (self.folder / "witness" / self.members[0].name).glob("signals.*")
        return sum(path.stat().st_size for path in files)

    async def read_ledger(self) -> tuple[int, list[StoredIncident]]:
        """Return the bytes that the ledger's tables use (with etcd: a replica's), and incidents."""
        section = self._config.get(LedgerSection)
        ledger = make_ledger(section)
        await ledger.open()
        try:
            if isinstance(ledger, EtcdLedger):
                return _used_bytes(ledger.replica), await ledger.incidents()
            with contextlib.closing(sqlite3.connect(section.path)) as database:
                return _used_bytes(database), await ledger.incidents()
        finally:
            await ledger.close()


def _used_bytes(database: sqlite3.Connection) -> int:
    names = ("page_size", "page_count", "freelist_count")
    size, pages, free = (int(database.execute(f"PRAGMA {name}").fetchone()[0]) for name in names)
    return size * (pages - free)


def _address(number: int) -> str:
    return f"127.1.{number // 250}.{number % 250 + 1}"


async def spread[Item](items: Sequence[Item], seconds: float, work: Callable[[Item], None]) -> None:
    """Do something with each item, evenly over a time."""
    began = time.monotonic()
    slices = max(1, min(len(items), int(seconds / SLICE_SECONDS)))
    for index in range(slices):
        for item in items[index::slices]:
            work(item)
        # Late slices follow at once: on a busy machine, each turn of the loop may take seconds.
        if (left := began + (index + 1) * seconds / slices - time.monotonic()) > 0:
            await asyncio.sleep(left)
    await asyncio.sleep(0)


def _send_heartbeats(
    parent: int,
    nodes: list[tuple[str, str, AgentCredential]],
    addresses: list[tuple[str, int]],
    is_silent: MutableSequence[int],
) -> None:
    """Send all nodes' heartbeats from a process of its own: a busy emulation is not silence."""
    die_with_parent(parent)
    port = HeartbeatSocket("127.0.0.1", 0)
    senders = [
        HeartbeatSender(port, addresses, credential, (name, boot, 1), float, time.monotonic)
        for name, boot, credential in nodes
    ]
    slices = min(len(senders), 200)
    due = time.monotonic()
    while True:
        for index in range(slices):
            for number in range(index, len(senders), slices):
                if not is_silent[number]:
                    senders[number].send()
            due = max(due + 1 / slices, time.monotonic() - 1.0)
            time.sleep(max(0.0, due - time.monotonic()))
