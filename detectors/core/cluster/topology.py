"""Topology of a site as arrays: which racks, switches, feeds and rails each part depends on.

The arrays are derived from the site's graph, which is dropped afterwards. With 12,500 nodes of
eight ports each, the graph takes some hundred MiB for some seconds, and the arrays 30 MiB.
"""

from collections.abc import Iterable

lazy import numpy as np
lazy import numpy.typing as npt

from outrider.model.fleet import Fleet
from outrider.model.topology_graph import shared_parts, site_graph

#: ("node", name), ("port", node, nic), or ("client", node, where) for a node's use of a mount or
#: server.
Part = tuple[str, ...]
#: Something that parts share: (level, name), such as ("rack", "r7").
Vertex = tuple[str, str]
#: Sites whose arrays are cached: the engines of one process (three in a replay) share one site.
_KEPT_MAX = 2


class Topology:
    """Vertices above every part, and the number of parts below each vertex.

    Nodes of which nothing else is known (in a log) share nothing: then `row` is empty, there are no
    arrays, and networkx and numpy are not imported.

    Args:
        fleet: nodes with their racks, feeds, switches, cables and rails.
    """

    def __init__(self, fleet: Fleet) -> None:
        #: All vertices; the other arrays refer to them by index.
        self.vertices: list[Vertex] = []
        self.row: dict[Part, int] = {}
        #: Vertex -> the nodes below it, by their index in the fleet.
        self.members: dict[Vertex, list[int]] = {}
        is_known = any(
            node.rack or node.power or node.switch or node.nics or node.mounts
            for node in fleet.nodes
        )
        if not is_known:
            return
        ways = list(shared_parts(site_graph(fleet)))
        self.vertices = sorted({(vertex[0], vertex[1]) for _, way in ways for vertex in way})
        number = {vertex: index for index, vertex in enumerate(self.vertices)}
        self.row = {part: row for row, (part, _) in enumerate(ways)}
        names = {name: index for index, name in enumerate(sorted({part[1] for part, _ in ways}))}
        #: Shape (rows,), int32: index of the node of each part.
        self.node = np.fromiter(
            (names[part[1]] for part, _ in ways), dtype=np.int32, count=len(ways)
        )
        width = max((len(way) for _, way in ways), default=0)
        #: Shape (rows, width), int32: vertices above each part, lowest level first, padded with
        #: `len(vertices)`.
        self.above_row: npt.NDArray[np.int32] = np.full(
            (len(ways), width), len(self.vertices), dtype=np.int32
        )
        for row, (_, way) in enumerate(ways):
            self.above_row[row, : len(way)] = [number[vertex[0], vertex[1]] for vertex in way]
        kinds = np.fromiter((part[0] == "port" for part, _ in ways), dtype=bool, count=len(ways))
        #: Kind of part -> shape (vertices,), int64: number of such parts below each vertex.
        self.size = {
            "node": self.count(self.above_row[~kinds]),
            "port": self.count(self.above_row[kinds]),
        }
        for index, node in enumerate(fleet.nodes):
            for vertex in self.above(("node", node.node)):
                self.members.setdefault(vertex, []).append(index)

    def above(self, part: Part) -> tuple[Vertex, ...]:
        """Return the vertices above a part, lowest level first; none if the part is unknown."""
        row = self.row.get(part)
        if row is None:
            return ()
        return tuple(
            self.vertices[index] for index in self.above_row[row] if index < len(self.vertices)
        )

    def count(self, above: npt.NDArray[np.int32]) -> npt.NDArray[np.int64]:
        """Return the number of rows below each vertex; shape (vertices,), int64."""
        counted: npt.NDArray[np.int64] = np.bincount(
            above.ravel(), minlength=len(self.vertices) + 1
        )[: len(self.vertices)]
        return counted

    def rows(self, parts: Iterable[Part]) -> npt.NDArray[np.int32]:
        """Return the rows of the parts that are known; shape (n,), int32."""
        return np.array(
            [row for part in parts if (row := self.row.get(part)) is not None], dtype=np.int32
        )


def topology_of(fleet: Fleet) -> Topology:
    """Return the topology of a fleet, cached for all engines of a process that share the object."""
    for known, topology in _kept:
        if known is fleet:
            return topology
    topology = Topology(fleet)
    _kept.append((fleet, topology))
    del _kept[:-_KEPT_MAX]
    return topology


#: Cache of `topology_of`, newest last.
_kept: list[tuple[Fleet, Topology]] = []
