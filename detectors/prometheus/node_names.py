"""Resolve which node the series of a scrape target belong to, from all the evidence in a store.

Every label can be wrong. An exporter in a container reports the container's name, an image gives
all machines one name, and addresses are reused. So each source of series offers several names, and
takes the best one that the other evidence does not contradict:

- A name that different machines of a cluster have at the same time is not a machine's name.
- Sources with the same GPU UUIDs are one machine, unless each has a name that is confirmed.
- Exporters at one address of one cluster are on one machine.

Machines that end up under one name all the same are found in their samples (`name_conflicts`).
"""

import re
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import combinations
from typing import Final, NamedTuple

from detectors.prometheus.answers import ResultSeries
from detectors.prometheus.labels import (
    EXPORTER_LABELS,
    INSTANCE_LABELS,
    NODE_LABELS,
    UUID_LABELS,
    ScrapeTarget,
    is_loopback,
    is_numeric,
    label_value,
)
from detectors.prometheus.name_conflicts import is_interleaved
from outrider.base.host_names import HostNames
from outrider.base.plurals import counted
from outrider.model.coverage import host_list
from outrider.model.fleet import Node

#: node_exporter's series with the machine's own name, in the label `nodename`.
UNAME: Final = "node_uname_info"
#: A container's id, the exporter's own name, or the suffix that Kubernetes generates for a pod.
_GENERATED: Final = re.compile(r"[0-9a-f]{12}|.*exporter.*|.*-[bcdfghjklmnpqrstvwxz2456789]{5}")
#: Sources run at the same time if they were seen at so many probes together. At one probe, one may
#: have followed the other.
CONCURRENT_PROBES: Final = 2


@dataclass(slots=True, eq=False)
class _Source:
    """One exporter: a target, with one `nodename`. `probes`: some times at which it had samples."""

    target: ScrapeTarget
    nodename: str = ""
    has_gpus: bool = False
    uuids: set[str] = field(default_factory=set)
    probes: set[float] = field(default_factory=set)

    def claims(self) -> Iterator[tuple[str, str]]:
        """Yield the labels that name its machine with their values, the most reliable first."""
        own = {name.lower(): (name, value) for name, value in self.target.labels}
        address = self.target.address
        found = [own[label] for label in NODE_LABELS if label in own]
        found += [("nodename", self.nodename), ("instance", address)]
        return ((label, name) for label, name in found if name and not is_numeric(name))

    def labelled_addresses(self) -> Iterator[tuple[str, str]]:
        """Yield the labels that have an address in place of a name, with their values."""
        found = ((label, self.target.get(label)) for label in NODE_LABELS)
        return ((label, value) for label, value in found if is_numeric(value))

    def is_in_cluster_of(self, other: _Source) -> bool:
        """Return whether no label puts both into different clusters."""
        own, others = self.target.cluster, other.target.cluster
        return own <= others or others <= own

    def is_other_machine(self, other: _Source) -> bool:
        """Return whether both ran at the same time in one cluster, on different hardware."""
        if len(self.probes & other.probes) < CONCURRENT_PROBES or not self.is_in_cluster_of(other):
            return False
        if self.uuids and other.uuids:
            return self.uuids.isdisjoint(other.uuids)
        if self.has_gpus != other.has_gpus:
            return False
        return (self.target.address, self.nodename) != (other.target.address, other.nodename)


class _Name(NamedTuple):
    """A possible name of a source's machine. The smallest is the best."""

    is_missing: bool
    is_generated: bool
    is_shared: bool
    is_unconfirmed: bool
    order: int
    name: str
    evidence: str


class NodeNames:
    """Gives all exporters of one machine one name, that of the site's fleet if it is there.

    Args:
        node_label: the label that names the nodes, regardless of other evidence.
    """

    def __init__(self, fleet: Iterable[Node] = (), node_label: str = "") -> None:
        self.fleet = {node.node: node for node in fleet}
        self.node_label = node_label
        self._sources: dict[ScrapeTarget, dict[str, _Source]] = {}
        self._resolution: _Resolution | None = None

    def target(self, labels: Mapping[str, str]) -> ScrapeTarget:
        """Return the target of a series."""
        return ScrapeTarget.of(labels, self.node_label)

    def learn(
        self, labels: Mapping[str, str], *, has_gpus: bool = False, probes: Iterable[float] = ()
    ) -> None:
        """Note the labels of a series of a GPU, or of `UNAME`.

        Args:
            probes: times at which it had samples. They lie far enough apart that a source and its
                successor are not both seen at two of them.
        """
        target = self.target(labels)
        nodename = label_value(labels, "nodename")
        sources = self._sources.setdefault(target.folded(), {})
        source = sources.setdefault(nodename.lower(), _Source(target, nodename))
        source.has_gpus |= has_gpus
        source.probes.update(probes)
        if uuid := label_value(labels, *UUID_LABELS):
            source.uuids.add(_plain_uuid(uuid))
        self._resolution = None

    def nodes_of(self, target: ScrapeTarget) -> list[str]:
        """Return the nodes of a target: several, if machines have followed each other there."""
        return list(dict.fromkeys(self._resolved().nodes_of(target).values()))

    def of(self, target: ScrapeTarget) -> str:
        """Return the first node of a target."""
        return self.nodes_of(target)[0]

    def split(self, result: Iterable[ResultSeries]) -> dict[str, list[ResultSeries]]:
        """Return series by their nodes."""
        by_target: dict[ScrapeTarget, list[ResultSeries]] = defaultdict(list)
        for series in result:
            by_target[self.target(series.metric)].append(series)
        found: dict[str, list[ResultSeries]] = defaultdict(list)
        for target, own in by_target.items():
            nodes = self._resolved().nodes_of(target)
            if len(names := set(nodes.values())) == 1:
                found[names.pop()] += own
            else:
                for node, series in _by_nodename(own, nodes):
                    found[node].append(series)
        return dict(found)

    def is_named_after_exporter(self, node: str) -> bool:
        """Return whether a node has the name of a pod or container, for lack of a better one."""
        return node in self._resolved().named_after_exporter

    def notes(self, nodes: Iterable[str]) -> list[str]:
        """Return how some nodes were named, and where their labels disagree."""
        resolution, chosen = self._resolved(), set(nodes)
        counts = Counter(
            resolution.evidence[x] for x in sorted(chosen & resolution.evidence.keys())
        )
        ways = [f"{counted(count, 'node')} by {how}" for how, count in counts.most_common()]
        found = [f"Named: {', '.join(ways)}."] * bool(ways)
        if ways and self.node_label and f"the label {self.node_label}" not in counts:
            found.append(f"The label {self.node_label} was chosen, but has named no node.")
        return found + self.caveats(chosen)

    def caveats(self, nodes: set[str]) -> list[str]:
        """Return where the labels of some nodes disagree, and what settles it."""
        return [
            f"Labels disagree on {host_list(own)}: {conflict}. If the names are wrong, choose a"
            " label with --node-label or node_label, or one cluster with --selector or selector."
            for conflict, names in sorted(self._resolved().caveats.items())
            if (own := sorted(names & nodes))
        ]

    def _resolved(self) -> _Resolution:
        if self._resolution is None:
            self._resolution = _Resolution(self._sources, self.fleet, self.node_label)
        return self._resolution


class _Resolution:
    """The names of all sources. Those with GPUs are named first, and the others join them.

    Attributes:
        evidence: node -> what has named it.
        caveats: a warning about the labels of some nodes -> those nodes.
        named_after_exporter: nodes whose name is probably that of a pod or container.
    """

    def __init__(
        self,
        sources: Mapping[ScrapeTarget, dict[str, _Source]],
        fleet: Mapping[str, Node],
        chosen: str,
    ) -> None:
        self._sources = sources
        self._chosen = chosen
        self._fleet = HostNames(fleet)
        self._spellings = HostNames(fleet)
        self._fleet_addresses = _unique(
            (node.address.lower(), node.node) for node in fleet.values() if node.address
        )
        self._fleet_uuids = {
            _plain_uuid(uuid): node.node for node in fleet.values() for uuid in node.uuids if uuid
        }
        everything = [source for target in sorted(sources) for source in sources[target].values()]
        with_gpus = [source for source in everything if source.has_gpus]
        hosts = [source for source in everything if not source.has_gpus]
        self._shared = _shared_claims(everything)
        self._nodenames = HostNames(
            source.nodename for source in hosts if not self._is_shared("nodename", source.nodename)
        )
        self._at_address: dict[str, list[_Source]] = defaultdict(list)
        for source in everything:
            for address in self._addresses(source):
                self._at_address[address].append(source)
        self.caveats: dict[str, set[str]] = defaultdict(set)
        self.evidence: dict[str, str] = {}
        self.named_after_exporter: set[str] = set()
        self._by_target: dict[ScrapeTarget, dict[str, str]] = {}
        self._nodes: dict[_Source, str] = {}
        #: Other names of the machines with GPUs.
        self._aliases: dict[str, str] = {}
        self._alias_spellings = HostNames()
        self._name_gpu_sources(with_gpus)
        for source in hosts:
            self._name_host(source)

    def nodes_of(self, target: ScrapeTarget) -> dict[str, str]:
        """Return the node of each `nodename` of a target, which is in lower case."""
        if target not in self._by_target:
            sources = self._sources.get(target.folded()) or {"": _Source(target)}
            self._by_target[target] = {
                nodename: self._nodes.get(source) or self._name_host(source)
                for nodename, source in sources.items()
            }
        return self._by_target[target]

    def _is_shared(self, label: str, name: str) -> bool:
        return (label.lower(), name.lower()) in self._shared

    def _addresses(self, source: _Source) -> list[str]:
        """Return the addresses of a source's machine. That of its instance may be a pod's."""
        own = [x for label, x in source.labelled_addresses() if not self._is_shared(label, x)]
        found = dict.fromkeys(address.lower() for address in (*own, source.target.address))
        return [address for address in found if address and not is_loopback(address)]

    def _neighbours(self, source: _Source) -> list[_Source]:
        """Return the other sources at its addresses in its cluster."""
        return [
            other
            for address in self._addresses(source)
            for other in self._at_address.get(address, ())
            if other is not source and other.is_in_cluster_of(source)
        ]

    def _names(self, source: _Source) -> Iterator[_Name]:
        """Yield the names that a source's own labels and the site's fleet offer."""
        target = source.target
        label = self._chosen.lower()
        chosen = target.address if label in INSTANCE_LABELS else ""
        chosen = source.nodename if label == "nodename" else chosen
        if label and (chosen := chosen or target.get(label)):
            yield _Name(False, False, False, False, -1, chosen, f"the label {self._chosen}")
        claims = list(source.claims())
        if source.has_gpus:
            near = {other.nodename for other in self._neighbours(source) if not other.has_gpus}
            claims += [("nodename", name) for name in near if name and len(near) == 1]
        in_fleet = [self._fleet.find(name) is not None for _, name in claims]
        for order, (label, name) in enumerate(claims):
            is_by_exporter = label.lower() in (*EXPORTER_LABELS, "nodename", "instance")
            is_generated = is_by_exporter and not in_fleet[order] and _is_generated(name)
            is_confirmed = not is_by_exporter or self._nodenames.find(name) is not None
            is_shared = self._is_shared(label, name)
            yield _Name(
                is_missing=is_shared and is_generated,
                is_generated=is_generated,
                is_shared=is_shared,
                is_unconfirmed=not in_fleet[order]
                and (any(in_fleet) or is_generated or not is_confirmed),
                order=order,
                name=name,
                evidence=f"the label {label}",
            )
        by_uuid = {self._fleet_uuids[uuid] for uuid in source.uuids & self._fleet_uuids.keys()}
        if len(by_uuid) == 1:
            yield _Name(
                False, False, False, False, len(claims), min(by_uuid), "its GPUs in [fleet]"
            )
        addresses = self._addresses(source)
        for node in filter(None, map(self._fleet_addresses.get, addresses)):
            yield _Name(False, False, False, False, len(claims), node, "its address in [fleet]")
        address = next(iter(addresses), target.address)
        yield _Name(True, False, False, True, 0, address or "unknown", "its address")

    def _name_gpu_sources(self, sources: list[_Source]) -> None:
        best = {source: min(self._names(source)) for source in sources}
        taken: dict[_Source, _Name] = {}
        for group in _with_same_gpus(sources):
            taken |= self._one_name(group, best)
        for source in sorted(sources, key=taken.__getitem__):
            node = self._assign_name(source, taken[source])
            if self._canonical_name(best[source].name) != node and not best[source].is_missing:
                conflict = "the same GPU UUIDs have several names, and count as one machine"
                self.caveats[conflict].add(node)
        self._note_exporters_names(taken)
        self._aliases = _unique(
            (name.lower(), self._nodes[source])
            for source in sources
            for label, name in (*source.claims(), ("", self._nodes[source]))
            if not self._is_shared(label, name)
        )
        self._alias_spellings = HostNames(self._aliases)

    def _note_exporters_names(self, taken: Mapping[_Source, _Name]) -> None:
        """Note unconfirmed names that look generated, or whose label is wrong on other sources."""
        overruled = {
            f"the label {label.lower()}"
            for source in taken
            for label, name in source.claims()
            if label.lower() in EXPORTER_LABELS
            and self._canonical_name(name) != self._nodes[source]
        }
        self.named_after_exporter = {
            self._nodes[source]
            for source, name in taken.items()
            if name.is_unconfirmed
            and (name.is_generated or name.evidence.lower() in overruled)
            and self._nodenames.find(name.name) is None
        }

    def _one_name(
        self, group: list[_Source], best: Mapping[_Source, _Name]
    ) -> dict[_Source, _Name]:
        """Return the names of sources that have the same GPUs."""
        named = [source for source in group if not best[source].is_missing]
        confirmed = {best[key].name.lower() for key in named if not best[key].is_unconfirmed}
        # GPUs are moved between machines, and virtual machines follow each other on them.
        are_several = len(confirmed) > 1 or any(
            len(first.probes & second.probes) >= CONCURRENT_PROBES
            and first.target.address != second.target.address
            and best[first].name.lower() != best[second].name.lower()
            for first, second in combinations(_long_running(named), 2)
        )
        if not are_several:
            return dict.fromkeys(group, min(best[source] for source in group))
        if len(nodes := {self._canonical_name(best[source].name) for source in group}) > 1:
            self.caveats["the same GPU UUIDs are seen on several of these nodes"] |= nodes
        return {source: best[source] for source in group}

    def _name_host(self, source: _Source) -> str:
        """Name a source without GPUs: after the machine with GPUs that it is on, if any."""
        names = sorted(self._names(source))
        for name in names:
            alias = None if name.is_shared else self._alias_spellings.find(name.name.lower())
            if alias is not None:
                return self._assign_name(source, name._replace(name=self._aliases[alias]))
            if not name.is_unconfirmed and name.evidence != "the label nodename":
                break
        best = names[0]
        others = self._neighbours(source)
        # Behind one gateway, or after an address was reused, there are several.
        near = {self._nodes[other] for other in others if other.has_gpus}
        near = near or {self._nodes[other] for other in others if other in self._nodes}
        is_own = not best.is_unconfirmed and best.evidence != "the label nodename"
        has_successors = len({known.nodename.lower() for known in (source, *others)} - {""}) > 1
        is_stable = not best.is_missing and not best.is_shared and not best.is_generated
        is_of_gpus = any(other.has_gpus for other in others)
        if len(near) != 1 or is_own or (is_stable and (has_successors or not is_of_gpus)):
            return self._assign_name(source, best)
        node = self._assign_name(source, best._replace(name=near.pop()))
        is_other = source.nodename and self._canonical_name(source.nodename) != node
        if is_other and not self._is_shared("nodename", source.nodename):
            self.caveats["its nodename is another, and the address decided"].add(node)
        return node

    def _canonical_name(self, name: str) -> str:
        return self._spellings.find(name) or name

    def _assign_name(self, source: _Source, name: _Name) -> str:
        node = self._nodes[source] = self._canonical_name(name.name)
        self._spellings.add(node)
        self.evidence.setdefault(node, name.evidence)
        for label, claimed in source.claims():
            if label != "instance" and self._is_shared(label, claimed):
                self.caveats[f"several machines have the same {label}"].add(node)
        return node


def _is_generated(name: str) -> bool:
    return _GENERATED.fullmatch(name.lower()) is not None


def _plain_uuid(uuid: str) -> str:
    return uuid.lower().removeprefix("gpu-")


def _unique(pairs: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return the keys that have one value only."""
    values: dict[str, set[str]] = defaultdict(set)
    for key, value in pairs:
        values[key].add(value)
    return {key: min(own) for key, own in values.items() if len(own) == 1}


def _long_running(sources: Iterable[_Source]) -> list[_Source]:
    return [source for source in sources if len(source.probes) >= CONCURRENT_PROBES]


def _shared_claims(sources: Iterable[_Source]) -> set[tuple[str, str]]:
    """Return the labels and values, in lower case, that different machines have at one time."""
    claimants: dict[tuple[str, str], list[_Source]] = defaultdict(list)
    for source in _long_running(sources):
        for label, name in (*source.claims(), *source.labelled_addresses()):
            claimants[label.lower(), name.lower()].append(source)
    return {
        claim
        for claim, own in claimants.items()
        if any(first.is_other_machine(second) for first, second in combinations(own, 2))
    }


def _with_same_gpus(sources: Iterable[_Source]) -> list[list[_Source]]:
    """Group sources that have most of their GPUs in common. One GPU that was moved joins none."""
    groups: list[list[_Source]] = []
    groups_of: dict[str, list[int]] = defaultdict(list)
    for source in sorted(sources, key=lambda candidate: -len(candidate.uuids)):
        common = Counter(number for uuid in source.uuids for number in groups_of[uuid])
        for number, count in common.most_common(1):
            if 2 * count > len(groups[number][0].uuids):
                groups[number].append(source)
                break
        else:
            for uuid in source.uuids:
                groups_of[uuid].append(len(groups))
            groups.append([source])
    return groups


def _by_nodename(
    own: list[ResultSeries], nodes: Mapping[str, str]
) -> Iterator[tuple[str, ResultSeries]]:
    """Divide the samples of a target among the machines that had its address, by `UNAME`."""
    timeline = sorted(
        (t, node)
        for series in own
        if (node := nodes.get(label_value(series.metric, "nodename").lower()))
        and label_value(series.metric, "nodename")
        for t, _ in series.values
    )
    present = {node for _, node in timeline}
    if len(present) <= 1 or is_interleaved(timeline):  # the latter is a conflict, and is reported
        yield from ((node, series) for node in present for series in own)
        return
    times = [t for t, _ in timeline]

    def node_at(t: float) -> str:
        at = bisect_left(times, t)
        return min(timeline[max(at - 1, 0) : at + 1], key=lambda point: abs(point[0] - t))[1]

    for series in own:
        parts: dict[str, list[tuple[float, str]]] = defaultdict(list)
        for sample in series.values:
            parts[node_at(sample[0])].append(sample)
        yield from ((node, ResultSeries(series.metric, values)) for node, values in parts.items())
