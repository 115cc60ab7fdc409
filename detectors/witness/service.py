"""The witness process: connects the core to sockets, clock and ledger in one event loop thread.

After a stall the order matters: first all waiting datagrams are read, then the engine learns how
long this process was stalled, and only then may it check time-outs.
"""

import asyncio
import contextlib
import gc
import resource
import signal as signals
import sys
import time
from collections.abc import Callable, Coroutine, Iterable
from pathlib import Path
from typing import Any

import structlog
from aiohttp import web
from msgspec.structs import replace

from detectors.core.leader.council import Council
from detectors.core.rules.hosts.heartbeats import ignored_heartbeats
from detectors.core.witness.engine import Engine
from detectors.ledger import make_ledger
from detectors.ledger.protocol import (
    Ledger,
    LedgerError,
    LedgerReplacedError,
)
from detectors.ledger.views import (
    SiteStatus,
)
from detectors.witness.api import (
    agents,
    coverage,
    enrollment,
    job_states,
    operators,
    pod_jobs,
    reports,
    stacks,
    teams,
    trial_heartbeats,
)
from detectors.witness.api.agent_protocol import AgentConnections
from detectors.witness.api.server import Access, HttpRoutes, Role, serve
from detectors.witness.control_follower import ControlFollower
from detectors.witness.engine_runner import EngineRunner
from detectors.witness.fleet_follower import FleetFollower
from detectors.witness.health_monitor import HealthMonitor
from detectors.witness.history.leader_history import HEALTH_PATH
from detectors.witness.history.recorder import HistoryRecorder
from detectors.witness.intake.heartbeat_receiver import DATAGRAMS_PER_ITERATION, HeartbeatReceiver
from detectors.witness.intake.node_rights import NodeRights
from detectors.witness.intake.routine_queue import RoutineQueue
from detectors.witness.job_ends import JobEnds
from detectors.witness.leading.leader import Leader
from detectors.witness.local_state.acknowledged import AcknowledgedStore
from detectors.witness.local_state.engine_memory_files import EngineMemoryFiles
from detectors.witness.local_state.journal import Journal
from detectors.witness.local_state.journal_retention import JournalRetention
from detectors.witness.local_state.kept_commands import KeptCommands
from detectors.witness.local_state.state_folder import mark_format
from detectors.witness.order_board import OrderBoard
from detectors.witness.presence import PRESENCE_SECONDS, Presence
from detectors.witness.site_status import SiteStatusReader
from detectors.witness.sources.bmc_sensors import BmcSensors
from detectors.witness.sources.node_probes import NodeProbes
from detectors.witness.sources.power import PowerProbes
from detectors.witness.sources.prometheus_watch import PrometheusWatch
from detectors.witness.status.health import DirectPath
from detectors.witness.status.metrics import (
    Metrics,
    Reading,
)
from detectors.witness.status.recent_state import RecentState
from detectors.witness.status.service_reports import ServiceReporter
from outrider.base.errors import InputError
from outrider.base.system.clock import Clock, next_multiple
from outrider.base.system.tls import ReloadingContext, certificate_metrics, server_context
from outrider.catalogue.codes import CodeBook
from outrider.config.agent import AgentSection
from outrider.config.alerts import AlertsConfig
from outrider.config.catalogue import CatalogueSection
from outrider.config.fleet import FleetSection
from outrider.config.ledger import LedgerSection
from outrider.config.power import PowerSection
from outrider.config.prometheus import PrometheusSection
from outrider.config.security import SecuritySection
from outrider.config.site import Config, site_policy
from outrider.config.targets import KubernetesTarget
from outrider.config.witness import Member, WitnessSection
from outrider.model.coverage import COLLECTOR_REPORT
from outrider.model.fleet import Fleet
from outrider.model.fleet_change import FleetChange
from outrider.model.site_warnings import SiteWarning, WarningKind
from outrider.protocol.credentials import NodeKeys
from outrider.protocol.restart_summaries import RANKS
from outrider.protocol.step_summaries import STEPS
from outrider.protocol.wire import Heartbeat
from outrider.signals import Signal

log = structlog.get_logger()
#: Time between two turns of work on routine signals that wait, seconds.
BACKLOG_SECONDS = 0.02
#: How long a heartbeat with a wrong signature causes a warning, seconds. A node sends one each
#: second, so the warning of a stray datagram soon disappears.
FORGED_SECONDS = 60.0
#: Sections that a witness does not read, or follows while it runs.
_NEED_NO_RESTART = ("fleet", "collectors", "snapshots")


class Witness:
    """One witness.

    Attributes:
        lag_seconds: how late the last tick was.
        stalls: how many ticks were so late that this process counts as stalled.
    """

    def __init__(self, config: Config, name: str, ledger: Ledger | None = None) -> None:
        """Read the configuration; open nothing. `ledger`: in place of the configured one.

        Raises:
            InputError: the witness is not configured, or a secret cannot be used.
        """
        self.config = config
        self.name = name
        self.member = _member(config, name)
        self.section = config.get(WitnessSection)
        self.names = tuple(member.name for member in self.section.members)
        agent = config.get(AgentSection)
        policy = site_policy(config)
        fleet = config.get(FleetSection).fleet(self.names)
        security = config.get(SecuritySection)
        ledger_section = config.get(LedgerSection)
        self._heartbeat_keys, _ = security.shared_by_nodes()
        node_keys = security.node_keys()
        self.node_keys = NodeKeys(node_keys) if node_keys else None
        self.ledger = ledger or make_ledger(ledger_section)
        self.clock: Clock = self.ledger.clock
        self.holder = f"{name}-{time.monotonic_ns():x}"
        self.journal = Journal(
            Path(self.section.state_dir) / name, fleet, name, self.section.journal_bytes_max
        )
        self.retention = JournalRetention(
            Path(self.section.state_dir) / name, self.section, self.ledger
        )
        codes = CodeBook(config.get(CatalogueSection))
        engine = Engine(fleet, policy, name, self.names, codes)
        self._unused_signal_counts = engine.cluster.counted
        self.engine = EngineRunner(
            engine,
            fleet,
            self.ledger,
            self.journal,
            self.clock,
            (agent.udp_port, agent.closed_port),
        )
        kept = Path(self.section.state_dir) / name / "acknowledged.jsonl"
        self.store = self.engine.store = AcknowledgedStore(kept, self.clock, engine.key_of)
        self.commands = KeptCommands(kept.with_name("commands.json"), name, self.ledger)
        self.power = PowerProbes(config.get(PowerSection), self.clock, self.engine.observe)
        self.engine.on_silent = self.power.ask
        self.probes = NodeProbes(agent, fleet, self.clock, self.engine.observe)
        self.engine.on_unprobed = self.probes.ask
        self.sensors = BmcSensors(
            config.get(PowerSection),
            lambda: self._fleet,
            self.clock,
            self.engine.observe,
            self.ledger,
            name,
        )
        self.memory = EngineMemoryFiles(Path(self.section.state_dir) / name, engine, self.clock)
        self.leader = Leader(
            self.holder,
            self.ledger,
            self.engine,
            self.journal,
            self.clock,
            lambda state, fence: Council(
                self._fleet, policy, self.names, state, fence=fence, nvlink=engine.cluster.nvlink
            ),
            ledger_section.lease_seconds,
            fleet,
            agent.heartbeat_seconds,
            policy,
        )
        self.recent_state = RecentState(fleet, self.clock, engine.cluster)
        self.history = HistoryRecorder(
            self.recent_state, self.clock, kept.with_name("history"), self.section.history_days
        )
        self.leader.outages.source = self.history.pop_ended
        self.engine.listeners += [
            self.leader.on_signal,
            self.recent_state.on_signal,
            self.history.on_signal,
        ]
        self.prometheus: PrometheusWatch | None = None
        if (prometheus := config.get(PrometheusSection)).url:
            heartbeat_times = self.recent_state.heard
            self.prometheus = PrometheusWatch(
                prometheus,
                fleet,
                policy.gpu_slow_ratio,
                self.clock,
                heartbeat_times,
                self.engine.observe,
                codes,
                policy.gpu_hot_celsius,
            )
            self.recent_state.agentless = self.prometheus.agentless
        self.intake = agents.SignalIntake(self.section.nodes_max)
        self.rights = NodeRights(
            self.engine.jobs,
            self.recent_state.is_silent,
            self.recent_state.is_gone,
            self.engine.user_of,
            engine.key_of,
        )
        self.rights.on_wait = lambda signal: self.store.add_signal(signal, waits=True)
        self.routine = RoutineQueue(self._judge, self.clock.monotonic)
        access = Access.from_section(security, self.node_keys)
        access.node_certificates = bool(self.member.tls_node_ca)
        self._team_clusters = _clusters_of_teams(config)
        self.routes = HttpRoutes(
            access,
            config,
            self.ledger,
            self.status,
            self.recent_state,
            self.history,
            name,
        )
        self.coverage = self.routes.coverage
        self.coverage.store_gaps = self.prometheus.gaps if self.prometheus else None
        self.coverage.sensor_gaps = self.sensors.gaps
        self.coverage.job_gaps = self.rights.unwatched
        self.coverage.is_heard_by_majority = self.leader.is_heard_by_majority
        self.order_board = OrderBoard(self.ledger, self.engine.user_of)
        self.receiver: HeartbeatReceiver | None = None
        self.tls: ReloadingContext | None = None
        self.lag_seconds = 0.0
        self.stalls = 0
        self._fleet = fleet
        self.follower: FleetFollower | None = None
        if config.path is not None:
            self.follower = FleetFollower(config.path, engine.cluster, self._set_fleet)
        self._policy = policy
        self._reporter = ServiceReporter(
            f"witness {name}", config, config.sections.keys() - _NEED_NO_RESTART, self.ledger
        )
        self.job_ends = JobEnds(
            engine.cluster, self.engine, self.recent_state, self.leader, self.rights
        )
        self.engine.on_dropped = self.job_ends.drop
        self.controls = ControlFollower(
            ledger=self.ledger,
            engine=self.engine,
            leader=self.leader,
            recent_state=self.recent_state,
            history=self.history,
            coverage=self.coverage,
            rights=self.rights,
            node_keys=self.node_keys,
            commands=self.commands,
            job_ends=self.job_ends,
            on_signal=self._on_signal,
        )
        self.presence = Presence(name, self.names, self.holder, self.ledger, self.engine)
        self.health = HealthMonitor(
            alerts=config.get(AlertsConfig),
            direct_path=DirectPath(config.get(AlertsConfig), counts_notify=policy.notify),
            ledger=self.ledger,
            engine=self.engine,
            leader=self.leader,
            presence=self.presence,
            controls=self.controls,
            coverage=self.coverage,
            history=self.history,
        )
        self._site = SiteStatusReader(
            config=config,
            ledger=self.ledger,
            leader=self.leader,
            presence=self.presence,
            health=self.health,
            coverage=self.coverage,
            recent_state=self.recent_state,
            leader_history=self.routes.leader_history,
        )

    async def run(self, ready: Callable[[], None] = lambda: None) -> None:
        """Serve until cancelled. `ready` is called when all sockets listen.

        Raises:
            OutriderError: a port or the ledger is not available.
        """
        mark_format(Path(self.section.state_dir) / self.member.name)
        self.history.recall()
        async with contextlib.AsyncExitStack() as stack:
            await self.ledger.open()
            stack.push_async_callback(self.ledger.close)
            stack.push_async_callback(self.journal.close)
            stack.push_async_callback(self.power.close)
            stack.push_async_callback(self.probes.close)
            stack.push_async_callback(self.sensors.close)
            stack.push_async_callback(self.history.close)
            stack.push_async_callback(self.routes.leader_history.close)
            await self._recall()
            await self._listen(stack)
            self.recent_state.started_t = self.clock.monotonic()
            ready()
            parts = (
                self._tick,
                self._follow_ledger,
                self._keep_presence,
                self.engine.run,
                self.leader.run,
                self.journal.run,
                self.retention.run,
                self.memory.run,
                self.history.run,
                self.sensors.run,
                self._reporter.run,
            )
            async with asyncio.TaskGroup() as group:
                for part in parts:
                    group.create_task(self._keep_running(part))
                if self.prometheus is not None:
                    stack.push_async_callback(self.prometheus.close)
                    group.create_task(self._keep_running(self.prometheus.run))
                if self.follower is not None:
                    group.create_task(self._keep_running(self.follower.run))
                if self._team_clusters:
                    known = self.routes.namespaces
                    in_slurm = self.recent_state.slurm_names
                    group.create_task(teams.follow_namespaces(known, self._team_clusters, in_slurm))

    async def _keep_running(self, part: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run a part again after an error: all witnesses get the same input, and would all end."""
        while True:
            with self.engine.surviving(part.__qualname__):
                await part()
                return
            await asyncio.sleep(self.section.tick_seconds)

    async def _recall(self) -> None:
        """Continue with the jobs, nodes, votes and signals of the process before this one."""
        with self.engine.surviving("acknowledged"):
            self.engine.recall(await self.ledger.controls())
        with self.engine.surviving("controls"):
            await self.commands.restore()
            await self.controls.read()
        with self.engine.surviving("memory"):
            self.memory.recall()
        now = self.clock.monotonic()
        for signal, waits in self.store.kept_signals():
            if waits:
                self.rights.hold(signal, now)
            else:
                with self.engine.surviving(signal.kind):
                    self.engine.observe(replace(signal, t=now))

    async def _listen(self, stack: contextlib.AsyncExitStack) -> None:
        """Open the sockets; `stack` closes them."""
        receiver = HeartbeatReceiver(
            self.member.bind_address,
            self.member.heartbeat_port,
            self._heartbeat_keys,
            self._on_heartbeats,
            self.clock,
            self.node_keys,
        )
        self.receiver = receiver
        stack.callback(receiver.close)
        if self.member.tls_cert:
            self.tls = server_context(
                self.member.tls_cert, self.member.tls_key, log, self.member.tls_node_ca
            )
        runner = await serve(
            self._application(),
            self.member.bind_address,
            self.member.http_port,
            self.tls,
            self.routes.connections,
            self.agent_connections.protocol,
        )
        stack.callback(self.agent_connections.close)
        stack.push_async_callback(runner.cleanup)
        receiver.start(asyncio.get_running_loop())
        log.info("witness_ready", witness=self.name, url=self.member.url, heartbeats=receiver.port)

    def drain_heartbeats(self) -> int:
        """Read all heartbeats that wait. Return how many."""
        assert self.receiver is not None
        return self.receiver.drain()

    def _trial_outcome(self, trial: str) -> str | None:
        return self.receiver.trials.get(trial) if self.receiver is not None else None

    def _application(self) -> web.Application:
        metrics = Metrics(self._readings, self.leader.counts.histograms)
        routes = agents.add_routes(
            self.routes,
            self.intake,
            self._on_signal,
            self.order_board,
            self.clock,
            self.section.signals_queue_max,
            self.rights,
            self.engine.when_stored,
            self.routine,
        )
        self.agent_connections = AgentConnections(self.routes, routes, self.section.batch_bytes_max)
        operators.add_routes(self.routes, metrics, lambda: self._fleet, self._policy)
        self.routes.add("GET", HEALTH_PATH, self.health.page, Role.VIEWER)
        reports.add_routes(self.routes)
        coverage.add_route(self.routes)
        pod_jobs.add_route(self.routes, self.routes.config.get(AlertsConfig).kubernetes)
        job_states.add_route(self.routes, self.routes.config.get(AlertsConfig).targets)
        stacks.add_route(self.routes, self.engine)
        trial_heartbeats.add_route(self.routes, self._trial_outcome)
        account = self.config.get(SecuritySection).enroll_account
        if account and self.node_keys is not None:
            enrollment.add_route(self.routes, self.node_keys, account)
        self.routes.add_extensions()
        return self.routes.application(self.section.batch_bytes_max)

    def _on_heartbeats(self, beats: list[Heartbeat]) -> None:
        self.recent_state.on_heartbeats(beats)
        self.engine.observe_heartbeats(beats)
        self.probes.on_heartbeats(beats)

    def _judge(self, sender: str | None, signal: Signal) -> None:
        """Handle what an agent has sent; a summary as a whole, where that changes nothing."""
        is_whole = signal.kind in (STEPS, RANKS) and self.rights.admits_whole(sender, signal)
        whole = signal.kind if is_whole else None
        if whole == STEPS and (steps := self.engine.record_steps_fast_path(signal)) is not None:
            self.store.add_signal(steps.first)
            self.recent_state.on_node_steps(steps)
        elif whole == RANKS and (ranks := self.engine.observe_ranks(signal)) is not None:
            self.store.add_ranks(ranks.first, signal)
            self.recent_state.on_node_ranks(ranks)
        else:
            agents.pass_on(self._on_signal, self.rights, sender, signal)

    def _on_signal(self, signal: Signal) -> None:
        if signal.kind == COLLECTOR_REPORT:  # no rule reads it, and agents repeat it
            self.coverage.on_report(signal)
            return
        if signal.kind == "job":
            self.recent_state.on_members(signal)
        self.store.add_signal(signal)
        self.engine.observe(signal)

    def _set_fleet(self, fleet: Fleet, change: FleetChange) -> None:
        self._fleet = self.leader.fleet = fleet
        self.engine.set_fleet(fleet, change)
        self.recent_state.set_fleet(fleet)
        self.coverage.follow_fleet()
        self.history.set_fleet(fleet)
        self.probes.set_fleet(fleet)
        if self.prometheus is not None:
            self.prometheus.set_fleet(fleet)

    # --- periodic work ---

    async def _tick(self) -> None:
        """Advance the engine's clock, and notice when this process was stalled."""
        tick = self.section.tick_seconds
        expected = self.clock.monotonic()
        deadline: float | None = None
        while True:
            now = self.clock.monotonic()
            self.lag_seconds = max(0.0, now - expected)
            if self.lag_seconds > self.section.stall_seconds:
                self.stalls += 1
                drained = self.drain_heartbeats()
                self.engine.note_stall(self.lag_seconds)
                log.warning("own_stall", seconds=round(self.lag_seconds, 3), drained=drained)
            elif self.receiver is not None and deadline is not None and deadline <= now:
                self.receiver.read(
                    DATAGRAMS_PER_ITERATION
                )  # no node is late for a pause of the reader
            for signal in self.rights.advance(now):
                self._on_signal(signal)
            self.routine.advance()
            self.engine.advance()
            deadline = self.engine.next_deadline()
            loop_t = asyncio.get_running_loop().time()
            interval = min(tick, BACKLOG_SECONDS) if self.routine else tick
            pause = next_multiple(loop_t, interval) - loop_t
            if deadline is not None:
                pause = min(pause, max(0.001, deadline - self.clock.monotonic()))
            # Counted from before the engine's work: nothing is read during it, so long work is a
            # stall like any other.
            expected = now + pause
            await asyncio.sleep(pause)

    async def _follow_ledger(self) -> None:
        """Wake everything that waits for changes of the ledger."""
        while True:
            if await self.ledger.changed(1.0):
                self.routes.news.set()
            self.leader.wake.set()
            try:
                await self.order_board.refresh()
                await self.controls.read()
            except LedgerError as error:
                log.warning("ledger_unreachable", error=str(error))

    async def _keep_presence(self) -> None:
        while True:
            try:
                await self.presence.check(self.lag_seconds)
                await self.health.read_services()
            except LedgerError as error:
                log.warning("ledger_unreachable", error=str(error))
            await asyncio.sleep(PRESENCE_SECONDS)

    # --- the state of this process ---

    async def status(self) -> SiteStatus:
        """Return what `outrider status --json` shows."""
        status = await self._site.status(self.warnings())
        refused = self.routes.refused
        if self.receiver is not None:
            refused = self.receiver.refused + refused + self.rights.refused
        return replace(
            status,
            heartbeats=self.receiver.received if self.receiver else 0,
            refused=dict(refused),
            signals=dict(self.engine.signals),
            lag_seconds=round(self.lag_seconds, 4),
            stalls=self.stalls,
        )

    def warnings(self) -> list[SiteWarning]:
        """Return problems of this process that an operator should know before anything fails."""
        found = []
        since = self.clock.monotonic() - FORGED_SECONDS
        if self.receiver is not None and self.receiver.forged_t > since:
            found.append(SiteWarning(WarningKind.WRONG_SIGNATURE))
        if self.receiver is not None and self.receiver.shared_t > since:
            found.append(SiteWarning(WarningKind.SHARED_CREDENTIAL))
        details: dict[WarningKind, Iterable[object]] = {
            WarningKind.LEDGER_UNWRITABLE: [self.engine.ledger_error],
            WarningKind.SIGNALS_UNSAVED: [self.store.error],
            WarningKind.COMMANDS_UNSAVED: [self.commands.error],
            WarningKind.HISTORY_UNSAVED: [self.history.error],
            WarningKind.CANNOT_LEAD: [self.leader.refusal],
            WarningKind.LEDGER_UNSAFE: self.ledger.warnings(),
            WarningKind.PROMETHEUS: self.prometheus.warnings() if self.prometheus else [],
            WarningKind.FLEET_FILE: self.follower.warnings() if self.follower else [],
            WarningKind.OVERLOAD: self.routine.warnings(),
            WarningKind.SENSORS: self.sensors.warnings(),
            WarningKind.JOURNAL_RETENTION: self.retention.warnings(),
            WarningKind.INTERNAL_ERRORS: [self.engine.errors + self.leader.errors],
            WarningKind.JOURNAL_UNSAVED: [self.journal.signals.error, self.journal.decisions.error],
        }
        for kind, values in details.items():
            found += [SiteWarning(kind, detail=str(value)) for value in values if value]
        return found

    def _readings(self) -> Iterable[Reading]:
        """Yield all numbers for `/metrics`; only the certificate's files are read."""
        yield "outrider_witness_leader", (), float(self.leader.leading)
        yield "outrider_witness_lag_seconds", (), self.lag_seconds
        yield "outrider_witness_signals_kept", (), float(self.store.signals)
        yield "outrider_witness_signals_shed_total", (), float(self.routine.shed)
        yield "outrider_witness_votes_unwritable", (), float(bool(self.engine.ledger_error))
        yield "outrider_witness_writes_set_aside_total", (), float(self.engine.set_aside)
        for kind, count in self.engine.signals.items():
            yield "outrider_signals_total", (kind,), float(count)
        if self.receiver is not None:
            beats = ignored_heartbeats(self._unused_signal_counts)
            beats["good"] = self.receiver.received - sum(beats.values())
            beats["forged"] = self.receiver.refused["signature"]
            for result, count in beats.items():
                yield "outrider_heartbeats_total", (result,), float(count)
        for verdict, count in self.engine.verdicts.items():
            yield "outrider_votes_total", (verdict,), float(count)
        yield from self.leader.counts.readings()
        yield from self._site.readings()
        yield from certificate_metrics("witness", self.tls)


def _member(config: Config, name: str) -> Member:
    section = config.get(WitnessSection)
    member = section.member(name)
    if member is None:
        known = ", ".join(member.name for member in section.members) or "none"
        raise InputError(
            f"unknown witness {name!r} (configured: {known})",
            file=str(config.path or ""),
            key="witness.members",
        )
    return member


def _clusters_of_teams(config: Config) -> tuple[KubernetesTarget, ...]:
    """Return where to look for pods if teams have namespaces. Raises InputError."""
    wanted = {name for team in config.get(SecuritySection).teams for name in team.namespaces}
    clusters = config.get(AlertsConfig).kubernetes if wanted else ()
    if unknown := wanted.difference(*(cluster.namespaces for cluster in clusters)):
        reason = f"namespace {min(unknown)!r} is not one of [[alerts.kubernetes]]"
        raise InputError(reason, file=str(config.path or ""), key="security.teams")
    return clusters


def run_witness(config: Config, name: str) -> None:
    """Run a witness as a process until SIGTERM or SIGINT.

    Raises:
        OutriderError: it cannot start.
    """
    config.get(LedgerSection).require_folder()
    witness = Witness(config, name)
    # Each agent holds a long poll open; the usual soft limit of 1,024 files is too low.
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    # With Python's defaults, thousands of new incidents cause one full collection after another.
    gc.freeze()
    gc.set_threshold(50_000, 20, 10)
    # The ledger's thread waits this long for a busy event loop after each statement; default: 5 ms.
    sys.setswitchinterval(0.0005)

    async def main() -> None:
        task = asyncio.current_task()
        assert task is not None
        for number in (signals.SIGTERM, signals.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        with contextlib.suppress(asyncio.CancelledError):
            try:
                await witness.run()
            except* LedgerReplacedError as errors:
                raise errors.exceptions[0] from None

    asyncio.run(main())
