"""Collect the samples of saved scrapes into time series, by device and measure.

Each sample's node and device are resolved from its labels, the inventory and the file's name. Only
known measures are kept, with a limited number of points each. The converter of
`detectors.prometheus` makes signals of them.
"""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.findings import EvidenceLine
from detectors.inspect.input.machine_labels import NO_NAMES, Spellings, file_names, listed
from detectors.inspect.input.sources import Source
from detectors.prometheus.network_devices import PROPERTIES
from outrider.base.errors import InputError
from outrider.base.pci_addresses import normal_pci
from outrider.parsers.scrapes import dcgm, ports
from outrider.parsers.scrapes.exposition import BadSampleError, ExpositionReader, Sample
from outrider.parsers.text.parallel_shell import host_lines

#: Points kept of one series: a day of scrapes each half minute.
_POINTS_MAX: Final = 3000
#: Changes of a GPU's user that are remembered.
_USERS_MAX: Final = 200
_SERIES_MAX: Final = 400_000
_IP: Final = re.compile(r"[\d.]+|\[?[0-9a-fA-F]*:[0-9a-fA-F:]*\]?|localhost")
#: The marker of a file's first scrape, if it has one, and the name of its first sample.
_BEGINNING: Final = re.compile(r"^# t=.*|^[a-zA-Z_:][\w:]*", re.MULTILINE)
#: Prometheus stamps samples in milliseconds, and OpenMetrics in seconds, which stay below this.
_SECONDS_MAX: Final = 1e11


@dataclass(slots=True)
class DeviceSeries:
    """One measure of one device. Points are (time in seconds, value or None, line number)."""

    file: str | None
    points: list[tuple[float, float | None, int]] = field(default_factory=list)
    text: str = ""
    labels: dict[str, str] = field(default_factory=dict)

    def add(self, t: float, value: float | None, line: int, text: str) -> None:
        """Add the value of one scrape."""
        if len(self.points) >= _POINTS_MAX:
            del self.points[1 : _POINTS_MAX // 2]
        self.points.append((t, value, line))
        self.text = text

    @property
    def values(self) -> list[float]:
        """The known values, in order."""
        return [value for _, value, _ in self.points if value is not None]

    @property
    def last(self) -> float | None:
        """The latest value; None if it is not known (now)."""
        return self.points[-1][1]

    def evidence(self) -> EvidenceLine:
        """Return the last line of the series, with its first and last value."""
        first = next(iter(self.values), None)
        last = self.last
        moved = (
            f"   (first {first:g}, last {last:g})"
            if first is not None and last is not None and len(self.points) > 1
            else ""
        )
        return EvidenceLine(line=self.points[-1][2], text=self.text[:300] + moved, file=self.file)


@dataclass(slots=True)
class Device:
    """A GPU, a port, a PCIe device or a machine: its names, and its series by measure and part."""

    node: str | None
    names: dict[str, str | int]
    series: dict[tuple[str, str], DeviceSeries] = field(default_factory=dict)
    #: The GPU's users: (time in seconds from which on, pod or container, "" if unused). A long file
    #: keeps the newest.
    users: list[tuple[float, str]] = field(default_factory=list)

    def user_at(self, t: float) -> str | None:
        """Return the GPU's user at that time; None: unused or unknown."""
        return next((user for since, user in reversed(self.users) if since <= t), "") or None

    def all_of(self, measure: str) -> list[DeviceSeries]:
        """Return all series of a measure."""
        return [series for (name, _), series in self.series.items() if name == measure]

    def one(self, measure: str) -> DeviceSeries | None:
        """Return the series of a measure; if two exporters have it, the first."""
        return next(iter(self.all_of(measure)), None)

    def last(self, measure: str) -> float | None:
        """Return the latest value of a measure."""
        series = self.one(measure)
        return series.last if series else None

    def seen_at(self) -> set[float]:
        """Return the times of all scrapes that have this device."""
        return {t for series in self.series.values() for t, _, _ in series.points}

    def evidence(self, *measures: str) -> list[EvidenceLine]:
        """Return the evidence lines of these measures."""
        return [series.evidence() for measure in measures for series in self.all_of(measure)]


@dataclass(frozen=True, slots=True)
class _Target:
    """The series to which samples with one name and label block belong."""

    labels: dict[str, str]
    device: Device | None
    key: tuple[str, str]
    factor: float
    user: str


@dataclass(slots=True)
class SeriesTable:
    """All known series of the scrapes, by device."""

    context: Context
    gpus: dict[tuple[str | None, str | int], Device] = field(default_factory=dict)
    ports: dict[tuple[str | None, str, str], Device] = field(default_factory=dict)
    pcis: dict[tuple[str | None, str], Device] = field(default_factory=dict)
    hosts: dict[str | None, Device] = field(default_factory=dict)
    scrapes: list[float] = field(default_factory=list)
    samples: int = 0
    bad: int = 0
    kept: int = 0
    #: The names of the files with a known series.
    understood: set[str] = field(default_factory=set)
    #: The file that is being read, and the machine of its series that name none.
    source: Source | None = None
    scrape_node: str | None = None
    #: Whether a prefix or a heading names `scrape_node`; it then replaces the context's node.
    is_scrape_named: bool = False
    spellings: Spellings = field(default_factory=Spellings)
    #: The machines in labels that were taken for the context's node.
    renamed: dict[str, None] = field(default_factory=dict)
    _by_uuid: dict[str, Device] = field(default_factory=dict)
    #: Cache by metric name and identity of the labels; the reader reuses equal labels.
    _targets: dict[tuple[str, int], _Target] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.spellings = Spellings(filter(None, (*self.context.nodes, self.context.node)))

    def add(self, sample: Sample, t: float, line: int, text: str) -> bool:
        """Add one sample of the scrape at `t`; return whether its series is a known one."""
        self.samples += 1
        if not self.scrapes or self.scrapes[-1] != t:
            self.scrapes.append(t)
        target = self._targets.get((sample.name, id(sample.labels)))
        if target is None or target.labels is not sample.labels:
            user = (dcgm.gpu_labels(sample.labels).workload or "") if "gpu" in sample.labels else ""
            target = _Target(sample.labels, *self._resolve(sample.name, sample.labels), user)
            if len(self._targets) >= _SERIES_MAX:
                self._targets.clear()
            self._targets[sample.name, id(sample.labels)] = target
        device = target.device
        if device is None:
            return False
        if target.user != (device.users[-1][1] if device.users else ""):
            device.users.append((t, target.user))
            del device.users[:-_USERS_MAX]
        value = sample.value
        if value is not None:
            value = value * target.factor if math.isfinite(value) else None
        self._keep(device, target, t, value, line, text)
        return True

    def is_read(self, line: str) -> bool:
        """Return whether a line begins with the name of a series of a GPU or a port."""
        name = re.split(r"[{\s]", line.strip(), maxsplit=1)[0]
        return bool(dcgm.gpu_measure(name, {}) or ports.port_measure(name, {}))

    def _resolve(
        self, name: str, labels: dict[str, str]
    ) -> tuple[Device | None, tuple[str, str], float]:
        """Return device, (measure, part) and the factor to the measure's unit.

        The device is None for metrics that are not read.
        """
        if gpu := dcgm.gpu_measure(name, labels):
            measure, part, factor = gpu
            by_number = measure == "field" and name != dcgm.HEALTH_STATUS
            device = self._gpu(dcgm.gpu_labels(labels), by_number=by_number)
            return device, (measure, part), factor
        if port := PROPERTIES.get(name) or ports.port_measure(name, labels):
            return self._port(labels), (port, ports.port_part(name, labels)), 1.0
        if pci := ports.pci_measure(name):
            node = self._node(labels)
            address = ports.pci_address(labels)
            return (
                self.pcis.setdefault((node, address), Device(node, {"pci": address})),
                (pci, ""),
                1.0,
            )
        if host := ports.host_measure(name, labels):
            node = self._node(labels)
            return self.hosts.setdefault(node, Device(node, {})), host, 1.0
        if name == "node_ethtool_info" and labels.get("bus_info"):
            self._port(labels).names["pci"] = labels["bus_info"]
        if name == "outrider_module_info":
            model = " ".join(filter(None, (labels.get("vendor"), labels.get("part"))))
            serial = f"serial {labels['serial']}" if labels.get("serial") else ""
            self._port(labels).names["module"] = ", ".join(filter(None, (model, serial)))
        return None, ("", ""), 1.0

    def _keep(
        self, device: Device, target: _Target, t: float, value: float | None, line: int, text: str
    ) -> None:
        assert self.source is not None
        series = device.series.get(target.key)
        if series is None:
            if self.kept >= _SERIES_MAX:
                self.source.note_gap(f"has more than {_SERIES_MAX} series: split it by machines")
                return
            self.kept += 1
            series = device.series[target.key] = DeviceSeries(self.source.file)
        elif series.points[-1][0] == t and _may_be_another(device, target, series, value):
            self.source.note_gap(
                f"line {line} gives a series a second value at one time, and such lines are not "
                "read: tell machines apart by the label `instance`, and scrapes by `# t=SECONDS`"
            )
            return
        series.labels = target.labels
        series.add(t, value, line, text)

    def _node(self, labels: dict[str, str], host: str | None = None) -> str | None:
        """Return the machine of a series: by the site's scrape addresses, else by its labels."""
        context = self.context
        instance = labels.get("instance", "")
        if found := context.instances.get(instance):
            return found
        address = instance.rpartition(":")[0] or instance
        if found := context.addresses.get(address):
            return found
        named = (
            labels.get("node")
            or (address if address and not _IP.fullmatch(address) else None)
            or host
            or dcgm.host_label(labels)
        )
        if named in NO_NAMES and self.scrape_node:
            named = None
        if named and named not in context.nodes:
            named = self.spellings.host(named)
        only = self.scrape_node if context.node and self.is_scrape_named else context.node
        is_renamed = named == only or not (named in NO_NAMES or named in context.nodes)
        if only and named and is_renamed and not self.is_scrape_named:
            self.renamed[named] = None
        if named and (named in context.nodes or not only):
            return named
        if not only and self.scrape_node and address in ("", *NO_NAMES):
            return self.scrape_node
        return only or address or None

    def _gpu(self, labels: dcgm.GpuLabels, *, by_number: bool) -> Device:
        """Return a GPU by its UUID, else by its bus address, else by its number.

        An exporter in a pod may report the pod's name as its machine.

        Args:
            by_number: the chips of an Ascend card and the partitions of an AMD GPU may have
                nothing but their numbers to themselves.
        """
        context = self.context
        pci = normal_pci(labels.pci) if labels.pci else None
        part = context.gpu(uuid=labels.uuid) if labels.uuid else None
        node = (
            part.node
            if part and part.node
            else self._node({"instance": labels.instance or ""}, labels.host)
        )
        part = part or context.gpu(node=node, pci=pci)
        uuid = labels.uuid or (part.uuid if part else None)
        name: str | int = uuid or pci or (labels.gpu if labels.gpu is not None else "?")
        is_numbered = by_number and labels.gpu is not None
        name = f"{name} {labels.gpu}" if is_numbered else name
        device = self._by_uuid.get(uuid or "") or self.gpus.get((node, name))
        if device is None:
            device = self.gpus[node, name] = Device(node, {})
            # A restarted exporter may report another machine name for the same GPU.
            if uuid and not is_numbered:
                self._by_uuid[uuid] = device
        for key, value in (("gpu", labels.gpu), ("uuid", uuid), ("pci", pci)):
            if value is not None:
                device.names.setdefault(key, value)
        return device

    def _port(self, labels: dict[str, str]) -> Device:
        """Return a network device.

        RDMA name and network interface of a card are one device if the inventory has both.
        """
        node = self._node(labels)
        name = labels.get("device") or labels.get("nic") or "?"
        port = labels.get("port", "")
        part = self.context.nic(node=node, nic=name, netdev=name)
        if part and part.nic:
            key: tuple[str | None, str, str] = (node, part.nic, "")
        else:
            key = (node, name, "")
        device = self.ports.get(key)
        if device is None:
            device = self.ports[key] = Device(
                node, {"nic": part.nic if part and part.nic else name}
            )
            if part and part.pci:
                device.names["pci"] = part.pci + (f".{part.function}" if part.function else "")
        if port:
            device.names.setdefault("port", port)
        return device


def _may_be_another(
    device: Device, target: _Target, series: DeviceSeries, value: float | None
) -> bool:
    """Return whether a second sample of one scrape may be of another machine or time."""
    if "uuid" in device.names:
        return False
    if target.labels == series.labels:
        return value != series.last or device.node is None or device.node in NO_NAMES
    is_other_state = target.key[0] == "field" and value != series.last
    return is_other_state or target.labels.get("instance") != series.labels.get("instance")


def read_table(sources: Sequence[Source], context: Context) -> SeriesTable:
    """Read all scrapes into one table.

    Raises:
        InputError: a file has no sample.
    """
    table = SeriesTable(context)
    first_stamps: dict[str | None, float] = {}
    for source, node in zip(sources, _scrape_nodes(sources), strict=True):
        table.source = source
        readers: dict[str | None, ExpositionReader] = defaultdict(ExpositionReader)
        understood: set[str | None] = set()
        before = table.samples
        for host, number, line in host_lines(source.head_text, source.lines()):
            table.scrape_node = table.spellings.host(host) if host else node
            table.is_scrape_named = host is not None
            reader = readers[host]
            try:
                sample = reader.feed(line)
            except BadSampleError:
                table.bad += 1
                if table.is_read(line):
                    source.note_gap(f"line {number} is cut off or damaged: {line[:200]!r}")
                continue
            if sample is None:
                continue
            t = reader.t
            if reader.stamp and not reader.scrapes:
                t = _since_first(reader.stamp, sample.labels.get("instance"), first_stamps)
            if table.add(sample, t, number, line.strip()):
                understood.add(host)
                table.understood.add(source.name)
        if understood and (
            silent := [reader for reader in readers if reader and reader not in understood]
        ):
            source.note_gap(f"has no series that Outrider knows of {listed(dict.fromkeys(silent))}")
        if table.samples == before:
            raise InputError("holds no sample of a Prometheus page", file=source.name)
    table.scrapes = sorted(set(table.scrapes))
    _join_by_pci(table)
    _note_scrape_nodes(table, sources)
    return table


def _scrape_nodes(sources: Sequence[Source]) -> list[str | None]:
    """Return a machine for each file: scrapes of one exporter and one time are of several."""
    beginnings = [_BEGINNING.search(source.head_text) for source in sources]
    firsts = [found and found[0] for found in beginnings]
    counts = Counter(firsts)
    names = file_names(sources)
    return [
        names[source] if source.path and counts[first] > 1 else None
        for source, first in zip(sources, firsts, strict=True)
    ]


def _note_scrape_nodes(table: SeriesTable, sources: Sequence[Source]) -> None:
    for note in table.spellings.notes():
        sources[0].note(note)
    if len(table.renamed) > 1:
        sources[0].note(
            f"the series of {listed(table.renamed)} are taken for those of {table.context.node!r}: "
            "if these are several machines, leave `node` out of --context"
        )
    devices = (table.gpus, table.ports, table.pcis, table.hosts)
    nodes = {device.node for of_kind in devices for device in of_kind.values()}
    named = dict.fromkeys(node for node in _scrape_nodes(sources) if node and node in nodes)
    if named:
        sources[0].note(
            f"machines are named by their files: {listed(named)}; if these are scrapes of one "
            "machine, begin each with `# t=SECONDS`"
        )


def _since_first(stamp: str, instance: str | None, firsts: dict[str | None, float]) -> float:
    """Return the seconds since a target's first sample: each is scraped at its own times."""
    if not re.fullmatch(r"\d{1,16}(?:\.\d{1,9})?", stamp):
        return 0.0
    seconds = float(stamp) / (1000 if float(stamp) > _SECONDS_MAX else 1)
    return float(max(0, round(seconds - firsts.setdefault(instance, seconds))))


def _join_by_pci(table: SeriesTable) -> None:
    """Join series that name a GPU only by its bus address with its other series."""
    by_pci = {
        (device.node, device.names["pci"]): device
        for device in table.gpus.values()
        if "uuid" in device.names and "pci" in device.names
    }
    for key, device in list(table.gpus.items()):
        known = by_pci.get((device.node, device.names.get("pci", "")))
        if known is not None and known is not device:
            known.series.update(device.series)
            del table.gpus[key]
