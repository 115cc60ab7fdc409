"""The deliverer: sends the rows of the ledger's outbox to the targets of `[alerts]`.

Delivery is at least once, in the order that each row's `after` demands, with back-off and a
circuit breaker for each target. Only the holder of the lease `deliverer` sends; others stand by.
A row keeps its id over all attempts, so that receivers can drop repeats. A page is retried for as
long as its alert is open, and a node's removal for as long as it is wanted.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Final

import msgspec
import structlog
from aiohttp import web
from prometheus_client import (
    CONTENT_TYPE_LATEST,
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    generate_latest,
)
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from alerts.audit import delivery_entry
from alerts.disabled_targets import CircuitBreaker, DisabledTargets
from alerts.node_checks import NodeCheckRunner
from alerts.node_work import NodeWork
from alerts.redact import Redactor
from alerts.registry import make_senders
from alerts.schedulers import watch
from alerts.schedulers.base import EventRecorder, Scheduler, SchedulerSender
from alerts.schedulers.events import EventQueue
from alerts.schedulers.launcher import RESTART, LauncherRestarts
from alerts.schedulers.unpin import pinned_jobs, unpin
from alerts.schedulers.witness_client import Report, SignalSender
from alerts.sender import Attempt, Pager, Sender
from alerts.webhook_schema import read_message
from detectors.ledger import make_ledger
from detectors.ledger.protocol import NO_JOBS, Audit, Ledger, LedgerError, OutboxRow, RowState
from detectors.ledger.views import CouncilView, read_leader_state
from detectors.witness.api import server
from detectors.witness.fleet_file import POLL_SECONDS as FLEET_POLL_SECONDS
from detectors.witness.fleet_file import FleetFile
from detectors.witness.status.service_reports import DELIVERER, ServiceReporter
from outrider import __version__
from outrider.base.errors import InputError, OutriderError
from outrider.base.shell_commands import outrider_command
from outrider.base.system.addresses import is_loopback
from outrider.base.system.tls import ReloadingContext, certificate_metrics, server_context
from outrider.config.alerts import AlertsConfig
from outrider.config.fleet import FleetSection
from outrider.config.ledger import LedgerSection
from outrider.config.security import SecuritySection
from outrider.config.site import Config, SiteSection, read_config, site_policy
from outrider.config.witness import WitnessSection
from outrider.incidents import ResultDetail
from outrider.incidents.alerts import ALERT_CHANGED, FOR_OWNER
from outrider.metrics import METRICS
from outrider.model.fleet import leaf_of
from outrider.model.job_keys import job_key
from outrider.model.node_conditions import Removal
from outrider.protocol.wire import UNREADABLE

#: Types that touch jobs or nodes. Releases are operators' own commands; the others change nothing.
PAUSED_TYPES: Final = frozenset(
    {
        "node.quarantine.requested",
        "node.drain.requested",
        "node.repair.requested",
        "job.restart.requested",
        "agent.restart.requested",
    }
)
#: Error text of a dead letter whose deadline passed during a pause.
EXPIRED: Final = "an operator had paused all actions until its deadline was over"
#: Deliveries in flight at once; bounds memory and sockets. 1,000 incidents take 16 rounds.
PARALLEL: Final = 64
#: Deliveries in flight to one target, so that a hanging receiver does not block the others.
PARALLEL_TARGET: Final = 16
#: Rows read in one turn. The batch grows to the maximum only while all of its rows belong to
#: targets that accept nothing now.
BATCH_ROWS: Final = 96
BATCH_ROWS_MAX: Final = 16384
#: Targets that have accepted nothing for this long are more than busy, seconds.
BLOCKED_SECONDS: Final = 0.1
#: How often a standby checks whether the lease is free, seconds.
STANDBY_SECONDS: Final = 0.5
#: How long a replica of the ledger may lag behind our own writes, seconds; usually milliseconds.
REPLICA_LAG_SECONDS: Final = 1.0
#: How long one reading of the leader's records serves, seconds. They are large after a mass fault.
RECORDS_SECONDS: Final = 1.0
#: A job's state may not show an order yet that is younger than this, seconds.
LATE_SECONDS: Final = 10.0
#: How long a pager counts as failing after its last attempt, seconds.
PAGER_ERROR_SECONDS: Final = 3600.0
#: Type of the rows that tell people of an open alert.
PAGE: Final = "incident.confirmed"
#: Longest wait between two attempts of a page, seconds.
PAGE_RETRY_SECONDS: Final = 30.0
#: Actions that close a node, and the longest wait between two attempts of one whose target is away,
#: seconds: a scheduler that returns must hear of the node before it starts a job there.
REMOVALS: Final = ("drain", "quarantine")
REMOVAL_RETRY_SECONDS: Final = 1.0
#: How long one search for undelivered pages serves, seconds.
UNDELIVERED_SECONDS: Final = 10.0
#: The sections of the configuration that a deliverer reads at its start.
_SECTIONS: Final = ("alerts", "ledger", "security", "witness")
#: Types that are done without any target: agents write snapshots themselves, operators may use
#: only the console, and a site that quarantines nothing has nothing to release.
OPTIONAL_TYPES: Final = frozenset(
    {
        "incident.confirmed",
        "incident.resolved",
        "job.snapshot.requested",
        "node.release.requested",
    }
)
log = structlog.get_logger()
#: States of rows that the metrics count; `done` rows are left out.
STATES: tuple[RowState, ...] = ("pending", "sent", "failed", "dead")
#: Upper bound of each of these counts.
COUNT_MAX = 10_000


class ActionPause:
    """Holds back actions while an operator has paused all actions.

    Rows leave when the pause ends before their deadline. Later they would act on a cluster that
    operators have changed in the meantime, so they become dead letters; `outrider outbox retry`
    sends one all the same.
    """

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self.is_on = False

    async def refresh(self) -> None:
        """Read the ledger."""
        controls = await self._ledger.controls(NO_JOBS)
        self.is_on = any(control.kind == "pause" for control in controls)

    async def wait(self, seconds: float) -> None:
        """Wait between two steps of an order: for so long, and then until no pause holds."""
        while True:
            await asyncio.sleep(seconds)
            with contextlib.suppress(LedgerError):  # no pause can begin or end without the ledger
                await self.refresh()
            if not self.is_on:
                return
            seconds = STANDBY_SECONDS

    def holds(self, row: OutboxRow) -> bool:
        """Return whether the row may not be sent now."""
        return self.is_on and row.type in PAUSED_TYPES and not row.dry_run

    def may_send_later(self, row: OutboxRow) -> bool:
        """Return whether the row is held back and its deadline is still ahead."""
        return self.holds(row) and row.deadline > time.monotonic()


async def _count_dead_letters(rows: Sequence[OutboxRow], ledger: Ledger) -> int:
    """Return how many of the dead rows need an operator.

    A removal of a node that its scheduler does not know counts while the node is broken and no
    other scheduler has taken it out: it may be getting jobs under another name. One that was
    deleted leaves the fleet too, and is then released.
    """
    count = sum(row.is_dead_letter for row in rows)
    of_unknown_nodes = [
        row for row in rows if row.action in REMOVALS and row.detail.reason_code == "no_such_node"
    ]
    if not of_unknown_nodes:
        return count
    nodes = read_leader_state((await ledger.leader_state()).council).nodes
    failed = {node.incident for node in nodes.values() if node.removal is Removal.FAILED}
    return count + sum(row.incident in failed for row in of_unknown_nodes)


class DelivererMetrics:
    """Attempts, circuit breakers and the outbox by state, in their own registry."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self._attempts = Counter(
            *_metric_arguments("outrider_deliveries_total"), registry=self.registry
        )
        self._seconds = Histogram(
            *_metric_arguments("outrider_delivery_seconds"),
            buckets=METRICS["outrider_delivery_seconds"].buckets,
            registry=self.registry,
        )
        self._breaker = Gauge(
            *_metric_arguments("outrider_target_breaker_open"), registry=self.registry
        )
        self._rows = Gauge(*_metric_arguments("outrider_outbox_rows"), registry=self.registry)
        Gauge(*_metric_arguments("outrider_build_info"), registry=self.registry).labels(
            __version__, "deliverer"
        ).set(1)
        self._tls = _TlsCollector()
        self.registry.register(self._tls)

    def attempt(self, target: str, outcome: str, seconds: float) -> None:
        self._attempts.labels(target, outcome).inc()
        self._seconds.labels(target).observe(seconds)

    def breaker(self, target: str, is_open: bool) -> None:
        self._breaker.labels(target).set(is_open)

    async def text(self, ledger: Ledger) -> bytes:
        """Return the metrics as text, without `outbox_rows` while the ledger is unreachable."""
        try:
            for state in STATES:
                rows = await ledger.list_rows(state=state, limit=COUNT_MAX)
                count = await _count_dead_letters(rows, ledger) if state == "dead" else len(rows)
                self._rows.labels(state).set(count)
        except LedgerError:
            self._rows.clear()
        return generate_latest(self.registry)

    @contextlib.asynccontextmanager
    async def serve(
        self, settings: AlertsConfig, ledger: Ledger, tokens: tuple[str, ...] = ()
    ) -> AsyncIterator[None]:
        """Serve `/metrics` if a port is configured.

        Clients need one of `tokens` (of viewers or for metrics), if there are any.

        Raises:
            InputError: the address is not loopback and there are no tokens, the certificate
                cannot be used, or the port is taken.
        """
        if not settings.metrics_port:
            yield
            return
        if not tokens and not is_loopback(settings.metrics_address):
            raise InputError(
                "is not a loopback address: set security.viewer_token_file",
                key="alerts.metrics_address",
            )
        if settings.metrics_tls_cert:
            self._tls.context = server_context(
                settings.metrics_tls_cert, settings.metrics_tls_key, log
            )
        access = server.Access({server.Role.VIEWER: tokens})
        connections = server.Connections()

        async def metrics(request: web.Request) -> web.Response:
            if tokens and not access.caller(request).is_known:
                return web.Response(
                    status=401,
                    text="a viewer's token is required\n",
                    headers={"WWW-Authenticate": "Bearer"},
                )
            connections.remove(request.transport)
            return server.metrics_answer(request, await self.text(ledger), CONTENT_TYPE_LATEST)

        application = web.Application()
        application.router.add_get("/metrics", metrics)
        address = (settings.metrics_address, settings.metrics_port)
        try:
            runner = await server.serve(application, *address, self._tls.context, connections)
        except OutriderError as error:
            raise InputError(str(error), key="alerts.metrics_port") from None
        try:
            yield
        finally:
            await runner.cleanup()


@dataclass
class Route:
    """One target with its circuit breakers and the number of deliveries in flight.

    Attributes:
        overdue_breaker: for pages beyond `attempts_max`. One that the target never accepts must
            not hold back its other messages.
        removal_breaker: for drains and quarantines, which no other message may hold back.
    """

    sender: Sender
    breaker: CircuitBreaker
    overdue_breaker: CircuitBreaker
    removal_breaker: CircuitBreaker
    in_flight: int = 0

    def is_overdue(self, row: OutboxRow) -> bool:
        """Return whether the row is a page that has used up `attempts_max`."""
        return row.type == PAGE and row.attempts >= self.sender.attempts_max

    def breaker_of(self, row: OutboxRow) -> CircuitBreaker:
        """Return the breaker that admits the row."""
        if row.action in REMOVALS:
            return self.removal_breaker
        return self.overdue_breaker if self.is_overdue(row) else self.breaker

    def accepts(self, kind: str) -> bool:
        """Return whether the target handles webhooks of this type."""
        return not self.sender.types or kind in self.sender.types


@dataclass(eq=False)
class Deliverer:
    """Sends the outbox of one ledger."""

    ledger: Ledger
    settings: AlertsConfig
    senders: list[Sender]
    holder: str
    jitter: random.Random
    metrics: DelivererMetrics = field(default_factory=DelivererMetrics)
    node_checks: NodeCheckRunner | None = None
    reporter: ServiceReporter | None = None
    fleet: Collection[str] = ()

    def __post_init__(self) -> None:
        failures = self.settings.breaker_failures
        seconds = self.settings.breaker_seconds
        self.routes = {
            sender.name: Route(
                sender,
                CircuitBreaker(failures, seconds),
                CircuitBreaker(failures, seconds),
                CircuitBreaker(failures, min(seconds, REMOVAL_RETRY_SECONDS)),
            )
            for sender in self.senders
        }
        breakers = {name: route.breaker for name, route in self.routes.items()}
        self.disabled_targets = DisabledTargets(self.ledger, breakers)
        self.pause = ActionPause(self.ledger)
        self.launchers = LauncherRestarts(self.ledger, check=self.settings.spare_check)
        schedulers = [each.scheduler for each in self.senders if isinstance(each, SchedulerSender)]
        recorders: list[EventRecorder] = [
            each for each in schedulers if isinstance(each, EventRecorder)
        ]
        self._events = EventQueue(self.ledger, recorders, Redactor(self.settings.redact))
        work = NodeWork(schedulers)
        for sender in self.senders:
            if isinstance(sender, Pager):
                sender.find_work = work.of
        #: The leader's records and when they were read.
        self._records = (-inf, CouncilView())
        #: Target -> why it lacks a page, and when that was read.
        self._undelivered: tuple[float, dict[str, str]] = (-inf, {})
        self._in_flight: set[str] = set()
        #: Row whose attempt just ended -> (its attempts before, until when to remember it).
        self._recent: dict[str, tuple[int, float]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._task_ended = asyncio.Event()
        self._batch_limit = BATCH_ROWS
        self._started_t = 0.0
        #: Monotonic time until which deliveries may start; 0 without the lease.
        self._send_until = 0.0
        self._leading = asyncio.Event()

    async def run(self) -> None:
        """Deliver until cancelled, then give the lease back.

        An unreachable ledger is retried.
        """
        try:
            for sender in self.senders:
                await sender.open()
            async with asyncio.TaskGroup() as group:
                group.create_task(self._keep_lease())
                group.create_task(self._events.run())
                if self.reporter is not None:
                    group.create_task(self.reporter.run(self._may_send, self._failing_pagers))
                if self.node_checks is not None:
                    group.create_task(self.node_checks.run(self._may_send))
                for sender in self.senders:
                    if isinstance(sender, SchedulerSender):
                        sender.wait = self.pause.wait
                        group.create_task(self._follow_scheduler(sender.scheduler))
                await self._deliver_forever()
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)
            for sender in self.senders:
                await sender.close()
            with contextlib.suppress(LedgerError):
                await self.ledger.resign("deliverer", self.holder)

    async def _follow_scheduler(self, scheduler: Scheduler) -> None:
        """Read a scheduler and take the steps that the jobs' records ask for, until cancelled."""
        reader = watch.SchedulerWatch(
            self.ledger, scheduler, self.settings.node_reports_seconds, self.fleet
        )
        while True:
            await asyncio.sleep(RECORDS_SECONDS)
            try:
                is_due = self._may_send() and await reader.is_due()
                for job in pinned_jobs(await reader.once()) if is_due else ():
                    await self.pause.refresh()
                    if self._may_send() and not self.pause.is_on:
                        await unpin(scheduler, job, self.ledger)
            except LedgerError as error:
                log.warning("ledger_unreachable", error=str(error))
            except Exception:  # an answer in an unknown format must not end the deliveries
                log.exception("scheduler_watch_bug", target=scheduler.name)

    async def _deliver_forever(self) -> None:
        while True:
            try:
                if self._may_send():
                    await self._start_due_rows()
                    await self._wait(self.settings.poll_seconds)
                else:
                    self._leading.clear()
                    await self._leading.wait()
            except LedgerError as error:
                log.warning("ledger_unreachable", error=str(error))
                await asyncio.sleep(1.0)

    def _may_send(self) -> bool:
        return time.monotonic() < self._send_until

    async def _failing_pagers(self) -> dict[str, str]:
        now = time.monotonic()
        if now >= self._undelivered[0] + UNDELIVERED_SECONDS:
            self._undelivered = (now, await self._undelivered_pages())
        errors = self._undelivered[1] | {
            sender.name: sender.error
            for sender in self.senders
            if isinstance(sender, Pager)
            and sender.error
            and sender.error_t > now - PAGER_ERROR_SECONDS
        }
        return {name: Redactor(self.settings.redact).text(text) for name, text in errors.items()}

    async def _undelivered_pages(self) -> dict[str, str]:
        """Return the targets that lack the page of an open alert, each with its last error."""
        errors: dict[str, str] = {}
        for state in ("failed", "dead"):
            for row in await self.ledger.list_rows(state=state):
                route = self.routes.get(row.target)
                if route is None or row.target in errors:
                    continue
                # A target of all types is a scheduler's, which may refuse what it has no use for.
                is_needed = state == "failed" or PAGE in route.sender.types
                if is_needed and await self._is_open_page(row):
                    errors[row.target] = row.error
        return errors

    async def _is_open_page(self, row: OutboxRow) -> bool:
        stored = await self.ledger.incident(row.incident) if row.type == PAGE else None
        return stored is not None and not all(alert.is_over for alert in stored.view().all_alerts())

    async def _keep_lease(self) -> None:
        """Acquire the lease and renew it after each third of its duration."""
        leading = False
        while True:
            asked = time.monotonic()
            try:
                lease = await self.ledger.acquire("deliverer", self.holder)
                if lease is not None and not leading:
                    await self.disabled_targets.refresh(asked, force=True)
                    for name, route in self.routes.items():
                        self.metrics.breaker(name, route.breaker.is_open(asked))
            except LedgerError as error:
                log.warning("ledger_unreachable", error=str(error))
                leading = False
                await asyncio.sleep(1.0)
                await self.ledger.changed(0.0)  # raises if the ledger was replaced
                continue
            leading = lease is not None
            if lease is None:
                self._send_until = 0.0
                await asyncio.sleep(STANDBY_SECONDS)
                await self.ledger.changed(0.0)
                continue
            # A delivery still in flight when the lease ends may be sent twice, so none starts in
            # its last third.
            self._send_until = asked + lease.seconds_left * 2 / 3
            self._leading.set()
            await asyncio.sleep(max(asked + lease.seconds_left / 3 - time.monotonic(), 0.0))

    async def _wait(self, seconds: float) -> None:
        """Wait for a change of the ledger or the end of a delivery, at most `seconds`."""
        if self._task_ended.is_set():
            self._task_ended.clear()
            return
        await self.ledger.changed(seconds)

    async def _start_due_rows(self) -> None:
        """Start a delivery for each due row, within the limits."""
        if len(self._tasks) >= PARALLEL:
            return
        now = time.monotonic()
        await self.disabled_targets.refresh(now)
        rows = await self.ledger.due(now, limit=self._batch_limit)
        if rows:
            await self.pause.refresh()
        started = 0
        for row in sorted(rows, key=self._overdue_attempts):
            if len(self._tasks) >= PARALLEL:
                break
            if (
                row.id in self._in_flight
                or self._is_stale(row, now)
                or not self._has_capacity(row, now)
                or self.pause.may_send_later(row)
            ):
                continue
            started += 1
            self._start(row)
        if started:
            self._started_t = now
        is_blocked = now - self._started_t >= BLOCKED_SECONDS and len(self._tasks) < PARALLEL
        if len(rows) == self._batch_limit and is_blocked:
            self._batch_limit = min(self._batch_limit * 4, BATCH_ROWS_MAX)
        elif started or len(rows) < BATCH_ROWS:
            self._batch_limit = BATCH_ROWS

    def _overdue_attempts(self, row: OutboxRow) -> int:
        """Return what sorts overdue pages last, so that they take turns as a breaker's trial."""
        route = self.routes.get(row.target)
        return row.attempts if route is not None and route.is_overdue(row) else 0

    def _is_stale(self, row: OutboxRow, now: float) -> bool:
        """Return whether the row was read from a replica that lacks our own last attempt."""
        attempts, until = self._recent.get(row.id, (-1, 0.0))
        return now < until and row.attempts <= attempts

    def _remember(self, row: OutboxRow) -> None:
        now = time.monotonic()
        self._recent[row.id] = (row.attempts, now + REPLICA_LAG_SECONDS)
        while self._recent:
            oldest = next(iter(self._recent))
            if self._recent[oldest][1] > now:
                break
            del self._recent[oldest]

    def _has_capacity(self, row: OutboxRow, now: float) -> bool:
        route = self.routes.get(row.target)
        if route is None or row.dry_run:
            return True
        return route.breaker_of(row).capacity(PARALLEL_TARGET, route.in_flight, now) > 0

    def _start(self, row: OutboxRow) -> None:
        route = self.routes.get(row.target)
        self._in_flight.add(row.id)
        if route is not None:
            route.in_flight += 1
        task = asyncio.create_task(self._deliver(row, route))
        self._tasks.add(task)

        def on_end(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            self._in_flight.discard(row.id)
            self._remember(row)
            if route is not None:
                route.in_flight -= 1
            self._task_ended.set()
            if not task.cancelled() and (error := task.exception()) is not None:
                log.error("delivery_bug", row=row.id, exc_info=error)

        task.add_done_callback(on_end)

    async def _deliver(self, row: OutboxRow, route: Route | None) -> None:
        if self.node_checks is not None and row.type == RESTART and not row.dry_run:
            with contextlib.suppress(*UNREADABLE):  # the sender reports what is wrong
                order = read_message(row.body).data
                await self.node_checks.stop([*order.slots, *(move.to for move in order.replace)])
        try:
            if row.dry_run:
                detail = ResultDetail(
                    dry_run=True, would_send=row.body, to=tuple(self._targets(row))
                )
                await self._mark_accepted(row, detail)
            elif self.pause.holds(row):
                if not self.pause.may_send_later(row):
                    await self._mark_dead(row, EXPIRED, "paused")
            elif not row.target:
                await self._fan_out(row)
            elif route is None:
                await self._mark_dead(row, f"no target is called {row.target!r}", "no_target")
            elif route.breaker.disabled:
                reason = (
                    "the target is disabled because it answered 410: enable it with"
                    f" `{outrider_command('outbox enable', row.target)}`"
                )
                await self._mark_dead(row, reason, "gone")
            elif removal := await self._undelivered_removal(row):
                if removal.error != row.error:
                    await self.ledger.mark_failed(row.id, removal.error, 0.0)
            elif self._may_send():
                started = time.monotonic()
                attempt = await self._send(route, row)
                self.metrics.attempt(row.target, attempt.outcome, time.monotonic() - started)
                await self._record(row, route, attempt)
        except LedgerError as error:
            log.warning("ledger_unreachable", error=str(error), row=row.id)

    async def _undelivered_removal(self, row: OutboxRow) -> OutboxRow | None:
        """Return what a restart waits for, also past its deadline: it must not get that node."""
        if row.type != RESTART or not row.after:
            return None
        rows = await self.ledger.list_rows(incident=row.incident)
        removals = [other for other in rows if other.action in REMOVALS]
        if not any(other.decision_id in row.after for other in removals):
            return None
        own = (other for other in removals if other.target == row.target)
        return next((other for other in own if other.state in ("pending", "failed")), None)

    async def _send(self, route: Route, row: OutboxRow) -> Attempt:
        try:
            if dropped := await self._drop_if_unwanted(row):
                return dropped
            if row.type != RESTART:
                return await route.sender.send(row, time.time())
            done = await self.launchers.restart(row)
            if isinstance(done, Attempt):
                return done
            if isinstance(route.sender, SchedulerSender):
                await self.launchers.wait_for_nodes(row)
            return await route.sender.send(done, time.time())
        except LedgerError:
            raise  # not the target's failure
        except Exception as error:  # a bug in one kind of target must not stop the others
            log.exception("sender_bug", target=row.target, row=row.id)
            reason = f"internal error: {error!r}"
            return Attempt(outcome="retry", reason=reason, reason_code="internal")

    async def _drop_if_unwanted(self, row: OutboxRow) -> Attempt | None:
        """Return the outcome of an order that the records no longer ask for."""
        now = time.monotonic()
        is_late = now >= row.deadline - row.deadline_seconds + LATE_SECONDS
        if not (row.type == RESTART or (row.action in REMOVALS and (is_late or row.attempts))):
            return None
        try:
            order = read_message(row.body).data
        except UNREADABLE:
            return None  # the sender reports it
        read_t, records = self._records
        if now >= read_t + RECORDS_SECONDS or records.recovery.fence < order.fence:
            records = read_leader_state((await self.ledger.leader_state()).council)
            self._records = (now, records)
        if records.recovery.fence < order.fence and not is_late:
            return None  # the order is newer than they are
        about = job_key(order.job or "", order.launch) if row.type == RESTART else order.node or ""
        attempt = order.attempt or 0
        if row.type == RESTART:
            is_replaced = records.is_withdrawn(about, attempt, row.decision_id)
        else:
            is_replaced = records.is_repeated(
                row.incident, f"{row.action} {about}", row.decision_id
            )
        may_be_unwanted = is_late or row.type != RESTART
        if not is_replaced and (not may_be_unwanted or records.wants(row.action, about, attempt)):
            return None
        code = "old_attempt" if row.type == RESTART else "old_fence"
        reason = f"{about} no longer needs this order"
        return Attempt(
            outcome="accepted", reason=reason, reason_code=code, detail=ResultDetail(result=code)
        )

    def _targets(self, row: OutboxRow) -> list[str]:
        if row.target:
            return [row.target]
        return [
            name
            for name, route in self.routes.items()
            if route.accepts(row.type)
            and (row.action != ALERT_CHANGED or isinstance(route.sender, Pager))
        ]

    async def _fan_out(self, row: OutboxRow) -> None:
        """Replace an unaddressed row by one for each target that handles its type."""
        self._events.add(row)
        if row.action == FOR_OWNER:
            await self._mark_accepted(row, ResultDetail())
            return
        names = self._targets(row)
        if not names:
            reason = f"no target handles {row.type}"
            if row.type in OPTIONAL_TYPES:
                await self._mark_accepted(row, ResultDetail(note=reason))
            elif row.type == RESTART and isinstance(
                done := await self.launchers.restart(row), Attempt
            ):
                if done.outcome == "accepted":
                    await self._mark_accepted(row, done.detail)
                else:
                    await self.ledger.mark_dead(row.id, done.reason, done.detail)
            else:
                await self._mark_dead(row, reason, "no_target")
            return
        behind = await self._targets_behind(row)
        for copy in await self.ledger.fan_out(row.id, names):
            # The row was due: its copies start now, not behind rows that arrived since.
            ready = copy.target and copy.state == "pending" and copy.id not in self._in_flight
            if (
                ready
                and copy.target not in behind
                and len(self._tasks) <= PARALLEL
                and self._has_capacity(copy, time.monotonic())
            ):
                self._start(copy)

    async def _targets_behind(self, row: OutboxRow) -> set[str]:
        """Return the targets that have yet to take an action which precedes this row."""
        earlier = await self.ledger.list_rows(incident=row.incident) if row.after else []
        now = time.monotonic()
        return {
            other.target
            for other in earlier
            if other.decision_id in row.after
            and other.state not in ("done", "dead")
            and other.deadline > now
        }

    async def _mark_accepted(self, row: OutboxRow, detail: ResultDetail, audit: Audit = ()) -> None:
        """Mark a row as done, or as sent if its effect is still awaited."""
        mark_row = self.ledger.mark_sent if row.awaits_effect else self.ledger.mark_done
        await mark_row(row.id, detail, audit)

    async def _mark_dead(self, row: OutboxRow, reason: str, code: str) -> None:
        await self.ledger.mark_dead(row.id, reason, ResultDetail(reason_code=code))

    async def _record(self, row: OutboxRow, route: Route, attempt: Attempt) -> None:
        """Write the outcome of an attempt to the ledger, together with its audit entry."""
        now = time.monotonic()
        if attempt.outcome == "gone":
            await self.disabled_targets.record(row.target, attempt.reason)
        breaker = route.breaker if attempt.outcome == "gone" else route.breaker_of(row)
        breaker.record(attempt.outcome, now)
        self.metrics.breaker(row.target, route.breaker.is_open(now) or breaker.is_open(now))
        log.info(
            "delivery",
            row=row.id,
            type=row.type,
            target=row.target,
            incident=row.incident,
            outcome=attempt.outcome,
            status=attempt.status,
            reason=attempt.reason,
        )
        # A pager is sent the incident's present text, so what it has refused may pass later.
        may_pass = attempt.outcome == "retry" or (
            attempt.outcome == "refused" and isinstance(route.sender, Pager)
        )
        has_no_answer = attempt.reason_code in ("unreachable", "timeout")
        is_away = row.action in REMOVALS and (has_no_answer or attempt.status in (502, 503, 504))
        persists = may_pass and (is_away or await self._is_open_page(row))
        is_last = not persists and (
            attempt.outcome != "retry" or row.attempts + 1 >= route.sender.attempts_max
        )
        if is_last and (isinstance(route.sender, SchedulerSender) or row.action == "repair"):
            self._events.add(row, attempt)
        is_routine = is_away and row.attempts >= route.sender.attempts_max
        audit = () if is_routine else (delivery_entry(row, attempt),)
        match attempt.outcome:
            case "accepted":
                detail = msgspec.structs.replace(
                    attempt.detail, status=attempt.status, said=attempt.reason
                )
                await self._mark_accepted(row, detail, audit)
            case _ if not is_last:
                wait = attempt.retry_seconds
                if wait is None:
                    longest = REMOVAL_RETRY_SECONDS if is_away else PAGE_RETRY_SECONDS
                    wait = self._backoff(row.attempts, longest if persists else inf)
                await self.ledger.mark_failed(row.id, attempt.reason, wait, audit)
            case _:
                detail = msgspec.structs.replace(attempt.detail, reason_code=attempt.reason_code)
                await self.ledger.mark_dead(row.id, attempt.reason, detail, audit)

    def _backoff(self, attempts: int, seconds_max: float) -> float:
        """Return the wait before the next attempt, seconds: doubling, with jitter.

        Without jitter, all rows would hit a recovered target at the same moment.
        """
        doubled = self.settings.backoff_seconds * 2.0 ** min(attempts, 30)
        seconds = min(doubled, self.settings.backoff_seconds_max, seconds_max)
        return seconds * self.jitter.uniform(0.5, 1.0)


async def serve(config: Config) -> None:
    """Run the deliverer of one site until cancelled."""
    settings = config.get(AlertsConfig)
    ledger = make_ledger(config.get(LedgerSection))
    await ledger.open()
    metrics = DelivererMetrics()
    switches = {node.node: leaf_of(node) for node in config.get(FleetSection).nodes}
    following = asyncio.create_task(follow_switches(config, switches))
    try:
        has_checks = settings.repair.is_set or site_policy(config).node_check_seconds
        report = _witness_reports(config) if has_checks else None
        node_checks = _node_checks(config, ledger, report)
        senders = make_senders(settings, ledger, config.get(SiteSection).name, switches, report)
        security = config.get(SecuritySection)
        tokens = security.viewer_tokens() if security.viewer_token_file else ()
        tokens += security.metrics_tokens()
        async with metrics.serve(settings, ledger, tokens), scheduler_reports(config):
            holder = f"deliverer-{time.monotonic_ns():x}"
            jitter = random.Random()  # noqa: S311
            reporter = ServiceReporter(DELIVERER, config, _SECTIONS, ledger)
            await Deliverer(
                ledger, settings, senders, holder, jitter, metrics, node_checks, reporter, switches
            ).run()
    finally:
        following.cancel()
        await ledger.close()


def _witness_reports(config: Config) -> Report | None:
    """Return what sends signals; None without witnesses, or a key or a token of the agents."""
    witnesses = config.get(WitnessSection)
    security = config.get(SecuritySection)
    can_send = witnesses.members and (security.node_key_file or security.agent_token_file)
    return SignalSender(witnesses, security).send if can_send else None


def _node_checks(config: Config, ledger: Ledger, report: Report | None) -> NodeCheckRunner | None:
    """Return what runs the tests of idle nodes, if the policy has them. Raises InputError."""
    if not site_policy(config).node_check_seconds:
        return None
    check = config.get(AlertsConfig).spare_check
    if not check.command or report is None:
        lacking = "security.node_key_file" if check.command else "alerts.spare_check.command"
        raise InputError(f"needs {lacking}", key="policy.node_check_seconds")
    return NodeCheckRunner(ledger, check, report)


async def follow_switches(config: Config, switches: dict[str, str]) -> None:
    """Add the switches of nodes that join `[fleet]`, until cancelled.

    Nodes that leave keep theirs: it is a label of their open alerts.
    """
    file = FleetFile(config.path) if config.path else None
    while file is not None:
        await asyncio.sleep(FLEET_POLL_SECONDS)
        if (fleet := await asyncio.to_thread(file.read_if_changed)) is not None:
            switches.update((node.node, leaf_of(node)) for node in fleet.nodes)


@contextlib.asynccontextmanager
async def scheduler_reports(config: Config) -> AsyncIterator[None]:
    """Pass on to the witnesses what the schedulers report of nodes.

    Needs witnesses in the configuration, and a key or a token of the agents.
    """
    settings = config.get(AlertsConfig)
    send = _witness_reports(config) if settings.kubernetes or settings.slurm else None
    if send is None:
        yield
        return
    from alerts.schedulers.node_reports import readers

    tasks = [asyncio.ensure_future(coroutine) for coroutine in readers(settings, send)]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def run(config_path: str | None) -> int:
    """Run the service `deliverer` until SIGTERM or SIGINT."""
    import signal

    config = read_config(config_path)
    config.get(LedgerSection).require_folder()

    async def main() -> None:
        task = asyncio.current_task()
        assert task is not None
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        with contextlib.suppress(asyncio.CancelledError):
            await serve(config)

    asyncio.run(main())
    return 0


class _TlsCollector(Collector):
    """Metrics of the listener's certificate. `context` is None without TLS."""

    context: ReloadingContext | None = None

    def describe(self) -> list[GaugeMetricFamily | CounterMetricFamily]:
        return []

    def collect(self) -> Iterator[GaugeMetricFamily | CounterMetricFamily]:
        for name, labels, value in certificate_metrics("deliverer", self.context):
            plain_name, help_text, label_names = _metric_arguments(name)
            kind = GaugeMetricFamily if METRICS[name].type == "gauge" else CounterMetricFamily
            family = kind(plain_name, help_text, labels=label_names)
            family.add_metric(labels, value)
            yield family


def _metric_arguments(name: str) -> tuple[str, str, tuple[str, ...]]:
    """Return name, help text and label names for a constructor of prometheus_client."""
    entry = METRICS[name]
    return name.removesuffix("_total"), entry.help, entry.labels
