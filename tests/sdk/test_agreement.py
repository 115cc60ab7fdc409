"""Ranks resume at the newest step that all of them have. Threads stand in for the ranks."""

import threading
from concurrent.futures import ThreadPoolExecutor

from hypothesis import given
from hypothesis import strategies as st

from outrider.sdk.restore.restoring import SavedState, agree_on_step
from outrider.snapshots.errors import RestoreError


def agree(steps_of_ranks, limit):
    """Return each rank's step, or its error. A rank whose steps are None refuses its snapshot."""
    values = [0] * len(steps_of_ranks)
    barrier = threading.Barrier(len(values), timeout=60)

    def rank(number):
        def newest(last):
            if steps_of_ranks[number] is None:
                raise RestoreError("it does not fit")
            step = max((step for step in steps_of_ranks[number] if step <= last), default=None)
            return None if step is None else SavedState(step, "memory", memoryview(b""))

        def of_all_ranks(value):
            values[number] = value
            barrier.wait()
            found = min(values), max(values)
            barrier.wait()
            return found

        try:
            saved = agree_on_step(newest, limit, of_all_ranks)
        except RestoreError as error:
            return str(error)
        return saved and saved.step

    with ThreadPoolExecutor(len(values)) as pool:
        return list(pool.map(rank, range(len(values))))


@given(st.lists(st.sets(st.integers(0, 6)), min_size=1, max_size=4), st.integers(0, 7))
def test_all_ranks_take_the_newest_common_step(steps_of_ranks, limit):
    common = [step for step in set.intersection(*steps_of_ranks) if step <= limit]
    assert agree(steps_of_ranks, limit) == [max(common, default=None)] * len(steps_of_ranks)


def test_one_rank_that_refuses_its_snapshot_stops_all():
    first, second = agree([{3}, None], 9)
    assert first.startswith("another rank cannot load") and second == "it does not fit"
