"""Witnesses and deliverers as real processes, on a SQLite file or on an etcd of three members.

Services are forked from a process that has imported them, so a start costs milliseconds.
"""

import asyncio
import contextlib
import fcntl
import json
import multiprocessing
import os
import shutil
import signal
import sqlite3
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Final

from aiohttp import web

from collectors.agent.uplink.transport import orders_path
from detectors.ledger import make_ledger
from detectors.ledger.protocol import Ledger
from drills.chaos.site import WebhookHandler, write_config
from drills.chaos.story import SERVICES, WITNESSES, FailureKind, PlannedFailure, Story
from drills.harness.etcd import EtcdCluster
from drills.harness.ports import free_port
from drills.harness.processes import send_signal
from drills.harness.settings import etcd_settings, free_members
from drills.harness.site_client import SiteClient, receiving
from outrider.base.errors import OutriderError
from outrider.cli.operators import up
from outrider.config.ledger import LedgerSection
from outrider.config.security import SecuritySection
from outrider.config.site import read_config
from outrider.protocol.wire import Order, decode_orders
from outrider.signals import Signal, encode_batch

ETCD_MEMBERS: Final = ("e1", "e2", "e3")
#: How long the first start of all services may take on a busy machine, seconds.
START_SECONDS: Final = 120.0
#: How long a request for orders waits, seconds: less than the client's time-out.
ORDER_WAIT_SECONDS: Final = 4.0
#: Modules that the fork server imports.
PRELOADED: Final = [
    __name__,
    "alerts.deliverer",
    "alerts.schedulers.base",
    "alerts.targets.webhook",
    "dashboards.console.routes",
    "detectors.ledger.etcd",
    "detectors.ledger.sqlite",
    "detectors.witness.service",
]
_LEDGER_FAILURES: Final = (
    FailureKind.CUT_FROM_LEDGER,
    FailureKind.LEDGER_DOWN,
    FailureKind.LEDGER_FULL,
    FailureKind.LEDGER_ANSWERS_LOST,
)


def _run_logged(log: Path, program: Callable[[], object]) -> None:
    """Run a program in a forked process."""
    # The kernel kills it when the run's end of this pipe is closed, however the run has ended.
    run = multiprocessing.parent_process()
    assert run is not None
    os.set_inheritable(run.sentinel, True)
    fcntl.fcntl(run.sentinel, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(run.sentinel, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(run.sentinel, fcntl.F_SETFL, os.O_ASYNC)
    with log.open("ab") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    program()


class _Supervised:
    """Processes that are started again when they end.

    Attributes:
        programs: name -> what its process runs.
    """

    def __init__(self, folder: Path) -> None:
        self.programs: dict[str, Callable[[], object]] = {}
        self._folder = folder
        self._processes: dict[str, BaseProcess] = {}
        self._killed: Counter[str] = Counter()
        self._stopped: Counter[str] = Counter()

    async def run(self) -> None:
        forks = multiprocessing.get_context("forkserver")
        forks.set_forkserver_preload(PRELOADED)
        while True:
            for name, program in self.programs.items():
                if not self._killed[name] and not self._is_alive(name):
                    log = self._folder / f"{name}.log"
                    self._processes[name] = forks.Process(target=_run_logged, args=(log, program))
                    self._processes[name].start()
            await asyncio.sleep(1.0)

    def _is_alive(self, name: str) -> bool:
        return name in self._processes and self._processes[name].is_alive()

    def _signal(self, names: Sequence[str], number: signal.Signals) -> None:
        alive = [self._processes[name].pid for name in filter(self._is_alive, names)]
        send_signal(filter(None, alive), number)

    async def kill(self, names: Sequence[str]) -> None:
        self._killed.update(names)
        self._signal(names, signal.SIGKILL)
        while any(map(self._is_alive, names)):
            await asyncio.sleep(0.05)

    @contextlib.asynccontextmanager
    async def killed(self, names: Sequence[str]) -> AsyncIterator[None]:
        await self.kill(names)
        yield
        self._killed.subtract(names)

    @contextlib.asynccontextmanager
    async def stopped(self, names: Sequence[str]) -> AsyncIterator[None]:
        self._stopped.update(names)
        self._signal(names, signal.SIGSTOP)
        yield
        self._stopped.subtract(names)
        self._signal([name for name in names if not self._stopped[name]], signal.SIGCONT)


class RealSite:
    """Implements `ChaosSite`; logs and state are in `folder`."""

    def __init__(self, folder: Path, story: Story, *, etcd: bool) -> None:
        seed = story.seed
        self.errors: list[str] = []
        self._folder = folder
        # An address of its own: no other program takes a port while its service is down.
        self._address = f"127.{1 + os.getpid() % 250}.{seed // 250 % 250}.{1 + seed % 250}"
        members = free_members(len(WITNESSES), self._address)
        self._etcd = EtcdCluster(
            folder / "etcd",
            len(ETCD_MEMBERS) if etcd else 0,
            "--heartbeat-interval=300",
            "--election-timeout=1500",
            address=self._address,
        )
        self._endpoints = [*self._etcd.endpoints.values()]
        self._receiver_port = free_port()
        ledger = etcd_settings(folder, self._endpoints) if etcd else ""
        url = f"http://{self._address}:{self._receiver_port}"
        self._config = read_config(write_config(folder, members, story, ledger, url))
        self._file = Path(self._config.get(LedgerSection).path)
        security = self._config.get(SecuritySection)
        self._credentials = {node: security.issue(node) for node in story.nodes}
        self._processes = _Supervised(folder)
        self._client = SiteClient(members, timeout_seconds=5.0)

    @contextlib.asynccontextmanager
    async def running(self, receiver: WebhookHandler) -> AsyncIterator[None]:
        async def receive(request: web.Request) -> web.Response:
            with contextlib.suppress(ConnectionError):
                body = await request.text()
                return web.Response(status=receiver(request.headers["webhook-id"], body))
            return web.Response(status=400)

        async with receiving(receive, self._address, self._receiver_port):
            supervisor = asyncio.create_task(self._processes.run())
            try:
                await self._start()
                yield
            finally:
                supervisor.cancel()
                await self._processes.kill([*self._processes.programs])
                await self._client.close()
        for name in SERVICES:
            lines = (self._folder / f"{name}.log").read_text(errors="replace").splitlines()
            bugs = [line for line in lines if '"level": "error"' in line or "Traceback" in line]
            self.errors += [f"{name}.log: {line[:200]}" for line in bugs[:1]]

    async def _start(self) -> None:
        programs = self._processes.programs
        for name, command in self._etcd.commands.items():
            programs[name] = partial(os.execvpe, "etcd", command, os.environ | {"GOMAXPROCS": "1"})
        for url in self._endpoints:
            await self._retry_until_ok(f"{url}/health")
        for name in SERVICES:
            service = f"witness:{name}" if name in WITNESSES else "deliverer"
            programs[name] = partial(up.main, [service, str(self._config.path)])
        for member in self._client.members.values():
            await self._retry_until_ok(f"{member.url}/healthz")

    async def _retry_until_ok(self, url: str, body: bytes | None = None) -> None:
        """Repeat a request until it succeeds."""
        deadline = time.monotonic() + START_SECONDS
        while await self._client.request(url, body) is None:
            if time.monotonic() > deadline:
                raise OutriderError(f"{url} does not answer: see the logs in {self._folder}")
            await asyncio.sleep(0.3)

    def send_heartbeat(self, witness: str, node: str, boot: str, seq: int) -> None:
        self._client.send_heartbeat(self._credentials[node], boot, seq, witness)

    async def send_signals(self, witness: str, node: str | None, signals: list[Signal]) -> bool:
        assert node is not None  # its deliverers know no scheduler
        token = self._credentials[node].token
        return await self._client.send_signals(witness, encode_batch(signals), token)

    async def poll_orders(self, witness: str, node: str, after: int) -> list[Order] | None:
        url = self._client.members[witness].url + orders_path(node, after, ORDER_WAIT_SECONDS)
        headers = {"Authorization": f"Bearer {self._credentials[node].token}"}
        body = await self._client.request(url, headers=headers)
        return None if body is None else decode_orders(body)

    def failing(self, failure: PlannedFailure) -> contextlib.AbstractAsyncContextManager[None]:
        match failure.kind:
            case FailureKind.KILLED:
                return self._processes.killed(failure.services)
            case FailureKind.STOPPED:
                return self._processes.stopped(failure.services)
            case kind if kind in _LEDGER_FAILURES and not self._endpoints:
                return self._file_locked()
            case FailureKind.CUT_FROM_LEDGER:
                return self._processes.stopped(ETCD_MEMBERS[:1])
            case FailureKind.LEDGER_DOWN:
                return self._processes.killed(ETCD_MEMBERS[:2])
            case FailureKind.LEDGER_ANSWERS_LOST:  # requests time out, and are applied later
                return self._processes.stopped(ETCD_MEMBERS[1:])
            case FailureKind.LEDGER_FULL:
                return self._quota_used_up()
            case _:
                return contextlib.nullcontext()

    @contextlib.asynccontextmanager
    async def _file_locked(self) -> AsyncIterator[None]:
        with contextlib.closing(sqlite3.connect(self._file, check_same_thread=False)) as database:
            with contextlib.suppress(sqlite3.OperationalError):  # it is locked already
                await asyncio.to_thread(database.execute, "BEGIN IMMEDIATE")
            yield

    @contextlib.asynccontextmanager
    async def _quota_used_up(self) -> AsyncIterator[None]:
        url = f"{self._endpoints[0]}/v3/maintenance/alarm"
        alarm = {"alarm": "NOSPACE", "memberID": "1"}
        await self._retry_until_ok(url, json.dumps(alarm | {"action": "ACTIVATE"}).encode())
        yield
        await self._retry_until_ok(url, json.dumps(alarm | {"action": "DEACTIVATE"}).encode())

    async def back_up_ledger(self) -> None:
        backup = self._folder / "backup"
        if self._endpoints:
            async with self._processes.stopped(ETCD_MEMBERS):
                await _copy(self._folder / "etcd", backup)
        else:
            with contextlib.closing(sqlite3.connect(self._file)) as database:
                database.execute("VACUUM INTO ?", (str(backup),))

    async def replace_ledger(self, *, from_backup: bool) -> None:
        restored = self._folder / f"restored-{time.monotonic_ns()}"
        if from_backup:
            await _copy(self._folder / "backup", restored)
        async with self._processes.killed(ETCD_MEMBERS):
            shutil.rmtree(self._folder / "etcd", ignore_errors=True)
            for path in sorted(self._file.parent.glob(f"{self._file.name}*"), reverse=True):
                path.unlink(missing_ok=True)
            if from_backup:
                restored.replace(self._folder / "etcd" if self._endpoints else self._file)

    @contextlib.asynccontextmanager
    async def reading(self) -> AsyncIterator[Ledger]:
        ledger = make_ledger(self._config.get(LedgerSection))
        await ledger.open()
        try:
            yield ledger
        finally:
            await ledger.close()


async def _copy(source: Path, target: Path) -> None:
    """Copy a file or folder, without the empty space that etcd reserves in its files."""
    copying = await asyncio.create_subprocess_exec("cp", "-a", "--sparse=always", source, target)
    if await copying.wait():
        raise OutriderError(f"{source} cannot be copied")
