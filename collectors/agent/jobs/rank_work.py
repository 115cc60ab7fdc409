"""Measure whether stalled ranks and their child processes still do anything.

A read of /proc can wait for a process whose file system hangs, so this runs in a thread.
"""

import os
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final

from collectors.runtime.files import list_folder, read_text
from collectors.runtime.tcp_traffic import TcpTraffic
from outrider.signals import ProcessUse

#: Less is what loggers and monitors cause in the background: bytes a second, and a core's share.
BYTES_A_SECOND_MIN: Final = 256 << 10
CPU_SHARE_MIN: Final = 0.1
#: A shorter interval shows nothing, seconds.
INTERVAL_SECONDS_MIN: Final = 1.5
#: Mapped files, libaio and io_uring bypass the first two.
_IO_COUNTERS: Final = ("rchar", "wchar", "read_bytes", "write_bytes")
_TICKS: Final = os.sysconf("SC_CLK_TCK")


@dataclass(slots=True)
class TreeCounters:
    """The totals of a rank's processes at `t`.

    Attributes:
        state: of the rank, as in /proc/PID/stat; `t` also if it runs under a tracer.
        io_bytes, tcp_bytes: by process, and by connection; `is_complete`: all could be read.
        is_blocked: one of the processes waits in the kernel.
        switches: how often the rank has left its CPU, also by being stopped.
    """

    t: float
    state: str
    cpu_seconds: float = 0.0
    io_bytes: dict[int, int] = field(default_factory=dict)
    tcp_bytes: dict[str, int] = field(default_factory=dict)
    is_complete: bool = True
    is_blocked: bool = False
    switches: int = 0


def read_trees(pids: Collection[int], now: float, proc: str = "/proc") -> dict[int, TreeCounters]:
    """Return the counters of these processes, each with its descendants."""
    stats: dict[int, list[str]] = {}
    children: dict[int, list[int]] = defaultdict(list)
    for pid in map(int, filter(str.isdecimal, list_folder(proc))):
        fields = (read_text(f"{proc}/{pid}/stat") or "").rpartition(")")[2].split()
        if len(fields) > 14:
            stats[pid] = fields
            children[int(fields[1])].append(pid)
    trees = {}
    traffic = TcpTraffic(proc)
    for root in stats.keys() & pids:
        status = _numbers(f"{proc}/{root}/status")
        tree = trees[root] = TreeCounters(now, "t" if status.get("TracerPid") else stats[root][0])
        tree.switches = status.get("voluntary_ctxt_switches", 0)
        members = [root]
        for pid in members:
            members += children.pop(pid, ())
            io = _numbers(f"{proc}/{pid}/io")
            tree.cpu_seconds += sum(map(int, stats[pid][11:15])) / _TICKS  # with ended children
            tree.io_bytes[pid] = sum(io.get(name, 0) for name in _IO_COUNTERS)
            try:
                tree.tcp_bytes |= traffic.of(pid)
            except OSError:
                io = {}
            tree.is_complete &= bool(io) or stats[pid][0] == "Z"
            tree.is_blocked |= stats[pid][0] == "D"
    return trees


def use_between(before: TreeCounters | None, after: TreeCounters) -> ProcessUse | None:
    """Return what a rank has done between two readings (pure); None: they do not show that."""
    if before is None or (seconds := after.t - before.t) < INTERVAL_SECONDS_MIN:
        return None
    if "t" in (before.state, after.state):
        return "traced"
    if before.state == after.state == "T" and before.switches == after.switches:
        return "stopped"  # under `cpulimit` it would have run in between
    moved = sum(count - before.io_bytes.get(pid, 0) for pid, count in after.io_bytes.items())
    moved += sum(count - before.tcp_bytes.get(name, 0) for name, count in after.tcp_bytes.items())
    if moved >= BYTES_A_SECOND_MIN * seconds:
        return "io"
    # As with one connection for each file: the kernel keeps no count of those that were closed.
    has_reconnected = (
        before.tcp_bytes.keys() - after.tcp_bytes and after.tcp_bytes.keys() - before.tcp_bytes
    )
    if before.is_blocked or after.is_blocked or has_reconnected or not after.is_complete:
        return "blocked"
    is_busy = abs(after.cpu_seconds - before.cpu_seconds) >= CPU_SHARE_MIN * seconds
    return "cpu" if is_busy or before.state == after.state == "R" else "idle"


def _numbers(path: str) -> Mapping[str, int]:
    lines = (line.partition(":") for line in (read_text(path) or "").splitlines())
    return {name: int(value) for name, _, value in lines if value.strip().isdecimal()}
