"""Decide which nodes the pairwise tests of a rail clear, and which they prove bad. No I/O.

A test that passes clears both nodes. One that does not pass may have met a collision in the fabric
or other load. The pairs of two cleared nodes, the controls, show how often that happens.
"""

import bisect
import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from outrider.cli.check_nodes.pairing import Pair
from outrider.cli.check_nodes.ports import RatedSpeed
from outrider.cli.check_nodes.records import SOCKETS, WorkOutcome
from outrider.cli.check_nodes.speeds import PartSpeed

#: Tests that it takes to blame a node, if they fail and if they are only slow.
FAILURES_MIN: Final = 3
SLOW_TESTS_MIN: Final = 4
#: A control is as slow as a suspect if it has at most this multiple of the suspect's best speed.
SIMILAR_SPEED: Final = 1.1
#: The significance level for all nodes of a rail together.
SIGNIFICANCE: Final = 1e-4


class PairTrial(NamedTuple):
    """One test of a pair."""

    round: int
    pair: Pair
    outcome: WorkOutcome


@dataclass(frozen=True, kw_only=True)
class LinkStandard:
    """What the pairs of a rail must reach.

    Attributes:
        rated: of the nodes whose ports are known.
        unlike: nodes with another type of GPU. Their pairs have no peers, and clear only them.
        peer_speed: bytes per second of a healthy pair; None: there was nothing to compare.
        judges_speed: False once it is known that the whole cluster falls short of its ports.
    """

    peer_share_min: float
    port_share_min: float
    rated: Mapping[str, RatedSpeed] = field(default_factory=dict)
    unlike: Set[str] = frozenset()
    peer_speed: float | None = None
    judges_speed: bool = True

    def compare(self, trial: PairTrial) -> PartSpeed:
        """Return a pair's outcome with the speeds that it is held to."""
        peer_speed = self.peer_speed if self.unlike.isdisjoint(trial.pair) else None
        first, second = map(self.rated.get, trial.pair)
        if first is None or second is None:
            return PartSpeed(trial.outcome, peer_speed, None)
        # Peers that exceed all of this pair's ports have another path, so they are no standard.
        peer_speed = peer_speed and min(peer_speed, first.ceiling, second.ceiling)
        return PartSpeed(trial.outcome, peer_speed, min(first.expected, second.expected))

    def fell_back(self, trial: PairTrial) -> bool:
        """Return whether a node with faster ports ran the test over sockets."""
        used_sockets = self.judges_speed and SOCKETS in trial.outcome.transports
        return used_sockets and any(node in self.rated for node in trial.pair)

    def is_met(self, trial: PairTrial) -> bool:
        """Return whether a pair has passed."""
        outcome, peer_speed, port_speed = self.compare(trial)
        if outcome.failure or self.fell_back(trial):
            return False
        least = max(
            self.port_share_min * (port_speed or 0), self.peer_share_min * (peer_speed or 0)
        )
        return outcome.speed >= least or not self.judges_speed


class LinkEvidence:
    """What the trials among the given nodes show. One with a node that dropped out shows nothing.

    Attributes:
        missed: the trials that did not pass.
        cleared: the round in which each node first passed.
        suspects: the missed trials of each node that is not cleared.
        bad: the suspects that are proven bad.
        to_isolate: those that are slow on a fabric with collisions, but never ran without other
            suspects. Nodes whose routes share a link slow each other with every partner.
    """

    def __init__(
        self, trials: Sequence[PairTrial], nodes: Sequence[str], standard: LinkStandard
    ) -> None:
        present = set(nodes)
        self._standard = standard
        self._node_count = len(nodes)
        self.trials = [trial for trial in trials if present.issuperset(trial.pair)]
        self.missed: list[PairTrial] = []
        self.cleared: dict[str, int] = {}
        for trial in self.trials:
            if standard.is_met(trial):
                for node in standard.unlike & set(trial.pair) or trial.pair:
                    self.cleared.setdefault(node, trial.round)
            else:
                self.missed.append(trial)
        self.suspects: dict[str, list[PairTrial]] = {
            node: [] for node in nodes if node not in self.cleared
        }
        for trial in self.missed:
            for node in filter(self.suspects.__contains__, trial.pair):
                self.suspects[node].append(trial)
        self._control_speeds: dict[int, list[float]] = defaultdict(list)
        for trial in self.trials:
            if self.cleared_in(trial) == 2 and standard.unlike.isdisjoint(trial.pair):
                bisect.insort(self._control_speeds[trial.round], trial.outcome.speed)
        failing = {node for node, own in self.suspects.items() if self._fails(own)}
        slow = {node for node, own in self.suspects.items() if self._is_slow(own)} - failing
        has_collisions = any(self.cleared_in(trial) == 2 for trial in self.missed)
        self.to_isolate = slow - self._measured_alone() if slow and has_collisions else set()
        self.bad = failing | (slow - self.to_isolate)

    def cleared_in(self, trial: PairTrial) -> int:
        """Return how many nodes of a pair are cleared."""
        return sum(node in self.cleared for node in trial.pair)

    def _measured_alone(self) -> set[str]:
        """Return the nodes of the pairs beside which only controls sent data."""
        trials = [
            trial
            for trial in self.trials
            if not trial.outcome.failure
            if any(self.cleared.get(node, math.inf) >= trial.round for node in trial.pair)
        ]
        counts = Counter(trial.round for trial in trials)
        return {node for trial in trials if counts[trial.round] == 1 for node in trial.pair}

    def _fails(self, own: Sequence[PairTrial]) -> bool:
        failures = [
            trial
            for trial in own
            if trial.outcome.failure or self._standard.fell_back(trial)
            if not self._is_disturbed(trial, 0.0)
        ]
        return len(failures) >= FAILURES_MIN and any(map(self.cleared_in, failures))

    def _is_slow(self, own: Sequence[PairTrial]) -> bool:
        with_cleared = [trial for trial in own if self.cleared_in(trial)]
        if len(own) < SLOW_TESTS_MIN or len(with_cleared) < 2 or not self.cleared_in(own[-1]):
            return False
        speed = SIMILAR_SPEED * max(trial.outcome.speed for trial in own)
        if not any(self._slow_controls(trial, speed) for trial in own):
            return True
        # Later rounds have fewer pairs and so fewer collisions: they may be proof by themselves.
        return any(
            self._chance(with_cleared[start:], speed) * self._node_count < SIGNIFICANCE
            for start in range(1, len(with_cleared))
        )

    def _chance(self, own: Sequence[PairTrial], speed: float) -> float:
        """Return how likely a healthy node is always this slow (Fisher's exact test)."""
        tests = sum(not self._is_disturbed(trial, speed) for trial in own)
        controls = sum(len(self._control_speeds[trial.round]) for trial in own)
        slow = sum(self._slow_controls(trial, speed) for trial in own)
        return math.comb(slow + tests, tests) / math.comb(controls + tests, tests)

    def _slow_controls(self, trial: PairTrial, speed: float) -> int:
        return bisect.bisect_right(self._control_speeds[trial.round], speed)

    def _is_disturbed(self, trial: PairTrial, speed: float) -> bool:
        return 2 * self._slow_controls(trial, speed) > len(self._control_speeds[trial.round])
