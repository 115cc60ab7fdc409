"""Find the smallest shared component (switch, rack, feed, mount) that explains many failures.

The site is a graph (`outrider.model.topology_graph`).
Its leaves are nodes, their network ports, and their uses
of mounts; its inner vertices are what these share: leaf switch, rack, power feed, spine, rail,
mount. An inner vertex can be the cause if most parts below it fail and none of them works. (A
client that is still served, from a cache or by another server, does not clear a mount for which
most others wait.) Counting is one `bincount` over the rows of the failing parts.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

lazy import numpy as np
lazy import numpy.typing as npt

from detectors.core.cluster.topology import Part, Topology, Vertex
from outrider.model.topology_graph import SHARED

#: Causes searched for at once; each takes a pass over all failing parts. If there are more, the
#: mass-failure circuit breaker is responsible.
CAUSES_MAX = 32
#: Nodes that a cause must explain: with fewer it may be chance.
NODES_MIN = 3
#: Share of the parts below a cause that must fail: some ports are unused, some agents report late.
SHARE_MIN = 0.8
#: The same if every failing port is below the cause and nothing fails as a whole: a line card of a
#: switch may fail alone. A rail consists of many switches, so half of it must fail: three ports
#: with one device name in three racks are unrelated.
SHARE_OF_PORTS = {"switch": 0.25, "spine": 0.25, "rail": 0.5}
#: Share of all failing parts that may be elsewhere. A higher vertex must explain more than this in
#: addition to be preferred.
OUTSIDE_MAX = 0.1


@dataclass(frozen=True, slots=True)
class CommonCause:
    """A vertex that explains failing parts. `share` (0..1): how many parts below it fail."""

    level: str
    name: str
    parts: tuple[Part, ...]
    share: float


@dataclass(slots=True)
class _Table:
    """Failing parts of one kind.

    Attributes:
        above: shape (parts, width): indices of the vertices above each part.
        node: shape (parts,): index of each part's node.
        size, alive: shape (vertices,): number of all, and of working parts below each vertex.
    """

    parts: list[Part]
    vertices: list[Vertex]
    above: npt.NDArray[np.int32]
    node: npt.NDArray[np.int32]
    size: npt.NDArray[np.int64]
    alive: npt.NDArray[np.int64]


def common_causes(
    topology: Topology, failing: Iterable[Part], working: Iterable[Part] = ()
) -> list[CommonCause]:
    """Return the common causes of failing parts.

    Each part has at most one; parts without one fail by themselves. Nodes, ports and clients of
    mounts are treated separately: a switch that fails takes down ports, not nodes.

    Args:
        topology: what the parts share.
        failing: parts that fail now.
        working: parts known to work since the others began to fail; each rules out the vertices
            above it. For clients (`("client", node, where)`), `failing` and `working` must be
            complete: other clients of a mount are unknown.

    Returns:
        Causes of nodes, then of ports, then of clients; each in descending order of parts
        explained.
    """
    if not topology.row:
        return []
    dead, alive = set(failing), set(working)
    found: list[CommonCause] = []
    for kind in ("node", "port", "client"):
        parts = sorted(part for part in dead if part[0] == kind)
        if len(parts) >= NODES_MIN:
            table = _table(
                topology, kind, parts, sorted(part for part in alive - dead if part[0] == kind)
            )
            found += _causes(table, kind)
    return found


def _table(topology: Topology, kind: str, failing: list[Part], working: list[Part]) -> _Table:
    if kind == "client":
        return _client_table(topology, failing, working)
    known = [part for part in failing if part in topology.row]
    rows = topology.rows(known)
    alive = topology.count(topology.above_row[topology.rows(working)])
    return _Table(
        known,
        topology.vertices,
        topology.above_row[rows],
        topology.node[rows],
        topology.size[kind],
        alive,
    )


def _client_table(topology: Topology, failing: list[Part], working: list[Part]) -> _Table:
    """Return the table of clients: above each are its mount and the vertices above its node."""
    mounts = sorted({part[2] for part in failing})
    number = {name: index for index, name in enumerate(mounts)}
    none, width = len(topology.vertices), topology.above_row.shape[1]

    def rows(parts: list[Part]) -> npt.NDArray[np.int32]:
        above = np.full((len(parts), width + 1), none + len(mounts), dtype=np.int32)
        nodes = topology.rows(("node", part[1]) for part in parts)
        above[:, 1:] = topology.above_row[nodes]
        above[above == none] = none + len(mounts)
        above[:, 0] = [none + number.get(part[2], len(mounts)) for part in parts]
        return above

    def count(above: npt.NDArray[np.int32]) -> npt.NDArray[np.int64]:
        counted: npt.NDArray[np.int64] = np.bincount(
            above.ravel(), minlength=none + len(mounts) + 1
        )[: none + len(mounts)]
        return counted

    known = [part for part in failing if ("node", part[1]) in topology.row]
    others = [part for part in working if ("node", part[1]) in topology.row]
    above, alive = rows(known), count(rows(others))
    nodes = topology.rows(("node", part[1]) for part in known)
    vertices: list[Vertex] = [*topology.vertices, *(("mount", name) for name in mounts)]
    return _Table(known, vertices, above, topology.node[nodes], count(above) + alive, alive)


def _causes(table: _Table, kind: str) -> list[CommonCause]:
    left = np.arange(len(table.parts))
    found: list[CommonCause] = []
    while len(left) >= NODES_MIN and len(found) < CAUSES_MAX:
        best = _best(table, left, kind)
        if best is None:
            return found
        is_member = (table.above[left] == best).any(axis=1)
        parts = tuple(table.parts[index] for index in left[is_member])
        level, name = table.vertices[best]
        found.append(CommonCause(level, name, parts, len(parts) / int(table.size[best])))
        left = left[~is_member]
    return found


def _best(table: _Table, left: npt.NDArray[np.int64], kind: str) -> int | None:
    """Return the vertex that explains most of the remaining parts.

    Of several that explain about as many, that is the lowest and smallest one.
    """
    above, count = table.above[left], len(table.vertices)
    hit = np.bincount(above.ravel(), minlength=count + 1)[:count]
    pairs = np.unique(
        above.astype(np.int64) * (int(table.node.max(initial=0)) + 1) + table.node[left][:, None]
    )
    nodes = np.bincount(pairs // (int(table.node.max(initial=0)) + 1), minlength=count + 1)[:count]
    whole, partly = [], []
    for index in np.flatnonzero(nodes >= NODES_MIN):
        explained, size = int(hit[index]), int(table.size[index])
        outside = len(left) - explained
        clear = table.alive[index] and table.vertices[index][0] != "mount"
        if (
            explained >= SHARE_MIN * size
            and not clear
            and (outside <= OUTSIDE_MAX * explained or explained == size)
        ):
            whole.append((int(index), explained))
        elif (
            kind == "port"
            and not outside
            and explained >= SHARE_OF_PORTS.get(table.vertices[index][0], 2.0) * size
        ):
            partly.append((int(index), explained))
    fits = _without_equal_spines(whole or partly, above, table)
    if not fits:
        return None
    most = max(explained for _, explained in fits)
    near = [index for index, explained in fits if most - explained <= OUTSIDE_MAX * explained]
    return min(
        near,
        key=lambda index: (
            _level(table, index),
            -hit[index],
            table.size[index],
            table.vertices[index][1],
        ),
    )


def _without_equal_spines(
    fits: list[tuple[int, int]], above: npt.NDArray[np.int32], table: _Table
) -> list[tuple[int, int]]:
    """Leave out spines that explain exactly the same parts.

    If a leaf switch with four spines is dark, none of the four is the reason.
    """
    spines: dict[bytes, list[int]] = defaultdict(list)
    for index, _ in fits:
        if table.vertices[index][0] == "spine":
            spines[(above == index).any(axis=1).tobytes()].append(index)
    alike = {index for group in spines.values() if len(group) > 1 for index in group}
    return [fit for fit in fits if fit[0] not in alike]


def _level(table: _Table, index: int) -> int:
    return SHARED.index(table.vertices[index][0])


def most_reported(peer_errors: Iterable[tuple[str, str]]) -> str | None:
    """Return the node that clearly more transport errors involve than any other.

    It needs at least two peers, and twice as many as the next node.

    Args:
        peer_errors: pairs (node that reports an error, node at the other end). Both directions
            count: a node that reports errors with many different peers has a broken port itself.
    """
    reporters: dict[str, set[str]] = defaultdict(set)
    for reporter, peer in peer_errors:
        reporters[peer].add(reporter)
        reporters[reporter].add(peer)
    ranked = sorted(reporters.items(), key=lambda item: (-len(item[1]), item[0]))
    if not ranked or len(ranked[0][1]) < 2:
        return None
    if len(ranked) > 1 and len(ranked[0][1]) < 2 * len(ranked[1][1]):
        return None
    return ranked[0][0]
