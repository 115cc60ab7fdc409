"""Weights are loaded straight from a copy in memory, unless the script's code could keep them."""

import pytest

from outrider.sdk.state.training_state import _is_loaded_by_torch
from outrider.snapshots.shard import lay_out, not_finite, read_shard

torch = pytest.importorskip("torch")


def shard_of(tree):
    """Return a shard for a tree of 4 floats, and those floats."""
    data = memoryview(bytearray(lay_out(tree, {}).head) + bytes(16))
    return data, torch.frombuffer(data[-16:], dtype=torch.float32)


def test_only_borrowed_tensors_share_the_memory_of_the_copy():
    data, values = shard_of({"model": torch.zeros(2), "optimizer": torch.zeros(2)})
    tree = read_shard(data, borrowed=("model",)).tree
    values.fill_(1)
    assert (tree["model"].tolist(), tree["optimizer"].tolist()) == ([1, 1], [0, 0])


def test_finite_values_may_have_an_infinite_sum():
    data, values = shard_of({"model": torch.zeros(4)})
    values.fill_(3e38)
    assert not_finite(data, "model") is None


def test_a_module_with_its_own_loading_code_gets_clones():
    class Assigning(torch.nn.Linear):
        def load_state_dict(self, state):
            return super().load_state_dict(state, assign=True)

    hooked = torch.nn.Linear(1, 1)
    hooked.register_load_state_dict_pre_hook(lambda *_: None)
    modules = (torch.nn.BatchNorm1d(1), Assigning(1, 1), hooked)
    assert list(map(_is_loaded_by_torch, modules)) == [True, False, False]
