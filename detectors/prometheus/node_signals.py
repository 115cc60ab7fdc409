"""Convert one node's series, chunk by chunk, into the signals that its agent would have sent.

This is the only converter for saved scrapes, saved query responses, history analysis and live
monitoring. It detects no faults. A state is reported when it changes, a counter when it grows.
Chunks may overlap or lie weeks apart: the last value of each series is kept, so nothing is reported
twice.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

from detectors.core.rules.network.port_links import BOOT_SECONDS as LINKS_UP_SECONDS
from detectors.prometheus.answers import Point, ResultSeries
from detectors.prometheus.channels import GPU_FORMS, KIND_OF, Form, MeasureChannel, channel_of
from detectors.prometheus.exporter_gaps import HOLE_SECONDS
from detectors.prometheus.gpu_signals import SOURCE, ExporterGpu, GpuSignals
from detectors.prometheus.labels import normalized
from detectors.prometheus.measures import (
    BOOT_SECONDS,
    RATE_SHARE,
    SPARE_MEMORY_SHARE,
    counter_name,
)
from detectors.prometheus.mount_signals import Mount
from detectors.prometheus.network_devices import has_physical_function, is_ipoib, is_on_bus
from detectors.prometheus.part_gaps import PartGaps
from detectors.prometheus.shutdowns import Shutdowns
from detectors.prometheus.tracks import GAP_SECONDS, SampledSignal, Track, last_before, series_text
from outrider.model.fleet import Node
from outrider.parsers.hardware_states import is_interface_up, is_port, is_rdma_up
from outrider.parsers.scrapes.dcgm import XIDS_IN_WINDOW, GpuLabels, gpu_labels
from outrider.signals import Signal, SignalData

#: Boots that are remembered.
BOOTS_MAX: Final = 16
#: Both names of one port show a change within this time: replicas may scrape it apart, seconds.
SAME_CHANGE_SECONDS: Final = 30.0
#: Collector of node_exporter -> what it reads, and the kind of signal.
_COLLECTED: Final = {
    "infiniband": ("RDMA ports", "network"),
    "netclass": ("network interfaces", "network"),
    "filesystem": ("file systems", "disks"),
}
#: Device -> measure -> its track.
_ByDevice = dict[tuple[str, ...], dict[str, Track]]


@dataclass(slots=True)
class _Port:
    """What was last reported of a port.

    Attributes:
        resumed_t: its first sample after a time without any, in which the node may have booted.
        fastest: its highest rate so far, bytes a second.
    """

    is_cabled: bool = False
    was_up: bool = False
    up_since: float | None = None
    resumed_t: float = -math.inf
    fastest: float = 0.0
    reported: tuple[bool, float | None] | None = None


@dataclass(slots=True)
class NodeSignals:
    """Follows the series of one node.

    Attributes:
        site: its entry in the site's fleet; None: nothing.
        is_excerpt: the samples are a few scrapes that a person has saved, however far apart.
        samples: number of samples that were taken in.
        scrapes: exporter -> the times of its samples in the last piece.
        virtual_interfaces: devices in the last piece that are no ports of their own.
        unknown_interfaces: names of those for which nothing shows whether they are.
        parts: the ports and mounts that have had no values.
    """

    node: str
    site: Node | None = None
    is_excerpt: bool = False
    samples: int = 0
    virtual_interfaces: set[tuple[str, ...]] = field(default_factory=set)
    scrapes: dict[str, set[float]] = field(default_factory=dict)
    unknown_interfaces: set[str] = field(default_factory=set)
    parts: PartGaps = field(default_factory=PartGaps)
    _tracks: dict[MeasureChannel, Track] = field(default_factory=dict)
    _exporters: dict[str, GpuSignals] = field(default_factory=dict)
    _ports: dict[tuple[str, ...], _Port] = field(default_factory=dict)
    #: Interfaces that have turned out to be another name of an RDMA port.
    _aliases: set[tuple[str, ...]] = field(default_factory=set)
    #: Interfaces whose `operstate` has been `up`.
    _operational: set[tuple[str, ...]] = field(default_factory=set)
    _boots: list[float] = field(default_factory=list)
    _shutdowns: Shutdowns = field(default_factory=Shutdowns)
    _mounts: dict[str, Mount] = field(default_factory=dict)

    @property
    def gpus(self) -> int:
        """The number of the node's GPUs."""
        return max((exporter.count for exporter in self._exporters.values()), default=0)

    @property
    def kinds(self) -> set[str]:
        """The kinds of signals that the node has series of."""
        return {KIND_OF[channel.form] for channel in self._tracks if channel.form in KIND_OF}

    @property
    def gpu_blind_reason(self) -> str:
        """Why an exporter's newest samples show nothing of the GPUs; empty: they do."""
        return max((exporter.blind_reason for exporter in self._exporters.values()), default="")

    def gpu_blind_spans(self) -> list[tuple[float, float, str]]:
        """Return the start, end and reason of each time in which that was so."""
        return [span for exporter in self._exporters.values() for span in exporter.blind_spans()]

    @property
    def measures(self) -> set[str]:
        """The measures that the node has series of."""
        return {channel.measure for channel in self._tracks}

    @property
    def is_unsettled(self) -> bool:
        """Whether more samples may give a signal even if they are like the last ones."""
        newest = max((track.read_t for track in self._tracks.values()), default=0.0)
        is_starting = newest - last_before(self._boots, newest) < LINKS_UP_SECONDS + BOOT_SECONDS
        has_blank_port = any(
            track.channel.form is Form.PORT_STATE and track.earlier[1] is None
            for track in self._tracks.values()
        )
        if is_starting or has_blank_port or self._shutdowns.is_suspected or self.parts.is_unsettled:
            return True
        return any(exporter.is_unsettled for exporter in self._exporters.values())

    def old_xids(self) -> list[tuple[GpuLabels, int]]:
        """Return the GPUs that showed an Xid from their first sample on: its age is unknown."""
        return [xid for exporter in self._exporters.values() for xid in exporter.old_xids]

    def undated_xids(self) -> dict[MeasureChannel, int]:
        """Return the codes of `old_xids` that are still shown, by the channel of their gauge."""
        exporters = self._exporters.values()
        return {channel: code for own in exporters for channel, code in own.undated_xids.items()}

    def read(
        self, piece: Iterable[ResultSeries], *, with_gauges: bool = True, is_partial: bool = False
    ) -> list[SampledSignal]:
        """Return the signals of the next piece, in order of time.

        Args:
            with_gauges: also those of the GPUs' temperatures, clocks and loads.
            is_partial: the store may have left out series, so their absence proves nothing.
        """
        self._load(piece)
        return self.convert(with_gauges=with_gauges, is_partial=is_partial)

    def add(self, channel: MeasureChannel, labels: dict[str, str], points: list[Point]) -> None:
        """Add the samples of a channel to the next piece, for `convert`."""
        self._track(channel, labels).add([points])

    def expect_port(self, device: tuple[str, ...], *, is_cabled: bool, rate_bytes: float) -> None:
        """Note what other evidence shows of a port: that it has a cable, and its usual rate."""
        self._ports[device] = _Port(is_cabled, fastest=rate_bytes)

    def convert(self, *, with_gauges: bool = True, is_partial: bool = False) -> list[SampledSignal]:
        """Return the signals of the samples that were added. The arguments are those of `read`."""
        by_form: dict[Form, list[Track]] = {form: [] for form in Form}
        for track in self._tracks.values():
            by_form[track.channel.form].append(track)
        found = [reading for track in by_form[Form.BOOT] for reading in self._booted(track)]
        for exporter in self._exporters.values():
            found += exporter.read(self._boots, with_gauges=with_gauges, is_partial=is_partial)
        states = _by_device(by_form[Form.PORT_STATE])
        self.virtual_interfaces = self._not_ports(by_form, states)
        ports = {key: own for key, own in states.items() if key not in self.virtual_interfaces}
        listed = _times(by_form[Form.MOUNT])
        if not self.is_excerpt:
            if not is_partial:
                self._note_missing_parts(by_form, ports, listed)
            self._shutdowns.drop_samples(
                [own["state"] for own in ports.values() if "state" in own],
                (*by_form[Form.PORT_STATE], *by_form[Form.PORT_COUNTER], *by_form[Form.MOUNT]),
            )
        found += self._all_ports(ports, by_form[Form.PORT_COUNTER])
        for track in by_form[Form.HOST_COUNTER]:
            found += self._host_counter(track, by_form[Form.HOST_PROPERTY])
        for mount in self._mounts.values():
            found += mount.read(listed, self.parts, is_partial=is_partial)
        found += self._conditions(by_form[Form.CONDITION])
        for track in by_form[Form.SENSOR]:
            found += self._sensor(track)
        for track in self._tracks.values():
            track.end_piece()
        return sorted(found, key=lambda reading: reading.signal.t)

    def _load(self, piece: Iterable[ResultSeries]) -> None:
        """Give each track its new samples."""
        parts: dict[MeasureChannel, list[list[Point]]] = {}
        for series in piece:
            labels = normalized(series.metric)
            channel = channel_of(labels["__name__"], labels)
            if channel is not None and (points := series.points()):
                self._track(channel, labels)
                parts.setdefault(channel, []).append(points)
        self.scrapes = {}
        for channel, lists in parts.items():
            track = self._tracks[channel]
            track.add(lists)
            self.samples += len(track.points)
            self.scrapes.setdefault(channel.exporter, set()).update(t for t, _ in track.points)

    def _track(self, channel: MeasureChannel, labels: dict[str, str]) -> Track:
        """Return the track of a channel; a new one begins with a series that has these labels."""
        if channel in self._tracks:
            return self._tracks[channel]
        gap_seconds = math.inf if self.is_excerpt else GAP_SECONDS
        track = Track(channel, series_text(labels), _is_recent(labels), gap_seconds)
        self._tracks[channel] = track
        if channel.form is Form.MOUNT:
            (path,) = channel.device
            mount = self._mounts.setdefault(path, Mount(self.node, path, labels.get("fstype", "")))
            mount.tracks.append(track)
        if channel.form in GPU_FORMS:
            exporter, name = channel.device
            expected = self.site.gpus if self.site else 0
            gpus = self._exporters.setdefault(exporter, GpuSignals(self.node, expected)).gpus
            gpus.setdefault(name, ExporterGpu(gpu_labels(labels))).tracks.append(track)
        return track

    def _signal(self, t: float, kind: str, data: SignalData, text: str) -> Signal:
        return Signal(t=t, kind=kind, node=self.node, data=data, text=text, source=SOURCE)

    def _port_signal(
        self, device: tuple[str, ...], t: float, kind: str, data: SignalData
    ) -> Signal:
        nic, port = device
        return Signal(t=t, kind=kind, node=self.node, nic=nic, port=port, data=data, source=SOURCE)

    # --- coverage ---

    def _note_missing_parts(
        self, by_form: dict[Form, list[Track]], ports: _ByDevice, listed: list[float]
    ) -> None:
        """Note the collectors without values, and the ports that the other collectors lack.

        Args:
            listed: the times at which the exporter has values of file systems.
        """
        states = {
            device: state
            for device, own in ports.items()
            if (state := self._state_track(device, own))
        }
        rdma = [state for state in states.values() if state.channel.measure == "state"]
        collected = {
            "infiniband": _times(rdma),
            "netclass": _times([x for x in states.values() if x.channel.measure != "state"]),
            "filesystem": listed,
        }
        failing = {
            track.channel.part
            for track in by_form[Form.HOST_PROPERTY]
            if track.channel.measure == "collector" and any(x == 0 for _, x in track.points)
        }
        named = set(self.site.nics) if self.site else set()
        unseen = named - {nic for nic, _ in ports}
        has_ipoib = any(is_ipoib(nic, {}) for nic, _ in self.virtual_interfaces | ports.keys())
        # The collector `infiniband` also fails on a machine without such devices.
        broken = failing if unseen or has_ipoib else failing - {"infiniband"}
        scrapes = sorted(self.scrapes.get("host", ()))
        for name, (part, kind) in _COLLECTED.items():
            cause = f"its collector {name} fails" if name in failing else ""
            self.parts.add(part, kind, collected[name], scrapes, cause, is_required=name in broken)
        for device, state in states.items():
            others = collected["infiniband" if state.channel.measure == "state" else "netclass"]
            self._note_port(device, state, others, is_named=device[0] in named and device[1] == "1")
        for nic in sorted(unseen):
            part = _port_text((nic, "1"))
            self.parts.add(part, "network", [], collected["infiniband"], is_required=True)

    def _note_port(
        self, device: tuple[str, ...], state: Track, scrapes: list[float], *, is_named: bool
    ) -> None:
        """Note the scrapes that lack a port with a cable. A boot may rename one."""
        part = _port_text(device)
        was_up = any(is_up(state.channel.measure, value) for _, value in state.points)
        if not (is_named or was_up or part in self.parts):
            return
        gone_t = (
            math.inf if is_named else next((t for t in self._boots if t > state.read_t), math.inf)
        )
        scrapes = [t for t in scrapes if t < gone_t]
        self.parts.add(part, "network", _times([state]), scrapes, is_required=is_named)
        if gone_t < math.inf:
            self.parts.forget(part, gone_t)

    # --- ports ---

    def _not_ports(
        self, by_form: dict[Form, list[Track]], states: _ByDevice
    ) -> set[tuple[str, ...]]:
        """Return the network devices that have no link of their own."""
        rdma = {device for device, tracks in states.items() if "state" in tracks}
        properties = _by_device(by_form[Form.PORT_PROPERTY])
        models = {
            track.channel.device[0]: track.channel.part
            for track in by_form[Form.PORT_PROPERTY]
            if track.channel.measure == "model"
        }
        tracks = (*by_form[Form.PORT_STATE], *by_form[Form.PORT_COUNTER])
        interfaces = {track.channel.device for track in tracks if _is_of_interface(track)} - rdma
        found = set()
        for device in {track.channel.device for track in tracks}:
            is_named = self.site is not None and device[0] in self.site.nics
            is_hardware = (
                is_named
                or device not in interfaces
                or self._is_on_bus(device, properties.get(device, {}), states.get(device, {}), rdma)
            )
            is_virtual = has_physical_function(device[0], models)
            if not is_port(
                is_named=is_named, is_on_bus=is_hardware, has_physical_function=is_virtual
            ):
                found.add(device)
        return found

    def _all_ports(self, ports: _ByDevice, counters: list[Track]) -> list[SampledSignal]:
        """Return the signals of the ports that have a cable, each under one name."""
        rdma = {device for device, tracks in ports.items() if "state" in tracks}
        tracks = (*(track for own in ports.values() for track in own.values()), *counters)
        interfaces = {track.channel.device for track in tracks if _is_of_interface(track)} - rdma
        # States before counters: the rules then see that both report the same drop of a link.
        found = [reading for device, own in ports.items() for reading in self._links(device, own)]
        drops = [
            (report.signal.t, _device_of(report))
            for report in found
            if report.signal.data["state"] != "up"
        ]
        for track in counters:
            channel = track.channel
            # A driver's errors are the card's, under whichever name they are reported.
            if channel.device in self.virtual_interfaces and (
                _is_of_interface(track) or channel.measure in ("downed", "carrier_changes")
            ):
                continue
            name = counter_name(channel.measure, channel.part)
            for t, grown, text in track.growth(self._boots):
                drops += [(t, channel.device)] if grown and channel.measure == "downed" else []
                signal = self._port_signal(channel.device, t, "port_counters", {name: track.total})
                found.append(SampledSignal(signal, text, channel, is_count=True, channel=channel))
        self._learn_aliases(drops, rdma, interfaces)
        return [
            report
            for report in found
            if not (_device_of(report) in self._aliases and _is_drop(report))
        ]

    def _is_on_bus(
        self,
        device: tuple[str, ...],
        properties: dict[str, Track],
        states: dict[str, Track],
        rdma: set[tuple[str, ...]],
    ) -> bool:
        """Return whether a network interface is hardware, and no other name of an RDMA port."""
        name = device[0]
        for track in properties.values():
            track.value = next((x for _, x in reversed(track.points) if x is not None), track.value)
        known = {
            measure: track.value for measure, track in properties.items() if track.value is not None
        }
        if rdma and is_ipoib(name, known):
            return False
        rates = (
            [rate or 0.0 for _, rate in states["rate_bytes"].points]
            if "rate_bytes" in states
            else []
        )
        fastest = self._ports[device].fastest if device in self._ports else 0.0
        verdict = is_on_bus(name, known, max([fastest, *rates]))
        if verdict is None:
            self.unknown_interfaces.add(name)
        else:
            self.unknown_interfaces.discard(name)
        return bool(verdict)

    def _learn_aliases(
        self,
        drops: list[tuple[float, tuple[str, ...]]],
        rdma: set[tuple[str, ...]],
        interfaces: set[tuple[str, ...]],
    ) -> None:
        """Note interfaces that lose their link together with an RDMA port: no label joins them."""
        for t in sorted({t for t, device in drops if device in rdma}):
            together = {device for when, device in drops if abs(when - t) <= SAME_CHANGE_SECONDS}
            unpaired = len(together & rdma) - len(together & self._aliases)
            self._aliases.update(sorted(together & interfaces - self._aliases)[: max(unpaired, 0)])

    def _state_track(self, device: tuple[str, ...], tracks: dict[str, Track]) -> Track | None:
        """Return the track that shows whether a port is up.

        `operational` is always 0 if the driver leaves `operstate` at `unknown`, and `carrier` has
        no samples while an interface is switched off.
        """
        operational = tracks.get("operational")
        if operational is not None and any(value for _, value in operational.points):
            self._operational.add(device)
        of_interface = operational if device in self._operational else tracks.get("carrier")
        return tracks.get("state") or tracks.get("up") or of_interface

    def _links(self, device: tuple[str, ...], tracks: dict[str, Track]) -> Iterator[SampledSignal]:
        """Yield each change of a port's state or rate.

        One that was never up has no cable, unless the fleet states that it has.
        """
        state = self._state_track(device, tracks)
        if state is None and self.is_excerpt:
            state = tracks.get("rate_bytes")  # it may be all that was saved
        if state is None:
            return
        is_cabled = self.site is not None and device[0] in self.site.nics and device[1] == "1"
        port = self._ports.setdefault(device, _Port(is_cabled))
        speed = tracks.get("rate_bytes")
        ups = [is_up(state.channel.measure, value) for _, value in state.points]
        for at, (t, value) in enumerate(state.points):
            up = ups[at]
            before_t = state.points[at - 1][0] if at else state.earlier[0]
            is_hole = HOLE_SECONDS < t - before_t < math.inf and not self.is_excerpt
            if is_hole and not _is_slow_scrape(state, t - before_t):
                port.resumed_t = t
            if up is None or value is None:
                continue
            start_t = max(port.resumed_t, last_before(self._boots, t))
            is_expected = (port.was_up or port.is_cabled) and t - start_t >= LINKS_UP_SECONDS
            if not up and not is_expected:
                continue
            port.was_up = port.was_up or up
            port.up_since = (t if port.up_since is None else port.up_since) if up else None
            rate_t, rate = speed.sample_at(t) if speed else (t, None)
            # A port that is down shows a low rate.
            is_of_this_link = port.up_since is not None and rate_t >= port.up_since
            rate = (max(rate or 0.0, 0.0) if is_of_this_link else 0.0) if up else None
            is_still_up = rate == 0 and port.reported is not None and port.reported[0]
            if (up, rate) == port.reported or is_still_up:
                continue
            port.reported = (up, rate)
            text = state.quote(value, state.value)
            state.value = value
            data: SignalData = {"state": "up" if up else "down", "was_up": port.was_up}
            is_slow = bool(rate and rate < port.fastest * RATE_SHARE)
            if rate and speed:
                port.fastest = max(port.fastest, rate)
                usual = port.fastest if is_slow else rate
                data |= {"rate_gbps": rate * 8 / 1e9, "rate_max_gbps": usual * 8 / 1e9}
                text = speed.quote(rate, usual) if is_slow else text
            signal = self._port_signal(device, t, "link", data)
            shown = (speed if is_slow and speed else state).channel
            yield SampledSignal(signal, text, device, lasts=is_slow or not up, channel=shown)
            if not up and ups[at + 1 : at + 2] == [True] and not self.is_excerpt:
                # One sample does not show that it was down for a whole scrape interval.
                yield SampledSignal(
                    self._port_signal(device, t, "link", {"state": "up"}), text, device
                )

    # --- the machine ---

    def _booted(self, track: Track) -> Iterator[SampledSignal]:
        for t, value in track.points:
            if value is None:
                continue
            if track.value is not None and value - track.value > BOOT_SECONDS:
                # The other series of this scrape may have an earlier time.
                seen_t = min(t, max(value, t - BOOT_SECONDS, track.t + 1))
                self._boots = [*self._boots[-BOOTS_MAX:], seen_t]
                self._shutdowns.booted(track.t, seen_t)
                data = {"event": "boot", "boot": f"{value:.0f}"}
                signal = self._signal(t, "kernel", data, "the boot time moved")
                yield SampledSignal(signal, track.quote(value, track.value), channel=track.channel)
            track.value = value
            track.t = t

    def _host_counter(self, track: Track, properties: list[Track]) -> Iterator[SampledSignal]:
        measure = track.channel.measure
        event = "oom" if measure == "oom_kills" else measure
        what = "processes killed" if event == "oom" else measure.replace("_", " errors ")
        for t, grown, text in track.growth(self._boots):
            if grown:
                data = {"event": event, "count": math.ceil(grown), "controller": track.channel.part}
                if event == "oom":
                    data["where"] = "cgroup" if _had_spare_memory(properties, t) else "host"
                signal = self._signal(t, "kernel", data, f"{grown:.0f} {what}")
                yield SampledSignal(signal, text, channel=track.channel)

    def _sensor(self, track: Track) -> Iterator[SampledSignal]:
        """Yield when a fan or a power supply fails, and when it is nominal again."""
        channel = track.channel
        name, number = channel.device
        data = {"part": channel.measure, "name": f"{name[:60]} [{number[:10]}]"}
        for t, value in track.points:
            if value is None or bool(value) == bool(track.value):
                continue
            track.value = value
            signal = Signal(
                t=t,
                kind="sensor",
                node=self.node,
                value="failed" if value else "ok",
                data=data,
                text={0: None, 1: "state warning"}.get(int(value), "state critical"),
                source=SOURCE,
            )
            yield SampledSignal(
                signal, track.quote(value), channel, lasts=bool(value), channel=channel
            )

    def _conditions(self, tracks: list[Track]) -> Iterator[SampledSignal]:
        """Yield all failure conditions of a Kubernetes node whenever one of them changes."""
        samples = [(t, value, track) for track in tracks for t, value in track.points]
        for t, value, track in sorted(samples, key=lambda sample: sample[0]):
            if value is None or bool(value) == bool(track.value):
                continue
            track.value = value
            failed = ", ".join(track.channel.part for track in tracks if track.value)
            signal = Signal(
                t=t,
                kind="node_report",
                node=self.node,
                value="failed" if failed else "ok",
                text=f"condition {failed}" if failed else None,
                source=SOURCE,
            )
            yield SampledSignal(signal, track.quote(value), Form.CONDITION, lasts=bool(failed))


def _by_device(tracks: list[Track]) -> _ByDevice:
    found: _ByDevice = {}
    for track in tracks:
        found.setdefault(track.channel.device, {}).setdefault(track.channel.measure, track)
    return found


def _is_of_interface(track: Track) -> bool:
    """Return whether a track is of a series that every network interface has, virtual or not."""
    return track.channel.part.startswith("node_network_")


def _device_of(reading: SampledSignal) -> tuple[str, ...]:
    return str(reading.signal.nic), str(reading.signal.port)


def _is_drop(reading: SampledSignal) -> bool:
    """Return whether a port's signal is about its link going down and up."""
    return reading.signal.kind == "link" or counter_name("downed", "") in reading.signal.data


def _is_slow_scrape(track: Track, seconds: float) -> bool:
    """Return whether a time between two samples is no longer than is usual in this piece."""
    steps = (after[0] - before[0] for before, after in pairwise(track.points))
    return seconds < 2 * min(steps, default=0.0)


def is_up(measure: str, value: float | None) -> bool | None:
    """Return whether a sample of a port's state means up; None: it is unknown."""
    if measure == "rate_bytes":
        return True
    if value is None:
        return None
    if measure == "state":
        return is_rdma_up(value)
    if measure == "carrier":
        return is_interface_up("unknown", has_carrier=value > 0)
    return value > 0


def _port_text(device: tuple[str, ...]) -> str:
    return f"port {device[1]} of {device[0]}"


def _times(tracks: list[Track]) -> list[float]:
    """Return the times at which any of some tracks has a value, in order."""
    return sorted({t for track in tracks for t, value in track.points if value is not None})


def _had_spare_memory(properties: list[Track], t: float) -> bool:
    """Return whether the machine had memory to spare at the scrape `t`, and at the one before."""
    tracks = {track.channel.measure: track for track in properties}
    available, total = tracks.get("memory_available"), tracks.get("memory_total")
    if available is None or total is None:
        return False
    sampled_t, after = available.sample_at(t)
    before = available.sample_at(sampled_t - 0.001)[1]
    size = total.sample_at(t)[1]
    return bool(size and after and before and min(before, after) >= SPARE_MEMORY_SHARE * size)


def _is_recent(labels: dict[str, str]) -> bool:
    window_ms = labels.get("window_size_in_ms", "")
    is_long = window_ms.isdecimal() and float(window_ms) > 1000 * GAP_SECONDS
    return labels.get("__name__") == XIDS_IN_WINDOW and not is_long
