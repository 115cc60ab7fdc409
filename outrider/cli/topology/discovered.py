"""A site as discovered from one or several sources, and its `[fleet]` configuration as TOML."""

from dataclasses import dataclass, field
from typing import Any

import msgspec
lazy import tomli_w

from outrider.base.host_names import HostNames
from outrider.model.fleet import Cable, Fleet, Node


@dataclass
class DiscoveredSite:
    """Nodes with their switches, racks and other facts from all sources.

    Attributes:
        nodes: name -> what is known of the node.
        links: cables between switches, (lower, upper).
        notes: messages for the operator: contradictions, and what was left out.
    """

    nodes: dict[str, Node] = field(default_factory=dict)
    links: set[tuple[str, str]] = field(default_factory=set)
    notes: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._names = HostNames(self.nodes)

    def add_node(self, name: str, **facts: Any) -> None:
        """Add a node, or more facts about one; earlier facts take precedence.

        Args:
            facts: fields of `Node`; empty values are ignored.
        """
        node = self.nodes.get(name) or Node(node=name)
        self._names.add(name)
        changed = {}
        for key, value in facts.items():
            known = getattr(node, key)
            if not value or known == value:
                continue
            if isinstance(value, dict):
                changed[key] = {**value, **known}
            elif not known:
                changed[key] = value
            else:
                self.notes.append(
                    f"node {name}: {key} is {known!r} in one source and {value!r} in another; "
                    "the first is used"
                )
        self.nodes[name] = msgspec.structs.replace(node, **changed)

    def merge(self, other: DiscoveredSite) -> None:
        """Add the facts of another source; earlier facts take precedence."""
        other_names = HostNames(other.nodes)
        for name, node in other.nodes.items():
            same = self._names.find(name) or name
            if other_names.find(same) != name:  # that source has two hosts which it could be
                self.notes.append(
                    f"nodes {same} and {name} differ only in case or domain, and are kept apart: "
                    "one source has several such names"
                )
                same = name
            if same != name:
                self.notes.append(f"node {name} is taken for {same}: they differ in case or domain")
            facts = msgspec.structs.asdict(node)
            del facts["node"]
            self.add_node(same, **facts)
        self.links |= other.links
        self.notes += other.notes

    def to_fleet(self, base: Fleet | None = None) -> Fleet:
        """Return the fleet; the configuration `base` takes precedence."""
        base = base or Fleet()
        known = DiscoveredSite({node.node: node for node in base.nodes})
        known.merge(self)
        configured = {frozenset((link.lower, link.upper)) for link in base.links}
        links = [
            Cable(lower, upper)
            for lower, upper in sorted(self.links)
            if frozenset((lower, upper)) not in configured
        ]
        self.notes = list(dict.fromkeys(known.notes))
        nodes = tuple(known.nodes.values())
        return msgspec.structs.replace(base, nodes=nodes, links=(*base.links, *links))


def to_toml(fleet: Fleet) -> str:
    """Return the `[fleet]` part of a configuration file."""
    fields = msgspec.to_builtins(fleet)
    settings = {key: fields[key] for key in ("spares", "links", "rails") if fields.get(key)}
    # The library would write short entries as one inline array, to which nobody can append.
    entries = [
        tomli_w.dumps({"fleet": {key: entry}}).replace(f"[fleet.{key}]", f"[[fleet.{key}]]", 1)
        for key in ("nodes", "jobs")
        for entry in fields.get(key, ())
    ]
    return "\n".join([tomli_w.dumps({"fleet": settings}), *entries])
