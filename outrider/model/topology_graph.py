"""The site as a directed graph in which every part points to what it depends on.

    port   -> its node, its leaf switch, its rail
    node   -> its rack, its power feed, its management switch, the mounts it uses
    switch -> the switches above it (kind "spine", however many tiers there are)

A GPU is an attribute of its node, because nothing depends on it. Jobs, ranks and groups come and go
with `job` signals; the detector keeps them. When a part fails, everything that points to it fails
too.

networkx is imported when a graph is built, so that an agent, the SDK and light commands do not load
it (20 MB, 0.2 s).
"""

from collections import defaultdict
from collections.abc import Iterator

lazy import networkx as nx

from outrider.base.errors import InputError, OutriderError
from outrider.model.fleet import Fleet, Node

#: ("node", name), ("port", node, nic), or (kind, name) of what is shared.
Vertex = tuple[str, ...]
#: Kinds of shared parts, from the lowest up.
SHARED = ("mount", "switch", "rack", "power", "spine", "rail")
#: Fabrics have two to four tiers of switches.
TIERS_MAX = 100


def site_graph(fleet: Fleet) -> nx.DiGraph[Vertex]:
    """Build the graph of a site.

    It has no cycle: a cable points from the tier nearer to the nodes to the farther one. Vertices
    have the attribute `kind`; nodes also what is known of them (`gpus`, `address`, `pcis`, `uuids`,
    `spare`), switches their `tier` (0: nodes are connected to it).

    Raises:
        InputError: the switches have too many tiers.
        OutriderError: networkx is not installed.
    """
    graph = _empty_graph()
    spares = set(fleet.spares)
    rails = Rails(fleet)
    for node in fleet.nodes:
        here = ("node", node.node)
        graph.add_node(
            here, kind="node", **_facts(node), **({"spare": True} if node.node in spares else {})
        )
        for vertex in _above_node(node):
            graph.add_edge(here, vertex)
        for nic, leaf in node.nics.items():
            port = ("port", node.node, nic)
            graph.add_edge(port, here)
            if leaf:
                graph.add_edge(port, ("switch", leaf))
            if (rail := rails.of(nic, leaf)) is not None:
                graph.add_edge(port, ("rail", rail))
    for (lower, tier), (upper, above) in _cables(fleet):
        graph.add_edge(_switch(lower, tier), _switch(upper, above))
        graph.nodes[_switch(lower, tier)]["tier"] = tier
        graph.nodes[_switch(upper, above)]["tier"] = above
    for vertex, facts in graph.nodes(data=True):
        facts.setdefault("kind", vertex[0])
        if vertex[0] == "switch":
            facts.setdefault("tier", 0)
    return graph


class Rails:
    """Assigns ports to rails.

    A site may name its rails (`[fleet] rails`: rail -> devices or leaf switches). Otherwise, where
    every device of a node is connected to a different leaf, devices with the same name form a rail,
    as such fabrics are cabled. Ports of one device name that all share one leaf are not a rail: the
    leaf is enough.
    """

    def __init__(self, fleet: Fleet) -> None:
        self._named = {member: rail for rail, members in fleet.rails.items() for member in members}
        leaves: dict[str, set[str]] = defaultdict(set)
        for node in () if self._named else fleet.nodes:
            if len(node.nics) > 1 and len(set(node.nics.values())) == len(node.nics):
                for nic, leaf in node.nics.items():
                    leaves[nic].add(leaf)
        self._derived = {nic for nic, of_nic in leaves.items() if len(of_nic) > 1}

    def of(self, nic: str, leaf: str) -> str | None:
        """Return the rail of a port, or None."""
        named = self._named.get(leaf) or self._named.get(nic)
        return named or (nic if nic in self._derived else None)


def shared_parts(graph: nx.DiGraph[Vertex]) -> Iterator[tuple[Vertex, tuple[Vertex, ...]]]:
    """Yield every node and port with the shared parts that it depends on, by kind and name.

    A port depends on its node's rack and power feed, but not on its management switch, which
    explains no failed port. Mounts are left out: their failure is a fault of storage, not of the
    node.
    """
    found_above: dict[Vertex, tuple[Vertex, ...]] = {}

    def above(vertex: Vertex) -> tuple[Vertex, ...]:
        if vertex not in found_above:
            found = {vertex}
            for upper in graph.successors(vertex):
                found.update(above(upper))
            found_above[vertex] = tuple(found)
        return found_above[vertex]

    for vertex in graph:
        if vertex[0] not in ("node", "port"):
            continue
        shared: set[Vertex] = set()
        for upper in graph.successors(vertex):
            if upper[0] == "node":
                shared.update(
                    vertex for vertex in graph.successors(upper) if vertex[0] in ("rack", "power")
                )
            elif upper[0] != "mount":
                shared.update(above(upper))
        yield vertex, tuple(sorted(shared, key=lambda vertex: (SHARED.index(vertex[0]), vertex)))


def _empty_graph() -> nx.DiGraph[Vertex]:
    try:
        import networkx as nx
    except ImportError as error:
        raise OutriderError(f"the graph of the site needs networkx: {error}") from None

    class PlainEdgeGraph(nx.DiGraph):  # type: ignore[misc]
        """A graph whose edges share one empty dictionary of attributes.

        At 100,000 ports this saves a third of the memory.
        """

        _no_attributes: dict[str, object] = {}  # noqa: RUF012 - never changed

        def _attributes(self) -> dict[str, object]:
            return self._no_attributes

        edge_attr_dict_factory = property(lambda self: self._attributes)

    return PlainEdgeGraph()


def _facts(node: Node) -> dict[str, object]:
    facts = {"gpus": node.gpus, "address": node.address, "pcis": node.pcis, "uuids": node.uuids}
    return {name: value for name, value in facts.items() if value}


def _above_node(node: Node) -> Iterator[Vertex]:
    if node.rack:
        yield "rack", node.rack
    if node.power:
        yield "power", node.power
    if node.switch:
        yield "switch", node.switch
    for path, server in node.mounts.items():
        yield "mount", server or path


def _switch(name: str, tier: int) -> Vertex:
    return ("spine" if tier else "switch", name)


def _cables(fleet: Fleet) -> Iterator[tuple[tuple[str, int], tuple[str, int]]]:
    """Yield cables between switches as ((lower, its tier), (upper, its tier)).

    Cables within one tier are left out, and switches without a path to any node's switch: they
    explain no failure.
    """
    tiers = {leaf: 0 for node in fleet.nodes for leaf in (*node.nics.values(), node.switch) if leaf}
    neighbours: dict[str, set[str]] = defaultdict(set)
    for cable in fleet.links:
        if cable.lower != cable.upper:
            neighbours[cable.lower].add(cable.upper)
            neighbours[cable.upper].add(cable.lower)
    frontier = sorted(tiers)
    tier = 0
    while frontier:
        tier += 1
        if tier > TIERS_MAX:
            raise InputError(f"switch {frontier[0]!r} is above the limit of {TIERS_MAX} tiers")
        above = {other for name in frontier for other in neighbours[name] if other not in tiers}
        frontier = sorted(above)
        tiers.update(dict.fromkeys(frontier, tier))
    for name in sorted(neighbours):
        for other in sorted(neighbours[name]) if name in tiers else ():
            if tiers[other] == tiers[name] + 1:
                yield (name, tiers[name]), (other, tiers[other])
