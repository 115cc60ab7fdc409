"""The kernel log: Xids, memory errors, panics, OOM kills, hung tasks, NIC and disk errors.

Reads /dev/kmsg, else a file, else the journal: from the beginning of the boot at the first start,
then from where it left off. Boot and sequence number identify a record, so none is sent twice. A
flood of one message costs counters and a few signals.
Faults: `gpu.*` except thermal and slow, `node.panic`, `node.memory`, `job.oom`, `nic.*`,
`storage.*`. Cost: nothing while the kernel is silent, about 10 microseconds per record.
Privileges: CAP_SYSLOG, or membership in a group that may read the journal. Source:
`outrider/parsers/kernel_log*.py`; the kernel's Documentation/ABI/testing/dev-kmsg.
"""

import contextlib
import os
import select
import shutil
import stat
import subprocess
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import ClassVar, Protocol

import msgspec

from collectors.runtime.block_devices import is_attached
from collectors.runtime.files import replace_file
from collectors.runtime.gpu_inventory import GpuInventory
from collectors.runtime.types import (
    IN_AGENT,
    CallTracker,
    Collector,
    CollectorContext,
    CollectorError,
    MetricSample,
    NotSupported,
    Outcome,
    RateLimiter,
    Readings,
)
from outrider.catalogue.codes import messages_of
from outrider.parsers.kernel.kernel_log import KernelLog
from outrider.protocol.wire import UNREADABLE
from outrider.signals import Signal

#: Longest record: the kernel's have up to 8 KiB.
RECORD_BYTES_MAX = 16 << 10
#: Records of one reading; more would delay the other collectors of this worker.
RECORDS_MAX = 512
#: Records of the first reading: everything that a kernel's buffer holds of the boot so far.
FIRST_RECORDS_MAX = 50_000
#: A message that is older when it is read carries the time at which the kernel wrote it.
LATE_SECONDS = 2.0
#: Distinct Xid series; 16 GPUs with dozens of codes stay far below.
SERIES_MAX = 500
#: Time between writes of the cursor while there are no signals. Reading a few thousand records
#: again after a restart costs nothing.
SAVE_SECONDS = 30.0
#: Time between reads of a plain file, which has no readiness notification.
FILE_SECONDS = 0.1
#: How long the first reading of the journal waits for its first entry.
JOURNAL_START_SECONDS = 2.0


class KernelLogSource(Protocol):
    """A source of kernel log records. `gaps` counts records lost before they could be read."""

    gaps: int

    def fileno(self) -> int | None:
        """Return a descriptor that becomes readable; None: read periodically."""
        ...

    def records(self, count_max: int) -> Iterator[tuple[str, str]]:
        """Yield new records: (cursor, text). `open_source` continues after a cursor."""
        ...

    def close(self) -> None: ...


class DeviceSource:
    """/dev/kmsg: one record per read, numbered by the kernel since boot."""

    def __init__(self, path: Path, after: str) -> None:
        self._descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        self._last = int(after) if after.isdecimal() else None
        self.gaps = 0

    def fileno(self) -> int | None:
        return self._descriptor

    def records(self, count_max: int) -> Iterator[tuple[str, str]]:
        for _ in range(count_max):
            try:
                record = os.read(self._descriptor, RECORD_BYTES_MAX)
            except BlockingIOError:
                return
            except BrokenPipeError:
                continue  # records were overwritten; the next sequence number shows how many
            if not record:  # the kernel's log never ends; a container may mask it with /dev/null
                raise OSError(0, "the device is empty")
            number = _sequence(record)
            if number is None:
                continue
            if self._last is not None:
                if number <= self._last:
                    continue
                self.gaps += number - self._last - 1
            self._last = number
            yield str(number), record.decode("utf-8", "replace")

    def close(self) -> None:
        os.close(self._descriptor)


class FileSource:
    """A growing file with one record per line: for tests, drills and exported logs."""

    def __init__(self, path: Path, after: str) -> None:
        self._path = path
        self._last = int(after) if after.isdecimal() else None
        self._file = open(path, "rb")  # noqa: SIM115 - stays open
        self._partial = b""
        self.gaps = 0

    def fileno(self) -> int | None:
        return None

    def records(self, count_max: int) -> Iterator[tuple[str, str]]:
        self._reopen_if_replaced()
        for _ in range(count_max):
            line = self._partial + self._file.readline(RECORD_BYTES_MAX)
            if not line.endswith(b"\n") and len(line) < RECORD_BYTES_MAX:
                self._partial = line
                return
            self._partial = b""
            number = _sequence(line)
            if number is None or (self._last is not None and number <= self._last):
                continue
            if self._last is not None:
                self.gaps += number - self._last - 1
            self._last = number
            yield str(number), line.rstrip(b"\n").decode("utf-8", "replace")

    def close(self) -> None:
        self._file.close()

    def _reopen_if_replaced(self) -> None:
        with contextlib.suppress(OSError):
            status = os.stat(self._path)
            rotated = status.st_ino != os.fstat(self._file.fileno()).st_ino
            if rotated or status.st_size < self._file.tell():
                self._file.close()
                self._file = open(self._path, "rb")  # noqa: SIM115
                self._partial = b""


class JournalSource:
    """`journalctl -k -f -o json`, where the kernel log is not readable.

    For a user who may not read the system's journal, journalctl runs and prints no entry. Every
    boot logs kernel messages, so a journal without any does not show them.

    Attributes:
        why: why the kernel log itself is not read.
        is_empty: no entry of this boot has been seen.
    """

    def __init__(self, command: str, after: str, why: str = "") -> None:
        self.why = why
        self.is_empty = not after.startswith("s=")
        self._wait_seconds = JOURNAL_START_SECONDS if self.is_empty else 0.0
        arguments = [command, "-k", "-b", "-f", "-o", "json", "--no-pager"]
        arguments += ["--after-cursor", after] if after.startswith("s=") else ["-n", "all"]
        self._process = subprocess.Popen(
            arguments,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            stdin=subprocess.DEVNULL,
        )
        assert self._process.stdout is not None
        self._descriptor = self._process.stdout.fileno()
        os.set_blocking(self._descriptor, False)
        self._partial = b""
        self.gaps = 0

    def fileno(self) -> int | None:
        return self._descriptor

    def records(self, count_max: int) -> Iterator[tuple[str, str]]:
        if self._wait_seconds:
            select.select([self._descriptor], [], [], self._wait_seconds)
            self._wait_seconds = 0.0
        try:
            chunk = os.read(self._descriptor, count_max * 512)
        except BlockingIOError:
            return
        if not chunk:
            raise OSError(0, f"{self.why}, and journalctl has ended")
        *lines, self._partial = (self._partial + chunk).split(b"\n")
        self._partial = self._partial[-RECORD_BYTES_MAX:]
        for line in lines:
            with contextlib.suppress(msgspec.MsgspecError):
                entry = msgspec.json.decode(line, type=_JournalEntry)
                self.is_empty = False
                yield entry.cursor, line.decode("utf-8", "replace")

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        if self._process.stdout is not None:
            self._process.stdout.close()


class _JournalEntry(msgspec.Struct):
    cursor: str = msgspec.field(default="", name="__CURSOR")


def open_source(path: Path, journalctl: str, after: str) -> KernelLogSource:
    """Open the first source that is readable, after the cursor `after`.

    An empty cursor means the beginning of the boot.

    Raises:
        OSError: neither the kernel log nor the journal can be read.
    """
    try:
        if stat.S_ISCHR(os.stat(path).st_mode):
            return DeviceSource(path, after)
        return FileSource(path, after)
    except OSError as error:
        if not journalctl or shutil.which(journalctl) is None:
            raise
        return JournalSource(journalctl, after, f"{path}: {error.strerror}")


def _sequence(record: bytes) -> int | None:
    """Return the sequence number, the second field of a record."""
    number = record[:40].split(b",", 2)[1:2]
    return int(number[0]) if number and number[0].isdigit() else None


class _Cursor(msgspec.Struct, frozen=True):
    boot: str = ""
    place: str = ""


class Kmsg(Collector):
    """Collector `kmsg`."""

    name: ClassVar[str] = "kmsg"
    group: ClassVar[str] = IN_AGENT

    def __init__(self, context: CollectorContext, track_call: CallTracker) -> None:
        super().__init__(context, track_call)
        self._cursor_path = Path(context.state_dir) / "kmsg.json"
        self._log = KernelLog(
            user_records=context.section.kmsg_user_records, book=messages_of(context.catalogue)
        )
        self._limiter = RateLimiter()
        self._inventory = GpuInventory(context.state_dir)
        self._source: KernelLogSource | None = None
        self._last: Signal | None = None
        self._last_message = ""
        self._saved = _Cursor()
        self._cursor = ""
        self._save_now = False
        self._saved_at = 0.0
        self._read_at = 0.0
        self._lines = 0
        self._events: Counter[str] = Counter()
        self._xids: Counter[tuple[str, str, str]] = Counter()

    def supported(self) -> NotSupported | None:
        if self._source is not None:
            return None
        self._saved = self._read_cursor()
        self._cursor = self._saved.place
        section = self.context.section
        try:
            self._source = open_source(Path(section.kmsg_path), section.journalctl, self._cursor)
        except OSError as error:
            return NotSupported(f"{section.kmsg_path}: {error.strerror}")
        if self._source.fileno() is None:
            self.interval_seconds = FILE_SECONDS  # type: ignore[misc]
        return None

    def fileno(self) -> int | None:
        return self._source.fileno() if self._source else None

    def close(self) -> None:
        if self._source is not None:
            self._source.close()
            self._source = None

    def read(self, now: float) -> Outcome:
        assert self._source is not None
        signals = []
        try:
            count_max = RECORDS_MAX if self._lines else FIRST_RECORDS_MAX
            for cursor, text in self._source.records(count_max):
                self._cursor = cursor
                self._lines += 1
                signal = self._parse(text)
                if signal is not None and self._count(signal, now):
                    signals.append(self._complete(signal, cursor, now))
        except OSError as error:
            self.close()
            raise CollectorError(f"the kernel log cannot be read: {error.strerror}") from None
        note = ""
        if isinstance(self._source, JournalSource):
            if self._source.is_empty:
                raise CollectorError(
                    f"{self._source.why}, and the journal shows no kernel message of this boot"
                )
            note = f"from the journal ({self._source.why})"
        signals += [
            self._complete(signal, self._cursor, now) for signal in self._limiter.summaries(now)
        ]
        self._save_now = bool(signals) or now - self._saved_at > SAVE_SECONDS
        self._read_at = now
        return Readings(signals=signals, samples=self._samples(), note=note)

    def on_delivered(self) -> None:
        """Save the cursor, now that the agent has the signals."""
        if not self._save_now:
            return
        self._save_now = False
        self._saved_at = self._read_at
        cursor = _Cursor(self.context.boot, self._cursor)
        if cursor != self._saved:
            try:
                replace_file(self._cursor_path, msgspec.json.encode(cursor))
                self._saved = cursor
            except OSError:
                return  # sent again after a restart; witnesses drop known sequence numbers

    def _parse(self, text: str) -> Signal | None:
        """Parse a record; repetitions of the previous message reuse its signal."""
        head, _, message = text.partition(";")
        micros = head.split(",", 3)[2:3]
        repeated = self._last is not None and message == self._last_message
        if repeated and self._last is not None and micros and micros[0].isdecimal():
            return msgspec.structs.replace(self._last, t=int(micros[0]) / 1e6)
        self._last = self._log.feed(text)
        self._last_message = message
        return self._last

    def _count(self, signal: Signal, now: float) -> bool:
        """Count a signal; return whether the rate limit allows sending it."""
        event = str(signal.data.get("event", signal.kind))
        self._events[event] += 1
        if signal.kind in ("xid", "sxid") and len(self._xids) < SERIES_MAX:
            self._xids[signal.kind, signal.pci or "", str(signal.value)] += 1
        key = (
            signal.kind,
            event,
            signal.data["name"] if event == "message" else signal.value,
            signal.pci,
            signal.nic,
            signal.mount,
            signal.link,
        )
        return self._limiter.allow(key, signal, now)

    def _complete(self, signal: Signal, cursor: str, now: float) -> Signal:
        """Add node, boot, sequence number, the GPU's identity, and the original time if late."""
        data = {**signal.data, "boot": self.context.boot}
        if cursor.isdecimal():
            data["sequence"] = int(cursor)
        if 0.0 < signal.t < now - LATE_SECONDS:
            data["observed_s"] = signal.t
        section = self.context.section
        if data.get("disk") and is_attached(data["disk"], section.sysfs_root, section.proc_root):
            data["attached"] = True
        gpu = self._inventory.by_pci(signal.pci)
        return msgspec.structs.replace(
            signal,
            t=now,
            node=self.context.node,
            source=self.name,
            data=data,
            gpu=signal.gpu if signal.gpu is not None or gpu is None else gpu.gpu,
            uuid=signal.uuid or (gpu.uuid if gpu else None),
        )

    def _samples(self) -> list[MetricSample]:
        gaps = self._source.gaps if self._source else 0
        samples = [
            MetricSample("outrider_kernel_log_lines_total", float(self._lines)),
            MetricSample("outrider_kernel_log_gaps_total", float(gaps)),
            MetricSample("outrider_kernel_log_suppressed_total", float(self._limiter.suppressed)),
        ]
        for event, count in self._events.items():
            labels = {"event": event}
            samples.append(MetricSample("outrider_kernel_events_total", float(count), labels))
        for (kind, pci, code), count in self._xids.items():
            name = (
                "outrider_gpu_xid_errors_total"
                if kind == "xid"
                else "outrider_nvswitch_sxid_errors_total"
            )
            samples.append(MetricSample(name, float(count), {"pci": pci, kind: code}))
        return samples

    def _read_cursor(self) -> _Cursor:
        """Return the saved cursor of this boot; an empty one if there is none or it is invalid."""
        try:
            cursor = msgspec.json.decode(self._cursor_path.read_bytes(), type=_Cursor)
        except (OSError, *UNREADABLE):
            return _Cursor(self.context.boot)
        return cursor if cursor.boot == self.context.boot else _Cursor(self.context.boot)
