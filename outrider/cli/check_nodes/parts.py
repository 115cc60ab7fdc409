"""Judge the speeds of GPUs, and of the links within nodes. No I/O."""

import statistics
from collections import defaultdict
from collections.abc import Iterator, Mapping, Set
from typing import Final, NamedTuple

from outrider.cli.check_nodes.records import CheckFinding, SpeedSummary, Test, WorkOutcome
from outrider.cli.check_nodes.speeds import PartSpeed, summarize

#: How often a part must have been slow before its node is named.
MEASUREMENTS: Final = 4


class CheckedPart(NamedTuple):
    """A GPU, or with `gpu` None the links between a node's GPUs. Peers have the same `model`."""

    node: str
    gpu: int | None
    model: str
    port_speed: float | None = None

    @property
    def title(self) -> str:
        """The name of the part's test."""
        if self.gpu is None:
            return "all-reduce within the node"
        return f"matrix product on GPU {self.gpu}"


class SlowParts:
    """Finds the parts whose best speed is below a share of their model's median, or of their ports.

    Other load only ever slows a test down, so a node with a slow part repeats it.
    """

    def __init__(self, test: Test, peer_share_min: float, port_share_min: float = 0.0) -> None:
        self._test = test
        self._peer_share_min = peer_share_min
        self._port_share_min = port_share_min
        self._best: dict[CheckedPart, WorkOutcome] = {}
        self._rounds = 0

    def due(self, nodes: Set[str]) -> Set[str]:
        """Return which of the nodes run the test in the next round."""
        if not self._rounds:
            return nodes
        if self._rounds >= MEASUREMENTS:
            return set()
        return {node for finding in self.findings(nodes) for node in finding.nodes}

    def add_round(self, outcomes: Mapping[CheckedPart, WorkOutcome]) -> None:
        """Record the tests of a round that gave a speed."""
        self._rounds += 1
        for part, outcome in outcomes.items():
            if outcome.speed >= self._best.get(part, outcome).speed:
                self._best[part] = outcome

    def findings(self, nodes: Set[str]) -> Iterator[CheckFinding]:
        """Yield the slow parts of these nodes. A shortfall that most parts have blames none."""
        for parts in self._by_model().values():
            below_ports = {
                part: own
                for part, own in parts.items()
                if part.node in nodes
                and own.outcome.speed < self._port_share_min * (own.port_speed or 0)
            }
            if 2 * len(below_ports) > len(parts):
                part, own = next(iter(below_ports.items()))
                yield CheckFinding(
                    culprit="undecided",
                    cluster_wide=len(parts) > 1,
                    nodes=tuple(part.node for part in below_ports),
                    test=self._test,
                    reason=f"{part.title}: {own._replace(peer_speed=None).as_text(self._test)}",
                    speed=own.outcome.speed,
                    port_speed=own.port_speed,
                )
                continue
            for part, own in parts.items():
                is_slow = own.outcome.speed < self._peer_share_min * (own.peer_speed or 0)
                if part in below_ports or (is_slow and part.node in nodes):
                    yield CheckFinding(
                        culprit="node",
                        nodes=(part.node,),
                        test=self._test,
                        reason=f"{part.title}: {own.as_text(self._test)}",
                        speed=own.outcome.speed,
                        peer_speed=own.peer_speed,
                        port_speed=own.port_speed,
                    )

    def summaries(self, title: str) -> Iterator[SpeedSummary]:
        """Yield the speeds of each model."""
        for model, parts in self._by_model().items():
            yield summarize(self._test, f"{title} ({model})", list(parts.values()))

    def _by_model(self) -> dict[str, dict[CheckedPart, PartSpeed]]:
        speeds: dict[str, list[float]] = defaultdict(list)
        for part, outcome in self._best.items():
            speeds[part.model].append(outcome.speed)
        medians = {
            model: statistics.median_high(own) for model, own in speeds.items() if len(own) > 1
        }
        groups: dict[str, dict[CheckedPart, PartSpeed]] = defaultdict(dict)
        for part, outcome in self._best.items():
            groups[part.model][part] = PartSpeed(outcome, medians.get(part.model), part.port_speed)
        return groups
