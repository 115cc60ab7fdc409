"""Convert saved scrapes into the signals that agents on those machines would have sent.

The converter in `detectors.prometheus` does most of this, as it does for a store's series. This
module adds what only scrapes show: the ports of other machines, optical modules, PCIe devices, and
the parts that an exporter has omitted from an otherwise complete scrape.
"""

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator
from operator import itemgetter
from statistics import median
from typing import Final

from msgspec.structs import replace

from detectors.core.rules.gpus.nvlink_errors import RECOVER_IMEX
from detectors.inspect.context import Context
from detectors.inspect.findings import EvidenceLine
from detectors.inspect.scrapes.series_table import Device, DeviceSeries, SeriesTable
from detectors.prometheus.channels import MeasureChannel, gpu_channel, host_channel, port_channel
from detectors.prometheus.node_signals import NodeSignals, is_up
from outrider.base.pci_addresses import normal_pci
from outrider.model.fleet import Node
from outrider.parsers.scrapes.dcgm import canonical_name
from outrider.signals import Signal, SignalData

SignalLine = tuple[Signal, EvidenceLine]
SOURCE: Final = "metrics"
#: The rules need two readings of a state, so the state of a single scrape is repeated after this.
AGAIN_SECONDS: Final = 30.0


class _Machine:
    """Gives the series of one machine to the converter, and traces its signals back to them."""

    def __init__(self, site: Node | None = None) -> None:
        self.converter = NodeSignals("", site, is_excerpt=True)
        self._origins: dict[MeasureChannel, tuple[Device, DeviceSeries]] = {}

    def add(self, channel: MeasureChannel | None, device: Device, series: DeviceSeries) -> None:
        if channel is not None:
            self._origins[channel] = device, series
            name = canonical_name(series.text.partition("{")[0])
            points = [(t, value) for t, value, _ in series.points]
            self.converter.add(channel, {**series.labels, "__name__": name}, points)

    def convert(self) -> Iterator[tuple[Signal, Device, DeviceSeries]]:
        """Yield each signal that one series gives, with that series and its device."""
        for reading in self.converter.convert():
            if reading.channel is not None:
                yield reading.signal, *self._origins[reading.channel]

    def undated_xids(self) -> list[tuple[Device, DeviceSeries]]:
        """Convert the series, and return those that have shown the same Xid throughout."""
        self.converter.convert(with_gauges=False)
        return [self._origins[channel] for channel in self.converter.undated_xids()]


def signals(table: SeriesTable, context: Context) -> list[SignalLine]:
    """Return what agents would have reported of ports and machines, in order of time."""
    found = list(_pcie(table, context))
    by_name: dict[object, list[Device]] = defaultdict(list)
    by_node: dict[str | None, list[Device]] = {node: [] for node in table.hosts}
    for port in table.ports.values():
        by_name[port.names.get("nic")].append(port)
        by_node.setdefault(port.node, []).append(port)
    for node, ports in by_node.items():
        known = [part.nic or part.netdev for part in context.inventory if part.node in (node, None)]
        cabled = context.nics.get(node or "", {})
        # The site's own list shows that an interface is hardware, but not that it has a cable.
        machine = _Machine(Node(node="", nics=dict.fromkeys([*filter(None, known), *cabled], "")))
        for port in ports:
            peers = [other for other in by_name[port.names.get("nic")] if other.node != node]
            _add_port(machine, port, peers, is_cabled=port.names.get("nic") in cabled)
        if host := table.hosts.get(node):
            for (measure, part), series in host.series.items():
                machine.add(host_channel(measure, measure, part), host, series)
        for signal, device, series in machine.convert():
            if signal.nic is None:
                found.append((replace(signal, node=node, source=SOURCE), _line(series, signal.t)))
            else:
                own = _port_signal(device, signal.t, signal.kind, signal.data)
                found.append((own, _line(series, signal.t)))
        for port in ports:
            found += _modules(port, ports)
            if _port_key(port) not in machine.converter.virtual_interfaces:
                found += _vanished(port, ports)
    return sorted(found, key=lambda item: item[0].t)


def growth_per_second(port: Device, measure: str) -> float:
    """Return how fast a port's counter grew; of several series of one measure, the fastest."""
    machine = _Machine(Node(node="", nics={_port_key(port)[0]: ""}))
    for (own, part), series in port.series.items():
        if own == measure:
            machine.add(port_channel(_port_key(port), own, part), port, series)
    totals: dict[str, list[tuple[float, float]]] = defaultdict(list)
    for signal, _, _ in machine.convert():
        for name, total in signal.data.items():
            totals[name].append((signal.t, total))
    spans = ((own[0], own[-1]) for own in totals.values())
    return max(
        ((last - first) / (end - start) for (start, first), (end, last) in spans if end > start),
        default=0.0,
    )


def undated_xids(table: SeriesTable) -> Iterator[tuple[Device, DeviceSeries]]:
    """Yield the gauges that show one Xid from their first scrape on: its age is unknown."""
    for device in table.gpus.values():
        if any(series.last for series in device.all_of("xid_last")):
            yield from _machine_with([device]).undated_xids()


def _machine_with(gpus: list[Device]) -> _Machine:
    machine = _Machine()
    for number, device in enumerate(gpus):
        for (measure, part), series in device.series.items():
            machine.add(gpu_channel((SOURCE, str(number)), measure, part), device, series)
    return machine


def gpu_signals(table: SeriesTable, context: Context) -> list[SignalLine]:
    """Return what collectors would have reported of all GPUs, in order of time."""
    nodes: dict[str | None, list[Device]] = {}
    for device in table.gpus.values():
        nodes.setdefault(device.node, []).append(device)
    found: list[SignalLine] = []
    for node, devices in nodes.items():
        found += _gpu_signals(_machine_with(devices))
        found += _missing(node, devices, table, context)
    return sorted(found, key=lambda item: item[0].t)


def _gpu_signals(machine: _Machine) -> Iterator[SignalLine]:
    xids: set[tuple[int, float, object]] = set()
    for signal, device, series in machine.convert():
        t, kind, data = signal.t, signal.kind, signal.data
        line = series.evidence()
        if kind == "xid":
            if (id(device), t, signal.value) in xids:
                continue  # two series report one event
            xids.add((id(device), t, signal.value))
            data = {"name": user} if (user := device.user_at(t)) else {}
            line = _line(series, t, with_value=False)
        if kind in ("ecc", "pcie", "gpu_state") and len(series.points) == 1:
            data = {**data, "is_only_reading": True}
        if data.get("fabric") or data.get("recovery_action") == RECOVER_IMEX:
            data = {**data, "clique": "(unnamed)"}  # a scrape does not name it
        own = replace(gpu_signal(device, t, kind, data), value=signal.value)
        yield own, line
        if kind == "gpu_state" and len(device.seen_at()) == 1:
            yield replace(own, t=t + AGAIN_SECONDS), line


def _line(series: DeviceSeries, t: float, *, with_value: bool = True) -> EvidenceLine:
    """Return the line of a series at the scrape `t` as evidence."""
    at = max(bisect_right(series.points, t, key=itemgetter(0)) - 1, 0)
    _, value, line = series.points[at]
    shown = f"   (now {value:g})" if value is not None and with_value else ""
    return EvidenceLine(line=line, text=series.text[:300] + shown, file=series.file)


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
        source=SOURCE,
    )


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
        source=SOURCE,
    )


# --- ports ---


def _port_key(port: Device) -> tuple[str, str]:
    return str(port.names.get("nic")), str(port.names.get("port") or "1")


def _add_port(machine: _Machine, port: Device, peers: list[Device], *, is_cabled: bool) -> None:
    """Add a port's series. It is expected to be like its namesakes on other machines, `peers`."""
    rates = [rate for peer in peers if (rate := peer.last("rate_bytes"))]
    machine.converter.expect_port(
        _port_key(port),
        is_cabled=is_cabled
        or 2 * sum(bool(_is_up_at(peer, math.inf)) for peer in peers) > len(peers),
        rate_bytes=median(rates) if rates else 0.0,
    )
    for (measure, part), series in port.series.items():
        machine.add(port_channel(_port_key(port), measure, part), port, series)


def _is_up_at(port: Device, t: float) -> bool | None:
    """Return whether a port was up at its last scrape up to a time; None: it is unknown."""
    for measure in ("state", "up", "carrier"):
        if series := port.one(measure):
            return is_up(
                measure, next((x for when, x, _ in reversed(series.points) if when <= t), None)
            )
    return None


def _vanished(port: Device, ports: list[Device]) -> Iterator[SignalLine]:
    """Yield that a port is down if its series ended while others of its machine continued."""
    was_up = _is_up_at(port, math.inf)
    if was_up is False or (was_up is None and port.one("rate_bytes") is None):
        return
    last = max(
        (max(other.seen_at(), default=0.0) for other in ports if other is not port), default=0.0
    )
    # A module's flag has a series only while it is set, so its end is good news.
    own = [series for (measure, _), series in port.series.items() if measure != "flag"]
    if last > max(series.points[-1][0] for series in own):
        yield _port_signal(port, last, "link", {"state": "down", "was_up": True}), own[0].evidence()


def _modules(port: Device, ports: list[Device]) -> Iterator[SignalLine]:
    """Yield what the port's module reports whenever it changed.

    A flag has a series only while it is set, so it is the port's other series, else those of its
    machine, that show when the latest scrape was.
    """
    flags = {flag: series for (measure, flag), series in port.series.items() if measure == "flag"}
    if not flags:
        return
    own = len(port.series) > len(flags)
    near = [port] if own else ports
    before: tuple[list[str], bool | None] | None = None
    at = {flag: {t for t, value, _ in series.points if value} for flag, series in flags.items()}
    for t in sorted({t for series in near for t in series.seen_at()}):
        active_flags = sorted(flag for flag, seen in at.items() if t in seen)
        up = _is_up_at(port, t)
        if (active_flags, up) == before or (before is None and not active_flags):
            continue
        before = active_flags, up
        data: SignalData = {
            "module_alarms": active_flags,
            "up": up,
            "module": {"part": port.names.get("module")},
        }
        series = flags[active_flags[0]] if active_flags else next(iter(flags.values()))
        yield _port_signal(port, t, "port_counters", data), series.evidence()


# --- PCIe ---


def _pcie(table: SeriesTable, context: Context) -> Iterator[SignalLine]:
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
            yield _port_signal(owner, t, "pcie", data), shown.evidence()
        else:
            yield (
                Signal(t=t, kind="pcie", node=device.node, pci=address, data=data),
                shown.evidence(),
            )


# --- presence ---


def _missing(
    node: str | None, devices: list[Device], table: SeriesTable, context: Context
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
    if (
        not expected
        or lost
        or table.bad
        or not 0 < len(there) < expected
        or not _complete(there, expected)
    ):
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
        source=SOURCE,
    )
    for device in there[:8]:
        yield signal, next(iter(device.series.values())).evidence()


def _complete(there: list[Device], expected: int) -> bool:
    """Return whether the scrape covers a whole machine, not just one GPU's series."""
    measures = [frozenset(measure for measure, _ in device.series) for device in there]
    return len(there) >= min(2, expected - 1) and len(set(measures)) <= 2
