"""Witnesses and deliverers in virtual time.

They are the services' own classes, on the SQLite ledger's own statements and with their own state
files. Only sockets and threads are replaced.
"""

import asyncio
import contextlib
import contextvars
import logging
import random
import sqlite3
import time
import traceback
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Final, NoReturn

import msgspec
import structlog
from structlog.typing import EventDict

from alerts.deliverer import Deliverer
from alerts.sender import Attempt, Sender, classify_answer
from detectors.ledger.protocol import (
    Ledger,
    LedgerError,
    LedgerReplacedError,
    OutboxRow,
)
from detectors.ledger.sqlite import SqliteLedger
from detectors.ledger.statements import prepare
from detectors.witness.service import Witness
from drills.chaos.site import WebhookHandler
from drills.chaos.story import SERVICES, WITNESSES, FailureKind, PlannedFailure
from drills.harness.virtual_time import (
    START_SECONDS,
    THREAD_SECONDS,
    WALL_SECONDS,
    VirtualLoop,
    VirtualProcess,
)
from outrider.config.alerts import AlertsConfig
from outrider.config.fleet import FleetSection
from outrider.config.ledger import LedgerSection
from outrider.config.site import Config
from outrider.config.targets import Target
from outrider.protocol.wire import Heartbeat, Order
from outrider.signals import Signal, encode_batch

__all__ = [
    "START_SECONDS",
    "THREAD_SECONDS",
    "WALL_SECONDS",
    "VirtualLoop",
    "VirtualProcess",
    "VirtualSite",
]

#: Longest way of a request or an answer, seconds.
TRANSIT_SECONDS: Final = 0.01
ORDER_WAIT_SECONDS: Final = 60.0


@contextlib.contextmanager
def collecting_errors(errors: list[str]) -> Iterator[None]:
    """Add the errors that services log to `errors`, and print nothing."""

    def collect(_logger: object, _level: str, event: EventDict) -> NoReturn:
        errors.append(f"{event['event']}: {event.get('exception', '')}")
        raise structlog.DropEvent

    before = structlog.get_config()
    structlog.configure(
        processors=[structlog.processors.format_exc_info, collect],
        wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR),
        cache_logger_on_first_use=False,
    )
    try:
        yield
    finally:
        structlog.configure(**before)


class VirtualSite:
    """Implements `ChaosSite`.

    Attributes:
        databases: the ledger, behind those that it has replaced.
        failures: (kind, service or "") -> how many such failures last now.
        receiver_types: the webhooks that the receiver gets; empty: all.
        scheduler_target: returns a further target of a deliverer.
    """

    def __init__(self, config: Config, loop: VirtualLoop, seed: int) -> None:
        self.config = config
        self.errors: list[str] = []
        self.chance = random.Random(f"site {seed}")  # noqa: S311
        self.databases = [sqlite3.connect(":memory:", isolation_level=None)]
        self.failures: Counter[tuple[FailureKind, str]] = Counter()
        self.receiver_types: tuple[str, ...] = ()
        self.scheduler_target: Callable[[], Sender] | None = None
        self._loop = loop
        self._backup = b""
        self._processes: dict[str, VirtualProcess] = {}
        self._ledgers: dict[str, _VirtualLedger] = {}
        self._witnesses: dict[str, _VirtualWitness] = {}
        self._poll_is_due = False

    @contextlib.asynccontextmanager
    async def running(self, receiver: WebhookHandler) -> AsyncIterator[None]:
        names = self.chance.sample(SERVICES, len(SERVICES))
        supervisors = [asyncio.create_task(self._supervise(name, receiver)) for name in names]
        try:
            yield
        finally:
            for task in supervisors:
                task.cancel()
            for process in self._processes.values():
                process.kill()
            await asyncio.sleep(1.0)
            for database in self.databases:
                database.close()

    async def _supervise(self, name: str, receiver: WebhookHandler) -> None:
        while True:
            if not self.failures[FailureKind.KILLED, name]:
                process = self._processes[name] = VirtualProcess(self._loop)
                await asyncio.wait([process.spawn(self._serve(name, process, receiver))])
                process.kill()
            await asyncio.sleep(self.chance.uniform(0.3, 1.0))

    async def _serve(self, name: str, process: VirtualProcess, receiver: WebhookHandler) -> None:
        ledger = self._ledgers[name] = _VirtualLedger(self, name, process)
        try:
            if name in WITNESSES:
                witness = _VirtualWitness(self.config, name, ledger)
                await witness.run(lambda: self._witnesses.update({name: witness}))
            else:
                await self._deliver(name, ledger, receiver)
        except* LedgerError, LedgerReplacedError:
            pass
        except* Exception:
            self.errors.append(f"{name}: {traceback.format_exc()}")
        finally:
            self._witnesses.pop(name, None)

    async def _deliver(self, name: str, ledger: Ledger, receiver: WebhookHandler) -> None:
        await ledger.open()
        senders: list[Sender] = [_VirtualSender(self, receiver)]
        holder = f"{name}-{time.monotonic_ns():x}"
        settings = self.config.get(AlertsConfig)
        if self.scheduler_target is not None:
            senders.append(self.scheduler_target())
        fleet = {node.node for node in self.config.get(FleetSection).nodes}
        await Deliverer(ledger, settings, senders, holder, self.chance, fleet=fleet).run()

    async def transit(self) -> None:
        """Wait as long as a message is on its way."""
        await asyncio.sleep(self.chance.random() * TRANSIT_SECONDS)

    def note_write(self) -> None:
        """Let all services notice a write at their next poll."""
        if not self._poll_is_due:
            self._poll_is_due = True
            poll_seconds = self.config.get(LedgerSection).poll_seconds
            self._loop.call_later(poll_seconds, self._poll, context=contextvars.Context())

    def _poll(self) -> None:
        self._poll_is_due = False
        for ledger in self._ledgers.values():
            ledger.note_change()

    def send_heartbeat(self, witness: str, node: str, boot: str, seq: int) -> None:
        if (service := self._witnesses.get(witness)) is not None:
            service.datagrams.append(Heartbeat(1, node, boot, 1, seq, 0.0, 0.0))
            if not self._processes[witness].stopped:
                service.drain_heartbeats()

    async def send_signals(self, witness: str, node: str | None, signals: list[Signal]) -> bool:
        await self.transit()
        service = self._witnesses.get(witness)
        if service is None or self._processes[witness].killed:
            return False
        request = self._processes[witness].spawn(service.post(node, signals, time.monotonic()))
        await asyncio.wait([request])
        return not request.cancelled() and request.result()

    async def poll_orders(self, witness: str, node: str, after: int) -> list[Order] | None:
        service = self._witnesses.get(witness)
        if service is None or self._processes[witness].killed:
            return None
        poll = service.order_board.poll(node, after, ORDER_WAIT_SECONDS)
        request = self._processes[witness].spawn(poll)
        await asyncio.wait([request])
        if request.cancelled() or isinstance(request.exception(), LedgerError):
            return None
        return msgspec.json.decode(request.result(), type=list[Order])

    @contextlib.asynccontextmanager
    async def failing(self, failure: PlannedFailure) -> AsyncIterator[None]:
        targets = [(failure.kind, service) for service in failure.services or ("",)]
        self.failures.update(targets)
        for name in failure.services:
            process = self._processes[name]
            if failure.kind is FailureKind.KILLED:
                process.kill()
            elif failure.kind is FailureKind.STOPPED:
                process.stopped = not process.killed
        yield
        self.failures.subtract(targets)
        for name in failure.services:
            if not self.failures[FailureKind.STOPPED, name]:
                self._processes[name].resume()

    async def back_up_ledger(self) -> None:
        self._backup = self.databases[-1].serialize()

    async def replace_ledger(self, *, from_backup: bool) -> None:
        self.databases.append(sqlite3.connect(":memory:", isolation_level=None))
        if from_backup:
            self.databases[-1].deserialize(self._backup)

    @contextlib.asynccontextmanager
    async def reading(self) -> AsyncIterator[Ledger]:
        yield _VirtualLedger(self, "", VirtualProcess(self._loop))


class _VirtualLedger(SqliteLedger):
    """One process's connection to the site's database, without threads."""

    def __init__(self, site: VirtualSite, service: str, process: VirtualProcess) -> None:
        super().__init__(site.config.get(LedgerSection))
        self._site = site
        self._process = process
        self._cut = (FailureKind.CUT_FROM_LEDGER, service)
        self._shared = site.databases[-1]

    async def open(self) -> None:
        await self._read(prepare)

    async def close(self) -> None:
        pass

    def note_change(self) -> None:
        self._changed.set()

    def _is_replaced(self) -> bool:
        return self._shared is not self._site.databases[-1]

    async def _read[T](self, function: Callable[[sqlite3.Connection], T]) -> T:
        failing = self._site.failures.get
        if self._process.killed or failing(self._cut) or failing((FailureKind.LEDGER_DOWN, "")):
            raise LedgerError("the ledger cannot be reached")
        try:
            return function(self._shared)
        except sqlite3.OperationalError as error:
            raise LedgerError(str(error)) from None

    async def _write[T](
        self, function: Callable[[sqlite3.Connection], T], synchronous: str, *, lease: bool = False
    ) -> T:
        site = self._site
        is_slow = synchronous == "FULL" or not lease
        if is_slow:
            await site.transit()
        self._check_identity()
        if site.failures.get((FailureKind.LEDGER_FULL, "")):
            raise LedgerError("database or disk is full")
        changes = self._shared.total_changes
        with self._shared:
            self._shared.execute("BEGIN")
            value = await self._read(function)
        if is_slow and self._shared.total_changes > changes:
            site.note_write()
        if synchronous == "FULL":
            await site.transit()
        if site.failures.get((FailureKind.LEDGER_ANSWERS_LOST, "")) and site.chance.random() < 0.3:
            raise LedgerError("the answer was lost")
        return value


class _VirtualWitness(Witness):
    """A witness without sockets. `datagrams`: the heartbeats that it has not read."""

    def __init__(self, config: Config, name: str, ledger: Ledger) -> None:
        super().__init__(config, name, ledger)
        self.datagrams: list[Heartbeat] = []
        self.engine.on_unprobed = lambda node: self._answer_later(node, "none")

    def _answer_later(self, node: str, answer: str) -> None:
        asyncio.get_running_loop().call_later(TRANSIT_SECONDS, self.probes.report, node, answer)

    async def _listen(self, stack: contextlib.AsyncExitStack) -> None:
        pass

    def drain_heartbeats(self) -> int:
        waiting, self.datagrams = self.datagrams, []
        self._on_heartbeats(waiting)
        return len(waiting)

    async def post(self, node: str | None, signals: list[Signal], sent: float) -> bool:
        """Do what `POST /v1/signals` does after its checks of token and rate."""
        now = self.clock.monotonic()
        for signal in self.intake.decode(encode_batch(signals), now, sent, "boot", node)[0]:
            for admitted in self.rights.admit(node, signal, now):
                self._on_signal(admitted)
        return await self.engine.stored(node)


class _VirtualSender:
    """Hands webhooks to the cluster's scheduler."""

    def __init__(self, site: VirtualSite, receiver: WebhookHandler) -> None:
        target = Target(name="scheduler", url="http://127.0.0.1/", secret_files=("unused",))
        self.name = target.name
        self.types = site.receiver_types
        self.attempts_max = target.attempts_max
        self._site = site
        self._receiver = receiver

    async def open(self) -> None:
        pass

    async def close(self) -> None:
        pass

    async def send(self, row: OutboxRow, now_wall: float) -> Attempt:
        await self._site.transit()
        status = self._receiver(row.id, row.body)
        await self._site.transit()
        return classify_answer(status, None, None, "", now_wall)
