"""Section `[fleet]`: nodes, switches, and jobs that are known in advance."""

import re
from collections import Counter
from typing import Final

import msgspec

from outrider.base.json_types import JsonObject
from outrider.model.fleet import Cable, Fleet, Job, Node, name_cable_ends

#: A node's name becomes an argument of commands and part of URLs and paths.
_NAME: Final = re.compile(r"\w[^\s/\\\x00-\x1f\x7f]*")


class NodeEntry(Node, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A node, spare or not."""


class FleetSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Nodes and the network between them. `topology.md` shows how to discover them.

    ```toml
    [fleet]
    spares = ["n2"]
    links = [{ from = "leaf-1", to = "spine-1" }]

    [[fleet.nodes]]
    node = "n1"
    address = "10.0.9.1"
    rack = "r1"
    gpus = 8
    nics = { mlx5_0 = "leaf-1" }

    [[fleet.nodes]]
    node = "n2"
    ```
    """

    #: All nodes, spares included. Heartbeats of other nodes are ignored.
    nodes: tuple[NodeEntry, ...] = ()
    #: Names of nodes that replace failed ones.
    spares: tuple[str, ...] = ()
    #: Jobs that are known in advance. Usually empty: agents and launchers report running jobs.
    jobs: tuple[Job, ...] = ()
    #: Cables between switches: `{ from = "leaf-1", to = "spine-1" }`.
    links: tuple[JsonObject, ...] = ()
    #: Rails of the network, each with its network devices or its leaf switches:
    #: `{ blue = ["mlx5_0"] }`. Empty: derived from `nics`.
    rails: dict[str, tuple[str, ...]] = {}

    def __post_init__(self) -> None:
        count = Counter(node.node for node in self.nodes)
        if duplicates := sorted(name for name, number in count.items() if number > 1):
            raise ValueError(f"nodes named twice: {', '.join(duplicates)}")
        if invalid := sorted(name for name in count if not _NAME.fullmatch(name)):
            names = ", ".join(map(repr, invalid))
            raise ValueError(
                f"invalid node names: {names}; "
                "a name starts with a letter or digit and has no spaces or slashes"
            )
        if unknown := sorted(set(self.spares) - set(count)):
            raise ValueError(f"spares that are not in nodes: {', '.join(unknown)}")

        for index, link in enumerate(self.links):
            cable = name_cable_ends(link)
            if cable is None:
                raise ValueError(f"links[{index}] must name two switches: from and to")
            if unknown_keys := sorted(cable.keys() - {"from", "to"}):
                raise ValueError(
                    f"links[{index}].{unknown_keys[0]}: unknown key; a link has only from and to"
                )

    def fleet(self, witnesses: tuple[str, ...]) -> Fleet:
        """Return the fleet as the detector's core takes it."""
        return Fleet(
            nodes=self.nodes,
            jobs=self.jobs,
            spares=self.spares,
            links=tuple(msgspec.convert(name_cable_ends(link), Cable) for link in self.links),
            rails=self.rails,
            witnesses=witnesses,
        )
