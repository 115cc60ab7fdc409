"""Starts of a job that has begun to count its attempts again are told apart."""

import pytest

from detectors.core.cluster.job_starts import incarnation_of, is_of_earlier_epoch


@pytest.mark.parametrize("launch", ["", "7", "a+1/b"])
def test_only_the_same_attempt_of_an_earlier_epoch_is_outdated(launch):
    starts = [(attempt, epoch) for attempt in (1, 10) for epoch in (0, 1, 2, 3)]
    names = {start: incarnation_of(launch, *start) for start in starts}
    assert len(set(names.values())) == len(starts)
    outdated = [start for start, name in names.items() if is_of_earlier_epoch(name, launch, 1, 2)]
    assert outdated == [(1, 0), (1, 1)]
    assert not is_of_earlier_epoch("boot-1", launch, 1, 2)
