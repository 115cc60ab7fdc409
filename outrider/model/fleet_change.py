"""The difference between two fleets, as journals and traces record it."""

from typing import Final

import msgspec

from outrider.model.fleet import Cable, Fleet, Node

#: Kind of a trace's line whose `data` is a `FleetChange`. It is no signal: no node may send it.
FLEET_CHANGE: Final = "fleet_change"


class FleetChange(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """What has changed in a fleet. Its jobs and witnesses never do.

    Attributes:
        nodes: those that have joined, or of which a fact has changed.
        removed: names of those that have left.
        spares, links, rails: all of them; None: as before.
    """

    nodes: tuple[Node, ...] = ()
    removed: tuple[str, ...] = ()
    spares: tuple[str, ...] | None = None
    links: tuple[Cable, ...] | None = None
    rails: dict[str, tuple[str, ...]] | None = None

    @classmethod
    def between(cls, old: Fleet, new: Fleet) -> FleetChange:
        """Return what turns `old` into `new`, apart from the order of the nodes."""
        # As tuples: nodes of a configuration and of a trace have different classes.
        facts = msgspec.structs.astuple
        left = {node.node: facts(node) for node in old.nodes}
        nodes = tuple(node for node in new.nodes if left.pop(node.node, None) != facts(node))
        return cls(
            nodes=nodes,
            removed=tuple(left),
            spares=None if new.spares == old.spares else new.spares,
            links=None if new.links == old.links else new.links,
            rails=None if new.rails == old.rails else new.rails,
        )

    def __bool__(self) -> bool:
        return self != FleetChange()

    def applied_to(self, fleet: Fleet) -> Fleet:
        """Return the changed fleet. Nodes keep their order, and new ones follow them."""
        nodes = {node.node: node for node in (*fleet.nodes, *self.nodes)}
        for name in self.removed:
            nodes.pop(name, None)
        spares = fleet.spares if self.spares is None else self.spares
        return msgspec.structs.replace(
            fleet,
            nodes=tuple(nodes.values()),
            spares=tuple(name for name in spares if name in nodes),
            links=fleet.links if self.links is None else self.links,
            rails=fleet.rails if self.rails is None else self.rails,
        )
