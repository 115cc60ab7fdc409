"""A cached layout is that of `lay_out`, whatever has changed since the last one."""

import mmap
import random
import weakref
from unittest import mock

import pytest

from outrider.snapshots import shard
from outrider.snapshots.layout_cache import LayoutCache, TargetCache

torch = pytest.importorskip("torch")


def new_tree():
    return {
        "model": {"main": {f"w{n}": torch.nn.Parameter(torch.rand(2, 3)) for n in range(20)}},
        "optimizer": {
            "state": {n: {"step": torch.tensor(1.0), "m": torch.rand(6)} for n in range(20)},
            "param_groups": [{"lr": 0.1, "betas": (0.9, 0.99)}],
        },
        "loop": {"rng": torch.zeros(5, dtype=torch.uint8)},
        "$odd": None,
        "data": {"offset": 0},
    }


def change(tree, chance):
    dtype = chance.choice([torch.float32, torch.bfloat16, torch.int32, torch.int64, torch.uint8])
    shape = chance.choice([(), (0,), (6,), (2, 3), (3, 2), (7,)])
    tensor = (100 * torch.rand(shape)).to(dtype)
    weights, states = tree["model"]["main"], tree["optimizer"]["state"]
    state = states[chance.choice(list(states))]
    match chance.randrange(9):
        case 0:
            weights[f"w{chance.randrange(24)}"] = tensor
        case 1:
            weights[chance.choice(list(weights))].data = torch.rand(shape)
        case 2:
            state[chance.choice(["m", "v"])] = tensor
        case 3:
            state["step"] = chance.choice([1, True, 1.0, 0.0, -0.0, "1", None, [tensor], {}])
        case 4:
            first = next(iter(states))
            states[first] = states.pop(first)
        case 5:
            tree["loop"]["rng"] = torch.ones(chance.randrange(9), dtype=torch.uint8)
        case 6:
            tree["optimizer"]["param_groups"][0]["lr"] = chance.random()
        case 7:
            tree["data"] = {"offset": "x" * chance.randrange(200)}
        case _:
            tree.pop("$odd", None)


@pytest.mark.parametrize("seed", range(4))
def test_copies_are_equal_to_those_without_a_cache(seed):
    chance = random.Random(seed)
    tree = new_tree()
    if seed:
        del tree["$odd"]
    layouts = LayoutCache()
    ours, plain = mmap.mmap(-1, 1 << 16), mmap.mmap(-1, 1 << 16)
    targets = TargetCache(ours, 4096)
    for step in range(120):
        with torch.no_grad():
            change(tree, chance)
            expected = shard.lay_out(tree, {"step": step})
            for target, source in shard.copy_pairs(expected, plain, 4096):
                target.copy_(source)
            layout = layouts.lay_out(tree, {"step": step})
            for target, source in zip(targets.prepare(layout), layout.sources, strict=True):
                target.copy_(source)
        assert layout.total_bytes == expected.total_bytes
        assert ours[: 4096 + layout.total_bytes] == plain[: 4096 + layout.total_bytes]


def test_unchanged_tables_are_not_encoded_again():
    tree = new_tree()
    del tree["$odd"]
    layouts = LayoutCache()
    targets = TargetCache(mmap.mmap(-1, 1 << 16), 0)
    before = targets.prepare(layouts.lay_out(tree))
    tree["optimizer"]["param_groups"][0]["lr"] = 0.2
    with mock.patch.object(shard, "encode", wraps=shard.encode) as encode:
        after = targets.prepare(layouts.lay_out(tree))
    names = [call.args[1] for call in encode.call_args_list]
    assert "loop/rng" in names
    assert not [name for name in names if name.startswith(("model", "optimizer/state"))]
    assert list(map(id, after)) == list(map(id, before))


def test_a_layout_keeps_the_memory_that_it_found_and_the_cache_keeps_none():
    weights = {f"w{n}": torch.nn.Parameter(torch.zeros(3)) for n in range(20)}
    layouts = LayoutCache()
    layouts.lay_out(weights)
    layout = layouts.lay_out(weights)
    storage = weakref.ref(weights["w0"].untyped_storage())
    weights["w0"].data = torch.ones(3)
    assert layout.sources[0].tolist() == [0, 0, 0]
    del layout
    assert storage() is None
