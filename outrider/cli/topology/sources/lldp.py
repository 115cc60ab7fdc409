"""Read `lldpctl -f json` (or `json0`): the neighbours of one node's Ethernet ports.

The file is named after the node (`n7.json`). A port's neighbour is its leaf switch; a neighbour on
the management network (eth0, eno1, idrac and the like) is the node's `switch`. Devices have their
Linux names; where the agent watches RDMA devices (`mlx5_0`), rename them as `ibdev2netdev` shows.

Source: lldpd, lldpcli(8) and its tests of the JSON formats.
"""

import re
from pathlib import PurePath
from typing import Any

from outrider.base.errors import InputError
from outrider.base.json_types import JsonObject
from outrider.cli.topology.discovered import DiscoveredSite

#: Ports of the main board and of the service processor: the network that heartbeats use.
MANAGEMENT = re.compile(r"(eth|eno|em|idrac|ilo|bmc|mgmt)\d*(s\d+)?")


def read(content: Any, file: str) -> DiscoveredSite:
    """Read one node's neighbours; the file's name is the node's."""
    lldp = _unwrap(content.get("lldp")) if isinstance(content, dict) else None
    if not isinstance(lldp, dict):
        raise InputError("must be an object with the key `lldp`", file=file, key="lldp")
    site = DiscoveredSite()
    node = re.sub(r"(?i)\.json$", "", PurePath(file).name)
    nics = {}
    management = None
    for name, facts in _interfaces(lldp.get("interface"), file):
        switch = _neighbour(facts)
        if switch is None:
            site.notes.append(f"node {node}: the neighbour of {name} has no name or id: left out")
        elif MANAGEMENT.fullmatch(name):
            management = management or switch
        else:
            nics[name] = switch
    site.add_node(node, nics=nics, switch=management)
    return site


def _interfaces(content: Any, file: str) -> list[tuple[str, JsonObject]]:
    """Return (name, facts) of each port.

    `json` writes one port as an object and several as a list; `json0` always writes a list.
    """
    entries = content if isinstance(content, list) else [content] if content else []
    interfaces = []
    for index, entry in enumerate(entries):
        if not isinstance(entry, dict):
            raise InputError("must be an object", file=file, key=f"lldp.interface[{index}]")
        named = isinstance(entry.get("name"), str)
        for name, facts in [(entry["name"], entry)] if named else entry.items():
            if not isinstance(facts, dict):
                raise InputError("must be an object", file=file, key=f"lldp.interface.{name}")
            interfaces.append((name, facts))
    return interfaces


def _neighbour(facts: JsonObject) -> str | None:
    """Return the system name of a port's neighbour, or else the id of its chassis."""
    chassis = _unwrap(facts.get("chassis"))
    if not isinstance(chassis, dict):
        return None
    if isinstance(chassis.get("name"), list):
        inside = _unwrap(chassis["name"])
        return str(inside["value"]) if isinstance(inside, dict) and inside.get("value") else None
    names: list[str] = [
        name for name, inside in chassis.items() if isinstance(inside, dict) and "id" in inside
    ]
    if names:
        return names[0]
    number = _unwrap(chassis.get("id"))
    return str(number["value"]) if isinstance(number, dict) and number.get("value") else None


def _unwrap(value: Any) -> Any:
    """Return the object that `json0` wraps in a list."""
    return value[0] if isinstance(value, list) and value else value
