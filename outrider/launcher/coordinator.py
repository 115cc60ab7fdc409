"""Decide when the ranks of a job start, stop and start again.

Pure: messages of launchers and the time go in, messages for launchers come out; no clock and no
I/O. Times are monotonic seconds of the launcher in which the coordinator runs.

A rank that fails ends the attempt of all ranks, because the others only wait for it. Where the site
restarts jobs, its controller decides and the coordinator carries out its order; the survivors save
their last step until that arrives. If no order comes, the coordinator decides with the same
placement function and failure record (`outrider.model.recovery`), and with the contents of the last
order.

The waits for an order and for ranks to end last longer while a rank is writing a snapshot.
"""

import dataclasses
import math
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import accumulate
from typing import Final, assert_never

from msgspec.structs import replace

from outrider.base.rank_environment import first_attempt_in, start_of_attempt
from outrider.launcher.checkpoint_use import CheckpointEvidence
from outrider.launcher.deputies import DEPUTIES, choose_deputies, layout_parts, start_parts
from outrider.launcher.messages import (
    Checkpoints,
    Claim,
    Ended,
    Fetch,
    Finish,
    FromLauncher,
    Join,
    LauncherMember,
    Layout,
    Leaving,
    Ping,
    RankExit,
    Refused,
    RestartOrder,
    Start,
    Stop,
    ToLauncher,
)
from outrider.launcher.restart_budget import (
    Failure,
    has_progressed,
    may_other_nodes_help,
    why_restart_is_useless,
)
from outrider.launcher.restart_times import DowntimeClock
from outrider.model.recovery.failure_record import FailureRecord, NodeFailure
from outrider.model.recovery.placement import place
from outrider.protocol.wire import Placement
from outrider.snapshots.fixed_size import FixedSize

#: A launcher whose connection broke may open it again within this time, seconds.
RECONNECT_SECONDS: Final = 1.0
#: A launcher that sends nothing for this long is silent: a failure elsewhere is then blamed on its
#: node. Silence alone ends nothing before `SILENCE_LIMIT_SECONDS`.
SILENT_SECONDS: Final = 5.0
SILENCE_LIMIT_SECONDS: Final = 60.0
#: Time for the other ranks' failures to arrive, so that a lost node is known as such, seconds.
SETTLE_SECONDS: Final = 0.1
#: A job that lacks a node for this long asks for one. Launchers may be connecting again, leaving
#: with a cancelled job, or following another coordinator. Seconds.
MISSING_SECONDS: Final = 3.0
#: Time for the other launchers to leave as well, when a scheduler ends the whole job, seconds.
LEAVING_SECONDS: Final = 1.0
#: Time that killed processes may take to disappear before their node is left out, seconds.
KILL_SECONDS: Final = 10.0
#: Longest extra wait for ranks that are writing a snapshot, seconds.
WRITING_SECONDS_MAX: Final = 1800.0
#: How long the site's restart is waited for after it has drained a node of the job, seconds.
REPLACEMENT_SECONDS: Final = 120.0
#: How long nodes with a lower rank in the allocation are waited for, seconds.
ORDER_OF_NODES_SECONDS: Final = 10.0
#: After a takeover: time for the other launchers to connect, seconds.
TAKEOVER_SECONDS: Final = 5.0
#: Least time between two layouts while nothing else happens, seconds.
LAYOUT_SECONDS: Final = 1.0
#: How often it is logged that nodes are missing, seconds.
REPORT_SECONDS: Final = 30.0
#: Up to this number of launchers, each message is followed by a look at the whole job.
SMALL_JOB: Final = 64
#: Exit status where no node is left for a slot (EX_TEMPFAIL of sysexits.h: try again).
NO_NODE: Final = 75


class Phase(StrEnum):
    """What the job does. `preparing`: nodes are chosen, and the fence is being raised."""

    WAITING = "waiting"
    PREPARING = "preparing"
    RUNNING = "running"
    STOPPING = "stopping"
    FINISHED = "finished"


@dataclass(frozen=True, slots=True, kw_only=True)
class JobPlan:
    """Options of the job, the same for all launchers.

    Attributes:
        nodes_min, nodes_max: number of nodes that train; more join as spares.
        max_restarts: restarts in a row without progress, after which the launchers make none.
        guards_checkpoints: make no such restart that could overwrite the script's checkpoint.
        guards_orders: refuse the site's order for such a restart, too.
        launch: submission of the job. The coordinator's counts.
        first_attempt: number of the first attempt.
        master_port: port of the first attempt's store; None: a free one.
        grace_seconds: time between SIGTERM and SIGKILL, in which the SDK saves the last step.
        order_seconds: how long the site's order is waited for after a failure.
        node_seconds: how long the nodes of the first attempt are waited for.
        wait_seconds: how long a job that has run waits for a node, unless its site sets that.
        join_seconds: how long more nodes than `nodes_min` are waited for.
        has_snapshots: the job has a folder for snapshots, which may fix its size.
    """

    job: str
    nodes_min: int = 1
    nodes_max: int = 1
    max_restarts: int = 3
    guards_checkpoints: bool = False
    guards_orders: bool = False
    launch: str = ""
    first_attempt: int = 1
    master_port: int | None = None
    grace_seconds: float = 30.0
    order_seconds: float = 10.0
    node_seconds: float = 600.0
    wait_seconds: float = 3600.0
    join_seconds: float = 30.0
    has_snapshots: bool = False


@dataclass(slots=True)
class JoinedLauncher:
    """One launcher.

    Attributes:
        join: its newest introduction.
        number: in the order in which they joined.
        heard_t: when its last message arrived.
        lost_t: when its connection broke; None: it is connected.
        running: the attempt whose ranks it has; 0: none.
        finished: its ranks that ended with status 0.
        leaving: it was asked to end.
        is_out_of_service: the site has taken its node out of service.
        cannot_start: ranks have failed to start on its node, which the site has found broken.
        released_fence: an order with a lower fence no longer keeps the job off its node.
        may_live: it has not connected since a takeover that only silence led to.
        part: the part of the layout that it has; None: it has the whole one, or none.
    """

    join: Join
    number: int
    heard_t: float
    lost_t: float | None = None
    running: int = 0
    finished: set[int] = field(default_factory=set)
    leaving: bool = False
    is_out_of_service: bool = False
    cannot_start: bool = False
    released_fence: int = 0
    may_live: bool = False
    part: Layout | None = None

    def is_silent(self, now: float) -> bool:
        """Return whether it has sent no message for some time."""
        return self.lost_t is not None or now - self.heard_t > SILENT_SECONDS


class Coordinator:
    """The state machine of a job's attempts.

    Args:
        plan: the job's options.
        node: where the coordinator runs.

    Attributes:
        log: lines for the operator; the driver prints and clears them.
        exit_code: set when the job is over.
    """

    def __init__(self, plan: JobPlan, node: str, now: float) -> None:
        self.plan = plan
        self.phase = Phase.WAITING
        self.log: list[str] = []
        self.exit_code: int | None = None
        self.nodes: dict[str, JoinedLauncher] = {}
        self.layout = Layout(coordinator=node, launch=plan.launch)
        self._since = now  # when the phase began
        self._reported_t = now
        self._stop_by = 0.0
        self._stop_is_graceful = False
        self._stop_is_own = False  # not ordered by the site
        self._stop_cause: Failure | None = None
        self._writing_t = -math.inf  # when a launcher last reported a rank that writes
        self._held_t = -math.inf  # when one last reported that the site waits with the restart
        #: Nodes with ranks of the running attempt that the site has drained or quarantined.
        self._drained: set[str] = set()
        #: Nodes whose killed ranks are no longer waited for. Once those end, they can run others.
        self._stuck: set[str] = set()
        self._failure: Failure | None = None
        #: The failure before, if the launchers decided on its restart.
        self._failure_before: Failure | None = None
        #: The last attempt that has used standbys or received caches on any node.
        self._fast_attempt = 0
        #: The last attempt that failed or hung in its start, and the module that did not fit then.
        self._failed_start = -1
        self._unfit = ""
        self._record = FailureRecord()
        self._downtime = DowntimeClock()
        self._wait_seconds = plan.wait_seconds
        self._fixed_size: FixedSize | None = None
        self._knows_size = False  # since the phase began
        self._took_over = False
        self._unfinished = 0  # ranks of the running attempt
        #: Node that has a slot -> its first rank.
        self._first_ranks: dict[str, int] = {}
        self._members_changed = False
        self._layout_t = now
        self._outgoing: list[tuple[str, ToLauncher]] = []

    @classmethod
    def take_over(
        cls, plan: JobPlan, node: str, layout: Layout, now: float, *, after_silence: bool = False
    ) -> Coordinator:
        """Continue the coordination of a launcher that is gone or silent, from its last layout."""
        if layout.attempt:  # this launcher may have joined with the number of the next start
            first_attempt = first_attempt_in(start_of_attempt(layout.attempt))
            plan = dataclasses.replace(plan, first_attempt=first_attempt)
        self = cls(plan, node, now)
        self.layout = replace(layout, coordinator=node)
        self._took_over = True
        self._index_slots()
        counts = dict(zip(layout.slots, layout.ranks, strict=True))
        for number, member in enumerate(layout.members):
            join = Join(
                job=plan.job,
                node=member.node,
                address=member.address,
                port=member.port,
                ranks=counts.get(member.node, 0),
                master_port=0,
            )
            lost_t = now + TAKEOVER_SECONDS - RECONNECT_SECONDS
            if member.node == layout.coordinator:
                lost_t = now
            self.nodes[member.node] = JoinedLauncher(
                join, number, now, lost_t=lost_t, may_live=after_silence
            )
            if layout.running and member.node in counts:
                self.nodes[member.node].running = layout.attempt
        for name in set(layout.slots) - set(self.nodes):  # gone before the last layout
            ranks = counts[name]
            join = Join(job=plan.job, node=name, address="", port=0, ranks=ranks, master_port=0)
            self.nodes[name] = JoinedLauncher(join, len(self.nodes), now, lost_t=now)
        if layout.running:
            self.phase = Phase.RUNNING
            self._unfinished = sum(layout.ranks)
            for name in layout.leaving:
                self._on_leaving(name, "its scheduler has ended it", now)
        return self

    # --- events ---

    def observe(self, node: str, message: FromLauncher, now: float) -> list[tuple[str, ToLauncher]]:
        """Handle a launcher's message and return the messages to send, with their receivers."""
        if isinstance(message, RankExit | Ended | Ping) and node in self.nodes:
            self._on_checkpoints(message.checkpoints)
        match message:
            case Join():
                self._on_join(message, now)
            case _ if node not in self.nodes:
                return []
            case RankExit():
                self._on_exit(node, message, now)
            case Ended():
                self._on_ended(node, message, now)
            case RestartOrder():
                self._on_order(message, now)
            case Leaving():
                self._on_leaving(node, message.reason, now)
                if node == self.layout.coordinator:  # its successor needs the reason why it is gone
                    self._publish_layout(now)
            case Ping():
                if message.writing and self.nodes[node].running == self.layout.attempt:
                    self._on_writing(node, now)
                self._fast_attempt = max(self._fast_attempt, message.fast_attempt)
                if message.held:
                    self._held_t = now
                self._on_service(node, taken_out=message.taken_out)
                self._on_released(node, message.released_fence)
                if message.broken != (join := self.nodes[node].join).is_broken:
                    self.nodes[node].join = replace(join, is_broken=message.broken)
            case Claim() | Fetch():
                pass
            case _:
                assert_never(message)
        if node in self.nodes:
            self.nodes[node].heard_t = now
        return self.advance(now) if isinstance(message, RestartOrder) else self._after_event(now)

    def disconnected(self, node: str, now: float) -> list[tuple[str, ToLauncher]]:
        """Handle a broken connection."""
        if node in self.nodes:
            self.nodes[node].lost_t = now
        return self._after_event(now)

    def _after_event(self, now: float) -> list[tuple[str, ToLauncher]]:
        # Thousands of launchers join, fail and end at once, and send a sign of life each second:
        # then the next tick is soon enough.
        return self._take_messages() if len(self.nodes) > SMALL_JOB else self.advance(now)

    def advance(self, now: float) -> list[tuple[str, ToLauncher]]:
        """Do what is due at this time and return the messages to send."""
        if self.phase is Phase.RUNNING:
            self._check_nodes(now)
            self._name_bad_nodes(now)
            if self._failure is not None and now >= self._decide_t(self._failure):
                self._decide(self._failure, now)
        if self.phase is Phase.STOPPING:
            self._check_stopped(now)
        if self.phase is Phase.WAITING:
            self._choose_nodes(now)
        if now - self._layout_t >= LAYOUT_SECONDS:
            self._layout_t = now
            changed = self._members_changed or self._spares(now) != self.layout.spares
            if changed and not self._awaits_launchers(now):
                self._publish_layout(now)
        return self._take_messages()

    @property
    def needs_fixed_size(self) -> bool:
        """Whether the nodes of the next attempt are chosen only after `set_fixed_size`."""
        plan = self.plan
        may_change = plan.has_snapshots and plan.nodes_min < plan.nodes_max
        return may_change and self.phase is Phase.WAITING and not self._knows_size

    def set_fixed_size(self, size: FixedSize | None, now: float) -> list[tuple[str, ToLauncher]]:
        """Note how many ranks the job's saved state needs; None: any number will do."""
        if size is not None and size != self._fixed_size:
            self.log.append(f"the job's state needs {size.world} ranks, because {size.reason}")
        self._fixed_size = size
        self._knows_size = True
        return self.advance(now)

    def has_majority(self, now: float) -> bool:
        """Return whether at least half as many launchers respond as the job has nodes."""
        return 2 * self._count_responsive(now) >= len(self.layout.slots)

    def claim(self, address: str, port: int, now: float) -> Claim:
        """Return what another coordinator of the same job compares itself with."""
        layout = self.layout
        strength = (
            layout.attempt,
            self._count_responsive(now),
            self._took_over,
            layout.coordinator,
        )
        return Claim(launch=layout.launch, address=address, port=port, strength=strength)

    def _count_responsive(self, now: float) -> int:
        return sum(not node.is_silent(now) for node in self.nodes.values())

    def _awaits_launchers(self, now: float) -> bool:
        """Return whether launchers still have time to connect after a takeover."""
        return self._took_over and any(
            node.lost_t is not None and node.lost_t > now and name not in self.layout.without
            for name, node in self.nodes.items()
        )

    def _take_messages(self) -> list[tuple[str, ToLauncher]]:
        out = self._outgoing
        self._outgoing = []
        return out

    def begin(self, fence: int, now: float) -> list[tuple[str, ToLauncher]]:
        """Start the attempt that was being prepared, under its fencing number."""
        if self.phase is not Phase.PREPARING:
            return []
        layout = self.layout
        self.layout = replace(layout, fence=fence, running=True, leaving=())
        master = self.nodes[layout.slots[0]].join
        port = self.plan.master_port if layout.attempt == self.plan.first_attempt else None
        start = Start(
            launch=layout.launch,
            attempt=layout.attempt,
            restarts=layout.attempt - self.plan.first_attempt,
            fence=fence,
            slots=layout.slots,
            ranks=layout.ranks,
            spares=self._spares(now),
            master_address=master.address,
            master_port=port or master.master_port,
            discarded_attempt=layout.discarded_attempt,
            downtime=self._downtime.until(now),
            is_cold=self._has_fast_start_failed,
            unfit=self._unfit,
        )
        self._failed_start = -1
        self._downtime = DowntimeClock()
        deputies = set(self._members()[:DEPUTIES])
        for name, part in zip(layout.slots, start_parts(start), strict=True):
            node = self.nodes[name]
            node.running = layout.attempt
            node.finished.clear()
            self._outgoing.append((name, start if name in deputies else part))
        self._unfinished = sum(layout.ranks)
        self._writing_t = -math.inf
        self._drained.clear()
        self._enter(Phase.RUNNING, now)
        self._publish_layout(now)
        return self.advance(now)

    def refuse_start(self, reason: str, now: float) -> list[tuple[str, ToLauncher]]:
        """End the job in place of the attempt that was being prepared."""
        self._finish(1, reason, now)
        return self._take_messages()

    # --- launchers ---

    def _on_join(self, join: Join, now: float) -> None:
        known = self.nodes.get(join.node)
        same = known is not None and (known.join.address, known.join.port) == (
            join.address,
            join.port,
        )
        if join.job != self.plan.job:
            reason = f"this is job {self.plan.job!r}, not {join.job!r}"
        elif known is not None and not same and not known.is_silent(now):
            reason = f"a launcher of node {join.node!r} takes part already: name it with --node"
        else:
            reason = ""
        if reason:
            self._outgoing.append((join.node, Refused(reason=reason)))
            return
        number = known.number if known is not None else len(self.nodes)
        node = JoinedLauncher(join, number, now, running=join.attempt)
        if known is not None and known.join.port == join.port:
            node.finished = known.finished
            node.is_out_of_service = known.is_out_of_service and not join.is_new
        if join.wait_seconds is not None:
            self._wait_seconds = join.wait_seconds
        if join.node_failure_seconds is not None:
            self._record.window_seconds = join.node_failure_seconds
        self.nodes[join.node] = node
        if self.phase is Phase.FINISHED:
            self._outgoing.append((join.node, Finish(code=self.exit_code or 0)))
            return
        if join.is_new:
            # A scheduler starts a launcher only on a node in service.
            without = tuple(name for name in self.layout.without if name != join.node)
            self.layout = replace(self.layout, without=without)
        layout = self.layout
        if join.attempt and (join.attempt != layout.attempt or self.phase is not Phase.RUNNING):
            # After a takeover, launchers connect while the others' ranks save. Theirs may too.
            is_stopping = self.phase is Phase.STOPPING and join.attempt == layout.attempt
            seconds = self.plan.grace_seconds if is_stopping and self._stop_is_graceful else 0.0
            stop = Stop(attempt=join.attempt, grace_seconds=seconds, reason="its attempt is over")
            self._outgoing.append((join.node, stop))
        elif self.phase is Phase.RUNNING and join.node in self._first_ranks and not join.attempt:
            self._fail(f"the launcher of {join.node} was started again", 1, now)
        self._members_changed = True

    def _on_exit(self, name: str, exit_: RankExit, now: float) -> None:
        node = self.nodes[name]
        if self.phase is not Phase.RUNNING or exit_.attempt != self.layout.attempt:
            return
        if exit_.code == 0:
            self._unfinished -= exit_.local_rank not in node.finished
            node.finished.add(exit_.local_rank)
            if not self._unfinished:
                self._finish(0, "", now)
            return
        rank = self._first_ranks[name] + exit_.local_rank
        how = f"signal {-exit_.code}" if exit_.code < 0 else f"status {exit_.code}"
        text = f"rank {rank} on {name} ended with {how}"
        code = 128 - exit_.code if exit_.code < 0 else exit_.code
        if self._failure is None and (exit_.is_starting or exit_.unfit):
            self._failed_start = exit_.attempt
            self._unfit = exit_.unfit
        self._fail(text, code, now, rank=rank, node=name, trained=exit_.trained, error=exit_.error)

    def _on_ended(self, name: str, message: Ended, now: float) -> None:
        node = self.nodes[name]
        if message.idle_seconds is not None and message.attempt == self.layout.attempt:
            self._downtime.on_last_step(now - message.idle_seconds)
        if message.is_starting and self._stop_cause is None and self.phase is Phase.STOPPING:
            self._failed_start = message.attempt
        if message.attempt >= node.running:
            node.running = 0
            self._stuck.discard(name)
        # The port of the attempt before may still be in use.
        node.join = replace(node.join, master_port=message.master_port)

    def _on_leaving(self, name: str, reason: str, now: float) -> None:
        self.nodes[name].leaving = True
        if self.phase is Phase.RUNNING and name in self._first_ranks:
            if name == self.layout.coordinator:
                self.layout = replace(self.layout, leaving=(name,))
            self._fail(f"{name} leaves: {reason}", 143, now, is_planned=True)

    def _on_checkpoints(self, seen: Checkpoints | None) -> None:
        if seen is not None and seen.evidence > self.layout.checkpoints.evidence:
            self.layout = replace(self.layout, checkpoints=seen)

    def _on_writing(self, name: str, now: float) -> None:
        failure = self._failure
        if failure and failure.awaits_order and self._writing_t < failure.t:
            self.log.append(f"a rank on {name} is writing a snapshot: the restart waits for it")
        self._writing_t = now
        self._downtime.on_writing(now)

    def _on_service(self, name: str, *, taken_out: bool) -> None:
        self.nodes[name].is_out_of_service = taken_out
        if taken_out and self._failure_before is not None and self._failure_before.node == name:
            self._failure_before = None  # it was the node's, and so says nothing of the program
        if not taken_out:
            self._drained.discard(name)
        elif self.phase is Phase.RUNNING and name in self._first_ranks:
            if not self._drained:
                self.log.append(f"the site has quarantined {name}: waiting for its replacement")
            self._drained.add(name)

    def _on_released(self, name: str, fence: int) -> None:
        """Note a node's release, which can overtake an order that has waited for its snapshot."""
        self.nodes[name].released_fence = fence
        if fence > self.layout.order_fence and name in self.layout.without:
            without = tuple(other for other in self.layout.without if other != name)
            self.layout = replace(self.layout, without=without)
            self._members_changed = True

    def _on_order(self, order: RestartOrder, now: float) -> None:
        layout = self.layout
        if order.fence <= layout.order_fence or self.phase is Phase.FINISHED:
            return
        released = {name for name, node in self.nodes.items() if node.released_fence > order.fence}
        order = replace(
            order, without=tuple(name for name in order.without if name not in released)
        )
        # A second fault may be found while the job starts again: the order then names the attempt
        # before, but a node that the new one uses. A job may stay on a suspect.
        placement = order.placement or Placement(failures=layout.restarts)
        is_old = order.attempt < layout.attempt or 0 < placement.attempt_fence < layout.fence
        if is_old and set(order.without).difference(placement.suspects).isdisjoint(layout.slots):
            return
        in_service = {*placement.avoided, *placement.suspects}
        quarantined = [name for name in order.without if name not in in_service]
        # A plan for this attempt names all nodes that it must leave. Any other was released.
        is_complete = bool(placement.in_allocation) and not is_old
        kept = (name for name in layout.without if not (is_complete and name in self._first_ranks))
        self.layout = replace(
            layout,
            order_fence=order.fence,
            without=tuple(dict.fromkeys((*kept, *quarantined))),
            placement=placement,
            restarts=placement.failures,
        )
        if order.placement is not None:  # the site's record is the better one
            self._record = FailureRecord(window_seconds=self._record.window_seconds)
        self._held_t = -math.inf
        if order.discard_copies:
            self.layout = replace(self.layout, discarded_attempt=layout.attempt)
        self.log.append(f"restart ordered by the site: {order.reason or 'no reason given'}")
        if self.phase in (Phase.RUNNING, Phase.PREPARING):
            self._stop_is_own = False
            self._failure_before = None
            # The snapshot before an order is of the attempt that it names: a newer one has none.
            must_save = placement.graceful or (is_old and not order.discard_copies)
            self._stop(self.plan.grace_seconds if must_save else 0.0, order.reason, now)

    def _check_nodes(self, now: float) -> None:
        """Notice nodes of the running attempt that are gone."""
        for name in self.layout.slots:
            node = self.nodes[name]
            if len(node.finished) >= node.join.ranks > 0:
                continue
            is_closed = node.lost_t is not None and now - node.lost_t >= RECONNECT_SECONDS
            if is_closed and not node.may_live:
                self._fail(f"the launcher of {name} is gone", 1, now)
            elif now - node.heard_t > SILENCE_LIMIT_SECONDS:
                self._fail(f"{name} was not heard for {SILENCE_LIMIT_SECONDS:g} s", 1, now)

    def _name_bad_nodes(self, now: float) -> None:
        if self._failure is None and (moved := self._record.stayed_behind(now - self._since)):
            self.log.append(
                f"the job has run without a failure since its ranks left {', '.join(moved.left)}: "
                "have that node checked"
            )

    # --- decisions ---

    def _fail(
        self,
        text: str,
        code: int,
        now: float,
        *,
        rank: int = -1,
        node: str = "",
        trained: bool = True,
        error: str = "",
        is_planned: bool = False,
    ) -> None:
        """Record the first failure of the attempt; the later ones follow from it.

        Args:
            is_planned: a scheduler or a person ends a launcher. The site orders nothing for that,
                and the other ranks must save while those of that node still wait for them.
        """
        if self._failure is not None:
            return
        site_acts = any(
            other.join.site_acts for other in self.nodes.values() if not other.is_silent(now)
        )
        wait = self.plan.order_seconds if site_acts else SETTLE_SECONDS
        if site_acts and is_planned and not self._drained:
            site_acts = False
            wait = LEAVING_SECONDS
        self._failure = Failure(
            t=now,
            decide_t=now + wait,
            ran_seconds=now - self._since,
            text=text,
            code=code,
            rank=rank,
            node=node,
            trained=trained,
            is_planned=is_planned,
            awaits_order=site_acts,
            error=error,
        )
        if site_acts:
            self.log.append(f"{text}; waiting for the site's order")

    def _decide_t(self, failure: Failure) -> float:
        """Return when to act on a failure. The site orders after the survivors have written."""
        if not failure.awaits_order:
            return failure.decide_t
        seconds = REPLACEMENT_SECONDS if self._drained else self.plan.order_seconds
        deadline = self._after_writing(failure.t + seconds, seconds)
        return max(deadline, self._held_t + self.plan.order_seconds)

    def _after_writing(self, deadline: float, seconds: float) -> float:
        """Return a deadline, moved to `seconds` after the last report of a rank that writes."""
        return max(deadline, min(self._writing_t + seconds, deadline + WRITING_SECONDS_MAX))

    def _decide(self, failure: Failure, now: float) -> None:
        """Restart after a failure for which no order came, or give up."""
        if all(self.nodes[name].leaving for name in self.layout.slots):
            # A replacement that exited with an earlier failure's code would fail its Job for good.
            self._finish(143 if self._spares(now) else failure.code, "all nodes leave", now)
            return
        if failure.is_planned:  # a drain or a pre-emption is no failure of the job
            self.log.append(f"{failure.text}; restarting all ranks")
        elif self._has_fast_start_failed:
            self.log.append(
                f"{failure.text} in a start from standbys or received caches; restarting all ranks "
                "cold, which does not count as a restart"
            )
        elif refusal := self._spend_restart(failure, now):
            self._finish(failure.code, f"{failure.text}{refusal}", now)
            return
        self._stop_is_own = True
        self._stop(self.plan.grace_seconds, failure.text, now)

    @property
    def _has_fast_start_failed(self) -> bool:
        return self._failed_start == self._fast_attempt

    def _spend_restart(self, failure: Failure, now: float) -> str:
        """Count a restart after a failure, or return why there is none."""
        before = self._failure_before
        self._failure_before = failure
        restarts = 0 if has_progressed(failure, before) else self.layout.restarts
        if may_other_nodes_help(failure, before) and self._will_leave_suspect(failure, now):
            self._failure_before = None
        elif not failure.trained and self._gives_up_broken_node(failure):
            return ""
        elif why := why_restart_is_useless(failure, before):
            return "" if self._gives_up_broken_node(failure) else f", {why}"
        if restarts >= self.plan.max_restarts:
            return f"; {self._used_up(restarts)}"
        if self.plan.guards_checkpoints and (refusal := self._refusal()):
            return f"; {refusal}"
        self.layout = replace(self.layout, restarts=restarts + 1)
        count = f"{restarts + 1} of {self.plan.max_restarts}"
        self.log.append(f"{failure.text}; restarting all ranks ({count})")
        return ""

    def _used_up(self, restarts: int) -> str:
        """Return why there is no further restart. The site's own limit may have allowed more."""
        limit = self.plan.max_restarts
        if restarts > limit:
            return f"the job has had {restarts} restarts in a row, and --max-restarts is {limit}"
        return f"{limit} restarts (--max-restarts) are used up"

    def _will_leave_suspect(self, failure: Failure, now: float) -> bool:
        """Add a failure to the record; return whether its ranks will move to a spare for it."""
        if not failure.node:
            return False
        on_node = NodeFailure(failure.node, failure.t, failure.ran_seconds, str(failure.code))
        if moved := self._record.add(on_node, self.layout.attempt, trained=failure.trained):
            self.log.append(
                f"the failure has followed the ranks from {', '.join(moved.left)} to {moved.to}: "
                "the program is the likely cause"
            )
        is_broken = self.nodes[failure.node].join.is_broken
        if not is_broken and failure.node not in self._record.suspects(now):
            return False
        return bool(self._moves({*self.layout.slots, *self._usable(now)}, now).get(failure.node))

    def _gives_up_broken_node(self, failure: Failure) -> bool:
        """Blame a failure on its node, not on the program, if the site has found that broken."""
        if not failure.node or not self.nodes[failure.node].join.is_broken:
            return False
        self.nodes[failure.node].cannot_start = True
        self._failure_before = None
        self.log.append(f"{failure.text}; that node is broken, so the job waits for another")
        return True

    def _refusal(self) -> str:
        """Return why a restart could destroy the script's work; empty: it could not."""
        seen = self.layout.checkpoints
        if seen.evidence == CheckpointEvidence.WRITES:
            risk = f"could overwrite {seen.subject}"
        elif seen.evidence == CheckpointEvidence.UNSEEN:
            risk = f"could overwrite {seen.subject}, which the launcher cannot see"
        else:
            return ""
        return (
            "no restart: the script shows no sign of resuming, so it would begin from scratch and "
            f"{risk}. To restart it anyway, give --max-restarts {self.plan.max_restarts}"
        )

    def _may_restart(self, now: float) -> bool:
        """End the job, or log how it restarts. Ranks may have saved while they ended."""
        cause = self._stop_cause
        plan = self.plan
        guarded = plan.guards_checkpoints if self._stop_is_own else plan.guards_orders
        if guarded and (refusal := self._refusal()):
            self._failure = cause
            self._finish(cause.code if cause else 1, refusal, now)
            return False
        seen = self.layout.checkpoints
        if seen.evidence == CheckpointEvidence.LOOKS_UP:
            self.log.append(
                f"the script looked for {seen.subject} at its start; unless it loads that, it "
                "begins from scratch"
            )
        elif seen.evidence != CheckpointEvidence.SNAPSHOTS:
            self.log.append("the script is not known to resume: it may begin from scratch")
        return True

    def _stop(self, grace_seconds: float, reason: str, now: float) -> None:
        """End the running attempt on all nodes."""
        attempt = self.layout.attempt
        self.layout = replace(self.layout, running=False)
        rank = self._failed_rank
        stop = Stop(attempt=attempt, grace_seconds=grace_seconds, reason=reason, rank=rank)
        if self._stop_is_own and self._failure and not self._failure.is_planned:
            present = {name for name, node in self.nodes.items() if not node.is_silent(now)}
            moves = self._moves(present - self._drained, now)
            if all(moves.values()) and len(moves) < len(self.layout.slots):
                nodes = zip(self._first_ranks.items(), self.layout.ranks, strict=True)
                moved = tuple((first, count) for (name, first), count in nodes if name in moves)
                stop = replace(stop, moved=moved)
        for name, node in self.nodes.items():
            if node.running and node.lost_t is None:
                self._outgoing.append((name, stop))
        self._stop_by = now + grace_seconds + KILL_SECONDS
        self._stop_is_graceful = grace_seconds > 0
        self._stop_cause = self._failure
        self._downtime.on_stop(self._fault_t(now), now)
        self._enter(Phase.STOPPING, now)

    @property
    def _failed_rank(self) -> int:
        """The rank whose exit was the attempt's first failure; -1: there is none."""
        return self._failure.rank if self._failure is not None else -1

    def _fault_t(self, now: float) -> float | None:
        """Return when a rank of the attempt failed or a node fell silent; None: neither has."""
        nodes = (self.nodes[name] for name in self.layout.slots)
        times = [node.heard_t for node in nodes if node.is_silent(now)]
        return min([*times, self._failure.t] if self._failure else times, default=None)

    def _check_stopped(self, now: float) -> None:
        """Continue when all ranks of the attempt are gone, without nodes whose ranks do not end."""
        ignored = self._stuck.union(self.layout.without)
        left = [
            name
            for name, node in self.nodes.items()
            if node.running and not node.is_silent(now) and name not in ignored
        ]
        stop_by = self._stop_by
        if self._stop_is_graceful:
            stop_by = self._after_writing(stop_by, KILL_SECONDS)
        if (left and now < stop_by) or self._awaits_launchers(now):
            return
        if left:
            self.log.append(
                f"processes on {', '.join(left)} do not end: spares take the place of these nodes, "
                "or the job waits for them"
            )
            self._stuck.update(left)
        if self._may_restart(now):
            self._downtime.on_stopped(now)
            self._enter(Phase.WAITING, now)

    def _finish(self, code: int, reason: str, now: float) -> None:
        self.exit_code = code
        if reason:
            self.log.append(reason)
        finish = Finish(code=code, rank=self._failed_rank, reason=reason)
        self._outgoing += [(name, finish) for name in self.nodes]
        self._enter(Phase.FINISHED, now)

    # --- the nodes of an attempt ---

    def _choose_nodes(self, now: float) -> None:
        """Choose the nodes of the next attempt, as soon as there are enough."""
        slots = self._next_slots(now) if self._may_decide(now) else None
        layout = self.layout
        limit = self._wait_seconds if layout.slots else self.plan.node_seconds
        if slots is not None:
            # A job that has returned to a node after a move may stay there.
            returned = set(layout.placement.unwanted).intersection(slots)
            avoided = tuple(name for name in layout.placement.avoided if name not in returned)
            self.layout = replace(
                layout,
                placement=replace(layout.placement, avoided=avoided),
                attempt=max(layout.attempt + 1, self.plan.first_attempt),
                slots=slots,
                ranks=tuple(self.nodes[name].join.ranks for name in slots),
            )
            self._index_slots()
            self._enter(Phase.PREPARING, now)
        elif self._has_lost_allocation(now):
            self._finish(NO_NODE, "the job's own allocation has ended", now)
        elif now - self._since > limit:
            self._finish(NO_NODE, f"{self._nodes_text(now)} after {limit:g} s", now)
        elif now - max(self._since, self._reported_t) > REPORT_SECONDS:
            self._reported_t = now
            self.log.append(f"waiting for launchers: {self._nodes_text(now)} are ready")

    def _has_lost_allocation(self, now: float) -> bool:
        """Return whether only requested spares are left, which a cancel of the job does not end."""
        own = [node for node in self.nodes.values() if not node.join.is_requested]
        return len(own) < len(self.nodes) and all(
            node.lost_t is not None and now - node.lost_t >= RECONNECT_SECONDS and not node.may_live
            for node in own
        )

    def _index_slots(self) -> None:
        firsts = accumulate(self.layout.ranks, initial=0)
        self._first_ranks = dict(zip(self.layout.slots, firsts, strict=False))

    def _nodes_text(self, now: float) -> str:
        """Return how many of the needed nodes can run ranks, such as `3 of 4 nodes`."""
        ready = set(self._usable(now)).difference(self._avoided())
        if self.layout.slots:
            ready &= {*self.layout.slots, *self._spares(now)}
        needed = self._fixed_nodes() or len(self.layout.slots) or self.plan.nodes_max
        return f"{len(ready)} of {needed} nodes"

    def _fixed_nodes(self) -> int | None:
        """Return how many nodes the saved state needs; None: any, or a number that is not allowed.

        In that case the user has asked for another size, and the restore decides.
        """
        if self._fixed_size is None or not self.nodes:
            return None
        world = self._fixed_size.world
        if sum(self.layout.ranks) == world:
            return len(self.layout.slots)
        count, rest = divmod(world, max(1, *(node.join.ranks for node in self.nodes.values())))
        return count if not rest and self.plan.nodes_min <= count <= self.plan.nodes_max else None

    def _may_decide(self, now: float) -> bool:
        """Return whether no other coordinator can start the job at the same time.

        Another one could, beyond a partition, if enough launchers are out of reach. Then
        the larger side starts the job; of two halves, the one with the first coordinator.
        """
        if self._awaits_launchers(now):
            return False  # or spares would take the slots of healthy nodes
        hidden = reached = 0
        for name, node in self.nodes.items():
            if name in self.layout.without or node.leaving:
                continue
            last_t = node.heard_t if node.lost_t is None else node.lost_t
            if not node.is_silent(now):
                reached += 1
            elif now - last_t < SILENCE_LIMIT_SECONDS:
                hidden += 1
        if hidden < self.plan.nodes_min or reached > hidden:
            return True
        return reached == hidden and not self._took_over

    def _next_slots(self, now: float) -> tuple[str, ...] | None:
        """Return the node of each slot; None: too few nodes so far."""
        usable = self._usable(now)
        if self.needs_fixed_size or (
            self.layout.slots and now - self._held_t < self.plan.order_seconds
        ):
            return None
        fixed = self._fixed_nodes()
        least = fixed or self.plan.nodes_min
        most = fixed or self.plan.nodes_max
        if not self.layout.slots or fixed not in (None, len(self.layout.slots)):
            return self._first_slots(usable, least, most, now)
        moves = self._moves(set(usable), now)
        found = tuple(filter(None, (moves.get(name, name) for name in self.layout.slots)))
        if len(found) == len(self.layout.slots):
            suspects = self._suspects(now).difference(self.layout.placement.unwanted)
            for old, new in moves.items():
                why = ", which was first to fail twice" if old in suspects else ""
                if self.nodes[old].join.is_broken:
                    why = ", which the site has found broken"
                self.log.append(f"{new} takes the place of {old}{why}")
            if self._record.note_start({old: str(new) for old, new in moves.items()}, now):
                self.layout = replace(self.layout, restarts=min(self.layout.restarts, 1))
            return found
        waited = self.layout.placement.shrinks or now - self._since >= self.plan.join_seconds
        return found if len(found) >= least and waited else None

    def _moves(self, usable: set[str], now: float) -> dict[str, str | None]:
        """Return the nodes that give up their slots, each with the spare that takes it."""
        layout = self.layout
        ranks = dict(zip(layout.slots, layout.ranks, strict=True))
        return place(
            layout.slots,
            self._spares(now),
            unusable=self._avoided() | (ranks.keys() - usable),
            suspects=self._suspects(now),
            assigned=layout.placement.moves,
            fits=lambda node, spare: self.nodes[spare].join.ranks == ranks[node],
        )

    def _avoided(self) -> set[str]:
        """Return the nodes in service on which no rank may start."""
        placement = self.layout.placement
        return set(placement.avoided) - set(placement.unwanted).difference(self.layout.slots)

    def _suspects(self, now: float) -> set[str]:
        placement = self.layout.placement
        last_choices = (name for name, node in self.nodes.items() if node.join.is_last_choice)
        return self._record.suspects(now).union(
            placement.suspects, placement.unwanted, last_choices
        )

    def _first_slots(
        self, usable: list[str], least: int, most: int, now: float
    ) -> tuple[str, ...] | None:
        node_ranks = {name: self.nodes[name].join.node_rank for name in usable}
        ordered = sorted(usable, key=lambda name: (node_ranks[name] is None, node_ranks[name] or 0))
        # The scheduler may not have learned of a quarantine yet; or a person has ended it there.
        ordered.sort(key=lambda name: self.nodes[name].join.is_last_choice)
        waited = now - self._since
        if len(ordered) >= most:
            first = ordered[:most]
            joins = (node.join for node in self.nodes.values())
            failed = {join.node_rank for join in joins if join.preflight == "failed"}
            positions = (at for at in range(len(self.nodes)) if at not in failed)
            in_order = all(
                node_ranks[name] in (None, at) and not self.nodes[name].join.is_last_choice
                for at, name in zip(positions, first, strict=False)
            )
            is_chosen = in_order or waited >= ORDER_OF_NODES_SECONDS
            return self._in_previous_order(first) if is_chosen else None
        enough = len(ordered) >= least and waited >= self.plan.join_seconds
        return tuple(ordered) if enough else None

    def _in_previous_order(self, names: list[str]) -> tuple[str, ...]:
        """Order the nodes of a requeued job so that ranks start where their copies are."""
        kept: dict[int, str] = {}
        for join in (self.nodes[name].join for name in names):
            if join.former_rank is not None and 0 <= join.former_rank < len(names) * join.ranks:
                kept.setdefault(join.former_rank // join.ranks, join.node)
        placed = set(kept.values())
        others = (name for name in names if name not in placed)
        return tuple(kept.get(index) or next(others) for index in range(len(names)))

    def _usable(self, now: float) -> list[str]:
        """Return the nodes that can run ranks now, in the order in which they joined."""
        found = [
            (node.number, name)
            for name, node in self.nodes.items()
            if not (node.is_silent(now) or node.leaving or node.running or node.is_out_of_service)
            and name not in self.layout.without
            and node.join.preflight != "failed"
            and not (node.cannot_start and node.join.is_broken)
        ]
        return [name for _, name in sorted(found)]

    def _spares(self, now: float) -> tuple[str, ...]:
        idle = (name for name in self._usable(now) if name not in self._first_ranks)
        return tuple(name for name in idle if not self.nodes[name].join.is_broken)

    def sound_spares(self, now: float) -> set[str]:
        """Return the spares against which nothing is known but an operator's move."""
        placement = self.layout.placement
        vacated = set(placement.avoided).intersection(placement.unwanted)
        return set(self._spares(now)) - (self._suspects(now) - vacated)

    def missing_nodes(self, now: float) -> set[str]:
        """Return the nodes for whose slots the job is waiting, because no spare can take them."""
        is_waiting = self.phase is Phase.WAITING and now - self._since >= MISSING_SECONDS
        if not is_waiting or not self._may_decide(now):
            return set()
        moves = self._moves(set(self._usable(now)), now)
        return {name for name, spare in moves.items() if spare is None}

    def _members(self) -> list[str]:
        """Return the launchers that take part, first the deputies in the order of takeovers."""
        node_ranks = {name: index for index, name in enumerate(self.layout.slots)}
        without = set(self.layout.without)
        names = [
            name for name, node in self.nodes.items() if node.lost_t is None and name not in without
        ]
        names.sort(key=lambda name: node_ranks.get(name, len(node_ranks) + self.nodes[name].number))
        return list(dict.fromkeys([*choose_deputies(names, len(node_ranks)), *names]))

    def _publish_layout(self, now: float) -> None:
        """Send the deputies what they need to take over, and the others what is new to them."""
        self._members_changed = False
        self._layout_t = now
        names = self._members()
        joins = (self.nodes[name].join for name in names)
        members = tuple(LauncherMember(join.node, join.address, join.port) for join in joins)
        self.layout = replace(self.layout, members=members, spares=self._spares(now))
        connected = [name for name, node in self.nodes.items() if node.lost_t is None]
        whole = {*names[:DEPUTIES], self.layout.coordinator}
        for name, part in zip(connected, layout_parts(self.layout, connected), strict=True):
            node = self.nodes[name]
            if name in whole or len(connected) <= DEPUTIES:
                node.part = None
                self._outgoing.append((name, self.layout))
                continue
            if part != node.part:
                node.part = part
                self._outgoing.append((name, part))

    def _enter(self, phase: Phase, now: float) -> None:
        self.phase = phase
        self._since = now
        self._failure = None
        self._knows_size = False
