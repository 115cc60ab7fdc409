"""Whenever the leader changes, the decisions stay the same."""

import random

import pytest
from random_day import Day, essence


def decisions(seed, share_of_changes):
    day = Day(seed)
    moments = random.Random(-seed - 1)
    for _ in range(25):
        day.happen()
        for _ in range(day.chance.choice([1, 2, 10])):
            if moments.random() < share_of_changes:
                day.cluster.change_leader()
            day.cluster.run(1)
    return sorted(filter(None, map(essence, day.cluster.out)))


@pytest.mark.slow(quick=list(map(str, range(6))))
@pytest.mark.sampled(count=8)
@pytest.mark.parametrize("seed", range(40))
def test_the_decisions_do_not_depend_on_when_the_leader_changes(seed):
    steady = decisions(seed, 0.0)
    assert steady and decisions(seed, 0.2) == steady
