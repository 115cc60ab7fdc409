"""The agent process: assembles its parts and runs them until SIGTERM."""

import datetime
import json
import socket
import sys
import traceback
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from collectors.agent.base.loop import EventLoop
from collectors.agent.base.metrics import MetricFamily, MetricsExposition, metric_family
from collectors.agent.base.metrics_server import MetricsServer
from collectors.agent.base.slots import NodeSlots
from collectors.agent.base.state import Folders, boot_id, lower_oom_score, next_start
from collectors.agent.collector_reports import CollectorReports
from collectors.agent.copies.partner import PartnerCopies, PartnerSettings
from collectors.agent.inventory_reports import InventoryReports
from collectors.agent.jobs.job_metrics import JobMetrics
from collectors.agent.jobs.job_secrets import JobSecrets
from collectors.agent.jobs.local_socket import LocalSocketServer
from collectors.agent.jobs.outside_view import READ_SECONDS, OutsideView
from collectors.agent.jobs.rank_stacks import StackSampler
from collectors.agent.jobs.ranks import RankManager
from collectors.agent.supervisor import Supervisor
from collectors.agent.uplink.heartbeats import (
    HeartbeatSender,
    HeartbeatSocket,
    heartbeat_addresses,
)
from collectors.agent.uplink.launcher_keys import LauncherKeys
from collectors.agent.uplink.order_filter import OrderFilter
from collectors.agent.uplink.outgoing import OutgoingSignals
from collectors.agent.uplink.pod_jobs import PodJobLookup
from collectors.agent.uplink.spool import CHECK_SECONDS, Spool
from collectors.agent.uplink.transport import WitnessLink
from collectors.runtime.discovery import DiscoveredCollectors, make_context
from collectors.runtime.memory import release_free_memory
from collectors.runtime.tenants import for_site, node_tenant, site_tenant
from collectors.runtime.types import FoundRank, RankUpdate
from outrider import __version__
from outrider.base.errors import InputError
from outrider.base.rank_environment import is_user_id
from outrider.config.agent import AgentSection
from outrider.config.collectors import CollectorsSection
from outrider.config.fleet import FleetSection
from outrider.config.security import SecuritySection
from outrider.config.site import Config, SiteSection, site_policy, site_timeouts
from outrider.config.witness import WitnessSection
from outrider.metrics import METRICS
from outrider.model.job_keys import JobUser, given_id, job_key, own_id
from outrider.protocol.credentials import AgentCredential
from outrider.protocol.probes import Prober, address_family
from outrider.protocol.wire import Order
from outrider.signals import Signal
lazy from outrider.base.system.tls import ReloadingContext, certificate_metrics, server_context

#: Where the agent listens if `[fleet]` gives no address for the node.
LOOPBACK = "127.0.0.1"
BUILD = {"version": __version__, "component": "agent"}


#: How often the process for copies is looked after, memory is freed, and files are saved.
UPKEEP_SECONDS = 5.0


class AgentLog:
    """Log on standard error: one JSON object per line, with `fields` on each. Never raises.

    The witness's logging package would cost 12 MB of memory on every node.
    """

    def __init__(self, **fields: Any) -> None:
        self._fields = fields

    def info(self, event: str, **fields: Any) -> None:
        """Log an event that an operator may want to find later."""
        self._write("info", event, fields)

    def warning(self, event: str, **fields: Any) -> None:
        """Log a problem that the agent has handled."""
        self._write("warning", event, fields)

    def failure(self, event: str, error: BaseException, **fields: Any) -> None:
        """Log an exception and where it was raised."""
        frame = traceback.extract_tb(error.__traceback__)[-1:]
        where = f"{frame[0].filename.rpartition('/')[2]}:{frame[0].lineno}" if frame else ""
        self._write("error", event, {"error": repr(error)[:500], "where": where, **fields})

    def _write(self, level: str, event: str, fields: Mapping[str, object]) -> None:
        now = datetime.datetime.now(datetime.UTC).isoformat(timespec="milliseconds")
        line = {"time": now, "level": level, "event": event, **self._fields, **fields}
        try:
            print(json.dumps(line, default=str), file=sys.stderr, flush=True)
        except OSError, ValueError:
            return


class Agent:
    """One node's agent.

    Args:
        config: the whole configuration file.
        node: which node of `[fleet]` this is.
        found: the collectors to run.
        fork_server: the agent's end of the fork server's socket.

    Raises:
        InputError: a setting, port, folder or secret cannot be used.
    """

    def __init__(
        self, config: Config, node: str, found: DiscoveredCollectors, fork_server: socket.socket
    ) -> None:
        self.section = config.get(AgentSection)
        members = config.get(WitnessSection).members
        if not members:
            raise InputError("names no witness", key="witness.members")
        security = config.get(SecuritySection)
        credential = security.agent_credential(node)
        self.node = node
        self.address = _node_address(config.get(FleetSection), node)
        self.log = AgentLog(node=node)
        self.loop = EventLoop(self._on_failure)
        self.exposition = MetricsExposition(
            self.section.metrics_seconds, shows_jobs=security.has_metrics_token
        )
        self._tls = _metrics_tls(self.section, self.log)
        self._metrics = _metrics_server(
            self.exposition, self.section, self.address, security, self._tls
        )
        self._port = HeartbeatSocket(self.address, self.section.udp_port)
        self._witness_addresses = heartbeat_addresses(members, address_family(self.address))
        self.folders = Folders(self.section, node)
        self.boot = boot_id()
        self.start = next_start(self.folders.state)
        self._build(config, credential)
        self.supervisor = Supervisor(
            self.loop,
            fork_server,
            found,
            make_context(config, node, self.boot, self.folders.collectors),
            self._on_collector_signal,
        )
        self.outside = OutsideView(
            self.loop,
            node,
            self.supervisor.states,
            self._send_with_user,
            config.get(CollectorsSection).interval_seconds,
        )
        self._found_ranks: list[FoundRank] = []
        self._witnesses_lost = 0
        self.supervisor.on_ranks = self._on_ranks_found
        self.supervisor.on_pods = self._on_pods_found
        self.reports = CollectorReports(
            node, self.supervisor.states, self.spool.add, self.server.users
        )
        self.inventory = InventoryReports(node, self.boot, self.supervisor.states, self.spool.add)
        self.exposition.sources.append(self.supervisor.families)

    def _build(self, config: Config, credential: AgentCredential) -> None:
        members = config.get(WitnessSection).members
        section = self.section
        clock = self.loop.clock
        policy = site_policy(config)
        self.spool = Spool(
            self.folders.state / "spool",
            tuple(member.name for member in members),
            node=self.node,
            boot=self.boot,
            start=self.start,
            bytes_max=section.spool_bytes_max,
        )
        self.links = [
            WitnessLink(
                node=self.node,
                boot=self.boot,
                member=member,
                token=credential.token,
                spool=self.spool,
                wait_seconds=section.order_wait_seconds,
                on_orders=self._on_orders,
                on_lost=lambda: self.loop.post(self._on_witness_lost),
                log=self.log,
            )
            for member in members
        ]
        self.outgoing = OutgoingSignals(
            lambda signal: self.spool.add(signal, wake=False),
            policy.gpu_slow_ratio,
        )
        self.heartbeats = HeartbeatSender(
            self._port,
            self._witness_addresses,
            credential,
            (self.node, self.boot, self.start),
            self._lag,
            clock.monotonic,
        )
        self.order_filter = OrderFilter(self.folders.run / "orders.json")
        self.prober = Prober(self.loop, self.address, section.probe_seconds)
        self._secrets = JobSecrets()
        self.jobs = JobMetrics(self.node, clock.monotonic)
        nodes = config.get(FleetSection).nodes
        addresses = {
            entry.node: section.copies_address(entry.node) or entry.address for entry in nodes
        }
        self.partner = PartnerCopies(
            PartnerSettings(
                address=section.copies_address(self.node) or self.address,
                port=section.copies_port,
                keys=credential.keys,
                slots=str(self.folders.slots),
                folder=str(self.folders.slots.with_name("partner")),
                bytes_per_second=section.copies_bytes_per_second,
                credential=credential.own,
                bytes_max=section.copies_bytes_max,
                budget_bytes=section.copies_budget_bytes,
                partners=section.copies_partners,
                rack=next((entry.rack or "" for entry in nodes if entry.node == self.node), ""),
                members=members if credential.own is not None else (),
            ),
            addresses.get,
        )
        self.launcher_keys = LauncherKeys(credential, members, clock.monotonic)
        self._pods = PodJobLookup(self.node, credential.token, members)
        self.ranks = RankManager(
            loop=self.loop,
            node=self.node,
            boot=self.boot,
            table=NodeSlots(
                self.folders.slots,
                self.boot,
                section.copies_bytes_max,
                budget_bytes=section.copies_budget_bytes,
                partner_folder=self.partner.folder,
            ),
            emit=self._on_rank_signal,
            step_seconds=section.step_signal_seconds,
            launchers=lambda: self.server.connected("launcher"),
            partner=self.partner,
            on_change=self._update_collectors,
            reruns=policy.reruns_steps,
            has_process=self._has_process,
            kept_seconds=policy.wait_seconds + policy.init_seconds,
        )
        self.server = LocalSocketServer(
            self.loop,
            self.folders.socket,
            self.node,
            section.users,
            self.ranks,
            acts=config.get(SiteSection).mode == "act",
            timeouts=lambda job, uid, owner: site_timeouts(config, job, uid, owner),
            secrets=lambda tenant, job: self.launcher_keys.secrets(site_tenant(tenant), job),
        )
        self.stacks = StackSampler(self.loop, self.node, self._on_rank_signal)
        self.exposition.sources += [self._families, self.jobs.families]

    def run(self) -> None:
        """Run until SIGTERM or SIGINT. The ranks' memory files stay for the next agent."""
        self.loop.stop_on_signals()
        lower_oom_score()
        self.ranks.adopt()
        self.launcher_keys.keep_current()
        self.spool.start()
        self.loop.before_waiting = self._send_new
        self.loop.every(CHECK_SECONDS, self.spool.check)
        for link in self.links:
            link.start()
        if self._metrics is not None:
            self._metrics.start(self.loop)
        self.supervisor.start()
        self.loop.watch(self._port, self._port.answer)
        self.loop.every(self.section.heartbeat_seconds, self.heartbeats.send)
        self.loop.every(CHECK_SECONDS, lambda: self.reports.check(self.loop.clock.monotonic()))
        self.loop.every(READ_SECONDS, self.outside.check)
        self.loop.every(self.section.page_seconds, self.ranks.poll)
        for task in (
            self.partner.keep_running,
            self.ranks.copies.free_unneeded,
            self.ranks.table.reclaim,
            self.folders.save,
            lambda: self.inventory.check(self.loop.clock.monotonic()),
            lambda: self._secrets.expire(self.loop.clock.monotonic()),
            self.launcher_keys.keep_current,
        ):
            self.loop.every(UPKEEP_SECONDS, task)
        self.loop.call_later(UPKEEP_SECONDS, release_free_memory)  # of the start
        self.log.info("agent started", boot=self.boot, start=self.start, udp_port=self._port.port)
        self.loop.run()
        self._close()

    def _close(self) -> None:
        self.heartbeats.send(is_last=True)
        self.log.info("agent ends")
        self.outgoing.close(self.loop.clock.monotonic())
        self.spool.wake_senders()
        self.spool.check()
        for link in self.links:
            link.stop()
        self.supervisor.close()
        self.partner.close()
        self.server.close()
        if self._metrics is not None:
            self._metrics.close(self.loop)
        self.spool.close()
        self._port.close()
        self.folders.close()
        self.loop.close()

    def _send_new(self) -> None:
        self.outgoing.flush(self.loop.clock.monotonic())
        self.spool.wake_senders()

    def _lag(self) -> float:
        return round(max(0.0, self.loop.lag_seconds), 6)

    def _on_failure(self, error: BaseException) -> None:
        self.log.failure("a part of the agent failed", error)

    def _on_ranks_found(self, ranks: list[FoundRank]) -> None:
        for rank in ranks:
            self._secrets.add(rank.job, rank.rank, rank.secrets, self.loop.clock.monotonic())
        if ranks != self._found_ranks:
            self._found_ranks = ranks
            self.outside.set_ranks(ranks)
            self._update_collectors()

    def _has_process(self, job: str) -> bool:
        return self.server.has_launcher(job) or any(rank.job == job for rank in self._found_ranks)

    def _on_pods_found(self, pods: list[str]) -> None:
        if self._pods.update(pods):
            self._update_collectors()

    def _on_collector_signal(self, signal: Signal) -> None:
        self.outside.on_signal(signal)
        if signal.kind != "activity":  # that is one source of several
            self._send_with_user(signal)

    def _send_with_user(self, signal: Signal) -> None:
        launch = str(signal.data.get("launch"))  # collectors have ids with the user
        own = launch.rpartition(".")[2]
        if is_user_id(own) and "tenant" not in signal.data:
            tenant = own.removeprefix("user-")
            uid = int(tenant) if tenant.isdecimal() else None
            user = JobUser(uid, tenant if uid is None else uid)
            data = signal.data | {"launch": given_id(launch), **user.data()}
            signal = msgspec.structs.replace(signal, data=data)
        self._send(signal)

    def _on_rank_signal(self, signal: Signal) -> None:
        # The spool first: it rejects values that cannot be sent, which would break the scrape too.
        self._send(signal)
        self.jobs.observe(signal)

    def _send(self, signal: Signal) -> None:
        self.outgoing.add(for_site(self._secrets.redacted(signal)))

    def _update_collectors(self, suspected_job: str | None = None, *, stalled: bool = True) -> None:
        self.supervisor.notify(
            RankUpdate(
                ranks=self.ranks.local(),
                pods=self._pods.jobs,
                found=[rank for rank in self._found_ranks if rank.program],
                witnesses_lost=self._witnesses_lost,
                suspected_job=suspected_job,
                stalled=stalled,
            )
        )

    def _on_witness_lost(self) -> None:
        """Repeat what a witness lacks if it has started again."""
        self.ranks.report_jobs_again()
        self.reports.send_again()
        self.inventory.send_again()
        self.outside.send_again()
        self.outgoing.counters.send_again()
        self.outgoing.locations.send_again()
        self._witnesses_lost += 1
        self._update_collectors()

    def _on_orders(self, witness: str, orders: list[Order]) -> None:
        """Handle orders in the loop's thread; called from the witness's thread."""
        self.loop.post(lambda: self._execute_all(witness, orders))

    def _execute_all(self, witness: str, orders: list[Order]) -> None:
        for order in orders:
            if order.order == "unknown":
                self.log.warning("order of a newer witness skipped", witness=witness, id=order.id)
            elif order.broken is not None:  # a state, which a restarted agent needs again
                self.server.notify_broken(order)
            elif self.order_filter.accept(order):
                self._execute(witness, order.with_listed_ranks())

    def _execute(self, witness: str, order: Order) -> None:
        if order.launch and (user := JobUser(order.user, order.tenant)) != JobUser():
            if order.tenant is None:  # an agent of 0.5.0 has described the job, maybe of a pod
                slots = self.ranks.table.of_attempt(order.job, None, 0, order.launch)
                users = [slot.rank.job_user for slot in slots]
                users += self.server.launcher_users(job_key(order.job or "", order.launch))
                user = next((found for found in users if found.uid == user.uid), user)
            order = msgspec.structs.replace(order, launch=own_id(order.launch, node_tenant(user)))
        if order.order == "probe":
            self._execute_probe(witness, order)
            return
        if order.order == "restart":
            self.ranks.end_snapshot(job_key(order.job or "", order.launch))
            count = self.server.order_restart(order)
        elif order.order == "hold":
            count = self.server.order_hold(order)
        elif order.order == "release":
            self.ranks.forget_quarantine()
            count = self.server.notify_released(order.fence)
        elif order.order == "copy" and order.stalled:
            slots = self.ranks.table.matching(order.job, (), None, 0, order.launch)
            connections = self.server.stack_connections()
            starting = (
                connection.rank
                for connection in connections
                if connection.rank and connection.rank.is_of(order.job, order.launch)
            )
            # By process: the slot of a rank that has attached comes last, and counts.
            ranks = {rank.pid: rank for rank in (*starting, *(slot.rank for slot in slots))}
            resumes = self.server.resumes(job_key(order.job or "", order.launch))
            self.stacks.sample(ranks.values(), connections, resumes)
            count = len(slots) + self.outside.sample(job_key(order.job or "", order.launch))
        else:
            count = self.ranks.execute(order)
        if order.order == "stop" and order.job is None:
            self.server.notify_out_of_service()
        if order.order == "copy":
            self._update_collectors(order.job, stalled=order.stalled)
        self.log.info(
            "order",
            witness=witness,
            order=order.order,
            id=order.id,
            job=order.job,
            fence=order.fence,
            incident=order.incident,
            ranks=count,
        )

    def _execute_probe(self, witness: str, order: Order) -> None:
        if order.node is None or order.address is None or order.port is None:
            self.log.warning("order that names no target", witness=witness, id=order.id)
            return

        def done(answer: str, seconds: float) -> None:
            self.spool.add(
                Signal(
                    t=self.loop.clock.monotonic(),
                    kind="probe",
                    node=order.node,
                    source="agent",
                    value=answer,
                    data={
                        "by": self.node,
                        "answer": answer,
                        "seconds": round(seconds, 6),
                        "order": order.id,
                    },
                )
            )

        closed_port = order.closed_port or self.section.closed_port
        self.prober.probe(order.address, order.port, closed_port, done)

    def _families(self) -> Iterable[MetricFamily]:
        yield metric_family("outrider_build_info", [(BUILD, 1.0)])
        values = {
            "heartbeats_total": self.heartbeats.seq,
            "heartbeats_unsent_total": self._port.unsent,
            "probes_answered_total": self._port.answered,
            "datagrams_strange_total": self._port.unknown,
            "orders_repeated_total": self.order_filter.repeated,
            "orders_stale_total": self.order_filter.stale,
            "commands_total": self.ranks.commands,
            "signals_dropped_total": self.spool.dropped,
            "signals_shed_total": self.spool.shed,
            "spool_errors_total": self.spool.disk_errors,
            "spool_bytes": self.spool.disk_bytes(),
            "socket_refusals_total": self.server.refused,
            "socket_bad_lines_total": self.server.bad_lines,
            "events_dropped_total": self.server.events_dropped,
            "failures_total": self.loop.failed,
            "lag_seconds": self._lag(),
            "slots": len(self.ranks.table),
            "copies_bytes": self.ranks.table.size_bytes(),
            **self.partner.metric_values(),
            "child_restarts_total": self.supervisor.restarts,
        }
        for name, value in values.items():
            samples = [({"node": self.node}, float(value))]
            yield metric_family(f"outrider_agent_{name}", samples)
        if self._tls is not None or any(link.member.tls_cert for link in self.links):
            yield from _tls_families(self._tls)
        yield from _link_families(self.node, self.links, self.spool.waiting())


def _tls_families(listener: ReloadingContext | None) -> Iterable[MetricFamily]:
    for name, values, reading in certificate_metrics("agent", listener):
        labels = dict(zip(METRICS[name].labels, values, strict=True))
        yield metric_family(name, [(labels, reading)])


def _link_families(
    node: str, links: list[WitnessLink], waiting: dict[str, int]
) -> Iterable[MetricFamily]:
    parts: dict[str, Callable[[WitnessLink], float]] = {
        "witness_up": lambda link: link.up,
        "witness_errors_total": lambda link: link.errors,
        "signals_sent_total": lambda link: link.sent,
        "signals_sent_bytes_total": lambda link: link.sent_bytes,
        "signals_refused_total": lambda link: link.refused,
        "signals_waiting": lambda link: waiting.get(link.member.name, 0),
    }
    for name, value in parts.items():
        samples = [
            ({"node": node, "witness": link.member.name}, float(value(link))) for link in links
        ]
        yield metric_family(f"outrider_agent_{name}", samples)


def _node_address(fleet: FleetSection, node: str) -> str:
    for entry in fleet.nodes:
        if entry.node == node:
            return entry.address or LOOPBACK
    known = ", ".join(entry.node for entry in fleet.nodes[:8]) or "none"
    raise InputError(f"no node {node!r} (known: {known})", key="fleet.nodes")


def _metrics_tls(section: AgentSection, log: AgentLog) -> ReloadingContext | None:
    if section.metrics_port == 0 or not section.metrics_tls_cert:
        return None
    return server_context(section.metrics_tls_cert, section.metrics_tls_key, log)


def _metrics_server(
    route: MetricsExposition,
    section: AgentSection,
    own_address: str,
    security: SecuritySection,
    tls: ReloadingContext | None,
) -> MetricsServer | None:
    if section.metrics_port == 0:
        return None
    address = own_address if section.metrics_address == "node" else section.metrics_address
    tokens = security.agent_metrics_tokens()
    return MetricsServer(route, address, section.metrics_port, tokens, tls)
