"""Sort nodes into the groups within which they are paired and compared. No I/O."""

import statistics
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from outrider.cli.check_nodes.criteria import Criteria
from outrider.cli.check_nodes.link_evidence import LinkStandard
from outrider.cli.check_nodes.ports import RatedSpeed, rated_speed
from outrider.cli.check_nodes.rail import Rail
from outrider.cli.check_nodes.records import Inventory
from outrider.model.fleet import leaf_of


class RailGroup(NamedTuple):
    """A rail with its nodes.

    Attributes:
        gpus: the GPU that each node uses.
        number: among the rails of these nodes.
    """

    rail: Rail
    gpus: Mapping[str, int]
    number: int
    nic: str = ""
    over_nvlink: bool = False


def network_rails(inventories: Mapping[str, Inventory], criteria: Criteria) -> Iterator[RailGroup]:
    """Yield the rails of each type of GPU. The only node of a type joins the largest group."""
    by_type: dict[str, list[str]] = defaultdict(list)
    for node, inventory in inventories.items():
        by_type[inventory.gpus[0]].append(node)
    unlike = [nodes[0] for nodes in by_type.values() if len(nodes) == 1]
    groups = [nodes for nodes in by_type.values() if len(nodes) > 1] or [[]]
    max(groups, key=len).extend(unlike)
    for nodes in filter(None, groups):
        counts = {node: len(inventories[node].gpus) for node in nodes}
        nics = criteria.nics or ("",) * statistics.median_high(counts.values())
        for number, nic in enumerate(nics):
            switches = {
                name: switch
                for name, node in criteria.topology.items()
                if (switch := node.nics.get(nic) or leaf_of(node))
            }
            rated = {node: rated_speed(inventories[node], nic, len(nics)) for node in nodes}
            standard = LinkStandard(
                peer_share_min=criteria.link_share_min,
                port_share_min=criteria.port_share_min,
                rated={node: speed for node, speed in rated.items() if speed},
                unlike=frozenset(unlike),
            )
            rail = Rail(nic or f"the rail of GPU {number}", switches, standard)
            gpus = {node: number * count // len(nics) for node, count in counts.items()}
            yield RailGroup(rail, gpus, number, nic)


def nvlink_rails(inventories: Mapping[str, Inventory], criteria: Criteria) -> Iterator[RailGroup]:
    """Yield a rail for each GPU of each NVLink domain that has several nodes."""
    domains: dict[str, dict[str, Inventory]] = defaultdict(dict)
    for node, inventory in inventories.items():
        if inventory.nvlink_domain:
            domains[inventory.nvlink_domain][node] = inventory
    for members in domains.values():
        speeds = {node: inventory.nvlink_speed for node, inventory in members.items()}
        standard = LinkStandard(
            peer_share_min=criteria.link_share_min,
            port_share_min=criteria.nvlink_share_min,
            rated={node: RatedSpeed(speed, speed) for node, speed in speeds.items() if speed},
        )
        for gpu in range(max(len(inventory.gpus) for inventory in members.values())):
            gpus = {node: gpu for node, own in members.items() if gpu < len(own.gpus)}
            if len(gpus) > 1:
                rail = Rail(f"the NVLinks of GPU {gpu}", {}, standard)
                yield RailGroup(rail, gpus, gpu, over_nvlink=True)
