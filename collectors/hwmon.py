"""Fans and power supplies that the kernel's hwmon drivers show.

Most servers show them only to their BMC; `[power] sensors_seconds` reads that.
Faults: `node.fan`, `node.power_supply`. Cost: a few small files for each part, every 30 s; a read
may wait for a slow bus. Privileges: none. Source: Linux, `Documentation/hwmon/sysfs-interface.rst`
and `pmbus.rst`.
"""

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import ClassVar, Final, NamedTuple

import msgspec

from collectors.runtime.files import list_folder, read_int, read_text, replace_file
from collectors.runtime.types import (
    CallTracker,
    ChangeFilter,
    Collector,
    CollectorContext,
    MetricSample,
    NoData,
    NotSupported,
    Outcome,
    Readings,
)
from outrider.signals import SensorPart, Signal

CHIPS_MAX: Final = 64
PARTS_MAX: Final = 128
_FAN: Final = re.compile(r"(fan\d{1,2})_input")
_VOLTAGE_LABEL: Final = re.compile(r"in\d+_label")
_SUPPLY_ALARM: Final = re.compile(r"(in|curr|power|temp)\d+_((min|max|lcrit|crit)_)?alarm")
_DECODER: Final = msgspec.json.Decoder(set[str])


class _Part(NamedTuple):
    """A fan, with the file of its speed, or a power supply. `alarms`: files that hold 0 or 1."""

    kind: SensorPart
    name: str
    alarms: list[Path]
    speed: Path | None = None


class Hwmon(Collector):
    """Collector `hwmon`."""

    name: ClassVar[str] = "hwmon"
    group: ClassVar[str] = "services"
    interval_seconds: ClassVar[float] = 30.0

    def __init__(self, context: CollectorContext, track_call: CallTracker) -> None:
        super().__init__(context, track_call)
        self._folder = Path(context.section.sysfs_root) / "class/hwmon"
        self._changes = ChangeFilter()
        #: Parts with an alarm at the last reading, and those reported as failed.
        self._alarmed: set[str] = set()
        self._failed: set[str] = set()
        #: Fans that were seen turning. A header without a fan also has an alarm.
        self._fitted: set[str] = set()
        self._fitted_file = Path(context.state_dir) / "fans.json"
        with contextlib.suppress(msgspec.DecodeError):
            self._fitted = _DECODER.decode(read_text(self._fitted_file) or "[]")

    def supported(self) -> NotSupported | None:
        if next(self._parts(), None) is None:
            return NotSupported(f"{self._folder} has no fan and no power supply")
        return None

    def read(self, now: float) -> Outcome:
        signals: list[Signal] = []
        samples: list[MetricSample] = []
        alarmed = set()
        for part in list(self._parts())[:PARTS_MAX]:
            self.track_call(f"sensors of {part.name}")
            if part.speed is not None:
                rpm = read_int(part.speed)
                if not self._is_fitted(part.name, rpm):
                    continue
                if rpm is not None and rpm >= 0:
                    labels = {"sensor": part.name}
                    samples.append(MetricSample("outrider_host_fan_hertz", rpm / 60, labels))
            flags = {path.name: read_int(path) for path in part.alarms}
            raised = [name for name, flag in flags.items() if flag == 1]
            if not raised and set(flags.values()) != {0}:
                continue  # unknown
            labels = {"part": part.kind, "sensor": part.name}
            samples.append(MetricSample("outrider_host_sensor_alarm", float(bool(raised)), labels))
            if raised:
                alarmed.add(part.name)
            signals += self._signals(part, raised, now)
        self._alarmed = alarmed
        if not samples:
            return NoData("no fan turns, and no power supply answers")
        return Readings(signals=signals, samples=samples)

    def _signals(self, part: _Part, raised: list[str], now: float) -> list[Signal]:
        """Report an alarm at its second reading: a chip keeps a past one until it is read."""
        is_failed = bool(raised) and part.name in self._alarmed
        is_cleared = not raised and part.name in self._failed
        if not (is_failed or is_cleared) or not self._changes.is_due(part.name, raised, now):
            return []
        data = {"part": part.kind, "name": part.name}
        if is_cleared:
            self._failed.discard(part.name)
            return [self.signal(now, "sensor", "ok", data=data)]
        self._failed.add(part.name)
        return [self.signal(now, "sensor", "failed", data=data, text=", ".join(raised))]

    def _is_fitted(self, fan: str, rpm: int | None) -> bool:
        if fan not in self._fitted and (rpm or 0) > 0 and len(self._fitted) < PARTS_MAX:
            self._fitted.add(fan)
            with contextlib.suppress(OSError):
                replace_file(self._fitted_file, msgspec.json.encode(sorted(self._fitted)))
        return fan in self._fitted

    def _parts(self) -> Iterator[_Part]:
        for entry in list_folder(self._folder)[:CHIPS_MAX]:
            chip = self._folder / entry
            files = list_folder(chip)
            name = _chip_name(chip)
            for fan in (found[1] for found in map(_FAN.fullmatch, files) if found):
                flags = [f"{fan}_{item}" for item in ("alarm", "min_alarm", "fault")]
                alarms = [chip / flag for flag in flags if flag in files]
                yield _Part("fan", f"{name} {fan}", alarms, chip / f"{fan}_input")
            # PMBus, which power supplies and converters speak, gives the input voltage this label.
            labels = (read_text(chip / file) for file in files if _VOLTAGE_LABEL.fullmatch(file))
            if "vin" in labels:
                alarms = [chip / file for file in files if _SUPPLY_ALARM.fullmatch(file)]
                yield _Part("power_supply", name, alarms)


def _chip_name(chip: Path) -> str:
    """Return the driver's name with the bus address: `hwmonN` changes from boot to boot."""
    try:
        address = (chip / "device").readlink().name
    except OSError:
        address = chip.name
    return re.sub(r"[^\w.:-]", "", read_text(chip / "name") or "")[:24] + f"@{address[:24]}"
