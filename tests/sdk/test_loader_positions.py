"""A loader's position on other ranks, batches and workers leads to the right next sample."""

from collections import OrderedDict
from fractions import Fraction

import pytest
from torch.utils.data import DistributedSampler, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

from outrider.sdk.restore.world_size_change import _position
from outrider.sdk.state import loader_positions
from outrider.sdk.state.rank_description import describe_data
from outrider.snapshots.errors import RestoreError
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


@pytest.mark.parametrize("sampler", [DistributedSampler, StatefulDistributedSampler])
@pytest.mark.parametrize(("old_world", "world"), [(4, 2), (2, 4), (2, 3)])
def test_a_scaled_position_is_the_one_that_the_new_ranks_would_have_reached(
    sampler, old_world, world
):
    def reached(world):
        order = sampler(SAMPLES, num_replicas=world, rank=0, shuffle=False)
        return position_after(12 // world, StatefulDataLoader(SAMPLES, batch_size=3, sampler=order))

    assert loader_positions.scaled(reached(old_world), Fraction(old_world, world)) == reached(world)


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("batch", [1, 2, 3, 12])
def test_a_fitted_position_is_the_one_that_the_new_batches_would_have_reached(batch, drop_last):
    new = loader(batch=batch, drop_last=drop_last)
    fitted = loader_positions.fitted(position_after(6, loader()), new)
    assert fitted == position_after(12 // batch, new)


@pytest.mark.parametrize("drop_last", [False, True])
def test_the_end_of_an_epoch_with_an_incomplete_batch_stays_as_it_is(drop_last):
    source = loader(batch=7, drop_last=drop_last)
    assert len(list(source)) == 18 - drop_last
    saved = source.state_dict()
    assert loader_positions.fitted(saved, source) is saved


def test_a_position_does_not_pass_the_end_of_a_shorter_share():
    fitted = loader_positions.fitted(position_after(25, loader(2)), loader(3))
    assert fitted == position_after(20, loader(3))


def test_a_position_for_workers_keeps_its_place_and_their_seed():
    plain = position_after(6, loader(2))
    saved = loader_positions.fitted(plain, loader(2, num_workers=3))
    assert loader_positions.fitted(saved, loader(2)) == plain
    saved["_snapshot"]["_main_snapshot"]["_base_seed"] = 1234
    moved = loader_positions.scaled(saved, Fraction(2, 4))
    snapshot = moved["_snapshot"]
    main = snapshot["_main_snapshot"]
    assert (main["_num_workers"], main["_base_seed"]) == (3, 1234)
    assert (snapshot["_last_yielded_worker_id"], moved["_steps_since_snapshot"]) == (2, 0)
    assert loader_positions.fitted(moved, loader(4)) == position_after(3, loader(4))


class Stream(IterableDataset):
    def __iter__(self):
        return iter(SAMPLES)


class SamplesWithState(list):
    def state_dict(self):
        return {"read": 1}

    def load_state_dict(self, state):
        assert state == {"read": 1}


@pytest.mark.parametrize("data", [Stream(), SamplesWithState(SAMPLES)], ids=["stream", "state"])
def test_a_position_that_the_data_set_holds_fits_no_other_ranks_or_workers(data):
    source = StatefulDataLoader(data, batch_size=2)
    saved = position_after(3, source)
    assert loader_positions.scaled(saved, Fraction(2)) is None
    assert loader_positions.fitted(saved, source) is saved
    assert loader_positions.rebatched(saved, Fraction(2)) is saved
    with pytest.raises(RestoreError, match="saved with num_workers=0, and the loader has 2"):
        loader_positions.fitted(saved, StatefulDataLoader(data, batch_size=2, num_workers=2))


def test_a_position_is_in_the_data_set_if_a_worker_has_a_state_or_is_past_its_snapshot():
    saved = loader_positions.fitted(position_after(3, loader()), loader(num_workers=2))
    assert loader_positions.is_in_data_set(saved | {"_steps_since_snapshot": 1})
    workers = saved["_snapshot"]["_worker_snapshots"]
    workers["worker_0"] = None
    assert not loader_positions.is_in_data_set(saved)
    workers["worker_1"] = {"dataset_state": {}}
    assert loader_positions.is_in_data_set(saved)


def test_only_a_position_that_counts_no_samples_is_scaled_for_another_batch_size():
    def batches_of(size):
        batches = [SAMPLES[at : at + size] for at in range(0, len(SAMPLES), size)]
        return StatefulDataLoader(SAMPLES, batch_sampler=batches)

    moved = loader_positions.rebatched(position_after(5, batches_of(2)), Fraction(2, 4))
    assert next_sample(batches_of(4), moved) == 8
    for other in (position_after(5, loader()), {"epoch": 1}):
        assert loader_positions.rebatched(other, Fraction(2, 4)) is other


def test_positions_are_found_in_nested_containers_which_keep_their_types():
    nested = OrderedDict(train=(position_after(1, loader()), 7))
    assert loader_positions.has_position(nested)
    assert not loader_positions.has_position({"train": [7]})
    replaced = loader_positions.replace_positions(nested, lambda _: "moved")
    assert (type(replaced), replaced) == (OrderedDict, {"train": ("moved", 7)})


@pytest.mark.parametrize(
    ("batches", "takes_turns", "text"),
    [
        (0, True, "is loaded as it was"),
        (2, True, "less than one global batch is repeated"),
        (2, False, "repeats some samples and leaves others out"),
    ],
)
def test_the_log_promises_the_same_order_only_if_the_ranks_take_turns(batches, takes_turns, text):
    assert text in _position(position_after(batches, loader(2)), 2, 4, takes_turns=takes_turns)[1]
