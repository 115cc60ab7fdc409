"""Pages of metrics as the signals that agents on those machines would have sent.

The core's rules decide on them. This module derives what a live collector knows from its machine
and a page does not contain: whether a port should be up, and which speed it could have.
"""

from collections.abc import Iterator
from itertools import pairwise
from statistics import median
from typing import Final

from detectors.inspect.context import Context, normal_pci
from detectors.inspect.findings import EvidenceLine
from detectors.inspect.metrics_table import Device, Series, Table
from detectors.prometheus.measures import (
    BOOT_SECONDS,
    FULL_SHARE,
    GPU_COUNTERS,
    GPU_STATE,
    PORT_ACTIVE,
    PORT_COUNTERS,
    PORT_DOWN,
    RATE_SHARE,
    REASON_BITS,
    REASON_SERIES,
    THROTTLED_SHARE,
    counter_name,
)
from outrider.signals import Signal, SignalData

SignalLine = tuple[Signal, EvidenceLine]


def signals(table: Table, context: Context) -> list[SignalLine]:
    """Return what agents would have reported of ports and machines, in order of time."""
    found: list[SignalLine] = []
    devices = list(table.ports.values())
    for port in devices:
        found += _states(port, devices, context)
        found += _counters(port)
        found += _modules(port, devices)
    found += _pcie(table, context)
    for host in table.hosts.values():
        found += _host(host)
    return sorted(found, key=lambda one: one[0].t)


def _line(series: Series, at: int = -1) -> EvidenceLine:
    """Return a series' line as evidence: its newest one, or that of the point `at`."""
    if at == -1:
        return series.evidence()
    _, value, line = series.points[at]
    shown = f"   (now {value:g})" if value is not None else ""
    return EvidenceLine(line=line, text=series.text[:300] + shown, file=series.file)


def _port_signal(port: Device, t: float, kind: str, data: SignalData) -> Signal:
    names = port.names
    number = names.get("port")
    pci = names.get("pci")
    return Signal(
        t=t,
        kind=kind,
        node=port.node,
        nic=str(names.get("nic")),
        port=number,
        pci=str(pci) if pci else None,
        data=data,
        source="metrics",
    )


# --- ports ---


def _states(port: Device, devices: list[Device], context: Context) -> Iterator[SignalLine]:
    """Yield a `link` signal for each change of state or rate, as the collector `ports` does."""
    series = next((one for name in ("state", "up", "carrier") if (one := port.one(name))), None)
    rates = port.one("rate_bytes")
    usual = _usual_rate(port, devices)
    known: tuple[bool, float | None] | None = None
    was_up = False
    source = series or rates
    if source is None:
        return
    for at, (t, value, _) in enumerate(source.points):
        up = _is_up(port, value) if series else True
        if up is None:
            continue
        was_up = was_up or up
        if not up and not was_up and not _is_missed(port, devices, context):
            return  # never up, and no other machine's is: no cable
        rate = _at(rates, t) if up and rates else None
        if (up, rate) == known:
            continue
        known = (up, rate)
        data: SignalData = {"state": "up" if up else "down", "was_up": was_up}
        if rate:
            slow = rate < usual * RATE_SHARE
            data |= {
                "rate_gbps": rate * 8 / 1e9,
                "rate_max_gbps": (usual if slow else rate) * 8 / 1e9,
            }
        slow_line = rates if rate and rates and rate < usual * RATE_SHARE else None
        line = _line(slow_line or source, at)
        yield _port_signal(port, t, "link", data), line
    if (end := _end(port, devices)) is not None:
        last = next(iter(port.series.values()))
        yield _port_signal(port, end, "link", {"state": "down", "was_up": True}), _line(last)


def _is_up(port: Device, value: float | None) -> bool | None:
    """Return whether a state means up; None: it does not say, or the port is on its way up."""
    if value is None:
        return None
    if port.one("state") is None:
        return value > 0
    return True if value in PORT_ACTIVE else False if value == PORT_DOWN else None


def _at(series: Series, t: float) -> float | None:
    """Return a series' value at a scrape."""
    return next((value for when, value, _ in reversed(series.points) if when <= t), None)


def _is_missed(port: Device, devices: list[Device], context: Context) -> bool:
    """Whether the site, or the port's namesakes on other machines, say that it should be up."""
    nic = port.names.get("nic")
    if context.nics.get(port.node or "", {}).get(str(nic)) is not None:
        return True
    peers = [one for one in devices if one.names.get("nic") == nic and one.node != port.node]
    up = [one for one in peers if state_of(one)]
    return len(peers) > 0 and len(up) * 2 > len(peers)


def state_of(port: Device) -> bool | None:
    """Return whether the port was up at the latest scrape; None: it does not say."""
    series = next((one for name in ("state", "up", "carrier") if (one := port.one(name))), None)
    return _is_up(port, series.last) if series else None


def _usual_rate(port: Device, devices: list[Device]) -> float:
    """Return the rate that the port had before, or that its namesakes have."""
    own = port.one("rate_bytes")
    peers = [
        value
        for one in devices
        if one is not port
        and one.names.get("nic") == port.names.get("nic")
        and (value := one.last("rate_bytes"))
    ]
    before = max(own.values, default=0.0) if own else 0.0
    return max(before, median(peers) if peers else 0.0)


def _end(port: Device, devices: list[Device]) -> float | None:
    """Return when a device disappeared: its series ended while others of its machine continued.

    A module's flag has a series only while it is set, so its end is good news.
    """
    mine = [one for one in devices if one.node == port.node and one is not port]
    last = max((max(one.seen_at(), default=0.0) for one in mine), default=0.0)
    seen = [
        series.points[-1][0] for (measure, _), series in port.series.items() if measure != "flag"
    ]
    return last if seen and last > max(seen) else None


def _counters(port: Device) -> Iterator[SignalLine]:
    """Yield readings of counters that grow, and one more: a rate that fell to 0 is news too.

    A counter that began again, or came back to its old value after its exporter did, has not grown.
    """
    for (measure, part), series in port.series.items():
        if measure not in PORT_COUNTERS or not series.growth:
            continue
        name = counter_name(measure, part)
        total = 0.0
        peak = series.values[0]
        lively = False
        points = [
            (t, value, at) for at, (t, value, _) in enumerate(series.points) if value is not None
        ]
        for (since, before, first), (t, value, at) in pairwise(points):
            grown = value - before if value > before and not (value == peak > before) else 0.0
            peak = max(peak, value)
            if grown and not lively:
                yield (
                    _port_signal(port, since, "port_counters", {name: total}),
                    _line(series, first),
                )
            total += grown
            if grown or lively:
                yield _port_signal(port, t, "port_counters", {name: total}), _line(series, at)
            lively = grown > 0


def _modules(port: Device, devices: list[Device]) -> Iterator[SignalLine]:
    """Yield what the port's module reports whenever it changed.

    A flag has a series only while it is set, so it is the port's other series, else those of its
    machine, that say when the latest scrape was.
    """
    flags = {flag: series for (measure, flag), series in port.series.items() if measure == "flag"}
    if not flags:
        return
    own = len(port.series) > len(flags)
    near = [port] if own else [one for one in devices if one.node == port.node]
    before: tuple[list[str], bool | None] | None = None
    state = next((one for name in ("state", "up", "carrier") if (one := port.one(name))), None)
    at = {flag: {t for t, value, _ in series.points if value} for flag, series in flags.items()}
    for t in sorted({t for one in near for t in one.seen_at()}):
        standing = sorted(flag for flag, seen in at.items() if t in seen)
        up = _is_up(port, _at(state, t)) if state else None
        if (standing, up) == before or (before is None and not standing):
            continue
        before = standing, up
        data: SignalData = {
            "module_alarms": standing,
            "up": up,
            "module": {"part": port.names.get("module")},
        }
        series = flags[standing[0]] if standing else next(iter(flags.values()))
        yield _port_signal(port, t, "port_counters", data), _line(series)


# --- PCIe ---


def _pcie(table: Table, context: Context) -> Iterator[SignalLine]:
    """Yield devices with fewer PCIe lanes, or slower ones, than they could have.

    GPUs change their speed to save power, and bridges are what they are.
    """
    for device in table.pcis.values():
        address = str(device.names["pci"])
        owner = next(
            (
                port
                for port in table.ports.values()
                if port.node == device.node
                and "pci" in port.names
                and normal_pci(str(port.names["pci"])) == normal_pci(address)
            ),
            None,
        )
        data: SignalData = {}
        shown = device.one("pci_width") or device.one("pci_speed")
        if (width := device.last("pci_width")) and (full := device.last("pci_width_max")):
            data |= {"width": int(width), "width_max": int(full)}
        if owner and (speed := device.last("pci_speed")) and (top := device.last("pci_speed_max")):
            data |= {"gbps": speed / 1e9, "gbps_max": top / 1e9}
        if not data or shown is None or (owner is None and context.gpu(pci=address) is None):
            continue
        t = shown.points[0][0]
        if owner is not None:
            yield _port_signal(owner, t, "pcie", data), _line(shown)
        else:
            yield Signal(t=t, kind="pcie", node=device.node, pci=address, data=data), _line(shown)


# --- machines ---


def _host(host: Device) -> Iterator[SignalLine]:
    """Yield what the kernel and the collectors of hosts and disks would have reported."""

    def signal(
        t: float, kind: str, data: SignalData, text: str, mount: str | None = None
    ) -> Signal:
        return Signal(
            t=t, kind=kind, node=host.node, mount=mount, data=data, text=text, source="metrics"
        )

    boot = host.one("boot_time")
    boots = {
        t
        for (_, before, _), (t, value, _) in pairwise(boot.points if boot else ())
        if before is not None and value is not None and value - before > BOOT_SECONDS
    }
    for t in boots:
        assert boot is not None
        yield (
            signal(t, "kernel", {"event": "boot", "boot": str(t)}, "the boot time moved"),
            _line(boot),
        )
    for (measure, part), series in host.series.items():
        if measure in ("memory_corrected", "memory_uncorrected", "oom_kills") and series.growth:
            event = "oom" if measure == "oom_kills" else measure
            for (_, before, _), (at, (t, value, _)) in pairwise_at(series):
                if before is None or value is None or value <= before or t in boots:
                    continue
                data = {"event": event, "count": int(value - before), "controller": part}
                text = f"{value - before:.0f} processes killed" if event == "oom" else ""
                text = text or f"{value - before:.0f} {measure.replace('_', ' errors ')}"
                yield signal(t, "kernel", data, text), _line(series, at)
        elif (mount := _mount(host, measure, part, series)) is not None:
            data, text = mount
            yield signal(series.points[-1][0], "storage", data, text, part), _line(series)


def pairwise_at(
    series: Series,
) -> Iterator[tuple[tuple[float, float | None, int], tuple[int, tuple[float, float | None, int]]]]:
    """Yield each two points in a row, the second with its place."""
    points = series.points
    for at in range(1, len(points)):
        yield points[at - 1], (at, points[at])


def _mount(host: Device, measure: str, mount: str, series: Series) -> tuple[SignalData, str] | None:
    """Return the report on a file system that is full, read-only, or does not answer."""
    last = series.last
    if last is None or mount.startswith("/boot"):
        return None
    full = {"operation": "space", "ok": False, "error": "ENOSPC"}
    if measure == "disk_free_ratio" and last < FULL_SHARE:
        return full, f"{mount} is full"
    if measure in ("disk_free", "inodes_free"):
        total = host.series.get(("disk_size" if measure == "disk_free" else "inodes", mount))
        if total is not None and total.last and last < total.last * FULL_SHARE:
            return full, f"{mount} is full"
    if measure == "disk_readonly" and last and series.values[0] == 0:
        return {
            "ok": False,
            "disk": mount,
            "error": "read_only",
            "gone": True,
        }, f"{mount} went read-only"
    if measure == "storage_ok" and last == 0:
        return {"operation": "probe", "ok": False, "error": "hang"}, f"{mount} does not answer"
    return None


#: The rules need two readings of a state, so the state of a single scrape is repeated after this.
AGAIN_SECONDS: Final = 30.0


def gpu_signals(table: Table, context: Context) -> list[SignalLine]:
    """Return what collectors would have reported of all GPUs, in order of time."""
    nodes: dict[str | None, list[Device]] = {}
    for device in table.gpus.values():
        nodes.setdefault(device.node, []).append(device)
    found: list[SignalLine] = []
    for node, devices in nodes.items():
        for device in devices:
            found += _codes(device)
            found += _gpu_counters(device)
            found += _gpu_states(device)
            found += _width(device, devices)
        found += _missing(node, devices, table, context)
    return sorted(found, key=lambda one: one[0].t)


def gpu_signal(
    device: Device, t: float, kind: str, data: SignalData, value: float | int | None = None
) -> Signal:
    """Return a signal about one GPU."""
    index, uuid, pci = (device.names.get(name) for name in ("gpu", "uuid", "pci"))
    return Signal(
        t=t,
        kind=kind,
        value=value,
        node=device.node,
        gpu=index if isinstance(index, int) else None,
        uuid=str(uuid) if uuid else None,
        pci=str(pci) if pci else None,
        data=data,
        source="metrics",
    )


def _point_line(series: Series, number: int) -> EvidenceLine:
    return EvidenceLine(line=number, text=series.text[:300], file=series.file)


# --- codes ---


def _codes(device: Device) -> Iterator[SignalLine]:
    """Yield Xids as events: only what changed between two scrapes."""
    seen: set[tuple[float, int]] = set()
    for code, t, line in [*_counted(device), *_last(device)]:
        if (t, code) in seen:
            continue  # two series report one event
        seen.add((t, code))
        user = device.user_at(t)
        yield gpu_signal(device, t, "xid", {"name": user} if user else {}, code), line


def _last(device: Device) -> Iterator[tuple[int, float, EvidenceLine]]:
    """Yield the changes of `last Xid seen`: the first value may be from any time."""
    for series in device.all_of("xid_last"):
        known = [(t, value, line) for t, value, line in series.points if value is not None]
        for (_, before, _), (t, value, line) in pairwise(known):
            if value not in (before, 0):
                yield int(value), t, _point_line(series, line)


def _counted(device: Device) -> Iterator[tuple[int, float, EvidenceLine]]:
    """Yield the growth of counts by code.

    A count that falls has left its window; one that appears later starts from 0.
    """
    first = min(device.seen_at(), default=0.0)
    for (measure, code), series in device.series.items():
        if measure != "xid_count" or not code.isdecimal():
            continue
        before: float | None = 0.0 if series.points[0][0] > first else None
        for t, value, line in series.points:
            if value is None:
                continue
            if before is not None and value > before:
                yield int(code), t, _point_line(series, line)
            before = value


# --- counters and state ---


def _gpu_counters(device: Device) -> Iterator[SignalLine]:
    """Yield counters when they changed, and their last value, as a collector does."""
    pending = device.one("remap_pending")
    for (measure, part), series in device.series.items():
        if measure not in GPU_COUNTERS:
            continue
        kind, name, more = GPU_COUNTERS[measure]
        data: SignalData = dict(more)
        if kind == "ecc":
            data["where"] = part
        elif kind == "nvlink":
            data["link"] = part
        before: float | None = None
        last = len(series.points) - 1
        for at, (t, value, _) in enumerate(series.points):
            if value is not None and (value != before or at == last):
                before = value
                said = {**data, name: int(value)}
                if measure == "remap_uncorrected" and pending is not None:
                    said["pending"] = _at(pending, t)  # a collector reads both at once
                yield gpu_signal(device, t, kind, said), series.evidence()


def _gpu_states(device: Device) -> Iterator[SignalLine]:
    """Yield the GPU's state at each scrape; that of a single scrape twice."""
    names = [*GPU_STATE, "throttle", "thermal_ns", *REASON_SERIES]
    shown = {name: series for name in names if (series := device.one(name)) is not None}
    if not shown:
        return
    values = {
        name: {t: value for t, value, _ in series.points if value is not None}
        for name, series in shown.items()
    }
    times = sorted({t for series in shown.values() for t, _, _ in series.points})
    evidence = next(iter(shown.values()))
    for name in ("throttle", "sm_mhz", "temp_c", *REASON_SERIES):
        evidence = shown.get(name, evidence)
        if name in shown:
            break
    before: float | None = None
    for t in times:
        data: SignalData = {
            name: value
            for name in GPU_STATE
            if name in values and (value := values[name].get(t)) is not None
        }
        reasons = _reasons(values, t, before)
        if reasons is not None:
            data["throttle"] = reasons
        before = t
        if data:
            yield gpu_signal(device, t, "gpu_state", data), evidence.evidence()
    if len(times) == 1 and data:
        again = times[0] + AGAIN_SECONDS
        yield gpu_signal(device, again, "gpu_state", data), evidence.evidence()


def _reasons(
    values: dict[str, dict[float, float]], t: float, before: float | None
) -> list[str] | None:
    """Return what holds the clock back at a scrape; None: the page does not say."""
    known = [name for name in ("throttle", "thermal_ns", *REASON_SERIES) if name in values]
    if not known:
        return None
    mask = int(values.get("throttle", {}).get(t, 0))
    reasons = [name for bit, name in REASON_BITS.items() if mask & bit]
    reasons += [name for series, name in REASON_SERIES.items() if values.get(series, {}).get(t)]
    thermal = values.get("thermal_ns", {})
    if before is not None and t in thermal and before in thermal:
        held = (thermal[t] - thermal[before]) / 1e9 / (t - before)
        if held >= THROTTLED_SHARE:
            reasons.append("thermal_violation")
    return reasons


def _width(device: Device, devices: list[Device]) -> Iterator[SignalLine]:
    """Yield the GPU's PCIe lanes, beside those that it could have or that its peers have."""
    series = device.one("pcie_width")
    if series is None or not series.last:
        return
    peers = [width for one in devices if one is not device and (width := one.last("pcie_width"))]
    full = device.last("pcie_width_max") or (median(peers) if peers else None)
    if full:
        data = {"width": int(series.last), "width_max": int(full)}
        yield gpu_signal(device, series.points[-1][0], "pcie", data), series.evidence()


# --- presence ---


def _missing(
    node: str | None, devices: list[Device], table: Table, context: Context
) -> Iterator[SignalLine]:
    """Yield the count of GPUs where some vanished, or where the site expects more."""
    last = max((t for device in devices for t in device.seen_at()), default=0.0)
    lost = [device for device in devices if last not in device.seen_at()]
    there = [device for device in devices if device not in lost]
    for device in lost:
        data = {"expected": len(devices), "lost": [str(device.names.get("uuid"))]}
        yield (
            gpu_signal(device, last, "gpu_count", data, len(there)),
            next(iter(device.series.values())).evidence(),
        )
    expected = context.expected_gpus
    if not expected or lost or table.bad or not 0 < len(there) < expected or not _complete(there):
        return
    known = {
        part.pci
        for part in context.inventory
        if part.is_gpu and part.pci and (not part.node or part.node == node)
    }
    absent = sorted(known - {str(device.names.get("pci")) for device in there})
    numbers = {device.names.get("gpu") for device in there}
    holes = [number for number in range(expected) if number not in numbers]
    signal = Signal(
        t=last,
        kind="gpu_count",
        value=len(there),
        node=node,
        pci=absent[0] if len(absent) == 1 else None,
        gpu=holes[0] if len(holes) == 1 else None,
        data={"expected": expected},
        source="metrics",
    )
    for device in there[:8]:
        yield signal, next(iter(device.series.values())).evidence()


def _complete(there: list[Device]) -> bool:
    """Return whether the page is one of a whole machine: an excerpt of one GPU's series is not."""
    measures = [frozenset(measure for measure, _ in device.series) for device in there]
    return len(there) > 1 and len(set(measures)) <= 2
