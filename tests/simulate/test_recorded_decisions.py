"""The simulator's faults and fixed chaos seeds lead to the recorded decisions."""

import pytest
from simulate_helpers import NODE, episode
from support import recordings

from drills.chaos.plan import make_plan
from drills.chaos.run import play_virtual
from drills.simulate import faults
from drills.simulate.cell import node_name
from drills.simulate.episode import T0


@pytest.mark.parametrize("fault", sorted(faults.SCRIPTS))
def test_a_simulated_fault(fault):
    rack = tuple(range(8))
    played = episode(victims=rack)
    victim = faults.Victim(NODE, 3, 7, tuple(map(node_name, rack)))
    played.inject(T0, faults.SCRIPTS[fault], played, victim, T0)
    record = played.run()
    decisions = sorted([*record.changes, *record.actions], key=lambda decision: decision.t)
    recordings.check("simulator", fault, list(map(recordings.decision_line, decisions)))


@pytest.mark.parametrize("seed", range(101, 109))
def test_a_chaos_run(seed, tmp_path):
    recordings.check("chaos", str(seed), play_virtual(make_plan(seed), tmp_path).timeline)
