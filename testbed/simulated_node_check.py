"""Drive the core of `outrider check-nodes` with the answers of simulated nodes."""

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from outrider.check_nodes.procedure import CheckStep, Criteria, Procedure
from outrider.check_nodes.records import (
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
#: Healthy parts differ by up to this share.
NOISE: Final = 0.05
_TIMED_OUT: Final = WorkOutcome(failure="no result within 60 s")


@dataclass
class SimulatedNodes:
    """Nodes whose faults, except `hang` and `frozen`, are on their last GPU and its rail.

    Attributes:
        inventories: of the nodes that differ from the others.
        pair_fault: returns the outcome of a pair for which the network is at fault.
        steps: those of the last check.
    """

    nodes: Sequence[str]
    faults: Mapping[str, str] = field(default_factory=dict)
    gpus: int = 2
    seed: int = 0
    inventories: Mapping[str, Inventory] = field(default_factory=dict)
    pair_fault: Callable[[str, str], WorkOutcome | None] = lambda _first, _second: None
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

    def _answers(self, step: CheckStep, rng: random.Random) -> dict[str, list[WorkOutcome]]:
        groups: dict[tuple[str, int], list[str]] = {}
        for node, pieces in step.work.items():
            for work in pieces:
                if isinstance(work, Reduce):
                    groups.setdefault((work.host or node, work.port_index), []).append(node)

        def outcome(node: str, work: Work) -> WorkOutcome:
            if isinstance(work, Describe):
                usual = Inventory(("H100",) * self.gpus, {"driver": "580.65"})
                return WorkOutcome(inventory=self.inventories.get(node, usual))
            share = rng.uniform(1 - NOISE, 1)
            if isinstance(work, Multiply):
                fault = self.faults.get(node) if work.gpu == self.gpus - 1 else None
                if fault == "wrong-result":
                    return WorkOutcome(failure="wrong result")
                return WorkOutcome(GPU_SPEED * share * (0.5 if fault == "slow-compute" else 1))
            return self._reduce(work, groups[work.host or node, work.port_index], share)

        return {
            node: [outcome(node, work) for work in pieces]
            for node, pieces in step.work.items()
            if self.faults.get(node) != "frozen" or not isinstance(pieces[0], Reduce)
        }

    def _reduce(self, work: Reduce, group: Sequence[str], share: float) -> WorkOutcome:
        faults = {self.faults.get(node) for node in group}
        if work.host and (faults & {"hang", "frozen"}):
            return _TIMED_OUT
        if work.host and work.gpu == self.gpus - 1:
            if "dead-link" in faults:
                return _TIMED_OUT
            if "throttled-link" in faults:
                return WorkOutcome(LINK_SPEED * share / 4)
        return (self.pair_fault(*group) if work.host else None) or WorkOutcome(LINK_SPEED * share)
