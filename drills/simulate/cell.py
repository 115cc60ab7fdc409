"""A cell: the part of the fleet that an episode needs, with its racks, rails, job and spares."""

from dataclasses import dataclass

from drills.simulate.options import Options
from outrider.model.fleet import Fleet, Job, Node

#: Fewest nodes in a cell: enough probers in other racks, and one silent node stays far below the
#: limits on simultaneous actions.
NODES_MIN = 24
#: Nodes in a cell for each victim: a rack of victims stays below a tenth of the fleet, at which
#: Outrider stops acting.
NODES_PER_VICTIM = 13
#: Fewest spares; there is one for each victim, because ETTR assumes that spares suffice.
SPARES_MIN = 2
NICS = 4
#: Racks behind one leaf switch of each rail.
RACKS_PER_POD = 4
JOB = "train"


@dataclass(frozen=True, slots=True)
class Cell:
    """`members` are the nodes of the job, in the fleet's order."""

    fleet: Fleet
    members: tuple[str, ...]
    spares: tuple[str, ...]
    gpus: int

    def ranks(self, node: str) -> range:
        """Return the node's ranks in the job's first attempt."""
        first = self.members.index(node) * self.gpus
        return range(first, first + self.gpus)


def node_name(index: int) -> str:
    """Return the name of the fleet's node number `index`, from 0."""
    return f"n{index:05d}"


def build_cell(
    options: Options, victims: tuple[int, ...], witnesses: tuple[str, ...], spares_max: int = 1_000
) -> Cell:
    """Build a cell around the victims.

    It has their racks, the racks behind the same switches, then the next ones of the fleet.
    """
    size = min(options.nodes, max(NODES_MIN, NODES_PER_VICTIM * len(victims)))
    chosen = dict.fromkeys(victims)
    racks = list(dict.fromkeys(victim // options.rack for victim in victims))
    pods = [
        rack // RACKS_PER_POD * RACKS_PER_POD + step
        for rack in racks
        for step in range(RACKS_PER_POD)
    ]
    total = (options.nodes + options.rack - 1) // options.rack
    first = racks[0] if racks else 0
    for rack in (*racks, *pods, *((first + step) % total for step in range(total))):
        if len(chosen) >= size:
            break
        for index in range(rack * options.rack, min((rack + 1) * options.rack, options.nodes)):
            if len(chosen) < size:
                chosen.setdefault(index)
    members = tuple(node_name(index) for index in sorted(chosen))
    nodes = [_node(index, options) for index in sorted(chosen)]
    spares = tuple(
        f"spare{number}" for number in range(min(spares_max, max(SPARES_MIN, len(victims))))
    )
    nodes += [
        Node(node=name, rack="spares", gpus=options.gpus_per_node, address=f"240.255.0.{i + 1}")
        for i, name in enumerate(spares)
    ]
    slots = tuple((name, gpu) for name in members for gpu in range(options.gpus_per_node))
    width = options.gpus_per_node
    count = len(members)
    groups = {
        "tp": tuple(tuple(range(node * width, (node + 1) * width)) for node in range(count)),
        "dp": tuple(tuple(gpu + node * width for node in range(count)) for gpu in range(width)),
    }
    job = Job(job=JOB, slots=slots, groups=groups)
    fleet = Fleet(nodes=tuple(nodes), jobs=(job,), witnesses=witnesses, spares=spares)
    return Cell(fleet, members, spares, options.gpus_per_node)


def _node(index: int, options: Options) -> Node:
    rack = index // options.rack
    pod = rack // RACKS_PER_POD
    return Node(
        node=node_name(index),
        rack=f"r{rack:04d}",
        gpus=options.gpus_per_node,
        nics={f"mlx5_{rail}": f"leaf{pod}-{rail}" for rail in range(NICS)},
        switch=f"mgmt{pod}",
        # Reserved, and never routed (RFC 1112); the ranges of RFC 5737 are too small.
        address=f"240.{index >> 16 & 255}.{index >> 8 & 255}.{index & 255}",
        pcis=tuple(pci_address(gpu) for gpu in range(options.gpus_per_node)),
        uuids=tuple(gpu_uuid(node_name(index), gpu) for gpu in range(options.gpus_per_node)),
    )


def pci_address(gpu: int) -> str:
    """Return the PCI address of a GPU."""
    return f"0000:{0x10 + 4 * gpu:02x}:00"


def gpu_uuid(node: str, gpu: int) -> str:
    """Return the UUID of a GPU."""
    return f"GPU-{node}-{gpu}"
