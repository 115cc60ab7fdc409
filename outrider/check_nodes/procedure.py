"""Sequence the rounds of a node check, and compute its verdict. No I/O.

A round tests GPUs, then the collective within each node, then pairs on all rails at once. The first
round tests everything. Later ones pair the suspects, and repeat a test in which a node was slow on
all nodes, so that it is compared under the same conditions.
"""

import statistics
from collections import defaultdict
from collections.abc import Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from outrider.check_nodes.peers import CheckedPart, SlowParts, beside_peers, differing_facts
from outrider.check_nodes.rail import Rail
from outrider.check_nodes.records import (
    CheckFinding,
    CheckVerdict,
    Describe,
    Inventory,
    Multiply,
    Reduce,
    Test,
    Work,
    WorkOutcome,
)
from outrider.errors import OutriderError
from outrider.fleet import Node, leaf_of

#: All nodes; suspects with nodes that passed; and those that failed again, with another one.
ROUNDS_MAX: Final = 3


@dataclass(frozen=True, kw_only=True)
class Criteria:
    """What is tested, and what counts as bad.

    Attributes:
        gpus: how many each node must have; 0: as many as its peers.
        nics: the network device of each rail; empty: one rail for each GPU.
        gpu_share_min, link_share_min: of the peers' speed, below which a part is slow.
    """

    gpus: int = 0
    nics: tuple[str, ...] = ()
    gpu_share_min: float = 0.75
    link_share_min: float = 0.5
    topology: Mapping[str, Node] = field(default_factory=dict)


class CheckStep(NamedTuple):
    """Work that nodes do at the same time."""

    title: str
    work: Mapping[str, Sequence[Work]]


#: An outcome for each piece of a node's work. A node that did not answer is missing.
Answers = Mapping[str, Sequence[WorkOutcome]]
_Steps = Generator[CheckStep, Answers, None]


class Procedure:
    """One check.

    Args:
        present: the nodes that take part.
        absent: those that were expected as well.
    """

    def __init__(self, present: Sequence[str], absent: Sequence[str], criteria: Criteria) -> None:
        self._criteria = criteria
        self._nodes = (*present, *absent)
        self._absent = set(absent)
        self._active = dict.fromkeys(present, Inventory())
        self._round = 0
        self._rounds_used = 0
        self._findings: list[CheckFinding] = []
        self._slow_gpus = SlowParts(criteria.gpu_share_min)
        self._slow_collectives = SlowParts(criteria.link_share_min)

    def steps(self) -> Generator[CheckStep, Answers, CheckVerdict]:
        """Yield each step, take its answers, and return the verdict.

        Raises:
            OutriderError: no node has a GPU, or all of several fail a test of their own.
        """
        yield from self._describe()
        rails = self._rails()
        while self._round < ROUNDS_MAX:
            self._round += 1
            yield from self._test_gpus()
            yield from self._test_collectives()
            yield from self._test_pairs(rails)
        return self._verdict(rails)

    def _ask(
        self, title: str, work: Mapping[str, Sequence[Work]]
    ) -> Generator[CheckStep, Answers, Answers]:
        """Have work done, if there is any. A node that does not answer takes no further part."""
        if not work:
            return {}
        self._rounds_used = self._round
        answers = yield CheckStep(f"round {self._round}: {title}" if self._round else title, work)
        for node in work:
            if node not in answers:
                self._drop(node, "presence", f"stopped answering in the test of {title}")
        return answers

    def _drop(self, node: str, test: Test, reason: str) -> None:
        self._findings.append(CheckFinding(culprit="node", nodes=(node,), test=test, reason=reason))
        self._active.pop(node, None)

    def _drop_all(self, test: Test, failures: Sequence[tuple[str, str]]) -> None:
        """Drop the nodes that failed. If all did, the cause is more likely their settings."""
        is_everywhere = {node for node, _ in failures} == self._active.keys()
        if failures and is_everywhere and (len(self._active) > 1 or test == "inventory"):
            node, reason = failures[0]
            raise OutriderError(f"no node can be tested; {node}: {reason}")
        for node, reason in failures:
            self._drop(node, test, reason)

    def _describe(self) -> _Steps:
        answers = yield from self._ask("versions", {node: [Describe()] for node in self._active})
        wanted = self._criteria.gpus
        failures = []
        for node, (outcome,) in answers.items():
            inventory = outcome.inventory or Inventory()
            self._active[node] = Inventory(inventory.gpus[: wanted or None], inventory.facts)
            if not inventory.gpus:
                failures.append((node, outcome.failure or "torch finds no GPU"))
        self._drop_all("inventory", failures)
        for node, inventory in list(self._active.items()):
            if len(inventory.gpus) < wanted:
                self._drop(node, "inventory", f"has {len(inventory.gpus)} of {wanted} GPUs")
        self._findings += differing_facts(self._active)

    def _rails(self) -> list[tuple[str, Rail]]:
        """Return each rail with its network device."""
        counts = [len(inventory.gpus) for inventory in self._active.values()]
        nics = self._criteria.nics or ("",) * statistics.median_high(counts or [0])
        rails = []
        for index, nic in enumerate(nics):
            switches = {
                name: switch
                for name, node in self._criteria.topology.items()
                if (switch := node.nics.get(nic) or leaf_of(node))
            }
            label = nic or f"the rail of GPU {index}"
            rails.append((nic, Rail(label, switches, self._criteria.link_share_min)))
        return rails

    def _test_gpus(self) -> _Steps:
        due = self._active if self._slow_gpus.needs_round else {}
        speeds = {}
        work = {node: [Multiply(gpu) for gpu in range(len(due[node].gpus))] for node in due}
        failures = []
        for node, outcomes in (yield from self._ask("GPUs", work)).items():
            for gpu, outcome in enumerate(outcomes):
                if outcome.failure:
                    failures.append((node, f"matrix product on GPU {gpu}: {outcome.failure}"))
                else:
                    speeds[CheckedPart(node, gpu, due[node].gpus[gpu])] = outcome.speed
        self._slow_gpus.add_round(speeds)
        self._drop_all("gpu", failures)

    def _test_collectives(self) -> _Steps:
        due = self._active if self._slow_collectives.needs_round else {}
        speeds = {}
        work = {
            node: [Reduce(gpu=gpu, rank=gpu, ranks=count) for gpu in range(count)]
            for node, inventory in due.items()
            if (count := len(inventory.gpus)) > 1
        }
        failures = []
        for node, outcomes in (yield from self._ask("collectives within nodes", work)).items():
            if (outcome := _worst(outcomes)).failure:
                failures.append((node, f"all-reduce within the node: {outcome.failure}"))
            else:
                speeds[CheckedPart(node, None, " ".join(due[node].gpus))] = outcome.speed
        self._slow_collectives.add_round(speeds)
        self._drop_all("collective", failures)

    def _test_pairs(self, rails: Sequence[tuple[str, Rail]]) -> _Steps:
        plans = [rail.next_pairs(list(self._active)) for _, rail in rails]
        work: dict[str, list[Work]] = defaultdict(list)
        positions: dict[tuple[str, int], int] = {}
        for index, ((nic, _), pairs) in enumerate(zip(rails, plans, strict=True)):
            for pair in pairs:
                for rank, node in enumerate(pair):
                    gpu = index * len(self._active[node].gpus) // len(rails)
                    positions[node, index] = len(work[node])
                    work[node].append(
                        Reduce(gpu=gpu, rank=rank, ranks=2, host=pair[0], port_index=index, nic=nic)
                    )
        answers = yield from self._ask("pairs", work)
        for index, ((_, rail), pairs) in enumerate(zip(rails, plans, strict=True)):
            rail.add_round(
                {
                    pair: _worst([answers[node][positions[node, index]] for node in pair])
                    for pair in pairs
                    if all(node in answers for node in pair)
                }
            )

    def _verdict(self, rails: Sequence[tuple[str, Rail]]) -> CheckVerdict:
        active = list(self._active)
        links = [finding for _, rail in rails for finding in rail.findings(active, self._absent)]
        notes = []
        if len(active) == 1:
            notes.append("The network was not tested: that takes two nodes.")
        elif active and any(rail.peer_speed is None for _, rail in rails):
            notes.append("Bandwidth between nodes was not judged: that takes two pairs that work.")
        return CheckVerdict(
            nodes=self._nodes,
            rounds=self._rounds_used,
            findings=(*self._absences(), *self._findings, *self._slow_findings(), *links),
            notes=tuple(notes),
        )

    def _absences(self) -> Iterator[CheckFinding]:
        """Yield the absent nodes, or their switch if all of its several nodes are absent."""
        members: dict[str, list[str]] = defaultdict(list)
        for name in self._nodes:
            node = self._criteria.topology.get(name)
            members[leaf_of(node) if node else ""].append(name)
        for switch, nodes in members.items():
            if switch and len(nodes) > 1 and self._absent.issuperset(nodes):
                yield CheckFinding(
                    culprit="switch",
                    switch=switch,
                    nodes=tuple(nodes),
                    test="presence",
                    reason="none of its nodes joined",
                )
                continue
            for name in filter(self._absent.__contains__, nodes):
                yield CheckFinding(
                    culprit="node", nodes=(name,), test="presence", reason="did not join"
                )

    def _slow_findings(self) -> Iterator[CheckFinding]:
        for slow in (self._slow_gpus, self._slow_collectives):
            for part, (speed, peer_speed) in slow.speeds.items():
                title, unit = f"matrix product on GPU {part.gpu}", "FLOP/s"
                if part.gpu is None:
                    title, unit = "all-reduce within the node", "B/s"
                yield CheckFinding(
                    culprit="node",
                    nodes=(part.node,),
                    test="collective" if part.gpu is None else "gpu",
                    reason=f"{title}: {beside_peers(speed, peer_speed, unit)}",
                    speed=speed,
                    peer_speed=peer_speed,
                )


def _worst(outcomes: Sequence[WorkOutcome]) -> WorkOutcome:
    """Return the outcome of a collective from those of its ranks."""
    return min(outcomes, key=lambda outcome: (not outcome.failure, outcome.speed))
