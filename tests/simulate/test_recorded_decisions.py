"""The simulator's faults and fixed chaos seeds lead to the recorded decisions.

Each fault is also found, at its place, and nothing healthy is touched for it.
"""

import pytest
from simulate_helpers import NODE, episode
from support import recordings

from drills.chaos.plan import make_plan
from drills.chaos.run import play_virtual
from drills.simulate import faults
from drills.simulate.cell import node_name
from drills.simulate.episode import T0
from drills.simulate.scoring import score_outrider


@pytest.mark.slow(quick=["gpu.fallen_off_bus", "nic.down", "node.lost"])
@pytest.mark.parametrize("fault", sorted(faults.SCRIPTS))
def test_a_simulated_fault(fault):
    rack = tuple(range(8))
    played = episode(victims=rack)
    victim = faults.Victim(NODE, 3, 7, tuple(map(node_name, rack)))
    played.inject(T0, faults.SCRIPTS[fault], played, victim, T0)
    record = played.run()
    decisions = sorted([*record.changes, *record.actions], key=lambda decision: decision.t)
    recordings.check("simulator", fault, list(map(recordings.decision_line, decisions)))
    if fault in faults.playable():
        score = score_outrider(record)
        assert (score.false_restarts, score.false_pages) == ([], [])
        found = score.faults[0]
        assert (found.seconds is not None and found.located) == (fault != "gpu.sdc")


@pytest.mark.slow(quick=["101"])
@pytest.mark.parametrize("seed", range(101, 109))
def test_a_chaos_run(seed, tmp_path):
    recordings.check("chaos", str(seed), play_virtual(make_plan(seed), tmp_path).timeline)
