"""Compare a node's facts and speeds with those of its peers. No I/O."""

import statistics
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from outrider.check_nodes.records import CheckFinding, Inventory

_PREFIXES: Final = ((1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k"))


class CheckedPart(NamedTuple):
    """A GPU, or with `gpu` None the links between a node's GPUs. Peers have the same `model`."""

    node: str
    gpu: int | None
    model: str


def beside_peers(speed: float, peer_speed: float, unit: str) -> str:
    """Return a text such as `12.1 GB/s, peers 48.3 GB/s`."""

    def scaled(value: float) -> str:
        factor, prefix = next((row for row in _PREFIXES if value >= row[0]), (1.0, ""))
        return f"{value / factor:.1f} {prefix}{unit}"

    return f"{scaled(speed)}, peers {scaled(peer_speed)}"


class SlowParts:
    """The parts whose best speed is below a share of the median best speed of their model.

    Other load only ever slows a test down. So a further round can clear a healthy part, and a round
    in which the peers were disturbed cannot clear a slow one.

    Attributes:
        speeds: of each such part and of its peers.
    """

    def __init__(self, share_min: float) -> None:
        self._share_min = share_min
        self._best: dict[CheckedPart, float] | None = None
        self.speeds: dict[CheckedPart, tuple[float, float]] = {}

    @property
    def needs_round(self) -> bool:
        """Whether there was no round yet, or a part has yet to be cleared."""
        return self._best is None or bool(self.speeds)

    def add_round(self, speeds: Mapping[CheckedPart, float]) -> None:
        """Record the speeds of all parts that still take part."""
        before = self._best or {}
        self._best = {part: max(speed, before.get(part, 0.0)) for part, speed in speeds.items()}
        by_model: dict[str, list[float]] = defaultdict(list)
        for part, speed in self._best.items():
            by_model[part.model].append(speed)
        medians = {model: statistics.median_high(values) for model, values in by_model.items()}
        self.speeds = {
            part: (speed, medians[part.model])
            for part, speed in self._best.items()
            if speed < self._share_min * medians[part.model]
        }


def differing_facts(inventories: Mapping[str, Inventory]) -> Iterator[CheckFinding]:
    """Yield where a node differs from most nodes with its type of GPU."""
    groups: dict[str, dict[str, dict[str, str]]] = defaultdict(dict)
    for node, inventory in inventories.items():
        groups[inventory.gpus[0]][node] = {"GPUs": str(len(inventory.gpus)), **inventory.facts}
    for group in groups.values():
        for name in sorted({name for facts in group.values() for name in facts}):
            values = {node: facts.get(name, "none") for node, facts in group.items()}
            counts = Counter(values.values())
            usual, count = counts.most_common(1)[0]
            if 2 * count <= len(group):
                reason = f"{name}: no majority among {' and '.join(sorted(counts))}"
                yield CheckFinding(
                    culprit="undecided", nodes=tuple(group), test="inventory", reason=reason
                )
                continue
            for node, value in values.items():
                if value != usual:
                    reason = f"{name}: {value}, peers {usual}"
                    yield CheckFinding(
                        culprit="node", nodes=(node,), test="inventory", reason=reason
                    )
