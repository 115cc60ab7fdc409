"""The state of each network port as one witness sees it, and the faults suspected on it."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from detectors.core.cluster.state import ClusterState
from detectors.core.cluster.table_quotas import TableReserve
from detectors.core.rules.suspicions import SuspicionTable
from outrider.incidents import Evidence, Verdict, VoteDetails, vote_key
from outrider.signals import Signal, Subject

#: Ports kept: 12,500 nodes with 16 ports, and as many again.
PORTS_MAX: Final = 400_000
#: Names kept of the devices of one node.
NAMES_MAX: Final = 256
#: Pieces of evidence kept about one port.
EVIDENCE_MAX: Final = 8
#: Flaps kept of one port.
FLAPS_MAX: Final = 32
#: Faults that are suspected of a port.
PORT_FAULTS: Final = (
    "nic.down",
    "nic.degraded",
    "nic.congestion",
    "link.flapping",
    "link.errors",
)
#: A degraded device that is not reported again is forgotten; agents repeat what lasts long before.
DEGRADED_SECONDS: Final = 3600.0


@dataclass(slots=True, eq=False)
class Port:
    """One port of one network device. Many thousands are kept: what most do not need is empty."""

    node: str
    nic: str
    port: str
    #: PCI address, if the kernel log contains it.
    pci: str | None = None
    down_since: float | None = None
    up_t: float = float("-inf")
    rate_gbps: float | None = None
    #: It was up before it went down; a job that began without it does not need it.
    was_up: bool = True
    #: Only another program than the kernel reported that it is down.
    hearsay: bool = False
    #: Its firmware or health check failed: it carries no traffic until it is reset.
    broken: bool = False
    #: What its module reports while the link is down.
    module: str = ""
    #: When it went down and came back.
    flaps: tuple[float, ...] = ()
    #: Drops that `link` signals reported and no counter has counted yet.
    uncounted: list[float] = field(default_factory=list)
    #: The one counter by which its drops are counted.
    drop_counter: str = ""
    #: Counter -> (newest value, when it was read, growth a second before that).
    counters: dict[str, tuple[float, float, float]] = field(default_factory=dict)
    #: Counter -> readings in a row in which it grew too fast.
    too_fast: dict[str, int] = field(default_factory=dict)
    #: Counter of errors -> (beginning of its hour, growth since).
    hour: dict[str, tuple[float, float]] = field(default_factory=dict)
    evidence: list[Evidence] = field(default_factory=list)
    #: The fault that the port's being down is part of; `node` if most ports of its node are down.
    suspected: str = ""
    #: A rank on its node ended while it was down: the job has felt it.
    rank_ended: bool = False
    #: What is degraded: reason code -> (until when, unless it is reported again; response).
    degraded: dict[str, tuple[float, str]] = field(default_factory=dict)
    #: Transport errors over this port after a drop: they count if the job makes no progress then.
    transport_errors: list[Evidence] = field(default_factory=list)

    @property
    def key(self) -> tuple[str, str, str]:
        """The port's key in `PortTable.ports`."""
        return self.node, self.nic, self.port

    @property
    def name(self) -> str:
        """The port as an operator reads it."""
        return f"{self.nic} port {self.port} of {self.node}"

    def add_flaps(self, when: float, count: int = 1) -> None:
        """Note that it went down and came back."""
        self.flaps = (self.flaps + (when,) * count)[-FLAPS_MAX:]

    def identity(self) -> Subject:
        """Return the subject by which votes on the port meet."""
        return Subject(node=self.node, nic=self.nic, port=self.port)

    def subject(self) -> Subject:
        """Return all that names the port."""
        return self.identity() | Subject(pci=self.pci or None)


class PortTable:
    """All ports of one witness's signals, each under one name.

    A network interface, an RDMA device and a PCI address may mean the same port: collectors that
    report two of its names show which.

    Args:
        cluster, suspicions: state of the cluster, and the suspicions of the witness.
    """

    def __init__(self, cluster: ClusterState, suspicions: SuspicionTable) -> None:
        self.cluster = cluster
        self.suspicions = suspicions
        #: (node, device, port number) -> what is known of the port.
        self.ports: dict[tuple[str, str, str], Port] = {}
        self._by_node: dict[str | None, list[Port]] = {}
        self._reserve = TableReserve(PORTS_MAX)
        #: node -> PCI addresses of its devices.
        self._addresses: dict[str, set[str]] = {}
        #: node -> network interface or PCI address -> name of the device.
        self._names: dict[str, dict[str, str]] = {}

    def find(self, signal: Signal, interface: str | None) -> Port | None:
        """Return the port that a signal is about, a new one if it is not known yet.

        Returns None, and counts the signal, if its node is unknown or there are too many ports.
        """
        node, nic, pci = signal.node, signal.nic, signal.pci
        if node is None or node not in self.cluster.row or (nic is None and pci is None):
            self.cluster.count("port of an unknown node")
            return None
        names = self._names.get(node, {})
        if nic is not None and interface is not None and names.get(interface) != nic:
            names = self._learn(node, interface, nic, signal.t)
        name = names.get(nic, nic) if nic is not None else None
        if pci is not None:
            if name is not None and names.get(pci) != name:
                names = self._learn(node, pci, name, signal.t)
            name = name or names.get(pci, pci)
        assert name is not None
        key = (node, name, str(signal.port if signal.port is not None else 1))
        port = self.ports.get(key)
        if port is None and self._reserve.admits(node, key, len(self.ports)):
            port = self.ports[key] = Port(*key)
            self._by_node.setdefault(node, []).append(port)
        if port is not None and pci is not None:
            port.pci = pci
            self._addresses.setdefault(node, set()).add(pci)
        return port

    def of_node(self, node: str | None) -> Sequence[Port]:
        """Return the known ports of a node."""
        return self._by_node.get(node, ())

    def addresses(self, node: str) -> list[str]:
        """Return the PCI addresses of a node's network devices that are known."""
        return list(self._addresses.get(node, ()))

    def has_address(self, node: str, pci: str) -> bool:
        """Whether a PCI address of a node is known as a network device's."""
        return pci in self._names.get(node, {}) or (node, pci, "1") in self.ports

    def _learn(self, node: str, alias: str, name: str, now: float) -> dict[str, str]:
        """Note another name of a device, and move to it what was known under that name."""
        names = self._names.setdefault(node, {})
        before = names.get(alias, alias)
        if before == name or len(names) >= NAMES_MAX:
            return names
        names.update({alias: name for alias, known in names.items() if known == before})
        names[alias] = names[before] = name
        for number in ("1", "2"):
            port = self.ports.pop((node, before, number), None)
            if port is None:
                continue
            old = port.identity()
            is_new = (node, name, number) not in self.ports
            port.nic = name
            if is_new:
                self.ports[port.key] = port
            else:
                self._by_node[node].remove(port)
            for fault in PORT_FAULTS:
                self._rename(fault, old, port, now, move=is_new)
        return names

    def _rename(self, fault: str, old: Subject, port: Port, now: float, *, move: bool) -> None:
        """Move a suspicion to the port's new name, or end it if the port was known by both."""
        known = self.suspicions.find(fault, old)
        if known is None or known.verdict is not Verdict.FAULTY:
            return
        if move:
            self.suspicions.suspect(
                fault,
                port.subject(),
                key_subject=port.identity(),
                now=now,
                evidence=tuple(known.evidence),
                reason=known.reason,
                reason_code=known.reason_code,
                response=known.response,
                repair=known.repair,
                lasts=None if known.ends is None else known.ends - now,
                details=VoteDetails(replaces=vote_key(fault, old, "")),
            )
        self.suspicions.retract_subject(fault, old, now, f"it is {port.nic}")

    def note(self, port: Port, signal: Signal | None, now: float, text: str) -> None:
        """Keep a signal, or a sentence, as evidence about the port."""
        text = signal.text if signal is not None and signal.text else text
        if len(port.evidence) < EVIDENCE_MAX and all(piece.text != text for piece in port.evidence):
            kind = signal.kind if signal is not None else "port_counters"
            port.evidence.append(
                Evidence(t=now, kind=kind, subject=port.subject(), effect="confirm", text=text)
            )

    def suspect(
        self,
        port: Port,
        fault: str,
        now: float,
        text: str,
        code: str,
        response: str | None = None,
        lasts: float | None = None,
        repair: str | None = None,
    ) -> None:
        """Suspect a fault of the port, with all evidence noted. A drain needs no second layer."""
        if fault == "nic.down":
            port.suspected = fault
        self.suspicions.suspect(
            fault,
            port.subject(),
            key_subject=port.identity(),
            now=now,
            evidence=tuple(port.evidence),
            reason=text,
            reason_code=code,
            response=response,
            decisive=response == "drain" or None,
            repair=repair,
            lasts=lasts,
            details=VoteDetails(leaf=self.cluster.node[port.node].nics.get(port.nic)),
        )

    def degrade(self, port: Port, now: float, text: str, code: str, response: str = "page") -> None:
        """Suspect that the device works and one thing (`code`) is not as it should be.

        A thing that asks for less does not take back what another one asks for.
        """
        port.degraded[code] = (now + DEGRADED_SECONDS, response)
        asked = [response for until, response in port.degraded.values() if until > now]
        if response == "page" or "page" not in asked:
            self.suspect(port, "nic.degraded", now, text, code, response, lasts=DEGRADED_SECONDS)

    def restore(self, port: Port, now: float, text: str, code: str) -> None:
        """Note that one thing is well: the suspicion ends unless another thing is degraded.

        Full speed says nothing of a module's heat.
        """
        port.degraded.pop(code, None)
        if all(until <= now for until, _ in port.degraded.values()):
            self.suspicions.retract_subject("nic.degraded", port.identity(), now, text)
