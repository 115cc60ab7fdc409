"""Sequence the rounds of a node check, and compute its verdict. No I/O.

A round tests GPUs, then the collective within each node, then pairs on all rails at once. The first
round tests everything, and later ones test the suspects again.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Generator, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from outrider.base.errors import OutriderError
from outrider.cli.check_nodes.criteria import Criteria
from outrider.cli.check_nodes.parts import CheckedPart, SlowParts
from outrider.cli.check_nodes.peers import compare_inventories
from outrider.cli.check_nodes.ports import total_speed
from outrider.cli.check_nodes.rail_groups import RailGroup, network_rails, nvlink_rails
from outrider.cli.check_nodes.records import (
    CheckFinding,
    CheckVerdict,
    Describe,
    Inventory,
    Multiply,
    Reduce,
    SpeedSummary,
    Test,
    Work,
    WorkOutcome,
)
from outrider.cli.check_nodes.speeds import PartSpeed, speed_text, summarize
from outrider.model.fleet import leaf_of

#: A check ends as soon as every node is decided. It takes this long only on a congested fabric.
ROUNDS_MAX: Final = 16
_NO_GPU: Final = "torch finds no GPU"


class CheckStep(NamedTuple):
    """Work that nodes do at the same time."""

    title: str
    work: Mapping[str, Sequence[Work]]


#: An outcome for each piece of a node's work. A node that did not answer is missing.
Answers = Mapping[str, Sequence[WorkOutcome]]
_Steps = Generator[CheckStep, Answers]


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
        self._notes: list[str] = []
        self._slow_gpus = SlowParts("gpu", criteria.gpu_share_min)
        self._slow_collectives = SlowParts(
            "collective", criteria.link_share_min, criteria.nvlink_share_min
        )

    def steps(self) -> Generator[CheckStep, Answers, CheckVerdict]:
        """Yield each step, take its answers, and return the verdict.

        Raises:
            OutriderError: no node has a GPU, or all of several fail a test of their own.
        """
        yield from self._describe()
        network = list(network_rails(self._active, self._criteria))
        nvlink = list(nvlink_rails(self._active, self._criteria))
        while self._rounds_used == self._round < ROUNDS_MAX:
            self._round += 1
            yield from self._test_gpus()
            yield from self._test_collectives()
            yield from self._test_pairs("pairs", network)
            yield from self._test_pairs("pairs within NVLink domains", nvlink)
        return self._verdict([*network, *nvlink])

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
            advice = "; --cpu tests without GPUs" if reason == _NO_GPU else ""
            raise OutriderError(f"no node can be tested; {node}: {reason}{advice}")
        for node, reason in failures:
            self._drop(node, test, reason)

    def _describe(self) -> _Steps:
        answers = yield from self._ask("versions", {node: [Describe()] for node in self._active})
        wanted = self._criteria.gpus
        failures = []
        for node, (outcome,) in answers.items():
            inventory = outcome.inventory or Inventory()
            self._active[node] = replace(inventory, gpus=inventory.gpus[: wanted or None])
            if not inventory.gpus:
                failures.append((node, outcome.failure or _NO_GPU))
        self._drop_all("inventory", failures)
        for node, inventory in list(self._active.items()):
            if len(inventory.gpus) < wanted:
                self._drop(node, "inventory", f"has {len(inventory.gpus)} of {wanted} GPUs")
        findings, self._notes = compare_inventories(self._active)
        self._findings += findings

    def _due(self, parts: SlowParts) -> dict[str, Inventory]:
        nodes = parts.due(self._active.keys())
        return {node: inventory for node, inventory in self._active.items() if node in nodes}

    def _members(self, group: RailGroup) -> list[str]:
        return [node for node in group.gpus if node in self._active]

    def _test_gpus(self) -> _Steps:
        due = self._due(self._slow_gpus)
        work = {node: [Multiply(gpu) for gpu in range(len(due[node].gpus))] for node in due}
        outcomes = {
            CheckedPart(node, gpu, due[node].gpus[gpu]): outcome
            for node, own in (yield from self._ask("GPUs", work)).items()
            for gpu, outcome in enumerate(own)
        }
        self._record("gpu", self._slow_gpus, outcomes)

    def _test_collectives(self) -> _Steps:
        due = self._due(self._slow_collectives)
        work = {
            node: [Reduce(gpu=gpu, rank=gpu, ranks=count) for gpu in range(count)]
            for node, inventory in due.items()
            if (count := len(inventory.gpus)) > 1
        }
        outcomes = {}
        for node, own in (yield from self._ask("collectives within nodes", work)).items():
            counts = sorted(Counter(due[node].gpus).items())
            model = " + ".join(f"{count} x {name}" for name, count in counts)
            part = CheckedPart(node, None, model, due[node].nvlink_speed)
            outcomes[part] = _combine({f"GPU {gpu}": outcome for gpu, outcome in enumerate(own)})
        self._record("collective", self._slow_collectives, outcomes)

    def _record(
        self, test: Test, parts: SlowParts, outcomes: Mapping[CheckedPart, WorkOutcome]
    ) -> None:
        parts.add_round({part: own for part, own in outcomes.items() if not own.failure})
        by_time = sorted(outcomes.values(), key=lambda own: own.failed_after_seconds)
        errors = {
            error: at for at, error in enumerate(dict.fromkeys(own.failure for own in by_time))
        }
        ordered = sorted(outcomes.items(), key=lambda item: errors[item[1].failure])
        self._drop_all(
            test,
            [(part.node, f"{part.title}: {own.failure}") for part, own in ordered if own.failure],
        )

    def _test_pairs(self, title: str, groups: Sequence[RailGroup]) -> _Steps:
        plans = [(group, group.rail.next_pairs(self._members(group))) for group in groups]
        work: dict[str, list[Work]] = defaultdict(list)
        positions: dict[tuple[str, int], int] = {}
        for group, pairs in plans:
            for pair in pairs:
                for rank, node in enumerate(pair):
                    positions[node, group.number] = len(work[node])
                    work[node].append(
                        Reduce(
                            gpu=group.gpus[node],
                            rank=rank,
                            ranks=2,
                            host=pair[0],
                            port_index=group.number,
                            nic=group.nic,
                            over_nvlink=group.over_nvlink,
                        )
                    )
        answers = yield from self._ask(title, work)
        for group, pairs in plans:
            ranks = {
                pair: {node: answers[node][positions[node, group.number]] for node in pair}
                for pair in pairs
                if all(node in answers for node in pair)
            }
            group.rail.add_round({pair: _combine(own) for pair, own in ranks.items()})

    def _verdict(self, groups: Sequence[RailGroup]) -> CheckVerdict:
        links = [
            finding
            for group in groups
            for finding in group.rail.findings(self._members(group), self._absent)
        ]
        links.sort(key=lambda finding: finding.failed_after_seconds or math.inf)
        link_speeds = self._link_speeds(groups)
        return CheckVerdict(
            nodes=self._nodes,
            rounds=self._rounds_used,
            findings=(
                *self._absences(),
                *self._findings,
                *self._slow_gpus.findings(self._active.keys()),
                *self._slow_collectives.findings(self._active.keys()),
                *links,
            ),
            notes=(*self._notes, *self._link_notes(groups, link_speeds)),
            speeds=(
                *self._slow_gpus.summaries("Matrix product"),
                *self._slow_collectives.summaries("Within nodes"),
                *link_speeds,
            ),
        )

    def _link_speeds(self, groups: Sequence[RailGroup]) -> list[SpeedSummary]:
        parts: dict[str, list[PartSpeed]] = defaultdict(list)
        for group in groups:
            title = "Within NVLink domains" if group.over_nvlink else "Between nodes"
            for node, speed in group.rail.speeds().items():
                if node in self._active:
                    parts[f"{title} ({self._active[node].gpus[0]})"].append(speed)
        return [summarize("link", title, own) for title, own in parts.items()]

    def _link_notes(
        self, groups: Sequence[RailGroup], speeds: Sequence[SpeedSummary]
    ) -> Iterator[str]:
        sources = {summary.expected_from for summary in speeds}
        if len(self._active) == 1:
            yield "The network was not tested: that takes two nodes."
        elif self._active and (not sources or None in sources):
            yield "Bandwidth between nodes was not judged: that takes two pairs that work."
        if sources and "ports" not in sources:
            if any(map(total_speed, self._active.values())):
                yield "The RDMA ports were not tested: that takes NCCL, and RDMA devices as rails."
            elif any(inventory.uses_nccl for inventory in self._active.values()):
                yield "No active RDMA port was found. A container must be given the devices."
        if disturbed := [
            speed for group in groups for speed in group.rail.disturbed_speeds(self._members(group))
        ]:
            yield (
                f"Slow pairs whose nodes passed another test: {len(disturbed)}, down to "
                f"{speed_text(min(disturbed), 'link')}. Look for congestion or other load."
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


def _combine(ranks: Mapping[str, WorkOutcome]) -> WorkOutcome:
    """Return the outcome of a collective: its first error, or else its slowest rank's speed.

    The ranks that wait for a broken one fail later than it does, and all in the same way.
    """
    transports = tuple(sorted({name for own in ranks.values() for name in own.transports}))
    failed = {rank: own for rank, own in ranks.items() if own.failure}
    if not failed:
        return replace(min(ranks.values(), key=lambda own: own.speed), transports=transports)
    counts = Counter(own.failure for own in failed.values())
    rank, first = min(
        failed.items(), key=lambda item: (item[1].failed_after_seconds, counts[item[1].failure])
    )
    prefix = "" if counts[first.failure] == len(ranks) else f"{rank}: "
    return replace(first, failure=prefix + first.failure, transports=transports)
