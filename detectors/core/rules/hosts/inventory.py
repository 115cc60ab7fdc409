"""Compare a node's ports and GPUs with its own best ones, and with those of its peers.

A difference may be intended, so it only notifies. Peers are nodes with as many GPUs, the same names
of parts, and the same level of their best part. A node that has hardly any is compared with those
that have all its parts, and more.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Final, NamedTuple

from detectors.core.cluster.engine_memory import EngineMemory, KnownParts
from detectors.core.rules.base import Handler, Rule, RuleContext
from detectors.core.rules.network.port_links import BOOT_SECONDS
from detectors.core.rules.network.port_table import Port
from outrider.incidents import Verdict, confirmation, vote_key
from outrider.signals import UNKNOWN_LEVEL, InventoryPayload, Payload, Signal, Subject

#: Kind of part -> the faults of one that is missing, and of one that is slower.
INVENTORY_FAULTS: Final = {
    "ports": ("nic.down", "nic.degraded"),
    "gpus": ("gpu.missing", "gpu.slow"),
}
#: Time for links to come up after an agent's start, and interval of the comparisons, seconds.
SETTLE_SECONDS: Final = 30.0
CHECK_SECONDS: Final = 2.0
#: A level is the usual one if so many peers have it, and this share of all.
PEERS_MIN: Final = 3
PEERS_SHARE: Final = 0.75
#: Nodes with fewer parts are another model if they are `PEERS_MIN`, and this share of the others.
MODEL_SHARE: Final = 0.02
#: Parts of one kind that are kept of a node.
PARTS_MAX: Final = 64
#: Keeps these suspicions apart from those of the rules that follow a part's readings.
_INCARNATION: Final = "inventory"


class _Group(NamedTuple):
    """What peers have in common. `gpus`: 0 if the parts are the GPUs."""

    gpus: int = 0
    best: float = 0.0
    parts: frozenset[str] = frozenset()


@dataclass(slots=True)
class _Report:
    """A node's newest report on one kind of part. `suspected`: the keys of its findings."""

    parts: dict[str, float] = field(default_factory=dict)
    boot: str = ""
    group: _Group = field(default_factory=_Group)
    suspected: set[str] = field(default_factory=set)


class InventoryRule(Rule):
    """Follows the signals `inventory`. `ports_of`: returns what is known of a node's ports."""

    def __init__(self, context: RuleContext, ports_of: Callable[[str], Sequence[Port]]) -> None:
        super().__init__(context)
        self._ports_of = ports_of
        self._known: dict[str, dict[str, KnownParts]] = {}
        self._reports: dict[tuple[str, str], _Report] = {}
        #: Node and kind -> since when its report waits to be compared.
        self._waiting: dict[tuple[str, str], float] = {}
        #: Group of peers and part -> how many of them have each level.
        self._levels: dict[tuple[_Group, str], Counter[float]] = {}
        #: The groups of at least `PEERS_MIN` nodes.
        self._models: set[_Group] = set()

    def reads(self) -> Mapping[str, Handler]:
        return {"inventory": self._read, "part_accepted": self._accept}

    def _read(self, signal: Signal, payload: InventoryPayload, now: float) -> None:
        node, kind = key = str(signal.node), str(signal.value)
        if node not in self.cluster.row or kind not in INVENTORY_FAULTS or not payload.parts:
            return
        parts = dict(sorted(payload.parts.items())[:PARTS_MAX])
        report = self._reports.setdefault(key, _Report())
        known = self._known.setdefault(node, {}).setdefault(kind, KnownParts())
        _learn(known, parts, report.parts, payload.boot)
        if parts != report.parts:
            self._count(report, -1)
            report.parts = parts
            gpus = self.cluster.node[node].gpus if kind == "ports" else 0
            report.group = _Group(gpus, max(parts.values()), frozenset(parts))
            self._count(report, 1)
            self._waiting[key] = now
        report.boot = payload.boot
        if report.suspected:
            self._compare(node, kind, now, is_settled=False)
        self._waiting.setdefault(key, now)  # its peers may have changed
        self.wake_at(now + CHECK_SECONDS)

    def _count(self, report: _Report, change: int) -> None:
        for part, level in report.parts.items():
            levels = self._levels.setdefault((report.group, part), Counter())
            levels += Counter({level: change})  # which drops a count of 0
            if not levels:
                del self._levels[report.group, part]
        self._models.discard(report.group)
        if self._size(report.group) >= PEERS_MIN:
            self._models.add(report.group)

    def _size(self, group: _Group) -> int:
        return self._levels.get((group, min(group.parts, default="")), Counter()).total()

    def _peers(self, own: _Group) -> _Group:
        """Return the group with which the nodes of a group are compared."""
        size = self._size(own)
        larger = [
            group
            for group in self._models
            if (group.gpus, group.best) == (own.gpus, own.best) and group.parts > own.parts
            if size < max(PEERS_MIN, MODEL_SHARE * self._size(group))
            if self._size(group) >= PEERS_SHARE * (self._size(group) + size)
        ]
        return min(larger, key=lambda group: (len(group.parts), sorted(group.parts)), default=own)

    def _accept(self, signal: Signal, payload: Payload, now: float) -> None:
        """Expect no more of a part than it shows; if none is named, of those that do not work."""
        node, kind = key = str(signal.node), str(signal.value)
        if (report := self._reports.get(key)) is None:
            return
        known = self._known[node][kind]
        named = signal.pci if kind == "gpus" else signal.nic and f"{signal.nic}/{signal.port or 1}"
        for part in self._peers(report.group).parts.union(known.levels):
            # A report has the best since the agent's start.
            level = min(report.parts.get(part, 0.0), self._port_level(node, part))
            if part != named and (named or level):
                continue
            known.accepted.add(part)
            known.levels[part] = level
            if part not in report.parts:
                del known.levels[part]
        self._compare(node, kind, now, is_settled=False)

    def advance(self, now: float) -> None:
        for (node, kind), since in list(self._waiting.items()):
            seconds = BOOT_SECONDS if self.cluster.is_maintained(node) else SETTLE_SECONDS
            if now >= since + seconds and node not in self.cluster.shut_down:
                del self._waiting[node, kind]
                self._compare(node, kind, now)
        if self._waiting:
            self.wake_at(now + CHECK_SECONDS)

    def _compare(self, node: str, kind: str, now: float, *, is_settled: bool = True) -> None:
        """Retract the findings that are over, and add new ones if the report `is_settled`."""
        report = self._reports[node, kind]
        known = self._known[node][kind]
        before, report.suspected = report.suspected, set()
        peers = self._peers(report.group)
        for part in sorted(peers.parts.union(known.levels)):
            if not (difference := self._difference(kind, part, report, known, peers)):
                continue
            fault = INVENTORY_FAULTS[kind][bool(report.parts.get(part))]
            subject, name = _named(node, kind, part)
            key = vote_key(fault, subject, _INCARNATION)
            if key not in before and (not is_settled or self._is_reported(fault, node, part)):
                continue
            report.suspected.add(key)
            text = f"{name} of {node} {difference}"
            self.suspicions.suspect(
                fault,
                subject,
                incarnation=_INCARNATION,
                now=now,
                evidence=(confirmation(now, "inventory", subject, text),),
                reason=f"{text}; if that is intended, close this incident as a false alarm",
                reason_code="inventory",
                response="page",
                repair="check_link",
            )
        for key in sorted(before - report.suspected):
            self.suspicions.retract(key, now, "it is as expected again")

    def _difference(
        self, kind: str, part: str, report: _Report, known: KnownParts, group: _Group
    ) -> str:
        """Return how a part is worse than expected; empty: it is not."""
        level = report.parts.get(part)
        best = known.levels.get(part, 0.0)
        if level is None and best:  # within one boot, a pod or a virtual machine may have taken it
            return "is missing since its boot" if report.boot != known.boot else ""
        if level == UNKNOWN_LEVEL or part not in group.parts:
            return ""
        if (level or 0.0) < best:
            return f"is {_level_text(kind, level)}, and was {_level_text(kind, best)}"
        levels = self._levels[group, part]
        ((usual, peers),) = levels.most_common(1)
        is_odd = (level or 0.0) < usual and peers >= max(PEERS_MIN, PEERS_SHARE * levels.total())
        if not is_odd or part in known.accepted:
            return ""
        return f"is {_level_text(kind, level)}, and {_level_text(kind, usual)} on {peers} peers"

    def _port_level(self, node: str, part: str) -> float:
        """Return a port's present rate; 0 if it is down, infinity if it is not known."""
        for port in self._ports_of(node):
            if f"{port.nic}/{port.port}" == part:
                return 0.0 if port.down_since is not None else port.rate_gbps or inf
        return inf

    def _is_reported(self, fault: str, node: str, part: str) -> bool:
        """Return whether another rule has the same finding."""
        return not self._port_level(node, part) or any(
            other.fault == fault and other.verdict is Verdict.FAULTY and other.response != "watch"
            for other in self.suspicions.of_node(node)
            if (other.subject.nic or other.subject.pci) in (None, part.partition("/")[0])
            and other.incarnation != _INCARNATION
        )

    def fleet_changed(self, rows_before: Sequence[int | None], now: float) -> None:
        """Forget the nodes that have left: another machine may get the name."""
        for node in sorted(self._known.keys() - self.cluster.row.keys()):
            for kind in self._known.pop(node):
                self._waiting.pop((node, kind), None)
                report = self._reports.pop((node, kind), _Report())
                self._count(report, -1)
                for key in sorted(report.suspected):
                    self.suspicions.retract(key, now, f"{node} was removed from the fleet")

    def remember(self, memory: EngineMemory) -> None:
        memory.inventory.update(self._known)

    def recall(self, memory: EngineMemory, now: float) -> None:
        for node in memory.inventory.keys() & self.cluster.row.keys():
            self._known.setdefault(node, {}).update(memory.inventory[node])


def _learn(known: KnownParts, parts: dict[str, float], before: dict[str, float], boot: str) -> None:
    """Raise the levels of parts that have changed. A new part that works replaces a missing one."""
    missing = [part for part in known.levels if part not in parts]
    replaceable = [part for part in missing if known.levels[part]]
    for part, level in parts.items():
        best = known.levels.get(part, 0.0)
        if level and not best and replaceable:  # it has another name or address now
            del known.levels[replaceable.pop(0)]
        if level != before.get(part):
            known.levels[part] = max(best, level)
    for part in set(missing).difference(replaceable[:PARTS_MAX]):
        known.levels.pop(part, None)
    if not replaceable:
        known.boot = boot


def _named(node: str, kind: str, part: str) -> tuple[Subject, str]:
    if kind == "gpus":
        return Subject(node=node, pci=part), f"GPU {part}"
    nic, _, port = part.partition("/")
    return Subject(node=node, nic=nic, port=port), f"{nic} port {port}"


def _level_text(kind: str, level: float | None) -> str:
    if level is None:
        return "missing"
    if level <= UNKNOWN_LEVEL:
        return "up" if level else "down"
    return f"at PCIe width x{level:g}" if kind == "gpus" else f"at {level:g} Gb/s"
