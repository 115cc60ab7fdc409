"""A loader's position on other ranks, batches and workers leads to the right next sample."""

from fractions import Fraction

import pytest
from torch.utils.data import DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

from outrider.sdk.restore.world_size_change import _position
from outrider.sdk.state import loader_positions
from outrider.sdk.state.rank_description import describe_data
from outrider.snapshots.fixed_size import find_obstacle

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # of torchdata
SAMPLES = list(range(120))


def loader(world=1, batch=2, **options):
    sampler = DistributedSampler(SAMPLES, num_replicas=world, rank=0, shuffle=False)
    return StatefulDataLoader(SAMPLES, batch_size=batch, sampler=sampler, **options)


def position_after(batches, source):
    samples = iter(source)
    for _ in range(batches):
        next(samples)
    return source.state_dict()


def next_sample(source, position):
    source.load_state_dict(position)
    return int(next(iter(source))[0])


@pytest.mark.parametrize(
    ("old_world", "world", "batches", "first"),
    [(4, 2, 3, 24), (2, 4, 6, 24), (2, 4, 5, 16), (3, 2, 3, 16), (2, 3, 1, 0), (4, 1, 0, 0)],
)
def test_other_ranks_repeat_less_than_one_global_batch(old_world, world, batches, first):
    saved = position_after(batches, loader(old_world))
    moved, _ = _position({"train": [saved]}, old_world, world, takes_turns=True)
    assert next_sample(loader(world), moved["train"][0]) == first


def test_the_order_of_a_loader_that_shuffles_itself_keeps_its_position():
    saved = position_after(3, StatefulDataLoader(SAMPLES, batch_size=2, shuffle=True))
    assert loader_positions.scaled(saved, Fraction(2)) is saved


@pytest.mark.parametrize(("batch", "workers"), [(2, 0), (3, 0), (4, 0), (3, 2)])
def test_another_batch_size_continues_at_the_same_sample(batch, workers):
    saved = position_after(5, loader())
    new = loader(batch=batch, num_workers=workers)
    fitted = loader_positions.fitted(saved, new)
    plain = loader(batch=batch)
    assert next_sample(plain, loader_positions.fitted(fitted, plain)) == 10


def test_ranks_at_different_positions_cannot_be_divided_anew():
    def described(batches):
        return describe_data(position_after(batches, loader(2)), {})

    assert find_obstacle(described(3), described(3)) is None
    assert find_obstacle(described(3), described(4)) == "data"
