"""Ranks resume at the newest step that all of them have. Threads stand in for the ranks."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from hypothesis import given
from hypothesis import strategies as st

from outrider.sdk.restore import memory_finder, state_finder
from outrider.sdk.restore.saved_state import SavedState, agree_on_step
from outrider.sdk.settings import RankIdentity
from outrider.snapshots.errors import RestoreError
from outrider.snapshots.holders import Holders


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


@pytest.mark.parametrize(("series", "step"), [("of the last attempt", 7), ("of another", None)])
def test_a_copy_in_memory_counts_only_if_all_ranks_copied_in_its_attempt(
    tmp_path, monkeypatch, series, step
):
    last = Holders(copied=frozenset({0, 1}), copies_key="of the last attempt")
    here = {"world_size": 2, "threads": 1, "layout": {}, "rng": {}, "rng_kinds": []}
    facts = here | {"step": 7, "rank": 0, "series": Holders(copies_key=series).series}
    monkeypatch.setattr(memory_finder, "has_process_group", lambda world: True)
    monkeypatch.setattr(memory_finder, "read_holders", lambda *_, **__: last)
    monkeypatch.setattr(memory_finder, "read_facts", lambda _: facts | {"attempt": 1})
    monkeypatch.setattr(memory_finder, "why_not_finite", lambda *_, **__: None)
    monkeypatch.setattr(memory_finder.MemoryFinder, "_from_replicas", lambda *_: None)
    copy = SavedState(7, "memory", memoryview(b""))
    monkeypatch.setattr(memory_finder.MemoryFinder, "_copies_in", lambda *_: [copy])
    identity = RankIdentity(job="j", root=tmp_path, world=2, attempt=2)
    found = state_finder.StateFinder(identity, here, lambda *_, **__: None, "").find()
    assert (found and found.step) == step
