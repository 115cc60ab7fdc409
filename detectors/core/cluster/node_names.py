"""Find the node that a name or an address in an error message means."""

import re
from typing import Any

from outrider.model.fleet import Fleet

_ADDRESS = re.compile(r"\d{1,3}(?:\.\d{1,3}){3}|[0-9a-fA-F]*:[0-9a-fA-F:]+:[0-9a-fA-F:]*")


class NodeNames:
    """Names and addresses of a fleet's nodes."""

    def __init__(self, fleet: Fleet) -> None:
        self._nodes = frozenset(node.node for node in fleet.nodes)
        self._by_address = {node.address: node.node for node in fleet.nodes if node.address}

    def node_at(self, text: Any) -> str | None:
        """Return the node with this name or address, with or without a port; None if unknown."""
        if text is None:
            return None
        name = str(text)
        if name in self._nodes:
            return name
        if name in self._by_address:
            return self._by_address[name]
        for part in _ADDRESS.findall(name):
            if part in self._by_address:
                return self._by_address[part]
        head = re.split(r"[<:\[\]/\s]", name.strip("[]<> "), maxsplit=1)[0]
        return head if head in self._nodes else None
