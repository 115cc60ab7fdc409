"""A snapshot fits another number of ranks only if its ranks had their state in common."""

import mmap
from types import SimpleNamespace

import pytest
import torch

from outrider.sdk.restore.common_state import CommonState
from outrider.sdk.restore.old_shards import OldShard
from outrider.snapshots.shard import copy_pairs, lay_out


def shard(slot, weight=1.0, batches=3, best=0.5):
    tree = {
        "model": {"main": {"w": torch.full((2,), weight)}},
        "extra": {"best": best},
        "data": {"batches": batches},
    }
    layout = lay_out(tree, {"slot": slot, "rng": {"mode": "seeds"}})
    memory = mmap.mmap(-1, layout.total_bytes)
    for target, source in copy_pairs(layout, memory, 0):
        target.copy_(source)
    return OldShard(memoryview(memory), None)


def obstacle(last_rank, slots=range(3), data="loader", extra=("best",)):
    """Return what a new rank finds in `slots` of three old ranks, of which the last may differ."""
    old = [shard(0), shard(1), shard(2, **last_rank)]
    attached = SimpleNamespace(
        data=data, others={"extra": extra}, models={}, buffer_names=(), broadcasts_buffers=tuple
    )
    shards = SimpleNamespace(of=old.__getitem__, world=len(old))
    return CommonState(shards, attached).find_obstacle(slots)


@pytest.mark.parametrize(
    ("last_rank", "expected"),
    [
        ({}, None),
        ({"batches": 4}, "data"),
        ({"weight": 1.0 + 2**-23}, "model/main/w"),
        ({"best": 0.6}, "extra/best"),
    ],
)
def test_a_difference_is_named_by_the_new_rank_that_checks_its_slot(last_rank, expected):
    assert obstacle(last_rank) == expected
    assert obstacle(last_rank, slots=range(2)) is None


def test_what_the_new_job_has_not_attached_may_differ():
    assert obstacle({"batches": 4, "best": 0.6}, data=None, extra=()) is None
