"""The local ranks: connections, progress, commands from witnesses, exits, and their signals.

`step` and `phase` signals come from the ranks' progress pages, `job` signals from the slots. Only
changes are reported. They are used for all `job.*` faults, and as proof that a node is alive (a
step finished after a silence). Cost: about 10 microseconds for each progress page that has changed.
"""

import math
import os
import time
from collections.abc import Callable
from operator import is_
from typing import Any, TypedDict
from weakref import WeakKeyDictionary

import msgspec

from collectors.agent.base.loop import EventLoop
from collectors.agent.base.slots import ConnectedRank, NodeSlots, Slot, of_newest_start, open_gpus
from collectors.agent.copies.copy_owner import CopyOwner
from collectors.agent.copies.partner import PartnerCopies
from collectors.agent.jobs.local_socket import Connection
from collectors.agent.jobs.lost_ranks import LostRankWriter
from collectors.agent.jobs.snapshot_progress import SnapshotProgress
from collectors.runtime.pidfd import open_pidfd, process_start_ticks, process_state, read_exit_code
from collectors.runtime.types import ChangeFilter, LocalRank
from outrider.model.job_keys import JobUser, Tenant, addresses, job_key, own_id
from outrider.protocol.cells import METRICS, SAVING_COSTS, Command, SideCell, TrainerCell
from outrider.protocol.check_output import CHECK_OUTPUT_MAX
from outrider.protocol.local_socket.launcher import (
    ExitReport,
    JobDescription,
    PreflightReport,
    RestartReport,
)
from outrider.protocol.local_socket.rank import RankAnswer, RankEvent, Rejection, RerunOrder, encode
from outrider.protocol.lost_ranks import WrittenSnapshot
from outrider.protocol.progress_page import can_name
from outrider.protocol.wire import Order
from outrider.signals import Signal, SignalData, is_writing

#: Shortest time between reports of progress within one phase; they only show that it advances.
PROGRESS_SECONDS = 1.0
#: Progress pages are read at fixed intervals. A step that is early by this share of the reporting
#: interval is reported now and not one read later; the next one is not due earlier for it.
EARLY_SHARE = 0.1
#: The time from step to step is sent if step and data time together differ from it by this share.
STEP_TIME_SHARE = 0.02
#: While no slot comes or goes, membership is checked again at this interval, so that `ChangeFilter`
#: can repeat it every five minutes.
MEMBERSHIP_CHECK_SECONDS = 10.0
#: A launcher is the parent and has the exact exit code; the kernel's report waits this long
#: for it.
LAUNCHER_SECONDS = 0.3
#: A rank that an earlier agent has left tries to connect again twice within this time.
RECONNECT_SECONDS = 5.0
#: Stop orders remembered for ranks that connect late.
STOPS_REMEMBERED = 64
#: Exits remembered, so that none is reported twice.
EXITS_REMEMBERED = 512
#: Characters of a rank's last exception that are passed on.
ERROR_CHARS_MAX = 300
#: Jobs whose rerun is remembered.
JOBS_REMEMBERED = 256
#: A rank's answer waits this long for other jobs' copies to be freed, and checks at this interval.
EVICTION_SECONDS = 30.0
EVICTION_POLL_SECONDS = 0.02
_COMMANDS: dict[str, Command] = {
    "copy": "copy",
    "publish": "publish",
    "drop": "drop",
    "stop": "exit",
}


class RankNames(TypedDict):
    """The subject keys of a signal about a rank."""

    node: str
    job: str
    rank: int


class ProgressReporter:
    """Turns one rank's progress page into signals.

    Args:
        subject: node, job and rank of the signals.
        data: included in every signal (attempt, slot).
        step_seconds: shortest time between two `step` signals.
    """

    def __init__(self, subject: RankNames, data: SignalData, step_seconds: float) -> None:
        self._subject = subject
        self._data = data
        self._step_seconds = step_seconds
        self._step = -1
        self._end_ns = 0
        self._step_due = -math.inf
        self._phase_sent_at = -math.inf
        self._phase: tuple[str, str] = ("", "running")
        self._progress = -1
        #: A report is delayed by the rate limit: call `update` again even if the progress page is
        #: unchanged.
        self.pending = False

    def update(
        self, trainer: TrainerCell | None, side: SideCell | None, now: float
    ) -> list[Signal]:
        """Return the signals for changes since the last call.

        Args:
            trainer, side: the progress page's cells; None for one that is being written.
            now: monotonic seconds.
        """
        if trainer is None:
            return []
        signals = []
        if trainer.step < self._step:
            # The process has attached again. Witnesses count a job's steps again from its phase
            # `init`, which may have passed between two reads of the progress page.
            self._step = -1
            self._phase = ("init", "running")
            signals.append(self._signal("phase", "init", {"progress": 0}, now))
        self.pending = trainer.step > self._step
        if self.pending and now >= self._step_due - EARLY_SHARE * self._step_seconds:
            self.pending = False
            data = _step_data(trainer, side, now)
            if self._step >= 0 and trainer.phase_ns <= self._end_ns < trainer.end_ns:
                # A script may wait outside its steps, for its device or for data.
                step_seconds = (trainer.end_ns - self._end_ns) / (trainer.step - self._step) / 1e9
                if (
                    abs(step_seconds - data["step_s"] - data.get("data_s", 0.0))
                    > STEP_TIME_SHARE * step_seconds
                ):
                    data["pace_s"] = max(round(step_seconds, 6), 1e-6)
            self._step = trainer.step
            self._end_ns = trainer.end_ns
            self._step_due = max(self._step_due, now) + self._step_seconds
            signals.append(self._signal("step", trainer.step, data, now))
        phase = (trainer.phase, side.situation if side else self._phase[1])
        progressed = trainer.progress != self._progress and trainer.phase != "train"
        progress_due = progressed and now - self._phase_sent_at >= PROGRESS_SECONDS and not signals
        started = trainer.phase_ns > 0 or trainer.progress > 0 or phase[1] != "running"
        if started and (phase != self._phase or progress_due):
            self._phase = phase
            self._phase_sent_at = now
            data = _phase_data(trainer, side, now)
            signals.append(self._signal("phase", trainer.phase, data, now))
        if signals:
            self._progress = trainer.progress
        elif progressed:
            self.pending = True
        return signals

    def _signal(self, kind: str, value: int | str, data: SignalData, now: float) -> Signal:
        merged = {**self._data, **data}
        return Signal(t=now, kind=kind, value=value, source="page", data=merged, **self._subject)


def _step_data(trainer: TrainerCell, side: SideCell | None, now: float) -> SignalData:
    data: SignalData = {
        "step_s": (trainer.end_ns - trainer.begin_ns + 500) // 1000 / 1e6,
        "age_s": max(0, round(now * 1e6) - trainer.end_ns // 1000) / 1e6,
        "progress": trainer.progress,
    }
    for name in METRICS:
        if (value := getattr(trainer, name)) is not None:
            data[name] = value
    if trainer.unchanged is not None:
        data["unchanged"] = trainer.unchanged
    if trainer.stage is not None and ("compute_s" in data or "wait_s" in data):
        data["stage"] = trainer.stage
    if trainer.reference_loss is not None and "loss" in data:
        data["reference_loss"] = trainer.reference_loss
    for name in SAVING_COSTS if side is not None else ():
        if (value := getattr(side, name)) is not None:
            data[name] = value
    return data


def _phase_data(trainer: TrainerCell, side: SideCell | None, now: float) -> SignalData:
    data: SignalData = {"progress": trainer.progress}
    if trainer.phase_ns:
        data["age_s"] = round(max(0.0, now - trainer.phase_ns / 1e9), 6)
    if trainer.open >= 0:
        data["open_step"] = trainer.open
        data["open_s"] = round(max(0.0, now - trainer.open_begin_ns / 1e9), 6)
    if side is not None:
        data["situation"] = side.situation
        data["copies"] = [step for step in side.labels if step >= 0]
    return data


class MembershipReporter:
    """Reports which ranks of which jobs run on this node; witnesses combine the nodes' reports.

    Works with any launcher (torchrun, Slurm, Kubernetes, a shell). Ranks cannot determine whether
    their job is synchronous; a launcher's description of the job takes precedence on the witness.

    Args:
        node: this node.
        table: its slots.
        emit: called with each signal.
    """

    def __init__(self, node: str, table: NodeSlots, emit: Callable[[Signal], Any]) -> None:
        self._node = node
        self._table = table
        self._emit = emit
        self._changes = ChangeFilter()
        self._running: list[Slot] = []
        self._check_at = 0.0

    def forget(self) -> None:
        """Let the next `report` repeat all jobs."""
        self._changes.retain(set())
        self._check_at = 0.0

    def report(self, now: float) -> None:
        """Emit a `job` signal for each job whose local ranks have changed.

        Called at every read of the progress pages, so it returns early if the same slots are
        running. `now`: monotonic seconds.
        """
        running = [slot for slot in self._table if not slot.ended]
        same = len(running) == len(self._running) and all(
            map(is_, running, self._running, strict=False)
        )
        if same and now < self._check_at:
            return
        self._running = running
        self._check_at = now + MEMBERSHIP_CHECK_SECONDS
        jobs: dict[str, list[Slot]] = {}
        for slot in running:
            jobs.setdefault(slot.rank.job_key, []).append(slot)
        self._changes.retain(set(jobs))
        for key, slots in sorted(jobs.items()):
            self._report_job(key, slots, now)

    def _report_job(self, key: str, slots: list[Slot], now: float) -> None:
        job, launch, user = slots[0].rank.job, slots[0].rank.launch, slots[0].rank.job_user
        attempt = max(slot.rank.attempt for slot in slots)
        ranks = {slot.rank.rank: slot.rank for slot in slots if slot.rank.attempt == attempt}
        world = max(rank.world for rank in ranks.values())
        base = next(iter(ranks.values())).base
        members = []
        for index, number in enumerate(sorted(ranks)):
            gpu = ranks[number].gpu
            members.append((number, index if gpu is None else gpu))
        uuids = [
            (number, process.gpu_uuid)
            for number, process in sorted(ranks.items())
            if process.gpu_uuid
        ]
        value = (attempt, base, world, members, uuids, user)
        if world < 1 or not self._changes.is_due(key, value, now):
            return
        data: SignalData = {
            "attempt": attempt,
            "world": world,
            "members": members,
            "synchronous": False,
            "told_by": "rank",
            **user.data(),
        }
        if base is not None:
            data["base"] = base
        if launch:
            data["launch"] = launch
        if owner := next(iter(ranks.values())).owner:
            data["owner"] = msgspec.to_builtins(owner)
        self._emit(
            Signal(
                t=now,
                kind="job",
                value=attempt,
                node=self._node,
                job=job,
                source="agent",
                data=data,
            )
        )
        if uuids:
            gpus: SignalData = {
                "uuids": uuids,
                **({"launch": launch, **user.data()} if launch else {}),
            }
            self._emit(
                Signal(t=now, kind="rank_gpus", node=self._node, job=job, source="agent", data=gpus)
            )


class RankManager:
    """All ranks of this node. Runs in the agent's loop.

    Args:
        loop: the agent's loop.
        node, boot: identity of the node.
        table: the slots.
        emit: called with each signal.
        step_seconds: shortest time between `step` signals of a rank.
        launchers: returns how many launchers are connected.
        partner: keeps copies on a second node.
        on_change: called when a rank starts or exits.
        replays: returns whether the site's policy allows a rerun of a job.
        has_process: returns whether a launcher or a rank without the SDK of a job runs here.
        kept_seconds: the longest time from a job's failure to its restore.
    """

    def __init__(
        self,
        *,
        loop: EventLoop,
        node: str,
        boot: str,
        table: NodeSlots,
        emit: Callable[[Signal], Any],
        step_seconds: float,
        launchers: Callable[[], int],
        partner: PartnerCopies,
        on_change: Callable[[], None],
        reruns: Callable[[str], bool] = lambda _: False,
        has_process: Callable[[str], bool] = lambda _: False,
        kept_seconds: float = math.inf,
    ) -> None:
        self._loop = loop
        self._node = node
        self._boot = boot
        self.table = table
        self._emit = emit
        self._step_seconds = step_seconds
        self._launchers = launchers
        self._on_change = on_change
        self._allows_rerun = reruns
        #: Job -> the newest order with a rerun, for the ranks of its later attempts.
        self._rerun_orders: dict[str, Order] = {}
        self._snapshot_progress = SnapshotProgress(emit)
        #: Of the slots that are watched; an entry goes with its slot.
        self._reporters: WeakKeyDictionary[Slot, ProgressReporter] = WeakKeyDictionary()
        self._reported_exits: dict[tuple[str, object, int, int, int], int | None] = {}
        self._stops: list[Order] = []
        self._membership = MembershipReporter(node, table, emit)
        self._partner = partner
        self._lost_ranks = LostRankWriter(loop, partner, self._on_lost_rank_written)
        self.copies = CopyOwner(
            table,
            partner,
            monotonic=loop.clock.monotonic,
            kept_seconds=kept_seconds,
            has_process=has_process,
            being_written=lambda: [rank for rank, _ in self._lost_ranks.running()],
        )
        self.commands = 0

    def adopt(self) -> None:
        """Continue with the ranks of an earlier agent; report those that have exited since."""
        slots = self.table.adopt()
        ranks = [slot.rank for slot in slots]
        running = {
            rank.job_key for rank in ranks if process_start_ticks(rank.pid) == rank.start_ticks
        }
        for slot in slots:  # what a finished job has left behind must not announce it again
            slot.ended |= slot.rank.job_key not in running
        # Ranks take seconds to connect again, and one on another node may be waiting for a copy.
        if any(slot.rank.partner and not slot.ended for slot in slots) or self._partner.kept():
            self._partner.start()
        for slot in slots:
            self._track(slot)
        self._loop.call_at(self._loop.clock.monotonic() + RECONNECT_SECONDS, self._report_unseen)

    def _report_unseen(self) -> None:
        """Report ranks whose steps this agent cannot see as idle, or they would seem to hang.

        One that is stopped, or sleeps in the kernel, cannot connect because it does hang.
        """
        for slot in self.table:
            rank = slot.rank
            if slot.is_unseen and not slot.ended and process_state(rank.pid) in ("R", "S"):
                self._emit(
                    Signal(
                        t=self._loop.clock.monotonic(),
                        kind="phase",
                        value="idle",
                        source="agent",
                        text="not watched: the rank has not connected to the restarted agent",
                        data=_start_and_slot(rank),
                        **self._subject(rank.job, rank.rank),
                    )
                )

    def local(self) -> list[LocalRank]:
        """Return the ranks that are running on this node."""
        return [
            LocalRank(
                job=rank.job,
                rank=rank.rank,
                slot=rank.slot,
                attempt=rank.attempt,
                pid=rank.pid,
                uid=rank.uid,
                world=rank.world,
                gpu_uuid=rank.gpu_uuid,
                dump_prefix=rank.dump_prefix,
                launch=rank.job_id,
            )
            for rank in (slot.rank for slot in self.table if not slot.ended)
        ]

    def poll(self) -> None:
        """Read the changed progress pages of running ranks, and emit their signals."""
        for slot in self.table:
            reporter = self._reporters.get(slot)  # None: its memory is being reserved
            if reporter and not slot.ended and (slot.has_changed() or reporter.pending):
                self._report_progress(slot)
        now = self._loop.clock.monotonic()
        self._membership.report(now)
        self._lost_ranks.write_newly_lost()
        for rank, order in self._lost_ranks.running():
            self._snapshot_progress.add(self._lost_rank_signal(rank, order, order.step, "writing"))
        self._snapshot_progress.flush(now)
        if self._partner.asks_for_room():
            self.copies.free_unneeded()

    def forget_quarantine(self) -> None:
        """Drop the stop orders for the whole node, which was released, so ranks may start."""
        self._stops = [order for order in self._stops if order.job is not None]

    def end_snapshot(self, job: str | None) -> None:
        """Write no copies for the ranks of a job that end from now on."""
        self._lost_ranks.forget(job)

    def report_jobs_again(self) -> None:
        """Repeat which ranks run here, for witnesses that may have lost their state."""
        self._membership.forget()

    def execute(self, order: Order) -> int:
        """Write an order to the progress pages of the ranks it addresses; return their number."""
        if order.order == "drop":
            self.end_snapshot(job_key(order.job or "", order.launch))
        if order.order == "drop" and order.attempt is not None:
            self.copies.discard(order.job or "", order.launch, order.attempt)
            if order.replay is not None and order.job is not None:
                _remember(self._rerun_orders, job_key(order.job, order.launch), order)
            return 0
        deadline_ns = 0
        if order.deadline_s is not None:
            deadline_ns = time.monotonic_ns() + int(order.deadline_s * 1e9)
        if order.order == "stop":
            self._stops = [*self._stops, order][-STOPS_REMEMBERED:]
        slots = self.table.matching(
            order.job, order.ranks, order.attempt, order.fence, order.launch
        )
        for slot in slots:
            slot.writer.write(
                _COMMANDS[order.order],
                step=order.step,
                fence=order.fence,
                deadline_ns=deadline_ns,
                incident=order.incident or "",
                ranks=order.ranks,
            )
        self.commands += len(slots)
        if order.order == "publish":
            if slots and not can_name(order.ranks):
                print(
                    f"the surviving ranks of {order.job} are too scattered to be listed: its "
                    "snapshot first waits for the lost ones too",
                    flush=True,
                )
            written = self.table.of_attempt(order.job, order.attempt, order.fence, order.launch)
            self._lost_ranks.write(written, order)
            if written and not any(slot.rank.copy_bytes or slot.rank.saves for slot in written):
                # Ranks that save nothing may end before they report that, and the restart would
                # wait.
                data: SignalData = {"state": "skipped", "fence": order.fence}
                self.on_rank_event(written[0].rank, RankEvent(kind="snapshot", data=data))
        return len(slots)

    def _on_lost_rank_written(
        self, rank: ConnectedRank, order: Order, written: WrittenSnapshot
    ) -> None:
        """Report the snapshot that a lost rank's copy was written for."""
        self._emit(
            self._lost_rank_signal(
                rank, order, written.step, "committed", manifest=written.manifest
            )
        )

    def _lost_rank_signal(
        self, rank: ConnectedRank, order: Order, step: int | None, state: str, **details: str
    ) -> Signal:
        data = {
            "state": state,
            "cause": "emergency",
            "incident": order.incident,
            "fence": order.fence,
            **details,
        }
        return Signal(
            t=self._loop.clock.monotonic(),
            kind="snapshot",
            value=step,
            source="agent",
            data={**data, **_start_and_slot(rank)},
            **self._subject(rank.job, rank.rank),
        )

    # Messages on the local socket (see local_socket.ConnectionHandler).

    def launcher_uid(self, pid: int) -> int | None:
        """Return `ConnectedRank.launcher_uid` of a process that has a slot."""
        ranks = (slot.rank for slot in self.table if not slot.ended)
        return next((rank.launcher_uid for rank in ranks if rank.pid == pid), None)

    def former_rank(self, job: str, tenant: Tenant) -> int | None:
        """Return the first rank of a job's last start here, while its copies are kept."""
        ranks = of_newest_start([slot.rank for slot in self.table if slot.rank.job == job])
        return min((rank.slot for rank in ranks if tenant in (0, rank.tenant)), default=None)

    def on_rank_hello(self, rank: ConnectedRank, connection: Connection) -> None:
        """Assign memory files to a rank and pass it their descriptors."""
        most = self._partner.partners if self._partner.destination else 0
        second = rank.second_partner if self._partner.partners > 1 else ""
        rank = msgspec.structs.replace(
            rank,
            boot=self._boot,
            start_ticks=process_start_ticks(rank.pid),
            open_gpus=open_gpus(rank.pid),
            partner=self._partner.resolve(rank.partner),
            second_partner=self._partner.resolve(second),
            partner_nodes=min(rank.partner_nodes, most),
        )
        self._assign(rank, connection, self._loop.clock.monotonic() + EVICTION_SECONDS)

    def _assign(self, rank: ConnectedRank, connection: Connection, deadline: float) -> None:
        """Answer a rank. If memory is short, first evict copies of jobs that left the node."""
        may_wait = self._loop.clock.monotonic() < deadline
        if may_wait and self.table.lacks_room(rank) and self.copies.make_room(rank):
            self._loop.call_later(
                EVICTION_POLL_SECONDS, lambda: self._assign(rank, connection, deadline)
            )
            return

        def done(slot: Slot | None, reason: str) -> None:
            self._loop.post(lambda: self._on_assigned(slot, reason, connection))

        def on_reserving(slot: Slot) -> None:
            self._on_assigned(slot, "", connection, is_reserving=True)

        self.table.assign(rank, done, on_reserving if rank.restores else None)

    def _on_assigned(
        self, slot: Slot | None, reason: str, connection: Connection, *, is_reserving: bool = False
    ) -> None:
        if slot is None or slot not in self.table:
            connection.reply(encode(Rejection(error=reason or "another process has the slot now")))
            return
        if slot not in self._reporters:
            self._track(slot)
        slot.is_unseen = False
        answer = RankAnswer(
            node=self._node,
            progress=str(slot.progress),
            copy=str(slot.copy),
            previous=str(slot.previous) if slot.previous_bytes else "",
            gone=self.copies.why_gone(slot.rank) or "",
            rack=self._partner.rack,
            copies_at=self._partner.destination,
            partners=self._partner.partners,
            serves=bool(self._partner.kept(slot.rank.job)),
            stacks=True,
            node_files=True,
            figures=self._allows_rerun(slot.rank.job),
            replay=self._rerun_order(slot.rank),
            reserving=is_reserving,
        )
        with slot.descriptors() as descriptors:
            connection.reply(encode(answer), descriptors)

    def _rerun_order(self, rank: ConnectedRank) -> RerunOrder | None:
        newest_first = reversed(self._rerun_orders.items())
        order = next((order for key, order in newest_first if addresses(key, rank.job_key)), None)
        if order is None or (plan := order.replay) is None or not _follows(rank, order):
            return None
        return RerunOrder(order.fence, plan.first, plan.last, plan.earliest, plan.skips)

    def on_rank_event(self, rank: ConnectedRank, event: RankEvent) -> None:
        """Forward a rank's event as a signal."""
        data = {**event.data, **_start_and_slot(rank)}
        signal = Signal(
            t=self._loop.clock.monotonic(),
            kind=event.kind,
            value=event.value,
            text=event.text,
            source="sdk",
            data=data,
            **self._subject(rank.job, rank.rank),
        )
        if event.kind == "snapshot":
            self._lost_ranks.on_snapshot(rank.job_key, data.get("fence"), data.get("state"))
            self.copies.note_snapshot(rank, data.get("state"), data.get("cause"), event.value)
        if is_writing(signal):
            self._snapshot_progress.add(signal)
        else:
            self._emit(signal)

    def on_exit_report(self, report: ExitReport, user: JobUser) -> None:
        """Report an exit with the exit code from the launcher, the parent process."""
        data: SignalData = {
            "attempt": report.attempt,
            "slot": report.slot,
            "pid": report.pid,
            "seen_by": "launcher",
            **user.data(),
            "launch": report.launch,
        }
        if report.reason:
            data["reason"] = report.reason
        if report.error:
            data["error"] = report.error[:ERROR_CHARS_MAX]
        if report.launcher_leaves:
            data["launcher_leaves"] = True
        if report.fence:
            data["fence"] = report.fence
        self._report_exit(report.job, report.attempt, report.rank, report.pid, report.code, data)

    def on_restart_report(self, report: RestartReport, user: JobUser) -> None:
        """Forward the phases of a job's restart."""
        data = {key: value for key, value in msgspec.to_builtins(report).items() if key != "job"}
        self._emit(
            Signal(
                t=self._loop.clock.monotonic(),
                kind="restart_phases",
                node=self._node,
                job=report.job,
                source="launcher",
                data=data | user.data(),
            )
        )

    def on_preflight(self, report: PreflightReport, user: JobUser) -> None:
        """Forward this node's result in a launcher's test of its nodes."""
        self._emit(
            Signal(
                t=self._loop.clock.monotonic(),
                kind="node_check",
                value=report.result,
                node=self._node,
                source="launcher",
                data={"occasion": "preflight", **user.data()},
                text=report.reason[:CHECK_OUTPUT_MAX] or None,
            )
        )

    def on_job_description(self, job: JobDescription, user: JobUser) -> None:
        """Forward a launcher's description of a job that starts."""
        data = {key: value for key, value in msgspec.to_builtins(job).items() if key != "job"}
        data |= user.data()
        self._emit(
            Signal(
                t=self._loop.clock.monotonic(),
                kind="job",
                value=job.attempt,
                node=self._node,
                job=job.job,
                source="launcher",
                data=data,
            )
        )

    # Progress and exits.

    def _track(self, slot: Slot) -> None:
        rank = slot.rank
        self._reporters[slot] = ProgressReporter(
            self._subject(rank.job, rank.rank), _start_and_slot(rank), self._step_seconds
        )
        self._on_change()
        # Before the rank's first signal: rules ignore signals of an unknown job.
        self._membership.report(self._loop.clock.monotonic())
        self._stop_if_late(slot)
        descriptor = open_pidfd(rank.pid, rank.start_ticks)
        if descriptor is None:
            self._on_exit(slot, None)
            return

        def on_exit() -> None:
            self._loop.unwatch(descriptor)
            self._on_exit(slot, descriptor)

        self._loop.watch(descriptor, on_exit)

    def _stop_if_late(self, slot: Slot) -> None:
        """Stop a rank that was frozen or slow and connects after its attempt was stopped."""
        rank = slot.rank
        for order in self._stops:
            if _is_stopped_by(order, rank):
                slot.writer.write(
                    "exit", fence=order.fence, incident=order.incident or "", ranks=order.ranks
                )
                self.commands += 1
                return

    def _report_progress(self, slot: Slot) -> None:
        now = self._loop.clock.monotonic()
        reporter = self._reporters[slot]
        trainer, side = slot.read_cells()
        if trainer is not None and trainer.step >= 0 and not slot.has_trained:
            self.copies.note_first_step(slot)
        for signal in reporter.update(trainer, side, now):
            self._emit(signal)

    def _on_exit(self, slot: Slot, descriptor: int | None) -> None:
        if slot in self.table:
            self._report_progress(slot)  # the last step is reported before the exit
        slot.ended = True
        slot.ended_t = self._loop.clock.monotonic()
        self._on_change()
        self._lost_ranks.write_newly_lost()
        wait_seconds = LAUNCHER_SECONDS if self._launchers() else 0.0
        side = slot.side()
        slot.finished = side is not None and side.farewell == "end"
        if slot.has_copy_to_fetch():
            self._partner.start()
        self._loop.call_later(
            wait_seconds, lambda: self._report_kernel_exit(slot.rank, side, descriptor)
        )

    def _report_kernel_exit(
        self, rank: ConnectedRank, side: SideCell | None, descriptor: int | None
    ) -> None:
        """Report an exit with the kernel's exit code, else with the one on the progress page."""
        code = None
        if descriptor is not None:
            code = read_exit_code(descriptor, rank.pid, rank.start_ticks)
            os.close(descriptor)
        data: SignalData = {**_start_and_slot(rank), "pid": rank.pid, "seen_by": "kernel"}
        if side is not None:
            data["farewell"] = side.farewell
            data["asked_to_stop"] = side.situation == "sigterm"
            # After an exception it is the script that chooses the code.
            if code is None and side.farewell not in ("none", "exception"):
                code = side.exit_code
                data["seen_by"] = "farewell"
        self._report_exit(rank.job, rank.attempt, rank.rank, rank.pid, code, data)

    def _report_exit(
        self,
        job: str,
        attempt: int,
        rank: int,
        pid: int,
        code: int | None,
        data: SignalData,
    ) -> None:
        key = (job, data["tenant"], attempt, rank, pid)
        known = self._reported_exits
        if key in known and (code is None or known[key] is not None):
            return
        known[key] = code
        launch = own_id(data.get("launch") or "", data["tenant"])
        for slot in self.table if code else ():  # the SDK also ends its run at `sys.exit(1)`
            slot.finished &= not slot.rank.is_of(job, launch) or (
                slot.rank.attempt,
                slot.rank.rank,
            ) != (attempt, rank)
        while len(known) > EXITS_REMEMBERED:
            del known[next(iter(known))]
        self._emit(
            Signal(
                t=self._loop.clock.monotonic(),
                kind="process_exit",
                value=code,
                process=pid,
                source="agent",
                data=data,
                **self._subject(job, rank),
            )
        )

    def _subject(self, job: str, rank: int) -> RankNames:
        return {"node": self._node, "job": job, "rank": rank}


def _remember[Value](known: dict[str, Value], job: str, value: Value) -> None:
    known.pop(job, None)
    known[job] = value
    while len(known) > JOBS_REMEMBERED:
        del known[next(iter(known))]


def _follows(rank: ConnectedRank, order: Order) -> bool:
    """Return whether a rank is of an attempt that was started after an order for its submission."""
    is_later = rank.attempt > (order.attempt or 0) and rank.fence >= order.fence
    return is_later and order.launch in (None, rank.launch, rank.job_id)


def _is_stopped_by(order: Order, rank: ConnectedRank) -> bool:
    """Return whether a stop order addresses a rank of an older attempt."""
    if not rank.is_of(order.job, order.launch) or (order.ranks and rank.rank not in order.ranks):
        return False
    if order.attempt is not None:
        return rank.attempt <= order.attempt
    return 0 < rank.fence < order.fence


def _start_and_slot(rank: ConnectedRank) -> SignalData:
    """Return the keys of a signal's data that identify its slot, user and start.

    The attempt is left out where each node counts its own restarts: then it is not the job's.
    """
    data: SignalData = {"slot": rank.slot, **rank.job_user.data()}
    if rank.base is None:
        data["attempt"] = rank.attempt
    if rank.launch:
        data["launch"] = rank.launch
    return data
