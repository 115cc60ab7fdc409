"""Decide when the ranks of a job start, stop and start again.

Pure: messages of launchers and the time go in, messages for launchers come out; no clock and no
I/O. Times are monotonic seconds of the launcher in which the coordinator runs.

A rank that fails ends the attempt of all ranks, because the others only wait for it. Where the site
restarts jobs, its controller decides and the coordinator carries out its order; the survivors save
their last step until that arrives. If no order comes, the coordinator decides with the same
placement function, failure record and budget (`outrider.model.recovery`), and with the contents
of the last order.

The waits for an order and for ranks to end last longer while a rank is writing a snapshot.

This module has the phases of an attempt. It asks `membership` who takes part, `job_stalls`,
`own_restarts` and `checkpoint_guard` whether to restart, and `slot_placement` where.
"""

import dataclasses
import math
from dataclasses import dataclass
from enum import StrEnum
from itertools import accumulate
from typing import Final, assert_never

from msgspec.structs import replace

from outrider.base.rank_environment import first_attempt_in, start_of_attempt
from outrider.launcher import coordinator_text
from outrider.launcher.checkpoint_guard import combined, restart_refusal, restart_warning
from outrider.launcher.checkpoint_use import CheckpointEvidence
from outrider.launcher.deputies import DEPUTIES, start_parts
from outrider.launcher.job_plan import NO_NODE, JobPlan
from outrider.launcher.job_stalls import JobStalls
from outrider.launcher.membership import Membership
from outrider.launcher.messages import (
    Checkpoints,
    Claim,
    Ended,
    Fetch,
    Finish,
    FromLauncher,
    Join,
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
from outrider.launcher.own_restarts import Failure, OwnRestarts
from outrider.launcher.restart_times import DowntimeClock
from outrider.launcher.slot_placement import SlotPlacement
from outrider.model.recovery.failure_record import FailureRecord
from outrider.protocol.wire import Placement
from outrider.snapshots.fixed_size import FixedSize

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
#: How long the site's restart is waited for after a drain, or before copies are given up, seconds.
REPLACEMENT_SECONDS: Final = 120.0
#: Least time between two layouts while nothing else happens, seconds.
LAYOUT_SECONDS: Final = 1.0
#: How often it is logged that nodes are missing, seconds.
REPORT_SECONDS: Final = 30.0
#: Up to this number of launchers, each message is followed by a look at the whole job.
SMALL_JOB: Final = 64


class Phase(StrEnum):
    """What the job does. `preparing`: nodes are chosen, and the fence is being raised."""

    WAITING = "waiting"
    PREPARING = "preparing"
    RUNNING = "running"
    STOPPING = "stopping"
    FINISHED = "finished"


@dataclass(frozen=True, slots=True, kw_only=True)
class _Stopping:
    """How the ranks of an attempt are being ended.

    Attributes:
        deadline_t: when nodes that still have ranks are no longer waited for.
        is_graceful: the ranks have time to save.
        is_ordered: the site has ordered it.
        cause: the failure that has led to it, if any.
    """

    deadline_t: float = 0.0
    is_graceful: bool = False
    is_ordered: bool = True
    cause: Failure | None = None


class Coordinator:
    """The state machine of a job's attempts.

    Args:
        plan: the job's options.
        node: where the coordinator runs.

    Attributes:
        log: lines for the operator; the driver prints and clears them.
        exit_code: set when the job is over.
        nodes: every launcher that has joined, by the name of its node.
    """

    def __init__(self, plan: JobPlan, node: str, now: float) -> None:
        self.plan = plan
        self.phase = Phase.WAITING
        self.log: list[str] = []
        self.exit_code: int | None = None
        self.layout = Layout(coordinator=node, launch=plan.launch)
        self._members = Membership(plan.job)
        self.nodes = self._members.nodes
        self._placement = SlotPlacement(plan, self._members, self.log.append)
        self._restarts = OwnRestarts(plan, self._members, self._placement, self.log.append)
        self._stalls = JobStalls(plan.hang_seconds, self.log.append)
        self._stalls.begin(now)
        self._downtime = DowntimeClock()
        self._phase_start_t = now
        self._wait_logged_t = now
        self._stopping = _Stopping()
        self._writing_t = -math.inf  # when a launcher last reported a rank that writes
        self._held_t = -math.inf  # when one last reported that the site waits with the restart
        #: Nodes with ranks of the running attempt that the site has drained or quarantined.
        self._drained_nodes: set[str] = set()
        #: Nodes whose killed ranks are no longer waited for. Once those end, they can run others.
        self._stuck_nodes: set[str] = set()
        self._failure: Failure | None = None
        #: The last attempt that has used standbys or received caches on any node.
        self._fast_attempt = 0
        #: The last attempt that failed or hung in its start.
        self._failed_start_attempt = -1
        #: The module of a standby that a rank could not use in that start.
        self._unfit_module = ""
        self._wait_seconds = plan.wait_seconds
        self._knows_size = False  # since the phase began
        self._unfinished_ranks = 0
        #: Node that has a slot -> its first rank.
        self._first_ranks: dict[str, int] = {}
        self._members_changed = False
        self._layout_checked_t = now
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
        self._index_slots()
        self._members.take_over(layout, now, after_silence=after_silence)
        if layout.running:
            self.phase = Phase.RUNNING
            self._unfinished_ranks = sum(layout.ranks)
            for name in layout.leaving:
                self._on_leaving(name, "its scheduler has ended it", now)
        return self

    # --- events ---

    def observe(self, node: str, message: FromLauncher, now: float) -> list[tuple[str, ToLauncher]]:
        """Handle a launcher's message and return the messages to send, with their receivers."""
        if isinstance(message, RankExit | Ended | Ping) and node in self.nodes:
            self._on_checkpoints(node, message.checkpoints, now)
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
                if message.writing and self.nodes[node].running_attempt == self.layout.attempt:
                    self._on_writing(node, now)
                self._fast_attempt = max(self._fast_attempt, message.fast_attempt)
                if message.steps is not None:
                    self._restarts.on_steps(message.steps)
                self._on_progress(node, message, now)
                if message.held:
                    self._held_t = now
                self._on_service(node, taken_out=message.taken_out)
                self._on_released(node, message.released_fence)
                join = self.nodes[node].join
                if (message.broken, message.domain) != (join.is_broken, join.domain):
                    self.nodes[node].join = replace(
                        join, is_broken=message.broken, domain=message.domain
                    )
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
            if loss := self._members.first_loss(self.layout, now):
                self._fail(loss, 1, now)
            if self._failure is None and self._stalls.is_stalled(now):
                self._check_stall(now)
            if self._failure is None:
                self._placement.name_bad_nodes(now - self._phase_start_t)
            if self._failure is not None and now >= self._decide_t(self._failure):
                self._decide(self._failure, now)
        if self.phase is Phase.STOPPING:
            self._check_stopped(now)
        if self.phase is Phase.WAITING:
            self._choose_nodes(now)
        if now - self._layout_checked_t >= LAYOUT_SECONDS:
            self._layout_checked_t = now
            changed = self._members_changed or self._spares(now) != self.layout.spares
            if changed and not self._members.awaits_launchers(self.layout, now):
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
        if size is not None and size != self._placement.fixed_size:
            self.log.append(f"the job's state needs {size.world} ranks, because {size.reason}")
        self._placement.fixed_size = size
        self._knows_size = True
        return self.advance(now)

    def has_majority(self, now: float) -> bool:
        """Return whether at least half as many launchers respond as the job has nodes."""
        return 2 * len(self._members.responsive(now)) >= len(self.layout.slots)

    def claim(self, address: str, port: int, now: float) -> Claim:
        """Return what another coordinator of the same job compares itself with."""
        layout = self.layout
        strength = (
            layout.attempt,
            len(self._members.responsive(now)),
            self._members.took_over,
            layout.coordinator,
        )
        return Claim(launch=layout.launch, address=address, port=port, strength=strength)

    def _take_messages(self) -> list[tuple[str, ToLauncher]]:
        out = self._outgoing
        self._outgoing = []
        return out

    def begin(self, fence: int, now: float) -> list[tuple[str, ToLauncher]]:
        """Start the attempt that was being prepared, under its fencing number."""
        if self.phase is not Phase.PREPARING:
            return []
        layout = self.layout
        self.layout = replace(layout, fence=fence, running=True, leaving=(), work=None)
        if layout.work and not layout.dropped_work:
            self.layout = replace(self.layout, dropped_work=layout.work[1])
            self.log.append(coordinator_text.dropped_work(layout.work[1]))  # again at the end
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
            unfit=self._unfit_module,
            checkpoints=layout.checkpoints,
        )
        self._failed_start_attempt = -1
        self._downtime = DowntimeClock()
        deputies = {
            member.node for member in self._members.in_takeover_order(self.layout)[:DEPUTIES]
        }
        for name, part in zip(layout.slots, start_parts(start), strict=True):
            node = self.nodes[name]
            node.running_attempt = layout.attempt
            node.finished_ranks.clear()
            self._outgoing.append((name, start if name in deputies else part))
        self._unfinished_ranks = sum(layout.ranks)
        self._writing_t = -math.inf
        self._drained_nodes.clear()
        self._stalls.begin(now)
        self._enter(Phase.RUNNING, now)
        self._publish_layout(now)
        return self.advance(now)

    def refuse_start(self, reason: str, now: float) -> list[tuple[str, ToLauncher]]:
        """End the job in place of the attempt that was being prepared."""
        self._finish(1, reason, now)
        return self._take_messages()

    # --- launchers ---

    def _on_join(self, join: Join, now: float) -> None:
        if reason := self._members.admit(join, now):
            self._outgoing.append((join.node, Refused(reason=reason)))
            return
        if join.wait_seconds is not None:
            self._wait_seconds = join.wait_seconds
        if join.node_failure_seconds is not None:
            self._placement.record.window_seconds = join.node_failure_seconds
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
            seconds = self.plan.grace_seconds if is_stopping and self._stopping.is_graceful else 0.0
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
            self._unfinished_ranks -= exit_.local_rank not in node.finished_ranks
            node.finished_ranks.add(exit_.local_rank)
            if exit_.has_dropped_work:
                self.layout = replace(self.layout, dropped_work="the place that a rank has logged")
            if not self._unfinished_ranks:
                place = self.layout.dropped_work
                self._finish(int(bool(place)), place and coordinator_text.dropped_work(place), now)
            return
        rank = self._first_ranks[name] + exit_.local_rank
        text = coordinator_text.rank_exit(rank, name, exit_.code)
        code = 128 - exit_.code if exit_.code < 0 else exit_.code
        if self._failure is None and (exit_.is_starting or exit_.unfit):
            self._failed_start_attempt = exit_.attempt
            self._unfit_module = exit_.unfit
        self._fail(text, code, now, rank=rank, node=name, trained=exit_.trained, error=exit_.error)

    def _on_ended(self, name: str, message: Ended, now: float) -> None:
        node = self.nodes[name]
        if message.idle_seconds is not None and message.attempt == self.layout.attempt:
            self._downtime.on_last_step(now - message.idle_seconds)
        if message.is_starting and self._stopping.cause is None and self.phase is Phase.STOPPING:
            self._failed_start_attempt = message.attempt
        if message.attempt >= node.running_attempt:
            node.running_attempt = 0
            self._stuck_nodes.discard(name)
        # The port of the attempt before may still be in use.
        node.join = replace(node.join, master_port=message.master_port)

    def _on_leaving(self, name: str, reason: str, now: float) -> None:
        self.nodes[name].is_leaving = True
        if self.phase is Phase.RUNNING and name in self._first_ranks:
            if name == self.layout.coordinator:
                self.layout = replace(self.layout, leaving=(name,))
            self._fail(f"{name} leaves: {reason}", 143, now, is_planned=True)

    def _on_checkpoints(self, name: str, seen: Checkpoints | None, now: float) -> None:
        if seen is None or self.phase is Phase.FINISHED:
            return
        if (known := combined(self.layout.checkpoints, seen)) != self.layout.checkpoints:
            self.layout = replace(self.layout, checkpoints=known)
        work = (name, seen.work) if seen.work else None
        if work != self.layout.work and (work or (self.layout.work or ("",))[0] == name):
            self.layout = replace(self.layout, work=work)
            self._members_changed = True  # a deputy needs it, should this node be lost
        if seen.evidence == CheckpointEvidence.UNREAD:
            self._finish(1, restart_refusal(seen), now)

    def _on_progress(self, name: str, ping: Ping, now: float) -> None:
        attempt = self.layout.attempt
        if self.phase is not Phase.RUNNING or name not in self._first_ranks:
            return
        if ping.stepped and ping.stepped[0] == attempt:
            self._stalls.on_step(now - ping.stepped[1])
        if ping.stacks and ping.stacks[0] == attempt:
            first = self._first_ranks[name]
            self._stalls.add(ping.stacks[1], range(first, first + self.nodes[name].join.ranks), now)

    def _on_writing(self, name: str, now: float) -> None:
        failure = self._failure
        if failure and failure.awaits_order and self._writing_t < failure.t:
            self.log.append(f"a rank on {name} is writing a snapshot: the restart waits for it")
        self._writing_t = now
        self._downtime.on_writing(now)

    def _on_service(self, name: str, *, taken_out: bool) -> None:
        self.nodes[name].is_out_of_service = taken_out
        if taken_out:
            self._restarts.on_node_removed(name)
        if not taken_out:
            self._drained_nodes.discard(name)
        elif self.phase is Phase.RUNNING and name in self._first_ranks:
            if not self._drained_nodes:
                self.log.append(f"the site has quarantined {name}: waiting for its replacement")
            self._drained_nodes.add(name)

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
        if self.plan.guards_orders and (refusal := restart_refusal(layout.checkpoints)):
            self.layout = replace(layout, order_fence=order.fence)
            if self._failure is not None:
                self._finish(self._failure.code, f"{self._failure.text}; {refusal}", now)
            elif self.phase is Phase.RUNNING:
                self.log.append(f"the job is left running ({order.reason}); {refusal}")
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
            window_seconds = self._placement.record.window_seconds
            self._placement.record = FailureRecord(window_seconds=window_seconds)
        self._held_t = -math.inf
        if order.discard_copies:
            self.layout = replace(self.layout, discarded_attempt=layout.attempt)
        self.log.append(f"restart ordered by the site: {order.reason or 'no reason given'}")
        if self.phase in (Phase.RUNNING, Phase.PREPARING):
            self._restarts.forget_failures()
            # The snapshot before an order is of the attempt that it names: a newer one has none.
            must_save = placement.graceful or (is_old and not order.discard_copies)
            self._stop(
                self.plan.grace_seconds if must_save else 0.0, order.reason, now, is_ordered=True
            )

    # --- decisions ---

    def _site_acts(self, now: float) -> bool:
        return any(node.join.site_acts for node in self.nodes.values() if not node.is_silent(now))

    def _check_stall(self, now: float) -> None:
        """Fail an attempt that has reached the limit of a stall, unless it would stay down."""
        layout, size = self.layout, sum(self.layout.ranks)
        limit = self._stalls.reached_limit(size, now, site_acts=self._site_acts(now))
        if limit is None:
            return
        refusal = restart_refusal(layout.checkpoints) if self.plan.guards_checkpoints else ""
        if limit.ground == "watchdog" and layout.restarts >= self.plan.max_restarts:
            refusal = "no restart is left"
        if refusal and self._stalls.is_left_running:
            return
        text = f"{limit.reason}; {self._stalls.describe(size, now)}"
        if refusal:
            self._stalls.is_left_running = True
            self.log.append(f"the job is left running ({text}); {refusal}")
        else:
            self._fail(text, 1, now, asks_site=not self._stalls.has_steps(now))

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
        asks_site: bool = True,
    ) -> None:
        """Record the first failure of the attempt; the later ones follow from it.

        Args:
            is_planned: a scheduler or a person ends a launcher. The site orders nothing for that,
                and the other ranks must save while those of that node still wait for them.
        """
        if self._failure is not None:
            return
        site_acts = asks_site and self._site_acts(now)
        wait = self.plan.order_seconds if site_acts else SETTLE_SECONDS
        if site_acts and is_planned and not self._drained_nodes:
            site_acts = False
            wait = LEAVING_SECONDS
        self._failure = Failure(
            t=now,
            decide_t=now + wait,
            ran_seconds=now - self._phase_start_t,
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
        is_last = self._restarts.may_lose_steps(failure) and not self._spares(failure.t)
        needs_site = self._drained_nodes or is_last
        seconds = REPLACEMENT_SECONDS if needs_site else self.plan.order_seconds
        deadline = self._after_writing(failure.t + seconds, seconds)
        return max(deadline, self._held_t + self.plan.order_seconds)

    def _after_writing(self, deadline: float, seconds: float) -> float:
        """Return a deadline, moved to `seconds` after the last report of a rank that writes."""
        return max(deadline, min(self._writing_t + seconds, deadline + WRITING_SECONDS_MAX))

    def _decide(self, failure: Failure, now: float) -> None:
        """Restart after a failure for which no order came, or give up."""
        if all(self.nodes[name].is_leaving for name in self.layout.slots):
            # A replacement that exited with an earlier failure's code would fail its Job for good.
            self._finish(143 if self._spares(now) else failure.code, "all nodes leave", now)
            return
        if failure.is_planned:  # a drain or a pre-emption is no failure of the job
            self.log.append(f"{failure.text}; restarting all ranks")
        elif self._has_fast_start_failed:
            self.log.append(coordinator_text.cold_restart(failure.text))
        else:
            verdict = self._restarts.decide(failure, self.layout, now)
            if verdict.refusal:
                self._finish(failure.code, verdict.refusal, now)
                return
            self.layout = replace(self.layout, restarts=verdict.restarts)
        self._stop(self.plan.grace_seconds, failure.text, now, is_ordered=False)

    @property
    def _has_fast_start_failed(self) -> bool:
        return self._failed_start_attempt == self._fast_attempt

    def _may_restart(self, now: float) -> bool:
        """End the job, or log how it restarts. Ranks may have saved while they ended."""
        cause = self._stopping.cause
        guarded = self.plan.guards_checkpoints and not self._stopping.is_ordered
        if guarded and (refusal := restart_refusal(self.layout.checkpoints)):
            self._failure = cause
            self._finish(cause.code if cause else 1, refusal, now)
            return False
        if warning := restart_warning(self.layout.checkpoints):
            self.log.append(warning)
        return True

    def _stop(self, grace_seconds: float, reason: str, now: float, *, is_ordered: bool) -> None:
        """End the running attempt on all nodes."""
        attempt = self.layout.attempt
        self.layout = replace(self.layout, running=False)
        rank = self._failed_rank
        stop = Stop(attempt=attempt, grace_seconds=grace_seconds, reason=reason, rank=rank)
        if not is_ordered and self._failure and not self._failure.is_planned:
            present = self._members.responsive(now) - self._drained_nodes
            moves = self._placement.moves(self.layout, present, now)
            if all(moves.values()) and len(moves) < len(self.layout.slots):
                nodes = zip(self._first_ranks.items(), self.layout.ranks, strict=True)
                moved = tuple((first, count) for (name, first), count in nodes if name in moves)
                stop = replace(stop, moved=moved)
        for name, node in self.nodes.items():
            if node.running_attempt and node.lost_t is None:
                self._outgoing.append((name, stop))
        self._stopping = _Stopping(
            deadline_t=now + grace_seconds + KILL_SECONDS,
            is_graceful=grace_seconds > 0,
            is_ordered=is_ordered,
            cause=self._failure,
        )
        self._downtime.on_stop(self._fault_t(now), now)
        self._enter(Phase.STOPPING, now)

    @property
    def _failed_rank(self) -> int:
        """The rank whose exit was the attempt's first failure; -1: there is none."""
        return self._failure.rank if self._failure is not None else -1

    def _fault_t(self, now: float) -> float | None:
        """Return when the attempt stalled, a rank failed or a node fell silent; None: none has."""
        nodes = (self.nodes[name] for name in self.layout.slots)
        times = [node.heard_t for node in nodes if node.is_silent(now)]
        if (stalled_t := self._stalls.start_t) is not None:  # a stopped rank may yet end its step
            times.append(stalled_t)
        return min([*times, self._failure.t] if self._failure else times, default=None)

    def _check_stopped(self, now: float) -> None:
        """Continue when all ranks of the attempt are gone, without nodes whose ranks do not end."""
        ignored = self._stuck_nodes.union(self.layout.without)
        left = [
            name
            for name, node in self.nodes.items()
            if node.running_attempt and not node.is_silent(now) and name not in ignored
        ]
        stop_by = self._stopping.deadline_t
        if self._stopping.is_graceful:
            stop_by = self._after_writing(stop_by, KILL_SECONDS)
        if (left and now < stop_by) or self._members.awaits_launchers(self.layout, now):
            return
        if left:
            self.log.append(coordinator_text.stuck_processes(left))
            self._stuck_nodes.update(left)
        if self._may_restart(now):
            self._downtime.on_stopped(now)
            self._enter(Phase.WAITING, now)

    def _finish(self, code: int, reason: str, now: float) -> None:
        self.exit_code = code
        if code and self.layout.work and not self.layout.dropped_work:
            self.log.append(coordinator_text.unfinished_work(self.layout.work[1]))
        if reason:
            self.log.append(reason)
        finish = Finish(code=code, rank=self._failed_rank, reason=reason)
        self._outgoing += [(name, finish) for name in self.nodes]
        self._enter(Phase.FINISHED, now)

    # --- the nodes of an attempt ---

    def _choose_nodes(self, now: float) -> None:
        """Choose the nodes of the next attempt, as soon as there are enough."""
        layout = self.layout
        waited_seconds = now - self._phase_start_t
        is_held = bool(layout.slots) and now - self._held_t < self.plan.order_seconds
        may_choose = self._may_decide(now) and not (self.needs_fixed_size or is_held)
        limit = self._wait_seconds if layout.slots else self.plan.node_seconds
        if may_choose and (chosen := self._placement.next_layout(layout, waited_seconds, now)):
            self.layout = chosen
            self._index_slots()
            self._enter(Phase.PREPARING, now)
        elif self._members.has_lost_allocation(now):
            self._finish(NO_NODE, "the job's own allocation has ended", now)
        elif waited_seconds > limit:
            ready = self._placement.readiness(layout, now)
            self._finish(NO_NODE, f"{ready} after {limit:g} s", now)
        elif now - max(self._phase_start_t, self._wait_logged_t) > REPORT_SECONDS:
            self._wait_logged_t = now
            ready = self._placement.readiness(layout, now)
            self.log.append(f"waiting for launchers: {ready} are ready")

    def _may_decide(self, now: float) -> bool:
        return self._members.may_decide(self.layout, self.plan.nodes_min, now)

    def _index_slots(self) -> None:
        firsts = accumulate(self.layout.ranks, initial=0)
        self._first_ranks = dict(zip(self.layout.slots, firsts, strict=False))

    def _spares(self, now: float) -> tuple[str, ...]:
        return self._members.spares(self.layout, now)

    def healthy_spares(self, now: float) -> set[str]:
        """Return the spares against which nothing is known but an operator's move."""
        return self._placement.healthy_spares(self.layout, now)

    def missing_nodes(self, now: float) -> set[str]:
        """Return the nodes for whose slots the job is waiting, because no spare can take them."""
        is_waiting = self.phase is Phase.WAITING and now - self._phase_start_t >= MISSING_SECONDS
        if not is_waiting or not self._may_decide(now):
            return set()
        usable = set(self._members.usable(self.layout, now))
        moves = self._placement.moves(self.layout, usable, now)
        return {name for name, spare in moves.items() if spare is None}

    def _publish_layout(self, now: float) -> None:
        """Send the deputies what they need to take over, and the others what is new to them."""
        self._members_changed = False
        self._layout_checked_t = now
        members = self._members.in_takeover_order(self.layout)
        self.layout = replace(self.layout, members=members, spares=self._spares(now))
        self._outgoing += self._members.layouts_to_send(self.layout)

    def _enter(self, phase: Phase, now: float) -> None:
        self.phase = phase
        self._phase_start_t = now
        self._failure = None
        self._knows_size = False
