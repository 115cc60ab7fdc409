"""Each new rank gets exactly its part of a tensor, however the old ranks had divided it."""

import itertools
import math
from types import SimpleNamespace

import pytest
import torch

from outrider.sdk.restore import resharding
from outrider.sdk.restore.old_shards import OldShards
from outrider.snapshots.errors import RestoreError
from outrider.snapshots.shard import TensorPart

WHOLE = torch.arange(35, dtype=torch.float64).reshape(7, 5)


@pytest.fixture(autouse=True)
def offsets_without_a_process_group(monkeypatch):
    monkeypatch.setattr(resharding, "part_offset", lambda shape, mesh, placements: mesh[placements])


def part_of(whole, rank, world, axis=0):
    """Return a rank's part as FSDP2 cuts it: the last ranks may have less, or nothing."""
    length = whole.shape[axis]
    chunk = math.ceil(length / world)
    start, stop = (min(at * chunk, length) for at in (rank, rank + 1))
    offset = tuple(start if each == axis else 0 for each in range(whole.dim()))
    return TensorPart(whole.narrow(axis, start, stop - start), tuple(whole.shape), offset)


def live_tensor(part):
    """Return what resharding reads of a DTensor."""
    return SimpleNamespace(
        shape=part.shape,
        dim=part.local.dim,
        _local_tensor=torch.empty_like(part.local),
        device_mesh={"shard": part.offset},
        placements="shard",
    )


class Snapshot(OldShards):
    """Shards in memory. `parts`: the name of each tensor -> its part in each old slot."""

    def __init__(self, parts):
        world = len(next(iter(parts.values())))
        super().__init__(SimpleNamespace(manifest={"world_size": world}))
        self.parts = parts
        self.opened = set()

    def of(self, slot):
        self.opened.add(slot)
        own = {name: parts[slot] for name, parts in self.parts.items()}
        return SimpleNamespace(
            parts={name: {"shape": part.shape} for name, part in own.items()},
            extent=lambda name: (own[name].offset, tuple(own[name].local.shape)),
            tensor=lambda name: own[name].local,
        )


def divided(whole, world, axis=0):
    return [part_of(whole, rank, world, axis) for rank in range(world)]


def reshard(snapshot, weight, live, moments=None):
    """Return the weight and the optimizer's state of a model with one parameter."""
    tree = {"model": {"main": {"w": weight}}, "optimizer": {"main": {"state": {0: moments or {}}}}}
    state = SimpleNamespace(
        listed_tensors=[("model", "main")],
        tensor_saved_as=lambda module, key: {("model", "main"): {"w": live}}[module][key],
        optimizers={"main": SimpleNamespace(trained=lambda: [live])},
        model_tensors=lambda: [live],
        others={},
    )
    resharding.reshard(snapshot, tree, state)
    return tree["model"]["main"]["w"], tree["optimizer"]["main"]["state"][0]


def assert_same(found, expected):
    assert (found.shape, found.offset) == (expected.shape, expected.offset)
    torch.testing.assert_close(found.local, expected.local, rtol=0, atol=0)


@pytest.mark.parametrize(("old_axis", "axis"), [(0, 0), (1, 1), (0, 1)])
def test_every_new_rank_gets_its_part_of_the_weight_and_of_the_moments(old_axis, axis):
    for old_world, world in itertools.product((1, 2, 3, 4, 8), repeat=2):
        weights, moments = (divided(whole, old_world, old_axis) for whole in (WHOLE, -WHOLE))
        snapshot = Snapshot({"model/main/w": weights, "optimizer/main/state/0/exp_avg": moments})
        for rank in range(world):
            expected = part_of(WHOLE, rank, world, axis)
            saved = {"exp_avg": moments[-1], "step": (step := torch.tensor(3.0)), "count": 3}
            weight, state = reshard(snapshot, weights[-1], live_tensor(expected), saved)
            assert_same(weight, expected)
            assert_same(state["exp_avg"], part_of(-WHOLE, rank, world, axis))
            assert state["step"] is step and state["count"] == 3


def test_a_rank_opens_only_the_first_shard_and_those_that_overlap_its_part():
    whole = torch.arange(64.0)
    snapshot = Snapshot({"model/main/w": (parts := divided(whole, 32))})
    reshard(snapshot, parts[0], live_tensor(part_of(whole, 5, 16)))
    assert snapshot.opened == {0, 10, 11}


def test_parts_are_joined_for_a_model_that_is_not_sharded():
    snapshot = Snapshot({"model/main/w": (parts := divided(WHOLE, 3))})
    weight, _ = reshard(snapshot, parts[1], torch.zeros(7, 5))
    assert torch.equal(weight, WHOLE)


def test_whole_tensors_are_cut_for_a_model_that_is_sharded():
    expected = part_of(WHOLE, 1, 3)
    weight, state = reshard(None, WHOLE, live_tensor(expected), {"exp_avg": -WHOLE})
    assert_same(weight, expected)
    assert_same(state["exp_avg"], part_of(-WHOLE, 1, 3))
    assert weight.local.untyped_storage().nbytes() < WHOLE.nbytes  # the whole can be freed


def test_a_tensor_that_was_not_sharded_and_is_not_stays_as_it_is():
    assert reshard(None, WHOLE, torch.zeros(7, 5))[0] is WHOLE


def test_another_shape_is_refused():
    snapshot = Snapshot({"model/main/w": (parts := divided(WHOLE, 2))})
    with pytest.raises(RestoreError, match=r"model/main/w has shape \[7, 5\], here \[6, 5\]"):
        reshard(snapshot, parts[0], live_tensor(part_of(WHOLE[:6], 0, 3)))


def test_old_parts_that_leave_a_hole_are_refused():
    parts = divided(WHOLE, 3)
    snapshot = Snapshot({"model/main/w": [parts[0], parts[0], parts[2]]})
    with pytest.raises(RestoreError, match="model/main/w is not sharded as FSDP2 does it"):
        reshard(snapshot, parts[0], torch.zeros(7, 5))
