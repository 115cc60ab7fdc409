"""Write the last in-memory state of dead ranks to disk, in processes that run as their users.

A rank whose state no other node has copies it after each step into memory that the agent owns. When
a snapshot is ordered, the ranks that live write their own state, and for each that does not the
agent starts `outrider.snapshots.lost_ranks`. It runs as the rank's user, so the agent itself never
writes to a path that a user chose, and storage that hangs stops only that process.

That also holds for a rank that is lost after the order, as those of a quarantined node are: the
order to stop follows at once.
"""

import contextlib
import os
import pwd
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import msgspec

from collectors.agent.base.loop import EventLoop
from collectors.agent.base.slots import ConnectedRank, Slot
from collectors.agent.copies.partner import PartnerCopies
from outrider.base.system.linux import memory_file, pidfd_open
from outrider.model.job_keys import addresses, job_key
from outrider.protocol.area import EACH_STEP
from outrider.protocol.lost_ranks import WRITER_COMMAND, LostRanks, OrderedSnapshot, WrittenSnapshot
from outrider.protocol.wire import Order

#: A rank whose side thread has not written to its progress page for this long cannot write its
#: state.
SILENT_SECONDS = 1.0
#: A rank's own node writes its copy, if the node lives. Its partner waits this long for that.
OWN_NODE_SECONDS = 1.0
#: If the order names no deadline.
DEADLINE_SECONDS = 60.0
#: The result is one short line.
RESULT_BYTES_MAX = 65536


class _ProcessUser(NamedTuple):
    """None: as the agent."""

    user: int | None = None
    group: int | None = None
    groups: list[int] | None = None


@dataclass(slots=True)
class _OpenOrder:
    """A snapshot that is not committed, its ranks here that still live, and when it is given up."""

    order: Order
    slots: list[Slot]
    until: float = 0.0

    def extend(self, now: float) -> None:
        self.until = now + (self.order.deadline_s or DEADLINE_SECONDS)


OnWritten = Callable[[ConnectedRank, Order, WrittenSnapshot], None]


class LostRankWriter:
    """Starts one process for each lost rank of a job.

    Args:
        loop: the agent's loop.
        partner: has copies of the ranks of another node.
        on_written: called with the rank, the order and the result of each process that succeeded.
        log: called with a message about each process that could not be started.
    """

    def __init__(
        self,
        loop: EventLoop,
        partner: PartnerCopies,
        on_written: OnWritten,
        log: Callable[[str], None] = print,
    ) -> None:
        self._loop = loop
        self._partner = partner
        self._on_written = on_written
        self._log = log
        self._running: dict[int, tuple[subprocess.Popen[bytes], ConnectedRank, Order]] = {}
        self._open: dict[str, _OpenOrder] = {}

    def write(self, slots: list[Slot], order: Order) -> int:
        """Write the copies of lost ranks for a snapshot; return the number of processes.

        Args:
            slots: of this node, in the attempt that the order names.
            order: to publish a snapshot.
        """
        opened = self._open[job_key(order.job or "", order.launch)] = _OpenOrder(order, slots)
        opened.extend(self._loop.clock.monotonic())
        tasks = []
        for rank, copy in self._partner.kept(order.job or ""):
            same_attempt = order.attempt in (None, rank.attempt) and rank.fence <= order.fence
            if (
                same_attempt
                and rank.rank not in order.ranks
                and (local := _matching_local_rank(rank, slots))
            ):
                limited = msgspec.structs.replace(
                    rank, shared_folders=local.shared_folders, uid=local.uid, gid=local.gid
                )
                tasks.append((limited, copy, OWN_NODE_SECONDS))
        own = self._write_lost(opened)
        return own + sum(self._start(rank, copy, after, order) for rank, copy, after in tasks)

    def write_newly_lost(self) -> int:
        """Write the copies of ranks that were lost since their order; return how many."""
        now = self._loop.clock.monotonic()
        self._open = {job: order for job, order in self._open.items() if now < order.until}
        return sum(map(self._write_lost, self._open.values()))

    def on_snapshot(self, job: str, fence: object, state: object) -> None:
        """Note what a rank reports of a snapshot."""
        opened = next((known for key, known in self._open.items() if addresses(key, job)), None)
        if opened is not None and opened.order.fence == fence:
            if state == "committed":
                self.forget(job)
            elif state == "writing":
                opened.extend(self._loop.clock.monotonic())

    def forget(self, job: str | None) -> None:
        """Write no more for a job's last order: its ranks may end now."""
        self._open = {
            key: known for key, known in self._open.items() if not addresses(key, job or "")
        }

    def _write_lost(self, opened: _OpenOrder) -> int:
        lost = list(filter(is_lost, opened.slots))
        opened.slots = [slot for slot in opened.slots if slot not in lost]
        return sum(
            self._start(slot.rank, slot.copy, 0.0, opened.order) for slot in lost if has_copy(slot)
        )

    def running(self) -> list[tuple[ConnectedRank, Order]]:
        """Return the ranks whose copies are being written, each with its order."""
        return [(rank, order) for _, rank, order in self._running.values()]

    def _start(self, rank: ConnectedRank, copy: Path, after_seconds: float, order: Order) -> bool:
        if not rank.snapshots:
            return False
        try:
            with copy.open("rb") as file:  # its user can neither change nor truncate it
                self._start_process(rank, file.fileno(), after_seconds, order)
        except OSError as error:
            self._log(f"the copy of lost rank {rank.rank} cannot be written: {error}")
            return False
        return True

    def _start_process(
        self, rank: ConnectedRank, copy: int, after_seconds: float, order: Order
    ) -> None:
        task = LostRanks(
            copies=((rank.slot, copy),),
            root=rank.snapshots,
            within=rank.shared_folders,
            job=rank.job,
            world=rank.world,
            fence=order.fence,
            order=OrderedSnapshot(
                incident=order.incident or "",
                ranks=order.ranks,
                seconds=order.deadline_s or DEADLINE_SECONDS,
                after_seconds=after_seconds,
            ),
        )
        who = _process_user(rank)
        # An argument holds 128 KiB, about 20,000 ranks, and a full pipe would block the agent.
        with open(memory_file("outrider-lost-rank"), "w+b") as arguments:
            arguments.write(task.encode())
            arguments.flush()
            arguments.seek(0)
            process = subprocess.Popen(
                WRITER_COMMAND,
                stdin=arguments,
                stdout=subprocess.PIPE,
                pass_fds=[copy],
                cwd="/",
                user=who.user,
                group=who.group,
                extra_groups=who.groups,
            )
        descriptor = pidfd_open(process.pid)
        self._running[descriptor] = (process, rank, order)
        self._loop.watch(descriptor, lambda: self._on_exit(descriptor))

    def _on_exit(self, descriptor: int) -> None:
        self._loop.unwatch(descriptor)
        os.close(descriptor)
        process, rank, order = self._running.pop(descriptor)
        assert process.stdout is not None
        # Never wait: the process's user can hold the pipe open, and as its tracer the exit status.
        output = b""
        with process.stdout, contextlib.suppress(BlockingIOError):
            os.set_blocking(process.stdout.fileno(), False)
            output = os.read(process.stdout.fileno(), RESULT_BYTES_MAX)
        if process.poll() == 0 and output:
            self._on_written(rank, order, msgspec.json.decode(output, type=WrittenSnapshot))


def _matching_local_rank(rank: ConnectedRank, slots: list[Slot]) -> ConnectedRank | None:
    """Return a rank of this node with the submission, tenant and folder of one on another node.

    They were sent by the other node, which could otherwise have any file written as any user.
    """
    ranks = (slot.rank for slot in slots)
    ranks = (own for own in ranks if rank.launch in ("", own.launch) or rank.job_id == own.job_id)
    known = {(rank.tenant, rank.snapshots): rank for rank in ranks}
    return known.get((rank.tenant, rank.snapshots))


def is_lost(slot: Slot) -> bool:
    """Return whether a rank has ended, or is frozen with its side thread."""
    if slot.ended:
        return True
    side = slot.side()
    return side is not None and time.monotonic_ns() - side.beat_ns > SILENT_SECONDS * 1e9


def has_copy(slot: Slot) -> bool:
    """Return whether the rank copied its state after each step."""
    return any(label.cause == EACH_STEP for label in slot.labels())


def _process_user(rank: ConnectedRank) -> _ProcessUser:
    """Return the rank's user with all groups; the agent's own if the agent is not root."""
    if os.getuid() != 0 or rank.uid == 0:
        return _ProcessUser()
    try:
        groups = os.getgrouplist(pwd.getpwuid(rank.uid).pw_name, rank.gid)
    except KeyError:  # a user of a container
        groups = [rank.gid]
    return _ProcessUser(rank.uid, rank.gid, groups)
