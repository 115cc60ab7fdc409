"""Hangs in nested process groups, and partitions of the monitoring itself."""

import numpy as np
import pytest

from detectors.core.rules.analysis.collective_waits import head_of_chain
from testbed.hangs.model import KINDS, HangKind, HangModel, ParallelLayout
from testbed.simulator_scenarios import SCENARIOS, Scenario, run_scenario

LAYOUT = ParallelLayout(tensor=2, pipeline=4, data=4)
MODEL = HangModel(LAYOUT)


def test_each_rank_has_one_tensor_group_one_data_group_and_its_pipeline_neighbours() -> None:
    groups = LAYOUT.groups()
    for name in ("tp", "dp"):
        assert sorted(rank for group in groups[name] for rank in group) == list(range(LAYOUT.size))
    counts = np.bincount([rank for pair in groups["pp"] for rank in pair])
    assert sorted(set(counts.tolist())) == [1, 2]


def test_a_stopped_rank_keeps_every_rank_from_finishing_the_step() -> None:
    position = MODEL.settle(victim=5, stop=3)
    lengths = np.array([len(program) for program in MODEL.programs])
    assert position[5] == 3
    assert (position < lengths).all()


def test_a_rank_that_misses_the_last_operation_stops_only_its_tensor_group() -> None:
    last = len(MODEL.programs[0]) - 1
    position = MODEL.settle(victim=0, stop=last)
    lengths = np.array([len(program) for program in MODEL.programs])
    assert set(np.flatnonzero(position < lengths)) == set(LAYOUT.groups()["tp"][0])


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "other_operation"])
@pytest.mark.parametrize("ahead", [False, True])
def test_the_detector_names_the_rank_that_stopped(kind: HangKind, ahead: bool) -> None:
    rng = np.random.default_rng(1)
    right = 0
    hangs = 20
    for _ in range(hangs):
        victim = int(rng.integers(LAYOUT.size))
        stop = int(rng.integers(len(MODEL.programs[victim])))
        head = head_of_chain(
            MODEL.records(kind, victim, stop, ahead=ahead), MODEL.members, LAYOUT.size
        )
        right += head is not None and head.ranks == (victim,)
    assert right >= 0.97 * hangs


@pytest.mark.slow(quick=["rack cut off, job steps"])
@pytest.mark.parametrize("scenario", SCENARIOS, ids=[scenario.name for scenario in SCENARIOS])
def test_a_partition_or_stall_of_the_monitoring_restarts_no_job(scenario: Scenario) -> None:
    result = run_scenario(scenario)
    assert result.restarts == 0
    assert result.ok, result.incidents
