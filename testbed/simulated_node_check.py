"""Drive the core of `outrider check-nodes` with the answers of simulated nodes."""

import random
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from outrider.cli.check_nodes.criteria import Criteria
from outrider.cli.check_nodes.ports import PORTS_FACT, encode_ports
from outrider.cli.check_nodes.procedure import CheckStep, Procedure
from outrider.cli.check_nodes.records import (
    CheckVerdict,
    Describe,
    Inventory,
    Multiply,
    Reduce,
    Work,
    WorkOutcome,
)

FAULTS: Final = ("throttled-link", "dead-link", "hang", "slow-compute", "wrong-result", "frozen")
GPU_SPEED: Final = 600e12
LINK_SPEED: Final = 45e9
NVLINK_SPEED: Final = 370e9
#: Fixed costs make a NIC with half of its PCIe lanes slightly more than half as fast.
_LINK_SHARES: Final = {"throttled-link": 0.25, "narrow-pcie": 0.55}
#: Healthy parts differ by up to this share.
NOISE: Final = 0.05
_TIMED_OUT: Final = WorkOutcome(failure="no result within 60 s")


#: The two nodes of each pair, by its first node and its rail.
_Pairs = Mapping[tuple[str, int], Sequence[str]]


@dataclass
class CollidingFabric:
    """Leaf and spine switches for each rail, whose static routes make flows share links.

    Attributes:
        leaves: the leaf of each node.
        routes_by_destination: as InfiniBand does; otherwise by both ends, as ECMP does.
        other_load: how likely a flow of another job halves a pair's bandwidth.
    """

    leaves: Mapping[str, int]
    spines: int
    routes_by_destination: bool = False
    other_load: float = 0.0
    _routes: dict[tuple[int, str, str], int] = field(default_factory=dict)

    @classmethod
    def from_seed(cls, nodes: Sequence[str], seed: int) -> CollidingFabric:
        """Return a fabric that is oversubscribed by up to 4:1, and may be cabled in any order."""
        rng = random.Random(seed)  # noqa: S311
        size = rng.choice((8, 16, 32))
        order = rng.choice((nodes, rng.sample(nodes, len(nodes))))
        return cls(
            {node: index // size for index, node in enumerate(order)},
            size // rng.choice((1, 1, 2, 4)),
            rng.random() < 0.5,
            rng.choice((0, 0, 0.05, 0.2)),
        )

    def shares(self, pairs: _Pairs, rng: random.Random) -> dict[tuple[str, int], float]:
        """Return the share of its bandwidth that each pair gets while all of them run."""
        paths: dict[tuple[str, int], list[tuple[str, int, int, int]]] = {key: [] for key in pairs}
        for (host, rail), pair in pairs.items():
            for source, target in (pair, pair[::-1]):
                if self.leaves[source] != self.leaves[target]:
                    route = (rail, "" if self.routes_by_destination else source, target)
                    spine = self._routes.setdefault(route, rng.randrange(self.spines))
                    paths[host, rail].append(("up", rail, self.leaves[source], spine))
                    paths[host, rail].append(("down", rail, self.leaves[target], spine))
        flows = Counter(link for path in paths.values() for link in path)
        return {
            key: 1 / max(1 + (rng.random() < self.other_load), 1, *(flows[link] for link in path))
            for key, path in paths.items()
        }


@dataclass
class SimulatedNodes:
    """Nodes whose faults, except those of the whole node, are on their last GPU and its rail.

    Attributes:
        inventories: of the nodes that differ from the others.
        pair_fault: returns the outcome of a pair for which the network is at fault.
        port_gbps: the rate of the port that each GPU has; 0: the nodes have no RDMA ports.
        steps: those of the last check.
    """

    nodes: Sequence[str]
    faults: Mapping[str, str] = field(default_factory=dict)
    gpus: int = 2
    seed: int = 0
    inventories: Mapping[str, Inventory] = field(default_factory=dict)
    pair_fault: Callable[[str, str], WorkOutcome | None] = lambda _first, _second: None
    port_gbps: float = 400
    fabric: CollidingFabric | None = None
    steps: list[CheckStep] = field(default_factory=list)

    def check(self, criteria: Criteria | None = None, absent: Sequence[str] = ()) -> CheckVerdict:
        """Return the verdict of a check."""
        rng = random.Random(self.seed)  # noqa: S311
        procedure = Procedure(self.nodes, absent, criteria or Criteria()).steps()
        self.steps = [next(procedure)]
        try:
            while True:
                self.steps.append(procedure.send(self._answers(self.steps[-1], rng)))
        except StopIteration as end:
            verdict: CheckVerdict = end.value
        return verdict

    def usual_inventory(self) -> Inventory:
        """Return that of the nodes that are not in `inventories`."""
        ports = encode_ports([self.port_gbps] * self.gpus if self.port_gbps else [])
        return Inventory(("H100",) * self.gpus, {"driver": "580.65", PORTS_FACT: ports})

    def _answers(self, step: CheckStep, rng: random.Random) -> dict[str, list[WorkOutcome]]:
        groups: dict[tuple[str, int], list[str]] = {}
        for node, pieces in step.work.items():
            for work in pieces:
                if isinstance(work, Reduce):
                    groups.setdefault((work.host or node, work.port_index), []).append(node)
        is_paired = step.title.endswith("pairs")
        shares = self.fabric.shares(groups, rng) if self.fabric and is_paired else {}

        def outcome(node: str, work: Work) -> WorkOutcome:
            if isinstance(work, Describe):
                return WorkOutcome(inventory=self.inventories.get(node, self.usual_inventory()))
            share = rng.uniform(1 - NOISE, 1)
            if isinstance(work, Multiply):
                fault = self.faults.get(node) if work.gpu == self.gpus - 1 else None
                if fault == "wrong-result":
                    return WorkOutcome(failure="wrong result")
                return WorkOutcome(GPU_SPEED * share * (0.5 if fault == "slow-compute" else 1))
            if not work.host:
                return WorkOutcome(NVLINK_SPEED * share, transports=("P2P",))
            key = (work.host, work.port_index)
            return self._pair(work, groups[key], share, shares.get(key, 1))

        return {
            node: [outcome(node, work) for work in pieces]
            for node, pieces in step.work.items()
            if self.faults.get(node) != "frozen" or not isinstance(pieces[0], Reduce)
        }

    def _pair(
        self, work: Reduce, pair: Sequence[str], share: float, path_share: float
    ) -> WorkOutcome:
        faults = {self.faults.get(node) for node in pair}
        if faults & {"hang", "frozen"}:
            return _TIMED_OUT
        if work.over_nvlink:
            share /= 4 if "slow-nvlink" in faults else 1
            return WorkOutcome(NVLINK_SPEED * share, transports=("P2P/MNNVL",))
        if work.gpu == self.gpus - 1:
            if "dead-link" in faults:
                return _TIMED_OUT
            path_share = min(path_share, *(_LINK_SHARES.get(fault or "", 1) for fault in faults))
        speed = LINK_SPEED * share * path_share
        return self.pair_fault(*pair) or WorkOutcome(speed, transports=("NET/IB/GDRDMA",))
