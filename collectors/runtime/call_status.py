"""Publish the call that each worker is executing: in shared memory, and on disk if it hangs.

The agent reads the shared memory twice a second; no message is needed. A sequence number that is
odd while the memory is being written protects it: one writer, one reader.
"""

import mmap
import os
import struct
from pathlib import Path
from typing import Any

import msgspec

from collectors.runtime.files import replace_file
from collectors.runtime.pidfd import process_start_ticks
from outrider.base.system.linux import memory_file
from outrider.protocol.wire import UNREADABLE

STATUS_BYTES = 4096
HUNG_WORKERS_FILE = "stuck.json"
_HEAD = struct.Struct("<QI")
_SEQUENCE = struct.Struct("<Q")


class ActiveCall(msgspec.Struct, frozen=True, kw_only=True):
    """A call that a collector has begun.

    `subject`: keys of a signal. `now`: monotonic seconds at its beginning.
    """

    collector: str
    call: str
    now: float
    subject: dict[str, Any] = {}


# Made once for all processes: to read the fields of a type copies 100 shared pages in each.
_decode_call = msgspec.msgpack.Decoder(ActiveCall).decode


class CallStatus:
    """One side of the shared memory behind `descriptor`, which is not closed here."""

    def __init__(self, descriptor: int) -> None:
        self._memory = mmap.mmap(descriptor, STATUS_BYTES)
        self._sequence = 0
        self._encoder = msgspec.msgpack.Encoder()

    def write(self, call: ActiveCall | None) -> None:
        """Record that a call begins; None: the worker is idle."""
        body = self._encoder.encode(call) if call is not None else b""
        body = body if len(body) <= STATUS_BYTES - _HEAD.size else b""
        _SEQUENCE.pack_into(self._memory, 0, self._sequence + 1)
        self._memory[_HEAD.size : _HEAD.size + len(body)] = body
        self._sequence += 2
        _HEAD.pack_into(self._memory, 0, self._sequence, len(body))

    def read(self) -> ActiveCall | None:
        """Return the current call; None if the worker is idle or writing at this moment."""
        sequence, size = _HEAD.unpack_from(self._memory, 0)
        if sequence & 1 or not size:
            return None
        body = self._memory[_HEAD.size : _HEAD.size + min(size, STATUS_BYTES)]
        if _SEQUENCE.unpack_from(self._memory, 0)[0] != sequence:
            return None
        try:
            return _decode_call(body)
        except UNREADABLE:
            return None

    def close(self) -> None:
        """Release the memory; no read or write may follow."""
        self._memory.close()


def create_status_memory() -> int:
    """Return a descriptor of new memory for a `CallStatus`."""
    descriptor = memory_file("outrider-call-status")
    os.ftruncate(descriptor, STATUS_BYTES)
    return descriptor


class HungWorker(msgspec.Struct, frozen=True, kw_only=True):
    """A worker process that has not returned from a call.

    `start_ticks` distinguishes it from a later process with the same pid.
    """

    pid: int
    start_ticks: int = msgspec.field(name="born")
    boot: str
    call: ActiveCall = msgspec.field(name="begun")

    def alive(self) -> bool:
        """Return whether that process still exists."""
        return self.start_ticks != 0 and process_start_ticks(self.pid) == self.start_ticks


class HungWorkerStore:
    """Hung workers on disk, so that a restarted agent does not start a second one beside them.

    Args:
        folder: survives a restart of the agent.
        boot: workers of an earlier boot are ignored.
    """

    def __init__(self, folder: str, boot: str) -> None:
        self._path = Path(folder) / HUNG_WORKERS_FILE
        self._boot = boot
        self._workers: dict[str, HungWorker] = {}

    def read(self) -> dict[str, HungWorker]:
        """Return the workers that still hang, by collector group."""
        try:
            stored = msgspec.json.decode(self._path.read_bytes(), type=dict[str, HungWorker])
        except (OSError, *UNREADABLE):
            stored = {}
        self._workers = {
            group: worker
            for group, worker in stored.items()
            if worker.boot == self._boot and worker.alive()
        }
        return dict(self._workers)

    def add(self, group: str, pid: int, call: ActiveCall) -> None:
        """Remember that a group's worker hangs."""
        start_ticks = process_start_ticks(pid)
        self._workers[group] = HungWorker(
            pid=pid, start_ticks=start_ticks, boot=self._boot, call=call
        )
        self._write()

    def remove(self, group: str) -> None:
        """Forget a worker that has returned or exited."""
        if self._workers.pop(group, None) is not None:
            self._write()

    def _write(self) -> None:
        try:
            replace_file(self._path, msgspec.json.encode(self._workers))
        except OSError:
            return  # at worst a restarted agent starts one more worker
