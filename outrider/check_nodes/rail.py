"""Find bad nodes and switches from the results of pairwise tests on one network rail. No I/O.

A test that passes clears both nodes. A node is bad if it never passed, failed at least twice, and
at least once with a partner that is cleared. A failure that no culprit explains stays undecided,
unless it was only slow and both nodes were fast with others.

While suspects are tested again, two cleared nodes run beside them as a control. If the control is
slow or fails, other load may be the cause, and a pair that does not do much worse proves nothing.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence, Set
from typing import Final, NamedTuple

from outrider.check_nodes.pairing import Pair, choose_pairs
from outrider.check_nodes.peers import beside_peers
from outrider.check_nodes.records import CheckFinding, Culprit, WorkOutcome
from outrider.parsers.text.hostlist import compress

#: Failed tests that it takes to blame a node.
FAILURES_MIN: Final = 2


class _Trial(NamedTuple):
    pair: Pair
    outcome: WorkOutcome


class Rail:
    """The tests of one rail.

    Args:
        label: its name in findings.
        switches: the leaf switch of each node for which it is known.
        speed_share_min: of the peers' bandwidth, below which a pair is slow.

    Attributes:
        peer_speed: bytes per second of a healthy pair; None: there was nothing to compare.
    """

    def __init__(self, label: str, switches: Mapping[str, str], speed_share_min: float) -> None:
        self._label = label
        self._switches = switches
        self._speed_share_min = speed_share_min
        self._trials: list[_Trial] = []
        self._control: Pair | None = None
        self.peer_speed: float | None = None

    def next_pairs(self, nodes: Sequence[str]) -> list[Pair]:
        """Return the pairs of the next round, of the nodes that still take part."""
        trials = self._among(set(nodes))
        passed = self._passed(trials)
        partners: dict[str, set[str]] = defaultdict(set)
        for (first, second), _ in trials:
            partners[first].add(second)
            partners[second].add(first)
        partners = dict(partners)

        def evidence(node: str) -> tuple[int, int]:
            earlier = partners.get(node, set())
            return len(earlier & passed), len(earlier)

        suspects = sorted((node for node in nodes if node not in passed), key=evidence)
        references = [node for node in nodes if node in passed]
        pairs = choose_pairs(suspects, references, partners, self._switches)
        busy = {node for pair in pairs for node in pair}
        free = [node for node in references if node not in busy]
        has_failures = not all(self._is_good(outcome) for _, outcome in trials)
        self._control = (free[0], free[-1]) if pairs and has_failures and len(free) > 1 else None
        return [*pairs, self._control] if self._control else pairs

    def add_round(self, outcomes: Mapping[Pair, WorkOutcome]) -> None:
        """Record the tests of a round."""
        control = outcomes.get(self._control) if self._control else None
        self._trials += [
            _Trial(pair, outcome)
            for pair, outcome in outcomes.items()
            if control is None or pair == self._control or self._counts(outcome, control)
        ]
        speeds = sorted(outcome.speed for _, outcome in self._trials if not outcome.failure)
        # Later rounds have the fabric to themselves, so they must not raise the standard. It is the
        # upper quartile, because one bad switch can slow most pairs.
        if self.peer_speed is None and len(speeds) > 1:
            self.peer_speed = speeds[-1 - len(speeds) // 4]

    def findings(self, nodes: Sequence[str], absent: Set[str]) -> list[CheckFinding]:
        """Return what is wrong with the nodes that took part to the end, and with switches."""
        trials = self._among(set(nodes))
        passed = self._passed(trials)
        failed = [trial for trial in trials if not self._is_good(trial.outcome)]
        if failed and not passed and len(nodes) > 2:
            reason = f"no pair passed on {self._label}: {self._describe(failed[-1].outcome)}"
            return [
                CheckFinding(culprit="undecided", nodes=tuple(nodes), test="link", reason=reason)
            ]
        failures: dict[str, list[tuple[str, WorkOutcome]]] = defaultdict(list)
        for (first, second), outcome in failed:
            failures[first].append((second, outcome))
            failures[second].append((first, outcome))
        bad = {
            node: proof[-1]
            for node, own in failures.items()
            if node not in passed and len(own) >= FAILURES_MIN
            if (proof := [outcome for partner, outcome in own if partner in passed])
        }
        found = self._bad_switches(bad, passed, absent | failures.keys())
        explained = {node for finding in found for node in finding.nodes}
        for node in sorted(bad.keys() - explained):
            partners = compress({partner for partner, _ in failures[node]})
            found.append(self._finding("node", (node,), f" with {partners}", bad[node]))
        explained |= bad.keys()
        undecided = {
            tuple(sorted(pair)): outcome
            for pair, outcome in failed
            if explained.isdisjoint(pair) and (outcome.failure or not passed.issuperset(pair))
        }
        found += [self._finding("undecided", pair, "", last) for pair, last in undecided.items()]
        mentioned = passed | {node for finding in found for node in finding.nodes}
        if len(nodes) > 1 and (untested := [node for node in nodes if node not in mentioned]):
            reason = f"no healthy partner was left on {self._label}"
            found.append(
                CheckFinding(culprit="undecided", nodes=tuple(untested), test="link", reason=reason)
            )
        return found

    def _bad_switches(
        self, bad: Mapping[str, WorkOutcome], passed: Set[str], failing: Set[str]
    ) -> list[CheckFinding]:
        """Name each switch with several bad nodes and none that passed."""
        members: dict[str, list[str]] = defaultdict(list)
        for node in sorted((passed | failing) & self._switches.keys()):
            members[self._switches[node]].append(node)
        found = []
        for switch, nodes in members.items():
            proof = [bad[node] for node in nodes if node in bad]
            if len(proof) > 1 and passed.isdisjoint(nodes):
                found.append(self._finding("switch", tuple(nodes), "", proof[0], switch))
        return found

    def _finding(
        self,
        culprit: Culprit,
        nodes: tuple[str, ...],
        partners: str,
        outcome: WorkOutcome,
        switch: str | None = None,
    ) -> CheckFinding:
        return CheckFinding(
            culprit=culprit,
            nodes=nodes,
            switch=switch,
            test="link",
            reason=f"all-reduce on {self._label}{partners}: {self._describe(outcome)}",
            speed=None if outcome.failure else outcome.speed,
            peer_speed=self.peer_speed,
        )

    def _describe(self, outcome: WorkOutcome) -> str:
        return outcome.failure or beside_peers(outcome.speed, self.peer_speed or 0.0, "B/s")

    def _among(self, nodes: Set[str]) -> list[_Trial]:
        """Return the trials that count: one with a node that dropped out proves nothing."""
        return [trial for trial in self._trials if all(node in nodes for node in trial.pair)]

    def _passed(self, trials: Sequence[_Trial]) -> set[str]:
        return {node for pair, outcome in trials if self._is_good(outcome) for node in pair}

    def _counts(self, outcome: WorkOutcome, control: WorkOutcome) -> bool:
        """Return whether an outcome is evidence about its pair, given that of the control."""
        if self._is_good(outcome) or self._is_good(control):
            return True
        return not control.failure and outcome.speed < control.speed * self._speed_share_min

    def _is_good(self, outcome: WorkOutcome) -> bool:
        least = (self.peer_speed or 0.0) * self._speed_share_min
        return not outcome.failure and outcome.speed >= least
