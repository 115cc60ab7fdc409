"""Report ports that go down together as one incident of their switch, rail, rack or feed.

No job is moved, because the nodes behind it are healthy.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, Final

from detectors.core.cluster.state import ClusterState
from detectors.core.rules.network.port_table import Port
from detectors.core.rules.suspicions import SuspicionTable
from outrider.incidents import Evidence, VoteDetails, vote_key
from outrider.signals import Subject

#: Ports that go down within this time are judged together.
SETTLE_SECONDS: Final = 2.0
#: What ports share -> the fault and the subject key of its loss.
SHARED: Final = {
    "switch": ("switch.down", "switch"),
    "spine": ("switch.down", "switch"),
    "rail": ("domain.lost", "rail"),
    "rack": ("domain.lost", "rack"),
    "power": ("domain.lost", "power"),
}
SHARED_FAULTS: Final = frozenset(fault for fault, _ in SHARED.values())

Locate = Callable[[set[tuple[str, ...]], set[tuple[str, ...]]], list[Any]]


class SharedPorts:
    """Finds what ports that are down together share, for one witness.

    Args:
        cluster, suspicions: state of the cluster, and the suspicions of the witness.
        locate: failing and working parts -> common causes (the graph's answer).
    """

    def __init__(self, cluster: ClusterState, suspicions: SuspicionTable, locate: Locate) -> None:
        self.cluster, self.suspicions, self.locate = cluster, suspicions, locate
        self.count_ports()
        #: (subject key, name) of a switch or another shared part -> ports that its loss explains.
        self.fallen: dict[tuple[str, str], set[Port]] = {}

    def count_ports(self) -> None:
        """Count the ports of the fleet that end at each leaf."""
        self._leaf_ports = Counter(
            leaf for node in self.cluster.fleet.nodes for leaf in node.nics.values()
        )

    def check(self, dark: list[Port], known: Iterable[Port], now: float) -> None:
        """Look for what the ports that are down share; `known` are all ports that were reported."""
        failing: set[tuple[str, ...]] = {("port", port.node, port.nic) for port in dark}
        begun = min(port.down_since or now for port in dark)
        working: set[tuple[str, ...]] = {
            ("port", port.node, port.nic)
            for port in known
            if port.down_since is None and port.up_t >= begun
        }
        for cause in self.locate(failing, working):
            parts = set(cause.parts)
            ports = [port for port in dark if ("port", port.node, port.nic) in parts]
            self._share(cause.level, cause.name, cause.share, ports, now)
        rest = [port for port in dark if port.suspected not in SHARED_FAULTS]
        for leaf, ports in self._small_leaves(rest) or self._only_leaf(rest):
            self._share("switch", leaf, 1.0, ports, now)

    def _only_leaf(self, down_ports: list[Port]) -> list[tuple[str, list[Port]]]:
        """Return the leaf at which all ports end that went down together, in one machine's record.

        Live, the ports of the other machines on that leaf show whether it is the leaf or the
        machine.
        """
        thresholds = self.suspicions.thresholds
        if thresholds.sees_nodes or len(down_ports) < 2 or len(self.cluster.nodes) > 1:
            return []
        leaves = {self.cluster.node[port.node].nics.get(port.nic) for port in down_ports}
        times = [port.down_since or 0.0 for port in down_ports]
        leaf = next(iter(leaves)) if len(leaves) == 1 else None
        together = max(times) - min(times) <= thresholds.ports_together_seconds
        return [(leaf, down_ports)] if leaf is not None and together else []

    def _small_leaves(self, down_ports: list[Port]) -> list[tuple[str, list[Port]]]:
        """Return leaves with two known ports, on two nodes, both of which went down at once.

        They are too few for the graph to count. Two cards of two machines do not fail within two
        seconds; and if they did, an operator would look at the leaf first.
        """
        below: dict[str, list[Port]] = {}
        for port in down_ports:
            if (leaf := self.cluster.node[port.node].nics.get(port.nic)) is not None:
                below.setdefault(leaf, []).append(port)
        return [
            (leaf, ports)
            for leaf, ports in sorted(below.items())
            if len({port.node for port in ports}) == len(ports) == self._leaf_ports[leaf] == 2
            and abs((ports[0].down_since or 0.0) - (ports[1].down_since or 0.0)) <= SETTLE_SECONDS
        ]

    def _share(self, level: str, name: str, share: float, ports: list[Port], now: float) -> None:
        fault, key = SHARED[level]
        replaced = self._replaced((key, name), ports)
        self.fallen[key, name] = set(ports)
        for port in ports:
            if port.suspected and port.suspected not in SHARED_FAULTS:
                subject = Subject(node=port.node) if port.suspected == "node" else port.identity()
                self.suspicions.retract_subject(
                    "nic.down", subject, now, f"all ports of {name} are dark"
                )
            port.suspected = fault
        self._shared_down(fault, key, name, share, ports, replaced, now)

    def _replaced(self, vertex: tuple[str, str], ports: list[Port]) -> list[tuple[str, str]]:
        """Return what was suspected for some of these ports before more of them went down."""
        port_set = set(ports)
        return [other for other, old in self.fallen.items() if other != vertex and old <= port_set]

    def _shared_down(
        self,
        fault: str,
        key: str,
        name: str,
        share: float,
        ports: list[Port],
        before: list[tuple[str, str]],
        now: float,
    ) -> None:
        nodes = sorted({port.node for port in ports})
        text = (
            f"{len(ports)} ports of {len(nodes)} nodes went dark together, "
            f"{share:.0%} of what hangs on {key} {name}"
        )
        pieces = [piece for port in ports[:6] for piece in port.evidence[:1]]
        replaced = tuple(
            vote_key(_fault(old_key), Subject.of(old_key, old), "") for old_key, old in before
        )
        self.suspicions.suspect(
            fault,
            Subject.of(key, name),
            now=now,
            evidence=tuple(pieces),
            reason=text,
            reason_code=f"common_{key}",
            decisive=True,
            details=VoteDetails(nodes=nodes, ports=len(ports), replaces=replaced),
        )
        for old_key, old in before:
            del self.fallen[old_key, old]
            self.suspicions.retract_subject(_fault(old_key), Subject.of(old_key, old), now, text)

    def explains_loss(self, ends: list[Port], piece: Evidence, now: float) -> bool:
        """Return whether the loss of a peer follows from what is down, and take it as evidence.

        Args:
            ends: the ports, of the reporter and of its peer, that the connection may have used.
        """
        for (key, name), ports in self.fallen.items():
            if not ports.isdisjoint(ends):
                known = self.suspicions.find(_fault(key), Subject.of(key, name))
                if known is not None:
                    self.suspicions.suspect(
                        known.fault,
                        Subject.of(key, name),
                        now=now,
                        evidence=(piece,),
                        reason=known.reason,
                        reason_code=known.reason_code,
                        decisive=True,
                    )
                return True
        return False

    def up(self, port: Port, now: float) -> None:
        """Note that a port is up again; when all are, what they share is as well."""
        for (key, name), ports in list(self.fallen.items()):
            if port in ports and all(port.down_since is None for port in ports):
                self.suspicions.retract_subject(
                    _fault(key), Subject.of(key, name), now, "its ports are up again"
                )
                del self.fallen[key, name]


def _fault(key: str) -> str:
    """Return the fault of what a subject key names."""
    return "switch.down" if key == "switch" else "domain.lost"
