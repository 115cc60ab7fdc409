"""Network ports: state, rate and counters of RDMA devices and network interfaces.

Reads /sys/class/infiniband and /sys/class/net, the drivers' ethtool statistics, and rtnetlink's
link messages. An interface that belongs to an RDMA device is reported under that device's name.
States are read every two seconds (RDMA devices send no messages), counters at the interval.
Faults: `nic.*`, `link.*`, `switch.down`. Cost: 4 ms for 8 ports of 40 files. Privileges: none.
Source: the kernel's Documentation/ABI/stable/sysfs-class-infiniband and testing/sysfs-class-net;
rtnetlink(7).
"""

import contextlib
import functools
import os
import re
import socket
import struct
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, NamedTuple

from collectors.runtime.ethtool import (
    EthtoolBackend,
    Fec,
    FolderEthtool,
    KernelEthtool,
    attributes,
    read_statistics,
)
from collectors.runtime.files import CounterFolders, list_folder, read_int, read_text
from collectors.runtime.types import (
    CallTracker,
    ChangeFilter,
    Collector,
    CollectorContext,
    Counters,
    MetricSample,
    NotSupported,
    Outcome,
    Readings,
)
from outrider.parsers.hardware_states import is_interface_up, is_port, is_rdma_up
from outrider.parsers.scrapes.ports import counter_measure
from outrider.signals import Signal

STATE_SECONDS = 2.0
#: Time between searches for new devices. A removed one is noticed at once, by its state.
DISCOVERY_SECONDS = 10.0
#: Counters of one port in `/metrics`.
COUNTERS_MAX = 96
#: Counters that rules use and that are sent to witnesses; others (bytes, packets) are for
#: `/metrics` only. Corrected blocks are excluded: on a fast link (PAM4) they grow all the time.
_ERROR_COUNTER = re.compile(
    r"^(?!fec_corrected).*(?:err|discard|drop|downed|recover|pause|wait|timeout|seq|symbol"
    r"|integrity|overrun|cnp|ecn|nak|crc|fec|carrier|out_of_buffer|_exceeded|_retransmits"
    r"|adp_retrans$|unresponsive|impaired)"
)
#: Driver statistics that concern the link. Those of single queues are useless and numerous.
_LINK_STATISTIC = re.compile(
    r"^(?!(?:rx|tx|ch)\d+_)"
    r".*?(?:_phy$|pause|^link_down|discards|out_of_buffer|symbol|^rx_pcs|fec|ecn|module_)"
)
# The same names and paths come at every reading.
_is_error = functools.lru_cache(maxsize=1024)(_ERROR_COUNTER.search)
_is_of_link = functools.lru_cache(maxsize=16_384)(_LINK_STATISTIC.search)
_measure = functools.lru_cache(maxsize=1024)(counter_measure)
_path = functools.lru_cache(maxsize=256)(Path)
_RATE = re.compile(r"([\d.]+) Gb/sec")

_MESSAGE = struct.Struct("=IHHII")
_INTERFACE = struct.Struct("=BxHiII")
_NEWLINK = 16
_DELLINK = 17
_GROUP_LINK = 1
_IFNAME = 3
_OPERSTATE = 16
_CARRIER = 33
#: IF_OPER_* values -> their names in sysfs; the others are kinds of `down`.
_OPERSTATES = {0: "unknown", 6: "up"}
_FLAG_UP = 0x1
_FLAG_LOWER_UP = 0x10000


class PortLocation(NamedTuple):
    """Where a port is in /sys.

    `folder`: of an RDMA port. `interface`: its network interface. `device`: the card's folder.
    """

    folder: Path | None
    interface: str
    device: Path


def find_ports(context: CollectorContext) -> dict[tuple[str, str], PortLocation]:
    """Return all ports of the node by (device, port).

    Ports of RDMA devices have the device's name, those of other cards the interface's.
    """
    rdma = f"{context.section.sysfs_root}/class/infiniband"
    net = f"{context.section.sysfs_root}/class/net"
    ports = {}
    rdma_interfaces = set()
    for nic in list_folder(rdma):
        interfaces = list_folder(f"{rdma}/{nic}/device/net")
        rdma_interfaces.update(interfaces)
        for number, port in enumerate(list_folder(f"{rdma}/{nic}/ports")):
            interface = interfaces[min(number, len(interfaces) - 1)] if interfaces else ""
            folder = _path(f"{rdma}/{nic}/ports/{port}")
            ports[nic, port] = PortLocation(folder, interface, _path(f"{rdma}/{nic}/device"))
    for interface in list_folder(net):
        if interface not in rdma_interfaces:
            ports[interface, "1"] = PortLocation(
                None, interface, _path(f"{net}/{interface}/device")
            )
    named = {*context.section.interfaces, *context.nics}
    return {
        key: port
        for key, port in ports.items()
        if is_port(
            is_named=key[0] in named,
            is_on_bus=port.folder is not None or os.path.exists(port.device),
            has_physical_function=os.path.exists(f"{port.device}/physfn"),
        )
    }


class LinkChange(NamedTuple):
    """A link message. `up`: the interface can carry traffic. `removed`: it no longer exists."""

    name: str
    up: bool
    removed: bool = False


def open_link_socket() -> socket.socket:
    """Open a socket that receives the kernel's link messages. Raises OSError."""
    flags = socket.SOCK_RAW | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
    channel = socket.socket(socket.AF_NETLINK, flags, socket.NETLINK_ROUTE)
    try:
        channel.bind((0, _GROUP_LINK))
    except OSError:
        channel.close()
        raise
    return channel


def parse_links(datagram: bytes) -> list[LinkChange]:
    """Return the link messages of a datagram; invalid ones are skipped."""
    changes = []
    offset = 0
    while offset + _MESSAGE.size <= len(datagram):
        size, kind, *_ = _MESSAGE.unpack_from(datagram, offset)
        if size < _MESSAGE.size or offset + size > len(datagram):
            break
        if kind in (_NEWLINK, _DELLINK) and size >= _MESSAGE.size + _INTERFACE.size:
            body = datagram[offset + _MESSAGE.size : offset + size]
            change = _parse_link(body, removed=kind == _DELLINK)
            if change is not None:
                changes.append(change)
        offset += (size + 3) & ~3
    return changes


def _parse_link(body: bytes, *, removed: bool) -> LinkChange | None:
    _, _, _, flags, _ = _INTERFACE.unpack_from(body)
    found = attributes(body[_INTERFACE.size :])
    name = found.get(_IFNAME, b"").rstrip(b"\0").decode("ascii", "replace")
    if not name:
        return None
    operstate = (found.get(_OPERSTATE) or b"\0")[0]
    carrier = (found.get(_CARRIER) or b"\1")[0]
    enabled = bool(flags & _FLAG_UP) and bool(flags & _FLAG_LOWER_UP)
    up = is_interface_up(_OPERSTATES.get(operstate, "down"), has_carrier=enabled and bool(carrier))
    return LinkChange(name, up and not removed, removed)


@dataclass(frozen=True)
class PortState:
    """State of a port. `rate_gbps` None: unknown. `text`: the state as the kernel writes it."""

    up: bool
    rate_gbps: float | None = None
    detail: str = ""
    text: str = ""


def parse_ib_state(state: str | None, physical: str | None, rate: str | None) -> PortState | None:
    """Parse the texts of an RDMA port's files; None if they are invalid.

    For example `4: ACTIVE`, `5: LinkUp` and `400 Gb/sec (4X NDR)`.
    """
    number = (state or "").partition(":")[0].strip()
    if not number.isdecimal():
        return None
    match = _RATE.search(rate or "")
    names = [(text or "").partition(":")[2].strip() for text in (state, physical)]
    rate_gbps = float(match[1]) if match else None
    return PortState(is_rdma_up(int(number)), rate_gbps, ", ".join(names), state or "")


def read_state(net: Path, folder: Path | None, interface: str) -> PortState | None:
    """Read the state of a port; None if it does not exist or is invalid.

    Args:
        net: /sys/class/net.
        folder: of an RDMA port; None: the state of `interface` is read.
        interface: network interface of the port.
    """
    text = read_text(_state_file(net, folder, interface))
    # Paths are strings here: joining Path objects would cost as much as reading the files.
    if folder is not None:
        return parse_ib_state(text, read_text(f"{folder}/phys_state"), read_text(f"{folder}/rate"))
    if not text:
        return None
    carrier = read_int(f"{net}/{interface}/carrier")
    speed = read_int(f"{net}/{interface}/speed")
    up = is_interface_up(text, has_carrier=None if carrier is None else carrier > 0)
    return PortState(up, speed / 1000 if speed and speed > 0 else None, text, text)


def _state_file(net: Path, folder: Path | None, interface: str) -> str:
    return f"{folder}/state" if folder is not None else f"{net}/{interface}/operstate"


@dataclass
class _Port:
    nic: str
    port: str
    folder: Path | None
    interface: str = ""
    #: The card's folder on its bus, which stays if the port moves; empty: unknown.
    card: str = ""
    state: PortState | None = None
    fec: Fec | None = None
    #: Whether its error counters grew at the last reading.
    errors_grew: bool = False

    @property
    def labels(self) -> dict[str, str]:
        return {"nic": self.nic, "port": self.port}


class Ports(Collector):
    """Collector `ports`."""

    name: ClassVar[str] = "ports"
    interval_seconds: ClassVar[float] = STATE_SECONDS

    def __init__(self, context: CollectorContext, track_call: CallTracker) -> None:
        super().__init__(context, track_call)
        root = Path(context.section.sysfs_root)
        self._rdma = root / "class/infiniband"
        self._net = root / "class/net"
        self._emulated = context.section.sysfs_root != "/sys"
        self._ethtool: EthtoolBackend = FolderEthtool(root) if self._emulated else KernelEthtool()
        self._socket: socket.socket | None = None
        self._ports: dict[tuple[str, str], _Port] = {}
        self._rate_max_gbps: dict[tuple[str, str], float] = {}
        self._changes = ChangeFilter()
        self._counters = Counters()
        self._folders = CounterFolders()
        #: Ports that were up once, or that `[fleet]` names. Others are unused, not faulty.
        self._in_use: set[tuple[str, str]] = set()
        self._counted_at = float("-inf")
        self._discovered_at = float("-inf")
        self._samples: list[MetricSample] = []
        #: The result while nothing changes.
        self._quiet = Readings()

    def supported(self) -> NotSupported | None:
        if self._socket is None and not self._emulated:
            with contextlib.suppress(OSError):
                self._socket = open_link_socket()
        if self._discover():
            return None
        self._folders.close()
        return NotSupported(f"no RDMA device in {self._rdma}, no network card in {self._net}")

    def fileno(self) -> int | None:
        return self._socket.fileno() if self._socket else None

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None
        self._ethtool.close()
        self._folders.close()

    def read(self, now: float) -> Outcome:
        signals = self._receive_link_messages(now)
        interval = self.context.section.interval_seconds
        count = now - self._counted_at >= interval - STATE_SECONDS / 2
        states = self._read_states(complete=count)
        discover = now - self._discovered_at >= DISCOVERY_SECONDS - STATE_SECONDS / 2
        if not (count or discover or signals) and self._is_unchanged(states):
            return self._quiet
        if discover or None in states.values():
            self._discovered_at = now
            signals += self._update_ports(now)
            states = {
                key: states.get(key) or self._read_state(port) for key, port in self._ports.items()
            }
        for key, state in states.items():
            if state is not None:
                signals += self._state_signals(key, self._ports[key], state, now)
        if count:
            self._counted_at = now
            self._samples = self._read_counters(now, signals)
        self._quiet = Readings(samples=[*self._state_samples(), *self._samples])
        return Readings(signals=signals, samples=self._quiet.samples)

    def _is_unchanged(self, states: dict[tuple[str, str], PortState | None]) -> bool:
        return all(port.state and states[key] is port.state for key, port in self._ports.items())

    def _read_states(self, *, complete: bool) -> dict[tuple[str, str], PortState | None]:
        states = {}
        for key, port in self._ports.items():
            self.track_call("port state", nic=port.nic, port=port.port)
            states[key] = self._read_state(port, None if complete else port.state)
        return states

    def _update_ports(self, now: float) -> list[Signal]:
        """Add new devices, and report those that have gone as down or as moved."""
        found = self._discover()
        removed = (self._ports.keys() - found.keys()) & self._in_use
        state = PortState(False, None, "the device was removed")
        signals = [
            self.signal(now, "link", nic=key[0], port=key[1], data={"state": "moved"})
            if self._has_moved(self._ports[key])
            else self._link_signal(self._ports[key], state, key, now)
            for key in sorted(removed)
        ]
        self._in_use -= removed
        if found.keys() != self._ports.keys():
            self._folders.close()
        self._ports = found
        self._changes.retain(set(found) | {(*key, "counters") for key in found})
        return signals

    def _has_moved(self, port: _Port) -> bool:
        """Return whether a port that has gone is in another network namespace, such as a pod's."""
        section = self.context.section
        is_rdma = port.folder is not None
        if (
            is_rdma
            and read_text(f"{section.sysfs_root}/module/ib_core/parameters/netns_mode") == "Y"
        ):
            return False  # all namespaces see all RDMA devices
        if port.card:
            return os.path.exists(f"{port.card}/driver")
        return not (is_rdma or port.nic in section.interfaces or port.nic in self.context.nics)

    def _discover(self) -> dict[tuple[str, str], _Port]:
        """Return the ports that exist now; known ones keep their state."""
        return {
            key: self._ports.get(key)
            or _Port(*key, location.folder, location.interface, _card(location.device))
            for key, location in find_ports(self.context).items()
        }

    def _read_state(self, port: _Port, before: PortState | None = None) -> PortState | None:
        """Read a port's state.

        If its text equals that of `before`, rate and physical state are not read: a link that
        negotiates another rate leaves the state meanwhile.
        """
        if before is not None and before.text:
            text = read_text(_state_file(self._net, port.folder, port.interface))
            if text == before.text:
                return before
        return read_state(self._net, port.folder, port.interface)

    def _state_signals(
        self, key: tuple[str, str], port: _Port, state: PortState, now: float
    ) -> list[Signal]:
        port.state = state
        if state.up or port.nic in self.context.nics:
            self._in_use.add(key)
        if key not in self._in_use:
            return []
        if state.up and state.rate_gbps:
            self._rate_max_gbps[key] = max(self._rate_max_gbps.get(key, 0.0), state.rate_gbps)
        value = (state.up, state.rate_gbps if state.up else None)
        if not self._changes.is_due(key, value, now):
            return []
        return [self._link_signal(port, state, key, now)]

    def _link_signal(
        self, port: _Port, state: PortState, key: tuple[str, str], now: float
    ) -> Signal:
        data: dict[str, object] = {"state": "up" if state.up else "down", "detail": state.detail}
        if state.up and state.rate_gbps:
            data["rate_gbps"] = state.rate_gbps
            data["rate_max_gbps"] = self._rate_max_gbps.get(key, state.rate_gbps)
        if port.interface and port.interface != port.nic:
            data["interface"] = port.interface
        return self.signal(now, "link", nic=port.nic, port=port.port, data=data)

    def _receive_link_messages(self, now: float) -> list[Signal]:
        if self._socket is None:
            return []
        signals = []
        # An error means that no message is left or the kernel dropped some; the states are read
        # in any case.
        with contextlib.suppress(OSError):
            for _ in range(64):
                for change in parse_links(self._socket.recv(65536)):
                    if not os.path.exists(f"{self._net}/{change.name}"):
                        continue  # it is set down before it moves; `_update_ports` decides which
                    for key, port in self._ports.items():
                        if port.interface == change.name and port.folder is None:
                            rate = port.state.rate_gbps if port.state and change.up else None
                            state = PortState(change.up, rate, "netlink")
                            signals += self._state_signals(key, port, state, now)
        return signals

    def _read_counters(self, now: float, signals: list[Signal]) -> list[MetricSample]:
        samples = []
        for key, port in self._ports.items():
            self.track_call("port counters", nic=port.nic, port=port.port)
            values = self._counter_values(port)
            errors_grew = any(map(_is_error, self._counters.grown(key, values)))
            refresh_due = self._changes.is_due((*key, "counters"), 0, now)
            # Also sent once after the last growth, because a rate that falls to zero matters too.
            if (errors_grew or port.errors_grew or refresh_due) and (
                errors := sent_counters(values)
            ):
                signals.append(
                    self.signal(now, "port_counters", nic=port.nic, port=port.port, data=errors)
                )
            port.errors_grew = errors_grew
            for name, value in _most_useful(values):
                labels = {"nic": port.nic, "port": port.port, "counter": name}
                samples.append(MetricSample("outrider_port_events_total", float(value), labels))
            samples += _fec_samples(port)
            if (carrier := values.get("carrier_changes")) is not None:
                samples.append(
                    MetricSample(
                        "outrider_port_carrier_changes_total", float(carrier), {"nic": port.nic}
                    )
                )
        samples.append(MetricSample("outrider_port_resets_total", float(self._counters.resets)))
        return samples

    def _counter_values(self, port: _Port) -> dict[str, int]:
        folders = []
        if port.folder is not None:
            folders = [f"{port.folder}/counters", f"{port.folder}/hw_counters"]
        values: dict[str, int] = {}
        if port.interface:
            folder = f"{self._net}/{port.interface}"
            folders.append(f"{folder}/statistics")
            if (changes := read_int(f"{folder}/carrier_changes")) is not None:
                values["carrier_changes"] = changes
            port.fec = None
            with contextlib.suppress(OSError):
                port.fec = self._ethtool.fec(port.interface)
                values |= {f"fec_{name}": value for name, value in port.fec.totals.items()}
            if not self._emulated:
                with contextlib.suppress(OSError):
                    statistics = read_statistics(port.interface)
                    values |= {
                        name: value for name, value in statistics.items() if _is_of_link(name)
                    }
        for folder in folders:
            values |= self._folders.read(folder)
        values.pop("lifespan", None)
        return values

    def _state_samples(self) -> list[MetricSample]:
        samples = []
        for port in self._ports.values():
            if port.state is None:
                continue
            samples.append(MetricSample("outrider_port_up", float(port.state.up), port.labels))
            if port.state.up and port.state.rate_gbps:
                rate = port.state.rate_gbps * 1e9 / 8
                samples.append(
                    MetricSample("outrider_port_rate_bytes_per_second", rate, port.labels)
                )
        return samples


def sent_counters(values: dict[str, int]) -> dict[str, int]:
    """Return those of a port's counters that its signals have."""
    return {name: value for name, value in values.items() if _is_error(name)}


def _most_useful(values: dict[str, int]) -> list[tuple[str, int]]:
    """Return the counters for `/metrics`; of too many, first those that rules use."""
    if len(values) <= COUNTERS_MAX:
        return list(values.items())
    return sorted(values.items(), key=lambda item: _measure(item[0]) is None)[:COUNTERS_MAX]


def _card(device: Path) -> str:
    return os.path.realpath(device) if device.is_symlink() else ""


def _fec_samples(port: _Port) -> list[MetricSample]:
    """Return the mode of error correction and each lane's counters.

    A driver without this data has the mode `unsupported`.
    """
    if not port.interface:
        return []
    mode = "unsupported" if port.fec is None else port.fec.active or "none"
    samples = [MetricSample("outrider_port_fec_mode", 1.0, {**port.labels, "mode": mode})]
    for kind, lanes in port.fec.lanes.items() if port.fec is not None else ():
        for lane, value in enumerate(lanes):
            labels = {**port.labels, "lane": str(lane), "kind": kind}
            samples.append(MetricSample("outrider_port_fec_events_total", float(value), labels))
    return samples
