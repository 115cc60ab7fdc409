"""Which node the series of a scrape target belong to."""

import ipaddress
import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from outrider.fleet import Node
from outrider.host_names import HostNames

#: dcgm-exporter calls its machine `Hostname`, newer versions `hostname`.
TARGET_LABELS: Final = ("instance", "node", "Hostname", "hostname")
#: node_exporter's series with the machine's own name, in the label `nodename`.
UNAME: Final = "node_uname_info"
#: What an exporter in a container takes for the name of its machine.
_CONTAINER: Final = re.compile(r"[0-9a-f]{12}|.*dcgm-exporter.*")


class Target(NamedTuple):
    """The labels that say where a series comes from; empty: it has no such label."""

    instance: str
    node: str
    host: str

    @staticmethod
    def of(labels: Mapping[str, str]) -> "Target":
        """Return the target of a series."""
        host = labels.get("Hostname") or labels.get("hostname", "")
        return Target(labels.get("instance", ""), labels.get("node", ""), host)

    @property
    def address(self) -> str:
        """The instance without its port."""
        host, _, port = self.instance.rpartition(":")
        return (host if port.isdecimal() and host else self.instance).strip("[]")


class NodeNames:
    """Gives all exporters of one machine one name, that of the site's fleet if it is there."""

    def __init__(self, fleet: Iterable[Node] = ()) -> None:
        self._names = HostNames()
        self._by_address: dict[str, str] = {}
        self.fleet: dict[str, Node] = {}
        for node in fleet:
            self.fleet[node.node] = node
            self._names.add(node.node)
            if node.address and not _is_loopback(node.address):
                self._by_address[node.address] = node.node

    def learn(self, labels: Mapping[str, str]) -> None:
        """Note a machine's name from the labels of `UNAME`."""
        target = Target.of(labels)
        if name := target.node or labels.get("nodename"):
            self._by_address.setdefault(target.instance, name)
            if not _is_loopback(target.address):
                self._by_address.setdefault(target.address, name)

    def of(self, target: Target) -> str:
        """Return the node of a target: the first of its names, or the one that the fleet has."""
        address = target.address
        said = (
            target.node,
            self._by_address.get(target.instance) or self._by_address.get(address),
            "" if _CONTAINER.fullmatch(target.host) else target.host,
            "" if _is_number(address) else address,
            target.host,
        )
        names = [self._names.find(name) or name for name in said if name]
        known = (name for name in names if name in self.fleet)
        name = next(known, names[0] if names else address or "unknown")
        self._names.add(name)
        return name


def _is_number(address: str) -> bool:
    try:
        ipaddress.ip_address(address)
    except ValueError:
        return address == "localhost"
    return True


def _is_loopback(address: str) -> bool:
    return address in ("localhost", "::1") or address.startswith("127.")
