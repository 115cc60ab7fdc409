"""An emulated node of a large job: agent, launcher and ranks, without processes or threads.

Its messages come from the agent's and the launcher's own code. What is emulated is the hardware,
and the ranks: they finish steps when they are told to, and write a snapshot in a fixed time.
"""

import asyncio
import contextlib
import json
import random
import struct
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, cast

from msgspec.structs import replace

from collectors.agent.base.loop import EventLoop
from collectors.agent.base.slots import ConnectedRank, NodeSlots
from collectors.agent.copies.partner import PartnerCopies
from collectors.agent.jobs.local_socket import decode_line
from collectors.agent.jobs.ranks import MembershipReporter, ProgressReporter, RankManager, RankNames
from collectors.agent.uplink.outgoing import OutgoingSignals
from collectors.agent.uplink.spool import Spool
from collectors.agent.uplink.transport import node_headers
from outrider.config.agent import AgentSection
from outrider.config.policy import Policy
from outrider.config.witness import Member
from outrider.launcher import messages
from outrider.launcher.agent_link import description_line, exit_line
from outrider.model.job_keys import JobUser
from outrider.protocol.cells import SideCell, TrainerCell
from outrider.protocol.local_socket.launcher import JobDescription
from outrider.protocol.local_socket.rank import RankEvent
from outrider.protocol.wire import Order
from outrider.signals import Signal, SignalData, encode_batch
from testbed.large_job.connections import (
    Connection,
    CoordinatorConnection,
    OrderConnection,
    SignalConnection,
)
from testbed.large_job.healthy import GPUS, READINGS, REPETITIONS, Collect, HealthyNode

JOB: Final = "llm"
#: From the order to the commit of a snapshot, and from a rank's start to its `hello`, seconds.
SNAPSHOT_SECONDS: Final = 1.0
HELLO_SECONDS: Final = 0.5
XID_LINE: Final = "NVRM: Xid (PCI:0000:4b:00): 79, GPU has fallen off the bus."


@dataclass(slots=True, kw_only=True)
class Surroundings:
    """What all emulated nodes share.

    Attributes:
        folder: for their spools.
        loop, table, partner: what the agent's code needs and does not use here.
        counts: bytes and messages of all connections.
        silent: nodes that have lost their power.
    """

    folder: Path
    members: tuple[Member, ...]
    coordinator: tuple[str, int]
    secret: bytes
    loop: EventLoop
    table: NodeSlots
    partner: PartnerCopies
    counts: Counter[str] = field(default_factory=Counter)
    silent: set[str] = field(default_factory=set)
    step: int = 0
    random: random.Random = field(default_factory=lambda: random.Random(0))  # noqa: S311


@dataclass(slots=True, eq=False)
class _Rank:
    """What `MembershipReporter` reads of a slot, and the reporter of the rank's progress page."""

    rank: ConnectedRank
    reporter: ProgressReporter
    ended: bool = False


class LargeJobNode:
    """One node with eight GPUs.

    Args:
        number: its index in the allocation.
        identity: its name, address, boot and token.

    Attributes:
        attempt: whose ranks were started here; 0: none run.
        is_ready: they have restored their state, and can finish steps.
    """

    def __init__(
        self, number: int, identity: tuple[str, str, str, str], around: Surroundings
    ) -> None:
        self.name, self.address, boot, token = identity
        self.attempt = 0
        self.is_ready = False
        self._number = number
        self._around = around
        self._start: messages.Start | None = None
        self._ranks: list[_Rank] = []
        self._executed: set[str] = set()
        self._is_due = False
        self._hardware = HealthyNode(self.name, around.random)
        #: The socket of a real launcher, which takes the place of the emulated one.
        self._real_launcher: asyncio.StreamWriter | None = None
        names = tuple(member.name for member in around.members)
        section = AgentSection()
        self._step_seconds = section.step_signal_seconds
        self._spool = Spool(
            around.folder,
            names,
            node=self.name,
            boot=boot,
            start=1,
            bytes_max=section.spool_bytes_max,
        )
        self._outgoing = OutgoingSignals(
            self._send,
            Policy().gpu_slow_ratio,
        )
        self._manager = RankManager(
            loop=around.loop,
            node=self.name,
            boot=boot,
            table=around.table,
            emit=self._emit,
            step_seconds=self._step_seconds,
            launchers=lambda: 1,
            partner=around.partner,
            on_change=lambda: None,
        )
        self._membership = MembershipReporter(self.name, cast(NodeSlots, self._ranks), self._emit)
        self.senders: list[SignalConnection] = []
        self._polls: list[OrderConnection] = []
        for member in around.members:
            link = (
                self.address,
                member,
                node_headers(self.name, boot, token),
                around.counts,
            )
            self.senders.append(SignalConnection(*link, self._spool))
            poll = (self.name, section.order_wait_seconds)
            self._polls.append(OrderConnection(*link, poll, self._on_order))
        self.launcher = CoordinatorConnection(
            self.address,
            around.coordinator,
            (JOB, around.secret),
            around.counts,
            self._join,
            self._on_message,
        )

    @property
    def agent_connections(self) -> list[Connection]:
        """Those to the witnesses."""
        return [*self.senders, *self._polls]

    # --- the agent ---

    def start_agent(self) -> None:
        """Connect, and report all counters. A witness closes connections that bring no request."""
        for report in (*READINGS, *REPETITIONS):
            self.collect(report)
        for connection in self.agent_connections:
            connection.open()

    def _send(self, signal: Signal) -> None:
        if signal.kind in ("job", "rank_gpus"):
            self._around.counts["descriptions"] += 1
            self._around.counts["description bytes"] += len(encode_batch([signal]))
        self._spool.add(signal, wake=False)

    def _emit(self, signal: Signal) -> None:
        self._outgoing.add(signal)
        if not self._is_due:
            self._is_due = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        self._is_due = False
        self._outgoing.flush(time.monotonic())
        for sender in self.senders:
            sender.send()

    def send_all(self) -> None:
        """Send what waits for the node's other ranks, as the agent does a moment later."""
        self._outgoing.close(time.monotonic())
        self._flush()

    def every_second(self) -> None:
        """Do what agent and launcher do by the clock."""
        now = time.monotonic()
        self.launcher.send(messages.Ping())
        self._membership.report(now)
        self._flush()
        for connection in (*self.senders, *self._polls):
            connection.check_time(now)

    def _on_order(self, order: Order) -> None:
        if order.id in self._executed:
            return
        self._executed.add(order.id)
        self._around.counts[f"orders {order.order}"] += 1
        loop = asyncio.get_running_loop()
        if order.order == "probe":
            answer = "none" if order.node in self._around.silent else "reply"
            data: SignalData = {"by": self.name, "answer": answer, "order": order.id}
            probe = Signal(
                t=0, kind="probe", node=order.node, source="agent", value=answer, data=data
            )
            loop.call_later(AgentSection().probe_seconds, self._emit_now, probe)
        elif order.order == "publish" and self.is_ready:
            ranks = [rank.rank for rank in self._ranks]
            data = {"cause": "emergency", "incident": order.incident, "fence": order.fence}
            self._report_snapshot(ranks, {"state": "begin", **data})
            path = f"/snapshots/{JOB}/fence-{order.fence}/step-{self._around.step}/MANIFEST"
            committed = {"state": "committed", "manifest": path, **data}
            loop.call_later(SNAPSHOT_SECONDS, self._report_snapshot, ranks, committed, "seconds")
        elif order.order == "restart" and self._real_launcher is None:
            self.launcher.send(
                messages.RestartOrder(
                    attempt=order.attempt or 0, fence=order.fence, without=order.without
                )
            )

    def _emit_now(self, signal: Signal) -> None:
        self._emit(replace(signal, t=time.monotonic()))

    def _report_snapshot(
        self, ranks: list[ConnectedRank], data: SignalData, *durations: str
    ) -> None:
        for rank in ranks:
            if rank.attempt == self.attempt:
                own = {name: round(self._around.random.uniform(0.1, 1), 4) for name in durations}
                event = RankEvent(kind="snapshot", value=self._around.step, data=data | own)
                self._manager.on_rank_event(rank, event)

    def _on_line(self, line: bytes) -> JobDescription | None:
        """Handle a launcher's line, and return the job that it describes."""
        message = decode_line(line)
        if message.exit is not None:
            self._manager.on_exit_report(message.exit, JobUser(0, 0))
        if not isinstance(message.job, JobDescription):
            return None
        self._manager.on_job_description(message.job, JobUser(0, 0))
        return message.job

    # --- the hardware ---

    def collect(self, report: Collect) -> None:
        """Take what one collector reports."""
        self._hardware.trains = bool(self.attempt)
        for signal in report(self._hardware, time.monotonic()):
            self._emit(signal)

    def lose_gpu(self) -> None:
        """Let a GPU fall off the bus."""
        xid = replace(self._hardware.gpus[3], t=time.monotonic(), kind="xid")
        self._emit(replace(xid, gpu=None, uuid=None, source="kmsg", value=79, text=XID_LINE))

    def lose_power(self) -> None:
        """Fall silent without closing anything."""
        self._around.silent.add(self.name)
        for connection in (*self.agent_connections, self.launcher):
            connection.is_cut = True
        self._end_ranks()

    # --- the launcher ---

    def _join(self) -> None:
        join = messages.Join(
            job=JOB,
            node=self.name,
            address=self.address,
            port=1,
            ranks=GPUS,
            master_port=1,
            node_rank=self._number,
            attempt=self.attempt,
            site_acts=True,
            is_new=self._start is None,
        )
        self.launcher.send(join)

    def _on_message(self, message: messages.ToLauncher) -> None:
        if isinstance(message, messages.Start):
            self._start = message
            self._on_line(description_line(JOB, message, ""))
            first = message.first_rank(message.slots.index(self.name))
            self._start_ranks(message.launch, message.attempt, first, message.world)
        elif isinstance(message, messages.Stop):
            self._around.counts["launchers stopped"] += 1
            self.report_exits(-9, ended=True)
            self._end_ranks()
            self.launcher.send(messages.Ended(attempt=message.attempt, master_port=1))

    def report_exits(self, code: int, *, ended: bool) -> None:
        """Report the end of all ranks that run here. `ended`: their launcher ended them."""
        if (start := self._start) is not None and self.attempt:
            first = start.first_rank(start.slots.index(self.name))
            for rank in range(first, first + GPUS):
                self._on_line(exit_line(JOB, start, rank, 1000 + rank, code, ended=ended))

    async def serve_launcher(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Be the agent's socket for the real launcher of the first node."""
        self._real_launcher = writer
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            await reader.readline()
            hello = {"ok": True, "node": self.name, "acts": True, "parts": True}
            writer.write(json.dumps(hello).encode() + b"\n")
            while line := await reader.readline():
                if (job := self._on_line(line)) is None:
                    self._end_ranks()
                elif job.attempt != self.attempt:
                    world = len(job.slots or ()) + sum(count for _, count in job.nodes or ())
                    self._start_ranks(job.launch or "", job.attempt, 0, world)

    # --- the ranks ---

    def _start_ranks(self, launch: str, attempt: int, first: int, world: int) -> None:
        self._end_ranks()
        self.attempt = attempt
        ranks = [
            ConnectedRank(
                job=JOB,
                slot=rank,
                rank=rank,
                attempt=attempt,
                world=world,
                launch=launch,
                gpu=gpu.gpu,
                gpu_uuid=str(gpu.uuid),
            )
            for rank, gpu in enumerate(self._hardware.gpus, first)
        ]
        asyncio.get_running_loop().call_later(HELLO_SECONDS, self._attach, ranks)

    def _attach(self, ranks: list[ConnectedRank]) -> None:
        if ranks[0].attempt != self.attempt:
            return
        now = time.monotonic()
        for rank in ranks:
            data = {"slot": rank.slot, "attempt": rank.attempt, "launch": rank.launch}
            subject: RankNames = {"node": self.name, "job": JOB, "rank": rank.rank}
            self._ranks.append(_Rank(rank, ProgressReporter(subject, data, self._step_seconds)))
            self._membership.report(now)  # as the agent does at each rank's `hello`
        self._read_progress_pages([TrainerCell(phase_ns=int(now * 1e9))] * GPUS, now)
        if self._around.step:
            restored = {"state": "restored", "source": "memory"}
            self._report_snapshot(ranks, restored, "verify_s", "load_s")
        self.is_ready = True

    def _end_ranks(self) -> None:
        self.attempt = 0
        self.is_ready = False
        self._ranks.clear()

    def finish_step(self, began: float, ended: float) -> None:
        """Let all ranks finish the job's present step. Times are monotonic seconds."""
        chance, step = self._around.random, self._around.step
        seconds = ended - began
        grad_norm = _single(0.3 + 0.01 * (step % 7))
        cells = [
            TrainerCell(
                step=step,
                begin_ns=int((began - chance.uniform(0, 0.002)) * 1e9),
                end_ns=int((ended - chance.uniform(0, 0.002)) * 1e9),
                progress=step,
                phase_ns=1,
                phase="train",
                loss=_single(2 + 5 * 0.999**step + chance.gauss(0, 0.05)),
                grad_norm=grad_norm,
                lr=3e-4,
                tokens=8192.0,
                data_s=round(chance.uniform(0.001, 0.003), 9),
                compute_s=round(seconds * chance.uniform(0.3, 0.303), 9),
            )
            for _ in self._ranks
        ]
        self._read_progress_pages(cells, time.monotonic())

    def _read_progress_pages(self, cells: list[TrainerCell], now: float) -> None:
        side = SideCell()
        for rank, cell in zip(self._ranks, cells, strict=True):
            for signal in rank.reporter.update(cell, side, now):
                self._emit(signal)


def _single(value: float) -> float:
    """Return a number with the digits that a tensor of float32 gives."""
    return float(struct.unpack("f", struct.pack("f", value))[0])
