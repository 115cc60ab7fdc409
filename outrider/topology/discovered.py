"""A site as discovered from one or several sources, and its `[fleet]` configuration as TOML."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import msgspec

from outrider.fleet import Cable, Fleet, Node
from outrider.host_names import HostNames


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
    return "\n".join(_lines(fleet)) + "\n"


def _lines(fleet: Fleet) -> Iterator[str]:
    yield "[fleet]"
    if fleet.spares:
        yield f"spares = {_value(list(fleet.spares))}"
    if fleet.links:
        yield "links = ["
        yield from (f"  {_value(msgspec.to_builtins(link))}," for link in fleet.links)
        yield "]"
    if fleet.rails:
        yield f"rails = {_value(msgspec.to_builtins(fleet.rails))}"
    for node in fleet.nodes:
        yield ""
        yield "[[fleet.nodes]]"
        for key, value in msgspec.to_builtins(node).items():
            yield f"{key} = {_value(value)}"
    for job in fleet.jobs:
        yield ""
        yield "[[fleet.jobs]]"
        for key, value in msgspec.to_builtins(job).items():
            yield f"{key} = {_value(value)}"


def _value(value: Any) -> str:
    """Return a value as TOML. Its basic strings are JSON strings with DEL escaped too."""
    match value:
        case bool():
            return "true" if value else "false"
        case int() | float():
            return str(value)
        case str():
            return msgspec.json.encode(value).decode().replace("\x7f", "\\u007F")
        case dict():
            pairs = ", ".join(f"{_value(str(key))} = {_value(item)}" for key, item in value.items())
            return f"{{ {pairs} }}" if pairs else "{}"
        case _:
            return f"[{', '.join(_value(item) for item in value)}]"
