"""Storage: a small write, sync, rename, read and unlink on each configured mount.

Each probe is a separate process. A mount that hangs is reported within its deadline and never
blocks the agent. A probe that hangs in the kernel (state D) stays, and its mount is not probed
again before it has exited.
Faults: `storage.hang`, `storage.full`. Cost: one fork and a few system calls per mount and
interval. Privileges: to write to the folder. Source: errno(3). Measured: a hung file system blocks
every caller until it is released, even against SIGKILL.
"""

import contextlib
import errno
import hashlib
import os
import select
import signal as signals
import time
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar
from urllib.parse import quote

import msgspec

from collectors.runtime.files import replace_file
from collectors.runtime.pidfd import process_start_ticks
from collectors.runtime.types import (
    CallTracker,
    ChangeFilter,
    Collector,
    CollectorContext,
    MetricSample,
    NotSupported,
    Outcome,
    Readings,
)
from outrider.config.collectors import CollectorsSection, MountEntry
from outrider.parsers.hardware_states import TIMED_OUT, mount_outcome
from outrider.protocol.wire import UNREADABLE
from outrider.signals import Signal

#: What is written: one block. More would measure bandwidth.
BLOCK = b"outrider\n".ljust(4096, b".")
#: With less room for users a file system is full, although the block may still be written: into
#: what a removed file has freed, or into the part that is reserved for root.
FREE_BYTES_MIN = 1 << 20
#: A deadline is counted in waits of this length, so a pause of the whole machine uses up only one.
WAIT_SECONDS = 0.1


@dataclass
class _MountProbe:
    mount: MountEntry
    pid: int
    pipe: int
    started_at: float


class Storage(Collector):
    """Collector `storage`."""

    name: ClassVar[str] = "storage"
    kill_safe: ClassVar[bool] = False  # it cannot block, and only it tracks its hung probes

    def __init__(self, context: CollectorContext, track_call: CallTracker) -> None:
        super().__init__(context, track_call)
        self.interval_seconds = context.section.storage_interval_seconds  # type: ignore[misc]
        # A reading waits for its probes, so it may take as long as the slowest of them.
        deadlines = [mount.deadline_seconds for mount in context.section.mounts]
        self.deadline_seconds = max([*deadlines, 4.0]) + 4.0  # type: ignore[misc]
        #: Mount -> its hung probe.
        self._hung: dict[str, _MountProbe] = {}
        #: How long the probes of this reading have been waited for.
        self._waited_seconds = 0.0
        self._changes = ChangeFilter()
        #: Mount -> (seconds of the last probe, 1.0 if it succeeded).
        self._last: dict[str, tuple[float, float]] = {}
        self._state_path = Path(context.state_dir) / "storage.json"
        #: Name of this agent's file on a mount that all nodes share. Not by pid: agents in
        #: containers often have the same.
        state_hash = hashlib.blake2s(context.state_dir.encode(), digest_size=4).hexdigest()
        self._file_name = f".outrider-{quote(context.node, safe='')}-{state_hash}"
        #: Mount -> (pid, start ticks) of probes that hung when this collector was restarted.
        self._inherited = self._read_state()

    @classmethod
    def configured(cls, section: CollectorsSection) -> NotSupported | None:
        return None if section.mounts else NotSupported("[collectors] mounts is not set")

    def read(self, now: float) -> Outcome:
        found: list[Signal] = []
        for probe in list(self._hung.values()):
            found += self._wait(probe)
        running = []
        self._waited_seconds = 0.0
        for mount in self.context.section.mounts:
            if self._inherited_hangs(mount.path):
                seconds = mount.deadline_seconds
                found.append(self._signal(now, mount, "probe", seconds, error=TIMED_OUT))
            elif mount.path not in self._hung:
                running.append(self._start(mount))
        for probe in running:
            found += self._wait(probe)
        return Readings(signals=found, samples=self._samples())

    def close(self) -> None:
        for probe in self._hung.values():
            os.close(probe.pipe)
        self._hung.clear()

    def _inherited_hangs(self, path: str) -> bool:
        """Return whether a probe from before the restart still hangs; a second one would too."""
        pid, start_ticks = self._inherited.get(path, (0, 0))
        if pid and start_ticks and process_start_ticks(pid) == start_ticks:
            self._last[path] = (0.0, 0.0)
            return True
        self._inherited.pop(path, None)
        return False

    def _read_state(self) -> dict[str, tuple[int, int]]:
        try:
            content = self._state_path.read_bytes()
            return msgspec.json.decode(content, type=dict[str, tuple[int, int]])
        except (OSError, *UNREADABLE):
            return {}

    def _write_state(self) -> None:
        hung = {
            path: (probe.pid, process_start_ticks(probe.pid)) for path, probe in self._hung.items()
        }
        with contextlib.suppress(OSError):
            replace_file(self._state_path, msgspec.json.encode(self._inherited | hung))

    def _start(self, mount: MountEntry) -> _MountProbe:
        read_end, write_end = os.pipe2(os.O_CLOEXEC)
        pid = os.fork()
        if pid == 0:
            _run_probe(Path(mount.path) / self._file_name, write_end)
        os.close(write_end)
        return _MountProbe(mount, pid, read_end, time.monotonic())

    def _wait(self, probe: _MountProbe) -> list[Signal]:
        """Wait for a probe until its deadline; then report the hang and kill the probe."""
        path = probe.mount.path
        known = path in self._hung
        while True:
            left = 0.0 if known else max(0.0, probe.mount.deadline_seconds - self._waited_seconds)
            timeout = min(left, WAIT_SECONDS)
            ready, _, _ = select.select([probe.pipe], [], [], timeout)
            if ready or not left:
                break
            self._waited_seconds += timeout
        now = time.monotonic()
        seconds = now - probe.started_at
        if ready:
            return self._on_finished(probe, os.read(probe.pipe, 4096))
        self._hung[path] = probe
        self._last[path] = (seconds, 0.0)
        if not known:
            self._write_state()
            with contextlib.suppress(ProcessLookupError):
                os.kill(probe.pid, signals.SIGKILL)  # takes effect when the kernel call returns
        return [self._signal(now, probe.mount, "probe", seconds, error=TIMED_OUT)]

    def _on_finished(self, probe: _MountProbe, answer: bytes) -> list[Signal]:
        os.close(probe.pipe)
        with contextlib.suppress(ChildProcessError):
            os.waitpid(probe.pid, 0)
        now = time.monotonic()
        path = probe.mount.path
        if self._hung.pop(path, None) is not None:
            self._write_state()
            return []  # already reported as a hang; the next probe shows the current state
        try:
            operation, code, seconds = msgspec.msgpack.decode(answer, type=tuple[str, int, float])
        except UNREADABLE:
            operation = "start"
            code = errno.EIO
            seconds = now - probe.started_at
        error = errno.errorcode.get(code, str(code)) if code else ""
        self._last[path] = (seconds, float(code == 0))
        if not self._changes.is_due(path, error, now):
            return []
        return [self._signal(now, probe.mount, operation, seconds, error=error)]

    def _signal(
        self, now: float, mount: MountEntry, operation: str, seconds: float, *, error: str
    ) -> Signal:
        """Create the signal of a probe. An empty `error` means success."""
        rounded = round(seconds, 4)
        data = mount_outcome(operation, error) | {"seconds": rounded}
        if error:
            data["interval_s"] = self.interval_seconds
            self._changes.is_due(mount.path, error, now)  # so that the recovery counts as a change
        server = mount.server or None
        return self.signal(now, "storage", rounded, mount=mount.path, server=server, data=data)

    def _samples(self) -> list[MetricSample]:
        samples = []
        for path, (seconds, ok) in self._last.items():
            labels = {"mount": path}
            samples.append(MetricSample("outrider_storage_probe_ok", ok, labels))
            if ok:
                samples.append(MetricSample("outrider_storage_probe_seconds", seconds, labels))
        return samples


def _is_full(folder: Path) -> bool:
    try:
        size = os.statvfs(folder)
    except OSError:
        return False
    # Some FUSE file systems report no size at all.
    return size.f_blocks > 0 and size.f_bavail * size.f_frsize < FREE_BYTES_MIN


def _run_probe(first: Path, answer: int) -> None:
    """Run the probe in a forked process and exit. Writes (operation, errno, seconds)."""
    started_at = time.monotonic()
    operation = "open"
    second = first.with_name(f"{first.name}.2")
    code = 0
    try:
        with contextlib.suppress(FileNotFoundError):
            first.unlink()  # of a probe that was killed
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        descriptor = os.open(first, flags, 0o600)
        operation = "write"
        os.write(descriptor, BLOCK)
        operation = "sync"
        os.fsync(descriptor)
        os.close(descriptor)
        operation = "rename"
        first.rename(second)
        operation = "read"
        if second.read_bytes() != BLOCK:
            code = errno.EIO
        operation = "unlink"
        second.unlink()
        if not code and _is_full(first.parent):
            operation = "statfs"
            code = errno.ENOSPC
    except OSError as error:
        code = error.errno or errno.EIO
        for path in (first, second):
            with contextlib.suppress(OSError):
                path.unlink(missing_ok=True)
    finally:
        result = ("probe" if code == 0 else operation, code, time.monotonic() - started_at)
        os.write(answer, msgspec.msgpack.encode(result))
        os._exit(0)
