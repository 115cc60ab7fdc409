"""Cables, optical modules and network cards: temperature, voltage, laser current, light, alarms.

Reads each module's memory over ethtool netlink, and the temperatures of each card in hwmon (mlx5:
the chip and its modules, InfiniBand too). A module is on a slow bus, so one port is read at a time,
each about once a minute. Modules latch their alarms, so an alarm is reported when two consecutive
readings show it.
Faults: `nic.degraded`. Cost: 1 to 4 half pages per port and minute. Privileges: root.

The memory has one of three layouts, selected by its first byte: SFF-8472 (SFP), SFF-8636 (QSFP,
QSFP28), or CMIS (QSFP-DD, OSFP, and QSFP with CMIS). Values that a module does not measure, or
corrects by invalid constants, are absent, never zero. Source: SFF-8024 (identifiers), SFF-8472
12.4, SFF-8636 2.10a, OIF CMIS 5.2; the kernel's Documentation/hwmon/sysfs-interface.rst.
"""

import math
import struct
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar

import msgspec

from collectors.ports import PortLocation, find_ports, read_state
from collectors.runtime.ethtool import EthtoolBackend, FolderEthtool, KernelEthtool
from collectors.runtime.files import list_folder, read_int, read_text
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
from outrider.signals import Signal, SignalData

#: Time in which each module is read about once; its values change within minutes.
ROUND_SECONDS = 60.0
#: The first reading covers as many ports as fit into this; a reading's deadline is 8 s.
FIRST_READ_SECONDS = 4.0
#: Sensors of one card.
SENSORS_MAX = 16

#: Reads half a page of the module: (page, offset 0 or 128, address on its bus) -> 128 bytes.
ReadHalf = Callable[[int, int, int], bytes]

KINDS = {
    0x03: "SFP",
    0x0B: "DWDM-SFP",
    0x0C: "QSFP",
    0x0D: "QSFP+",
    0x11: "QSFP28",
    0x18: "QSFP-DD",
    0x19: "OSFP",
    0x1B: "DSFP",
    0x1E: "QSFP-CMIS",
    0x1F: "SFP-DD",
    0x20: "SFP-CMIS",
}
_SFP = frozenset({0x03, 0x0B})
_QSFP = frozenset({0x0C, 0x0D, 0x11})
_LEVELS = ("high_alarm", "low_alarm", "high_warning", "low_warning")
_HALF_BYTES = 128
_LANES = 8
_BIAS_AMPERES = 2e-6
_POWER_WATTS = 1e-7
_VOLTS = 1e-4


class Module(msgspec.Struct, frozen=True, kw_only=True):
    """One module, in degrees Celsius, volts, amperes and watts; lists are by lane.

    None and empty: not measured. `flags` are the module's alarms and warnings, for example
    `temperature_high_alarm` or, for any lane, `receive_power_low_warning`. The module latches them
    until they are read, so a flag in a single reading may be old.
    """

    kind: str
    vendor: str = ""
    part: str = ""
    serial: str = ""
    temperature: float | None = None
    supply: float | None = None
    bias: tuple[float, ...] = ()
    sent: tuple[float, ...] = ()
    received: tuple[float, ...] = ()
    flags: tuple[str, ...] = ()


def read_module(read_half: ReadHalf) -> Module:
    """Read a module with as few half pages as possible: each may take 100 ms.

    Raises:
        OSError: it cannot be read.
        ValueError: its memory is invalid.
    """
    lower = _complete(read_half(0, 0, 0x50))
    kind = lower[0]
    if kind in _SFP:
        return _read_sfp(lower, read_half)
    if kind in _QSFP:
        return _read_qsfp(lower, read_half)
    if kind in KINDS:
        return _read_cmis(lower, read_half)
    raise ValueError(f"a module of unknown kind 0x{kind:02x}")


def _read_sfp(base: bytes, read_half: ReadHalf) -> Module:
    """Read SFF-8472: identity at 0x50, and diagnostics at 0x51 if byte 92 announces them."""
    identity = Module(
        kind=KINDS[base[0]], vendor=_name(base, 20), part=_name(base, 40), serial=_name(base, 68)
    )
    if not base[92] & 0x40:
        return identity
    diagnostics = _complete(read_half(0, 0, 0x51))
    temperature, supply, bias, sent, received = struct.unpack_from(">hHHHH", diagnostics, 96)
    if base[92] & 0x10:  # raw values, to be corrected by the module's constants
        constants = struct.unpack_from(">HhHhHhHh", diagnostics, 76)
        bias, sent, temperature, supply = (
            raw * constants[2 * index] / 256 + constants[2 * index + 1]
            for index, raw in enumerate((bias, sent, temperature, supply))
        )
        factors = struct.unpack_from(">5f", diagnostics, 56)
        received = sum(factor * received ** (4 - index) for index, factor in enumerate(factors))
    flags = []
    for quantity, byte, shift in (
        ("temperature", 0, 6),
        ("supply", 0, 4),
        ("bias", 0, 2),
        ("transmit_power", 0, 0),
        ("receive_power", 1, 6),
    ):
        alarms = diagnostics[112 + byte] >> shift & 3
        warnings = diagnostics[116 + byte] >> shift & 3
        flags += _levels(quantity, alarms << 2 | warnings)
    return msgspec.structs.replace(
        identity,
        temperature=temperature / 256,
        supply=supply * _VOLTS,
        bias=(bias * _BIAS_AMPERES,),
        sent=(sent * _POWER_WATTS,),
        received=(received * _POWER_WATTS,) if math.isfinite(received) else (),
        flags=tuple(flags),
    )


def _read_qsfp(lower: bytes, read_half: ReadHalf) -> Module:
    """Read SFF-8636: monitors in the lower half page; names and capabilities in the upper one."""
    upper = _complete(read_half(0, 128, 0x50))
    identity = Module(
        kind=KINDS[lower[0]],
        vendor=_name(upper, 20),
        part=_name(upper, 40),
        serial=_name(upper, 68),
    )
    supply = struct.unpack_from(">H", lower, 26)[0]
    if not supply:  # a module with monitors measures some voltage: this one has none (copper)
        return identity
    received, bias, sent = (struct.unpack_from(">4H", lower, offset) for offset in (34, 42, 50))
    copper = upper[147 - _HALF_BYTES] >> 4 >= 0xA
    measures_sent = upper[220 - _HALF_BYTES] & 0x04 and not copper
    flags = [*_levels("temperature", lower[6] >> 4), *_levels("supply", lower[7] >> 4)]
    for quantity, offset in (("receive_power", 9), ("bias", 11), ("transmit_power", 13)):
        lanes = (
            lower[offset] >> 4,
            lower[offset] & 15,
            lower[offset + 1] >> 4,
            lower[offset + 1] & 15,
        )
        flags += _levels(quantity, lanes[0] | lanes[1] | lanes[2] | lanes[3])
    return msgspec.structs.replace(
        identity,
        temperature=struct.unpack_from(">h", lower, 22)[0] / 256,
        supply=supply * _VOLTS,
        bias=() if copper else tuple(raw * _BIAS_AMPERES for raw in bias),
        sent=tuple(raw * _POWER_WATTS for raw in sent) if measures_sent else (),
        received=() if copper else tuple(raw * _POWER_WATTS for raw in received),
        flags=tuple(flags),
    )


def _read_cmis(lower: bytes, read_half: ReadHalf) -> Module:
    """Read CMIS: capabilities on page 01h, lanes on page 11h; a one-page module has neither."""
    upper = _complete(read_half(0, 128, 0x50))
    identity = Module(
        kind=KINDS[lower[0]], vendor=_name(upper, 1), part=_name(upper, 20), serial=_name(upper, 38)
    )
    if lower[2] & 0x80:
        return identity
    capabilities = _complete(read_half(0x01, 128, 0x50))
    module_monitors = capabilities[159 - _HALF_BYTES]
    lane_monitors = capabilities[160 - _HALF_BYTES]
    flags = []
    if module_monitors & 1:
        flags += _reversed_levels("temperature", lower[9] & 15)
    if module_monitors & 2:
        flags += _reversed_levels("supply", lower[9] >> 4)
    values: dict[str, tuple[float, ...]] = {"bias": (), "sent": (), "received": ()}
    if lane_monitors & 7:
        eeprom_page = _complete(read_half(0x11, 128, 0x50))
        unused = upper[210 - _HALF_BYTES]
        lanes = [lane for lane in range(_LANES) if not unused >> lane & 1]
        multiplier = {0: 1, 1: 2, 2: 4}.get(lane_monitors >> 3 & 3, 1)
        for name, quantity, bit, offset, unit, flag_offset in (
            ("bias", "bias", 0, 170, _BIAS_AMPERES * multiplier, 143),
            ("sent", "transmit_power", 1, 154, _POWER_WATTS, 139),
            ("received", "receive_power", 2, 186, _POWER_WATTS, 149),
        ):
            if lane_monitors >> bit & 1:
                raw = struct.unpack_from(f">{_LANES}H", eeprom_page, offset - _HALF_BYTES)
                values[name] = tuple(raw[lane] * unit for lane in lanes)
                first = flag_offset - _HALF_BYTES
                flags += [
                    f"{quantity}_{level}"
                    for index, level in enumerate(_LEVELS)
                    if eeprom_page[first + index]
                ]
    temperature = struct.unpack_from(">h", lower, 14)[0] / 256
    supply = struct.unpack_from(">H", lower, 16)[0] * _VOLTS
    return msgspec.structs.replace(
        identity,
        **values,
        flags=tuple(flags),
        temperature=temperature if module_monitors & 1 else None,
        supply=supply if module_monitors & 2 else None,
    )


def _levels(quantity: str, bits: int) -> list[str]:
    """Return the names of four flags, the highest bit first."""
    return [f"{quantity}_{level}" for index, level in enumerate(_LEVELS) if bits >> (3 - index) & 1]


def _reversed_levels(quantity: str, bits: int) -> list[str]:
    return [f"{quantity}_{level}" for index, level in enumerate(_LEVELS) if bits >> index & 1]


def _complete(half: bytes) -> bytes:
    if len(half) < _HALF_BYTES:
        raise ValueError(f"a half page of {len(half)} bytes")
    return half[:_HALF_BYTES]


def _name(half: bytes, offset: int) -> str:
    """Return a name of 16 characters without unprintable ones."""
    text = half[offset : offset + 16].decode("ascii", "replace")
    return "".join(char for char in text if char.isprintable() and char != "\ufffd").strip()


def read_sensors(device: Path) -> dict[str, tuple[float, float | None]]:
    """Read a card's hwmon folders: sensor -> (temperature, critical temperature or None)."""
    sensors: dict[str, tuple[float, float | None]] = {}
    for folder in list_folder(device / "hwmon"):
        for name in list_folder(device / "hwmon" / folder):
            if not (name.startswith("temp") and name.endswith("_input")):
                continue
            if len(sensors) >= SENSORS_MAX:
                continue
            stem = device / "hwmon" / folder / name.removesuffix("_input")
            value = read_int(f"{stem}_input")
            critical = read_int(f"{stem}_crit")
            if value is not None:
                label = (read_text(f"{stem}_label") or stem.name)[:32].lower().replace(" ", "_")
                sensors[label] = (value / 1000, critical / 1000 if critical else None)
    return sensors


@dataclass
class _ModulePort:
    location: PortLocation
    module: Module | None = None
    #: Why the module cannot be read.
    reason: str = ""
    #: Sensor -> (degrees Celsius, its critical value).
    sensors: dict[str, tuple[float, float | None]] = field(default_factory=dict)
    flags: frozenset[str] = frozenset()
    #: Flags that two consecutive readings show, and critical temperatures of the card.
    alarms: list[str] = field(default_factory=list)
    read_at: float = float("-inf")


class Modules(Collector):
    """Collector `modules`."""

    name: ClassVar[str] = "modules"
    group: ClassVar[str] = "services"
    interval_seconds: ClassVar[float] = ROUND_SECONDS

    def __init__(self, context: CollectorContext, track_call: CallTracker) -> None:
        super().__init__(context, track_call)
        root = Path(context.section.sysfs_root)
        self._net = root / "class/net"
        self._ethtool: EthtoolBackend = (
            KernelEthtool() if context.section.sysfs_root == "/sys" else FolderEthtool(root)
        )
        self._ports: dict[tuple[str, str], _ModulePort] = {}
        self._changes = ChangeFilter()
        #: Ports with a reported alarm; the end of the alarm is reported too.
        self._alarmed: frozenset[tuple[str, str]] = frozenset()

    def supported(self) -> NotSupported | None:
        if find_ports(self.context):
            return None
        return NotSupported(f"no network card in {self.context.section.sysfs_root}")

    def close(self) -> None:
        self._ethtool.close()

    def read(self, now: float) -> Outcome:
        found = find_ports(self.context)
        self._ports = {
            key: self._ports.get(key) or _ModulePort(location) for key, location in found.items()
        }
        self._changes.retain(set(found))
        self.interval_seconds = max(1.0, ROUND_SECONDS / max(1, len(found)))  # type: ignore[misc]
        signals = []
        deadline = time.monotonic() + FIRST_READ_SECONDS
        for key, port in sorted(self._ports.items(), key=lambda pair: pair[1].read_at):
            first = port.read_at == float("-inf")
            signals += self._read_port(key, port, now)
            if not first or time.monotonic() > deadline:
                break
        if not any(port.module or port.sensors for port in self._ports.values()):
            reasons = {f"{nic}: {port.reason}" for (nic, _), port in self._ports.items()}
            text = ", ".join(sorted(reasons))[:200]
            return NotSupported(f"no card shows its module or its temperature ({text})")
        samples = [
            sample for key, port in self._ports.items() for sample in _port_samples(key, port)
        ]
        return Readings(signals=signals, samples=samples)

    def _read_port(self, key: tuple[str, str], port: _ModulePort, now: float) -> list[Signal]:
        nic, number = key
        port.read_at = now
        self.track_call("module memory", nic=nic, port=number)
        self._read_module(port)
        self.track_call("card temperature", nic=nic, port=number)
        port.sensors = read_sensors(port.location.device)
        flags = frozenset(port.module.flags if port.module else ())
        persistent = flags & port.flags
        port.flags = flags
        hot = [
            f"{sensor}_temperature_high_alarm"
            for sensor, (temperature, critical) in port.sensors.items()
            if critical and temperature >= critical
        ]
        port.alarms = sorted(persistent) + sorted(hot)
        return self._alarm_signals(key, port, now)

    def _read_module(self, port: _ModulePort) -> None:
        interface = port.location.interface
        port.module = None
        port.reason = "it has no interface"
        if not interface:
            return
        try:
            port.module = read_module(
                lambda eeprom_page, offset, address: self._ethtool.module(
                    interface, eeprom_page, offset, address
                )
            )
        except OSError as error:
            port.reason = (error.strerror or str(error)).lower()
        except ValueError as error:
            port.reason = str(error)

    def _alarm_signals(self, key: tuple[str, str], port: _ModulePort, now: float) -> list[Signal]:
        """Report alarms and their end.

        Warnings are in `/metrics` only: vendors set their limits close to normal values, and
        a lane without light has a warning too.
        """
        alarms = [alarm for alarm in port.alarms if alarm.endswith("_alarm")]
        if not alarms and key not in self._alarmed:
            return []
        self._alarmed = self._alarmed | {key} if alarms else self._alarmed - {key}
        state = read_state(self._net, port.location.folder, port.location.interface)
        up = state.up if state is not None else None
        if not self._changes.is_due(key, (alarms, up), now):
            return []
        data: SignalData = {"module_alarms": alarms, "up": up}
        nic, number = key
        identity = nic
        if port.module is not None:
            module = port.module
            data["module"] = {
                "vendor": module.vendor,
                "part": module.part,
                "serial": module.serial,
            }
            identity = f"{nic} ({module.vendor} {module.part}, serial {module.serial})"
        names = ", ".join(alarm.replace("_", " ") for alarm in alarms) or "no alarm any more"
        text = f"module of {identity}: {names}"
        return [self.signal(now, "port_counters", nic=nic, port=number, data=data, text=text)]


def _port_samples(key: tuple[str, str], port: _ModulePort) -> list[MetricSample]:
    labels = {"nic": key[0], "port": key[1]}
    module = port.module
    samples = [MetricSample("outrider_module_supported", float(module is not None), labels)]
    for sensor, (value, _) in port.sensors.items():
        sensor_labels = {"nic": key[0], "sensor": sensor}
        samples.append(MetricSample("outrider_nic_temperature_celsius", value, sensor_labels))
    if module is not None:
        identity = {
            "kind": module.kind,
            "vendor": module.vendor,
            "part": module.part,
            "serial": module.serial,
        }
        samples.append(MetricSample("outrider_module_info", 1.0, {**labels, **identity}))
        for name, single in (
            ("outrider_module_temperature_celsius", module.temperature),
            ("outrider_module_supply_volts", module.supply),
        ):
            if single is not None:
                samples.append(MetricSample(name, single, labels))
        for name, lanes in (
            ("outrider_module_laser_bias_amperes", module.bias),
            ("outrider_module_transmit_power_watts", module.sent),
            ("outrider_module_receive_power_watts", module.received),
        ):
            for lane, value in enumerate(lanes):
                samples.append(MetricSample(name, value, {**labels, "lane": str(lane)}))
    for flag in port.alarms:
        samples.append(MetricSample("outrider_module_flag", 1.0, {**labels, "flag": flag}))
    return samples
