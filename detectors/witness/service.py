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
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable
from pathlib import Path
from typing import Any

import structlog
from aiohttp import web
from msgspec.structs import replace

from detectors.core.cluster.state import ENDED_SECONDS
from detectors.core.leader.council import Council
from detectors.core.leader.modes import mode_of
from detectors.core.rules.hosts.heartbeats import ignored_heartbeats
from detectors.core.witness.engine import Engine
from detectors.ledger import make_ledger
from detectors.ledger.incident_record import read_records
from detectors.ledger.protocol import (
    Control,
    Ledger,
    LedgerError,
    LedgerReplacedError,
    StoredIncident,
)
from detectors.ledger.views import (
    CouncilView,
    JobStatus,
    OutOfService,
    SiteStatus,
    TrainingTotals,
    WitnessStatus,
    read_leader_state,
    read_view,
)
from detectors.witness.api import (
    agents,
    coverage,
    enrollment,
    job_states,
    operators,
    pod_jobs,
    reports,
    teams,
    trial_heartbeats,
)
from detectors.witness.api.agent_protocol import AgentConnections
from detectors.witness.api.server import Access, HttpRoutes, Role, answer, serve
from detectors.witness.engine_runner import Announce, EngineRunner
from detectors.witness.fleet_follower import FleetFollower
from detectors.witness.history.leader_history import HEALTH_PATH
from detectors.witness.history.recorder import HistoryRecorder
from detectors.witness.intake.heartbeat_receiver import DATAGRAMS_PER_ITERATION, HeartbeatReceiver
from detectors.witness.intake.node_rights import NodeRights
from detectors.witness.intake.routine_queue import RoutineQueue
from detectors.witness.intake.scheduler_stops import SchedulerStops
from detectors.witness.leading.leader import Leader
from detectors.witness.local_state.acknowledged import AcknowledgedStore
from detectors.witness.local_state.engine_memory_files import EngineMemoryFiles
from detectors.witness.local_state.journal import Journal
from detectors.witness.local_state.journal_retention import JournalRetention
from detectors.witness.local_state.kept_commands import KeptCommands
from detectors.witness.local_state.state_folder import mark_format
from detectors.witness.operator_input import (
    ACCEPTED,
    MOVED,
    PLANNED,
    RELEASED,
    RELEASED_SECONDS,
    REVOKED,
    begin_if_due,
)
from detectors.witness.order_board import OrderBoard
from detectors.witness.sources.bmc_sensors import BmcSensors
from detectors.witness.sources.node_probes import NodeProbes
from detectors.witness.sources.power import PowerProbes
from detectors.witness.sources.prometheus_watch import PrometheusWatch
from detectors.witness.status.alert_states import NOTIFY, concerns_site, urgent_alerts
from detectors.witness.status.health import DirectPath, ServiceFacts, judge_health
from detectors.witness.status.metrics import (
    Metrics,
    Reading,
    Records,
    coverage_readings,
    fleet_state,
    health_readings,
    heartbeat_ages,
    job_state,
    listed_job_states,
    open_incidents,
    undelivered_alerts,
)
from detectors.witness.status.node_states import Incident, NodeStates
from detectors.witness.status.recent_state import RecentState
from detectors.witness.status.service_reports import ServiceReport, ServiceReporter, read_reports
from outrider import __version__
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
from outrider.config.site import Config, SiteSection, site_policy
from outrider.config.targets import KubernetesTarget
from outrider.config.witness import Member, WitnessSection
from outrider.incidents import CONFIRMED, OPEN
from outrider.model.coverage import COLLECTOR_REPORT, Coverage
from outrider.model.fleet import Fleet
from outrider.model.fleet_change import FleetChange
from outrider.model.site_health import SiteHealth
from outrider.model.site_warnings import SiteWarning, WarningKind
from outrider.protocol.credentials import GENERATION_MAX, NodeKeys
from outrider.protocol.restart_summaries import RANKS
from outrider.protocol.step_summaries import STEPS
from outrider.protocol.wire import Heartbeat
from outrider.signals import Signal, SignalData

log = structlog.get_logger()
#: Time between two turns of work on routine signals that wait, seconds.
BACKLOG_SECONDS = 0.02
#: How often a witness renews its presence and checks that of the others, seconds.
PRESENCE_SECONDS = 1.0
#: No more of the time between two checks counts against another witness, seconds. In the rest this
#: one was stalled, and so were those on the same machine.
PRESENCE_GAP_SECONDS = 2.0
#: After its own start a witness calls no other down for this long: they start together.
GRACE_SECONDS = 10.0
#: A witness that is down for less is being restarted or upgraded, seconds.
RESTART_SECONDS = 15.0
#: How long a heartbeat with a wrong signature causes a warning, seconds. A node sends one each
#: second, so the warning of a stray datagram soon disappears.
FORGED_SECONDS = 60.0
#: How often the jobs that are down are read for their accounts, seconds.
OUTAGE_REFRESH_SECONDS = 20.0
#: Sections that a witness does not read, or follows while it runs.
_NEED_NO_RESTART = ("fleet", "collectors", "snapshots")
#: Open incidents in `status`.
STATUS_INCIDENTS_MAX = 50


class Witness:
    """One witness.

    Attributes:
        lag_seconds: how late the last tick was; `stalls`: how often that was a stall.
        peers: witness -> whether it is up.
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
        self._keys, _ = security.shared_by_nodes()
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
        self._unused_signals = engine.cluster.counted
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
            lambda state, fence: Council(self._fleet, policy, self.names, state, fence=fence),
            ledger_section.lease_seconds,
            fleet,
            agent.heartbeat_seconds,
            policy,
        )
        self.recent_state = RecentState(fleet, self.clock, engine.cluster)
        self._cluster = engine.cluster
        self._scheduler_stops = SchedulerStops()
        self.engine.on_dropped = self._drop_job
        self.history = HistoryRecorder(
            self.recent_state, self.clock, kept.with_name("history"), self.section.history_days
        )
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
        self._clusters = _clusters_of_teams(config)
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
        self.order_board = OrderBoard(self.ledger)
        self.receiver: HeartbeatReceiver | None = None
        self.tls: ReloadingContext | None = None
        self.lag_seconds = 0.0
        self.stalls = 0
        self.peers: dict[str, bool] = {}
        self._fleet = fleet
        self.follower: FleetFollower | None = None
        if config.path is not None:
            self.follower = FleetFollower(config.path, engine.cluster, self._set_fleet)
        self._policy = policy
        self._services = ServiceFacts()
        self._unreached = config.get(AlertsConfig).unreached_severities()
        self._reports: dict[str, ServiceReport] = {}
        self._direct_path = DirectPath(config.get(AlertsConfig), counts_notify=bool(policy.notify))
        self._reporter = ServiceReporter(
            f"witness {name}", config, config.sections.keys() - _NEED_NO_RESTART, self.ledger
        )
        self._maintenance: dict[str, Control] = {}
        self._jobs_read = 0
        self._down_jobs_due = float("-inf")
        #: Number of the newest entry about a released node that was read.
        self._has_read_controls = False
        self._released_read = 0
        self._accepted_read = 0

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
                if self._clusters:
                    group.create_task(
                        teams.follow_namespaces(self.routes.namespaces, self._clusters)
                    )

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
            await self._read_controls()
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
            self._keys,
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
        self.routes.add("GET", HEALTH_PATH, self._health_page, Role.VIEWER)
        reports.add_routes(self.routes)
        coverage.add_route(self.routes)
        pod_jobs.add_route(self.routes, self.routes.config.get(AlertsConfig).kubernetes)
        job_states.add_route(self.routes, self.routes.config.get(AlertsConfig).targets)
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
                await self._read_controls()
            except LedgerError as error:
                log.warning("ledger_unreachable", error=str(error))

    async def _read_controls(self) -> None:
        """Write which jobs are over; read jobs and maintenance windows from the ledger."""
        now = self.clock.monotonic()
        early_seconds = OUTAGE_REFRESH_SECONDS - 1.0 if self.history.undecided else 0.0
        if now >= self._down_jobs_due - early_seconds:
            council = read_leader_state((await self.ledger.leader_state()).council)
            self.history.down_jobs = council.awaited(now)
            self.history.finished_jobs = council.finished_jobs()
            self.recent_state.pass_on_names(self.history.finished_jobs)
            self.history.follow(council.predecessors())
            self._follow_ends(council, now)
            self._scheduler_stops.began_t = {key: job.began_t for key, job in council.jobs.items()}
            self._down_jobs_due = now + OUTAGE_REFRESH_SECONDS
            self.history.coverage.add(self.coverage.summary(council), self.clock.wall())
        self._end_expired_jobs()
        maintenance = {}
        revoked = {}
        assigned: dict[str, set[str]] = {}
        controls = await self.ledger.controls(self._jobs_read)
        is_first = not self._has_read_controls
        self._has_read_controls = True
        for control in controls:
            if control.kind == "maintenance" and control.origin.what != "fault":
                maintenance[control.key] = control
            elif control.kind == PLANNED and self.leader.leading:
                await begin_if_due(self.ledger, control)
            elif control.kind == MOVED:
                job = control.key.rpartition("/")[0]
                assigned.setdefault(job, set()).update(control.origin.nodes or ())
            elif control.kind == REVOKED:
                revoked[control.key] = _generation(control)
            elif control.kind == "job":
                self._jobs_read = max(self._jobs_read, control.number)
                if over := self.engine.read_entry(control, self.recent_state.is_running):
                    self._forget_job(over, Announce.NOTHING)
            elif control.kind == ACCEPTED and control.number > self._accepted_read:
                self._accepted_read = control.number
                self.engine.observe(replace(read_view(Signal, control.body), t=now))
            elif control.kind == RELEASED and control.number > self._released_read:
                self._released_read = control.number
                # A witness that has just started reads it late, and must keep what came since.
                age_seconds = RELEASED_SECONDS - (control.seconds_left or 0.0)
                self._observe_maintenance(control, "off", age_seconds if is_first else 0.0)
        for signal in self._scheduler_stops.signals(controls, now, self.clock.wall()):
            self._on_signal(signal)
        self.coverage.maintained = self._scheduler_stops.maintained
        # A job that was submitted again has another id, and gets the spares of its name.
        self.rights.assigned = {
            key: assigned.get(key, assigned[job.job])
            for key, job in self.engine.jobs.items()
            if job.job in assigned
        }
        if self.node_keys is not None:
            self.node_keys.set_revoked(revoked)
        for key in maintenance.keys() ^ self._maintenance.keys():
            control = maintenance.get(key) or self._maintenance[key]
            self._observe_maintenance(control, "on" if key in maintenance else "off")
        self._maintenance = maintenance
        self._reports = read_reports(controls)
        await self.commands.save(controls)

    def _observe_maintenance(self, control: Control, value: str, age_seconds: float = 0.0) -> None:
        """Report to the engine that a node or job is being maintained, or no longer is."""
        is_job = control.origin.what == "job"
        now = self.clock.monotonic()
        self.engine.observe(
            Signal(
                t=now,
                kind="maintenance",
                value=value,
                data={"observed_s": now - age_seconds} if age_seconds else {},
                source="operator",
                job=control.key if is_job else None,
                node=None if is_job else control.key,
            )
        )

    def _follow_ends(self, council: CouncilView, now: float) -> None:
        """Tell the rules which jobs are over. Exits get lost, and do not show who is wanted back.

        A job whose ranks have died stays for a while: the fault that killed them may yet be heard.
        """
        jobs = self._cluster.jobs
        ended = {
            key
            for key, record in council.jobs.items()
            if record.is_inactive and (seen := jobs.get(key)) and not seen.has_ended_well
            if seen.outcome != "dead" or seen.is_inactive or now > seen.ended_t + ENDED_SECONDS
            if (seen.epoch, seen.attempt) == (record.epoch, record.attempt)
        }
        if ended != {key for key, seen in jobs.items() if seen.is_inactive}:
            data = {"jobs": sorted(ended)}
            self.engine.observe(Signal(t=now, kind="ended_jobs", source="witness", data=data))

    def _end_expired_jobs(self) -> None:
        recent = self.recent_state
        for job in self.leader.expired_jobs(recent.has_vanished):
            seen = self._cluster.jobs.get(job.key)
            if seen and (seen.incarnation == job.incarnation or not recent.is_running(job.key)):
                is_certain = seen.has_no_ranks or job.is_inactive
                self._forget_job(job.key, Announce.END if is_certain else Announce.SILENCE)

    def _forget_job(self, job: str, announce: Announce) -> None:
        self.engine.forget_job(job, announce)
        self.recent_state.note_over(job)
        self.leader.forget_job(job)
        self.rights.forget_job(job)

    def _drop_job(self, job: str) -> None:
        self.recent_state.drop(job)
        self.leader.forget_job(job)
        self.rights.forget_job(job)

    async def _keep_presence(self) -> None:
        """Renew this witness's presence, and report to the engine which witnesses are up."""
        checked_t = self.clock.monotonic()
        awake_seconds = 0.0
        down_since: dict[str, float] = {}
        while True:
            now = self.clock.monotonic()
            awake_seconds += min(now - checked_t, PRESENCE_GAP_SECONDS)
            checked_t = now
            try:
                await self.ledger.acquire(f"witness:{self.name}", self.holder)
                for name in self.names:
                    is_up = (
                        name == self.name or await self.ledger.holder(f"witness:{name}") is not None
                    )
                    if not is_up and name not in self.peers and awake_seconds < GRACE_SECONDS:
                        continue  # it may be starting, too
                    self.peers[name] = is_up
                    if is_up:
                        down_since.pop(name, None)
                    elif (
                        awake_seconds - down_since.setdefault(name, awake_seconds) < RESTART_SECONDS
                    ):
                        continue  # operators need not know of a restart
                    data: SignalData = {"up": is_up}
                    if name == self.name:
                        data["lag_s"] = self.lag_seconds
                    self.engine.observe(
                        Signal(t=self.clock.monotonic(), kind="witness", witness=name, data=data)
                    )
                await self._read_services()
            except LedgerError as error:
                log.warning("ledger_unreachable", error=str(error))
            await asyncio.sleep(PRESENCE_SECONDS)

    async def _read_services(self) -> None:
        self._services = ServiceFacts(
            witnesses={name: self.peers.get(name, name == self.name) for name in self.names},
            has_leader=await self.ledger.holder("leader") is not None,
            has_deliverer=await self.ledger.holder("deliverer") is not None,
            reports=self._reports,
            unreached_severities=self._unreached,
        )
        now = self.clock.monotonic()
        self._direct_path.follow(self._services, now)
        self.leader.awaits_deliverer = self._direct_path.awaits_deliverer(now)

    # --- status ---

    async def _health_page(self, _request: web.Request) -> web.Response:
        return answer(await self._own_health())

    async def _own_health(
        self, coverage: Coverage | None = None, jobs: dict[str, JobStatus] | None = None
    ) -> SiteHealth:
        """Return this witness's verdict. A follower's stands in while no leader answers."""
        await self._read_services()
        council, records = self.leader.known() or (
            read_leader_state((await self.ledger.leader_state()).council),
            read_records(await self.ledger.incidents()),
        )
        jobs = self._job_statuses(council) if jobs is None else jobs
        return self._health(coverage or self.coverage.summary(council), jobs, records)

    def _health(
        self, coverage: Coverage, jobs: dict[str, JobStatus], records: Records
    ) -> SiteHealth:
        notable = [
            record
            for record in records.values()
            if record.state in CONFIRMED and record.response in NOTIFY
        ]
        own = (record.details for record in notable if not concerns_site(record))
        failed = {key for details in own for key in details.job_keys or details.jobs or ()}
        others = [job for job in jobs.values() if job.key not in failed]
        notable = list(filter(concerns_site, notable))
        alerts = (alert for record in notable for alert in urgent_alerts(record))
        return judge_health(self._services, coverage, others, len(notable), alerts)

    def _job_statuses(self, council: CouncilView) -> dict[str, JobStatus]:
        return council.with_conditions(
            self.history.job_states(), self.clock.monotonic(), self.clock.wall()
        )

    def _with_mode(self, job: JobStatus) -> JobStatus:
        mode = mode_of(self._policy, "", [job])
        return job if mode == self._policy.mode else replace(job, mode=mode)

    async def status(self) -> SiteStatus:
        """Return what `outrider status --json` shows."""
        incidents = await self.ledger.incidents()
        controls = await self.ledger.controls()
        still_open = [incident for incident in incidents if incident.state in OPEN]
        leader = await self.ledger.holder("leader")
        council = read_leader_state((await self.ledger.leader_state()).council)
        jobs = await self.routes.leader_history.job_statuses(council)
        states = self._node_states((incident.view() for incident in still_open), council)
        refused = self.routes.refused
        if self.receiver is not None:
            refused = self.receiver.refused + refused + self.rights.refused
        warnings = [*self.warnings(leader), *_disabled_targets(controls)]
        watched = self.coverage.summary(council)
        return SiteStatus(
            site=self.config.get(SiteSection).name,
            mode=self._policy.mode,
            witness=self.name,
            version=__version__,
            leader=leader.rpartition("-")[0] if leader else None,
            term=self.leader.term,
            deliverer=await self.ledger.holder("deliverer") is not None,
            witnesses={name: WitnessStatus(up=self.peers.get(name)) for name in self.names},
            warnings=[warning.text for warning in warnings],
            warning_details=warnings,
            nodes=len(self._fleet.nodes),
            coverage=watched,
            spares=states.free_spares(),
            jobs={label: self._with_mode(job) for label, job in jobs.items()},
            other_jobs=council.jobs_without_ranks(),
            training=TrainingTotals.of(jobs.values()),
            incidents=dict(Counter(incident.state for incident in incidents)),
            open=[
                operators.with_approval(incident, self._policy)
                for incident in still_open[:STATUS_INCIDENTS_MAX]
            ],
            paused=any(control.kind == "pause" for control in controls),
            pause=operators.pause_of(controls),
            maintenance=[control.key for control in controls if control.kind == "maintenance"],
            out_of_service=_out_of_service(council, incidents),
            node_states=council.node_statuses(),
            heartbeats=self.receiver.received if self.receiver else 0,
            refused=dict(refused),
            signals=dict(self.engine.signals),
            lag_seconds=round(self.lag_seconds, 4),
            stalls=self.stalls,
            health=await self.routes.leader_history.leaders_health()
            or await self._own_health(watched, jobs),
            planned_maintenance={
                control.key: control.origin.wall or ""
                for control in controls
                if control.kind == PLANNED
            },
        )

    def warnings(self, leader: str | None) -> list[SiteWarning]:
        """Return problems that an operator should know before anything fails."""
        is_accepted = self.section.shared_vantage_ok
        shared = WarningKind.ACCEPTED_VANTAGE if is_accepted else WarningKind.SHARED_VANTAGE
        found = [
            SiteWarning(shared, ", ".join(names), vantage)
            for vantage, names in self.section.shared_vantages().items()
        ]
        if leader is None:
            found.append(SiteWarning(WarningKind.NO_LEADER))
        down = (name for name in self.names if self.peers.get(name) is False)
        found += [SiteWarning(WarningKind.WITNESS_DOWN, name) for name in down]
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
        for kind, count in self.engine.signals.items():
            yield "outrider_signals_total", (kind,), float(count)
        if self.receiver is not None:
            beats = ignored_heartbeats(self._unused_signals)
            beats["good"] = self.receiver.received - sum(beats.values())
            beats["forged"] = self.receiver.refused["signature"]
            for result, count in beats.items():
                yield "outrider_heartbeats_total", (result,), float(count)
        for verdict, count in self.engine.verdicts.items():
            yield "outrider_votes_total", (verdict,), float(count)
        yield from self.leader.counts.readings()
        yield from self._site_readings()
        yield from certificate_metrics("witness", self.tls)

    def _site_readings(self) -> Iterable[Reading]:
        """Yield the state of nodes and jobs, if this witness leads."""
        if (known := self.leader.known()) is None:
            return
        council, records = known
        now = self.clock.monotonic()
        jobs = self._job_statuses(council)
        watched = self.coverage.summary(council)
        yield from health_readings(self._health(watched, jobs, records))
        yield from undelivered_alerts(
            records,
            self._fleet,
            self.config.get(AlertsConfig),
            lambda alert: self._direct_path.delivers(alert, now),
            self.clock.wall(),
        )
        yield from open_incidents(records, self._fleet)
        yield from fleet_state(
            self._fleet, self._node_states(records.values(), council), council, now
        )
        yield from coverage_readings(watched)
        yield from job_state(jobs, self.recent_state, records)
        yield from listed_job_states(council.jobs_without_ranks(), jobs.keys())
        yield from heartbeat_ages(self.recent_state)

    def _node_states(self, incidents: Iterable[Incident], council: CouncilView) -> NodeStates:
        recent = self.recent_state
        return NodeStates(
            self._fleet,
            incidents,
            council,
            recent.heard,
            recent.now(),
            recent.busy_spares(council.conditions),
            recent.agentless,
        )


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


def _generation(control: Control) -> int:
    """Return the newest credential that a revocation refuses; all, if it is not readable."""
    generation = control.origin.generation
    return generation if isinstance(generation, int) else GENERATION_MAX


def _out_of_service(council: CouncilView, recent: list[StoredIncident]) -> dict[str, OutOfService]:
    """Return the quarantined and drained nodes. Only incidents among `recent` are described."""
    quarantined = {node: row.incident for node, row in council.nodes.items() if row.is_removed}
    causes = {name: OutOfService(incident=name) for name in quarantined.values()}
    causes |= {
        record.incident: read_view(OutOfService, record.json)
        for record in recent
        if record.incident in causes
    }
    return {node: causes[name] for node, name in sorted(quarantined.items())}


def _disabled_targets(controls: list[Control]) -> list[SiteWarning]:
    """Return a warning for each target that the deliverer disabled."""
    return [
        SiteWarning(WarningKind.TARGET_DISABLED, control.key)
        for control in controls
        if control.kind == "target_gone"
    ]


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
