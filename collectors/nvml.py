"""GPUs through NVIDIA's management library (NVML): identity, state, counters and XID events.

The identity of each GPU is stored while it works, so that a lost one can still be named. Values are
read at the interval, events every two seconds.
Faults: `gpu.*`. Cost: about 60 calls per GPU and interval, in a separate worker; a call that hangs
is reported as a `driver_call` signal. Privileges: none (root for some counters).
Source: NVIDIA's NVML API reference.
"""

import contextlib
import ctypes
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final

import msgspec

from collectors.runtime.gpu_inventory import (
    GpuInventory,
    GpuNames,
    InstalledGpu,
    count_on_bus,
    is_passed_through,
)
from collectors.runtime.gpu_users import GpuUsers
from collectors.runtime.nvlink_fabric import read_fabric
from collectors.runtime.types import (
    CallTracker,
    ChangeFilter,
    Collector,
    CollectorContext,
    CollectorError,
    MetricSample,
    NotSupported,
    Outcome,
    RankUpdate,
    Readings,
)
from outrider.base.pci_addresses import normal_pci
from outrider.parsers.gpu_fabric import fabric_problems
from outrider.parsers.scrapes.dcgm import REASONS
from outrider.signals import Signal

#: No machine has more GPUs; a higher number counts shares.
GPUS_MAX: Final = 16
#: `NVML_NVLINK_MAX_LINKS`. The reading ends at the first link that a GPU does not have.
LINKS_MAX = 36
#: (scope, kind, where) -> arguments of nvmlDeviceGetMemoryErrorCounter.
_ECC = {
    (scope, kind, where): (kind_number, scope_number, where_number)
    for scope, scope_number in (("volatile", 0), ("aggregate", 1))
    for kind, kind_number in (("corrected", 0), ("uncorrected", 1))
    for where, where_number in (("dram", 2), ("sram", 7))
}
#: Field identifiers of the error totals over all NVLinks.
_LINK_TOTALS = {38: "crc", 45: "crc", 52: "replay", 59: "recovery"}
_RECOVERY_ACTION = 230
_MEMORY_TEMPERATURE = 82
#: KiB of data that were sent, and the scope that stands for all NVLinks together.
_LINKS_SENT, _ALL_LINKS = 138, 0xFFFFFFFF
#: From Blackwell on, a link has these fields in place of the counters: received packets with errors
#: and symbol errors, recoveries after which it was declared down, and all recoveries.
_LINK_FIELDS = {208: "crc", 221: "crc", 214: "down", 215: "recovery"}
#: NVML's errors that indicate no fault of the GPU: of the call, the caller or the installation.
_HARMLESS = frozenset({2, 3, 4, 7, 13, 17, 18, 19, 20, 21, 22, 25, 26, 27})
_ERRORS = {
    8: "insufficient_power",
    10: "timeout",
    11: "irq_issue",
    14: "corrupted_inforom",
    16: "reset_required",
    29: "invalid_state",
    999: "unknown",
}
_RESET_REQUIRED = 16
_GPU_NOT_FOUND = 28
#: Error counters of one NVLink: name -> counter numbers, which are added up.
_LINK_COUNTERS = {"replay": (0,), "recovery": (1,), "crc": (2, 3)}
_RETIREMENT_CAUSES = {0: "single_bit", 1: "double_bit"}
#: Time between checks for XID events. The kernel log has them within milliseconds, if readable.
EVENT_SECONDS = 2.0
#: Time between two reports of the GPUs' serial numbers and versions.
IDENTITY_SECONDS = 3600.0
#: Fields of `GpuReading` in the data of a `gpu_state` signal.
_STATE = (
    "sm_mhz",
    "sm_mhz_max",
    "temp_c",
    "memory_temp_c",
    "power_w",
    "power_limit_w",
    "util",
    "throttle",
    "recovery_action",
    "fabric",
    "clique",
    "error",
)
_ROWS = ("corrected", "uncorrected", "pending", "failed")


class GpuLostError(Exception):
    """The GPU does not answer any more (NVML_ERROR_GPU_IS_LOST), or it was removed."""


class NoDriverError(Exception):
    """The library is missing or finds no driver; the text is one line."""


class NoLibraryError(NoDriverError):
    """The agent lacks the library, as in a container of the wrong runtime. The GPUs may work."""


@dataclass
class GpuReading:
    """One GPU at one moment. Units are in the names; None: not supported or not readable."""

    temp_c: int | None = None
    memory_temp_c: int | None = None
    power_w: float | None = None
    power_limit_w: float | None = None
    util: int | None = None
    memory: int | None = None
    memory_used: int | None = None
    sm_mhz: int | None = None
    sm_mhz_max: int | None = None
    throttle: list[str] | None = None
    #: (scope, kind, where) -> count.
    ecc: dict[tuple[str, str, str], int] = field(default_factory=dict)
    #: Remapped rows: corrected, uncorrected, pending, failed.
    rows: tuple[int, int, int, int] | None = None
    #: `worn` and `full_banks`, as in the signal `row_remap`.
    wear: dict[str, int] = field(default_factory=dict)
    retired: dict[str, int] = field(default_factory=dict)
    links_down: list[int] = field(default_factory=list)
    links: int = 0
    links_sent_bytes: int | None = None
    #: Errors of all NVLinks together, by kind.
    totals: dict[str, int] = field(default_factory=dict)
    pcie: dict[str, int] = field(default_factory=dict)
    recovery_action: int | None = None
    fabric_state: int | None = None
    #: What is wrong with the fabric.
    fabric: list[str] | None = None
    clique: str | None = None
    processes: list[int] | None = None
    #: Pid -> bytes of the GPU's memory that it uses.
    process_bytes: dict[int, int] = field(default_factory=dict)
    #: Link -> its counts, where they are fields.
    link_fields: dict[int, dict[str, int]] = field(default_factory=dict)
    #: NVML's error, if the GPU needs a reset or gives nothing else.
    error: str | None = None


class NvmlReader:
    """An open NVML library. To be created again after the driver was unloaded.

    Args:
        library: path of the library; empty: the system's.

    Raises:
        NoDriverError: it cannot be opened.
    """

    def __init__(self, library: str = "") -> None:
        import pynvml

        self._nvml: Any = pynvml
        try:
            if library:
                pynvml.nvmlLib = ctypes.CDLL(library)
            pynvml.nvmlInit()
        except (pynvml.NVMLError, OSError) as error:
            is_absent = isinstance(error, OSError | pynvml.NVMLError_LibraryNotFound)
            kind = NoLibraryError if is_absent else NoDriverError
            raise kind(f"{library or 'libnvidia-ml.so.1'}: {error}") from None
        self._handles: dict[int, Any] = {}
        self._by_address: dict[int | None, int] = {}
        self._lost = (
            pynvml.NVML_ERROR_GPU_IS_LOST,
            pynvml.NVML_ERROR_NOT_FOUND,
            pynvml.NVML_ERROR_UNINITIALIZED,
            _GPU_NOT_FOUND,
        )
        #: Errors since the reading of a GPU began, except harmless ones.
        self._errors: list[int] = []
        self._events: Any = None

    def count(self) -> int:
        """Return how many GPUs the driver shows, including lost ones."""
        return int(self._nvml.nvmlDeviceGetCount())

    def identify(self, index: int) -> InstalledGpu:
        """Return the identity of the GPU at an index. Raises GpuLostError."""
        nvml = self._nvml
        try:
            handle = nvml.nvmlDeviceGetHandleByIndex(index)
            uuid = nvml.nvmlDeviceGetUUID(handle)
            bus = nvml.nvmlDeviceGetPciInfo(handle).busId
        except nvml.NVMLError as error:
            raise GpuLostError(str(error)) from None
        self._handles[index] = handle
        self._by_address[_address(handle)] = index
        serial = self._query(nvml.nvmlDeviceGetSerial, handle)
        return InstalledGpu(
            gpu=index,
            uuid=_text(uuid),
            pci=normal_pci(_text(bus)),
            serial=_text(serial or ""),
        )

    def versions(self, index: int) -> dict[str, str]:
        """Return the model, VBIOS and driver of an identified GPU, as far as they are readable."""
        nvml, handle = self._nvml, self._handles[index]
        calls = {
            "model": lambda: nvml.nvmlDeviceGetName(handle),
            "vbios": lambda: nvml.nvmlDeviceGetVbiosVersion(handle),
            "driver": nvml.nvmlSystemGetDriverVersion,
        }
        found = {}
        for name, call in calls.items():
            with contextlib.suppress(nvml.NVMLError):
                found[name] = _text(call())
        return found

    def read(self, index: int) -> GpuReading:
        """Return all values of a GPU that was identified. Raises GpuLostError."""
        nvml = self._nvml
        handle = self._handles[index]
        query = self._query
        reading = GpuReading()
        self._errors = []
        reading.temp_c = query(nvml.nvmlDeviceGetTemperature, handle, nvml.NVML_TEMPERATURE_GPU)
        reading.power_w = _from_milli(query(nvml.nvmlDeviceGetPowerUsage, handle))
        reading.power_limit_w = _from_milli(query(nvml.nvmlDeviceGetEnforcedPowerLimit, handle))
        utilization = query(nvml.nvmlDeviceGetUtilizationRates, handle)
        if utilization is not None:
            reading.util = int(utilization.gpu)
        reading.sm_mhz = query(nvml.nvmlDeviceGetClockInfo, handle, nvml.NVML_CLOCK_SM)
        reading.sm_mhz_max = query(nvml.nvmlDeviceGetMaxClockInfo, handle, nvml.NVML_CLOCK_SM)
        memory = query(nvml.nvmlDeviceGetMemoryInfo, handle)
        if memory is not None:
            reading.memory = int(memory.total)
            reading.memory_used = int(memory.used)
        bits = query(nvml.nvmlDeviceGetCurrentClocksEventReasons, handle)
        if bits is not None:
            reading.throttle = [name for bit, name in REASONS.items() if bits & bit]
        self._read_memory_errors(reading, handle)
        self._read_nvlinks(reading, handle)
        self._read_pcie(reading, handle)
        processes = query(nvml.nvmlDeviceGetComputeRunningProcesses, handle)
        if processes is not None:
            reading.processes = [int(process.pid) for process in processes]
            reading.process_bytes = {
                int(process.pid): process.usedGpuMemory or 0 for process in processes
            }
        # Healthy GPUs answer a single call with an unknown error now and then.
        gauges = (reading.temp_c, reading.power_w, reading.util, reading.sm_mhz)
        if _RESET_REQUIRED in self._errors:
            reading.error = _ERRORS[_RESET_REQUIRED]
        elif self._errors and all(gauge is None for gauge in gauges):
            reading.error = _ERRORS.get(self._errors[0], f"error_{self._errors[0]}")
        return reading

    def link_errors(self, index: int, link: int) -> dict[str, int]:
        """Return the error counters of one NVLink: replay, recovery, crc."""
        handle = self._handles[index]
        counters: dict[str, int] = {}
        for name, numbers in _LINK_COUNTERS.items():
            values = [
                self._query(self._nvml.nvmlDeviceGetNvLinkErrorCounter, handle, link, number)
                for number in numbers
            ]
            if any(value is not None for value in values):
                counters[name] = sum(int(value or 0) for value in values)
        return counters

    def watch_events(self) -> None:
        """Subscribe to XID events of all GPUs that were identified."""
        nvml = self._nvml
        self._events = self._query(nvml.nvmlEventSetCreate)
        for handle in self._handles.values():
            with contextlib.suppress(nvml.NVMLError):
                nvml.nvmlDeviceRegisterEvents(
                    handle, nvml.nvmlEventTypeXidCriticalError, self._events
                )

    def events(self, count_max: int = 64) -> list[tuple[int | None, int]]:
        """Return the XID events since the last call: (GPU index, code). Does not wait."""
        found: list[tuple[int | None, int]] = []
        for _ in range(count_max if self._events is not None else 0):
            try:
                event = self._nvml.nvmlEventSetWait_v2(self._events, 0)
            except self._nvml.NVMLError:
                break  # no more events, or the GPU is lost, which its next reading reports
            found.append((self._by_address.get(_address(event.device)), int(event.eventData)))
        return found

    def close(self) -> None:
        """Shut the library down."""
        with contextlib.suppress(self._nvml.NVMLError):
            self._nvml.nvmlShutdown()

    def _read_memory_errors(self, reading: GpuReading, handle: Any) -> None:
        nvml = self._nvml
        for key, numbers in _ECC.items():
            value = self._query(nvml.nvmlDeviceGetMemoryErrorCounter, handle, *numbers)
            if value is not None:
                reading.ecc[key] = int(value)
        rows = self._query(nvml.nvmlDeviceGetRemappedRows, handle)
        if rows is not None:
            corrected, uncorrected, pending, failed = (int(value) for value in rows)
            reading.rows = (corrected, uncorrected, pending, failed)
            sram = nvml.c_nvmlEccSramErrorStatus_v1_t()
            self._query(nvml.nvmlDeviceGetSramEccErrorStatus, handle, ctypes.byref(sram))
            is_worn = self._query(nvml.nvmlDeviceGetUnrepairableMemoryFlag_v1, handle)
            banks = self._query(nvml.nvmlDeviceGetRowRemapperHistogram, handle)
            wear = {"worn": is_worn or sram.bThresholdExceeded, "full_banks": banks and banks.none}
            reading.wear = {name: int(value) for name, value in wear.items() if value}
        for cause, name in _RETIREMENT_CAUSES.items():
            retired_pages = self._query(nvml.nvmlDeviceGetRetiredPages, handle, cause)
            if retired_pages is not None:
                reading.retired[name] = len(retired_pages)

    def _read_nvlinks(self, reading: GpuReading, handle: Any) -> None:
        nvml = self._nvml
        for link in range(LINKS_MAX):
            active = self._query(nvml.nvmlDeviceGetNvLinkState, handle, link)
            if active is None:
                break
            reading.links += 1
            if not active:
                reading.links_down.append(link)
        for field_id, _, number in self._fields(
            handle, [*_LINK_TOTALS, _RECOVERY_ACTION, _MEMORY_TEMPERATURE]
        ):
            if field_id == _RECOVERY_ACTION:
                reading.recovery_action = number & 0xFFFFFFFF
            elif field_id == _MEMORY_TEMPERATURE:
                reading.memory_temp_c = number & 0xFFFFFFFF or None
            else:
                name = _LINK_TOTALS[field_id]
                reading.totals[name] = reading.totals.get(name, 0) + number
        for _, _, number in self._fields(handle, [(_LINKS_SENT, _ALL_LINKS)]):
            reading.links_sent_bytes = number << 10
        if reading.totals or not reading.links:
            return
        wanted = [(field_id, link) for link in range(reading.links) for field_id in _LINK_FIELDS]
        for field_id, link, number in self._fields(handle, wanted):
            name = _LINK_FIELDS[field_id]
            for counts in (reading.totals, reading.link_fields.setdefault(link, {})):
                counts[name] = counts.get(name, 0) + number

    def _fields(self, handle: Any, wanted: Sequence[object]) -> list[tuple[int, int, int]]:
        """Return identifier, scope and value of the fields that the GPU has."""
        return [
            (field.fieldId, field.scopeId, int(field.value.ullVal) & 0xFFFFFFFFFFFFFFFF)
            for field in self._query(self._nvml.nvmlDeviceGetFieldValues, handle, wanted) or ()
            if field.nvmlReturn == 0
        ]

    def _read_pcie(self, reading: GpuReading, handle: Any) -> None:
        nvml = self._nvml
        for name, function in (
            ("replay", nvml.nvmlDeviceGetPcieReplayCounter),
            ("width", nvml.nvmlDeviceGetCurrPcieLinkWidth),
            ("width_max", nvml.nvmlDeviceGetMaxPcieLinkWidth),
            ("gen", nvml.nvmlDeviceGetCurrPcieLinkGeneration),
            ("gen_max", nvml.nvmlDeviceGetMaxPcieLinkGeneration),
        ):
            value = self._query(function, handle)
            if value is not None:
                reading.pcie[name] = int(value)
        if (fabric := read_fabric(nvml, handle, self._query)) is not None:
            reading.fabric_state = fabric.state
            reading.fabric = fabric_problems(fabric)
            reading.clique = fabric.clique

    def _query(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call NVML; return None if the call fails or is not supported."""
        try:
            return function(*arguments)
        except self._nvml.NVMLError as error:
            if error.value in self._lost:
                raise GpuLostError(str(error)) from None
            if error.value not in _HARMLESS:
                self._errors.append(error.value)
            return None


def _address(handle: Any) -> int | None:
    return ctypes.cast(handle, ctypes.c_void_p).value


def _text(value: str | bytes) -> str:
    return value.decode("ascii", "replace") if isinstance(value, bytes) else value


def _from_milli(value: int | None) -> float | None:
    return value / 1000 if value is not None else None


class Nvml(Collector):
    """Collector `nvml`."""

    name: ClassVar[str] = "nvml"
    interval_seconds: ClassVar[float] = EVENT_SECONDS
    kill_safe: ClassVar[bool] = False  # killing a process inside the driver can disable the GPU

    def __init__(self, context: CollectorContext, track_call: CallTracker) -> None:
        super().__init__(context, track_call)
        self._reader: NvmlReader | None = None
        self._inventory = GpuInventory(context.state_dir)
        self._gpus: dict[int, InstalledGpu] = {}
        self._changes = ChangeFilter()
        self._identities: list[dict[str, Any]] = []
        self._identity_changes = ChangeFilter(IDENTITY_SECONDS)
        #: (GPU, link) -> the link's error counters and `down`.
        self._links: dict[tuple[int, int], dict[str, int]] = {}
        #: GPU -> error counters of all links together.
        self._link_totals: dict[int, dict[str, int]] = {}
        #: GPU -> the number of its links, and those that are down.
        self._links_down: dict[int, tuple[int, list[int]]] = {}
        self._read_at = float("-inf")
        self._samples: list[MetricSample] = []
        self._users = GpuUsers(context.section.proc_root)
        self._witnesses_lost = 0
        self._has_had_driver = False

    def on_update(self, update: RankUpdate) -> None:
        self._users.set_ranks(update)
        self._witnesses_lost = update.witnesses_lost

    @classmethod
    def preload(cls) -> None:
        import pynvml  # noqa: F401

    def supported(self) -> NotSupported | None:
        if self._reader is not None:
            return None
        self.track_call("nvmlInit")
        try:
            self._open()
        except NoDriverError as error:
            return None if self._expected() else NotSupported(str(error))
        return None

    def close(self) -> None:
        if self._reader is not None:
            self._reader.close()
            self._reader = None

    def read(self, now: float) -> Outcome:
        if self._reader is None:
            try:
                self._open()
            except NoDriverError as error:
                return self._read_without_driver(error, now)
        assert self._reader is not None
        self.track_call("nvmlEventSetWait")
        signals = [self._xid_signal(index, code, now) for index, code in self._reader.events()]
        if not self._interval_passed(now):
            return Readings(signals=signals)
        self._read_at = now
        signals += self._read_gpus(self._reader, now)
        return Readings(signals=signals, samples=self._samples)

    def _interval_passed(self, now: float) -> bool:
        return now - self._read_at >= self.context.section.interval_seconds - EVENT_SECONDS / 2

    def _open(self) -> None:
        self._reader = NvmlReader(self.context.section.nvml_library)
        self._has_had_driver = True
        self._gpus = {}
        for index in range(self._reader.count()):
            try:
                self._gpus[index] = self._reader.identify(index)
            except GpuLostError:
                continue
        self._identities = [
            msgspec.structs.asdict(gpu) | self._reader.versions(index)
            for index, gpu in self._gpus.items()
        ]
        self._inventory.update(list(self._gpus.values()))
        self._reader.watch_events()

    def _expected(self) -> int:
        if 0 < self.context.gpus <= GPUS_MAX:
            return self.context.gpus
        sysfs, proc = self.context.section.sysfs_root, self.context.section.proc_root
        known = sum(not is_passed_through(sysfs, gpu.pci) for gpu in self._inventory.all())
        return max(known, count_on_bus(sysfs, proc)) or self.context.gpus

    def _read_without_driver(self, error: NoDriverError, now: float) -> Outcome:
        """Report that no GPU is seen if the node should have some; that is a fact, not an error."""
        expected = self._expected()
        if not expected:
            raise CollectorError(str(error))
        samples = [
            MetricSample("outrider_gpus", 0.0),
            MetricSample("outrider_gpus_expected", float(expected)),
        ]
        signals = []
        if self._interval_passed(now):
            self._read_at = now
            data = {"expected": expected, "reason": str(error)}
            if isinstance(error, NoLibraryError):
                data["lacks_library"] = True
            elif not self._has_had_driver:
                data["awaits_driver"] = True
            signals.append(self.signal(now, "gpu_count", 0, data=data))
        return Readings(signals=signals, samples=samples)

    def _read_gpus(self, reader: NvmlReader, now: float) -> list[Signal]:
        signals: list[Signal] = []
        samples: list[MetricSample] = []
        answering = 0
        lost = []
        for index, gpu in self._gpus.items():
            self.track_call("NVML readings", gpu=index, uuid=gpu.uuid, pci=gpu.pci)
            try:
                reading = reader.read(index)
                signals += self._gpu_signals(gpu, reading, now)
                signals += self._nvlink_signals(reader, gpu, reading, now)
            except GpuLostError:
                lost.append(gpu.uuid)
                continue
            answering += 1
            samples += gpu_samples(gpu, reading)
            if reading.processes is not None:
                self._users.set_processes(gpu.uuid, reading.process_bytes)
        reports = self._users.reports()
        if self._changes.is_due("ranks", (reports, self._witnesses_lost), now):
            signals += [self.signal(now, "rank_gpus", job=job, data=data) for job, data in reports]
        self.track_call("nvmlDeviceGetCount")
        shown = reader.count()
        seen = min(answering, shown)
        signals += self._count_signals(seen, lost, now)
        if lost or shown != len(self._gpus):
            self.close()  # reopened by the next reading, which finds the GPUs that exist then
        self._samples = [*samples, MetricSample("outrider_gpus", float(seen))]
        if expected := self._expected():
            self._samples.append(MetricSample("outrider_gpus_expected", float(expected)))
        return signals

    def _count_signals(self, seen: int, lost: list[str], now: float) -> list[Signal]:
        expected = self._expected()
        if not self._changes.is_due("count", seen, now) and seen >= expected:
            return []
        data: dict[str, object] = {"expected": expected}
        if lost:
            data["lost"] = lost
        if self._identity_changes.is_due("gpus", self._identities, now):
            data["gpus"] = self._identities
        return [self.signal(now, "gpu_count", seen, data=data)]

    def _gpu_signals(self, gpu: InstalledGpu, reading: GpuReading, now: float) -> list[Signal]:
        """Report the state at each reading, and counters when they change."""
        subject = _subject(gpu)
        state = {name: getattr(reading, name) for name in _STATE}
        state = {name: value for name, value in state.items() if value is not None}
        signals = [self.signal(now, "gpu_state", data=state, **subject)] if state else []
        for scope in ("volatile", "aggregate"):
            for where in ("dram", "sram"):
                counts = {
                    kind: reading.ecc[scope, kind, where]
                    for kind in ("corrected", "uncorrected")
                    if (scope, kind, where) in reading.ecc
                }
                key = (gpu.uuid, "ecc", scope, where)
                if counts and self._changes.is_due(key, counts, now):
                    data = {**counts, "scope": scope, "where": where}
                    signals.append(self.signal(now, "ecc", data=data, **subject))
        rows = dict(zip(_ROWS, reading.rows or (), strict=False)) | reading.wear
        if rows and self._changes.is_due((gpu.uuid, "rows"), rows, now):
            signals.append(self.signal(now, "row_remap", data=rows, **subject))
        if reading.pcie and self._changes.is_due((gpu.uuid, "pcie"), reading.pcie, now):
            signals.append(self.signal(now, "pcie", data=dict(reading.pcie), **subject))
        return signals

    def _nvlink_signals(
        self, reader: NvmlReader, gpu: InstalledGpu, reading: GpuReading, now: float
    ) -> list[Signal]:
        """Report NVLinks that changed.

        The previous values are sent first, so that a witness can separate new errors from old ones.
        """
        totals_before = self._link_totals.get(gpu.gpu)
        changed = not reading.totals or reading.totals != totals_before
        self._link_totals[gpu.gpu] = dict(reading.totals)
        down_before = self._links_down.get(gpu.gpu)
        self._links_down[gpu.gpu] = (reading.links, reading.links_down)
        if not changed and down_before == self._links_down[gpu.gpu]:
            return []
        signals = []
        for link in range(reading.links):
            key = (gpu.gpu, link)
            before = self._links.get(key)
            if reading.link_fields:
                values = dict(reading.link_fields.get(link, {}))
            elif changed or before is None:
                values = reader.link_errors(gpu.gpu, link)
            else:
                values = {name: value for name, value in before.items() if name != "down"}
            values["down"] = values.get("down", 0) + (link in reading.links_down)
            self._links[key] = values
            if before is None and not any(values.values()):
                continue
            if before != values:
                for data in (before, values):
                    if data is not None:
                        signals.append(
                            self.signal(now, "nvlink", link=link, data=dict(data), **_subject(gpu))
                        )
        return signals

    def _xid_signal(self, index: int | None, code: int, now: float) -> Signal:
        gpu = self._gpus.get(index) if index is not None else None
        data = {"boot": self.context.boot, "by": "event"}
        if gpu is None:
            return self.signal(now, "xid", code, data=data)
        return self.signal(now, "xid", code, data=data, **_subject(gpu))


def _subject(gpu: InstalledGpu) -> GpuNames:
    return {"gpu": gpu.gpu, "uuid": gpu.uuid, "pci": gpu.pci}


def gpu_samples(gpu: InstalledGpu, reading: GpuReading) -> list[MetricSample]:
    """Return the series of one GPU; unknown values have none."""
    labels = {"gpu": str(gpu.gpu), "uuid": gpu.uuid}
    values: dict[str, float | None] = {
        "temperature_celsius": reading.temp_c,
        "memory_temperature_celsius": reading.memory_temp_c,
        "power_watts": reading.power_w,
        "power_limit_watts": reading.power_limit_w,
        "utilization_ratio": reading.util / 100 if reading.util is not None else None,
        "memory_used_bytes": reading.memory_used,
        "memory_bytes": reading.memory,
        "sm_clock_hertz": reading.sm_mhz * 1e6 if reading.sm_mhz is not None else None,
        "sm_clock_max_hertz": reading.sm_mhz_max * 1e6 if reading.sm_mhz_max is not None else None,
        "nvlinks_down": len(reading.links_down) if reading.links else None,
        "nvlink_sent_bytes_total": reading.links_sent_bytes,
        "pcie_replays_total": reading.pcie.get("replay"),
        "pcie_width": reading.pcie.get("width"),
        "pcie_width_max": reading.pcie.get("width_max"),
        "pcie_generation": reading.pcie.get("gen"),
        "pcie_generation_max": reading.pcie.get("gen_max"),
        "recovery_action": reading.recovery_action,
        "fabric_state": reading.fabric_state,
        "fabric_healthy": None if reading.fabric is None else not reading.fabric,
        "processes": len(reading.processes) if reading.processes is not None else None,
    }
    samples = [
        MetricSample(f"outrider_gpu_{name}", float(value), labels)
        for name, value in values.items()
        if value is not None
    ]
    samples.append(MetricSample("outrider_gpu_info", 1.0, {**labels, "pci": gpu.pci}))
    for (scope, kind, where), count in reading.ecc.items():
        name = (
            "outrider_gpu_ecc_errors_total"
            if scope == "volatile"
            else "outrider_gpu_ecc_errors_lifetime_total"
        )
        ecc_labels = {**labels, "kind": kind, "where": where}
        samples.append(MetricSample(name, float(count), ecc_labels))
    by_kind: dict[str, dict[str, int]] = {
        "outrider_gpu_remapped_rows": dict(zip(_ROWS, reading.rows or (), strict=False))
        | reading.wear,
        "outrider_gpu_retired_pages": reading.retired,
        "outrider_gpu_nvlink_errors_total": reading.totals,
    }
    for name, counts in by_kind.items():
        for kind, count in counts.items():
            samples.append(MetricSample(name, float(count), {**labels, "kind": kind}))
    for reason in reading.throttle or []:
        samples.append(MetricSample("outrider_gpu_throttled", 1.0, {**labels, "reason": reason}))
    return samples
