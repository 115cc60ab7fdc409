"""Plan the pairwise tests of one rail, and name its bad nodes and switches. No I/O."""

import dataclasses
import math
import random
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Final

from msgspec.structs import replace

from outrider.base.hostlist import compress
from outrider.cli.check_nodes.link_evidence import (
    FAILURES_MIN,
    SLOW_TESTS_MIN,
    LinkEvidence,
    LinkStandard,
    PairTrial,
)
from outrider.cli.check_nodes.pairing import Pair, choose_pairs
from outrider.cli.check_nodes.records import CheckFinding, Culprit, WorkOutcome
from outrider.cli.check_nodes.speeds import PartSpeed

#: Failures after which a node stays undecided. Each may cost a whole time-out.
FAILURES_MAX: Final = 5
#: Slow nodes may share an uplink whatever their partners are. So their last tests take turns.
TURNS: Final = 4
#: Pairs of cleared nodes that run beside the suspects. More would cause collisions themselves.
CONTROLS_MAX: Final = 3
NODES_PER_CONTROL: Final = 8
#: If more than this share of the nodes falls short of their ports, the cause is a common one.
CLUSTER_SHARE: Final = 0.75


class Rail:
    """The tests of one rail among like nodes.

    Args:
        label: its name in findings.
        switches: the leaf switch of each node for which it is known.
    """

    def __init__(self, label: str, switches: Mapping[str, str], standard: LinkStandard) -> None:
        self._label = label
        self._switches = switches
        self._standard = standard
        self._trials: list[PairTrial] = []
        self._rounds = 0
        self._turn_size = 0
        self._calibration: Pair | None = None
        self._shortfall: CheckFinding | None = None
        self._random = random.Random(label)  # noqa: S311

    def next_pairs(self, nodes: Sequence[str]) -> list[Pair]:
        """Return the pairs of the next round, of the nodes that still take part."""
        if self._calibration and set(self._calibration) <= set(nodes):
            return [self._calibration]
        evidence = self._evidence(nodes)
        if self._rounds >= FAILURES_MIN and not self._has_progress(evidence):
            evidence = self._set_shortfall_aside(nodes, evidence)
            if not evidence.cleared:
                return []
        if not (suspects := self._due(evidence)):
            return []
        partners: dict[str, set[str]] = defaultdict(set)
        for _, (first, second), _ in evidence.trials:
            partners[first].add(second)
            partners[second].add(first)
        cleared = [node for node in nodes if node in evidence.cleared]
        self._random.shuffle(cleared)  # neighbours would share their uplinks
        references = [node for node in cleared if node not in self._standard.unlike]
        if self._standard.unlike >= set(suspects) or len(suspects) == 1:
            references = references or cleared
        pairs = choose_pairs(suspects, references, dict(partners), self._switches)
        if not pairs or not evidence.missed:
            return pairs
        busy = {node for pair in pairs for node in pair}
        free = [node for node in references if node not in busy]
        controls = min(CONTROLS_MAX, math.ceil(len(free) / NODES_PER_CONTROL))
        return pairs + choose_pairs(free[: 2 * controls], [], {}, self._switches)

    def add_round(self, outcomes: Mapping[Pair, WorkOutcome]) -> None:
        """Record the tests of a round."""
        self._rounds += 1
        self._trials += [PairTrial(self._rounds, *test) for test in outcomes.items()]
        if self._standard.peer_speed is None:
            self._set_peer_speed()
        elif self._calibration:
            alone = outcomes.get(self._calibration, WorkOutcome())
            peer_speed = max(self._standard.peer_speed, alone.speed)
            self._standard = dataclasses.replace(self._standard, peer_speed=peer_speed)
            self._calibration = None

    def speeds(self) -> dict[str, PartSpeed]:
        """Return the best test of each node that has a speed."""
        ordered = sorted(self._trials, key=lambda trial: trial.outcome.speed)
        best = {node: trial for trial in ordered if trial.outcome.speed for node in trial.pair}
        return {node: self._standard.compare(trial) for node, trial in best.items()}

    def disturbed_speeds(self, nodes: Sequence[str]) -> list[float]:
        """Return the speeds of the slow pairs whose nodes both passed another test."""
        evidence = self._evidence(nodes)
        return [
            trial.outcome.speed
            for trial in evidence.missed
            if evidence.cleared_in(trial) == 2 and not trial.outcome.failure
        ]

    def findings(self, nodes: Sequence[str], absent: Set[str]) -> list[CheckFinding]:
        """Return what is wrong with the nodes that took part to the end, and with switches."""
        evidence = self._set_shortfall_aside(nodes, self._evidence(nodes))
        found = [self._shortfall] if self._shortfall else []
        if evidence.missed and not evidence.cleared and len(nodes) > 2:
            finding = self._finding("undecided", nodes, evidence.missed, ", no pair passed")
            return [*found, replace(finding, cluster_wide=True)]
        switches = list(self._bad_switches(evidence, absent))
        found += switches
        explained = {node for finding in switches for node in finding.nodes}
        for node in sorted(evidence.bad - explained):
            own = list(filter(evidence.cleared_in, evidence.suspects[node]))
            partners = compress({name for trial in own for name in trial.pair} - {node})
            found.append(self._finding("node", [node], own, f" with {partners}"))
        if len(nodes) > 1:
            found += self._undecided(evidence, explained | evidence.bad)
        return found

    def _set_peer_speed(self) -> None:
        """Take the upper quartile of the first speeds, because one bad switch can slow most pairs.

        Later rounds have the fabric to themselves, and do not raise it. But peers that other load
        has slowed would hide a slow link whose ports are not known. The fastest then runs alone.
        """
        standard = self._standard
        measured = [
            trial
            for trial in sorted(self._trials, key=lambda trial: -trial.outcome.speed)
            if not trial.outcome.failure and standard.unlike.isdisjoint(trial.pair)
        ]
        if len(measured) < 2:
            return
        quartile = measured[len(measured) // 4].outcome.speed
        self._standard = dataclasses.replace(standard, peer_speed=quartile)
        if standard.peer_share_min and not standard.rated:
            self._calibration = measured[0].pair

    def _evidence(self, nodes: Sequence[str]) -> LinkEvidence:
        return LinkEvidence(self._trials, nodes, self._standard)

    def _due(self, evidence: LinkEvidence) -> list[str]:
        """Return the suspects of the next round, the most urgent first."""

        def tests(node: str) -> tuple[int, int]:
            own = evidence.suspects[node]
            return sum(map(evidence.cleared_in, own)), len(own)

        if evidence.to_isolate and not self._has_progress(evidence):
            return [min(sorted(evidence.to_isolate), key=tests)]
        due = []
        slow = []
        for node, own in evidence.suspects.items():
            failures = sum(bool(trial.outcome.failure) for trial in own)
            if failures >= FAILURES_MAX:
                continue
            if failures < len(own) and len(own) >= SLOW_TESTS_MIN - 1:
                slow.append(node)
            elif node not in evidence.bad:
                due.append(node)
        waiting = [node for node in slow if node not in evidence.bad]
        self._random.shuffle(waiting)
        # While turns clear nodes, the fabric has room for them and they keep their size.
        size = math.ceil(len(slow) / TURNS)
        self._turn_size = max(size, self._turn_size if self._has_progress(evidence) else 0)
        return sorted(due + sorted(waiting, key=tests)[: self._turn_size], key=tests)

    def _has_progress(self, evidence: LinkEvidence) -> bool:
        return self._rounds in evidence.cleared.values()

    def _set_shortfall_aside(self, nodes: Sequence[str], evidence: LinkEvidence) -> LinkEvidence:
        """Record it if nearly all nodes miss their ports' speed, and then judge only failures."""
        short = {
            node: measured
            for node, own in evidence.suspects.items()
            if node in self._standard.rated
            if (measured := [trial for trial in own if not trial.outcome.failure])
        }
        is_common = len(short) > max(2, CLUSTER_SHARE * (len(short) + len(evidence.cleared)))
        if self._shortfall or not is_common:
            return evidence
        trials = [trial for own in short.values() for trial in own]
        self._shortfall = replace(self._finding("undecided", short, trials), cluster_wide=True)
        self._standard = dataclasses.replace(self._standard, judges_speed=False)
        return self._evidence(nodes)

    def _bad_switches(self, evidence: LinkEvidence, absent: Set[str]) -> Iterator[CheckFinding]:
        """Name each switch with several bad nodes and none that passed."""
        tested = {node for trial in evidence.trials for node in trial.pair}
        members: dict[str, list[str]] = defaultdict(list)
        for node in sorted((tested | absent) & self._switches.keys()):
            members[self._switches[node]].append(node)
        for switch, nodes in members.items():
            bad = [node for node in nodes if node in evidence.bad]
            if len(bad) > 1 and evidence.cleared.keys().isdisjoint(nodes):
                finding = self._finding("switch", nodes, evidence.suspects[bad[0]])
                yield replace(finding, switch=switch)

    def _undecided(self, evidence: LinkEvidence, explained: Set[str]) -> Iterator[CheckFinding]:
        """Yield the failures that no culprit explains, and the other nodes that never passed."""
        failed = {
            tuple(sorted(trial.pair)): trial
            for trial in evidence.missed
            if explained.isdisjoint(trial.pair)
            if trial.outcome.failure or self._standard.fell_back(trial)
        }
        for pair, trial in failed.items():
            yield self._finding("undecided", pair, [trial])
        left = sorted(evidence.suspects.keys() - set(explained).union(*failed))
        if slow := [
            trial
            for node in left
            for trial in evidence.suspects[node]
            if explained.isdisjoint(trial.pair)
        ]:
            yield self._finding("undecided", left, slow)
        elif left:
            reason = f"no healthy partner was left on {self._label}"
            yield CheckFinding(culprit="undecided", nodes=tuple(left), test="link", reason=reason)

    def _finding(
        self, culprit: Culprit, nodes: Iterable[str], trials: Sequence[PairTrial], detail: str = ""
    ) -> CheckFinding:
        """Return a finding with the earliest error of the trials, or else their best speed."""
        trial = min(
            trials,
            key=lambda trial: (
                not trial.outcome.failure,
                trial.outcome.failed_after_seconds,
                -trial.outcome.speed,
            ),
        )
        outcome, peer_speed, port_speed = compared = self._standard.compare(trial)
        text = outcome.failure or compared.as_text("link")
        if self._standard.fell_back(trial):
            text = f"NCCL used sockets instead of RDMA: {text}"
        return CheckFinding(
            culprit=culprit,
            nodes=tuple(nodes),
            test="link",
            reason=f"all-reduce on {self._label}{detail}: {text}",
            speed=None if outcome.failure else outcome.speed,
            peer_speed=peer_speed,
            port_speed=port_speed,
            failed_after_seconds=outcome.failed_after_seconds if outcome.failure else None,
        )
